//! One block that says something by itself, beside the frames of journals and checkpoints: all of it or nothing.
//!
//! ```text
//!        0        1        2        3        4        5        6        7
//!   0  | magic                                                                 |
//!   8  | version u16 (1) | 0                                                   |
//!  16  | pool id                                                               |
//!  24  |                                                                       |
//!  32  | numbers, u64 each; then blake3 of all before (32 bytes)               |
//!      | zeros to 4096                                                         |
//! ```

use bytes::{Buf, BufMut, Bytes, BytesMut};
use csnap_proto::PoolId;
use csnap_storage::BLOCK_BYTES;

const VERSION: u16 = 1;
const NUMBERS_AT: usize = 32;

/// The block with these numbers.
pub(super) fn encode(magic: [u8; 8], pool: PoolId, numbers: &[u64]) -> Bytes {
    let mut out = BytesMut::with_capacity(BLOCK_BYTES);
    out.put_slice(&magic);
    out.put_u16_le(VERSION);
    out.put_bytes(0, 6);
    out.put_slice(&pool.0);
    numbers.iter().for_each(|number| out.put_u64_le(*number));
    let hash = blake3::hash(&out);
    out.put_slice(hash.as_bytes());
    out.put_bytes(0, BLOCK_BYTES - out.len());
    out.freeze()
}

/// The numbers of a block; `None` if it is anything else than what [`encode`] makes of them.
pub(super) fn decode<const N: usize>(magic: [u8; 8], pool: PoolId, block: &[u8]) -> Option<[u64; N]> {
    let mut fields = block.get(NUMBERS_AT..NUMBERS_AT + 8 * N)?;
    let numbers = std::array::from_fn(|_| fields.get_u64_le());
    (block == encode(magic, pool, &numbers)).then_some(numbers)
}
