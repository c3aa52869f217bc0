//! When a pause is waited for awake: adaptive polling, as QEMU's I/O threads and the kernel's haltpoll have it.
//!
//! A processor that fell asleep may take a millisecond to come back, most of all a virtual one, and a client with a deep queue has
//! nothing to do after a quarter of that. So whoever overslept keeps a vigil, for a multiple of the time that was lost. Where timers are
//! punctual there is none.
//!
//! Invariant: none is kept if more threads could run than there are processors, by a count no older than [`COUNT_EVERY`].

use std::sync::LazyLock;
use std::time::{Duration, Instant};

/// A vigil lasts so many times what was overslept: so the client loses one part in as many at most.
const TIMES_OVERSLEPT: u32 = 32;

/// And never longer: a machine that stood still once says little about its timers.
const VIGIL_MAX: Duration = Duration::from_millis(100);

/// How often the threads that can run are counted, which takes some microseconds.
const COUNT_EVERY: Duration = Duration::from_millis(2);

/// Of one connection. See the module.
#[derive(Debug)]
pub(super) struct Vigil {
    until: Instant,
    /// What `count` said last, and until when that holds.
    has_processor: (bool, Instant),
    count: fn() -> bool,
}

impl Vigil {
    /// None is kept yet. `count` tells whether there is a processor for every thread that can run.
    pub(super) fn new(now: Instant, count: fn() -> bool) -> Self {
        Self { until: now, has_processor: (false, now), count }
    }

    /// A pause ended so much too late, and the client had few replies left or none.
    pub(super) fn on_overslept(&mut self, now: Instant, by: Duration) {
        self.until = self.until.max(now + by.saturating_mul(TIMES_OVERSLEPT).min(VIGIL_MAX));
    }

    /// Whether to wait awake now.
    pub(super) fn is_kept(&mut self, now: Instant) -> bool {
        if now >= self.until {
            return false;
        }
        if now >= self.has_processor.1 {
            self.has_processor = ((self.count)(), now + COUNT_EVERY);
        }
        self.has_processor.0
    }
}

/// Whether this process may use as many processors as threads of the whole machine can run right now; not if that is not told,
/// as by sandboxes that count none.
pub(super) fn processors_suffice() -> bool {
    static PROCESSORS: LazyLock<usize> =
        LazyLock::new(|| std::thread::available_parallelism().map_or(0, usize::from));
    let loadavg = std::fs::read_to_string("/proc/loadavg").unwrap_or_default();
    runnable(&loadavg).is_some_and(|threads| (1..=*PROCESSORS).contains(&threads))
}

/// By `proc_loadavg(5)`.
fn runnable(loadavg: &str) -> Option<usize> {
    loadavg.split(' ').nth(3)?.split_once('/')?.0.parse().ok()
}

#[cfg(test)]
#[expect(clippy::disallowed_methods, reason = "there is no other way to a first instant")]
mod tests {
    use std::cell::Cell;

    use super::*;

    const LATE: Duration = Duration::from_micros(500);

    #[test]
    fn a_vigil_is_kept_for_a_multiple_of_what_was_overslept_and_not_for_ever() {
        let now = Instant::now();
        let mut vigil = Vigil::new(now, || true);
        assert!(!vigil.is_kept(now));
        vigil.on_overslept(now, LATE);
        vigil.on_overslept(now, Duration::ZERO);
        assert!(vigil.is_kept(now + LATE * (TIMES_OVERSLEPT - 1)));
        assert!(!vigil.is_kept(now + LATE * TIMES_OVERSLEPT));
        vigil.on_overslept(now, Duration::from_secs(60));
        assert!(vigil.is_kept(now + VIGIL_MAX / 2));
        assert!(!vigil.is_kept(now + VIGIL_MAX));
    }

    #[test]
    fn no_vigil_is_kept_while_somebody_waits_for_a_processor() {
        thread_local!(static SUFFICE: Cell<bool> = const { Cell::new(true) });
        let now = Instant::now();
        let mut vigil = Vigil::new(now, || SUFFICE.get());
        vigil.on_overslept(now, LATE);
        assert!(vigil.is_kept(now));
        SUFFICE.set(false);
        assert!(vigil.is_kept(now + COUNT_EVERY / 2), "they are not counted each time");
        assert!(!vigil.is_kept(now + COUNT_EVERY));
        SUFFICE.set(true);
        assert!(vigil.is_kept(now + COUNT_EVERY * 2));
    }

    #[test]
    fn threads_that_can_run_are_read_from_the_kernels_line() {
        assert_eq!(runnable("0.52 1.58 0.59 3/467 20850\n"), Some(3));
        assert_eq!(runnable("0.52 1.58 0.59"), None);
        assert_eq!(runnable(""), None);
    }
}
