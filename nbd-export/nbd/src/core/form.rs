//! How requests and replies look on the wire, as negotiated.

use super::wire::{EXTENDED_REQUEST_BYTES, REQUEST_BYTES};

/// The form of a connection's messages; each has all that the one before it has.
#[derive(Clone, Copy, Debug, PartialEq, Eq, serde::Serialize, serde::Deserialize)]
pub enum Form {
    /// An error number, and data in one piece.
    Simple,
    /// Replies in chunks, with texts, holes and contexts.
    Structured,
    /// The same with lengths of 64 bits, in requests too.
    Extended,
}

impl Form {
    /// Bytes of a request's header.
    #[must_use]
    pub fn request_bytes(self) -> usize {
        if self == Self::Extended { EXTENDED_REQUEST_BYTES } else { REQUEST_BYTES }
    }

    /// Replies have chunks.
    #[must_use]
    pub fn has_chunks(self) -> bool {
        self != Self::Simple
    }
}

/// What a reply repeats of its request.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Tag {
    /// Chosen by the client.
    pub cookie: u64,
    /// First byte of the request's range; only an extended reply says it.
    pub offset: u64,
}
