//! Who gets one of a lockspace's places for sessions: whatever others open, an agent that comes back finds one.
//!
//! Decided here, by who asks, before a command is made of it: the table is the same on every replica, and knows names but no
//! roles. It has the last word where all places are taken.

use csnap_proto::limits::{LOCKD_SESSIONS_KEPT, LOCKD_SESSIONS_MAX, LOCKD_SESSIONS_PER_NAME_MAX};
use csnap_proto::{Name, Role, SessionId};

use super::Lockd;
use crate::core::connection::ConnectionId;
use crate::core::spaces::{Command, SpaceId};
use crate::core::table;

impl Lockd {
    /// Why whoever is there may not open a session under this name, if so.
    pub(super) fn has_no_place(
        &self,
        id: ConnectionId,
        space: SpaceId,
        session: SessionId,
        node: &Name,
    ) -> Option<String> {
        let (role, table) = (self.connections.caller(id)?.role, self.spaces.table(space)?);
        let (kept, whom) = match role {
            Role::Node | Role::Lockd => return None,
            Role::Operator => (LOCKD_SESSIONS_KEPT, "nodes"),
            Role::Client | Role::LocalUser => (2 * LOCKD_SESSIONS_KEPT, "nodes and operators"),
        };
        // One that is there already is only told so.
        if table.lease_ms(session).is_some() {
            return None;
        }
        let on_its_way = self.proposals.iter().filter_map(|proposal| match &proposal.command {
            Command::In(of, table::Command::Open { node, .. }) if *of == space => Some(node),
            _ => None,
        });
        let (mut all, mut own) = (0, 0);
        for name in table.nodes().chain(on_its_way) {
            (all, own) = (all + 1, own + usize::from(name == node));
        }
        if own >= LOCKD_SESSIONS_PER_NAME_MAX {
            Some(format!("{node} has {own} sessions with lockd, the limit for one name; close some"))
        } else if all >= LOCKD_SESSIONS_MAX - kept {
            Some(format!("lockd has {all} sessions and reserves the last {kept} for {whom}; close some"))
        } else if !self.spaces.has_room_for(kept + 1) {
            Some(format!(
                "the lockd group is nearly full and reserves its remaining sessions for {whom}; close some"
            ))
        } else {
            None
        }
    }
}
