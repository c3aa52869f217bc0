//! Cuts a list into replies that each fit a frame.

use csnap_proto::frame::BODY_BYTES_MAX;
use csnap_proto::message::operate::PAGE_ROWS_MAX;
use serde::Serialize;

/// The largest reply: a frame's body, less the message around the reply.
pub(crate) const REPLY_BYTES_MAX: usize = BODY_BYTES_MAX - 64;

/// The bytes that a reply needs beside its rows.
const PAGE_REST_BYTES_MAX: usize = 16;

/// Rows of a list, as many as one reply carries.
pub(crate) struct Page<T> {
    pub(crate) rows: Vec<T>,
    bytes_left: usize,
}

impl<T: Serialize> Page<T> {
    pub(crate) fn new() -> Self {
        Self { rows: Vec::new(), bytes_left: REPLY_BYTES_MAX - PAGE_REST_BYTES_MAX }
    }

    /// Adds a row if it fits. The first row always fits, because the size of a row is bounded.
    pub(crate) fn take(&mut self, row: T) -> bool {
        let bytes = postcard::to_stdvec(&row).map_or(usize::MAX, |encoded| encoded.len());
        let fits = bytes <= self.bytes_left && self.rows.len() < PAGE_ROWS_MAX;
        if fits {
            self.bytes_left -= bytes;
            self.rows.push(row);
        }
        fits
    }
}

/// The first rows, as many as one reply carries.
pub(crate) fn page_of<T: Serialize>(mut rows: impl Iterator<Item = T>) -> Vec<T> {
    let mut page = Page::new();
    rows.all(|row| page.take(row));
    page.rows
}
