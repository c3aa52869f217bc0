//! The delays with which background work leaves the disk to guests. `docs/internals/design-choices.md` has the measured cost
//! for guests.

use std::time::Duration;

/// Checksums protect data only once they exist, so they get a seventh of the disk's time.
const TIMES_SUMMED: u32 = 6;

/// Freeing space can wait, so it gets a thirteenth of the disk's time.
const TIMES_FREED: u32 = 12;

/// The longest delay, because space may run short meanwhile. On a very slow disk, guests therefore get a smaller share.
const DELAY_MAX: Duration = Duration::from_secs(1);

/// The highest rate of freeing. Its cost comes later, with the discard, so the duration of a punch does not show it.
const FREED_PER_SECOND_MAX: u64 = 100 << 20;

/// A piece of background work.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Piece {
    /// Blocks of a layer were read for their checksums.
    Summed,
    /// Space went back to the file system.
    Freed {
        /// How much.
        bytes: u64,
    },
}

impl Piece {
    /// The delay after a piece that took this long.
    pub(crate) fn rest_after(self, took: Duration) -> Duration {
        let rest = match self {
            Self::Summed => took.saturating_mul(TIMES_SUMMED),
            Self::Freed { bytes } => {
                let discard = Duration::from_micros(bytes.saturating_mul(1_000_000) / FREED_PER_SECOND_MAX);
                took.saturating_mul(TIMES_FREED).max(discard)
            }
        };
        rest.min(DELAY_MAX)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn rest_ms(piece: Piece, took_ms: u64) -> u128 {
        piece.rest_after(Duration::from_millis(took_ms)).as_millis()
    }

    #[test]
    fn freeing_takes_less_than_a_tenth_of_a_disk_that_is_not_slow() {
        for took_ms in [1, 10, 100] {
            let rest_ms = rest_ms(Piece::Freed { bytes: 4096 }, took_ms);
            assert!(rest_ms > 9 * u128::from(took_ms), "{rest_ms} ms after {took_ms}");
        }
    }

    #[test]
    fn much_that_was_freed_quickly_is_rested_for_by_its_size() {
        assert_eq!(rest_ms(Piece::Freed { bytes: 16 << 20 }, 1), 160);
    }

    #[test]
    fn a_disk_that_hung_does_not_stop_the_work_for_long() {
        for piece in [Piece::Summed, Piece::Freed { bytes: u64::MAX }] {
            assert_eq!(rest_ms(piece, 60_000), DELAY_MAX.as_millis());
        }
    }
}
