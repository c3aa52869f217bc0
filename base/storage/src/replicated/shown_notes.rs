//! The notes of a stopped replica. Its directory is then a pool on a file system, which has no notes, so they lie in a file.

use std::collections::BTreeMap;
use std::ops::Range;

/// Beside `pool.toml`, so that a copy of the pool has it too. It exists only if there are notes.
pub const PATH: &str = "replica-notes";

/// The notes of each file that has any, by its path.
pub type ShownNotes = BTreeMap<String, Vec<Range<u64>>>;

/// A CRC-32C, and the notes in postcard.
#[must_use]
pub fn encode(notes: &ShownNotes) -> Vec<u8> {
    let body = postcard::to_stdvec(notes).expect("notes can be encoded");
    [&crc32c::crc32c(&body).to_le_bytes(), &body[..]].concat()
}

/// `None` if the bytes are damaged.
#[must_use]
pub fn decode(bytes: &[u8]) -> Option<ShownNotes> {
    let (sum, body) = bytes.split_first_chunk()?;
    postcard::from_bytes(body).ok().filter(|_| crc32c::crc32c(body) == u32::from_le_bytes(*sum))
}
