//! [`RadosStorage`]: the storage traits on a namespace of a Ceph pool. `docs/internals/rados.md` has the objects, and what is assumed
//! of librados.
//!
//! - `ffi`: librados, loaded at run time; `operation`: atomic operations on one object, as futures;
//! - `connection`: the process's session with Ceph; `news`: watch and notify; `clock`: timeouts;
//! - `names`: paths and link counts; `file`: striping; `full`: data writes in a full pool; `space`: free space;
//! - `fence`: registered processes; `blocklist`: Ceph's entries for them; `probe`; `storage`: the traits.
//!
//! Invariants: nothing blocks the thread that polls. Every change is durable when it returns, so a sync has nothing to do. The futures
//! are `Send`, and need no runtime.

mod address;
mod blocklist;
mod clock;
#[allow(unsafe_code, reason = "calls librados")]
mod connection;
mod fence;
#[allow(unsafe_code, reason = "loads librados")]
mod ffi;
mod file;
mod full;
mod names;
#[allow(unsafe_code, reason = "calls librados, and is called back by it")]
mod news;
mod notes;
#[allow(unsafe_code, reason = "calls librados, and is called back by it")]
mod operation;
mod probe;
mod space;
mod storage;

use rustix::io::Errno;

pub use self::address::Address;
pub use self::file::RadosFile;
pub use self::storage::RadosStorage;
use crate::StorageError;
use crate::errno::{FENCED, explained, fenced, storage_error};

/// Loads librados, if that is not done yet.
///
/// # Errors
/// One line for people, which names the package.
pub fn load_library() -> Result<(), String> {
    ffi::librados().map(drop)
}

/// What librados answers.
type Outcome<T> = Result<T, Errno>;

/// Ceph's `EBLOCKLISTED`.
const BLOCKLISTED: Errno = Errno::SHUTDOWN;

fn error(path: &str, what: &'static str, errno: Errno) -> StorageError {
    match errno {
        BLOCKLISTED => fenced(path, what, FENCED),
        Errno::PERM => explained(
            path,
            what,
            errno,
            "the Ceph user lacks a capability; see the manual's page on RADOS pools",
        ),
        errno => storage_error(path, what, errno),
    }
}

/// `None` in place of this error.
fn unless<T>(errno: Errno, outcome: Outcome<T>) -> Outcome<Option<T>> {
    match outcome {
        Err(found) if found == errno => Ok(None),
        outcome => outcome.map(Some),
    }
}

/// Ceph compares values as strings of signed bytes. In this form, that is the order of the numbers.
fn encode(number: u64) -> String {
    format!("{number:016x}")
}

fn decode(text: &str) -> Outcome<u64> {
    u64::from_str_radix(text, 16).map_err(|_| Errno::UCLEAN)
}
