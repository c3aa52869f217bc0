//! Guests and their exporters. Anything can happen between the steps of an exporter's handshake.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use csnap_proto::binding::{Binding, Parting, Void};
use csnap_proto::message::operate::{Fenced, OperatorReply, OperatorRequest, RefusalKind};
use csnap_proto::message::owner::{Access, Consumer, Owner, OwnerReply, OwnerRequest};
use csnap_proto::message::volume::{Attach, Identify, ToServer};
use csnap_proto::{Epoch, FreeBatchId, GuestId, InstanceId, Name, VolumeId};
use csnap_server::core::{ConnId, Input};
use csnap_server::state::{PolicyRecord, Record};

use super::world::{LEASE_SECONDS, World};
use crate::words::name;

pub(super) struct Node {
    pub(super) name: Name,
    pub(super) exporter: Option<InstanceId>,
    /// Exporters whose death the agent has yet to report.
    dead: Vec<InstanceId>,
    is_cut_off: bool,
    attached: BTreeMap<VolumeId, (Identify, ConnId, Access)>,
    /// The attachments that have announced a write.
    writes: BTreeSet<VolumeId>,
    /// For how long the current server has not heard from an exporter here.
    pub(super) silent_seconds: u32,
}

impl Node {
    pub(super) fn new(name: Name) -> Self {
        Self {
            name,
            exporter: None,
            dead: Vec::new(),
            is_cut_off: false,
            attached: BTreeMap::new(),
            writes: BTreeSet::new(),
            silent_seconds: 0,
        }
    }

    pub(super) fn is_well(&self) -> bool {
        self.exporter.is_some() && !self.is_cut_off
    }

    pub(super) fn serves(&self, volume: VolumeId) -> bool {
        self.is_well() && self.attached.contains_key(&volume)
    }
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Link {
    Closed,
    /// The server has confirmed the guest, and the exporter is about to attach.
    Opening,
    Open,
}

pub(super) struct Guest {
    pub(super) node: usize,
    export: Name,
    binding: Binding,
    link: Link,
    /// The volume that it has read.
    pub(super) seen: Option<VolumeId>,
    /// Who has changed that volume without the operator's order.
    pub(super) changed_by: Option<String>,
    /// The server has taken its disk from its node.
    is_evicted: bool,
    /// Nobody has written its volume since its own last write.
    pub(super) wrote_last: bool,
    is_listed: bool,
    /// Its node or its connection has had a fault.
    may_be_refused: bool,
    /// The server knows that this remote guest has no connection.
    is_missed: bool,
    /// The guests that were started while it was missed.
    successors: Vec<Consumer>,
}

impl Guest {
    pub(super) fn is_movable(&self) -> bool {
        self.binding.owner.access == Access::Movable
    }

    fn is_remote(&self) -> bool {
        matches!(self.binding.owner.consumer, Consumer::Named(_))
    }

    pub(super) fn is_owner(&self) -> bool {
        self.binding.is_active() && !self.is_evicted
    }
}

impl World {
    pub(super) fn start_guest(&mut self, node: usize, export: Name, access: Access) {
        let Some(volume) =
            self.id_of(&export).filter(|_| self.nodes[node].is_well() && self.guests.len() < 4)
        else {
            return;
        };
        let started = self.number();
        let id = GuestId(started << 32);
        let consumer = if self.has_remote_guests && self.rng.chance(0.7) {
            Consumer::Named(name(&format!("g{started}")))
        } else {
            Consumer::Process { pid: 1, started }
        };
        let owner = Owner {
            id,
            node: self.nodes[node].name.clone(),
            consumer: consumer.clone(),
            program: String::new(),
            access,
            is_away: false,
            has_written: false,
        };
        let binding = Binding::new((volume, None), owner);
        self.guests.push(Guest {
            node,
            export,
            binding,
            link: Link::Opening,
            seen: None,
            changed_by: None,
            is_evicted: false,
            wrote_last: false,
            is_listed: false,
            may_be_refused: false,
            is_missed: false,
            successors: Vec::new(),
        });
        self.guests
            .iter_mut()
            .filter(|guest| guest.is_missed)
            .for_each(|guest| guest.successors.push(consumer.clone()));
        if !self.own(self.guests.len() - 1) {
            self.reached.insert("refused as second");
            self.guests.pop();
        }
    }

