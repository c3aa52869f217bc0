//! Keeps the [owner record](csnap_proto::message::owner) of each disk. [`super::owner_rules`] decides what the owners allow.
//!
//! The generation rises no later than the step that lets anyone change a volume behind a former owner. An owner is evicted only
//! when it is away, when its node has no session that can write the volume, or by the first write of a guest on its own node,
//! whose exporter stops it first. So a timeout may evict an owner: the guest cannot write without asking again.

use std::ops::Bound;

use csnap_proto::message::label::ObjectId;
use csnap_proto::message::operate::{OperatorReply, Refusal, RefusalKind};
use csnap_proto::message::owner::{
    Access as AccessMode, GUESTS_MAX, Obstacle, OwnedDisk, Owner, OwnerReply, OwnerRequest, Ownership, Writer,
};
use csnap_proto::message::policy::Actor;
use csnap_proto::message::volume::{Attach, Identify};
use csnap_proto::{Generation, GuestId, Name, Target, VolumeId};

use super::Access;
use super::connections::Peer;
use super::owner_rules::{Act, Denial, admit, spans_nodes};
use crate::core::turn::{Turn, page_of};
use crate::core::{Canary, ConnId, Outcome};
use crate::state::{PolicyRecord, Record, Session};

impl Access {
    pub(crate) fn on_owner_request(
        &mut self,
        turn: &mut Turn,
        conn: ConnId,
        peer: &Peer,
        request: OwnerRequest,
    ) -> Outcome {
        let reply = match request {
            OwnerRequest::Own { disk, owner, generation } => self.own(turn, disk, owner, generation)?,
            OwnerRequest::Renew { after } => {
                self.leases.on_node_renewed(&peer.node, turn.now());
                OwnerReply::Disks(page_of(
                    disks_after(turn, after).filter_map(|disk| self.owned_disk(turn, disk, Some(&peer.node))),
                ))
            }
            OwnerRequest::List { of: Some(volume), .. } => {
                OwnerReply::Disks(Vec::from_iter(self.owned_disk(turn, (volume, None), None)))
            }
            OwnerRequest::List { of: None, after } => {
                let volumes = disks_after(turn, after).filter(|(_, snapshot)| snapshot.is_none());
                OwnerReply::Disks(page_of(volumes.filter_map(|disk| self.owned_disk(turn, disk, None))))
            }
            OwnerRequest::Release { disk, owner, lost_writes } => {
                self.release_owner(turn, disk, owner, lost_writes, peer);
                return Ok(OperatorReply::Done);
            }
            OwnerRequest::FirstWrite(volume) => {
                self.on_write_announced(turn, volume, Writer::ForcedTool, peer)?
            }
            OwnerRequest::FirstWriteBy(volume, writer) => {
                self.on_write_announced(turn, volume, writer, peer)?
            }
            OwnerRequest::Consent(consent) => {
                self.connections.get_mut(conn).expect("it has just asked").consent = Some(consent);
                return Ok(OperatorReply::Done);
            }
            OwnerRequest::ToolReturns { had, gets, exporter } => {
                return self
                    .check_returning_tool(turn, had, gets, exporter, &peer.node)
                    .map(|()| OperatorReply::Done);
            }
            OwnerRequest::WantObstacles => {
                self.connections.get_mut(conn).expect("it has just asked").wants_obstacles = true;
                return Ok(OperatorReply::Done);
            }
        };
        Ok(OperatorReply::Owner(reply))
    }

