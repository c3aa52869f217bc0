//! Predicts whether a write into the page cache returns at once. ext4 has no non-blocking buffered write.
//!
//! An *inline* write runs on the caller's thread. After inline writes have stalled, writes are queued instead, for a multiple of the
//! stall. They are tried inline again only when a queued write was quick and no older one is still in flight. At most
//! [`INLINE_WRITES_MAX`] inline writes of a process run at once, which bounds the threads that hung disks can block.

use std::ops::Add;
use std::sync::atomic::{AtomicU64, AtomicUsize, Ordering};
use std::time::Duration;

use parking_lot::Mutex;
use rustix::time::{ClockId, clock_gettime};

/// Microseconds since boot.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Time(u64);

impl Time {
    pub(super) fn now() -> Self {
        let now = clock_gettime(ClockId::Monotonic);
        Self(now.tv_sec.unsigned_abs() * 1_000_000 + now.tv_nsec.unsigned_abs() / 1_000)
    }

    fn since(self, earlier: Self) -> Duration {
        Duration::from_micros(self.0.saturating_sub(earlier.0))
    }
}

impl Add<Duration> for Time {
    type Output = Self;

    fn add(self, duration: Duration) -> Self {
        Self(self.0 + u64::try_from(duration.as_micros()).expect("pauses are short"))
    }
}

/// An inline write slower than this held up its connection: a hundred times a usual one, and as long as a slow disk takes.
const SLOW: Duration = Duration::from_millis(2);

/// One that took this long waited for the disk: the kernel pauses throttled writers for 10 ms and more. A shorter wait may be
/// the time slice of another thread, and more threads are no cure for that.
const STALL: Duration = Duration::from_millis(10);

/// Slow writes with fewer quick ones between them are the medium's doing: a time slice holds hundreds of writes.
const QUICK_BETWEEN_MIN: usize = 16;

/// What copying may take on top, nanoseconds a byte: half a gigabyte a second.
const COPY_NS_PER_BYTE: u64 = 2;

/// How long writes are handed over after a slow one, in times of what that one took: the part of the time that a connection
/// is held up is at most one in so many.
const HAND_OVER_TIMES: u32 = 16;

/// So much of that while is let off, unless it was lately: stalls of 50 ms in all, as a quick disk has them when writeback begins.
const GRACE: Duration = Duration::from_millis(800);

/// Writes are handed over for at most this long: whatever it was may have passed.
const HAND_OVER_MAX: Duration = Duration::from_secs(30);

/// Inline writes at once in a process.
pub const INLINE_WRITES_MAX: usize = 2;

/// Those of this process.
pub(super) static INLINE_WRITES: InlineWrites = InlineWrites(AtomicUsize::new(0));

/// How many are under way.
pub(super) struct InlineWrites(AtomicUsize);

/// One of them, until it is dropped.
pub(super) struct Inline<'a>(&'a InlineWrites);

impl InlineWrites {
    /// `None` if there are as many as may be.
    pub(super) fn enter(&self) -> Option<Inline<'_>> {
        let entered = Inline(self);
        (self.0.fetch_add(1, Ordering::Relaxed) < INLINE_WRITES_MAX).then_some(entered)
    }
}

impl Drop for Inline<'_> {
    fn drop(&mut self) {
        self.0.0.fetch_sub(1, Ordering::Relaxed);
    }
}

#[derive(Debug, Default)]
pub(super) struct Pace {
    /// Inline writes pause until a write that began later was quick, microseconds of the clock; 0 if they do not.
    slow_until: AtomicU64,
    /// When the stalls so far are made up for, without [`GRACE`]; by the same clock.
    owed_until: AtomicU64,
    /// Quick writes that must follow the last slow one before it is put down to the scheduler.
    quick_owed: AtomicUsize,
    /// When each queued write began.
    queued: Mutex<Vec<Time>>,
}

/// See [`Pace::queue`].
pub(super) struct Queued<'a> {
    pace: &'a Pace,
    began: Time,
    bytes: usize,
}

impl Drop for Queued<'_> {
    fn drop(&mut self) {
        let until = Time(self.pace.slow_until.load(Ordering::Relaxed));
        let mut queued = self.pace.queued.lock();
        let all_are_later = queued.iter().all(|began| *began >= until);
        let mine = queued.iter().position(|began| *began == self.began).expect("it was queued");
        queued.swap_remove(mine);
        if until != Time(0) && all_are_later {
            self.pace.end(self.began, self.bytes);
        }
    }
}

impl Pace {
    pub(super) fn is_quick(&self) -> bool {
        self.slow_until.load(Ordering::Relaxed) == 0
    }

