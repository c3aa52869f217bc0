//! A byte range of a file, which is a register, or a name, which exists or not.

use todc_utils::Specification;

use super::{Record, Span, Verdict, judge};

/// The answer to a read is the value; to the others, 1 for success and 0 for "exists" or "not found".
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum FileCall {
    Write(u64),
    Read,
    Create,
    Link,
    Unlink,
    Look,
}

struct Object;

impl Specification for Object {
    /// The register's value, or 1 if the name exists.
    type State = u64;
    type Operation = (FileCall, Option<u64>);

    fn init() -> u64 {
        0
    }

    fn apply((call, answer): &Self::Operation, state: &u64) -> (bool, u64) {
        let (expected, after) = match call {
            FileCall::Write(value) => (1, *value),
            FileCall::Read | FileCall::Look => (*state, *state),
            FileCall::Create | FileCall::Link => (1 - state, 1),
            FileCall::Unlink => (*state, 0),
        };
        (answer.is_none_or(|answer| answer == expected), after)
    }
}

pub(super) fn check(records: &[Record<FileCall, u64>], budget: u64) -> Verdict {
    let matters = |record: &&Record<FileCall, u64>| {
        record.answer.is_some() || !matches!(record.call, FileCall::Read | FileCall::Look)
    };
    let span = |record: &Record<FileCall, u64>| {
        let (answered, answer) = record.answer.unzip();
        Span { called: record.called, answered, op: (record.call, answer) }
    };
    judge::<Object>(records.iter().filter(matters).map(span).collect(), budget)
}
