//! The vocabulary of csnap: ids and units as types, limits with names, the messages of every
//! conversation, and the frames that carry them.
//!
//! Nothing here does I/O, reads a clock or draws a random number. Every daemon depends on this crate;
//! it depends on none of them.
//!
//! - [`ids`]: what things are called (volumes, snapshots, sessions, terms, epochs);
//! - [`access`]: what somebody may attach over a network;
//! - [`blob`]: long runs of bytes in messages and on disk;
//! - [`caller`]: who is at the other end: roles, and how certificates write them;
//! - [`canary`]: how a test breaks a safety rule;
//! - [`units`]: how much of something (time, chunks, byte ranges, places in the store);
//! - [`descriptors`]: how open files are shared out;
//! - [`quantity`]: sizes and durations as people type them;
//! - [`features`]: the feature flags of pools; [`adoption`]: what ties an adopted origin to one copy of a pool;
//! - [`limits`]: every bound that a peer can run into;
//! - [`frame`]: header, checksum, incremental decoding;
//! - [`message`]: what is said, family by family;
//! - [`redo`]: what a dead process would still have said;
//! - [`escalation`]: timeouts that grow while their remedy does not help;
//! - [`requests`]: an export's counters and stalls;
//! - [`sums`]: what nobody writes any more, and a medium may damage.
//!
//! *Architecture Invariant*: decoding never panics and never allocates more than a frame may hold
//! ([`limits::FRAME_BYTES_MAX`]), whatever the bytes are.

pub mod access;
pub mod adoption;
#[allow(missing_docs, reason = "the module describes its types")]
pub mod binding;
pub mod blob;
pub mod buffer;
pub mod caller;
pub mod canary;
pub mod descriptors;
pub mod escalation;
pub mod features;
pub mod frame;
pub mod ids;
pub mod limits;
pub mod message;
pub mod notes;
pub mod quantity;
pub mod redo;
pub mod requests;
pub mod sums;
pub mod units;

pub use caller::{Caller, Principal, PrincipalError, Role};
pub use descriptors::Descriptors;
pub use escalation::Escalation;
pub use features::{Feature, Features};
pub use frame::{Frame, FrameDecoder, FrameError};
pub use ids::*;
pub use units::*;

/// Lets serde store a type as its text, with `#[serde(try_from = "String", into = "String")]`.
#[macro_export]
macro_rules! stored_as_text {
    ($type:ty) => {
        impl TryFrom<String> for $type {
            type Error = <$type as std::str::FromStr>::Err;

            fn try_from(text: String) -> Result<Self, Self::Error> {
                text.parse()
            }
        }

        impl From<$type> for String {
            fn from(value: $type) -> Self {
                value.to_string()
            }
        }
    };
}
