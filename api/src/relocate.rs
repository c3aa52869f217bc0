//! Moves a detached volume to another pool, or encrypts it by a move within its pool.
//!
//! The snapshots are copied one by one into a [`Draft`] with a *transit name*, each against its own parent, and the live content follows
//! as a *marker* snapshot. Meanwhile the source stays usable. It then gets the transit name too, so that nobody can attach it, and is
//! compared with its copy.
//!
//! Invariant: the source is deleted only after a copy with all its snapshots and its last write has the volume's name. The names and the
//! snapshots' tokens are the only state, so a second call goes on from any point.

mod transfer;

use std::collections::BTreeMap;

use anyhow::Context;
use csnap_admin::text;
use csnap_backup::shell::millis;
use csnap_proto::message::label::{FIRST_ID, KEEP, PENDING, RECEIVED, RESERVED, RESTORED, SECTOR};
use csnap_proto::{Name, RequestToken, TRANSIT_PREFIX, Target};

use crate::consent::Consent;
use crate::error::{Code, Reason, Result, code_of, fail};
use crate::session::{Session, live};
use crate::staging::Draft;
use crate::{
    Cluster, DeleteOptions, HistoryEntry, Schedule, Scope, Snapshot, SnapshotRange, Volume, diff, label,
    repo, schedule,
};

const MARKER: &str = "csnap-move-";

/// After [`KEEP`]: an interrupted move of release 0.4 has kept the snapshot from being pruned.
const PIN: &str = "move";

/// A schedule may take or prune a snapshot between the copy and the comparison.
const PASSES_MAX: usize = 3;

/// A snapshot, with the token that it has in every pool.
struct Known(Snapshot, RequestToken);

impl Known {
    /// Its name in the copy. A deleted snapshot that is still a branch point travels as a marker, and so is deleted there too.
    fn name(&self) -> Name {
        match &self.0.target.snapshot {
            Some(name) if !self.0.is_deleted => name.clone(),
            _ => Name::new(format!("{MARKER}base-{}", self.0.epoch)).expect("it is a name"),
        }
    }

    fn is_marker(&self) -> bool {
        let name = self.name();
        name.as_str()
            .strip_prefix(MARKER)
            .is_some_and(|rest| rest.trim_start_matches("base-").parse::<u64>().is_ok())
    }

    fn find_in<'a>(&self, all: &'a [Self]) -> Option<&'a Self> {
        let is_same =
            |other: RequestToken| [other, encrypted(other)].contains(&self.1) || other == encrypted(self.1);
        all.iter().find(|other| other.name() == self.name() && is_same(other.1))
    }
}

/// The token of a snapshot after its volume was encrypted. Streams and mirrors must not take the one for the other.
pub(crate) fn encrypted(token: RequestToken) -> RequestToken {
    let hash = blake3::derive_key("csnap encrypted snapshot", &token.0);
    RequestToken(std::array::from_fn(|at| hash[at]))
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
    /// The name of the copy. It is the transit name too, unless the volume stays in its pool.
    arrival: Name,
}

impl Cluster {
    /// Moves a detached volume to [another pool](Self::pool), with its snapshots, labels, holds, limits, schedule, serial
    /// number and earlier backups. A clone arrives
    /// as an independent volume, and the volume's own clones stay behind with the data that they need.
    ///
    /// The volume remains usable in this pool until the copy is complete. After an error or a cancellation, a second call goes on from
    /// the last snapshot that has arrived.
    pub async fn move_volume(&self, name: &Name, to: &Self) -> Result<Volume> {
        if self.dir() == to.dir() {
            fail!(Invalid, "{name} is in the pool {} already", to.pool_name());
        }
        Box::pin(Move::new(self, to, name)?.run()).await?;
        to.volume(name).await
    }

    /// Replaces a detached volume by an encrypted copy, in the way of [`Self::move_volume`]. The pool needs room for both.
    pub async fn encrypt_volume(&self, name: &Name) -> Result<Volume> {
        let is_clone =
            |it: &Volume| !it.is_encrypted && it.clone_of.as_ref().is_some_and(|of| of.volume == *name);
        let clones = Vec::from_iter(self.volumes().await?.into_iter().filter(is_clone).map(|it| it.name));
        Box::pin(Move::new(self, self, name)?.run()).await?;
        if !clones.is_empty() {
            let clones = text::some_names(&clones);
            self.events.notice(&format!(
                "warning: the pool keeps plaintext of {name} for its clones; encrypt or delete {clones}"
            ));
        }
        self.volume(name).await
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
        let mut all = self.snapshot_tree(volume).await?;
        all.retain(|it| !it.0.is_deleted);
        Ok(all)
    }

