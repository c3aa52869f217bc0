//! `csnap store move-disk`
//!
//! The other replicas fill the new directory while guests run. The only replica is copied instead.
//!
//! Invariant: the old replica is set aside before a store starts in the new directory, unless its disk is failing. A link to the new
//! directory takes its place, and keeps a store from beginning anew there.
//!
//! The host daemon then corrects the members' record, which tells a reinstalled host where its replica is.

use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::Context;
use csnap::{Cluster, Consent, Loss, PoolSpace, Volume};
use csnap_admin::process::{notice, on_thread};
use csnap_admin::{fail, scrub};
use csnap_proto::Name;
use csnap_storage::posix::{PosixFile, PosixOptions, PosixStorage};
use csnap_storage::{Access, Storage, StorageError};
use csnap_store::state::PRIVATE;
use nix::sys::statfs::{TMPFS_MAGIC, statfs};
use tokio::process::Command;
use tokio::time::{Instant, sleep, timeout};

use super::local::{LOOK_EVERY, Local};
use crate::core::record::{Duty, Record};
use crate::core::service::Service;
use crate::core::sizing::FREE_PERCENT_KEPT_MIN;
use crate::core::steps::Condition;
use crate::groups;
use crate::machine::replica_dir::{self, LOST_AND_FOUND};
use crate::machine::services::Manager;
use crate::machine::{files, units};

/// For the other replicas to take over, and for the new one to appear.
const WITHIN: Duration = Duration::from_secs(30);

const TELL_EVERY: Duration = Duration::from_secs(5);

pub struct Moved {
    pub node: Name,
    pub from: PathBuf,
    pub to: PathBuf,
}

struct Move {
    local: Local,
    record: Record,
    manager: Manager,
    service: Service,
    from: PathBuf,
    to: PathBuf,
}

pub async fn move_to(dir: &Path, to: &Path, consent: Consent) -> anyhow::Result<Moved> {
    let (local, pool) = (Local::new(dir)?, Cluster::new(dir));
    let (record, service) = (local.record()?, Service::Store(pool.own_pool()));
    let keys = files::keys(&local.layout, &service.daemon());
    let from = keys.get("dir").and_then(toml::Value::as_str).map(PathBuf::from);
    let Some(from) = from
        .filter(|_| matches!(record.members[&local.node].duty(service), Some(Duty::Active | Duty::Adding)))
    else {
        fail!(NotFound, "{} has no {service}; run the command on the host with the new disk", local.node);
    };
    let to = std::path::absolute(to)?.components().as_path().to_owned();
    let job = Move { manager: Manager::of(&local.layout), local, record, service, from, to };
    let is_only = job.record.hosts(|it| it.runs(service)).len() == 1;
    // After an interruption, less remains to do.
    if replica_dir::moved_to(&job.from).as_ref() == Some(&job.to) {
        if is_only && !replica_dir::has_replica(&job.to) {
            fail!(NotFound, "{} lacks the pool's only replica; mount its disk", job.to.display());
        }
        job.manager.stop(&service.daemon()).await?;
        job.manager.change_dir(service, &job.to).await?;
    } else if job.from != job.to || !replica_dir::has_replica(&job.to) {
        replica_dir::check_not_moved(&job.from)?;
        let status = Box::pin(pool.status()).await.ok();
        let attached =
            status.iter().flat_map(|it| it.volumes.iter().flatten()).find(|it| !it.attachments.is_empty());
        if is_only && !replica_dir::has_replica(&job.from) {
            fail!(NotFound, "{} lacks the pool's only replica; mount its disk", job.from.display());
        } else if let Some(Volume { name, .. }) = attached.filter(|_| is_only) {
            fail!(
                Busy,
                "{name} is attached, and the pool stops while its only replica is copied; stop the guests first"
            );
        }
        consent.check(job.check_target(status.and_then(|it| it.pool))?)?;
        if job.from != job.to && job.has_own_copy() {
            let kept = replica_dir::set_aside(&job.to)?;
            notice(format_args!(
                "an interrupted move has left a copy, which is now in {}; you can delete that",
                kept.display()
            ));
        }
        if is_only { Box::pin(job.copy()).await? } else { Box::pin(job.refill()).await? }
    }
    let _ = std::fs::remove_dir_all(job.drafts());
    job.manager.start_unless_running(&service.daemon()).await?;
    Box::pin(job.wait_until_complete()).await?;
    job.wait_until_recorded().await;
    Ok(Moved { node: job.local.node, from: job.from, to: job.to })
}

