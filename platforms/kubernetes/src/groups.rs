//! Snapshots of several volumes at one instant. They all have the group's id as their name.

use crate::csi::*;
use crate::driver::{Driver, label};
use crate::error::{Result, fail};
use crate::{request, snapshots};

impl Driver {
    pub(crate) async fn create_volume_group_snapshot(
        &self,
        request: CreateVolumeGroupSnapshotRequest,
    ) -> Result<GroupSnapshotResponse> {
        let name = request::new_name(&request.name)?;
        request::check_snapshot_class(request.parameters.keys())?;
        let volumes =
            request.source_volume_ids.iter().map(|id| request::volume_id(id)).collect::<Result<_>>()?;
        let mut labels = request::labels(&request.name, &request.parameters);
        labels.insert(label::GROUP.to_owned(), name.to_string());
        Ok(GroupSnapshotResponse { group_snapshot: describe(&self.take_once(&name, volumes, labels).await?) })
    }

    pub(crate) async fn get_volume_group_snapshot(
        &self,
        request: GroupSnapshotRequest,
    ) -> Result<GroupSnapshotResponse> {
        let (id, expected) = (&request.group_snapshot_id, &request.snapshot_ids);
        match self.members(id, expected).await? {
            members if members.is_empty() => fail!(NotFound, "group snapshot '{id}' does not exist"),
            members if members.len() < expected.len() => {
                fail!(InvalidArgument, "group snapshot {id} has only {} snapshots", members.len())
            }
            members => Ok(GroupSnapshotResponse { group_snapshot: describe(&members) }),
        }
    }

    pub(crate) async fn delete_volume_group_snapshot(&self, request: GroupSnapshotRequest) -> Result<Empty> {
        let _turn = self.begin(&request.group_snapshot_id.parse().ok())?;
        self.delete_all(&self.members(&request.group_snapshot_id, &request.snapshot_ids).await?).await?;
        Ok(Empty {})
    }

    /// Refuses if the caller names members, but not all. It may name more, after an interrupted delete.
    async fn members(&self, id: &str, expected: &[String]) -> Result<Vec<csnap::Snapshot>> {
        request::required("the group snapshot's id", id)?;
        let mut members = self.cluster.snapshots(None).await?;
        members.retain(|snapshot| snapshot.labels.get(label::GROUP).is_some_and(|group| group == id));
        match members
            .iter()
            .map(snapshots::id_of)
            .find(|member| !expected.is_empty() && !expected.contains(member))
        {
            Some(unnamed) => fail!(InvalidArgument, "group snapshot {id} also has {unnamed}"),
            None => Ok(members),
        }
    }
}

fn describe(members: &[csnap::Snapshot]) -> Option<VolumeGroupSnapshot> {
    let snapshots: Vec<_> = members.iter().map(snapshots::describe).collect();
    let Snapshot { group_snapshot_id, creation_time, .. } = snapshots.first()?.clone();
    Some(VolumeGroupSnapshot { group_snapshot_id, snapshots, creation_time, ready_to_use: true })
}