    pub(super) fn stop_guest(&mut self, index: usize) {
        let node = self.guests.remove(index).node;
        self.renew(node);
    }

    pub(super) fn drop_connection(&mut self, index: usize) {
        let guest = &mut self.guests[index];
        if guest.link == Link::Open {
            assert!(guest.binding.on_parting(Parting::Dropped, true));
            guest.link = Link::Closed;
            // A migration must survive a broken connection at either end.
            if !(guest.is_remote() && guest.is_movable()) {
                (guest.may_be_refused, guest.is_listed) = (true, false);
            }
            self.renew(self.guests[index].node);
        }
    }

    /// The guest's next request, or the next step of its reconnection.
    pub(super) fn use_disk(&mut self, index: usize) {
        let guest = &mut self.guests[index];
        let (node, volume, access) = (guest.node, guest.binding.disk.0, guest.binding.owner.access);
        if !self.nodes[node].is_well() {
            return;
        }
        if guest.binding.on_return().is_err() {
            if !guest.may_be_refused {
                self.violation = Some(format!("{:?} lost its disk without a cause", guest.binding));
            }
            return self.stop_guest(index);
        }
        let link = guest.link;
        match link {
            Link::Closed if self.own(index) => self.guests[index].link = Link::Opening,
            Link::Opening => {
                let is_open = self.attach(node, volume, access) && self.own(index);
                self.guests[index].link = if is_open { Link::Open } else { Link::Closed };
                if is_open {
                    self.guests[index].binding.on_connected(1, true);
                    self.reached.extend(
                        std::mem::take(&mut self.guests[index].is_missed).then_some("returned from afar"),
                    );
                }
            }
            // The first attempt asks another node for a movable volume.
            Link::Open if (0..2).any(|_| self.attach(node, volume, access)) => {
                self.read_and_write(index, volume)
            }
            Link::Closed | Link::Open => {}
        }
    }

    fn read_and_write(&mut self, index: usize, volume: VolumeId) {
        let guest = &self.guests[index];
        let (me, is_movable, node) = (guest.binding.owner.clone(), guest.is_movable(), guest.node);
        if let Some(other) = &guest.changed_by {
            self.violation = Some(format!("{me:?} reads a disk that was changed by {other}"));
        }
        self.reached.extend(
            (self.id_of(&guest.export) != Some(volume) && guest.may_be_refused)
                .then_some("returned after a rename"),
        );
        self.reached.extend(
            self.guests
                .iter()
                .any(|other| other.seen == Some(volume) && other.node != node && other.is_owner())
                .then_some("migrated"),
        );
        self.guests[index].seen = Some(volume);
        if self.rng.chance(0.6) && self.announce_write(node, volume) {
            let may_migrate = self.may_be_migrating();
            self.on_changed(volume, &format!("{me:?}"), |other| {
                other.binding.owner.consumer == me.consumer
                    || is_movable && may_migrate(other) && !other.successors.contains(&me.consumer)
            });
            self.guests[index].wrote_last = true;
        }
    }

    /// Whether another node's write can be part of a guest's migration. The source of one needs an exporter.
    pub(super) fn may_be_migrating(&self) -> impl Fn(&Guest) -> bool + use<> {
        let is_silent = Vec::from_iter(self.nodes.iter().map(|node| node.silent_seconds > LEASE_SECONDS));
        move |guest| guest.is_movable() && !guest.is_evicted && !(guest.wrote_last && is_silent[guest.node])
    }