impl Move {
    /// It exists until the store uses the copy.
    fn drafts(&self) -> PathBuf {
        self.to.join(LOST_AND_FOUND).join("incoming")
    }

    /// Whether an interrupted command has left its copy in the new directory.
    fn has_own_copy(&self) -> bool {
        self.drafts().exists() && replica_dir::has_replica(&self.to) && replica_dir::has_replica(&self.from)
    }

    async fn wait_until_recorded(&self) {
        let recorded = || {
            self.local
                .record()
                .and_then(|record| self.manager.dir_in(&record, &self.local.node, self.service))
        };
        let wait = async {
            while recorded().is_ok_and(|dir| dir != self.to) {
                sleep(LOOK_EVERY).await;
            }
        };
        if timeout(2 * TELL_EVERY, wait).await.is_err() {
            notice(
                "warning: the cluster has not recorded the new directory yet; see csnap health before you reinstall this host",
            );
        }
    }

    /// The store is stopped. The old disk may be dead, or hang.
    async fn switch(&self) -> anyhow::Result<()> {
        let (from, to) = (self.from.clone(), self.to.clone());
        replica_dir::forget_move(&to);
        if !matches!(
            timeout(TELL_EVERY, on_thread(move || replica_dir::retire(&from, &to))).await,
            Ok(Ok(Ok(())))
        ) {
            notice(format_args!(
                "warning: the outdated replica is still in {}; delete it, or remove its disk",
                self.from.display()
            ));
        }
        self.manager.change_dir(self.service, &self.to).await
    }

    fn check_target(&self, space: Option<PoolSpace>) -> anyhow::Result<Vec<Loss>> {
        let (to, file) = (&self.to, files::config(&self.local.layout, &self.service.daemon()));
        if let Some(outer) = to.ancestors().skip(1).find(|above| replica_dir::has_replica(above)) {
            fail!(Invalid, "{} has a replica; choose a place outside it", outer.display());
        } else if to.is_file() || replica_dir::entries(to).next().is_some() && !self.has_own_copy() {
            fail!(Exists, "{} is not an empty directory; name a new directory on the new disk", to.display());
        } else if to
            .ancestors()
            .find_map(|path| statfs(path).ok())
            .is_some_and(|it| it.filesystem_type() == TMPFS_MAGIC)
        {
            fail!(
                Invalid,
                "{} is in memory, and a reboot would erase it; name a directory on a disk",
                to.display()
            );
        }
        replica_dir::check_is_meant(&file, to)?;
        if *to == self.from {
            replica_dir::check_prepared(&file, to)?;
        }
        replica_dir::check_reserves_space(to)?;
        let data_bytes = space.as_ref().map_or(0, |space| space.used_bytes);
        replica_dir::check_has_room(to, data_bytes)?;
        let (left_bytes, pool) = (replica_dir::room_bytes(to, data_bytes)?, self.service.pool().to_string());
        let shrunk =
            space.and_then(|it| it.free_bytes).filter(|free| left_bytes < free / 100 * FREE_PERCENT_KEPT_MIN);
        Ok(Vec::from_iter(shrunk.map(|free_bytes| Loss::Space {
            pool,
            node: self.local.node.clone(),
            free_bytes,
            left_bytes,
        })))
    }

    async fn refill(&self) -> anyhow::Result<()> {
        let Self { local: Local { node, tls, .. }, record, service, .. } = self;
        let group = groups::wait_for_leader(tls, record, *service, WITHIN).await;
        let Some(group) = group.filter(|group| group.goes_on_without(node) || group.ready().count() > 2)
        else {
            fail!(
                Busy,
                "the pool needs the {service} of {node}; start the others, and wait until they are complete; if its disk is dead and they have missed writes, see csnap cluster recover --help"
            );
        };
        if group.is_complete(node) {
            notice("verifying the replicas first");
            let survey = groups::stores(record, service.pool()).await.survey().await;
            scrub::check_is_dispensable(&survey, node, "run csnap store scrub, and repeat the command")
                .await?;
        }
        replica_dir::create_for(&self.to, self.manager.account()?)?;
        let group = groups::wait_for_leader(tls, record, *service, WITHIN).await.unwrap_or(group);
        if let Some(other) = group.ready().find(|other| *other != node).filter(|_| group.leader == *node) {
            groups::move_lead(tls, record, *service, other).await?;
        }
        self.manager.stop(&service.daemon()).await?;
        // Only a leader among the others shows that they do not need the old directory.
        if groups::wait_for_leader(tls, record, *service, WITHIN).await.is_none() {
            self.manager.restart(&service.daemon()).await?;
            fail!(
                Busy,
                "no other replica took over, so nothing was moved; see csnap health, and repeat the command"
            );
        }
        self.switch().await
    }

