//! Starts the daemons whose mounts come late, as they do when the file server boots after its clients.
//!
//! systemd gives such a daemon up if the mount fails. With the NFS option `bg` it waits for ever instead, and so does every guest.

use std::convert::Infallible;
use std::time::Duration;

use tokio::time::{Instant, sleep};

use super::state::Daemon;
use crate::core::service::daemon_of;
use crate::machine::services::Manager;
use crate::machine::{files, units};

const RETRY_EVERY: Duration = Duration::from_secs(10);

/// systemd's default timeout for a mount. No shorter one will do, because a cancelled start also fails the units that require the daemon.
const MOUNT_WITHIN: Duration = Duration::from_secs(90);

pub(super) async fn run(host: &Daemon) -> Infallible {
    let of_pool = |pool| ["store", "agent"].map(|kind| daemon_of(kind, pool));
    let mut unstarted = Vec::from_iter(host.layout.pools().iter().flat_map(|it| of_pool(it.pool)));
    let began = Instant::now();
    while matches!(host.manager, Manager::Systemd) && !unstarted.is_empty() {
        sleep(RETRY_EVERY).await;
        let is_overdue = began.elapsed() >= MOUNT_WITHIN;
        for daemon in std::mem::take(&mut unstarted) {
            let is_configured = files::config(&host.layout, &daemon).exists();
            if is_configured && !units::ensure_started_once(&daemon, is_overdue).await.unwrap_or(false) {
                unstarted.push(daemon);
            }
        }
    }
    std::future::pending().await
}