    pub(super) fn announce_write(&mut self, node: usize, volume: VolumeId) -> bool {
        if self.nodes[node].writes.contains(&volume) {
            return true;
        }
        let Ok(OperatorReply::Owner(OwnerReply::Disks(disks))) =
            self.ask_as_exporter(node, OwnerRequest::FirstWrite(volume))
        else {
            return false;
        };
        for (row, owner) in disks.iter().flat_map(|row| std::iter::repeat(row).zip(&row.ownership.owners)) {
            self.guests
                .iter_mut()
                .filter(|guest| guest.binding.owner.id == owner.id)
                .for_each(|guest| guest.binding.on_write_announced(row.ownership.generation));
        }
        for other in
            self.guests.iter_mut().filter(|guest| guest.binding.disk.0 == volume && guest.node != node)
        {
            other.may_be_refused |= other.is_remote() && other.binding.owner.has_written;
        }
        self.tool.iter_mut().for_each(|tool| tool.on_written(node, volume));
        self.nodes[node].writes.insert(volume)
    }

    fn own(&mut self, index: usize) -> bool {
        let (binding, was_evicted) = (self.guests[index].binding.clone(), self.guests[index].is_evicted);
        let answer = self.ask_as_exporter(self.guests[index].node, binding.request());
        let guest = &mut self.guests[index];
        match answer {
            Ok(OperatorReply::Owner(OwnerReply::Owned(generation, _))) => {
                guest.binding.on_owned(binding.owner.id, generation)
            }
            Err(refusal) if refusal.kind == RefusalKind::Gone => {
                guest.binding.void(Void::Changed);
                guest.link = Link::Closed;
                self.reached.insert("refused as stale");
                if !guest.may_be_refused {
                    self.violation = Some(format!("{binding:?} lost its disk without a fault: {refusal}"));
                }
                return false;
            }
            _ => return false,
        }
        self.reached.extend(was_evicted.then_some("returned after an eviction"));
        true
    }

    /// Follows the journal for owners that the server has removed unasked.
    pub(super) fn note_evictions(&mut self) {
        for record in std::mem::take(&mut self.desk.journal) {
            if let Record::Policy(PolicyRecord::Fenced(process, volume, generation)) = record {
                let earlier = self.fence_records.insert((process, volume), generation);
                assert_eq!(earlier, None, "a fence is recorded twice");
            }
            let Record::Policy(PolicyRecord::Owned(disk, ownership)) = record else { continue };
            self.generations.insert(disk.0, ownership.generation);
            for guest in
                self.guests.iter_mut().filter(|guest| guest.binding.disk == disk && guest.binding.is_active())
            {
                let is_listed = ownership.has(guest.binding.owner.id);
                guest.is_evicted = !is_listed && (guest.is_evicted || guest.is_listed);

                guest.is_listed = is_listed;
            }
        }
    }

    pub(super) fn attach(&mut self, node: usize, volume: VolumeId, access: Access) -> bool {
        if self.nodes[node].exporter.is_some_and(|exporter| self.fenced.contains(&exporter)) {
            self.crash_exporter(node);
        }
        let Node { exporter: Some(instance), name, attached, .. } = &self.nodes[node] else { return false };
        if let Some((.., held_as)) = attached.get(&volume) {
            return *held_as == access;
        }
        let users = self.guests.iter().filter(|guest| {
            guest.node == node && guest.binding.disk.0 == volume && guest.binding.is_active()
        });
        let owners = users.filter_map(|guest| guest.binding.recorded_id()).collect();
        let identify = Identify {
            instance: *instance,
            ..self.new_session(name.clone(), Attach::Owned { volume, access, owners })
        };
        let Some(conn) = self.connect(identify.clone()) else { return false };
        self.nodes[node].writes.remove(&volume);
        self.nodes[node]
            .attached
            .insert(volume, (Identify { cached_epoch: Some(Epoch::FIRST), ..identify }, conn, access));
        true
    }

    pub(super) fn hand_over(&mut self, conn: ConnId) {
        self.nodes.iter_mut().for_each(|node| node.attached.retain(|_, (_, own, _)| *own != conn));
        self.desk.say(conn, ToServer::Release);
    }