    /// The same with the deleted snapshots that others still depend on.
    async fn snapshot_tree(&self, volume: &Name) -> Result<Vec<Known>> {
        if self.find_volume(volume).await?.is_none() {
            return Ok(Vec::new());
        }
        let (mut all, mut session) = (self.snapshots(Some(volume)).await?, self.session().await?);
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
        let quiet = self.clone().on_event(|_| {});
        for Known(snapshot, _) in snapshots {
            let range = SnapshotRange::single(&snapshot.target)?;
            if_present(quiet.delete_snapshots(&[range], &DeleteOptions::new()).await)?;
        }
        Ok(())
    }

    async fn delete_markers(&self, volume: &Name) -> Result<()> {
        self.delete_known(self.known_snapshots(volume).await?.into_iter().filter(Known::is_marker)).await
    }
}

impl<'a> Move<'a> {
    fn new(from: &'a Cluster, to: &'a Cluster, name: &'a Name) -> anyhow::Result<Self> {
        // With the pool in it, a move in the other direction cannot take the incomplete copy for the source.
        let hash = blake3::hash(format!("{}/{name}", from.pool_name()).as_bytes()).to_hex();
        let transit = Name::new(format!("{TRANSIT_PREFIX}{}", &hash[..16]))?;
        let arrival =
            if from.dir() == to.dir() { Name::new(format!("{transit}-encrypted"))? } else { transit.clone() };
        Ok(Self { from, to, name, transit, arrival })
    }

    fn is_within_pool(&self) -> bool {
        self.transit != self.arrival
    }

    fn failure(&self) -> String {
        match self.is_within_pool() {
            true => format!("{} was not encrypted", self.name),
            false => format!("{} was not moved to the pool {}", self.name, self.to.pool_name()),
        }
    }

    async fn run(&self) -> anyhow::Result<()> {
        let Self { from, to, name, transit, arrival } = self;
        from.discard(&self.replaced()).await?;
        if from.find_volume(transit).await?.is_some() {
            let (left, arrived) = (from.known_snapshots(transit).await?, to.known_snapshots(name).await?);
            if left.iter().rfind(|it| it.is_marker()).is_some_and(|marker| marker.find_in(&arrived).is_some())
            {
                return self.finish().await;
            }
            let back = from.rename_volume_with(transit, name, Consent::Given).await;
            back.with_context(|| format!("an interrupted move has left {name} as {transit}"))?;
        }
        let source = from.find_volume(name).await?.filter(|it| !(self.is_within_pool() && it.is_encrypted));
        match (source, to.find_volume(name).await?.filter(|it| !self.is_within_pool() || it.is_encrypted)) {
            (None, Some(_)) => return self.finish().await,
            (None, None) if to.find_volume(arrival).await?.is_some() => {
                to.discard(arrival).await?;
                fail!(
                    NotFound,
                    "volume {name} no longer exists, so its unfinished copy in the pool {} was deleted",
                    to.pool_name()
                )
            }
            (Some(_), Some(_)) => {
                fail!(Exists, "the pool {} has a volume {name} too; rename one of them", to.pool_name())
            }
            _ => self.check_is_unused(name).await?,
        }
        if let Some(mirror) =
            from.mirrors().await?.iter().find(|it| it.volumes.iter().any(|volume| volume.name == **name))
        {
            fail!(Busy, "{name} is in a mirror; first run csnap mirror remove {} {name}", mirror.name);
        }
        if let Some(backups) = from.schedule_of(name).await?.and_then(|schedule| schedule.options.backup) {
            to.repository_location(&backups.repository)
                .with_context(|| format!("cannot move the schedule of {name} on this host"))?;
        }
        let mut session = to.session().await?;
        let moved = Box::pin(self.copy_and_switch(&mut session)).await;
        session.close().await;
        match moved {
            Ok(()) => self.finish().await,
            // The copy must not keep the other pool full.
            Err(error) if code_of(&error) == Code::NoSpace && from.find_volume(name).await?.is_some() => {
                to.discard(arrival).await?;
                from.delete_markers(name).await?;
                Err(error.context(self.failure()))
            }
            Err(error) => Err(error),
        }
    }

