//! Reading ahead, instead of the kernel's.
//!
//! The kernel reads ahead into large folios of its page cache, and on a file system with block heads (ext4) a small write
//! into a large folio walks all of them: 21 µs into a folio of 2 MiB, 1.8 µs into a page (`tests/benches/folios`). Guests write
//! small. So the kernel is told not to read ahead, and what a guest reads in sequence is asked for here, by the one call
//! that fills the cache page by page.
//!
//! Only reads that miss the cache come here.

use std::fs::File;
use std::num::NonZeroU64;
use std::ops::Range;

use parking_lot::Mutex;
use rustix::fs::{Advice, SeekFrom, seek};

/// Asked for at once: more would be cut to what the device takes in one request.
const PIECE_BYTES: u64 = 128 << 10;

/// Asked for ahead of a stream that was just recognised, bytes; doubled each time that it goes on.
const WINDOW_MIN: u64 = 128 << 10;

/// Most asked for ahead: a millisecond of a fast medium, so that a stream waits for it once in five hundred pages.
const WINDOW_MAX: u64 = 2 << 20;

/// A read that begins this far behind what was read or asked for still goes on with it: deep queues come out of order.
const GAP_MAX: u64 = 256 << 10;

/// Streams that are followed at once; the one that was not read for the longest is given up for a new one.
const STREAMS: usize = 8;

/// Someone who reads in sequence.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct Stream {
    /// Everything before was read or asked for.
    end: u64,
    /// Bytes asked for ahead the last time; 0 before the stream was seen to go on.
    window: u64,
}

impl Stream {
    fn goes_on_at(self, offset: u64) -> bool {
        let begin = self.end.saturating_sub(self.window.max(GAP_MAX));
        (begin..=self.end.saturating_add(GAP_MAX)).contains(&offset)
    }
}

/// Streams, the one that was read last at the end.
#[derive(Debug, Default)]
struct Streams(Vec<Stream>);

impl Streams {
    /// A read missed the cache. What to ask for, the read itself included: its offset and length.
    fn on_miss(&mut self, offset: u64, len: u64) -> Option<(u64, u64)> {
        let end = offset.saturating_add(len);
        let Some(at) = self.0.iter().position(|stream| stream.goes_on_at(offset)) else {
            if self.0.len() == STREAMS {
                self.0.remove(0);
            }
            self.0.push(Stream { end, window: 0 });
            return None;
        };
        let mut stream = self.0.remove(at);
        let mut wanted = None;
        if end > stream.end {
            stream.window = (stream.window * 2).clamp(WINDOW_MIN, WINDOW_MAX);
            stream.end = end.saturating_add(stream.window);
            wanted = Some((offset, stream.end - offset));
        }
        self.0.push(stream);
        wanted
    }
}

/// See the module.
#[derive(Debug, Default)]
pub(super) struct ReadAhead {
    streams: Mutex<Streams>,
}

impl ReadAhead {
    /// A read missed the cache. Returns the range to [`fetch`], the read itself included.
    pub(super) fn on_miss(&self, offset: u64, len: u64) -> Option<Range<u64>> {
        let wanted = self.streams.lock().on_miss(offset, len);
        wanted.map(|(offset, len)| offset..offset + len)
    }
}

/// Asks the kernel to fill its cache; may block. Holes are skipped: where a layer has one, the guest reads another layer.
pub(super) fn fetch(file: &File, may_have_holes: bool, bytes: Range<u64>) {
    let mut at = bytes.start;
    let next = |at| if may_have_holes { next_piece_of_data(file, at) } else { Some(at..at + PIECE_BYTES) };
    while let Some(piece) = next(at)
        && let Some(len) = NonZeroU64::new(piece.end.min(bytes.end).saturating_sub(piece.start))
    {
        let _ = rustix::fs::fadvise(file, piece.start, Some(len), Advice::WillNeed);
        at = piece.end;
    }
}

/// At most [`PIECE_BYTES`], at or behind `at`, that begin and end with data.
fn next_piece_of_data(file: &File, at: u64) -> Option<Range<u64>> {
    let start = seek(file, SeekFrom::Data(at)).ok()?;
    let end = start + PIECE_BYTES;
    // The search for a hole may go through the whole file, unless one is known to be near.
    match seek(file, SeekFrom::Data(end - 1)) == Ok(end - 1) {
        true => Some(start..end),
        false => Some(start..seek(file, SeekFrom::Hole(start)).ok()?),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const KIB: u64 = 1024;

    #[test]
    fn holes_of_a_layer_are_left_out() {
        let file = tempfile::tempfile().expect("a file");
        for (at, len) in [(64 * KIB, 64 << 10), (1024 * KIB, 192 << 10)] {
            rustix::io::pwrite(&file, &vec![1; len], at).expect("there is room");
        }
        let next = |last: &Range<u64>| next_piece_of_data(&file, last.end);
        let pieces =
            std::iter::successors(next(&(0..0)), next).map(|piece| piece.start / KIB..piece.end / KIB);
        assert_eq!(pieces.collect::<Vec<_>>(), [64..128, 1024..1152, 1152..1216]);
    }

    #[test]
    fn a_sequential_reader_is_read_ahead_of_further_and_further() {
        let mut streams = Streams::default();
        assert_eq!(streams.on_miss(0, 4096), None);
        let (offset, len) = streams.on_miss(4096, 4096).expect("it goes on");
        assert_eq!((offset, len), (4096, 4096 + WINDOW_MIN));
        let mut next = offset + len;
        for window in [256, 512, 1024, 2048, 2048] {
            let wanted = streams.on_miss(next, 4096);
            assert_eq!(wanted, Some((next, 4096 + window * KIB)));
            next += 4096 + window * KIB;
        }
    }

    #[test]
    fn what_is_on_its_way_is_not_asked_for_again() {
        let mut streams = Streams::default();
        streams.on_miss(0, 4096);
        streams.on_miss(4096, 4096).expect("it goes on");
        assert_eq!(streams.on_miss(8192, 4096), None);
        assert_eq!(streams.on_miss(100 * KIB, 4096), None);
    }

    #[test]
    fn a_deep_queue_may_come_out_of_order() {
        let mut streams = Streams::default();
        assert_eq!(streams.on_miss(256 * KIB, 64 * KIB), None);
        assert_eq!(streams.on_miss(128 * KIB, 64 * KIB), None, "read already, or about to be");
        assert!(streams.on_miss(384 * KIB, 64 * KIB).is_some());
    }

    #[test]
    fn random_reads_ask_for_nothing_and_streams_live_beside_each_other() {
        let mut streams = Streams::default();
        for n in 0..100 {
            assert_eq!(streams.on_miss(n * 7_919 * 4096 % (1 << 40), 4096), None);
        }
        let mut ends = [0, 1 << 30, 1 << 31];
        for end in &mut ends {
            streams.on_miss(*end, 4096);
            *end += 4096;
        }
        for _ in 0..3 {
            for end in &mut ends {
                let (offset, len) = streams.on_miss(*end, 4096).expect("each goes on");
                *end = offset + len;
            }
        }
    }

    #[test]
    fn the_last_bytes_that_there_can_be_are_no_trouble() {
        let mut streams = Streams::default();
        assert_eq!(streams.on_miss(u64::MAX - 10, 10), None);
        assert_eq!(streams.on_miss(u64::MAX - 5, 5), None);
    }
}
