//! Kernel devices that this node's device service keeps connected.

use csnap_admin::devices::{self, Request};
use csnap_proto::Target;

use crate::cluster::Cluster;
use crate::error::Result;
use crate::node::Sharing;

pub use csnap_admin::devices::Device;

/// These methods need root, and the service `csnap-devices`, which every installed node runs. A device outlives this process.
impl Cluster {
    /// Connects a free device, or returns the one that the volume has on this node, once that has the volume's current size.
    ///
    /// Without an exporter the device's requests wait. No other node gets a device for an [exclusive](Sharing::Exclusive) one meanwhile,
    /// unless this node is down. After that, this device only returns errors.
    pub async fn attach_device(&self, target: &Target, sharing: Sharing) -> Result<Device> {
        let block_bytes = self.sector_bytes(target).await?;
        let request =
            Request::Attach { target: target.clone(), sharing, path: None, block_bytes, connections: 1 };
        Ok(devices::ask(self.dir(), &request).await?)
    }

    /// Disconnects a device. Fails with [`Code::Busy`](crate::Code::Busy) while it is mounted or open.
    pub async fn detach_device(&self, device: &Device) -> Result<()> {
        let request = Request::Detach { path: device.path.clone(), target: device.target.clone() };
        Ok(devices::ask(self.dir(), &request).await?)
    }

    /// The devices that the service keeps. Answers also while the cluster is down.
    pub async fn devices(&self) -> Result<Vec<Device>> {
        Ok(devices::ask(self.dir(), &Request::List).await?)
    }
}