    /// A write of so many bytes is queued, and in flight until the result is dropped.
    pub(super) fn queue(&self, bytes: usize) -> Queued<'_> {
        let began = Time::now();
        self.queued.lock().push(began);
        Queued { pace: self, began, bytes }
    }

    /// An inline write has ended.
    pub(super) fn end(&self, began: Time, bytes: usize) {
        let now = Time::now();
        self.judge(now, now.since(began), bytes);
    }

    /// For how long writes are handed over after a stall.
    fn pause_after(&self, now: Time, took: Duration) -> Duration {
        let before = Time(self.owed_until.load(Ordering::Relaxed)).max(now).since(now);
        let owed = (before + took.saturating_mul(HAND_OVER_TIMES)).min(HAND_OVER_MAX);
        self.owed_until.store((now + owed).0, Ordering::Relaxed);
        owed.saturating_sub(GRACE)
    }

    fn judge(&self, now: Time, took: Duration, bytes: usize) {
        let copying = Duration::from_nanos(COPY_NS_PER_BYTE.saturating_mul(bytes as u64));

        let owed = self.quick_owed.load(Ordering::Relaxed);
        let is_slow = took > SLOW + copying;
        if is_slow || owed > 0 {
            self.quick_owed.store(if is_slow { QUICK_BETWEEN_MIN } else { owed - 1 }, Ordering::Relaxed);
        }
        let is_stall = took > STALL + copying || (is_slow && owed > 0);
        let pause = if is_stall { self.pause_after(now, took) } else { Duration::ZERO };
        let until = if pause.is_zero() { 0 } else { (now + pause).0 };
        if self.slow_until.load(Ordering::Relaxed) != until {
            self.slow_until.store(until, Ordering::Relaxed);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_slow_write_hands_over_and_a_quick_one_ends_it() {
        let pace = Pace::default();
        assert!(pace.is_quick());
        let now = Time::now();
        pace.end(Time(now.0.saturating_sub(1_000_000)), 4096);
        assert!(!pace.is_quick());
        pace.end(Time::now(), 4096);
        assert!(pace.is_quick());
    }

    #[test]
    fn a_lost_time_slice_is_not_blamed_on_the_disk_nor_is_one_short_stall() {
        let pace = Pace::default();
        let write = |took_ms| pace.judge(Time(1), Duration::from_millis(took_ms), 4096);
        for _ in 0..100 {
            write(4);
            assert!(pace.is_quick());
            (0..QUICK_BETWEEN_MIN).for_each(|_| write(0));
        }
        write(40);
        assert!(pace.is_quick());
        (0..3).for_each(|_| write(4));
        assert!(!pace.is_quick());
    }

    #[test]
    fn a_disk_that_may_hang_is_tried_by_queued_writes_only() {
        let pace = Pace::default();
        let now = Time::now();
        pace.end(Time(now.0 - 1_000_000), 4096);
        let hangs = pace.queue(4096);
        drop(pace.queue(4096));
        assert!(!pace.is_quick(), "the while is not over");
        pace.slow_until.store(hangs.began.0 + 1, Ordering::Relaxed);
        while Time::now() <= hangs.began {}
        assert!(!pace.is_quick(), "nobody has tried");
        drop(pace.queue(4096));
        assert!(!pace.is_quick(), "one has not come back");
        drop(hangs);
        assert!(!pace.is_quick(), "it began before");
        drop(pace.queue(4096));
        assert!(pace.is_quick());
    }

    #[test]
    fn the_slower_a_write_the_longer_the_next_ones_are_handed_over() {
        let pace = Pace::default();
        let paused = |took_us: u64| {
            let now = Time::now();
            pace.end(Time(now.0 - took_us), 4096);
            Duration::from_micros(pace.slow_until.load(Ordering::Relaxed) - now.0)
        };
        assert!(paused(100_000) >= GRACE);
        assert!(paused(300_000) >= Duration::from_millis(4800));
        assert!(paused(60_000_000) < HAND_OVER_MAX * 2, "and not for ever");
    }

    #[test]
    fn inline_writes_leave_a_thread_to_others() {
        let writes = InlineWrites(AtomicUsize::new(0));
        let mut all: Vec<_> =
            (0..INLINE_WRITES_MAX).map(|_| writes.enter().expect("there is room")).collect();
        assert!(writes.enter().is_none());
        all.pop();
        assert!(writes.enter().is_some(), "who was refused takes no place");
    }

    #[test]
    fn a_large_write_has_time_to_copy() {
        let pace = Pace::default();
        let now = Time::now();
        pace.end(Time(now.0.saturating_sub(3_000)), 32 << 20);
        assert!(pace.is_quick());
    }
}
