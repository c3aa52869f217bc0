//! What terms and the state both know of pages: which file one lies in, and how it is read.
//!
//! A *page* is a part of a large map as a checkpoint wrote it. Terms write, keep and delete the files (`term::pages`); the
//! state knows what a page means, and comes back to it whenever somebody looks there (`state::pages`).

use std::rc::Rc;

use bytes::Bytes;
use csnap_proto::Term;
use csnap_storage::StorageError;
use futures_util::future::LocalBoxFuture;

/// A file with pages: `term/<term>/pages-<number>`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct PageFile {
    /// Who wrote it.
    pub term: Term,
    /// The so manieth that this term wrote.
    pub number: u64,
}

/// Behind so many bytes another file is begun.
pub const PAGE_FILE_BYTES: u64 = 64 << 20;

/// Reads so many bytes at an offset of a file that nobody changes any more; waits for the medium.
pub type ReadAt = Rc<dyn Fn(u64, usize) -> Result<Bytes, StorageError>>;

/// The same without blocking.
pub type ReadLater = Rc<dyn Fn(u64, usize) -> LocalBoxFuture<'static, Result<Bytes, StorageError>>>;

/// An open file with pages.
#[derive(Clone)]
pub struct PageReader {
    /// For programs that may wait, such as `csnap check`.
    pub now: ReadAt,
    /// For servers. Without it they use `now`.
    pub later: Option<ReadLater>,
}

impl From<ReadAt> for PageReader {
    fn from(now: ReadAt) -> Self {
        Self { now, later: None }
    }
}
