//! Deletes volumes and snapshots.

use std::collections::BTreeSet;

use anyhow::Context;
use csnap_proto::limits::{SNAPSHOTS_PER_CREATE_MAX, SNAPSHOTS_PER_DELETE_MAX};
use csnap_proto::message::operate::{OperatorReply, OperatorRequest, SnapshotInfo};
use csnap_proto::message::policy::{PolicyReply, PolicyRequest};
use csnap_proto::{Name, Target};

use crate::cluster::Cluster;
use crate::error::{Result, fail, unless_missing};
use crate::selector::SnapshotRange;
use crate::session::{Session, live, unexpected};
use crate::trash::TrashEntry;

/// The settings of a delete.
#[derive(Clone, Debug, Default)]
#[non_exhaustive]
#[must_use]
pub struct DeleteOptions {
    force: bool,
    if_exists: bool,
    recursive: bool,
    now: bool,
    keep_snapshots: bool,
}

impl DeleteOptions {
    /// The defaults.
    pub fn new() -> Self {
        Self::default()
    }

    /// Deletes a snapshot even if it is attached. Its readers get I/O errors. An attached volume is never deleted.
    pub fn force(self, force: bool) -> Self {
        Self { force, ..self }
    }

    /// Deletes a volume together with its snapshots. Nothing is deleted if one of them is held or attached.
    pub fn recursive(self, recursive: bool) -> Self {
        Self { recursive, ..self }
    }

    /// Deletes a volume for good, and keeps its snapshots, under the new name in [`Deleted::deferred`]. This overrides
    /// [`Self::recursive`]. The volume's space returns with its last snapshot.
    pub fn keep_snapshots(self, keep_snapshots: bool) -> Self {
        Self { keep_snapshots, ..self }
    }

    /// Deletes a volume for good, instead of moving it to the trash.
    pub fn now(self, now: bool) -> Self {
        Self { now, ..self }
    }

    /// Skips a volume, snapshot or range that does not exist.
    pub fn if_exists(self, if_exists: bool) -> Self {
        Self { if_exists, ..self }
    }
}

/// The result of a delete.
#[derive(Clone, Debug, Default)]
#[non_exhaustive]
pub struct Deleted {
    /// What was deleted. These names are free again.
    pub targets: Vec<Target>,
    /// Those of them that clones or snapshots still depend on, each with its new name. They are removed with the last of those.
    pub deferred: Vec<(Target, Target)>,
    /// Set if a volume went to the trash.
    pub trashed: Option<TrashEntry>,
}

impl Deleted {
    fn defer(&mut self, session: &Session, target: Target, why: &str, renamed: Target) {
        session.events.notice(&format!(
            "{target} {why}: deletion is deferred until nothing depends on it; it is renamed to {renamed}"
        ));
        self.deferred.push((target, renamed));
    }
}

impl Cluster {
    /// Deletes a volume that is detached and has no snapshots. It goes to the [trash](Self::trash) if that is on, unless it has an
    /// adopted origin, which is left untouched.
    pub async fn delete_volume(&self, name: &Name, options: &DeleteOptions) -> Result<Deleted> {
        self.check_unreserved(name).await?;
        let mut session = self.session().await?;
        let deleted = if options.keep_snapshots {
            delete_keeping_snapshots(&mut session, name, options.if_exists).await
        } else {
            delete_volume(&mut session, name, options).await
        };
        session.finish(deleted).await
    }

    /// Deletes snapshots in order. Stops at the first one that is refused; the earlier ones stay deleted. Space is reclaimed in the background.
    ///
    /// ```no_run
    /// # async fn run(cluster: csnap::Cluster) -> csnap::Result<()> {
    /// cluster.delete_snapshots(&["vm1@monday..friday".parse()?], &csnap::DeleteOptions::new()).await?;
    /// # Ok(()) }
    /// ```
    pub async fn delete_snapshots(
        &self,
        ranges: &[SnapshotRange],
        options: &DeleteOptions,
    ) -> Result<Deleted> {
        let mut session = self.session().await?;
        let deleted = delete_snapshots(&mut session, ranges, options).await;
        session.finish(deleted).await
    }

