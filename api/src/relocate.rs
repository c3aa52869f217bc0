//! Moves a detached volume to another pool.
//!
//! The snapshots are streamed one by one into a volume with a *transit name*, and the live content follows as a *marker* snapshot.
//! Meanwhile the source stays usable. It then gets the transit name too, so that nobody can attach it, and is compared with its copy.
//!
//! Invariant: the source is deleted only after a copy with all its snapshots and its last write has the volume's name. The names and the
//! snapshots' tokens are the only state, so a second call goes on from any point.

use std::collections::BTreeMap;

use anyhow::Context;
use csnap_backup::shell::millis;
use csnap_proto::message::label::{KEEP, PENDING, RECEIVED, REPOSITORY, RESERVED, RESTORED, SECTOR};
use csnap_proto::{Name, RequestToken, Target};
use csnap_server::core::TRANSIT_PREFIX;

use crate::consent::Consent;
use crate::error::{Code, Reason, Result, code_of, fail};
use crate::internal::text;
use crate::session::live;
use crate::{
    Cluster, DeleteOptions, HistoryEntry, Layout, ReceiveOptions, Schedule, Scope, SendOptions, Snapshot,
    SnapshotRange, Volume, diff, label, schedule,
};

const MARKER: &str = "csnap-move-";

/// After [`KEEP`]: the source's schedule must not prune the snapshot, because it is being sent or is the base of the next.
const PIN: &str = "move";

/// A schedule may take or prune a snapshot between the copy and the comparison.
const PASSES_MAX: usize = 3;

/// A snapshot, with the token that it has in every pool.
struct Known(Snapshot, RequestToken);

impl Known {
    fn name(&self) -> &str {
        self.0.target.snapshot.as_ref().map_or("", Name::as_str)
    }

    fn is_marker(&self) -> bool {
        self.name().starts_with(MARKER)
    }

    fn find_in<'a>(&self, all: &'a [Self]) -> Option<&'a Self> {
        all.iter().find(|other| (other.name(), other.1) == (self.name(), self.1))
    }
}

/// A schedule may prune a snapshot at any time after it was listed.
fn if_present<T>(found: Result<T>) -> Result<Option<T>> {
    match found {
        Err(error) if error.reason() == Some(Reason::Absent) => Ok(None),
        found => found.map(Some),
    }
}

pub(crate) fn is_in_transit(volume: &Name) -> bool {
    volume.as_str().starts_with(TRANSIT_PREFIX)
}

/// The names that volumes had on their way to a transit name, each with the last time at which one gave it up.
pub(crate) fn departures(history: &[HistoryEntry]) -> BTreeMap<Name, u64> {
    let mut found = BTreeMap::new();
    for rename in history.iter().rev().filter(|entry| entry.action == "volume rename") {
        let names = Vec::from_iter(rename.object.split(' ').flat_map(Name::new));
        if let [from, to] = &names[..]
            && (is_in_transit(to) || found.contains_key(to))
        {
            found.entry(from.clone()).or_insert(millis(rename.time));
        }
    }
    found
}

struct Move<'a> {
    from: &'a Cluster,
    to: &'a Cluster,
    name: &'a Name,
    transit: Name,
}

impl Cluster {
    /// Moves a detached volume to [another pool](Self::pool), with its snapshots, labels, holds, limits and schedule. A clone arrives
    /// as an independent volume, and the volume's own clones stay behind with the data that they need.
    ///
    /// The volume remains usable in this pool until the copy is complete. After an error or a cancellation, a second call goes on from
    /// the last snapshot that has arrived.
    pub async fn move_volume(&self, name: &Name, to: &Self) -> Result<Volume> {
        if self.dir() == to.dir() {
            fail!(Invalid, "{name} is in the pool {} already", to.pool_name());
        }
        // With the pool in it, a move in the other direction cannot take the incomplete copy for the source.
        let hash = blake3::hash(format!("{}/{name}", self.pool_name()).as_bytes()).to_hex();
        let transit = Name::new(format!("{TRANSIT_PREFIX}{}", &hash[..16]))?;
        Box::pin(Move { from: self, to, name, transit }.run()).await?;
        to.volume(name).await
    }

