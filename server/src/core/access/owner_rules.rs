//! Decides what a disk's owners allow. A pure function of the owner record.

use csnap_proto::message::owner::{Access as AccessMode, Owner, Ownership};
use csnap_proto::{Generation, Name};

/// What somebody wants to do with a disk.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Act<'a> {
    /// A guest becomes or stays an owner. One that has had the disk states its generation.
    Own(&'a Owner, Option<Generation>),
    /// A process on this node becomes a writer.
    Attach(&'a Name, AccessMode),
    /// A rollback that keeps the size.
    RollBack,
    /// A delete, a shrink, a receive, a new origin, or a rollback to another size.
    Replace,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Denial<'a> {
    OwnedBy(&'a Owner),
    /// A new guest could be this owner's successor as well as the destination of its migration.
    Away(&'a Owner),
    /// The disk may differ from what this guest last saw.
    Stale,
}

/// `is_served` says that an exporter has the volume attached, or is handing it over.
pub(super) fn admit<'a>(record: &'a Ownership, act: Act, is_served: bool) -> Result<(), Denial<'a>> {
    if let Act::Own(guest, generation) = act {
        // A generation from the future means that the pool was put back from a copy.
        if record.has(guest.id) && generation <= Some(record.generation) {
            return Ok(());
        }
        if generation.is_some_and(|known| known != record.generation) {
            return Err(Denial::Stale);
        }
        // The list no longer says whether this guest came before the other, so it could be the source of a migration or its destination.
        let is_rival = |owner: &Owner| migrates(owner) && !owner.is_same_guest(guest);
        if generation.is_some() && migrates(guest) && !guest.has_written && record.owners.iter().any(is_rival)
        {
            return Err(Denial::Stale);
        }
    }
    let objects = |owner: &&Owner| match act {
        Act::Own(guest, _) => !may_join(guest, owner, is_served),
        Act::Attach(node, access) => owner.node != *node && !(access == owner.access && spans_nodes(access)),
        // Only an exporter can suspend a guest for the rollback.
        Act::RollBack => !is_served,
        Act::Replace => true,
    };
    if let Some(owner) = record.owners.iter().find(objects) {
        return Err(Denial::OwnedBy(owner));
    }
    match (act, record.owners.iter().find(|owner| owner.is_away)) {
        (Act::Own(_, None), Some(owner)) => Err(Denial::Away(owner)),
        _ => Ok(()),
    }
}

/// Whether the first write of a later guest ends this ownership.
pub(super) fn migrates(owner: &Owner) -> bool {
    owner.access == AccessMode::Movable
}

pub(super) fn spans_nodes(access: AccessMode) -> bool {
    matches!(access, AccessMode::Movable | AccessMode::Multi | AccessMode::ReadOnly)
}

fn may_join(guest: &Owner, owner: &Owner, is_served: bool) -> bool {
    let is_same_node = guest.node == owner.node;
    match (guest.access, owner.access) {
        (AccessMode::ReadOnly, AccessMode::ReadOnly) | (AccessMode::Multi, AccessMode::Multi) => true,
        // A guest without an exporter cannot be the source of a migration.
        (AccessMode::Movable, AccessMode::Movable) => is_same_node || is_served,
        (AccessMode::Plain | AccessMode::Exclusive, AccessMode::Plain | AccessMode::Exclusive) => {
            guest.is_same_guest(owner)
        }
        _ => false,
    }
}
