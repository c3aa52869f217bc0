//! The reach: how far the records of a segment may lie, in its last block. It bounds what has to be looked through for records
//! behind a journal's end: without it, every takeover reads the zeros of a whole segment.
//!
//! ```text
//!        0        1        2        3        4        5        6        7
//!   0  | magic "csnaprch"                                                      |
//!   8  | version u16     | 0                                                   |
//!  16  | pool id                                                               |
//!  24  |                                                                       |
//!  32  | term u64                                                              |
//!  40  | segment u64                                                           |
//!  48  | records up to this offset were durable when this was written, u64     |
//!  56  | no record reaches beyond this offset u64                              |
//!  64  | blake3 of bytes 0..64 (32 bytes)                                      |
//!  96  | zeros to 4096                                                         |
//! ```
//!
//! A segment's first record and its first reach are made durable together; after that **a record is begun only below a reach
//! that is durable**. The next reach is written with the record that comes near the end of the last one, and both are
//! synced as one, so it costs a write now and then and no sync. It lies in its segment's last block, far from the records that it
//! speaks of: whatever is lost in one piece leaves the reach or nothing behind the piece.

use bytes::Bytes;
use csnap_storage::{BLOCK_BYTES, Result, Storage};

use super::block;
use super::frame::Place;

const MAGIC: [u8; 8] = *b"csnaprch";
const BLOCK: u64 = BLOCK_BYTES as u64;

/// Most that a reach lies ahead of the records, bytes: read in less than a millisecond, and a write for dozens of records.
const AHEAD_BYTES_MAX: u64 = 512 << 10;

/// What a segment says of the places of its records.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Reach {
    /// Records below this offset were durable when it was written, bytes.
    pub durable: u64,
    /// No record reaches beyond this offset, bytes.
    pub end: u64,
}

/// What was found in a segment's last block.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Found {
    /// Zeros: at most a first record was ever begun.
    Nothing,
    /// A reach of this segment.
    Reach(Reach),
    /// Anything else: torn or rotten.
    Unknown,
}

/// Where the reach of a segment of `bytes` lies, and its records end.
#[must_use]
pub fn offset(bytes: u64) -> u64 {
    bytes.saturating_sub(BLOCK)
}

impl Reach {
    /// The reach that a segment of `bytes` needs once a record from `offset` to `end` is in it, if `known` is not far
    /// enough.
    #[must_use]
    pub fn next(known: Option<Self>, bytes: u64, offset: u64, end: u64) -> Option<Self> {
        let last = self::offset(bytes);
        let ahead = (bytes / 32).next_multiple_of(BLOCK).min(AHEAD_BYTES_MAX);
        let enough = known.is_some_and(|known| known.end == last || known.end >= end + ahead / 2);
        (!enough).then(|| Self { durable: offset, end: (end + ahead).min(last) })
    }

    /// The last block of the segment whose first record belongs at `place`.
    #[must_use]
    pub fn encode(&self, place: &Place) -> Bytes {
        block::encode(MAGIC, place.pool, &[place.term.0, place.number, self.durable, self.end])
    }
}

/// What `file`, the segment whose first record belongs at `place`, says in its last block.
pub async fn read<S: Storage>(storage: &S, file: &S::File, place: &Place) -> Result<Found> {
    let bytes = storage.stat_file(file).await?.size_bytes;
    Ok(decode(place, &storage.read(file, offset(bytes), BLOCK_BYTES).await?))
}

fn decode(place: &Place, block: &[u8]) -> Found {
    match block::decode(MAGIC, place.pool, block) {
        Some([term, number, durable, end]) if (term, number) == (place.term.0, place.number) => {
            Found::Reach(Reach { durable, end })
        }
        _ if block.iter().all(|byte| *byte == 0) => Found::Nothing,
        _ => Found::Unknown,
    }
}

#[cfg(test)]
mod tests {
    use csnap_proto::{PoolId, Term};

    use super::super::frame::File;
    use super::*;

    const MIB: u64 = 1 << 20;

    fn place() -> Place {
        Place { pool: PoolId([7; 16]), term: Term(3), file: File::Journal, number: 2, offset: 0 }
    }

    #[test]
    fn a_reach_reads_back_only_in_its_segment_and_whole() {
        let reach = Reach { durable: 4096, end: MIB };
        let block = reach.encode(&place());
        assert_eq!(decode(&place(), &block), Found::Reach(reach));
        assert_eq!(decode(&Place { number: 3, ..place() }, &block), Found::Unknown);
        assert_eq!(decode(&Place { term: Term(4), ..place() }, &block), Found::Unknown);
        assert_eq!(decode(&Place { pool: PoolId([8; 16]), ..place() }, &block), Found::Unknown);
        assert_eq!(decode(&place(), &block[..512]), Found::Unknown);
        assert_eq!(decode(&place(), &[0; BLOCK_BYTES]), Found::Nothing);
        assert_eq!(decode(&place(), &[]), Found::Nothing);
        for byte in 0..BLOCK_BYTES {
            let mut rotten = block.to_vec();
            rotten[byte] ^= 4;
            assert_eq!(decode(&place(), &rotten), Found::Unknown, "byte {byte}");
        }
    }

    #[test]
    fn small_records_move_the_reach_now_and_then_and_never_pass_it() {
        let (mut reach, mut moved) = (None, 0);
        for offset in (0..offset(16 * MIB)).step_by(BLOCK_BYTES) {
            let end = offset + BLOCK;
            assert!(reach.is_none_or(|reach: Reach| end <= reach.end), "a record of one block at {offset}");
            if let Some(next) = Reach::next(reach, 16 * MIB, offset, end) {
                (reach, moved) = (Some(next), moved + 1);
            }
            let ahead = reach.expect("the first record has one").end - end;
            assert!(ahead <= AHEAD_BYTES_MAX);
        }
        assert_eq!(reach.map(|reach| reach.end), Some(offset(16 * MIB)));
        assert!(moved <= 64, "{moved} moves in 4,095 records");
    }
}
