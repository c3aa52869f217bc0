//! Keeps the [owner record](csnap_proto::message::owner) of each disk. [`admission`] has the rules.
//!
//! Invariants: the generation rises no later than the step that lets anyone change a volume behind a former owner. An owner is evicted
//! only when it is away, when its node has no session that can write the volume, or by the first write of a guest on its own node, whose
//! exporter stops it first. So a timeout may evict: the guest cannot write without asking again.

mod admission;
mod consent;
mod contests;
mod tools;
mod writes;

use std::ops::Bound;

use csnap_proto::message::label::ObjectId;
use csnap_proto::message::operate::{OperatorReply, Refusal, RefusalKind};
use csnap_proto::message::owner::{
    Access, GUESTS_MAX, Obstacle, OwnedDisk, Owner, OwnerReply, OwnerRequest, Ownership,
};
use csnap_proto::message::policy::Actor;
use csnap_proto::message::volume::{Attach, Identify};
use csnap_proto::{Feature, Generation, GuestId, Name, Target, VolumeId};

pub(super) use self::admission::Act;
use self::admission::{Denial, admit, spans_nodes};
pub(super) use self::contests::Contests;
use super::canary::Flaw;
use super::connection::Peer;
use super::show::page_of;
use super::{ConnId, ServerCore};
use crate::state::{PolicyRecord, Record, Session};

impl ServerCore {
    pub(super) fn on_owner_request(
        &mut self,
        conn: ConnId,
        peer: &Peer,
        request: OwnerRequest,
    ) -> Result<OperatorReply, Refusal> {
        let reply = match request {
            OwnerRequest::Own { disk, owner, generation } => self.own(disk, owner, generation)?,
            OwnerRequest::Renew { after } => {
                self.leases.on_node_renewed(&peer.node, self.now);
                OwnerReply::Disks(page_of(
                    self.disks_after(after).filter_map(|disk| self.owned_disk(disk, Some(&peer.node))),
                ))
            }
            OwnerRequest::List { of: Some(volume), .. } => {
                OwnerReply::Disks(Vec::from_iter(self.owned_disk((volume, None), None)))
            }
            OwnerRequest::List { of: None, after } => {
                let volumes = self.disks_after(after).filter(|(_, snapshot)| snapshot.is_none());
                OwnerReply::Disks(page_of(volumes.filter_map(|disk| self.owned_disk(disk, None))))
            }
            OwnerRequest::Release { disk, owner, lost_writes } => {
                self.release_owner(disk, owner, lost_writes, peer);
                return Ok(OperatorReply::Done);
            }
            OwnerRequest::FirstWrite(volume) => self.on_write_announced(volume, None, peer)?,
            OwnerRequest::FirstWriteBy(volume, writer) => {
                self.on_write_announced(volume, Some(writer), peer)?
            }
            OwnerRequest::Consent(consent) => {
                self.connections.get_mut(conn).expect("it has just asked").consent = Some(consent);
                return Ok(OperatorReply::Done);
            }
            OwnerRequest::ToolReturns { had, gets, exporter } => {
                return self
                    .check_returning_tool(had, gets, exporter, &peer.node)
                    .map(|()| OperatorReply::Done);
            }
            OwnerRequest::WantObstacles => {
                self.connections.get_mut(conn).expect("it has just asked").wants_obstacles = true;
                return Ok(OperatorReply::Done);
            }
        };
        Ok(OperatorReply::Owner(reply))
    }

    pub(super) fn ownership(&self, disk: ObjectId) -> &Ownership {
        static NONE: Ownership = Ownership { generation: Generation(0), owners: Vec::new() };
        self.state.policies().ownerships().get(&disk).unwrap_or(&NONE)
    }

