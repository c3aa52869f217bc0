//! The controller's calls for snapshots.
//!
//! A snapshot's id is `VOL@SNAP`. It stays the same when the volume is deleted, although csnap then adds a suffix to `VOL`.

use csnap::{Code, DeleteOptions, Labels, Name, SnapshotOptions, SnapshotRange, Target};

use crate::csi::*;
use crate::driver::{Driver, label};
use crate::error::{Result, fail, found};
use crate::request::{self, required, signed};

impl Driver {
    pub(crate) async fn create_snapshot(
        &self,
        request: CreateSnapshotRequest,
    ) -> Result<CreateSnapshotResponse> {
        let (name, volume) =
            (request::new_name(&request.name)?, request::volume_id(&request.source_volume_id)?);
        request::check_snapshot_class(request.parameters.keys())?;
        let taken =
            self.take_once(&name, vec![volume], request::labels(&request.name, &request.parameters)).await?;
        Ok(CreateSnapshotResponse { snapshot: taken.first().map(describe) })
    }

    /// Snapshots the volumes at one instant, unless an earlier call has. In CSI, a name is unique across volumes.
    pub(crate) async fn take_once(
        &self,
        name: &Name,
        mut volumes: Vec<Name>,
        labels: Labels,
    ) -> Result<Vec<csnap::Snapshot>> {
        let _turn = self.begin(volumes.iter().chain([name]))?;
        volumes.sort();
        let mut taken = self.cluster.snapshots(None).await?;
        taken.retain(|other| {
            other.target.snapshot.as_ref() == Some(name)
                && (is_ours(other) || volumes.contains(&other.target.volume))
        });
        if taken.is_empty() {
            let targets: Vec<_> = volumes
                .iter()
                .map(|volume| Target { volume: volume.clone(), snapshot: Some(name.clone()) })
                .collect();
            taken = self.take_synced(&targets, labels.clone()).await?;
        }
        taken.sort_by(|first, second| source_of(first).cmp(source_of(second)));
        let is_same = |one: &csnap::Snapshot| {
            [label::NAME, label::GROUP].iter().all(|key| one.labels.get(*key) == labels.get(*key))
        };
        if !taken.iter().all(is_same) || !taken.iter().map(source_of).eq(volumes.iter().map(Name::as_str)) {
            fail!(AlreadyExists, "snapshot {name} exists with another source or owner");
        }
        // Kubernetes would not learn that a full pool has dropped one.
        for snapshot in &taken {
            self.cluster.set_snapshot_priority(&snapshot.target, i8::MAX).await?;
        }
        Ok(taken)
    }

    /// The nodes sync the mounted file systems first. If they cannot, as with a raw device, the snapshots are crash-consistent.
    async fn take_synced(&self, targets: &[Target], labels: Labels) -> Result<Vec<csnap::Snapshot>> {
        let options = SnapshotOptions::new().labels(labels);
        match self.cluster.create_snapshots_with(targets, &options.clone().freeze(true)).await {
            // An older pool has no freezes.
            Err(error) if matches!(error.code(), Code::Busy | Code::Invalid) => {
                tracing::info!("taking crash-consistent snapshots instead: {error}");
                Ok(self.cluster.create_snapshots_with(targets, &options).await?.snapshots)
            }
            created => Ok(created?.snapshots),
        }
    }

    pub(crate) async fn delete_snapshot(&self, request: DeleteSnapshotRequest) -> Result<Empty> {
        let id = required("the snapshot's id", &request.snapshot_id)?;
        let name = id.parse().ok().and_then(|target: Target| target.snapshot);
        let _turn = self.begin(&name)?;
        match self.find_snapshot(id).await? {
            None => {}
            Some(snapshot) if !is_ours(&snapshot) => fail!(
                FailedPrecondition,
                "Kubernetes did not create {id}; delete it with csnap snapshot delete"
            ),
            Some(snapshot) if snapshot.labels.contains_key(label::GROUP) => {
                fail!(InvalidArgument, "{id} belongs to a group snapshot; delete that instead")
            }
            Some(snapshot) => self.delete_all(&[snapshot]).await?,
        }
        Ok(Empty {})
    }

    /// By its id, any snapshot can be found, so that one of a schedule can be restored.
    pub(crate) async fn list_snapshots(
        &self,
        request: ListSnapshotsRequest,
    ) -> Result<ListSnapshotsResponse> {
        let mut all = Vec::new();
        for pool in self.for_lists() {
            let mut found = match request.snapshot_id.as_str() {
                "" => pool.cluster.snapshots(None).await?.into_iter().filter(is_ours).collect(),
                id => Vec::from_iter(pool.find_snapshot(id).await?),
            };
            found.retain(|snapshot| ["", source_of(snapshot)].contains(&request.source_volume_id.as_str()));
            all.extend(found.iter().map(|snapshot| pool.qualified(describe(snapshot))));
        }
        let (page, next_token) = request::page(
            all,
            |one: &Snapshot| &one.snapshot_id,
            &request.starting_token,
            request.max_entries,
        )?;
        let entries =
            page.into_iter().map(|snapshot| list_snapshots_response::Entry { snapshot: Some(snapshot) });
        Ok(ListSnapshotsResponse { entries: entries.collect(), next_token })
    }

