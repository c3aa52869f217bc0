//! Decides what the attach of an exporter that serves only tools may take from other nodes.
//!
//! Invariant: such an attach evicts no owner, and never makes the node of an owner hand the volume over.

use csnap_proto::message::operate::{Refusal, RefusalKind};
use csnap_proto::message::owner::{Access, Need, Owner};
use csnap_proto::message::volume::{Attach, Identify};
use csnap_proto::{FORCE, Name, SHARED, VolumeId};

use crate::core::ServerCore;
use crate::core::canary::Flaw;

/// The first [`Attach::Tool`] of a session.
#[derive(Clone, Copy, Debug)]
pub(in crate::core) struct ToolAttach {
    volume: VolumeId,
    access: Access,
    need: Need,
}

impl ServerCore {
    pub(in crate::core) fn tool_attach(&self, identify: &Identify) -> Option<ToolAttach> {
        let Attach::Tool { volume, access, need } = identify.attach else { return None };
        let is_new = identify.cached_epoch.is_none() && self.state.session(identify.session).is_none();
        is_new.then_some(ToolAttach { volume, access, need })
    }

    /// Refuses a tool on `node` if a guest on another node owns the volume. Otherwise begins to fence the lost holders that it may.
    pub(in crate::core) fn make_way_for_tool(
        &mut self,
        tool: ToolAttach,
        node: &Name,
    ) -> Result<(), Refusal> {
        let ToolAttach { volume, access, need } = tool;
        let objects =
            |owner: &&Owner| owner.node != *node && (owner.access, access) != (Access::Multi, Access::Multi);
        if self.config.broken.has(Flaw::FenceForReadingTool) {
            self.take_from_lost_nodes(volume, node);
        }
        if let Some(owner) = self.ownership((volume, None)).owners.iter().find(objects)
            && !self.config.broken.has(Flaw::HandOverToTool)
        {
            return Err(self.owned_elsewhere(tool, owner));
        }
        if self.lost_holders(volume).iter().all(|lost| lost == node || self.may_fence_for(need, lost)) {
            self.take_from_lost_nodes(volume, node);
        }
        Ok(())
    }

    /// Tells the exporter, by the kind of a refusal, whether its tool should wait.
    pub(in crate::core) fn refusal_for_tool(
        &self,
        tool: ToolAttach,
        node: &Name,
        refusal: Refusal,
    ) -> Refusal {
        let ToolAttach { volume, access, need } = tool;
        if refusal.kind != RefusalKind::Busy || access == Access::Multi {
            return refusal;
        }
        let is_owned = !self.ownership((volume, None)).owners.is_empty();
        let holder = self.state.holder_of(volume).filter(|holder| holder.node != *node && !is_owned);
        let lost =
            holder.filter(|holder| self.connections.of_session(holder.id).is_none()).map(|lost| &lost.node);
        let is_fenced_for = |need| lost.is_some_and(|lost| self.may_fence_for(need, lost));
        match need {
            Need::Handshake if is_fenced_for(Need::Write) => {
                Refusal { kind: RefusalKind::TimedOut, ..refusal }
            }
            Need::Handshake => refusal,
            _ if access == Access::Movable || is_fenced_for(need) => refusal,
            _ if is_fenced_for(Need::Write) => Refusal::new(
                RefusalKind::Invalid,
                format!(
                    "a lost node holds the volume, and a read does not fence that node; to fence it, add {FORCE} to the export name"
                ),
            ),
            _ => Refusal { kind: RefusalKind::Invalid, ..refusal },
        }
    }

    /// A lost holder would block its volume's readers for good, so a read may fence a node if that can stop no guest and no host.
    fn may_fence_for(&self, need: Need, lost: &Name) -> bool {
        match need {
            Need::Handshake => false,
            Need::Read => self.capabilities.fence && self.disks_owned_on(lost).is_empty(),
            Need::Write => self.capabilities.fence || self.lost_nodes.can_power_off(lost),
        }
    }

    fn owned_elsewhere(&self, ToolAttach { volume, access, need }: ToolAttach, owner: &Owner) -> Refusal {
        let name = self.name_of_disk((volume, None)).map(|target| target.to_string()).unwrap_or_default();
        let shared = if access == Access::Movable { SHARED } else { "" };
        let reason = format!(
            "{name} belongs to {owner}; read it on that node, or read a snapshot; if that node is lost, the export name {name}{shared}{FORCE} takes the volume from the guest"
        );
        // The guest may have just exited, so a handshake can be tried again.
        Refusal::new(if need == Need::Handshake { RefusalKind::Busy } else { RefusalKind::Invalid }, reason)
    }
}
