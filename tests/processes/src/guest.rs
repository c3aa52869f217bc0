//! The verifying guest: it writes stamped blocks, and knows what each block must hold.
//!
//! [`Writer`](crate::writer::Writer) runs it in a thread, and [`Story`](crate::story::Story) step by step beside snapshots.

use std::collections::BTreeMap;
use std::io;

use crate::nbd::{FLUSH, Nbd, WRITE};

const BLOCK_BYTES: usize = 4096;

/// One read fetches at most 1 MiB.
const BLOCKS_PER_READ: u64 = 256;

/// The stamp of each block that was written.
pub type Stamps = BTreeMap<u64, u64>;

pub struct Guest {
    pub disk: Nbd,
    blocks: u64,
    /// The stamp of the last write that was sent.
    pub last: u64,
    /// The block and the stamp of each write without an answer, by cookie.
    in_flight: BTreeMap<u64, (u64, u64)>,
    pub acknowledged: Stamps,
    /// What was acknowledged before the last flush that succeeded.
    pub flushed: Stamps,
}

impl Guest {
    /// Uses the first `blocks` blocks of the disk.
    pub fn new(disk: Nbd, blocks: u64) -> Self {
        let (acknowledged, flushed) = Default::default();
        Self { disk, blocks, last: 0, in_flight: BTreeMap::new(), acknowledged, flushed }
    }

    pub fn in_flight(&self) -> usize {
        self.in_flight.len()
    }

    /// Sends a write to a block that has none in flight.
    pub fn send_write(&mut self) -> io::Result<()> {
        assert!((self.in_flight() as u64) < self.blocks, "a block is free");
        loop {
            self.last += 1;
            // A large odd step visits every block in a scattered order.
            let block = self.last.wrapping_mul(0x9E37_79B1) % self.blocks;
            if self.in_flight.values().all(|&(busy, _)| busy != block) {
                let (offset, data) = (block * BLOCK_BYTES as u64, stamped(block, self.last));
                let cookie = self.disk.try_send(WRITE, offset, BLOCK_BYTES as u32, &data)?;
                self.in_flight.insert(cookie, (block, self.last));
                return Ok(());
            }
        }
    }

    /// Waits for the answer to one write, and returns its error number. A write that failed must have changed nothing.
    pub fn await_write(&mut self) -> io::Result<u32> {
        let (cookie, error) = self.disk.try_reply()?;
        let (block, stamp) = self.in_flight.remove(&cookie).expect("our cookie");
        if error == 0 {
            self.acknowledged.insert(block, stamp);
        }
        Ok(error)
    }

    /// Returns the flush's error number.
    pub fn flush(&mut self) -> io::Result<u32> {
        assert_eq!(self.in_flight(), 0, "the next reply is that of the flush");
        self.disk.try_send(FLUSH, 0, 0, &[])?;
        let error = self.disk.try_reply()?.1;
        if error == 0 {
            self.flushed.clone_from(&self.acknowledged);
        }
        Ok(error)
    }

    /// Closes the connection, and goes on with a new one. Checks that every block holds its flushed write or a later one.
    pub fn reconnected(self, export: &str, open: impl FnOnce() -> Nbd) -> Self {
        drop(self.disk);
        let mut disk = open();
        let found = read_stamps(&mut disk, export, self.blocks, |block| self.flushed.contains_key(&block));
        for (block, &stamp) in &self.flushed {
            let found = found.get(block).copied().unwrap_or(0);
            assert!(
                (stamp..=self.last).contains(&found),
                "{export}: block {block} lost write {stamp}, and has {found}"
            );
        }
        Self { disk, in_flight: BTreeMap::new(), acknowledged: self.flushed.clone(), ..self }
    }
}

/// A block that says where it belongs and when it was written.
pub fn stamped(block: u64, stamp: u64) -> Vec<u8> {
    [block, stamp].map(u64::to_le_bytes).concat().repeat(BLOCK_BYTES / 16)
}

/// The stamps in the first `blocks` blocks of an export, without those that hold zeros. Fails on a block that is torn or misplaced,
/// unless `is_ours` disowns it.
pub fn read_stamps(disk: &mut Nbd, export: &str, blocks: u64, is_ours: impl Fn(u64) -> bool) -> Stamps {
    let mut stamps = Stamps::new();
    for first in (0..blocks).step_by(BLOCKS_PER_READ as usize) {
        let length = BLOCKS_PER_READ.min(blocks - first) as usize * BLOCK_BYTES;
        let data = disk.read(first * BLOCK_BYTES as u64, length);
        let data = data.unwrap_or_else(|error| panic!("{export}: a read failed with {error}"));
        for (block, found) in (first..).zip(data.chunks(BLOCK_BYTES)) {
            if is_ours(block) && found != [0; BLOCK_BYTES] {
                let stamp = u64::from_le_bytes(found[8..16].try_into().expect("eight bytes"));
                assert!(found == stamped(block, stamp), "{export}: block {block} begins {:x?}", &found[..16]);
                stamps.insert(block, stamp);
            }
        }
    }
    stamps
}