    pub(crate) fn ownership<'a>(&self, turn: &'a Turn, disk: ObjectId) -> &'a Ownership {
        static NONE: Ownership = Ownership { generation: Generation(0), owners: Vec::new() };
        turn.state().policies().ownerships().get(&disk).unwrap_or(&NONE)
    }

    fn own(
        &mut self,
        turn: &mut Turn,
        disk: ObjectId,
        guest: Owner,
        known: Option<Generation>,
    ) -> Outcome<OwnerReply> {
        self.leases.on_node_renewed(&guest.node, turn.now());
        let gone = || Refusal::new(RefusalKind::Gone, "the volume or snapshot was deleted");
        let target = self.name_of_disk(turn, disk).ok_or_else(gone)?;
        self.update_owner(turn, disk, &guest);
        let is_owner = self.ownership(turn, disk).has(guest.id);
        let is_stale = known.is_some_and(|known| known != self.ownership(turn, disk).generation);
        if !is_owner && disk.1.is_none() && !is_stale {
            if known.is_none() {
                self.evict_for(turn, disk.0, guest.access);
            }
            self.make_way_for(turn, disk.0, &guest)?;
        }
        self.check_owners(turn, disk, Act::Own(&guest, known))?;
        if !is_owner {
            let owners = &self.ownership(turn, disk).owners;
            if owners.len() >= GUESTS_MAX {
                let reason = format!("{target} has {GUESTS_MAX} guests, which is the limit; use clones");
                return Err(Refusal::new(RefusalKind::Busy, reason));
            }
            // After an eviction there is no last writer, and a new movable guest is the successor of the evicted one.
            let has_source = guest.access != AccessMode::Movable || self.last_writer(turn, disk.0).is_some();
            let joins = spans_nodes(guest.access) && !owners.is_empty() && has_source;
            let raises = known.is_none() && !joins && !turn.breaks(Canary::KeepGenerationForNewGuest);
            // A former writer that returns is the source of any migration, and so precedes the destination.
            let place = if guest.has_written { 0 } else { owners.len() };
            self.change_ownership(turn, disk, raises, |owners| owners.insert(place, guest));
        }
        Ok(OwnerReply::Owned(self.ownership(turn, disk).generation, target))
    }

    /// Records that an owner has gone away, come back, or begun to run.
    fn update_owner(&mut self, turn: &mut Turn, disk: ObjectId, guest: &Owner) {
        let owners = &self.ownership(turn, disk).owners;
        let Some(nth) = owners.iter().position(|owner| owner.id == guest.id) else { return };
        let updated = Owner {
            has_written: owners[nth].has_written || guest.has_written,
            is_waiting: owners[nth].is_waiting && guest.is_waiting,
            ..guest.clone()
        };
        if updated != owners[nth] {
            // The owners are in the order in which they began to run.
            let place = if owners[nth].is_waiting == updated.is_waiting { nth } else { owners.len() - 1 };
            self.change_ownership(turn, disk, false, |owners| {
                owners.remove(nth);
                owners.insert(place, updated);
            });
            self.evict_superseded(turn, disk.0);
        }
    }

    /// Begins to take a volume from lost nodes. Refuses a guest that could not attach it yet.
    fn make_way_for(&mut self, turn: &mut Turn, volume: VolumeId, guest: &Owner) -> Outcome<()> {
        self.take_from_lost_nodes(turn, volume, &guest.node);
        let of = turn.state().volume(volume).expect("the caller looked it up");
        if of.restoring.is_some() {
            return Err(turn.restoring(of));
        }
        let is_in_the_way = |holder: &&Session| {
            let is_lost = self.connection_of(holder.id).is_none();
            holder.node != guest.node
                && (!spans_nodes(guest.access) || guest.access == AccessMode::Movable && is_lost)
        };
        turn.state()
            .holder_of(volume)
            .filter(is_in_the_way)
            .map_or(Ok(()), |holder| Err(self.held_by(turn, of.name.as_str(), holder)))
    }

    fn release_owner(&mut self, turn: &mut Turn, disk: ObjectId, id: GuestId, lost_writes: bool, by: &Peer) {
        if !self.ownership(turn, disk).has(id) {
            return;
        }
        // A movable owner that has written goes on without raising the generation.
        let goes_on =
            |owner: &Owner| owner.id != id && owner.access == AccessMode::Movable && owner.has_written;
        let raises = lost_writes || self.ownership(turn, disk).owners.iter().any(goes_on);
        self.change_ownership(turn, disk, raises, |owners| owners.retain(|owner| owner.id != id));
        if let Some(target) = self.name_of_disk(turn, disk).filter(|_| lost_writes) {
            let actor = Actor::Operator { user: None, node: by.node.clone(), pid: by.pid };
            turn.log(actor, "lost writes", target.to_string());
        }
    }

    /// Refuses what the disk's owners do not allow.
    pub(crate) fn check_owners(&self, turn: &Turn, disk: ObjectId, act: Act) -> Outcome<()> {
        let is_movable =
            self.ownership(turn, disk).owners.iter().any(|owner| owner.access == AccessMode::Movable);
        let is_served = turn.state().holder_of(disk.0).is_some()
            || is_movable && !self.handovers.is_free(disk.0, turn.now());
        let Err(denial) = admit(self.ownership(turn, disk), act, is_served) else { return Ok(()) };
        let flaw = match (denial, act) {
            (Denial::Stale, _) => Canary::AdmitStaleGuest,
            (Denial::Away(_), _) => Canary::JoinAbsentGuest,
            (_, Act::Own(..)) => Canary::AdmitSecondGuest,
            (_, Act::Attach(..)) => Canary::AttachBehindOwner,
            (_, Act::RollBack | Act::Replace) => Canary::ChangeBehindOwner,
        };
        if turn.breaks(flaw) {
            return Ok(());
        }
        let name = self.name_of_disk(turn, disk).map(|target| target.to_string()).unwrap_or_default();
        Err(match denial {
            Denial::Stale => {
                Refusal::new(RefusalKind::Gone, format!("{name} has changed since this guest had it"))
            }
            Denial::OwnedBy(owner) | Denial::Away(owner) if owner.is_away => Refusal::new(
                RefusalKind::Busy,
                format!(
                    "{name} belongs to {owner}, which has no connection; {}if it has stopped, run csnap volume disown {name} on that node",
                    if owner.access == AccessMode::Movable {
                        "to migrate that guest, first let it read the disk; "
                    } else {
                        ""
                    }
                ),
            ),
            Denial::OwnedBy(owner) | Denial::Away(owner) => {
                let cure = if is_served {
                    ""
                } else {
                    ", or wait until its node has been silent for client_lease_ms"
                };
                Refusal::new(
                    RefusalKind::Busy,
                    format!("{name} belongs to {owner}; stop or detach that guest{cure}"),
                )
            }
        })
    }

    /// Turns [`Attach::Owned`] or [`Attach::Tool`] into the attach of the volume's current name. Refuses a new session for a guest that is no owner.
    pub(super) fn resolve_owned(&mut self, turn: &Turn, identify: &mut Identify) -> Outcome<()> {
        let (volume, access, owners) = match &identify.attach {
            Attach::Owned { volume, access, owners } => (volume, access, &owners[..]),
            Attach::Tool { volume, access, .. } => (volume, access, &[][..]),
            _ => return Ok(()),
        };
        self.leases.on_node_renewed(&identify.node, turn.now());
        let are_owners = owners.iter().all(|id| self.ownership(turn, (*volume, None)).has(*id))
            || turn.breaks(Canary::AttachForFormerOwner);
        if let Some(name) = turn.state().volume(*volume).map(|of| of.name.clone()) {
            identify.attach = match access {
                AccessMode::Movable => Attach::InTurn(name),
                AccessMode::Multi => Attach::Multi(name),
                _ => Attach::Writer(name),
            };
        }
        if are_owners || identify.cached_epoch.is_some() || turn.state().session(identify.session).is_some() {
            return Ok(());
        }
        Err(Refusal::new(RefusalKind::Busy, "a guest on this node no longer owns the volume; try again"))
    }

    /// In the step that opens a writer's session.
    pub(super) fn on_writer_attached(
        &mut self,
        turn: &mut Turn,
        volume: VolumeId,
        writer: &Peer,
        announces_writes: bool,
    ) {
        if !announces_writes {
            self.on_first_write(turn, volume, &writer.node);
        }
    }

    /// In the step that rolls a volume back, shrinks it, begins to receive into it, or gives it another origin.
    pub(crate) fn on_content_replaced(&mut self, turn: &mut Turn, volume: VolumeId) {
        if !turn.breaks(Canary::KeepGenerationOverRollback) {
            self.raise_generation(turn, volume);
        }
    }

    pub(super) fn raise_generation(&mut self, turn: &mut Turn, volume: VolumeId) {
        if self.may_be_remembered(turn, volume) {
            self.change_ownership(turn, (volume, None), true, |_| {});
        }
    }

    /// A newcomer wants to write the volume. Concurrent writers are not in each other's way.
    pub(super) fn evict_for(&mut self, turn: &mut Turn, volume: VolumeId, newcomer: AccessMode) {
        let owners = &self.ownership(turn, (volume, None)).owners;
        if owners.iter().any(|owner| (owner.access, newcomer) != (AccessMode::Multi, AccessMode::Multi)) {
            self.evict_silent_owners(turn, volume);
        }
    }

    /// Evicts the owners on nodes that have neither a session for the volume nor an exporter that renews them. The destination
    /// of a migration stays for as long as its source runs.
    pub(crate) fn evict_silent_owners(&mut self, turn: &mut Turn, volume: VolumeId) {
        let owners = &self.ownership(turn, (volume, None)).owners;
        let is_silent = |owner: &Owner| self.leases.is_node_silent(&owner.node, turn.now());
        let has_source = owners.iter().any(|owner| !owner.is_waiting && !is_silent(owner));
        let goes = |owner: &&Owner| is_silent(owner) && !(has_source && owner.is_waiting && !owner.is_away);
        for node in Vec::from_iter(owners.iter().filter(goes).map(|owner| owner.node.clone())) {
            self.evict_owners(turn, (volume, None), &node);
        }
    }

    /// Ends a node's ownership of a disk, unless the node can still write it. The generation rises now, or at the next write.
    pub(super) fn evict_owners(&mut self, turn: &mut Turn, disk: ObjectId, node: &Name) {
        let can_write = disk.1.is_none()
            && turn
                .state()
                .writers_of(disk.0)
                .chain(turn.state().lender_of(disk.0))
                .any(|holder| holder.node == *node);
        if self.has_owner_on(turn, disk, node) && !can_write {
            let raises = self.is_written_beside(turn, disk.0, node);
            if !raises && disk.1.is_none() {
                self.set_last_writer(turn, disk.0, None);
            }
            let raises = raises && !turn.breaks(Canary::KeepGenerationOverEviction);
            self.change_ownership(turn, disk, raises, |owners| owners.retain(|owner| owner.node != *node));
        }
    }

    pub(super) fn has_owner_on(&self, turn: &Turn, disk: ObjectId, node: &Name) -> bool {
        self.ownership(turn, disk).owners.iter().any(|owner| owner.node == *node)
    }

    pub(super) fn disks_owned_on(&self, turn: &Turn, node: &Name) -> Vec<ObjectId> {
        disks_after(turn, None).filter(|disk| self.has_owner_on(turn, *disk, node)).collect()
    }

    /// Why another client cannot have the volume now.
    pub(crate) fn obstacle(&self, turn: &Turn, volume: VolumeId) -> Option<Obstacle> {
        let mut holders = turn.state().writers_of(volume).chain(turn.state().lender_of(volume));
        let holder = turn.state().holder_of(volume);
        if holders.any(|holder| self.is_being_fenced(holder)) {
            Some(Obstacle::Fencing)
        } else if holder.map_or(!self.handovers.is_free(volume, turn.now()), |holder| self.hands_over(holder))
        {
            Some(Obstacle::SharedUse)
        } else if !self.ownership(turn, (volume, None)).owners.is_empty() {
            Some(Obstacle::Owned)
        } else {
            holder.map(|_| Obstacle::Attached)
        }
    }

    /// For a refusal: ` for` the first guest of a volume, preferably on this node; or nothing.
    pub(crate) fn for_guest(&self, turn: &Turn, volume: VolumeId, node: Option<&Name>) -> String {
        let owners = &self.ownership(turn, (volume, None)).owners;
        let owner = owners.iter().find(|owner| Some(&owner.node) == node).or(owners.first());
        let hint =
            |owner: &Owner| if owner.is_away { " (not connected; see csnap volume disown)" } else { "" };
        owner.map(|owner| format!(" for {owner}{}", hint(owner))).unwrap_or_default()
    }

    pub(super) fn change_ownership(
        &mut self,
        turn: &mut Turn,
        disk: ObjectId,
        raises: bool,
        change: impl FnOnce(&mut Vec<Owner>),
    ) {
        let mut record = self.ownership(turn, disk).clone();
        change(&mut record.owners);
        if disk.1.is_none() && raises {
            record.generation = record.generation.next();
        }
        assert!(record.generation >= self.ownership(turn, disk).generation, "a generation never falls");
        assert!(record.owners.len() <= GUESTS_MAX, "the owners of a disk are bounded");
        let is_repeated =
            |(nth, owner): (usize, &Owner)| record.owners[..nth].iter().any(|earlier| earlier.id == owner.id);
        assert!(!record.owners.iter().enumerate().any(is_repeated), "a guest owns a disk once");
        turn.record(Record::Policy(PolicyRecord::Owned(disk, record)));
    }

    /// `None` for a deleted volume. A deleted snapshot can still be read while its clones keep it.
    pub(super) fn name_of_disk(&self, turn: &Turn, (volume, snapshot): ObjectId) -> Option<Target> {
        let Some(epoch) = snapshot else {
            let of = turn.state().volume(volume).filter(|of| !of.is_doomed() && !turn.is_trashed(volume))?;
            return Some(Target { volume: of.name.clone(), snapshot: None });
        };
        turn.target(volume, epoch)
    }

    pub(super) fn owned_disk(&self, turn: &Turn, disk: ObjectId, node: Option<&Name>) -> Option<OwnedDisk> {
        let Ownership { generation, owners: all } = self.ownership(turn, disk);
        let owners: Vec<Owner> =
            all.iter().filter(|owner| node.is_none_or(|node| owner.node == *node)).cloned().collect();
        (!owners.is_empty()).then_some(OwnedDisk {
            disk,
            is_contested: false,
            ownership: Ownership { generation: *generation, owners },
        })
    }
}

fn disks_after(turn: &Turn, after: Option<ObjectId>) -> impl Iterator<Item = ObjectId> {
    let from = after.map_or(Bound::Unbounded, Bound::Excluded);
    turn.state().policies().ownerships().range((from, Bound::Unbounded)).map(|(disk, _)| *disk)
}
