//! The monthly scrub of a pool on a file system. Ceph and the stores of a replicated pool scrub themselves.
//!
//! Each agent starts it every hour, and it works only on the node that has the active server. It reads the files that have checksums
//! without attaching anything. Only where it finds damage does it verify the snapshots, which marks them for `csnap health`.

use std::cell::Cell;
use std::collections::BTreeSet;
use std::path::Path;
use std::time::{Duration, SystemTime};

use anyhow::Context;
use csnap_pool::check::{Scrubbed, scrub_slice};
use csnap_pool::term::open_pool;
use csnap_proto::VolumeId;
use csnap_storage::pool::{PoolStorage, is_directory};
use csnap_storage::posix::PosixOptions;
use csnap_transport::whole;
use serde::{Deserialize, Serialize};
use tokio::time::Instant;
use tracing::{error, info};

use csnap::{Cluster, Layout};
use csnap_admin::{agents, pool};

/// From the beginning of one scrub to that of the next. A node's first scrub begins after half of this.
const EVERY_SECONDS: u64 = 30 * 86_400;

/// After each piece, the scrub waits so many times as long as the piece took, which leaves a busy disk to the guests.
const DELAY_TIMES: u32 = 4;

/// The fastest rate, which is that of a replica's scrub.
const BYTES_PER_SECOND_MAX: f64 = (40 << 20) as f64;

/// The file in the agent's state directory.
const FILE: &str = "scrub.toml";

#[derive(Debug, PartialEq, Eq, Serialize, Deserialize)]
struct Progress {
    /// When the next scrub begins, in seconds since 1970.
    due_at: u64,
    /// The last file that the running scrub has read; empty at its beginning.
    after: Option<String>,
}

impl Progress {
    /// Begins a scrub if one is due. A clock that was once far ahead delays no scrub by more than one interval.
    fn at(old: Option<Self>, now: u64) -> Self {
        match old {
            None => Self { due_at: now + EVERY_SECONDS / 2, after: None },
            Some(Self { due_at, after: None }) if due_at <= now => {
                Self { due_at: now + EVERY_SECONDS, after: Some(String::new()) }
            }
            Some(Self { due_at, after }) => Self { due_at: due_at.min(now + EVERY_SECONDS), after },
        }
    }

    fn save(&self, state: &Path) -> anyhow::Result<()> {
        Ok(csnap_transport::file::replace(&state.join(FILE), toml::to_string(self)?)?)
    }
}

/// Scrubs until the scrub is complete, or the server has moved. Returns at once if none is due. It blocks its thread while it waits.
pub async fn run(agent: &Path, path: &Path, state: &Path) -> anyhow::Result<()> {
    if !is_directory(path) {
        return Ok(());
    }
    let stored = whole::text(state.join(FILE)).ok().and_then(|text| toml::from_str(&text).ok());
    let mut progress = Progress::at(stored, SystemTime::UNIX_EPOCH.elapsed().unwrap_or_default().as_secs());
    loop {
        progress.save(state).with_context(|| format!("cannot write {}", state.join(FILE).display()))?;
        let status = agents::status(agent).await?;
        let serves = status.server.is_some_and(|server| server.node == status.node);
        let Some(after) = progress.after.as_deref().filter(|_| serves) else { return Ok(()) };
        let Scrubbed { last, damage } = slice(path, after).await?;
        for (_, finding) in &damage {
            error!("the monthly scrub has found damage in {}: {}", finding.at, finding.what);
        }
        if !damage.is_empty() {
            let cluster = Cluster::new(agent.parent().context("agent_sock is no file")?);
            mark_snapshots(&cluster, &damage.into_iter().map(|(volume, _)| volume).collect()).await?;
        }
        progress.after = last;
        if progress.after.is_none() {
            info!("the monthly scrub has ended");
        }
    }
}

async fn slice(path: &Path, after: &str) -> anyhow::Result<Scrubbed> {
    let resumed = Cell::new(Instant::now());
    let delay = |bytes: u64| {
        let least = Duration::from_secs_f64(bytes as f64 / BYTES_PER_SECOND_MAX);
        std::thread::sleep(least.max(DELAY_TIMES * resumed.get().elapsed()));
        resumed.set(Instant::now());
    };
    // The page cache may hold data that the disk has lost, so direct I/O is used where the file system has it.
    let direct = async {
        let storage =
            PoolStorage::open(path, PosixOptions { shared: true, ..PosixOptions::default() }).await?;
        anyhow::Ok(open_pool(&storage).await?)
    };
    let opened = match direct.await {
        Ok(opened) => opened,
        Err(_) => pool::open(path).await?,
    };
    Ok(Box::pin(scrub_slice(&opened, after, &delay)).await?)
}

/// Verifies the snapshots that may have the damage. `None` stands for an arena, which the in-place volumes share.
async fn mark_snapshots(cluster: &Cluster, damaged: &BTreeSet<Option<VolumeId>>) -> anyhow::Result<()> {
    for volume in cluster.volumes().await? {
        let has_arenas = volume.layout == Layout::InPlace || volume.snapshot_bytes > 0;
        if damaged.contains(&VolumeId::from_file_name(&volume.id)) || has_arenas && damaged.contains(&None) {
            let mut verifier = cluster.scrub(Some(&volume.name)).await?;
            while verifier.next().await?.is_some() {}
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_scrub_begins_once_in_each_interval_and_is_resumed() {
        let idle = |due_at| Progress { due_at, after: None };
        let running = |due_at, after: &str| Progress { due_at, after: Some(after.to_owned()) };
        assert_eq!(Progress::at(None, 100), idle(100 + EVERY_SECONDS / 2));
        assert_eq!(Progress::at(Some(idle(101)), 100), idle(101));
        assert_eq!(Progress::at(Some(idle(100)), 100), running(100 + EVERY_SECONDS, ""));
        assert_eq!(Progress::at(Some(running(50, "head/7")), 100), running(50, "head/7"));
        assert_eq!(Progress::at(Some(idle(u64::MAX)), 100), idle(100 + EVERY_SECONDS));
    }
}
