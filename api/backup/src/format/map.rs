//! The map of one region of one snapshot. It is complete: no reader needs an earlier map.
//!
//! Each backup adds a run with the blocks that changed. One byte for each block names the run that has its current content. That
//! compresses far better than a list of extents, once a database has scattered its writes.

use serde::{Deserialize, Serialize};

use super::{BLOB_BYTES_MAX, OBJECT_BYTES_MAX, PackId, Place, REGION_BLOCKS, narrow};

/// Adjacent frames of one pack, whose blocks ascend.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) struct Run {
    pub(crate) pack: PackId,
    pub(crate) offset: u32,
    /// The first block of each, and the length of its blob.
    frames: Vec<(u16, u32)>,
}

impl Run {
    fn end(&self) -> u64 {
        self.frames.iter().map(|(_, length)| u64::from(*length)).sum::<u64>() + u64::from(self.offset)
    }

    /// The frames with the given blocks, which ascend and belong to this run.
    fn locate(&self, mut blocks: &[u16]) -> Vec<(Place, Vec<u16>)> {
        let (mut offset, mut found) = (self.offset, Vec::new());
        for (nth, &(_, length)) in self.frames.iter().enumerate() {
            let next = self.frames.get(nth + 1).map_or(REGION_BLOCKS, |(first, _)| *first);
            let (inside, rest) = blocks.split_at(blocks.partition_point(|block| *block < next));
            if !inside.is_empty() {
                found.push((Place { pack: self.pack, offset, length }, inside.to_vec()));
            }
            (offset, blocks) = (offset + length, rest);
        }
        found
    }
}

/// See the module.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) struct Map {
    runs: Vec<Run>,
    /// For each block, the number of its run, from 1. 0 stands for zeros.
    owners: Vec<u8>,
}

impl Default for Map {
    fn default() -> Self {
        Self { runs: Vec::new(), owners: vec![0; REGION_BLOCKS.into()] }
    }
}

impl Map {
    pub(crate) fn encode(&self) -> Vec<u8> {
        postcard::to_stdvec(self).expect("plain fields")
    }

    pub(crate) fn decode(bytes: &[u8]) -> Option<Self> {
        let map: Self = postcard::from_bytes(bytes).ok()?;
        let is_valid = |run: &Run| {
            !run.frames.is_empty()
                && run.end() <= OBJECT_BYTES_MAX.into()
                && run.frames.is_sorted_by(|a, b| a.0 < b.0)
                && run.frames.iter().all(|(_, length)| (1..=BLOB_BYTES_MAX).contains(length))
        };
        (map.owners.len() == usize::from(REGION_BLOCKS)
            && map.runs.len() == usize::from(*map.owners.iter().max()?)
            && map.runs.iter().all(is_valid))
        .then_some(map)
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.runs.is_empty()
    }

    pub(crate) fn has_data(&self, block: u16) -> bool {
        self.owners[usize::from(block)] != 0
    }

    /// Where a block's run begins. A block is the same in two maps if this is.
    pub(crate) fn origin(&self, block: u16) -> Option<(PackId, u32)> {
        let run = &self.runs[usize::from(self.owners[usize::from(block)].checked_sub(1)?)];
        Some((run.pack, run.offset))
    }

    /// Each run, with those of `blocks` that it has.
    pub(crate) fn by_run(&self, blocks: impl IntoIterator<Item = u16>) -> Vec<(&Run, Vec<u16>)> {
        let mut runs: Vec<_> = self.runs.iter().map(|run| (run, Vec::new())).collect();
        for block in blocks.into_iter().filter(|block| self.has_data(*block)) {
            runs[usize::from(self.owners[usize::from(block)] - 1)].1.push(block);
        }
        runs.retain(|(_, blocks)| !blocks.is_empty());
        runs
    }

    /// Run by run, the frames that have the given ascending blocks.
    pub(crate) fn locate(&self, blocks: impl IntoIterator<Item = u16>) -> Vec<Vec<(Place, Vec<u16>)>> {
        self.by_run(blocks).into_iter().map(|(run, blocks)| run.locate(&blocks)).collect()
    }

    /// Makes distinct blocks zeros, and drops the runs that have none left. Returns how many blocks each pack has lost.
    pub(crate) fn clear(&mut self, blocks: &[u16]) -> Vec<(PackId, u32)> {
        let lost = self.by_run(blocks.iter().copied());
        let lost = lost.into_iter().map(|(run, blocks)| (run.pack, narrow(blocks.len()))).collect();
        blocks.iter().for_each(|block| self.owners[usize::from(*block)] = 0);
        let mut rest = Self::default();
        for (run, blocks) in self.by_run(0..REGION_BLOCKS) {
            rest.runs.push(run.clone());
            rest.give_to_last_run(&blocks);
        }
        *self = rest;
        lost
    }

    /// The same with zeros in place of the blocks in some packs.
    pub(crate) fn without(&self, is_left_out: impl Fn(PackId) -> bool) -> Self {
        let blocks =
            (0..REGION_BLOCKS).filter(|block| self.origin(*block).is_some_and(|(pack, _)| is_left_out(pack)));
        let mut rest = self.clone();
        rest.clear(&Vec::from_iter(blocks));
        rest
    }

    /// Adds a new frame. Its blocks must be cleared, and must follow those of the same backup's earlier frames.
    pub(crate) fn add(&mut self, Place { pack, offset, length }: Place, blocks: &[u16]) {
        match self.runs.last_mut().filter(|run| run.pack == pack) {
            Some(run) => {
                assert_eq!(run.end(), u64::from(offset), "a region's frames are adjacent");
                run.frames.push((blocks[0], length));
            }
            None => self.runs.push(Run { pack, offset, frames: vec![(blocks[0], length)] }),
        }
        self.give_to_last_run(blocks);
    }

    fn give_to_last_run(&mut self, blocks: &[u16]) {
        for &block in blocks {
            assert!(!self.has_data(block), "a block has one run");
            self.owners[usize::from(block)] = narrow(self.runs.len());
        }
    }
}
