//! Writes: a small one once all of it is there, a large one in parts as they arrive.
//!
//! Invariant: a large write is answered once, when its whole payload has arrived and no part of it waits.

use csnap_proto::buffer::AlignedBuffer;

use super::Connection;
use crate::core::form::Tag;
use crate::core::limits::{PIECE_ALIGN, PIECE_BYTES, WAITING_PART_BYTES};
use crate::core::request::Request;
use crate::export::{Attempt, Export, ExportError};
use crate::shell::work::WriteId;

/// A large write whose payload is arriving.
pub(super) struct Receiving {
    write: WriteId,
    offset: u64,
    left: usize,
    /// The next bytes, if the export could not take them at once.
    part: Option<Part>,
}

/// Part of a large write, received straight into the buffer that the disk will read.
pub(super) struct Part {
    buffer: AlignedBuffer,
    filled: usize,
}

impl Receiving {
    pub(super) fn unfilled_part(&mut self) -> Option<&mut Part> {
        self.part.as_mut().filter(|part| !part.is_full())
    }

    /// The longest part of at most `available` bytes that ends with the write, or where it may be cut.
    fn next_len(&self, available: usize) -> usize {
        let len = available.min(self.left).min(WAITING_PART_BYTES);
        let cut = (self.offset + len as u64) / PIECE_ALIGN * PIECE_ALIGN;
        let to_cut = usize::try_from(cut.saturating_sub(self.offset)).expect("below the payload");
        if len < self.left { to_cut } else { len }
    }
}

impl Part {
    fn is_full(&self) -> bool {
        self.filled == self.buffer.as_ref().len()
    }

    pub(super) fn free(&mut self) -> &mut [u8] {
        &mut self.buffer.as_mut_slice()[self.filled..]
    }

    pub(super) fn commit(&mut self, count: usize) {
        self.filled += count;
    }
}

/// A large write until it is answered.
pub(super) struct Parts {
    tag: Tag,
    fua: bool,
    arrived: bool,
    waiting: usize,
    failed: Option<ExportError>,
}

impl<E: Export> Connection<E> {
    /// Takes a write: a small one once all of it is there, a large one in parts as they arrive.
    pub(super) fn take_write(&mut self, request: &Request) -> bool {
        let Request { tag, fua, .. } = *request;
        let len = usize::try_from(request.len).expect("a payload has a largest length");
        let header = self.terms.form.request_bytes();
        if len > PIECE_BYTES {
            self.input.consume(header);
            let write = WriteId(self.next_write);
            self.next_write += 1;
            self.writes.insert(write, Parts { tag, fua, arrived: false, waiting: 0, failed: None });
            self.receiving = Some(Receiving { write, offset: tag.offset, left: len, part: None });
            return true;
        }
        let Some(data) = self.input.filled().get(header..header + len) else { return false };
        let attempt = if len == 0 { Attempt::Done } else { self.work.try_write(tag.offset, data) };
        match attempt {
            Attempt::Done if fua => self.work.flush(tag),
            Attempt::Done => self.confirm(tag),
            Attempt::WouldBlock => self.work.write(tag, AlignedBuffer::copy_of(data).freeze(), fua),
            Attempt::Failed(error) => self.refuse(tag, &error),
        }
        self.input.consume(header + len);
        true
    }

    /// Writes what has arrived of a large write, up to where it may be cut.
    pub(super) fn receive_piece(&mut self) -> bool {
        let Some(receiving) = &mut self.receiving else { return false };
        let (write, offset) = (receiving.write, receiving.offset);
        let parts = self.writes.get_mut(&write).expect("a write stays until it has arrived");
        let len = if let Some(part) = &mut receiving.part {
            let count = self.input.len().min(part.free().len());
            part.free()[..count].copy_from_slice(&self.input.filled()[..count]);
            part.commit(count);
            self.input.consume(count);
            let Some(Part { buffer, filled }) = receiving.part.take_if(|part| part.is_full()) else {
                return false;
            };
            parts.waiting += 1;
            self.work.write_part(write, offset, buffer.freeze());
            filled
        } else {
            let len = receiving.next_len(self.input.len());
            if len == 0 {
                return false;
            }
            match parts.failed.is_none().then(|| self.work.try_write(offset, &self.input.filled()[..len])) {
                None | Some(Attempt::Done) => {}
                Some(Attempt::Failed(error)) => parts.failed = Some(error),
                Some(Attempt::WouldBlock) => {
                    let buffer = AlignedBuffer::recycled(receiving.next_len(usize::MAX));
                    receiving.part = Some(Part { buffer, filled: 0 });
                    return true;
                }
            }
            self.input.consume(len);
            len
        };
        (receiving.offset, receiving.left) = (offset + len as u64, receiving.left - len);
        if receiving.left == 0 {
            parts.arrived = true;
            self.receiving = None;
            self.finish_write(write);
        }
        true
    }

    /// A part of a large write that had to wait is written, or failed.
    pub(super) fn on_part(&mut self, write: WriteId, result: Result<(), ExportError>) {
        let parts = self.writes.get_mut(&write).expect("a write stays until its parts are done");
        parts.waiting -= 1;
        if let Err(error) = result {
            parts.failed.get_or_insert(error);
        }
        self.finish_write(write);
    }

    /// Answers a large write if all of it is done.
    fn finish_write(&mut self, write: WriteId) {
        let done = |parts: &Parts| parts.arrived && parts.waiting == 0;
        if !self.writes.get(&write).is_some_and(done) {
            return;
        }
        let Some(Parts { tag, fua, failed, .. }) = self.writes.remove(&write) else { return };
        match failed {
            Some(error) => self.refuse(tag, &error),
            None if fua => self.work.flush(tag),
            None => self.confirm(tag),
        }
    }
}
