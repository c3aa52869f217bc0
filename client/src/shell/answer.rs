//! What the I/Os of one request found, put together.

use std::collections::BTreeMap;

use bytes::Bytes;
use csnap_storage::AlignedBuffer;

use crate::core::IoOp;
use crate::files::{BlockRun, Found, as_len};

/// A snapshot read may start over, and then finds the same ranges again, perhaps cut differently. The later finding counts.
#[derive(Debug, Default)]
pub(super) struct Answer {
    /// By position, each with the length that was asked for.
    parts: BTreeMap<u64, (u64, Found)>,
}

impl Answer {
    pub(super) fn add(&mut self, op: IoOp, found: Found) {
        let (at, len) = match (op, op.buffer_at(), &found) {
            (_, Some(at), Found::Data(data)) => (at, data.len() as u64),
            (IoOp::Runs { offset, len, .. }, ..) => (offset, len),
            _ => return,
        };
        while let Some((&earlier, _)) =
            self.parts.range(..at + len).next_back().filter(|(start, (len, _))| *start + len > at)
        {
            self.parts.remove(&earlier);
        }
        self.parts.insert(at, (len, found));
    }

    /// The `len` bytes of a read.
    pub(super) fn into_data(self, len: usize) -> Bytes {
        let mut parts = self.parts.into_iter().map(|(at, (_, found))| match found {
            Found::Data(data) => (as_len(at), data),
            other => unreachable!("a read finds data, not {other:?}"),
        });
        let first = parts.next().expect("a read is not empty");
        if first.1.len() == len {
            return first.1;
        }
        let (mut whole, mut filled) = (AlignedBuffer::recycled(len), 0);
        for (at, data) in std::iter::once(first).chain(parts) {
            assert_eq!(at, filled, "the parts of a read join without gaps");
            filled += data.len();
            whole.as_mut_slice()[at..filled].copy_from_slice(&data);
        }
        assert_eq!(filled, len, "a read finds what it asked for");
        whole.freeze()
    }

    /// Appends the block status from the start of the range, and stops soon after `all` has `most` runs. Returns the bytes appended.
    pub(super) fn append_runs(self, all: &mut Vec<BlockRun>, most: usize) -> u64 {
        let mut covered = 0;
        for (len, found) in self.parts.into_values() {
            let Found::Runs(runs) = found else { unreachable!("block status finds runs, not {found:?}") };
            runs.iter().for_each(|run| run.append_to(all));
            let of_part = runs.iter().map(|run| run.len).sum::<u64>();
            covered += of_part;
            if of_part < len || all.len() > most {
                break;
            }
        }
        covered
    }
}
