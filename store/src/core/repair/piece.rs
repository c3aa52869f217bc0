//! Pieces: the nonzero blocks of a range, as one replica sends them to another.

use std::ops::Range;

use bytes::Bytes;
use csnap_storage::BLOCK_BYTES;

use crate::disk::Blocks;

/// The blocks that are not zeros, or are damaged.
pub(crate) fn runs_of(Blocks { start, data, damaged }: &Blocks) -> Vec<(u64, Bytes)> {
    let mut runs: Vec<Range<usize>> = Vec::new();
    for (at, block) in (0..).step_by(BLOCK_BYTES).zip(data.chunks(BLOCK_BYTES)) {
        match runs.last_mut() {
            _ if *block == [0; BLOCK_BYTES] && !damaged.contains(&(start + at as u64)) => {}
            Some(run) if run.end == at => run.end += BLOCK_BYTES,
            _ => runs.push(at..at + BLOCK_BYTES),
        }
    }
    runs.into_iter().map(|run| (start + run.start as u64, data.slice(run))).collect()
}
