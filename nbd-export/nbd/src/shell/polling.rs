//! When a pause is waited for awake: adaptive polling, as QEMU's I/O threads and the kernel's haltpoll have it.
//!
//! A processor that fell asleep may take a millisecond to come back, most of all a virtual one, and a client with a deep queue has
//! nothing to do after a quarter of that. So whoever overslept opens a polling window, for a multiple of the time that was lost. Where timers are
//! punctual there is none.
//!
//! Invariant: none is open if more threads could run than there are processors, by a count no older than [`COUNT_EVERY`].

use std::sync::LazyLock;
use std::time::{Duration, Instant};

use csnap_transport::whole;

/// A window lasts so many times what was overslept: so the client loses one part in as many at most.
const TIMES_OVERSLEPT: u32 = 32;

/// And never longer: a machine that stood still once says little about its timers.
const WINDOW_MAX: Duration = Duration::from_millis(100);

/// How often the threads that can run are counted, which takes some microseconds.
const COUNT_EVERY: Duration = Duration::from_millis(2);

/// Of one connection. See the module.
#[derive(Debug)]
pub(super) struct PollingWindow {
    until: Instant,
    /// What `count` said last, and until when that holds.
    has_processor: (bool, Instant),
    count: fn() -> bool,
}

impl PollingWindow {
    /// Closed at first. `count` tells whether there is a processor for every thread that can run.
    pub(super) fn new(now: Instant, count: fn() -> bool) -> Self {
        Self { until: now, has_processor: (false, now), count }
    }

    /// A pause ended so much too late, and the client had few replies left or none.
    pub(super) fn on_overslept(&mut self, now: Instant, by: Duration) {
        self.until = self.until.max(now + by.saturating_mul(TIMES_OVERSLEPT).min(WINDOW_MAX));
    }

    /// Whether to wait awake now.
    pub(super) fn is_open(&mut self, now: Instant) -> bool {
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
    let loadavg = whole::text("/proc/loadavg").unwrap_or_default();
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
    fn a_window_is_open_for_a_multiple_of_what_was_overslept_and_not_for_ever() {
        let now = Instant::now();
        let mut window = PollingWindow::new(now, || true);
        assert!(!window.is_open(now));
        window.on_overslept(now, LATE);
        window.on_overslept(now, Duration::ZERO);
        assert!(window.is_open(now + LATE * (TIMES_OVERSLEPT - 1)));
        assert!(!window.is_open(now + LATE * TIMES_OVERSLEPT));
        window.on_overslept(now, Duration::from_secs(60));
        assert!(window.is_open(now + WINDOW_MAX / 2));
        assert!(!window.is_open(now + WINDOW_MAX));
    }

    #[test]
    fn no_window_is_open_while_somebody_waits_for_a_processor() {
        thread_local!(static SUFFICE: Cell<bool> = const { Cell::new(true) });
        let now = Instant::now();
        let mut window = PollingWindow::new(now, || SUFFICE.get());
        window.on_overslept(now, LATE);
        assert!(window.is_open(now));
        SUFFICE.set(false);
        assert!(window.is_open(now + COUNT_EVERY / 2), "they are not counted each time");
        assert!(!window.is_open(now + COUNT_EVERY));
        SUFFICE.set(true);
        assert!(window.is_open(now + COUNT_EVERY * 2));
    }

    #[test]
    fn threads_that_can_run_are_read_from_the_kernels_line() {
        assert_eq!(runnable("0.52 1.58 0.59 3/467 20850\n"), Some(3));
        assert_eq!(runnable("0.52 1.58 0.59"), None);
        assert_eq!(runnable(""), None);
    }
}
