//! Redo files: which chunks the writer of a thin volume raised in the present epoch, as far as the server may not have heard.
//!
//! What a guest was told is written outlives the process that wrote it, as it would on a plain file: it is in the kernel's
//! cache or further. But that a chunk lies in the youngest layer only its writer knows. So it notes each in a file, before the
//! write is over. When it dies, the agent of its node makes the layer durable and tells the server what the file says, before it
//! declares the process dead.
//!
//! A file is the epoch, 8 bytes little-endian, and a bit for every chunk of the volume. It means nothing after the machine
//! restarted, for the data may be gone; so it lies in a directory that is named after the boot.
//!
//! A second file holds its [`Checksum`]. Earlier releases neither write nor read that file. A redo file that fails its checksum is not
//! recovered, so its writes are lost.
//!
//! If the writer is fenced before its agent has done that, those writes are lost, while their guest may still run. So a *mark* beside
//! the redo file holds the last time at which the writer had writes that the server had not recorded, or zero if it has none: 8 bytes
//! little-endian, in microseconds since boot. The agent removes the mark when it has recovered the writes. A mark that stays keeps out
//! every client that was already running at its time.

use std::path::{Path, PathBuf};

use crate::ids::{Epoch, InstanceId, VolumeId};
use crate::units::{Chunk, ChunkRange};

/// Bytes before the first bit.
pub const HEADER_BYTES: u64 = 8;

/// The directory of all redo files of the node whose agent listens there; each boot has its own in it.
#[must_use]
pub fn directory(agent_sock: &Path) -> PathBuf {
    agent_sock.with_extension("redo")
}

/// Name of the file of one run of a process and one volume.
#[must_use]
pub fn file_name(writer: InstanceId, volume: VolumeId) -> String {
    format!("{writer}-{}", volume.file_name())
}

/// What the agent calls such a file when its layer could not be made durable. The kernel says that only once, so this tells the next
/// writer of the volume on the node, whose guest may be the same.
#[must_use]
pub fn lost_name(volume: VolumeId) -> String {
    format!("lost-{}", volume.file_name())
}

/// The extension that a mark adds to the name of its redo file.
pub const MARK_EXTENSION: &str = "unflushed";

/// The time in a mark, unless all writes were recorded.
#[must_use]
pub fn marked_time(mark: &[u8]) -> Option<crate::Time> {
    Some(u64::from_le_bytes(mark.try_into().ok()?)).filter(|micros| *micros != 0).map(crate::Time)
}

/// Appends the runs of chunks whose bits are set, in order, joined to the last where they go on. `bits` begins with that of
/// chunk `first`, a multiple of 8.
pub fn runs(bits: &[u8], first: u64, runs: &mut Vec<ChunkRange>) {
    for (byte, at) in bits.iter().zip((first..).step_by(8)).filter(|(byte, _)| **byte != 0) {
        for chunk in (0..8).filter(|bit| byte >> bit & 1 == 1).map(|bit| Chunk(at + bit)) {
            match runs.last_mut().filter(|last| last.end() == chunk) {
                Some(last) => last.count += 1,
                None => runs.push(ChunkRange::one(chunk)),
            }
        }
    }
}

/// The bits of a run of chunks: the number of the first byte after the header, and what is to be set in each from there on.
#[must_use]
pub fn bits(run: ChunkRange) -> (u64, Vec<u8>) {
    let (first, end) = (run.first.0, run.end().0);
    let below = |bit: u64| if bit >= 8 { 0xff } else { (1u8 << bit) - 1 };
    let bits = |byte: u64| below(end - byte * 8) & !below(first.saturating_sub(byte * 8));
    (first / 8, (first / 8..end.div_ceil(8)).map(bits).collect())
}

/// The extension that a checksum file adds to the name of its redo file.
pub const CHECKSUM_EXTENSION: &str = "sum";

/// Describes a redo file as it is after its newest change. The checksum is written first and repeats that change, so the writer may die
/// before or during the change.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Checksum {
    epoch: Epoch,
    newest: ChunkRange,
    /// The sum of a hash of each listed chunk.
    digest: u64,
}

