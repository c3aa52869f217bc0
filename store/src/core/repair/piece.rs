//! Pieces: the nonzero blocks of a range, as one replica sends them to another.

use std::ops::Range;

use bytes::Bytes;
use csnap_storage::BLOCK_BYTES;
use csnap_storage::replicated::protocol::FILE_BYTES_MAX;

use crate::disk::Blocks;
use crate::message::Piece;
use crate::{BLOCK, blocks_around};

pub(crate) fn are_blocks(bytes: &Range<u64>) -> bool {
    bytes.start <= bytes.end && bytes.end <= FILE_BYTES_MAX && *bytes == blocks_around(bytes)
}

impl Piece {
    /// The ranges of the piece that are zeros.
    pub(crate) fn holes(&self) -> impl Iterator<Item = Range<u64>> {
        let starts = self.runs.iter().map(|(offset, data)| offset + data.len() as u64);
        let ends = self.runs.iter().map(|(offset, _)| *offset).chain([self.bytes.end]);
        let holes = [self.bytes.start].into_iter().chain(starts).zip(ends).map(|(start, end)| start..end);
        holes.filter(|hole| !hole.is_empty())
    }

    /// Whether the piece is a well-formed answer to a fetch of these bytes.
    pub(super) fn answers(&self, asked: &Range<u64>) -> bool {
        let follow = |at: u64, (offset, data): &(u64, Bytes)| {
            let run = *offset..offset.checked_add(data.len() as u64)?;
            (at <= run.start && are_blocks(&run)).then_some(run.end)
        };
        are_blocks(&self.bytes)
            && self.bytes.start == asked.start
            && (asked.start + 1..=asked.end).contains(&self.bytes.end)
            && self.damaged.iter().all(|block| {
                self.runs.iter().any(|(offset, data)| {
                    block.checked_sub(*offset).is_some_and(|at| at < data.len() as u64 && at % BLOCK == 0)
                })
            })
            && self.runs.iter().try_fold(asked.start, follow).is_some_and(|end| end <= self.bytes.end)
    }
}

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
