//! Reads: answered at once where the export can, a large structured one piece by piece.

use bytes::Bytes;
use csnap_proto::blob::is_zero;

use super::Connection;
use crate::core::form::Tag;
use crate::core::limits::{PIECE_BYTES, WAITING_PART_BYTES, WHOLE_READ_BYTES};
use crate::core::reply::{self, Part};
use crate::export::{Attempt, Export};
use crate::shell::work::Reading;

impl<E: Export> Connection<E> {
    /// Answers with all data at once.
    pub(super) fn read_whole(&mut self, reading: Reading) {
        let len = left_of(reading);
        if len > WHOLE_READ_BYTES {
            self.work.read_after(self.credit.admit(len as u64), reading, len);
        } else if !self.try_read(reading, len) {
            self.work.read(reading, len);
        }
    }

    /// Answers the next piece of a reading; the rest waits for its turn.
    pub(super) fn read_piece(&mut self, reading: Reading) {
        let left = left_of(reading);
        let len = left.min(PIECE_BYTES);
        // During a pause, the data goes into buffers of its own, because the client may not empty the output window.
        if self.pausing || !self.try_read(reading, len) {
            self.work.read(reading, left.min(WAITING_PART_BYTES));
        }
    }

    /// Reads the first `len` bytes of `reading` into the output, if that needs no waiting.
    fn try_read(&mut self, reading: Reading, len: usize) -> bool {
        let form = self.terms.form;
        let Reading { tag, offset, end } = reading;
        let rest = Reading { offset: offset + len as u64, ..reading };
        let part = Part { offset, len, last: rest.offset == end };
        reply::data_header(&mut self.output, form, tag, part);
        let data = &mut self.output.free(len)[..len];
        match self.export.try_read(offset, data) {
            Attempt::Done => {
                if form.has_chunks() && is_zero(data) {
                    self.output.retract(reply::data_header_bytes(form));
                    self.put_hole(tag, part);
                } else {
                    self.output.commit(len);
                }
                if rest.offset < end {
                    self.readings.push_front(rest);
                } else {
                    self.finish(tag, false);
                }
                true
            }
            Attempt::WouldBlock => {
                self.output.retract(reply::data_header_bytes(form));
                false
            }
            Attempt::Failed(error) => {
                self.output.retract(reply::data_header_bytes(form));
                self.refuse(tag, &error);
                true
            }
        }
    }

    pub(super) fn on_read(&mut self, reading: Reading, data: Bytes) {
        let Reading { tag, offset, end } = reading;
        let rest = Reading { offset: offset + data.len() as u64, ..reading };
        assert!(!data.is_empty() && rest.offset <= end, "an export gives what it was asked for");
        let part = Part { offset, len: data.len(), last: rest.offset == end };
        let form = self.terms.form;
        if form.has_chunks() && is_zero(&data) {
            self.put_hole(tag, part);
        } else {
            reply::data_header(&mut self.output, form, tag, part);
            self.bodies.push(&self.output, data);
        }
        if rest.offset < end {
            self.readings.push_back(rest);
        } else {
            self.finish(tag, false);
        }
    }

    fn put_hole(&mut self, tag: Tag, part: Part) {
        self.spared += part.len;
        reply::hole(&mut self.output, self.terms.form, tag, part);
    }
}

fn left_of(reading: Reading) -> usize {
    usize::try_from(reading.end - reading.offset).expect("a READ has a largest length")
}