impl Checksum {
    /// The checksum after `run` is added to a file with the checksum `before`. `fresh` is the part of `run` that the file lacks.
    #[must_use]
    pub fn after(before: Option<Self>, epoch: Epoch, run: ChunkRange, fresh: &[ChunkRange]) -> Self {
        let before = before.filter(|before| before.epoch == epoch).map_or(0, |before| before.digest);
        Self { epoch, newest: run, digest: before.wrapping_add(digest(fresh)) }
    }

    /// Four little-endian numbers of 64 bits, and their CRC-32C.
    #[must_use]
    pub fn encode(self) -> Vec<u8> {
        let fields =
            [self.epoch.0, self.newest.first.0, self.newest.count, self.digest].map(u64::to_le_bytes);
        [fields.as_flattened(), &crc32c::crc32c(fields.as_flattened()).to_le_bytes()].concat()
    }

    /// `None` if the bytes are damaged.
    #[must_use]
    pub fn decode(bytes: &[u8]) -> Option<Self> {
        let [epoch, first, count, digest] = bytes.as_chunks().0.first_chunk()?.map(u64::from_le_bytes);
        first.checked_add(count)?;
        Some(Self { epoch: Epoch(epoch), newest: ChunkRange { first: Chunk(first), count }, digest })
            .filter(|found| found.encode() == bytes)
    }

    /// The epoch and the chunks to recover, given the runs in the redo file. `None` if that file is damaged.
    #[must_use]
    pub fn verify(self, mut runs: Vec<ChunkRange>) -> Option<(Epoch, Vec<ChunkRange>)> {
        // At the first change of an epoch, the file may still list the chunks of the last epoch.
        if self.digest == digest(&[self.newest]) {
            runs.clear();
        }
        runs.insert(runs.partition_point(|run| run.first < self.newest.first), self.newest);
        runs.dedup_by(|next, last| {
            let joins = next.first <= last.end();
            if joins {
                last.count = last.count.max(next.end().0 - last.first.0);
            }
            joins
        });
        (digest(&runs) == self.digest).then_some((self.epoch, runs))
    }
}

/// A chunk's hash is the difference between the hashes of its two ends, so a run of any length costs two hashes.
fn digest(runs: &[ChunkRange]) -> u64 {
    /// 2^64 over the golden ratio.
    const SPREAD: u64 = 0x9e37_79b9_7f4a_7c15;
    let hash = |chunk: Chunk| (0..3).fold(!chunk.0, |hash, _| (hash ^ hash >> 32).wrapping_mul(SPREAD));
    runs.iter().fold(0, |sum, run| sum.wrapping_add(hash(run.end())).wrapping_sub(hash(run.first)))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_checksum_accepts_an_unfinished_change_and_no_other_difference() {
        let run = |first, count| ChunkRange { first: Chunk(first), count };
        let first = Checksum::after(None, Epoch(3), run(1, 3), &[run(1, 3)]);
        assert_eq!(first.verify(vec![run(90, 1)]), Some((Epoch(3), vec![run(1, 3)])));
        let second = Checksum::after(Some(first), Epoch(3), run(3, 3), &[run(4, 2)]);
        for byte in 0..=u8::MAX {
            let mut found = Vec::new();
            runs(&[byte], 0, &mut found);
            assert_eq!(
                second.verify(found),
                (byte & 0b1100_0111 == 0b110).then(|| (Epoch(3), vec![run(1, 5)]))
            );
        }
        assert_eq!(Checksum::decode(&second.encode()), Some(second));
        for at in 0..second.encode().len() {
            let mut bytes = second.encode();
            bytes[at] ^= 1;
            assert_eq!([Checksum::decode(&bytes), Checksum::decode(&bytes[..at])], [None, None]);
        }
    }

    #[test]
    fn what_is_set_is_found_again() {
        for (first, count) in [(0, 1), (7, 1), (7, 2), (3, 4), (8, 8), (5, 60), (16, 3)] {
            let run = ChunkRange { first: Chunk(first), count };
            let (byte, bits) = bits(run);
            let mut found = Vec::new();
            runs(&bits, byte * 8, &mut found);
            assert_eq!(found, [run]);
        }
    }

    #[test]
    fn a_run_goes_on_over_pieces() {
        let mut found = Vec::new();
        runs(&[0, 0b1100_0000], 0, &mut found);
        runs(&[0b101], 16, &mut found);
        let run = |first, count| ChunkRange { first: Chunk(first), count };
        assert_eq!(found, [run(14, 3), run(18, 1)]);
    }
}
