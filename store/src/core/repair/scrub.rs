//! Each replica reads all its data once a month, so that damage is repaired while the other copies are good.
//!
//! The reads find the damage, and `blocks` repairs it. Only `csnap store scrub` compares replicas. Checkpoints store the position. The wall
//! clock decides only when a scrub begins.

use std::ops::Range;

use csnap_storage::replicated::protocol::{FILE_BYTES_MAX, FileId};

use super::Repair;
use crate::core::turn::{Life, Turn};
use crate::core::{Lower, REPORT_TICKS};
use crate::message::Piece;

/// From the beginning of one scrub to that of the next.
const PERIOD_SECONDS: u64 = 30 * 86_400;

/// A store does not scrub for this long after its start. Guests may be booting, and a sector that no write heals must not keep
/// the replica out of the quorum.
const WARM_UP_SECONDS: u64 = 3600;

/// After each piece, a scrub waits for one tick plus this multiple of the time that the piece took.
const DELAY_TIMES: u64 = 9;

#[derive(Default)]
pub(super) struct Scrubber {
    /// The first and the last wall time that the store was given, in seconds.
    clock: Option<(u64, u64)>,
    /// The ticks at which the present read began, and at which the next read is due.
    reading_since: Option<u64>,
    read_at: u64,
    /// The piece had damage, and is read once more after the repair. A restart before then finds the damage again.
    is_repeating: bool,
}

impl Repair {
    pub(crate) fn set_time(&mut self, unix_seconds: u64) {
        let first = self.scrubber.clock.map_or(unix_seconds, |(first, _)| first.min(unix_seconds));
        self.scrubber.clock = Some((first, unix_seconds));
    }

    /// Returns the range to read next, if a read is due.
    pub(crate) fn go_on_scrubbing(&mut self, lower: &mut Lower) -> Option<(FileId, Range<u64>)> {
        let Lower { turn, consensus, applying } = lower;
        let Scrubber { clock: Some((started, now)), reading_since: None, read_at, .. } = self.scrubber else {
            return None;
        };
        if turn.ticks() < read_at || turn.life() != Life::Running || !turn.takes_part() {
            return None;
        }
        // The random id spreads the replicas over half a month. A clock that was once far ahead postpones nothing.
        let (first_delay, latest) =
            (PERIOD_SECONDS - turn.id() % (PERIOD_SECONDS / 2), now.saturating_add(PERIOD_SECONDS));
        let scrub = &mut turn.state_mut().local.scrub;
        scrub.due_at = Some(scrub.due_at.unwrap_or(now.saturating_add(first_delay)).min(latest));
        if now - started < WARM_UP_SECONDS || !self.repairer.is_idle() {
            return None;
        }
        let (next, due_at) = (scrub.next, scrub.due_at);
        if let Some((first, offset)) = next {
            let Some(file) = turn.state().names.file_from(first) else {
                let scrub = &mut turn.state_mut().local.scrub;
                (scrub.next, scrub.ended_at) = (None, Some(now));
                turn.note("the monthly scrub has ended");
                return None;
            };
            let bytes = if file == first { offset } else { 0 }..FILE_BYTES_MAX;
            self.scrubber.reading_since = Some(turn.ticks());
            return Some((file, bytes));
        } else if due_at <= Some(now) {
            let scrub = &mut turn.state_mut().local.scrub;
            (scrub.next, scrub.due_at) = (Some((0, 0)), Some(latest));
            applying.renew_checkpoint(consensus);
            turn.note("the monthly scrub begins");
        }
        None
    }

    /// Whether the monthly scrub is reading.
    pub(crate) fn is_scrubbing(&self) -> bool {
        self.scrubber.reading_since.is_some()
    }

    /// Takes the result of the scrub's read. `piece` is `None` if the replica cannot read now.
    pub(crate) fn on_scrubbed(&mut self, turn: &mut Turn, file: FileId, piece: Option<&Piece>) {
        let scrubber = &mut self.scrubber;
        let took = turn.ticks() - scrubber.reading_since.take().expect("it was asked for");
        scrubber.read_at = turn.ticks() + DELAY_TIMES * took + if piece.is_some() { 1 } else { REPORT_TICKS };
        let Some(Piece { bytes, damaged, .. }) = piece else { return };
        scrubber.is_repeating = !damaged.is_empty() && !scrubber.is_repeating;
        if !scrubber.is_repeating && turn.life() == Life::Running {
            turn.state_mut().local.scrub.next =
                Some(if bytes.end < FILE_BYTES_MAX { (file, bytes.end) } else { (file + 1, 0) });
        }
    }
}