    /// What an exporter does every second.
    pub(super) fn renew(&mut self, node: usize) {
        if !self.nodes[node].is_well() {
            return;
        }
        for (volume, (_, conn, _)) in self.nodes[node].attached.clone() {
            if self
                .guests
                .iter()
                .any(|guest| guest.node == node && guest.binding.disk.0 == volume && guest.link == Link::Open)
                || self.tool.as_ref().is_some_and(|tool| tool.uses(self.nodes[node].exporter, volume))
            {
                self.ask(conn, ToServer::Renew { forgotten: FreeBatchId(0) });
            } else {
                self.hand_over(conn);
            }
        }
        for guest in self
            .guests
            .iter_mut()
            .filter(|guest| guest.node == node && guest.is_remote() && guest.link == Link::Closed)
        {
            assert!(guest.binding.on_absence(Duration::from_secs(self.rng.below(70)), None));
            guest.is_missed = true;
            if !guest.is_movable() && !guest.binding.is_active() {
                (guest.may_be_refused, guest.is_listed) = (true, false);
            }
        }
        let listed = self.ask_as_exporter(node, OwnerRequest::Renew { after: None });
        let Ok(OperatorReply::Owner(OwnerReply::Disks(disks))) = listed else { panic!("{listed:?}") };
        for (row, owner) in disks.iter().flat_map(|row| std::iter::repeat(row).zip(&row.ownership.owners)) {
            let binding = self
                .guests
                .iter_mut()
                .map(|guest| &mut guest.binding)
                .find(|binding| binding.owner.id == owner.id);
            match Binding::release(binding.as_deref(), row.disk, owner.id) {
                Some(release) => drop(self.operate(OperatorRequest::Owner(release))),
                None => binding.expect("it is active").on_owned(owner.id, row.ownership.generation),
            }
        }
        for index in 0..self.guests.len() {
            if self.guests[index].node == node
                && self.guests[index].binding.is_active()
                && (!self.guests[index].is_listed || self.guests[index].is_remote())
            {
                self.own(index);
            }
        }
    }

    fn disconnect(&mut self, node: usize) {
        self.guests
            .iter_mut()
            .filter(|guest| guest.node == node)
            .for_each(|guest| guest.may_be_refused = true);
        self.nodes[node]
            .attached
            .values()
            .for_each(|(_, conn, _)| self.desk.give(Input::Closed { conn: *conn }));
    }

    pub(super) fn cut_off(&mut self, node: usize) {
        self.disconnect(node);
        self.nodes[node].is_cut_off = true;
    }

    pub(super) fn crash_exporter(&mut self, node: usize) {
        self.disconnect(node);
        let Node { exporter, dead, attached, .. } = &mut self.nodes[node];
        dead.extend(exporter.take());
        attached.clear();
        self.guests.iter_mut().filter(|guest| guest.node == node).for_each(|guest| guest.link = Link::Closed);
    }

    pub(super) fn stop_exporter(&mut self, node: usize) {
        if self.nodes[node].is_well() {
            self.nodes[node].attached.clone().into_values().for_each(|(_, conn, _)| self.hand_over(conn));
            self.crash_exporter(node);
        }
    }

    pub(super) fn declare_fenced(&mut self, node: usize) {
        if !self.nodes[node].is_well() {
            let _ =
                self.operate(OperatorRequest::Fence { whom: Fenced::Node(self.nodes[node].name.clone()) });
        }
    }

    pub(super) fn reap(&mut self, node: usize) {
        while !self.nodes[node].is_cut_off
            && let Some(instance) = self.nodes[node].dead.pop()
        {
            let looked_at = self.desk.core.state().volumes().map(|volume| volume.id).collect();
            self.operate(OperatorRequest::Reaped { instance, looked_at })
                .expect("all volumes were looked at");
        }
    }

    /// An exporter exits when it finds a session ended.
    pub(super) fn reconnect(&mut self, node: usize) {
        for (volume, (identify, _, access)) in self.nodes[node].attached.clone() {
            if self.nodes[node].is_well() {
                let Some(conn) = self.connect(identify.clone()) else {
                    self.reached.insert("fenced");
                    return self.crash_exporter(node);
                };
                self.nodes[node].attached.insert(volume, (identify, conn, access));
            }
        }
    }

    pub(super) fn repair(&mut self, node: usize) {
        if std::mem::take(&mut self.nodes[node].is_cut_off) {
            self.reconnect(node);
        }
        self.reap(node);
        self.nodes[node].silent_seconds = 0;
        let instance = InstanceId(self.unique());
        self.nodes[node].exporter.get_or_insert(instance);
    }
}