    fn own(
        &mut self,
        disk: ObjectId,
        guest: Owner,
        known: Option<Generation>,
    ) -> Result<OwnerReply, Refusal> {
        self.require(Feature::Owners)?;
        self.leases.on_node_renewed(&guest.node, self.now);
        let gone = || Refusal::new(RefusalKind::Gone, "the volume or snapshot was deleted");
        let target = self.name_of_disk(disk).ok_or_else(gone)?;
        self.update_owner(disk, &guest);
        let is_owner = self.ownership(disk).has(guest.id);
        let is_stale = known.is_some_and(|known| known != self.ownership(disk).generation);
        if !is_owner && disk.1.is_none() && !is_stale {
            if known.is_none() {
                self.evict_for(disk.0, guest.access);
            }
            self.make_way_for(disk.0, &guest)?;
        }
        self.check_owners(disk, Act::Own(&guest, known))?;
        if !is_owner {
            let owners = &self.ownership(disk).owners;
            if owners.len() >= GUESTS_MAX {
                let reason = format!("{target} has {GUESTS_MAX} guests, which is the limit; use clones");
                return Err(Refusal::new(RefusalKind::Busy, reason));
            }
            // After an eviction there is no last writer, and a new movable guest is the successor of the evicted one.
            let has_source = guest.access != Access::Movable || self.last_writer(disk.0).is_some();
            let joins = spans_nodes(guest.access) && !owners.is_empty() && has_source;
            let raises =
                known.is_none() && !joins && !self.config.broken.has(Flaw::KeepGenerationForNewGuest);
            // A former writer that returns is the source of any migration, and so precedes the destination.
            let place = if guest.has_written { 0 } else { owners.len() };
            self.change_ownership(disk, raises, |owners| owners.insert(place, guest));
        }
        Ok(OwnerReply::Owned(self.ownership(disk).generation, target))
    }

    /// Records that an owner has gone away, come back, or begun to run.
    fn update_owner(&mut self, disk: ObjectId, guest: &Owner) {
        let owners = &self.ownership(disk).owners;
        let Some(nth) = owners.iter().position(|owner| owner.id == guest.id) else { return };
        let updated = Owner {
            has_written: owners[nth].has_written || guest.has_written,
            is_waiting: owners[nth].is_waiting && guest.is_waiting,
            ..guest.clone()
        };
        if updated != owners[nth] {
            // The owners are in the order in which they began to run.
            let place = if owners[nth].is_waiting == updated.is_waiting { nth } else { owners.len() - 1 };
            self.change_ownership(disk, false, |owners| {
                owners.remove(nth);
                owners.insert(place, updated);
            });
            self.evict_superseded(disk.0);
        }
    }

    /// Begins to take a volume from lost nodes. Refuses a guest that could not attach it yet.
    fn make_way_for(&mut self, volume: VolumeId, guest: &Owner) -> Result<(), Refusal> {
        self.take_from_lost_nodes(volume, &guest.node);
        let of = self.state.volume(volume).expect("the caller looked it up");
        if of.restoring.is_some() {
            return Err(self.restoring(of));
        }
        let is_in_the_way = |holder: &&Session| {
            let is_lost = self.connections.of_session(holder.id).is_none();
            holder.node != guest.node
                && (!spans_nodes(guest.access) || guest.access == Access::Movable && is_lost)
        };
        self.state
            .holder_of(volume)
            .filter(is_in_the_way)
            .map_or(Ok(()), |holder| Err(self.held_by(of.name.as_str(), holder)))
    }

    fn release_owner(&mut self, disk: ObjectId, id: GuestId, lost_writes: bool, by: &Peer) {
        if !self.ownership(disk).has(id) {
            return;
        }
        // A movable owner that has written goes on without raising the generation.
        let goes_on = |owner: &Owner| owner.id != id && owner.access == Access::Movable && owner.has_written;
        let raises = lost_writes || self.ownership(disk).owners.iter().any(goes_on);
        self.change_ownership(disk, raises, |owners| owners.retain(|owner| owner.id != id));
        if let Some(target) = self.name_of_disk(disk).filter(|_| lost_writes) {
            let actor = Actor::Operator { user: None, node: by.node.clone(), pid: by.pid };
            self.log(actor, "lost writes", target.to_string());
        }
    }

