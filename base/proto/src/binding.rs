//! What a node remembers of one guest's disk, and the exporter's decisions about it. Not part of the API.
//!
//! A guest reconnects by export name, perhaps hours after its exporter has died. Its binding turns that name into the disk that it had,
//! and carries the generation by which the [server](crate::message::owner) decides whether it may go on.
//!
//! Invariants: a binding never changes its disk. A void binding stays void. An owner id that was given up is never used again, so a
//! late release cannot end a later ownership.

use std::collections::BTreeSet;
use std::time::Duration;

use serde::{Deserialize, Serialize};

use crate::message::label::ObjectId;
use crate::message::owner::{Access, Consumer, Owner, OwnerRequest};
use crate::{Generation, GuestId};

/// How long a guest that has dropped its connection stays an owner if its node cannot see whether it runs. A movable one stays without a
/// limit.
pub const UNSEEN_GUEST_TIMEOUT: Duration = Duration::from_secs(60);

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Binding {
    pub disk: ObjectId,
    pub owner: Owner,
    /// `None` until a server has recorded the owner.
    generation: Option<Generation>,
    standing: Standing,
    #[serde(default)]
    pub connections: Connections,
}

/// What tells whether a guest that closes one connection has another, which is broken and will return. QEMU has a connection for each
/// block node, and keeps a broken one until that node's next request.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Connections {
    /// The most that the guest has had at once, less those that it has ended.
    count: usize,
    /// The inodes of a local guest's own ends of its sockets, as far as they may be open.
    pub sockets: BTreeSet<u32>,
    /// One broke, and none has written since. Over TCP, a later client may then be a tool that uses the guest's id.
    is_in_doubt: bool,
    /// The guest's end of the last one went away. Otherwise nothing suggests that a guest without a connection has stopped.
    #[serde(default)]
    was_dropped: bool,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Standing {
    /// The node keeps the disk for the guest.
    Active,
    /// Others may take the disk. The guest can return if nobody did.
    Lapsed,
    /// The guest must never have the disk again.
    Void(Void),
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, thiserror::Error)]
pub enum Void {
    #[error("was changed or deleted while its guest was away")]
    Changed,
    #[error("lost unflushed writes")]
    LostWrites,
    #[error("may have lost unflushed writes when this node rebooted")]
    Rebooted,
    #[error("is in a pool that was recovered or replaced")]
    OtherPool,
}

/// How a guest's connection ended.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Parting {
    /// The guest closed the disk in good order.
    Closed,
    /// The guest's end of the socket went away.
    Dropped,
    /// The exporter ended the connection.
    #[default]
    Interrupted,
}

impl Binding {
    #[must_use]
    pub fn new(disk: ObjectId, owner: Owner) -> Self {
        Self {
            disk,
            owner,
            generation: None,
            standing: Standing::Active,
            connections: Connections::default(),
        }
    }

    #[must_use]
    pub fn standing(&self) -> &Standing {
        &self.standing
    }

    #[must_use]
    pub fn is_active(&self) -> bool {
        self.standing == Standing::Active
    }

    /// The id that an attach for this guest must present to the server.
    #[must_use]
    pub fn recorded_id(&self) -> Option<GuestId> {
        self.generation.map(|_| self.owner.id)
    }

    /// The guest connects again.
    pub fn on_return(&mut self) -> Result<(), Void> {
        if let Standing::Void(why) = self.standing {
            return Err(why);
        }
        self.standing = Standing::Active;
        Ok(())
    }

    /// The guest has `count` connections now. One that an earlier exporter handed over is not new.
    pub fn on_connected(&mut self, count: usize, is_new: bool) {
        self.connections.is_in_doubt |= is_new && count <= self.connections.count;
        self.connections.count = self.connections.count.max(count);
        (self.owner.is_away, self.connections.was_dropped) = (false, false);
    }

    /// One of the guest's connections has sent a write.
    pub fn on_written(&mut self) {
        (self.connections.is_in_doubt, self.owner.has_written, self.owner.is_waiting) = (false, true, false);
    }

    #[must_use]
    pub fn request(&self) -> OwnerRequest {
        OwnerRequest::Own { disk: self.disk, owner: self.owner.clone(), generation: self.generation }
    }

    /// A server had the owner `id` on record at this generation.
    pub fn on_owned(&mut self, id: GuestId, generation: Generation) {
        if id == self.owner.id {
            self.generation = self.generation.max(Some(generation));
        }
    }

    pub fn void(&mut self, why: Void) {
        if !matches!(self.standing, Standing::Void(_)) {
            self.standing = Standing::Void(why);
        }
    }

    pub fn lapse(&mut self) {
        if self.is_active() {
            (self.standing, self.owner.id) = (Standing::Lapsed, GuestId(self.owner.id.0.wrapping_add(1)));
        }
    }

    /// A connection has ended. Returns whether the binding is still needed.
    #[must_use]
    pub fn on_parting(&mut self, parting: Parting, is_last: bool) -> bool {
        if parting == Parting::Interrupted {
            return true;
        }
        let Connections { count, sockets, is_in_doubt, was_dropped } = &mut self.connections;
        *was_dropped = parting == Parting::Dropped;
        *count = count.saturating_sub(1);
        *is_in_doubt |= parting == Parting::Dropped;
        let has_others = *count > 0 || !sockets.is_empty();
        match (parting, &self.owner.consumer) {
            _ if !is_last => {}
            (_, Consumer::Process { .. }) if has_others => {}
            (_, Consumer::Named(_) | Consumer::Anonymous) if has_others || *is_in_doubt => {
                match self.owner.access {
                    Access::Movable => self.owner.is_away = true,
                    // A broken connection does not show that the guest has stopped.
                    _ if parting == Parting::Dropped => {}
                    _ => self.lapse(),
                }
            }
            (Parting::Closed, _) => return false,
            // The kernel also drops the socket of a device that stays mounted.
            (_, Consumer::Device(_)) => {}
            _ => self.lapse(),
        }
        true
    }

    /// The node has rebooted under a remote guest. `was_durable` says that all its answered writes were durable.
    pub fn on_reboot(&mut self, was_durable: bool) {
        if self.is_active() && self.disk.1.is_none() && !was_durable {
            self.void(Void::Rebooted);
        }
    }

    /// The guest has had no connection for `absent`. `is_running` is `None` if the node cannot tell. Returns whether the binding is
    /// still needed.
    #[must_use]
    pub fn on_absence(&mut self, absent: Duration, is_running: Option<bool>) -> bool {
        if is_running.is_none() {
            let access = self.owner.access;
            self.owner.is_away = matches!(access, Access::Movable | Access::Exclusive);
            let stays =
                access == Access::Movable || access == Access::Exclusive && !self.connections.was_dropped;
            if !stays && absent >= UNSEEN_GUEST_TIMEOUT {
                self.lapse();
            }
        }
        is_running != Some(false)
    }

    /// What to tell a server that lists `owner` for this node, given the node's binding with that id.
    #[must_use]
    pub fn release(binding: Option<&Self>, disk: ObjectId, owner: GuestId) -> Option<OwnerRequest> {
        let lost_writes =
            matches!(binding.map(Self::standing), Some(Standing::Void(Void::LostWrites | Void::Rebooted)));
        (!binding.is_some_and(Self::is_active)).then_some(OwnerRequest::Release { disk, owner, lost_writes })
    }
}
