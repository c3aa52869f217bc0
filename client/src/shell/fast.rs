//! Reads and writes that neither step the core nor wait: through the page cache, of chunks whose place is known.
//!
//! Invariant: the core's [`StopFast`](crate::core::IoOp::StopFast) is done only when no fast write is running, and none begins after it.

use std::sync::Arc;

use csnap_proto::message::volume::Head;
use parking_lot::MutexGuard;

use super::shared::{Shared, State};
use crate::core::{Input, IoFailure, IoId};
use crate::files::as_len;

/// Fast writes tell the core of their bytes this often. A guest that a drain slows down writes so much between two pauses.
const REPORT_BYTES: u64 = 512 << 10;

/// The most that is read under the core's lock at a time.
const LOCKED_READ_BYTES_MAX: u64 = 64 << 10;

#[derive(Debug, Default)]
pub(super) struct FastPath {
    /// While the path is open: whether every chunk may be written.
    all_unique: Option<bool>,
    running: usize,
    /// Waits for those that are running.
    stop: Option<IoId>,
    unreported_bytes: u64,
}

impl FastPath {
    pub(super) fn open(&mut self, all_unique: bool) {
        self.all_unique = Some(all_unique);
    }
}

impl State {
    pub(super) fn stop_fast(&mut self, io: IoId) {
        (self.fast.all_unique, self.fast.stop) = (None, Some(io));
        // The stop may be for a rollback.
        self.lookahead.forget();
        self.check_stopped();
    }

    /// Whether it stepped the core.
    fn check_stopped(&mut self) -> bool {
        let is_quiet = self.fast.running == 0;
        let Some(io) = self.fast.stop.take_if(|_| is_quiet) else { return false };
        self.step(Input::IoDone { io, result: Ok(()) });
        true
    }
}

impl Shared {
    /// `false` if the chunks are not known to be unique, writes are stopped, or the write would wait. The range lies within the volume.
    pub(super) fn write_fast(self: &Arc<Self>, offset: u64, data: &[u8]) -> Result<bool, IoFailure> {
        let (mut state, len) = (self.lock(), data.len() as u64);
        if !state.fast.all_unique.is_some_and(|all| all || state.core.known_unique(offset, len)) {
            return Ok(false);
        }
        state.fast.running += 1;
        drop(state);
        let written = self.files.written().map_or(Ok(false), |file| file.try_write(offset, data));
        let mut state = self.lock();
        state.lookahead.on_changed(offset..offset + len);
        self.leave_fast(state, if written == Ok(true) { len } else { 0 });
        written
    }

    fn leave_fast(self: &Arc<Self>, mut state: MutexGuard<'_, State>, written_bytes: u64) {
        state.fast.running -= 1;
        state.fast.unreported_bytes += written_bytes;
        if written_bytes > 0 {
            state.update_mark(true);
        }
        let is_report_due = state.fast.unreported_bytes >= REPORT_BYTES;
        if is_report_due {
            let bytes = std::mem::take(&mut state.fast.unreported_bytes);
            state.step(Input::Written { bytes });
        }
        if state.check_stopped() || is_report_due {
            self.proceed(state);
        }
    }

    /// Fills `out`; `false` if the chunks' places are not known, or the read would wait. The range lies within the volume.
    pub(super) fn read_fast(self: &Arc<Self>, offset: u64, out: &mut [u8]) -> bool {
        let mut state = self.lock();
        let Some(geometry) = state.attached.as_ref().filter(|_| state.ended.is_none() && !state.released)
        else {
            return false;
        };
        let (is_thin, chunk_bytes) = (matches!(geometry.head, Head::Thin { .. }), geometry.chunk.bytes());
        let is_in_one_file = match state.fast.all_unique {
            _ if self.target.snapshot.is_some() => false,
            _ if !is_thin => true,
            Some(all_unique) => all_unique,
            None => return false,
        };
        // A thin volume keeps its layer while a fast request runs.
        let holds_layer = is_in_one_file && is_thin;
        state.fast.running += usize::from(holds_layer);
        drop(state);
        if !is_in_one_file {
            return self.read_places(offset, out, chunk_bytes);
        }
        let is_read = self.files.written().is_some_and(|file| file.try_read(offset, out));
        if holds_layer {
            self.leave_fast(self.lock(), 0);
        }
        is_read
    }

    fn read_places(&self, mut offset: u64, mut out: &mut [u8], chunk_bytes: u64) -> bool {
        while !out.is_empty() {
            // While the core is locked, the server cannot learn that a chunk has left its place, and so does not free the place.
            let mut state = self.lock();
            let Some((len, place)) = state.core.find(offset, LOCKED_READ_BYTES_MAX.min(out.len() as u64))
            else {
                return false;
            };
            let (run, rest) = out.split_at_mut(as_len(len));
            if !self.files.try_read(place, offset, offset % chunk_bytes, run) {
                return false;
            }
            (offset, out) = (offset + len, rest);
        }
        true
    }
}
