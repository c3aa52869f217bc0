//! A rate limit that several transfers share.

use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use tokio::time::Instant;

/// After a pause, a transfer may catch up for this long.
const BURST: Duration = Duration::from_secs(1);

/// Bytes per second, and when those so far are paid for. The default has no limit.
#[derive(Clone, Debug, Default)]
pub(super) struct Pace(Arc<Mutex<Option<(u64, Instant)>>>);

impl Pace {
    pub(super) fn limit_to(&self, bytes_per_second: Option<u64>) {
        let mut state = self.0.lock();
        if state.map(|(rate, _)| rate) != bytes_per_second {
            *state = bytes_per_second.map(|rate| (rate.max(1), Instant::now()));
        }
    }

    /// When a transfer may go on after these bytes. `None` without a limit.
    pub(super) fn charge(&self, bytes: u64) -> Option<Instant> {
        let mut state = self.0.lock();
        let (rate, paid) = state.as_mut()?;
        *paid = (*paid).max(Instant::now() - BURST) + Duration::from_secs_f64(bytes as f64 / *rate as f64);
        Some(*paid)
    }
}
