//! The replicas of a pool, by the names of their nodes.

use core::net::SocketAddr;
use std::collections::BTreeMap;

use csnap_proto::Name;
use csnap_storage::replicated::protocol::REPLICAS_MAX;
use serde::{Deserialize, Serialize};

use crate::ReplicaId;

/// One node's place in the group.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Member {
    /// Where its store listens.
    pub address: SocketAddr,
    /// Its disk. `None` until its store has been heard from.
    pub id: Option<ReplicaId>,
    /// It got a complete copy, and since then votes and counts for the majority.
    pub is_voter: bool,
}

/// Each adds or removes at most one voter, as Raft requires.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[allow(missing_docs, reason = "the node, and its store's disk and address")]
pub enum GroupChange {
    Add {
        node: Name,
        address: SocketAddr,
    },
    /// The node has this disk and this address now. A new disk does not vote.
    Update {
        node: Name,
        id: ReplicaId,
        address: SocketAddr,
    },
    Promote {
        id: ReplicaId,
    },
    Remove {
        node: Name,
    },
    /// Only a group with a witness uses this, because release 0.4 cannot read it.
    Demote {
        id: ReplicaId,
    },
}

/// See the module.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Members(pub BTreeMap<Name, Member>);

impl Members {
    /// Those that have a disk, and whether each votes.
    pub fn ids(&self) -> impl Iterator<Item = (ReplicaId, bool)> {
        self.0.values().filter_map(|member| Some((member.id?, member.is_voter)))
    }

    /// Those that vote.
    pub fn voters(&self) -> impl Iterator<Item = ReplicaId> {
        self.ids().filter_map(|(id, is_voter)| is_voter.then_some(id))
    }

    /// The member with this disk.
    #[must_use]
    pub fn with_id(&self, id: ReplicaId) -> Option<(&Name, &Member)> {
        self.0.iter().find(|(_, member)| member.id == Some(id))
    }

    /// Whether Raft can run with them.
    #[must_use]
    pub fn are_valid(&self) -> bool {
        let is_unique = |id| id != 0 && self.ids().filter(|(other, _)| *other == id).count() == 1;
        self.0.len() <= REPLICAS_MAX
            && self.voters().next().is_some()
            && self.ids().all(|(id, _)| is_unique(id))
    }

    /// The members after a change.
    ///
    /// # Errors
    /// One line for people.
    pub fn changed(&self, change: &GroupChange) -> Result<Self, String> {
        let (mut after, unknown) =
            (self.clone(), |node| format!("{node} has no replica; see csnap store show"));
        match change {
            GroupChange::Add { node, address } => {
                if let Some((other, member)) =
                    self.0.iter().find(|(other, member)| *other == node || member.address == *address)
                {
                    return Err(format!("{other} already has a replica, at {}", member.address));
                }
                after.0.insert(node.clone(), Member { address: *address, id: None, is_voter: false });
            }
            GroupChange::Update { node, id, address } => {
                let member = after.0.get_mut(node).ok_or_else(|| unknown(node))?;
                *member = Member {
                    address: *address,
                    id: Some(*id),
                    is_voter: member.is_voter && member.id == Some(*id),
                };
            }
            GroupChange::Promote { id } => {
                after.0.values_mut().for_each(|member| member.is_voter |= member.id == Some(*id));
            }
            GroupChange::Demote { id } => {
                after.0.values_mut().for_each(|member| member.is_voter &= member.id != Some(*id));
            }
            GroupChange::Remove { node } => _ = after.0.remove(node).ok_or_else(|| unknown(node))?,
        }
        match change {
            _ if after.are_valid() => Ok(after),
            GroupChange::Remove { node } => Err(format!("{node} has the last complete replica")),
            _ => Err(format!("a pool has at most {REPLICAS_MAX} replicas, each on a disk of its own")),
        }
    }
}