    /// The store is kept out by its own lock, so it runs again as soon as this command dies.
    async fn copy(&self) -> anyhow::Result<()> {
        let (daemon, drafts) = (self.service.daemon(), self.drafts());
        replica_dir::create_for(&self.to, self.manager.account()?)?;
        // The `cp` of an interrupted command may still be writing, until its directory is gone.
        let _ = std::fs::remove_dir_all(&drafts);
        std::fs::create_dir_all(&drafts).with_context(|| format!("cannot create {}", drafts.display()))?;
        let draft = drafts.join(std::process::id().to_string());
        self.manager.stop(&daemon).await?;
        let lock = self.lock().await;
        // It cannot start while the lock is held, and keeps trying.
        let _ = self.manager.restart(&daemon).await;
        let _lock = lock?;
        notice(format_args!("copying the replica to {}", self.to.display()));
        units::must_run(Command::new("cp").arg("-aT").arg(self.from.join(PRIVATE)).arg(&draft)).await?;
        // The copy of the ballast reserves nothing. The store makes another.
        let _ = std::fs::remove_file(draft.join("ballast"));
        units::must_run(Command::new("sync").arg("-f").arg(&self.to)).await?;
        // A store that waits for the lock has read the old directory's name.
        self.manager.stop(&daemon).await?;
        std::fs::rename(&draft, self.to.join(PRIVATE))?;
        std::fs::File::open(&self.to)?.sync_all()?;
        self.switch().await
    }

    /// A failing disk may have become read-only. No store can run on that.
    async fn lock(&self) -> anyhow::Result<Option<(PosixStorage, PosixFile)>> {
        let storage = PosixStorage::open(&self.from, PosixOptions::default())?;
        let file = match storage.open(&format!("{PRIVATE}/lock"), Access::ReadWrite).await {
            Err(StorageError::Io { errno: nix::libc::EROFS, .. }) => return Ok(None),
            opened => opened?,
        };
        // The kernel keeps the lock of a process that has ended until its last I/O has.
        let until = Instant::now() + WITHIN;
        while !storage.try_lock(&file).await? {
            if Instant::now() > until {
                fail!(Busy, "a store still uses {}; stop it", self.from.display());
            }
            sleep(LOOK_EVERY).await;
        }
        Ok(Some((storage, file)))
    }

    async fn wait_until_complete(&self) -> anyhow::Result<()> {
        let Self { local: Local { node, .. }, record, service, .. } = self;
        let (mut seen_at, mut told_at) = (Instant::now(), Instant::now());
        loop {
            let survey = groups::stores(record, service.pool()).await.survey().await;
            let own = survey.member(node).and_then(|member| member.replica.as_ref());
            let is_new = own.is_some_and(|own| Path::new(&own.dir) == self.to && own.agreed > 0);
            let seat = groups::of_stores(&survey).and_then(|mut group| group.seats.remove(node));
            match seat.map(|seat| seat.condition) {
                Some(Condition::Ready) if is_new && !survey.lacks_failover() => return Ok(()),
                Some(Condition::CatchingUp(progress)) => {
                    seen_at = Instant::now();
                    if told_at.elapsed() > TELL_EVERY {
                        told_at = seen_at;
                        notice(format_args!("filling the replica: {progress}"));
                    }
                }
                _ => (seen_at.elapsed() < WITHIN).then_some(()).with_context(|| {
                    format!(
                        "the store now uses {}, but its replica is not complete; see csnap health",
                        self.to.display()
                    )
                })?,
            }
            sleep(LOOK_EVERY).await;
        }
    }
}
