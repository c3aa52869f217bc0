//! Checks that a disk never changes behind its guest, and that no guest is stopped without a cause.
//!
//! A guest may see only these changes by others: an order that says to override it, and the writes of the guest that it is the destination
//! of, until its own first write.

use std::collections::BTreeSet;

use csnap_proto::message::owner::{Access, Owner};
use csnap_proto::{InstanceId, VolumeId};

use super::guest::Guest;
use super::world::World;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Change {
    /// By the guest of this number.
    Guest(u64),
    Tool {
        is_forced: bool,
        node: usize,
    },
    Rollback {
        is_forced: bool,
    },
}

/// What a request without consent must leave to the guests of other nodes.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct Holdings {
    owners: Vec<Owner>,
    /// The nodes that both own the volume and have it attached.
    holders: Vec<usize>,
    fenced: BTreeSet<InstanceId>,
}

impl World {
    pub(super) fn judge_read(&mut self, index: usize) {
        let guest = &mut self.guests[index];
        guest.has_read = true;
        if let Some(other) = &guest.changed_by {
            self.violation = Some(format!("{:?} reads a disk that was changed by {other}", guest.key));
        }
    }

    pub(super) fn judge_refusal(&mut self, index: usize, why: &str) {
        self.reached.insert("refused as stale");
        if !self.guests[index].may_be_refused {
            self.violation = Some(format!("a guest lost its disk without a cause: {why}"));
        }
    }

    pub(super) fn judge_change(&mut self, volume: VolumeId, change: Change) {
        let writer = self.guests.iter().position(|guest| change == Change::Guest(guest.number));
        for index in (0..self.guests.len()).filter(|index| Some(*index) != writer) {
            let (guest, writer) = (&self.guests[index], writer.map(|writer| &self.guests[writer]));
            if guest.volume != volume {
                continue;
            }
            let is_excused = match change {
                Change::Guest(_) => {
                    self.is_owner(guest) && writer.is_some_and(|writer| self.may_see_writes_of(guest, writer))
                }
                // A forced tool keeps its permit for as long as the volume stays attached.
                Change::Tool { is_forced, node } => {
                    is_forced && (node == guest.node || guest.access == Access::Movable)
                }
                Change::Rollback { is_forced } => is_forced && self.is_owner(guest),
            };
            let is_superseded = writer.is_some_and(|writer| {
                [guest.access, writer.access] == [Access::Movable; 2]
                    && (guest.began < writer.began || guest.has_written)
            });
            let is_early = writer.is_some_and(|writer| guest.number < writer.number) && !guest.has_read;
            self.reached.extend((is_early && self.is_owner(guest)).then_some("started before its source"));
            // The server takes a remote writer without a connection for the source of a migration.
            let is_overtaken = guest.is_remote() && guest.has_written;
            let is_local = writer.is_some_and(|writer| writer.node == guest.node);
            self.reached.extend(is_superseded.then_some(if is_local {
                "migrated within its node"
            } else {
                "migrated"
            }));
            self.reached.extend((is_excused && writer.is_none()).then_some("overridden"));
            let guest = &mut self.guests[index];
            guest.may_be_refused |= is_superseded || is_overtaken;
            if guest.has_read && !is_excused {
                guest.changed_by.get_or_insert_with(|| format!("{change:?}"));
            }
        }
        if let Some(writer) = writer {
            self.guests[writer].has_written = true;
        }
    }

    fn may_see_writes_of(&self, guest: &Guest, writer: &Guest) -> bool {
        if [guest.access, writer.access] != [Access::Movable; 2] || guest.key == writer.key {
            return false;
        }
        let is_source = writer.began < guest.began && !guest.started_beside_absent.contains(&writer.key.0);
        !guest.has_written && is_source
    }

    fn is_owner(&self, guest: &Guest) -> bool {
        self.owners_of(guest.volume).iter().any(|owner| owner.consumer == guest.key.0)
    }

    /// `asker` is the node of a tool, which may have its own dead exporter fenced.
    pub(super) fn holdings(&self, volume: VolumeId, asker: Option<usize>) -> Holdings {
        let is_other = |owner: &&Owner| asker.is_none_or(|asker| owner.node != self.nodes[asker].name);
        let owners = Vec::from_iter(self.owners_of(volume).iter().filter(is_other).cloned());
        let mut holders = Vec::new();
        let mut fenced = BTreeSet::new();
        for (index, node) in self.nodes.iter().enumerate() {
            if owners.iter().any(|owner| owner.node == node.name) {
                holders.extend(node.attached.contains_key(&volume).then_some(index));
                fenced.extend(node.exporter.iter().chain(&node.dead).filter(|run| self.fenced.contains(run)));
            }
        }
        // A tool beside a local guest may bring the volume to that guest's node.
        if owners.len() < self.owners_of(volume).len() {
            return Holdings { owners: Vec::new(), holders: Vec::new(), fenced: BTreeSet::new() };
        }
        Holdings { owners, holders, fenced }
    }

    pub(super) fn judge_untouched(
        &mut self,
        volume: VolumeId,
        asker: Option<usize>,
        before: &Holdings,
        what: &str,
    ) {
        let after = self.holdings(volume, asker);
        if after != *before {
            self.violation = Some(format!("{what} has taken from a guest: {before:?} became {after:?}"));
        }
    }
}
