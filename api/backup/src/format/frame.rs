//! A frame: up to 64 blocks of one region, which are compressed together. Their data comes first, and then their numbers (u16 each).

use super::{BLOCK_BYTES, FRAME_BLOCKS_MAX, REGION_BLOCKS};

/// See the module.
#[derive(Debug)]
pub(crate) struct Frame {
    /// Within the region, ascending.
    numbers: Vec<u16>,
    data: Vec<u8>,
}

impl Frame {
    pub(crate) fn with_capacity(blocks: usize) -> Self {
        Self { numbers: Vec::with_capacity(blocks), data: Vec::with_capacity(blocks * (BLOCK_BYTES + 2)) }
    }

    /// The last block of a volume may be short, and is filled up with zeros.
    pub(crate) fn push(&mut self, number: u16, block: &[u8]) {
        assert!(self.numbers.last() < Some(&number) && self.numbers.len() < FRAME_BLOCKS_MAX);
        self.numbers.push(number);
        self.data.extend_from_slice(block);
        self.data.resize(self.numbers.len() * BLOCK_BYTES, 0);
    }

    pub(crate) fn block(&self, number: u16) -> Option<&[u8]> {
        self.data.chunks(BLOCK_BYTES).nth(self.numbers.binary_search(&number).ok()?)
    }

    /// Also returns the numbers of its blocks.
    pub(crate) fn encode(mut self) -> (Vec<u16>, Vec<u8>) {
        self.data.extend(self.numbers.iter().flat_map(|number| number.to_le_bytes()));
        (self.numbers, self.data)
    }

    pub(crate) fn decode(mut data: Vec<u8>) -> Option<Self> {
        let count = data.len() / (BLOCK_BYTES + 2);
        let tail = data.split_off(count * BLOCK_BYTES);
        let numbers: Vec<u16> = tail.as_chunks().0.iter().copied().map(u16::from_le_bytes).collect();
        let is_valid = count <= FRAME_BLOCKS_MAX
            && tail.len() == 2 * count
            && numbers.is_sorted_by(|a, b| a < b)
            && *numbers.last()? < REGION_BLOCKS;
        is_valid.then_some(Self { numbers, data })
    }
}
