//! Starts the daemons whose start at boot was cancelled.
//!
//! systemd gives a daemon up if a mount that it needs fails, as it does when the file server boots later than its clients.

use std::convert::Infallible;
use std::time::Duration;

use tokio::time::sleep;

use super::state::Daemon;
use crate::core::service::daemon_of;
use crate::machine::services::Manager;
use crate::machine::{files, units};

const RETRY_EVERY: Duration = Duration::from_secs(10);

pub(super) async fn run(host: &Daemon) -> Infallible {
    let of_pool = |pool| ["store", "agent"].map(|kind| daemon_of(kind, pool));
    let mut unstarted = Vec::from_iter(host.layout.pools().iter().flat_map(|it| of_pool(it.pool)));
    while matches!(host.manager, Manager::Systemd) && !unstarted.is_empty() {
        sleep(RETRY_EVERY).await;
        for daemon in std::mem::take(&mut unstarted) {
            if files::config(&host.layout, &daemon).exists() && !units::ensure_started_once(&daemon).await {
                unstarted.push(daemon);
            }
        }
    }
    std::future::pending().await
}
