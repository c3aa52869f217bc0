//! Probes the pool's file system when the agent starts, and again for as long as it is refused.

use std::path::{Path, PathBuf};
use std::time::Duration;

use csnap_storage::pool::is_directory;
use csnap_storage::posix::probe::{Verdict, probe};
use tracing::{error, info, warn};

use super::{Event, Events};
use crate::core::{Input, PoolProbe};

/// Wait before a pool that is not mounted yet is looked for again.
const LOOK_AGAIN: Duration = Duration::from_millis(200);

/// Wait before a file system that was refused is probed again: it may have been mounted anew.
const PROBE_AGAIN: Duration = Duration::from_secs(5);

pub(super) async fn run(pool: PathBuf, id: Option<String>, events: Events) {
    let mut last = PoolProbe::Begun;
    while !matches!(last, PoolProbe::Accepted { .. }) {
        let Some(result) = probe_once(&pool, id.as_deref()).await else {
            tokio::time::sleep(LOOK_AGAIN).await;
            continue;
        };
        let _ = events.send(Event::Input(Input::PoolProbed(result.clone()))).await;
        if let PoolProbe::Refused(why) = &result {
            if result != last {
                error!("the pool's storage is refused: {why}");
            }
            tokio::time::sleep(PROBE_AGAIN).await;
        }
        last = result;
    }
}

async fn probe_once(pool: &Path, id: Option<&str>) -> Option<PoolProbe> {
    let settings = super::pool::settings(pool).await?;
    if id.is_some() && id != settings.get("id")?.as_str() {
        return Some(PoolProbe::Refused(format!(
            "{} holds another pool than the cluster's; mount the right file system, or, to use this pool, delete pool.id beside agent.toml and restart the agent",
            pool.display()
        )));
    }

    let shared = settings.get("shared")?.as_bool()?;
    if !is_directory(pool) {
        // `pool create` has tested it, and it has no mount options that could differ here.
        return Some(PoolProbe::Accepted { shared });
    }
    let pool = pool.to_owned();
    match tokio::task::spawn_blocking(move || probe(&pool, shared)).await.ok()? {
        Ok(report) => {
            if let Some(why) = report.refusal() {
                return Some(PoolProbe::Refused(why));
            }
            for row in &report.rows {
                if let Verdict::Missing(instead) = &row.verdict {
                    info!("the pool's file system lacks \"{}\": {instead}", row.property);
                }
            }
        }
        // A full pool must start.
        Err(error) => warn!("cannot probe the pool's file system: {error}"),
    }
    Some(PoolProbe::Accepted { shared })
}
