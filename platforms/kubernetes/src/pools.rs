//! Sends each call to its pool.
//!
//! The id of a volume or snapshot in a further pool begins with `POOL/`. That prefix is taken off here, and put on the ids of the
//! answer. So the other modules know only one pool.

use crate::csi::volume_content_source::Type as Source;
use crate::csi::*;
use crate::driver::Driver;
use crate::error::{Result, fail};

/// The parameter of a storage class.
const PARAMETER: &str = "pool";
const FIRST: &str = "default";

/// A request or an answer.
pub(crate) trait Message {
    fn ids(&mut self) -> Vec<&mut String> {
        Vec::new()
    }

    /// Removes the storage class's choice of the pool, and returns it.
    fn take_pool(&mut self) -> Option<String> {
        None
    }
}

impl Driver {
    /// The driver for the pool that a request is about.
    pub(crate) fn route(&self, request: &mut impl Message) -> Result<Self> {
        let mut pools = Vec::from_iter(request.take_pool());
        for id in request.ids().into_iter().filter(|id| !id.is_empty()) {
            // Whatever else has a slash is the id of nothing.
            let prefix = id.split_once('/').filter(|(pool, _)| is_name(pool));
            let (pool, rest) = prefix.unwrap_or((FIRST, id));
            pools.push(pool.to_owned());
            *id = rest.to_owned();
        }
        pools.dedup();
        match &pools[..] {
            [] => Ok(self.clone()),
            [pool] if pool == FIRST => Ok(self.in_pool(self.cluster.clone(), String::new())),
            [pool] => match self.cluster.pool(pool) {
                Ok(cluster) => Ok(self.in_pool(cluster, format!("{pool}/"))),
                // This host may not have heard of the pool yet, so a delete must not count as done.
                Err(error) => fail!(Unavailable, "{error}"),
            },
            [one, other, ..] => fail!(
                InvalidArgument,
                "a clone, a restore and a group snapshot stay within one pool, but this request has {one} and {other}"
            ),
        }
    }

    /// One driver for each pool, unless the request has named a pool.
    pub(crate) fn for_lists(&self) -> Vec<Self> {
        let further = self.cluster.pools().into_iter().skip(1).filter(|_| self.prefix.is_none());
        let further = further.map(|pool| self.in_pool(pool.clone(), format!("{}/", pool.pool_name())));
        [self.clone()].into_iter().chain(further).collect()
    }

    pub(crate) fn qualified<T: Message>(&self, mut answer: T) -> T {
        for id in answer.ids().into_iter().filter(|id| !id.is_empty()) {
            id.insert_str(0, self.prefix.as_deref().unwrap_or_default());
        }
        answer
    }
}

fn is_name(text: &str) -> bool {
    text.parse::<csnap_admin::PoolName>().is_ok()
}

impl<T: Message> Message for Option<T> {
    fn ids(&mut self) -> Vec<&mut String> {
        self.iter_mut().flat_map(T::ids).collect()
    }
}

impl<T: Message> Message for Vec<T> {
    fn ids(&mut self) -> Vec<&mut String> {
        self.iter_mut().flat_map(T::ids).collect()
    }
}

impl Message for String {
    fn ids(&mut self) -> Vec<&mut String> {
        vec![self]
    }
}

impl Message for VolumeContentSource {
    fn ids(&mut self) -> Vec<&mut String> {
        match &mut self.r#type {
            Some(Source::Snapshot(source)) => source.snapshot_id.ids(),
            Some(Source::Volume(source)) => source.volume_id.ids(),
            None => Vec::new(),
        }
    }
}

impl Message for CreateVolumeRequest {
    fn ids(&mut self) -> Vec<&mut String> {
        self.volume_content_source.ids()
    }

    fn take_pool(&mut self) -> Option<String> {
        Some(self.parameters.remove(PARAMETER).map_or(FIRST.to_owned(), |pool| pool.trim().to_owned()))
    }
}

impl Message for GetCapacityRequest {
    fn take_pool(&mut self) -> Option<String> {
        self.parameters.remove(PARAMETER).map(|pool| pool.trim().to_owned())
    }
}

/// Names the fields of each message that hold ids.
macro_rules! ids {
    ($($message:ty { $($field:ident),* })*) => {
        $(impl Message for $message {
            fn ids(&mut self) -> Vec<&mut String> {
                std::iter::empty()$(.chain(self.$field.ids()))*.collect()
            }
        })*
    };
}

// The entries of a list are qualified before it is cut into pages.
ids! {
    Volume { volume_id, content_source }
    Snapshot { snapshot_id, source_volume_id, group_snapshot_id }
    VolumeGroupSnapshot { group_snapshot_id, snapshots }

    Empty {} Capabilities {}
    GetPluginInfoResponse {} GetPluginCapabilitiesResponse {} ProbeResponse {} NodeGetInfoResponse {}

    CreateVolumeResponse { volume }
    DeleteVolumeRequest { volume_id }
    ControllerExpandVolumeRequest { volume_id } ControllerExpandVolumeResponse {}
    ControllerGetVolumeRequest { volume_id } ControllerGetVolumeResponse { volume }
    ValidateVolumeCapabilitiesRequest { volume_id } ValidateVolumeCapabilitiesResponse {}
    ListVolumesRequest {} ListVolumesResponse {}
    GetCapacityResponse {}
    CreateSnapshotRequest { source_volume_id } CreateSnapshotResponse { snapshot }
    DeleteSnapshotRequest { snapshot_id }
    ListSnapshotsRequest { snapshot_id, source_volume_id } ListSnapshotsResponse {}

    CreateVolumeGroupSnapshotRequest { source_volume_ids }
    GroupSnapshotRequest { group_snapshot_id, snapshot_ids } GroupSnapshotResponse { group_snapshot }

    NodeStageVolumeRequest { volume_id } NodeUnstageVolumeRequest { volume_id }
    NodePublishVolumeRequest { volume_id } NodeUnpublishVolumeRequest { volume_id }
    NodeExpandVolumeRequest { volume_id } NodeExpandVolumeResponse {}
    NodeGetVolumeStatsRequest { volume_id } NodeGetVolumeStatsResponse {}
    NodeGetVolumeHealthRequest { volume_id } VolumeHealthResponse { volume_health } VolumeHealth { volume_id }
}
