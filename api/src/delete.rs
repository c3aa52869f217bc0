//! Deletes volumes and snapshots.

use std::collections::BTreeSet;
use std::time::Duration;

use anyhow::Context;
use csnap_proto::limits::{SNAPSHOTS_PER_CREATE_MAX, SNAPSHOTS_PER_DELETE_MAX};
use csnap_proto::message::label::SECTOR;
use csnap_proto::message::operate::{OperatorReply, OperatorRequest, SnapshotInfo};
use csnap_proto::message::policy::{PolicyReply, PolicyRequest, TrashInfo};
use csnap_proto::message::volume::Head;
use csnap_proto::{Name, Target};

use crate::cluster::Cluster;
use crate::consent::{Consent, Loss};
use crate::error::{Code, Error, Result, code_of, fail, unless_missing};
use crate::selector::SnapshotRange;
use crate::session::{Session, live, unexpected};
use crate::trash::TrashEntry;
use crate::{label, sector};

/// While a new server measures snapshots, it is asked this often. The user is told after so many attempts.
const ASK_AGAIN: Duration = Duration::from_millis(100);
const SILENT_ATTEMPTS: u64 = 20;

/// The settings of a delete.
#[derive(Clone, Debug, Default)]
#[non_exhaustive]
#[must_use]
pub struct DeleteOptions {
    consent: Consent,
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

    /// Gives or withholds [`Self::consent`].
    pub fn force(self, force: bool) -> Self {
        self.consent(force.into())
    }

    /// With consent, a snapshot is deleted even if it is attached, and its readers get I/O errors. A volume is deleted even if the trash
    /// cannot keep it, or if that fences the lost node of its guest. A volume that a present node has attached is never deleted.
    pub fn consent(self, consent: Consent) -> Self {
        Self { consent, ..self }
    }

    /// Deletes a volume together with its snapshots. Nothing is deleted if one of them is held or attached.
    pub fn recursive(self, recursive: bool) -> Self {
        Self { recursive, ..self }
    }

    /// Deletes a volume for good, and keeps its snapshots, under the new name in [`Deleted::deferred`]. This overrides
    /// [`Self::recursive`]. The volume's space returns with its last snapshot. While the trash is on, this needs consent or
    /// [`Self::now`].
    pub fn keep_snapshots(self, keep_snapshots: bool) -> Self {
        Self { keep_snapshots, ..self }
    }

    /// Deletes a volume for good, instead of moving it to the trash.
    pub fn now(self, now: bool) -> Self {
        Self { now, ..self }
    }

    /// Skips a volume, snapshot or range that does not exist. A date is then only a name.
    pub fn if_exists(self, if_exists: bool) -> Self {
        Self { if_exists, ..self }
    }