    /// Refuses what the disk's owners do not allow.
    pub(super) fn check_owners(&self, disk: ObjectId, act: Act) -> Result<(), Refusal> {
        let is_movable = self.ownership(disk).owners.iter().any(|owner| owner.access == Access::Movable);
        let is_served =
            self.state.holder_of(disk.0).is_some() || is_movable && !self.in_turn.is_free(disk.0, self.now);
        let Err(denial) = admit(self.ownership(disk), act, is_served) else { return Ok(()) };
        let flaw = match (denial, act) {
            (Denial::Stale, _) => Flaw::AdmitStaleGuest,
            (Denial::Away(_), _) => Flaw::JoinAbsentGuest,
            (_, Act::Own(..)) => Flaw::AdmitSecondGuest,
            (_, Act::Attach(..)) => Flaw::AttachBehindOwner,
            (_, Act::RollBack | Act::Replace) => Flaw::ChangeBehindOwner,
        };
        if self.config.broken.has(flaw) {
            return Ok(());
        }
        let name = self.name_of_disk(disk).map(|target| target.to_string()).unwrap_or_default();
        Err(match denial {
            Denial::Stale => {
                Refusal::new(RefusalKind::Gone, format!("{name} has changed since this guest had it"))
            }
            Denial::OwnedBy(owner) | Denial::Away(owner) if owner.is_away => Refusal::new(
                RefusalKind::Busy,
                format!(
                    "{name} belongs to {owner}, which has no connection; {}if it has stopped, run csnap volume disown {name} on that node",
                    if owner.access == Access::Movable {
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
    pub(super) fn resolve_owned(&mut self, identify: &mut Identify) -> Result<(), Refusal> {
        let (volume, access, owners) = match &identify.attach {
            Attach::Owned { volume, access, owners } => (volume, access, &owners[..]),
            Attach::Tool { volume, access, .. } => (volume, access, &[][..]),
            _ => return Ok(()),
        };
        self.leases.on_node_renewed(&identify.node, self.now);
        let are_owners = owners.iter().all(|id| self.ownership((*volume, None)).has(*id))
            || self.config.broken.has(Flaw::AttachForFormerOwner);
        if let Some(name) = self.state.volume(*volume).map(|of| of.name.clone()) {
            identify.attach = match access {
                Access::Movable => Attach::InTurn(name),
                Access::Multi => Attach::Multi(name),
                _ => Attach::Writer(name),
            };
        }
        if are_owners || identify.cached_epoch.is_some() || self.state.session(identify.session).is_some() {
            return Ok(());
        }
        Err(Refusal::new(RefusalKind::Busy, "a guest on this node no longer owns the volume; try again"))
    }

    /// In the step that opens a writer's session.
    pub(super) fn on_writer_attached(&mut self, volume: VolumeId, writer: &Peer, announces_writes: bool) {
        if !announces_writes {
            self.on_first_write(volume, &writer.node);
        }
        if writer.hands_over && self.has_owner_on((volume, None), &writer.node) {
            self.contests.on_attached(volume, &writer.node, self.now);
        }
    }

    /// In the step that rolls a volume back, shrinks it, begins to receive into it, or gives it another origin.
    pub(super) fn on_content_replaced(&mut self, volume: VolumeId) {
        if !self.config.broken.has(Flaw::KeepGenerationOverRollback) {
            self.raise_generation(volume);
        }
    }

    fn raise_generation(&mut self, volume: VolumeId) {
        if self.may_be_remembered(volume) {
            self.change_ownership((volume, None), true, |_| {});
        }
    }

    /// A newcomer wants to write the volume. Concurrent writers are not in each other's way.
    pub(super) fn evict_for(&mut self, volume: VolumeId, newcomer: Access) {
        let owners = &self.ownership((volume, None)).owners;
        if owners.iter().any(|owner| (owner.access, newcomer) != (Access::Multi, Access::Multi)) {
            self.evict_silent_owners(volume);
        }
    }

    /// Somebody wants the volume. Evicts the owners on nodes that have neither a session for it nor an exporter that renews them.
    /// The destination of a migration stays for as long as its source runs.
    pub(super) fn evict_silent_owners(&mut self, volume: VolumeId) {
        let owners = &self.ownership((volume, None)).owners;
        let is_silent = |owner: &Owner| self.leases.is_node_silent(&owner.node, self.now);
        let has_source = owners.iter().any(|owner| !owner.is_waiting && !is_silent(owner));
        let goes = |owner: &&Owner| is_silent(owner) && !(has_source && owner.is_waiting && !owner.is_away);
        for node in Vec::from_iter(owners.iter().filter(goes).map(|owner| owner.node.clone())) {
            self.evict_owners((volume, None), &node);
        }
    }

    /// Ends a node's ownership of a disk, unless the node can still write it. The generation rises now, or at the next write.
    pub(super) fn evict_owners(&mut self, disk: ObjectId, node: &Name) {
        let can_write = disk.1.is_none()
            && self
                .state
                .writers_of(disk.0)
                .chain(self.state.lender_of(disk.0))
                .any(|holder| holder.node == *node);
        if self.has_owner_on(disk, node) && !can_write {
            let raises = self.is_written_beside(disk.0, node);
            if !raises && disk.1.is_none() {
                self.set_last_writer(disk.0, None);
            }
            let raises = raises && !self.config.broken.has(Flaw::KeepGenerationOverEviction);
            self.change_ownership(disk, raises, |owners| owners.retain(|owner| owner.node != *node));
        }
    }

    pub(super) fn has_owner_on(&self, disk: ObjectId, node: &Name) -> bool {
        self.ownership(disk).owners.iter().any(|owner| owner.node == *node)
    }

    pub(super) fn disks_owned_on(&self, node: &Name) -> Vec<ObjectId> {
        self.disks_after(None).filter(|disk| self.has_owner_on(*disk, node)).collect()
    }

    /// What keeps a volume from others.
    pub(super) fn obstacle(&self, volume: VolumeId) -> Option<Obstacle> {
        let mut holders = self.state.writers_of(volume).chain(self.state.lender_of(volume));
        let holder = self.state.holder_of(volume);
        if holders.any(|holder| self.is_being_fenced(holder)) {
            Some(Obstacle::Fencing)
        } else if holder.map_or(!self.in_turn.is_free(volume, self.now), |holder| self.hands_over(holder)) {
            Some(Obstacle::SharedUse)
        } else if !self.ownership((volume, None)).owners.is_empty() {
            Some(Obstacle::Owned)
        } else {
            holder.map(|_| Obstacle::Attached)
        }
    }

    /// For a refusal: ` for` the first guest of a volume, preferably on this node; or nothing.
    pub(super) fn for_guest(&self, volume: VolumeId, node: Option<&Name>) -> String {
        let owners = &self.ownership((volume, None)).owners;
        let owner = owners.iter().find(|owner| Some(&owner.node) == node).or(owners.first());
        let hint =
            |owner: &Owner| if owner.is_away { " (not connected; see csnap volume disown)" } else { "" };
        owner.map(|owner| format!(" for {owner}{}", hint(owner))).unwrap_or_default()
    }

    fn change_ownership(&mut self, disk: ObjectId, raises: bool, change: impl FnOnce(&mut Vec<Owner>)) {
        let mut record = self.ownership(disk).clone();
        change(&mut record.owners);
        if disk.1.is_none() {
            if record.owners != self.ownership(disk).owners {
                self.contests.on_owners_changed(disk.0);
            }
            record.generation = if raises { record.generation.next() } else { record.generation };
        }
        self.record(Record::Policy(PolicyRecord::Owned(disk, record)));
    }

    /// `None` for a deleted volume. A deleted snapshot can still be read while its clones keep it.
    fn name_of_disk(&self, (volume, snapshot): ObjectId) -> Option<Target> {
        let Some(epoch) = snapshot else {
            let of = self.state.volume(volume).filter(|of| !of.is_doomed() && !self.is_trashed(volume))?;
            return Some(Target { volume: of.name.clone(), snapshot: None });
        };
        self.target(volume, epoch)
    }

    fn disks_after(&self, after: Option<ObjectId>) -> impl Iterator<Item = ObjectId> {
        let from = after.map_or(Bound::Unbounded, Bound::Excluded);
        self.state.policies().ownerships().range((from, Bound::Unbounded)).map(|(disk, _)| *disk)
    }

    fn owned_disk(&self, disk: ObjectId, node: Option<&Name>) -> Option<OwnedDisk> {
        let Ownership { generation, owners: all } = self.ownership(disk);
        let owners: Vec<Owner> =
            all.iter().filter(|owner| node.is_none_or(|node| owner.node == *node)).cloned().collect();
        (!owners.is_empty()).then(|| OwnedDisk {
            disk,
            is_contested: self.contests.is_contested(disk.0, self.now),
            ownership: Ownership { generation: *generation, owners },
        })
    }
}
