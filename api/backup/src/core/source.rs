//! What a backup needs of the cluster.

use std::ops::Range;
use std::sync::Arc;

use bytes::Bytes;
use futures_util::future::BoxFuture;

use crate::Result;
use crate::format::{Image, Token};

/// Where a snapshot may differ from its base, which counts as zeros beyond its end. Each list is sorted, disjoint and within the size.
#[derive(Clone, Debug, Default)]
pub struct Changes {
    /// Bytes that have to be read.
    pub written: Vec<Range<u64>>,
    /// Bytes that are known to be zeros.
    pub zeroed: Vec<Range<u64>>,
}

/// A snapshot that is open.
pub trait Content: Send + Sync {
    /// Exactly these bytes.
    fn read(&self, bytes: Range<u64>) -> BoxFuture<'_, Result<Bytes>>;

    /// The backup has passed `offset`, and is about to upload `bytes` more. It waits for this, which is how its rate is limited.
    fn on_progress(&self, offset: u64, bytes: u64) -> BoxFuture<'_, ()>;
}

/// The cluster. A backup asks for the bases of an image, and then opens that image.
pub trait Source: Send {
    /// The snapshots that the image can be compared with, the nearest first.
    fn bases<'a>(&'a mut self, image: &'a Image) -> BoxFuture<'a, Result<Vec<Token>>>;

    /// Opens the image, and compares it with one of its bases, with itself, or with zeros.
    fn open<'a>(
        &'a mut self,
        image: &'a Image,
        base: Option<Token>,
    ) -> BoxFuture<'a, Result<(Arc<dyn Content>, Changes)>>;
}