    /// Also csnap's own. A value of `None` removes the key.
    async fn set_labels(&self, target: &Target, changes: Vec<(String, Option<String>)>) -> Result<()> {
        let mut session = self.session().await?;
        let set = async {
            let of = match target.snapshot {
                Some(_) => session.snapshot(target).await.map(|found| (found.volume, Some(found.epoch)))?,
                None => (session.volume(&target.volume).await?.id, None),
            };
            for (key, value) in changes {
                label::set(&mut session, of, key, value).await?;
            }
            Ok(())
        };
        let set = set.await;
        session.finish(set).await
    }

    /// Returns whether the snapshot still exists.
    async fn pin(&self, snapshot: &Target, is_pinned: bool) -> Result<bool> {
        let pinned = async {
            self.set_labels(snapshot, vec![(format!("{KEEP}{PIN}"), is_pinned.then(String::new))]).await?;
            self.snapshot(snapshot).await
        };
        Ok(if_present(pinned.await)?.is_some())
    }

    async fn schedule_of(&self, volume: &Name) -> Result<Option<Schedule>> {
        Ok(self.schedules().await?.into_iter().find(|it| it.volumes.contains(volume)))
    }

    /// The snapshots that a schedule of the volume prunes some day.
    async fn scheduled_snapshots(&self, volume: &Name) -> Result<Vec<Target>> {
        let mut session = self.session().await?;
        let found = schedule::snapshots_of(&mut session, volume).await;
        session.finish(found).await
    }

    async fn find_volume(&self, name: &Name) -> Result<Option<Volume>> {
        if_present(self.volume(name).await)
    }

    /// Oldest first; none if the volume does not exist.
    async fn known_snapshots(&self, volume: &Name) -> Result<Vec<Known>> {
        if self.find_volume(volume).await?.is_none() {
            return Ok(Vec::new());
        }
        let (mut all, mut session) = (self.snapshots(Some(volume)).await?, self.session().await?);
        all.retain(|snapshot| !snapshot.is_deleted);
        all.sort_by_key(|snapshot| snapshot.epoch);
        let known = async {
            let mut known = Vec::new();
            for snapshot in all {
                let token = diff::token_of(&mut session, &snapshot.target).await.map_err(Into::into);
                known.extend(if_present(token)?.map(|token| Known(snapshot, token)));
            }
            Ok(known)
        };
        let known = known.await;
        session.finish(known).await
    }

    async fn delete_known(&self, snapshots: impl IntoIterator<Item = Known>) -> Result<()> {
        for Known(snapshot, _) in snapshots {
            let range = SnapshotRange::single(&snapshot.target)?;
            if_present(self.delete_snapshots(&[range], &DeleteOptions::new()).await)?;
        }
        Ok(())
    }

    async fn delete_markers(&self, volume: &Name) -> Result<()> {
        self.delete_known(self.known_snapshots(volume).await?.into_iter().filter(Known::is_marker)).await
    }

    /// Whatever holds it.
    async fn discard(&self, volume: &Name) -> Result<()> {
        for (target, owners) in self.holds().await?.into_iter().filter(|(held, _)| held.volume == *volume) {
            for owner in owners {
                self.release_hold_as(std::slice::from_ref(&target), &owner).await?;
            }
        }
        self.delete_volume(volume, &DeleteOptions::new().recursive(true).now(true).if_exists(true))
            .await
            .map(drop)
    }
}

