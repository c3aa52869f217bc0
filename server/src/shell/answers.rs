//! Whether the pool answers. Where it hangs on this node alone, our server holds the lock, serves nobody, and would do so for
//! ever.
//!
//! This is the judgement alone. While the pool does not answer, neither does the server answer its agent's pings
//! ([`super::link`]): the agent kills it and gives the lock up at once, and another node takes over, which the gate makes
//! safe. It does not end by itself: a thread that is stuck in the kernel would keep its sockets open.

use csnap_proto::Time;
use tokio::time::Duration;

/// How long steps of commits (a write and sync of the journal, a read of the gate) may be under way without one that ends.
/// Longer than a busy disk takes, and than the 5 s that a writer has for a drain.
const PATIENCE: Duration = Duration::from_secs(15);

/// Steps of commits that are under way.
#[derive(Debug, Default)]
pub(super) struct Answers {
    under_way: u32,
    /// When the pool answered last; when the first step began, if nothing was under way before.
    last: Time,
    told: bool,
}

impl Answers {
    /// A step of a commit begins.
    pub(super) fn begin(&mut self, now: Time) {
        if self.under_way == 0 {
            self.note(now);
        }
        self.under_way += 1;
    }

    /// A step of a commit ended.
    pub(super) fn end(&mut self, now: Time) {
        self.under_way -= 1;
        self.note(now);
    }

    /// The pool answered something that a step may be waiting for.
    pub(super) fn note(&mut self, now: Time) {
        self.last = now;
        self.told = false;
    }

    /// Whether the pool should have answered by now.
    pub(super) fn are_missing(&self, now: Time) -> bool {
        self.under_way > 0 && now > self.last.after(PATIENCE)
    }

    /// The same, but once: for the log.
    pub(super) fn are_news(&mut self, now: Time) -> bool {
        self.are_missing(now) && !std::mem::replace(&mut self.told, true)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    enum Event {
        Begin,
        End,
        Note,
    }

    /// What happens, each at its second; and whether the pool is gone by another.
    type Case = (&'static str, &'static [(u64, Event)], u64, bool);

    #[test]
    fn a_pool_is_gone_when_something_is_under_way_and_nothing_ends_for_too_long() {
        use Event::{Begin, End, Note};
        let table: [Case; 9] = [
            ("nothing asked", &[], 1000, false),
            ("asked a while ago", &[(100, Begin)], 115, false),
            ("asked long ago", &[(100, Begin)], 116, true),
            ("answered, and idle since", &[(100, Begin), (101, End)], 1000, false),
            ("asked after a long rest", &[(100, Begin), (101, End), (1000, Begin)], 1010, false),
            ("one of two hangs, others end", &[(100, Begin), (101, Begin), (114, End)], 129, false),
            ("both hang", &[(100, Begin), (114, Begin)], 116, true),
            ("a full pool says so", &[(100, Begin), (114, Note)], 129, false),
            ("it answers after all", &[(100, Begin), (200, End)], 201, false),
        ];
        for (what, events, at, gone) in table {
            let mut answers = Answers::default();
            let seconds = |s: u64| Time(s * 1_000_000);
            for (when, event) in events {
                match event {
                    Begin => answers.begin(seconds(*when)),
                    End => answers.end(seconds(*when)),
                    Note => answers.note(seconds(*when)),
                }
            }
            assert_eq!(answers.are_missing(seconds(at)), gone, "{what}");
            assert_eq!(
                [answers.are_news(seconds(at)), answers.are_news(seconds(at))],
                [gone, false],
                "{what}"
            );
        }
    }
}
