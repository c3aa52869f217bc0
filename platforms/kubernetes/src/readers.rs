//! Mounts a file system read-only on many nodes.
//!
//! Each node mounts a snapshot of its own, its *view*. So the nodes read at the same time, and nothing changes under their caches.

use std::path::Path;

use csnap::{Name, Sharing, Target};

use crate::driver::{Driver, live};
use crate::error::Result;
use crate::mounts;
use crate::request::Access;

const PURPOSE: &str = "view-";

pub(crate) fn is_view(snapshot: &Name) -> bool {
    snapshot.as_str().strip_prefix("csi-").is_some_and(|purpose| purpose.starts_with(PURPOSE))
}

impl Driver {
    fn purpose(&self) -> String {
        format!("{PURPOSE}{}", &blake3::hash(self.node_id.as_bytes()).to_hex()[..16])
    }

    pub(crate) fn view_of(&self, name: &Name) -> Target {
        let snapshot = Name::new(format!("csi-{}", self.purpose())).expect("digits and letters");
        Target { volume: name.clone(), snapshot: Some(snapshot) }
    }

    /// A file system that was not unmounted cannot be mounted from a snapshot. So one node replays its journal in the volume first.
    pub(crate) async fn stage_view(&self, name: &Name, access: &Access, staging: &Path) -> Result<()> {
        match self.device_of(name).await? {
            Some(device) if device.target.snapshot.is_some() && mounts::at(staging)?.is_some() => {
                return self.stage(&device, access, staging).await;
            }
            // An interrupted call has left it.
            Some(device) => self.unstage(&device, staging).await?,
            None => {}
        }
        if self.mount_new_view(name, access, staging).await.is_ok() {
            return Ok(());
        }
        let volume = self.attach(&live(name), Sharing::Exclusive).await?;
        self.stage_or_detach(&volume, access, staging).await?;
        self.unstage(&volume, staging).await?;
        self.mount_new_view(name, access, staging).await
    }

    async fn mount_new_view(&self, name: &Name, access: &Access, staging: &Path) -> Result<()> {
        let view = self.take_temporary(name, &self.purpose()).await?.target;
        // A full pool must not drop it.
        self.cluster.set_snapshot_priority(&view, i8::MAX).await?;
        let device = self.attach(&view, Sharing::Exclusive).await?;
        self.stage_or_detach(&device, access, staging).await
    }
}
