//! Decides what the attach of an exporter that serves only tools may take from other nodes.
//!
//! Invariant: such an attach evicts no owner, and never makes the node of an owner hand the volume over.

use csnap_proto::message::operate::{Refusal, RefusalKind};
use csnap_proto::message::owner::{Access as AccessMode, Need, Owner};
use csnap_proto::message::volume::{Attach, Identify};
use csnap_proto::{FORCE, Name, SHARED, VolumeId};

use super::Access;
use crate::core::{Canary, Outcome, Turn};

/// The first [`Attach::Tool`] of a session.
#[derive(Clone, Copy, Debug)]
pub(super) struct ToolAttach {
    volume: VolumeId,
    access: AccessMode,
    need: Need,
}

impl Access {
    pub(super) fn tool_attach(&self, turn: &Turn, identify: &Identify) -> Option<ToolAttach> {
        let Attach::Tool { volume, access, need } = identify.attach else { return None };
        let is_new = identify.cached_epoch.is_none() && turn.state().session(identify.session).is_none();
        is_new.then_some(ToolAttach { volume, access, need })
    }

    /// Refuses a tool on `node` if a guest on another node owns the volume. Otherwise begins to fence the lost holders that it may.
    pub(super) fn make_way_for_tool(
        &mut self,
        turn: &mut Turn,
        tool: ToolAttach,
        node: &Name,
    ) -> Outcome<()> {
        let ToolAttach { volume, access, need } = tool;
        let objects = |owner: &&Owner| {
            owner.node != *node && (owner.access, access) != (AccessMode::Multi, AccessMode::Multi)
        };
        if turn.breaks(Canary::FenceForReadingTool) {
            self.take_from_lost_nodes(turn, volume, node);
        }
        if let Some(owner) = self.ownership(turn, (volume, None)).owners.iter().find(objects)
            && !turn.breaks(Canary::HandOverToTool)
        {
            return Err(self.owned_elsewhere(turn, tool, owner));
        }
        if self
            .lost_holders(turn, volume)
            .iter()
            .all(|lost| lost == node || self.may_fence_for(turn, need, lost))
        {
            self.take_from_lost_nodes(turn, volume, node);
        }
        Ok(())
    }

    /// Tells the exporter, by the kind of a refusal, whether its tool should wait.
    pub(super) fn refusal_for_tool(
        &self,
        turn: &Turn,
        tool: ToolAttach,
        node: &Name,
        refusal: Refusal,
    ) -> Refusal {
        let ToolAttach { volume, access, need } = tool;
        if refusal.kind != RefusalKind::Busy || access == AccessMode::Multi {
            return refusal;
        }
        let is_owned = !self.ownership(turn, (volume, None)).owners.is_empty();
        let holder = turn.state().holder_of(volume).filter(|holder| holder.node != *node && !is_owned);
        let lost = holder.filter(|holder| self.connection_of(holder.id).is_none()).map(|lost| &lost.node);
        let is_fenced_for = |need| lost.is_some_and(|lost| self.may_fence_for(turn, need, lost));
        match need {
            Need::Handshake if is_fenced_for(Need::Write) => {
                Refusal { kind: RefusalKind::TimedOut, ..refusal }
            }
            Need::Handshake => refusal,
            _ if access == AccessMode::Movable || is_fenced_for(need) => refusal,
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
    fn may_fence_for(&self, turn: &Turn, need: Need, lost: &Name) -> bool {
        match need {
            Need::Handshake => false,
            Need::Read => turn.capabilities().fence && self.disks_owned_on(turn, lost).is_empty(),
            Need::Write => turn.capabilities().fence || self.lost_nodes.can_power_off(lost),
        }
    }

    fn owned_elsewhere(
        &self,
        turn: &Turn,
        ToolAttach { volume, access, need }: ToolAttach,
        owner: &Owner,
    ) -> Refusal {
        let name =
            self.name_of_disk(turn, (volume, None)).map(|target| target.to_string()).unwrap_or_default();
        let shared = if access == AccessMode::Movable { SHARED } else { "" };
        let reason = format!(
            "{name} belongs to {owner}; read it on that node, or read a snapshot; if that node is lost, the export name {name}{shared}{FORCE} takes the volume from the guest"
        );
        // The guest may have just exited, so a handshake can be tried again.
        Refusal::new(if need == Need::Handshake { RefusalKind::Busy } else { RefusalKind::Invalid }, reason)
    }
}