impl Move<'_> {
    async fn run(&self) -> anyhow::Result<()> {
        let Self { from, to, name, transit } = self;
        if from.find_volume(transit).await?.is_some() {
            let (left, arrived) = (from.known_snapshots(transit).await?, to.known_snapshots(name).await?);
            if left.iter().rfind(|it| it.is_marker()).is_some_and(|marker| marker.find_in(&arrived).is_some())
            {
                return self.finish().await;
            }
            let back = from.rename_volume_with(transit, name, Consent::Given).await;
            back.with_context(|| format!("an interrupted move has left {name} as {transit}"))?;
        }
        match (from.find_volume(name).await?, to.find_volume(name).await?) {
            (None, Some(_)) => return self.finish().await,
            (Some(_), Some(_)) => {
                fail!(Exists, "the pool {} has a volume {name} too; rename one of them", to.pool_name())
            }
            _ => self.check_is_unused(name).await?,
        }
        Box::pin(self.check_fits()).await?;
        // A server of an older release refuses this, before anything is copied.
        from.scheduled_snapshots(name).await?;
        if let Some(backups) = from.schedule_of(name).await?.and_then(|schedule| schedule.options.backup) {
            to.repository_location(&backups.repository)
                .with_context(|| format!("cannot move the schedule of {name} on this host"))?;
        }
        for _ in 0..PASSES_MAX {
            match Box::pin(self.copy()).await {
                // The copy must not keep the other pool full.
                Err(error) if code_of(&error) == Code::NoSpace => {
                    to.discard(transit).await?;
                    from.delete_markers(name).await?;
                    fail!(NoSpace, "{name} was not moved, because the pool {} is full", to.pool_name());
                }
                copied => copied.with_context(|| format!("{name} was not moved; repeat the command"))?,
            }
            from.rename_volume_with(name, transit, Consent::Given).await?;
            match self.prepare_switch().await {
                Ok(true) => {
                    to.rename_volume_with(transit, name, Consent::Given)
                        .await
                        .context("repeat the command")?;
                    return self.finish().await;
                }
                Ok(false) => from.rename_volume_with(transit, name, Consent::Given).await?,
                Err(error) => {
                    return Err(from
                        .rename_volume_with(transit, name, Consent::Given)
                        .await
                        .map_or_else(Into::into, |()| error));
                }
            }
        }
        fail!(
            Busy,
            "{name} keeps changing; stop what writes it or takes its snapshots, and repeat the command"
        )
    }

    async fn check_is_unused(&self, now_called: &Name) -> anyhow::Result<()> {
        let (volume, name) = (self.from.volume(now_called).await?, self.name);
        if let Some(why) = volume.blocked {
            fail!(Busy, "{name} is blocked: {why}");
        }
        let mut nodes =
            volume.attachments.iter().map(|by| &by.node).chain(volume.owners.iter().map(|by| by.node()));
        if let Some(node) = nodes.next() {
            fail!(
                Busy,
                "{name} or one of its snapshots is in use on node {node}; stop its guest, or detach it"
            );
        }
        Ok(self.from.check_unreserved(now_called).await?)
    }

    /// A clone may still not fit, because it gets a copy of what it shares.
    async fn check_fits(&self) -> anyhow::Result<()> {
        let Self { from, to, name, transit } = self;
        let mut needed = from.volume_with_usage(name).await?.used_bytes.unwrap_or(0);
        if to.find_volume(transit).await?.is_some() {
            needed = needed.saturating_sub(to.volume_with_usage(transit).await?.used_bytes.unwrap_or(0));
        }
        match to.status().await?.pool.and_then(|pool| pool.free_bytes) {
            Some(free) if free < needed => fail!(
                NoSpace,
                "{name} needs {} in the pool {}, which has {} free",
                text::size(needed),
                to.pool_name(),
                text::size(free)
            ),
            _ => Ok(()),
        }
    }

    /// Sends the snapshots that the copy lacks, and a new marker.
    async fn copy(&self) -> anyhow::Result<()> {
        let Self { from, to, name, transit } = self;
        let volume = from.volume(name).await?;
        from.create_snapshots(&[format!("{name}@{MARKER}{}", volume.epoch).parse()?]).await?;
        let (all, copied) = (from.known_snapshots(name).await?, to.known_snapshots(transit).await?);
        let mut count = all.iter().take_while(|it| it.find_in(&copied).is_some()).count();
        // An increment needs the snapshot that the copy has received last.
        let last = copied.iter().rfind(|it| it.0.labels.contains_key(RECEIVED) || it.find_in(&all).is_some());
        if last.is_none_or(|last| last.find_in(&all[..count]).is_none()) {
            to.discard(transit).await?;
            count = 0;
        }
        let options = if volume.layout == Layout::Thin {
            ReceiveOptions::new().layout(Layout::Thin)
        } else {
            ReceiveOptions::new()
        };
        let mut base = all[..count].last().map(|known| &known.0.target);
        for Known(snapshot, _) in &all[count..] {
            if !from.pin(&snapshot.target, true).await? {
                continue;
            }
            let range = SnapshotRange::since(base, &snapshot.target);
            let ((reader, writer), plain) = (std::io::pipe()?, SendOptions::new());
            match tokio::join!(
                Box::pin(from.send(&range, writer, &plain)),
                Box::pin(to.receive(transit, reader, &options))
            ) {
                // A sender that fails leaves an empty or truncated stream, and a receiver that fails a broken pipe.
                (Err(error), Err(effect)) if matches!(effect.code(), Code::Damaged | Code::Invalid) => {
                    return Err(error.into());
                }
                (sent, received) => received.map(drop).and(sent)?,
            }
            if let Some(older) = base.replace(&snapshot.target) {
                from.pin(older, false).await?;
            }
        }
        Ok(())
    }

    /// Gives the copy the source's properties. Returns false if the source has changed since it was copied.
    async fn prepare_switch(&self) -> anyhow::Result<bool> {
        let Self { from, to, transit, .. } = self;
        self.check_is_unused(transit).await?;
        // An interrupted call may have given the copy a schedule that the source no longer has.
        to.remove_schedule(&Scope::Volumes(vec![transit.clone()]), true, Consent::Given).await?;
        let scheduled = from.scheduled_snapshots(transit).await?;
        let (all, mut copied) = (from.known_snapshots(transit).await?, to.known_snapshots(transit).await?);
        let Some(marker) = all.last().filter(|_| all.iter().all(|it| it.find_in(&copied).is_some())) else {
            return Ok(false);
        };
        let since = from.diff(&marker.0.target, &live(transit)).await?;
        if !marker.is_marker() || !since.ranges.is_empty() || since.size_bytes != marker.0.size_bytes {
            return Ok(false);
        }
        // The source's schedule has pruned these, or one of the destination has taken them.
        copied.retain(|it| it.find_in(&all).is_none());
        to.delete_known(copied).await?;
        for Known(snapshot, _) in all.iter().filter(|it| !it.is_marker()) {
            if let Some(details) = if_present(from.snapshot_details(&snapshot.target).await)? {
                to.set_snapshot_priority(&snapshot.target, details.priority).await?;
            }
            let pruned = (RESTORED.to_owned(), scheduled.contains(&snapshot.target).then(String::new));
            self.copy_labels(&snapshot.target, &snapshot.labels, Some(pruned)).await?;
        }
        self.copy_policies().await.map(|()| true)
    }

    async fn copy_policies(&self) -> anyhow::Result<()> {
        let Self { from, to, name, transit } = self;
        let volume = from.volume_with_usage(transit).await?;
        self.copy_labels(&live(transit), &volume.labels, None).await?;
        let (iops, bytes) =
            volume.limits.map_or((None, None), |limits| (limits.iops, limits.bytes_per_second));
        to.limit(transit, iops.or(Some(0)), bytes.or(Some(0))).await?;
        for (target, owners) in from.holds().await?.into_iter().filter(|(held, _)| held.volume == *transit) {
            for owner in owners {
                to.hold_as(std::slice::from_ref(&target), &owner).await?;
            }
        }
        if let Some(schedule) = from.schedule_of(transit).await? {
            // The copy gets the rule that the volume has, so it loses nothing that the volume would keep.
            let settings = (schedule.rule, schedule.options.clone());
            to.replace_schedule(&Scope::Volumes(vec![transit.clone()]), settings, Consent::Given).await?;
            if schedule.volumes.len() > 1 {
                from.events.notice(&format!(
                    "{name} keeps its schedule, but is no longer snapshotted at one instant with the others"
                ));
            }
        }
        Ok(())
    }

    /// The state of backups stays behind, because a repository tells volumes apart by their pool.
    async fn copy_labels(
        &self,
        target: &Target,
        labels: &label::Labels,
        also: Option<(String, Option<String>)>,
    ) -> Result<()> {
        let is_portable = |key: &str| match key.strip_prefix(KEEP) {
            Some(owner) => ![PENDING, PIN].contains(&owner) && !owner.starts_with(REPOSITORY),
            None => [RECEIVED, SECTOR].contains(&key) || !key.starts_with(RESERVED),
        };
        let portable = labels.iter().filter(|(key, _)| is_portable(key));
        let mut changes = Vec::from_iter(portable.map(|(key, value)| (key.clone(), Some(value.clone()))));
        changes.extend((!labels.contains_key(RECEIVED)).then(|| (RECEIVED.to_owned(), None)));
        changes.extend(also);
        self.to.set_labels(target, changes).await
    }

    /// The copy's marker is the proof that the source may go, so it goes last.
    async fn finish(&self) -> anyhow::Result<()> {
        self.from.discard(&self.transit).await?;
        Ok(self.to.delete_markers(self.name).await?)
    }
}