    /// The space that [`Self::delete_snapshots`] would free, for up to 1,024 snapshots. Deletes nothing.
    pub async fn reclaimable_bytes(&self, ranges: &[SnapshotRange], options: &DeleteOptions) -> Result<u64> {
        let mut session = self.session().await?;
        let bytes = reclaimable_bytes(&mut session, ranges, options).await;
        session.finish(bytes).await
    }
}

async fn delete_keeping_snapshots(
    session: &mut Session,
    name: &Name,
    if_exists: bool,
) -> anyhow::Result<Deleted> {
    let reply = session.policy(PolicyRequest::DeleteKeepingSnapshots(name.clone())).await;
    let Some(reply) = unless_missing(reply, if_exists)? else { return Ok(Deleted::default()) };
    let mut deleted = Deleted { targets: vec![live(name)], ..Deleted::default() };
    if let OperatorReply::Volume(renamed) = reply {
        deleted.defer(session, live(name), "has snapshots", live(&renamed.name));
    }
    Ok(deleted)
}

async fn delete_volume(
    session: &mut Session,
    name: &Name,
    options: &DeleteOptions,
) -> anyhow::Result<Deleted> {
    let mut deleted = Deleted::default();
    if options.recursive || !options.now && session.has_extended_policies().await? {
        let request =
            PolicyRequest::Trash { volume: name.clone(), recursive: options.recursive, bypass: options.now };
        let Some(reply) = unless_missing(session.policy(request).await, options.if_exists)? else {
            return Ok(deleted);
        };
        let OperatorReply::Policy(PolicyReply::Trash(mut entries)) = reply else { return Err(unexpected()) };
        if let Some(entry) = entries.pop() {
            if entry.expires == entry.deleted {
                session
                    .events
                    .notice(&format!("the pool is low on space, so the trash will not keep {name}"));
            }
            if let Some(renamed) = &entry.parent_name {
                deleted.defer(session, live(name), "has clones", live(renamed));
            }
            return Ok(Deleted {
                targets: vec![live(name)],
                trashed: Some(TrashEntry::new(entry)),
                ..deleted
            });
        }
    }
    if options.recursive {
        // The newest go first, so that none is deferred for a rollback that only newer ones need.
        let snapshots =
            session.snapshots(Some(name)).await?.into_iter().rev().filter(|snapshot| !snapshot.is_deleted());
        let snapshots: Vec<_> = snapshots.map(|snapshot| snapshot.target).collect();
        deleted = delete_each(session, &snapshots, false, true)
            .await
            .with_context(|| format!("the newer snapshots of {name} may be deleted already"))?;
    }
    let reply = session.request(OperatorRequest::VolumeDelete { name: name.clone() }).await;
    let mut reply = unless_missing(reply, options.if_exists);
    if !deleted.targets.is_empty() {
        reply = reply.with_context(|| format!("the snapshots of {name} are deleted, but the volume is not"));
    }
    deleted.targets.push(live(name));
    match reply? {
        None => drop(deleted.targets.pop()),
        Some(OperatorReply::Done) => {}
        Some(OperatorReply::Volume(renamed)) => {
            deleted.defer(session, live(name), "has clones", live(&renamed.name))
        }
        Some(_) => return Err(unexpected()),
    }
    Ok(deleted)
}

async fn delete_snapshots(
    session: &mut Session,
    ranges: &[SnapshotRange],
    options: &DeleteOptions,
) -> anyhow::Result<Deleted> {
    let all = expand_all(session, ranges, options.if_exists).await?;
    let mut deleted = Deleted::default();
    for run in all.chunk_by(|(_, first), (_, second)| first == second) {
        let targets: Vec<_> = run.iter().map(|(target, _)| target.clone()).collect();
        let more = delete_each(session, &targets, options.force, options.if_exists || run[0].1).await?;
        deleted.targets.extend(more.targets);
        deleted.deferred.extend(more.deferred);
    }
    Ok(deleted)
}

