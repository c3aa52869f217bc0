//! Each replica reads all its data once a month, so that damage is repaired while the other copies are good.
//!
//! The reads find the damage, and `mend` repairs it. Replicas are not compared: only `csnap store scrub` does that. Checkpoints store
//! the position. The wall clock decides only when a scrub begins.

use csnap_storage::replicated::protocol::{FILE_BYTES_MAX, FileId};

use super::reads::{Read, Reader};
use super::{Life, REPORT_TICKS, Store};
use crate::message::Piece;

/// From the beginning of one scrub to that of the next.
const PERIOD_SECONDS: u64 = 30 * 86_400;

/// A store does not scrub for this long after its start. Guests may be booting, and a sector that no write heals must not keep
/// the replica out of the quorum.
const WARM_UP_SECONDS: u64 = 3600;

/// After each piece, a scrub waits for the next tick, and so many times as long as the piece took.
const DELAY_TIMES: u64 = 9;

#[derive(Default)]
pub(super) struct Scrubber {
    /// The first and the last time that the store was told.
    clock: Option<(u64, u64)>,
    /// In ticks.
    reading_since: Option<u64>,
    read_at: u64,
    /// The piece had damage, and is read once more after the repair. A restart before then finds the damage again.
    is_repeating: bool,
}

impl Store {
    /// Tells the store the time, in seconds since 1970. A store that is never told does not scrub itself.
    pub fn set_time(&mut self, unix_seconds: u64) {
        let first = self.scrubber.clock.map_or(unix_seconds, |(first, _)| first.min(unix_seconds));
        self.scrubber.clock = Some((first, unix_seconds));
    }

    pub(super) fn go_on_scrubbing(&mut self) {
        let Scrubber { clock: Some((started, now)), reading_since: None, read_at, .. } = self.scrubber else {
            return;
        };
        if self.ticks < read_at || self.life != Life::Running || !self.takes_part() {
            return;
        }
        // The random id spreads the replicas over half a month. A clock that was once far ahead postpones nothing.
        let (first_delay, latest) =
            (PERIOD_SECONDS - self.id() % (PERIOD_SECONDS / 2), now.saturating_add(PERIOD_SECONDS));
        let scrub = &mut self.state.local.scrub;
        scrub.due_at = Some(scrub.due_at.unwrap_or(now.saturating_add(first_delay)).min(latest));
        if now - started < WARM_UP_SECONDS || !self.mender.is_idle() {
            return;
        }
        if let Some((first, offset)) = scrub.next {
            let Some(file) = self.state.names.file_from(first) else {
                (scrub.next, scrub.ended_at) = (None, Some(now));
                return self.note("the monthly scrub has ended");
            };
            let bytes = if file == first { offset } else { 0 }..FILE_BYTES_MAX;
            self.scrubber.reading_since = Some(self.ticks);
            self.read_piece(
                Read { reader: Reader::OwnScrub, file, bytes, walk: None },
                self.applier.replay_until(),
            );
        } else if scrub.due_at <= Some(now) {
            (scrub.next, scrub.due_at) = (Some((0, 0)), Some(latest));
            // The checkpoint and the journal are replaced instead of verified.
            self.writer.end_segment();
            self.applier.delta_room = 0;
            self.note("the monthly scrub begins");
        }
    }

    /// Without a piece if the replica cannot read now.
    pub(super) fn on_scrubbed(&mut self, file: FileId, piece: Option<&Piece>) {
        let scrubber = &mut self.scrubber;
        let took = self.ticks - scrubber.reading_since.take().expect("it was asked for");
        scrubber.read_at = self.ticks + DELAY_TIMES * took + if piece.is_some() { 1 } else { REPORT_TICKS };
        let Some(Piece { bytes, damaged, .. }) = piece else { return };
        scrubber.is_repeating = !damaged.is_empty() && !scrubber.is_repeating;
        if !scrubber.is_repeating && self.life == Life::Running {
            self.state.local.scrub.next =
                Some(if bytes.end < FILE_BYTES_MAX { (file, bytes.end) } else { (file + 1, 0) });
        }
    }
}
