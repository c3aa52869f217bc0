//! Reads and writes that neither step the core nor wait: from and into the page cache, of chunks that are known to lie there.

use std::sync::Arc;
use std::sync::atomic::Ordering;

use csnap_proto::message::volume::Place;

use super::gate::Entry;
use super::io::{AT_ONCE_BYTES_MAX, as_len};
use super::shared::{Shared, State};
use crate::core::{Input, IoFailure, RequestError};

/// Fast writes tell the core of their bytes this often. A guest that a drain slows down writes so much between two pauses.
const REPORT_BYTES: u64 = 512 << 10;

impl Shared {
    /// Writes without a step of the core: `false` if the chunks are not known to be unique, writes are stopped, or the disk
    /// would have to be waited for. The range lies within the volume.
    pub(super) fn write_fast(self: &Arc<Self>, offset: u64, data: &[u8]) -> Result<bool, RequestError> {
        let len = data.len() as u64;
        let may_write = match self.gate.enter() {
            Entry::AllUnique => true,
            Entry::LookUp => self.lock().knows_unique(offset, len),
            Entry::Closed => false,
        };
        // Inside the gate it is not another one by now.
        let head = self.heads.live().filter(|_| may_write);
        let written = head.map_or(Ok(false), |head| head.try_write(offset, data));
        if self.gate.leave() {
            self.on_gate_left();
        }
        let written = written?;
        if written && self.written_bytes.fetch_add(len, Ordering::Relaxed) + len >= REPORT_BYTES {
            let bytes = self.written_bytes.swap(0, Ordering::Relaxed);
            self.drive(Input::Written { bytes });
        }
        Ok(written)
    }

    /// Fills `out` without a step of the core: `false` if it is not known where the chunks lie, or the disk would have to be
    /// waited for. The range lies within the volume.
    pub(super) fn read_fast(self: &Arc<Self>, offset: u64, out: &mut [u8]) -> Result<bool, IoFailure> {
        if self.target.snapshot.is_some() {
            return self.heads.live_first().map_or(Ok(false), |_| self.read_places(offset, out));
        }
        if !self.is_thin() {
            return self.heads.live().map_or(Ok(false), |head| head.try_read(offset, out));
        }
        let read = match self.gate.enter() {
            Entry::AllUnique => self.heads.live().map_or(Ok(false), |head| head.try_read(offset, out)),
            Entry::LookUp => self.read_places(offset, out),
            Entry::Closed => Ok(false),
        };
        if self.gate.leave() {
            self.on_gate_left();
        }
        read
    }

    /// Run by run: with every snapshot a volume that is written at random lies in more places, and a thread for each would take
    /// longer than all the copying.
    fn read_places(&self, mut offset: u64, mut out: &mut [u8]) -> Result<bool, IoFailure> {
        while !out.is_empty() {
            // Nobody tells the server that a chunk has left its place as long as the core is locked: so the place stays what it is.
            let mut state = self.lock();
            let Some((len, place)) = state.find(offset, AT_ONCE_BYTES_MAX.min(out.len() as u64)) else {
                return Ok(false);
            };
            let (run, rest) = out.split_at_mut(as_len(len));
            if !self.read_place(&state, place, offset, run)? {
                return Ok(false);
            }
            (offset, out) = (offset + len, rest);
        }
        Ok(true)
    }

    fn read_place(
        &self,
        state: &State,
        place: Place,
        offset: u64,
        out: &mut [u8],
    ) -> Result<bool, IoFailure> {
        match place {
            Place::Zero => {
                out.fill(0);
                Ok(true)
            }
            Place::Layer(layer) if state.written_layer() == Some(layer) => {
                self.heads.live().map_or(Ok(false), |file| file.try_read(offset, out))
            }
            Place::Layer(layer) => self.heads.layers.try_read(layer, offset, out),
            Place::Store(location) => {
                let skip = state.attached.as_ref().map_or(0, |of| offset % of.chunk.bytes());
                Ok(self.heads.arenas.try_read(location, skip, out))
            }
            Place::Origin | Place::Base(_) => Ok(false),
        }
    }
}
