//! A coarse timer. The driver's futures run without a runtime, so they cannot use tokio's timers.

use std::time::Duration;

use tokio::sync::Notify;
use tokio::time::Instant;

/// A sleep ends up to this much late. The driver's shortest timeout is twice as long.
const TICK: Duration = Duration::from_millis(250);

static TICKS: Notify = Notify::const_new();

/// Starts the thread that wakes the sleepers. A process needs one.
pub(super) fn start() -> std::io::Result<()> {
    let tick = || {
        loop {
            std::thread::sleep(TICK);
            TICKS.notify_waiters();
        }
    };
    std::thread::Builder::new().name("csnap-clock".into()).spawn(tick).map(drop)
}

pub(super) async fn sleep_until(deadline: Instant) {
    while Instant::now() < deadline {
        TICKS.notified().await;
    }
}

pub(super) async fn sleep(duration: Duration) {
    sleep_until(Instant::now() + duration).await;
}