    pub(crate) async fn find_snapshot(&self, id: &str) -> Result<Option<csnap::Snapshot>> {
        let Ok(target @ Target { snapshot: Some(_), .. }) = id.parse() else { return Ok(None) };
        let snapshot = match found(self.cluster.snapshot(&target).await)? {
            Some(snapshot) if is_ours(&snapshot) => Some(snapshot),
            // A newer volume of the same name may have an operator's snapshot of the same name.
            foreign => {
                let mut all = self.cluster.snapshots(None).await?;
                all.retain(|snapshot| id_of(snapshot) == id);
                all.iter().find(|snapshot| is_ours(snapshot)).cloned().or(foreign).or(all.pop())
            }
        };
        Ok(snapshot.filter(|snapshot| !snapshot.is_deleted))
    }

    pub(crate) async fn delete_all(&self, snapshots: &[csnap::Snapshot]) -> Result<()> {
        // A refusal should leave a group whole.
        if let Some(held) = snapshots.iter().find(|snapshot| snapshot.is_held) {
            fail!(FailedPrecondition, "{} is held; release it first", held.target);
        }
        let is_open =
            |it: &&csnap::Snapshot| !it.readers.is_empty() && !it.labels.contains_key(label::TEMPORARY);
        if let Some(open) = snapshots.iter().find(is_open).filter(|_| snapshots.len() > 1) {
            fail!(FailedPrecondition, "{} is attached; close it first", open.target);
        }
        for csnap::Snapshot { target, labels, .. } in snapshots {
            // Only an interrupted call can still have a temporary snapshot open.
            let options = DeleteOptions::new().force(labels.contains_key(label::TEMPORARY));
            if found(self.cluster.delete_snapshots(&[SnapshotRange::single(target)?], &options).await)?
                .is_none()
            {
                // Its volume may have been deleted, and so renamed.
                fail!(Aborted, "{target} was renamed or deleted meanwhile; try again");
            }
        }
        Ok(())
    }

    /// A snapshot of this moment, for the caller to delete. It replaces one that an interrupted call has left.
    pub(crate) async fn take_temporary(&self, volume: &Name, purpose: &str) -> Result<csnap::Snapshot> {
        let (target, labels) = self.make_way_for(volume, purpose).await?;
        let created =
            self.cluster.create_snapshots_with(&[target], &SnapshotOptions::new().labels(labels)).await?;
        Ok(only(created.snapshots))
    }

    /// The same, with what the volume's pod has not synced yet.
    pub(crate) async fn take_temporary_synced(
        &self,
        volume: &Name,
        purpose: &str,
    ) -> Result<csnap::Snapshot> {
        let (target, labels) = self.make_way_for(volume, purpose).await?;
        self.take_synced(&[target], labels).await.map(only)
    }

    async fn make_way_for(&self, volume: &Name, purpose: &str) -> Result<(Target, Labels)> {
        let target: Target = format!("{volume}@csi-{purpose}").parse().map_err(csnap::Error::from)?;
        self.delete_temporary(&target).await?;
        Ok((target, [(label::TEMPORARY.to_owned(), String::new())].into()))
    }

    /// Leaves any other kind of snapshot alone.
    pub(crate) async fn delete_temporary(&self, target: &Target) -> Result<()> {
        let snapshot = found(self.cluster.snapshot(target).await)?;
        self.delete_all(snapshot.filter(|snapshot| snapshot.labels.contains_key(label::TEMPORARY)).as_slice())
            .await
    }
}

fn only(mut created: Vec<csnap::Snapshot>) -> csnap::Snapshot {
    created.pop().expect("the server describes a single new snapshot in its reply")
}

fn is_ours(snapshot: &csnap::Snapshot) -> bool {
    snapshot.labels.contains_key(label::NAME)
}

fn source_of(snapshot: &csnap::Snapshot) -> &str {
    let volume = snapshot.target.volume.as_str();
    volume.rsplit_once(".deleted-").map_or(volume, |(before, _)| before)
}

pub(crate) fn id_of(snapshot: &csnap::Snapshot) -> String {
    format!("{}@{}", source_of(snapshot), snapshot.target.snapshot.as_ref().expect("it is a snapshot"))
}

pub(crate) fn describe(snapshot: &csnap::Snapshot) -> Snapshot {
    Snapshot {
        snapshot_id: id_of(snapshot),
        source_volume_id: source_of(snapshot).to_owned(),
        group_snapshot_id: snapshot.labels.get(label::GROUP).cloned().unwrap_or_default(),
        size_bytes: signed(snapshot.size_bytes),
        creation_time: Some(prost_types::Timestamp::from(snapshot.created)),
        ready_to_use: true,
    }
}