    fn check_bypass(&self, volume: &Name, is_bypassed: bool) -> anyhow::Result<()> {
        let loss = (is_bypassed && !self.now).then(|| Loss::TrashBypassed { volume: volume.clone() });
        Ok(self.consent.check_option(Vec::from_iter(loss), "--now")?)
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
    /// adopted origin, which is left untouched. The trash of a pool that is low on space keeps nothing, which is a [`Loss`].
    pub async fn delete_volume(&self, name: &Name, options: &DeleteOptions) -> Result<Deleted> {
        let mut session = self.session().await?;
        if options.consent == Consent::Given {
            session.set_consent(Consent::Given);
        }
        // Only an in-place volume receives a stream in a clone, which would keep the volume's space.
        let is_in_place = session.volume(name).await.is_ok_and(|it| !matches!(it.head, Head::Thin { .. }));
        if is_in_place && options.recursive && options.consent != Consent::DryRun {
            self.discard_drafts_of(&mut session, name).await?;
        }
        let deleted = if options.keep_snapshots {
            delete_keeping_snapshots(&mut session, name, options).await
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
    options: &DeleteOptions,
) -> anyhow::Result<Deleted> {
    let Some(volume) = unless_missing(session.volume(name).await, options.if_exists)? else {
        return options.check_bypass(name, false).map(|()| Deleted::default());
    };
    let period = session.policy(PolicyRequest::TrashPeriod(None)).await?;
    options.check_bypass(name, period != OperatorReply::Policy(PolicyReply::TrashPeriod(0)))?;
    // The volume's labels go with it.
    if let Some(bytes) = sector::of_object(session, (volume.id, None)).await? {
        for snapshot in session.snapshots(Some(name)).await? {
            label::set(
                session,
                (volume.id, Some(snapshot.epoch)),
                SECTOR.to_owned(),
                Some(bytes.to_string()),
            )
            .await?;
        }
    }
    let reply = session.policy(PolicyRequest::DeleteKeepingSnapshots(name.clone())).await;
    let Some(reply) = unless_missing(reply, options.if_exists)? else { return Ok(Deleted::default()) };
    let mut deleted = Deleted { targets: vec![live(name)], ..Deleted::default() };
    if let OperatorReply::Volume(renamed) = reply {
        deleted.defer(session, live(name), "has snapshots", live(&renamed.name));
    }
    Ok(deleted)
}

/// Asks the server to move a volume to the trash. Without an entry, the volume can be deleted for good.
async fn move_to_trash(
    session: &mut Session,
    name: &Name,
    options: &DeleteOptions,
) -> anyhow::Result<Option<TrashInfo>> {
    let (volume, recursive) = (name.clone(), options.recursive);
    let request = |bypass| PolicyRequest::Trash { volume: volume.clone(), recursive, bypass };
    let first = if options.consent == Consent::DryRun && !options.now {
        PolicyRequest::TrashPreview { volume: volume.clone(), recursive }
    } else {
        request(options.now)
    };
    let reply = match session.policy(first).await {
        Err(refusal) if !options.now && cannot_be_kept(session, name, &refusal).await => {
            options.check_bypass(name, true)?;
            session.policy(request(true)).await?
        }
        reply => reply?,
    };
    options.check_bypass(name, false)?;
    let OperatorReply::Policy(PolicyReply::Trash(mut entries)) = reply else { return Err(unexpected()) };
    Ok(entries.pop())
}

/// Whether the server has refused a delete only because the trash cannot keep the volume.
async fn cannot_be_kept(session: &mut Session, name: &Name, refusal: &anyhow::Error) -> bool {
    match code_of(refusal) {
        Code::NoSpace => true,
        Code::Invalid => session.volume(name).await.is_ok_and(|volume| volume.head.adopted_path().is_some()),
        _ => false,
    }
}

async fn delete_volume(
    session: &mut Session,
    name: &Name,
    options: &DeleteOptions,
) -> anyhow::Result<Deleted> {
    let mut deleted = Deleted::default();
    if options.recursive || options.consent == Consent::DryRun || !options.now {
        let Some(entry) = unless_missing(move_to_trash(session, name, options).await, options.if_exists)?
        else {
            return options.check_bypass(name, false).map(|()| deleted);
        };
        if let Some(entry) = entry {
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
        let Some(snapshots) = unless_missing(session.snapshots(Some(name)).await, true)? else {
            // The server has purged a volume whose rollback or receive was interrupted.
            return Ok(Deleted { targets: vec![live(name)], ..deleted });
        };
        let snapshots = snapshots.into_iter().rev().filter(|snapshot| !snapshot.is_deleted());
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
    let mut losses = dated(session, ranges, options.if_exists).await?;
    let all_targets = Vec::from_iter(all.iter().map(|(target, _)| target.clone()));
    // Otherwise only the server's refusal shows that a snapshot has readers.
    if options.consent == Consent::DryRun || !losses.is_empty() {
        losses.extend(readers_of(session, &all_targets).await?);
    }
    options.consent.check(losses)?;
    let (force, mut deleted) = (options.consent == Consent::Given, Deleted::default());
    for run in all.chunk_by(|(_, first), (_, second)| first == second) {
        let targets: Vec<_> = run.iter().map(|(target, _)| target.clone()).collect();
        let more = match delete_each(session, &targets, force, options.if_exists || run[0].1).await {
            Err(error) if !force && code_of(&error) == Code::Busy => {
                return Err(Error::from(error).with_losses(readers_of(session, &all_targets).await?).into());
            }
            more => more?,
        };
        deleted.targets.extend(more.targets);
        deleted.deferred.extend(more.deferred);
    }
    Ok(deleted)
}

/// The snapshots that were given only by a date. A script that names its snapshots by dates must not delete another one when its own
/// is missing.
async fn dated(
    session: &mut Session,
    ranges: &[SnapshotRange],
    if_exists: bool,
) -> anyhow::Result<Vec<Loss>> {
    let mut losses = Vec::new();
    for range in ranges.iter().filter(|range| range.date().is_some() && !if_exists) {
        let (_, snapshot) = range.resolve(session).await?;
        losses.extend((range.date().as_ref() != Some(&snapshot)).then_some(Loss::Snapshot { snapshot }));
    }
    Ok(losses)
}

/// The readers that would get I/O errors.
async fn readers_of(session: &mut Session, targets: &[Target]) -> anyhow::Result<Vec<Loss>> {
    let (targets, mut losses) = (BTreeSet::from_iter(targets), Vec::new());
    for volume in BTreeSet::from_iter(targets.iter().map(|target| &target.volume)) {
        for snapshot in
            session.snapshots(Some(volume)).await?.iter().filter(|it| targets.contains(&it.target))
        {
            losses.extend(snapshot.readers.iter().map(|reader| Loss::GuestStopped {
                disk: snapshot.target.clone(),
                guest: format!("the clients of process {} on node {}", reader.pid, reader.node),
            }));
        }
    }
    Ok(losses)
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
        let request = OperatorRequest::SnapshotsDelete { targets: targets.to_vec(), force };
        let (done, renamed) = match unless_missing(session.request(request).await, if_exists)? {
            // One of them was deleted meanwhile, and those before it are deleted now. So the first is gone.
            None => {
                left = &left[1..];
                continue;
            }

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
            let mut attempt = 0;
            loop {
                attempt += 1;
                match session.request(OperatorRequest::SnapshotsWeigh { targets: targets.clone() }).await {
                    Ok(OperatorReply::Bytes(bytes)) => return Ok(bytes),
                    Err(error) if code_of(&error) == Code::Busy => {
                        if attempt == SILENT_ATTEMPTS {
                            session.events.notice("waiting until the new server has measured the snapshots");
                        }
                        tokio::time::sleep(ASK_AGAIN).await;
                    }
                    other => return other.and(Err(unexpected())),
                }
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
        let targets = match range.date().filter(|_| if_exists) {
            Some(named) => vec![named],
            None => unless_missing(expand(session, range).await, if_exists)?.unwrap_or_default(),
        };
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
    if let Some(within) = range.since_time(session).await? {
        return Ok(within);
    }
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
