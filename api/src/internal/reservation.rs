//! Reserves a volume for the node that has it as an exclusive kernel device, in a pool that records no owners.
//!
//! An attachment ends when its exporter crashes, but the device and its mounted file system stay. Another node could mount the volume in
//! that gap, and the first would later write from its stale cache. So the volume has a label with the node's name.
//!
//! Invariant: the kernel gets a connection only after its node has read its own name there while that connection held the volume.

use csnap_proto::message::label::RESERVATION;
use csnap_proto::message::policy::PolicyRequest;
use csnap_proto::{Feature, Name, VolumeId};

use crate::cluster::Cluster;
use crate::error::{Code, Result, fail};
use crate::label;
use crate::status::ServerState;
use crate::volume::Volume;

/// One node's view of the reservations.
#[derive(Clone, Debug)]
pub struct Reservations {
    pub cluster: Cluster,
    pub node: Name,
}

impl Volume {
    /// The node that has the volume as an [exclusive device](Cluster::attach_device), also while its exporter is down.
    #[must_use]
    pub fn reserved_for(&self) -> Option<&str> {
        let device = self.owners.iter().find(|owner| owner.is_device() && owner.is_exclusive());
        device.map(|device| device.node().as_str()).or(self.labels.get(RESERVATION).map(String::as_str))
    }
}

impl Cluster {
    /// Refuses a volume that a live node has as a device, although its exporter does not hold the volume at the moment.
    #[doc(hidden)]
    pub async fn check_unreserved(&self, name: &Name) -> Result<()> {
        let volume = match self.volume(name).await {
            Err(error) if error.code() == Code::NotFound => return Ok(()),
            volume => volume?,
        };
        match volume.labels.get(RESERVATION) {
            Some(node) if !volume.writers().any(|writer| writer.is_present) => {
                self.check_is_down(node, name).await
            }
            _ => Ok(()),
        }
    }

    async fn check_is_down(&self, holder: &str, volume: &Name) -> Result<()> {
        let status = self.node_status().await?;
        let is_up = status.nodes.iter().any(|node| node.name.as_str() == holder && node.agent.is_some());
        // An agent that has lost lockd knows nothing of the other nodes.
        if is_up || status.server.state != ServerState::Serving {
            fail!(
                Busy,
                "{volume} is a kernel device on node {holder}; detach it there, or start csnap-devices there"
            );
        }
        Ok(())
    }
}

impl Reservations {
    /// To be called for a new writable device, while its connection holds the volume. Ends the reservation of a node that is down.
    /// Returns whether the volume is now reserved for this node.
    pub async fn admit(&self, id: VolumeId, name: &Name, is_exclusive: bool) -> Result<bool> {
        let features = self.cluster.session().await?.pool_toml().await?.features;
        let is_exclusive = is_exclusive && !features.has(Feature::Owners);
        if !features.has(Feature::ExtendedPolicies) {
            return Ok(false);
        }
        let holder = self.holder(id).await?;
        if let Some(other) = holder.as_deref().filter(|holder| *holder != self.node.as_str()) {
            self.cluster.check_is_down(other, name).await?;
        }
        let wanted = is_exclusive.then(|| self.node.to_string());
        if holder != wanted && self.swap(id, holder, wanted.clone()).await? != wanted {
            fail!(Busy, "another node is attaching {name}; try again");
        }
        Ok(is_exclusive)
    }

    pub async fn is_ours(&self, id: VolumeId) -> Result<bool> {
        Ok(self.holder(id).await?.as_deref() == Some(self.node.as_str()))
    }

    /// Leaves the reservation of another node alone.
    pub async fn release(&self, id: VolumeId) -> Result<()> {
        self.swap(id, Some(self.node.to_string()), None).await.map(drop)
    }

    async fn holder(&self, id: VolumeId) -> Result<Option<String>> {
        self.ask(PolicyRequest::Label { of: (id, None), changes: Vec::new(), only_if: None }).await
    }

    async fn swap(&self, id: VolumeId, old: Option<String>, new: Option<String>) -> Result<Option<String>> {
        let (changes, only_if) = (vec![(RESERVATION.to_owned(), new)], Some((RESERVATION.to_owned(), old)));
        self.ask(PolicyRequest::Label { of: (id, None), changes, only_if }).await
    }

    /// Returns the holder after the request.
    async fn ask(&self, request: PolicyRequest) -> Result<Option<String>> {
        let mut session = self.cluster.session().await?;
        let labels = label::ask(&mut session, request).await;
        Ok(session.finish(labels).await?.remove(RESERVATION))
    }
}