async fn delete_each(
    session: &mut Session,
    mut left: &[Target],
    force: bool,
    if_exists: bool,
) -> anyhow::Result<Deleted> {
    let mut deleted = Deleted::default();
    while !left.is_empty() {
        let targets = &left[..left.len().min(SNAPSHOTS_PER_DELETE_MAX)];
        let request = match targets {
            // A server of an older release knows only this request.
            [target] => OperatorRequest::SnapshotDelete { target: target.clone(), force },
            _ => OperatorRequest::SnapshotsDelete { targets: targets.to_vec(), force },
        };
        let (done, renamed) = match unless_missing(session.request(request).await, if_exists)? {
            // One of them was deleted meanwhile, and those before it are deleted now. So the first is gone.
            None => {
                left = &left[1..];
                continue;
            }
            Some(OperatorReply::Done) => (1, Vec::new()),
            Some(OperatorReply::Snapshot(renamed)) => (1, vec![(targets[0].clone(), renamed.target)]),
            Some(OperatorReply::Renamed(renamed)) => (targets.len(), renamed),
            Some(OperatorReply::Partly { done, renamed })
                if (1..targets.len()).contains(&(done as usize)) =>
            {
                (done as usize, renamed)
            }
            Some(_) => return Err(unexpected()),
        };
        deleted.targets.extend_from_slice(&left[..done]);
        left = &left[done..];
        for (target, renamed) in renamed {
            deleted.defer(
                session,
                target,
                "has clones, perhaps in the trash, or its volume was rolled back to it",
                renamed,
            );
        }
    }
    Ok(deleted)
}

async fn reclaimable_bytes(
    session: &mut Session,
    ranges: &[SnapshotRange],
    options: &DeleteOptions,
) -> anyhow::Result<u64> {
    let targets: Vec<_> =
        expand_all(session, ranges, options.if_exists).await?.into_iter().map(|(target, _)| target).collect();
    match targets.len() {
        0 => Ok(0),
        1..=SNAPSHOTS_PER_CREATE_MAX => {
            match session.request(OperatorRequest::SnapshotsWeigh { targets }).await? {
                OperatorReply::Bytes(bytes) => Ok(bytes),
                _ => Err(unexpected()),
            }
        }
        count => fail!(Invalid, "--dry-run takes at most {SNAPSHOTS_PER_CREATE_MAX} snapshots, not {count}"),
    }
}

/// Every snapshot in the ranges, each once, and whether it is one of several in its range. A schedule may prune those meanwhile.
async fn expand_all(
    session: &mut Session,
    ranges: &[SnapshotRange],
    if_exists: bool,
) -> anyhow::Result<Vec<(Target, bool)>> {
    let mut all = Vec::new();
    for range in ranges {
        let targets = unless_missing(expand(session, range).await, if_exists)?.unwrap_or_default();
        match &targets[..] {
            [only] if if_exists && unless_missing(session.snapshot(only).await, true)?.is_none() => {}
            _ => all.extend(targets.iter().map(|target| (target.clone(), targets.len() > 1))),
        }
    }
    let mut seen = BTreeSet::new();
    all.retain(|(target, _)| seen.insert(target.clone()));
    Ok(all)
}

/// Oldest first.
async fn expand(session: &mut Session, range: &SnapshotRange) -> anyhow::Result<Vec<Target>> {
    let (oldest, newest) = range.resolve(session).await?;
    let Some(oldest) = oldest else { return Ok(vec![newest]) };
    let snapshots = session.snapshots(Some(&newest.volume)).await?;
    let position = |target: &Target| match snapshots.iter().position(|snapshot| snapshot.target == *target) {
        Some(at) => anyhow::Ok(at),
        None => Err(crate::Error::no_such_snapshot(target).into()),
    };
    let (first, last) = (position(&oldest)?, position(&newest)?);
    if last < first {
        fail!(Invalid, "{oldest} is newer than {newest}; give the older one first");
    }
    // A snapshot whose deletion is deferred counts only if it is named.
    let counts = |one: &&SnapshotInfo| !one.is_deleted() || one.target == oldest || one.target == newest;
    Ok(snapshots[first..=last].iter().filter(counts).map(|one| one.target.clone()).collect())
}