    /// Ends when the copy has the volume's name. `session` is in the other pool.
    async fn copy_and_switch(&self, session: &mut Session) -> anyhow::Result<()> {
        let Self { from, name, transit, .. } = self;
        for _ in 0..PASSES_MAX {
            let draft: Option<Draft> = match Box::pin(self.transfer(session)).await {
                Err(error) if code_of(&error) != Code::NoSpace => {
                    return Err(error.context(format!("{}; repeat the command", self.failure())));
                }
                copied => copied?,
            };
            let Some(draft) = draft else { continue };
            from.rename_volume_with(name, transit, Consent::Given).await?;
            let is_equal = self.prepare_switch().await;
            if matches!(is_equal, Ok(true)) {
                return draft.publish(session).await.context("repeat the command");
            }
            from.rename_volume_with(transit, name, Consent::Given).await?;
            is_equal?;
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
        Ok(())
    }

    /// Gives the copy the source's properties. Returns false if the source has changed since it was copied.
    async fn prepare_switch(&self) -> anyhow::Result<bool> {
        let Self { from, to, transit, arrival, .. } = self;
        self.check_is_unused(transit).await?;
        // An interrupted call may have given the copy a schedule that the source no longer has.
        to.remove_schedule(&Scope::Volumes(vec![arrival.clone()]), true, Consent::Given).await?;
        let scheduled = from.scheduled_snapshots(transit).await?;
        let (all, mut copied) = (from.known_snapshots(transit).await?, to.known_snapshots(arrival).await?);
        let Some(marker) = all.last().filter(|_| all.iter().all(|it| it.find_in(&copied).is_some())) else {
            return Ok(false);
        };
        let since = from.diff(&marker.0.target, &live(transit)).await?;
        if !marker.is_marker() || !since.ranges.is_empty() || since.size_bytes != marker.0.size_bytes {
            return Ok(false);
        }
        // The source's schedule has pruned these.
        copied.retain(|it| it.find_in(&all).is_none());
        to.delete_known(copied).await?;
        for Known(snapshot, _) in all.iter().filter(|it| !it.is_marker()) {
            if let Some(details) = if_present(from.snapshot_details(&snapshot.target).await)? {
                to.set_snapshot_priority(&self.in_copy(&snapshot.target), details.priority).await?;
            }
            let pruned = (RESTORED.to_owned(), scheduled.contains(&snapshot.target).then(String::new));
            self.copy_labels(&snapshot.target, &snapshot.labels, Some(pruned)).await?;
        }
        self.copy_policies().await.map(|()| true)
    }

    async fn copy_policies(&self) -> anyhow::Result<()> {
        let Self { from, to, name, transit, arrival } = self;
        let volume = from.volume_with_usage(transit).await?;
        let mut labels = volume.labels.clone();
        labels.entry(FIRST_ID.to_owned()).or_insert_with(|| volume.id.clone());
        let mut session = from.session().await?;
        let origins = repo::origins_after_move(&mut session, transit, &labels).await;
        self.copy_labels(&live(transit), &labels, Some(session.finish(origins).await?)).await?;
        let (iops, bytes) =
            volume.limits.map_or((None, None), |limits| (limits.iops, limits.bytes_per_second));
        to.limit(arrival, iops.or(Some(0)), bytes.or(Some(0))).await?;
        for (target, owners) in from.holds().await?.into_iter().filter(|(held, _)| held.volume == *transit) {
            for owner in owners {
                to.hold_as(&[self.in_copy(&target)], &owner).await?;
            }
        }
        if let Some(schedule) = from.schedule_of(transit).await? {
            // The copy gets the rule that the volume has, so it loses nothing that the volume would keep.
            let settings = (schedule.rule, schedule.options.clone());
            to.replace_schedule(&Scope::Volumes(vec![arrival.clone()]), settings, Consent::Given).await?;
            if schedule.volumes.len() > 1 {
                from.events.notice(&format!(
                    "{name} keeps its schedule, but is no longer snapshotted at one instant with the others"
                ));
            }
        }
        Ok(())
    }

    async fn copy_labels(
        &self,
        target: &Target,
        labels: &label::Labels,
        also: Option<(String, Option<String>)>,
    ) -> Result<()> {
        let is_portable = |key: &str| match key.strip_prefix(KEEP) {
            Some(owner) => ![PENDING, PIN].contains(&owner),
            None => {
                [RECEIVED, SECTOR, FIRST_ID].contains(&key)
                    || repo::is_about_backups(key)
                    || !key.starts_with(RESERVED)
            }
        };
        let portable = labels.iter().filter(|(key, _)| is_portable(key));
        let mut changes = Vec::from_iter(portable.map(|(key, value)| (key.clone(), Some(value.clone()))));
        changes.extend(also);
        self.to.set_labels(&self.in_copy(target), changes).await
    }

    fn in_copy(&self, of_source: &Target) -> Target {
        Target { volume: self.arrival.clone(), ..of_source.clone() }
    }

    /// The source's name while it is being deleted. That takes several steps, and the first deletes its marker.
    fn replaced(&self) -> Name {
        Name::new(format!("{}-done", self.transit)).expect("a transit name is short")
    }

    /// The copy's marker is the proof that the source may go, so it goes last.
    async fn finish(&self) -> anyhow::Result<()> {
        if_present(self.from.rename_volume_with(&self.transit, &self.replaced(), Consent::Given).await)?;
        self.from.discard(&self.replaced()).await?;
        Ok(self.to.delete_markers(self.name).await?)
    }
}
