//! The guests that volumes belong to.

use std::collections::BTreeMap;

use anyhow::Context;
use csnap_admin::agents;
use csnap_proto::message::operate::{OperatorReply, OperatorRequest};
use csnap_proto::message::owner::{self, Access, Consumer, GuestLoss, OwnedDisk, OwnerReply, OwnerRequest};
use csnap_proto::{Name, VolumeId};
use tokio::time::timeout;

use crate::cluster::Cluster;
use crate::consent::Loss;
use crate::error::{Result, fail, unless_missing};
use crate::session::{Session, unexpected};

/// A guest that a volume belongs to, whether or not it is connected at the moment. It is displayed with its program, pid and node.
#[derive(Clone, Debug, PartialEq, Eq, derive_more::Display)]
pub struct Owner(owner::Owner);

impl Owner {
    /// The node whose exporter serves the guest.
    #[must_use]
    pub fn node(&self) -> &Name {
        &self.0.node
    }

    /// The name of the guest's program, if the guest is a process on that node.
    #[must_use]
    pub fn program(&self) -> Option<&str> {
        self.pid().and(Some(&*self.0.program)).filter(|program| !program.is_empty())
    }

    /// The guest's process on that node.
    #[must_use]
    pub fn pid(&self) -> Option<u32> {
        if let Consumer::Process { pid, .. } = self.0.consumer { Some(pid) } else { None }
    }

    /// The id of `+guest=ID` in the guest's export name.
    #[must_use]
    pub fn id(&self) -> Option<&Name> {
        if let Consumer::Named(id) = &self.0.consumer { Some(id) } else { None }
    }

    /// Whether the guest is a kernel device that `csnap attach` has connected.
    #[must_use]
    pub fn is_device(&self) -> bool {
        matches!(self.0.consumer, Consumer::Device(_))
    }

    #[doc(hidden)]
    #[must_use]
    pub fn is_device_with(&self, nonce: u64) -> bool {
        self.0.consumer == Consumer::Device(nonce)
    }

    pub(crate) fn is_exclusive(&self) -> bool {
        self.0.access == Access::Exclusive
    }
}

pub(crate) fn loss(GuestLoss { disk, guest, is_stopped }: GuestLoss) -> Loss {
    match is_stopped {
        true => Loss::GuestStopped { disk, guest: guest.to_string() },
        false => Loss::GuestOverridden { volume: disk.volume, guest: guest.to_string() },
    }
}

/// The owners of one volume or of all.
pub(crate) async fn list(
    session: &mut Session,
    of: Option<VolumeId>,
) -> anyhow::Result<BTreeMap<VolumeId, Vec<Owner>>> {
    let mut all = BTreeMap::new();
    loop {
        let after = all.last_key_value().map(|(volume, _)| (*volume, None));
        let reply = session.request(OperatorRequest::Owner(OwnerRequest::List { of, after })).await?;
        let OperatorReply::Owner(OwnerReply::Disks(page)) = reply else { return Err(unexpected()) };
        let is_last = page.is_empty() || of.is_some();
        for OwnedDisk { disk, ownership, .. } in page {
            all.insert(disk.0, ownership.owners.into_iter().map(Owner).collect());
        }
        if is_last {
            break;
        }
    }
    Ok(all)
}

impl Cluster {
    /// Has this node give up a volume and its snapshots for the guests that are not connected, and describes those guests. The volume is
    /// free a moment later. A local guest that returns is refused if the volume has changed. A remote one counts as new.
    pub async fn disown(&self, name: &Name) -> Result<Vec<String>> {
        let mut session = self.session().await?;
        let guests = async {
            let volume = unless_missing(session.volume(name).await, true)?.map(|volume| volume.id);
            let asking = csnap_control::exporter::disown(&session.agent, name.clone(), volume);
            let guests = timeout(agents::LAST_RESORT_WITHIN, asking).await.ok().and_then(std::io::Result::ok);
            let guests =
                guests.with_context(|| format!("the exporter of {} does not answer", session.node))?;
            if guests.is_empty() {
                fail!(
                    NotFound,
                    "{name} has no disconnected guest on node {}; see csnap volume show {name}",
                    session.node
                );
            }
            Ok(guests)
        };
        let guests = guests.await;
        session.finish(guests).await
    }
}
