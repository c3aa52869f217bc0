//! Pings are answered on the thread that does all the work, so work that goes on and on has to let them in: a server that is busy
//! would be taken for one that is stuck.

use std::cell::Cell;
use std::time::Duration;

use csnap_proto::Time;

use super::now;

/// Far below what an agent waits for a ping's answer, and far above what a breath costs.
pub(super) const BREATH_EVERY: Duration = Duration::from_millis(10);

/// When the other tasks of this thread were last let in.
#[derive(Debug)]
pub(super) struct Breath(Cell<Time>);

impl Breath {
    pub(super) fn new() -> Self {
        Self(Cell::new(now()))
    }

    /// Lets them in, if it is time to.
    pub(super) async fn take(&self) {
        if self.0.get().after(BREATH_EVERY) <= now() {
            // The runtime looks at the sockets in the first, and whom that woke runs in the second.
            tokio::task::yield_now().await;
            tokio::task::yield_now().await;
            self.0.set(now());
        }
    }
}
