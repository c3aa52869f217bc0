//! Guests, which start, migrate, lose their connections and return. Anything can happen between the steps of a handshake.

use csnap_exporter::guests::{Disk, FrontEnd, Key, Mode, Peer, PoolIdentity, Role};
use csnap_proto::binding::Parting;
use csnap_proto::message::owner::{Access, Consumer};
use csnap_proto::{GuestId, VolumeId};

use super::judge::Change;
use super::node::Link;
use super::world::World;
use crate::words::{name, target};

const GUESTS_MAX: usize = 4;

pub(super) struct Guest {
    /// A guest that was started later has a higher number.
    pub(super) number: u64,
    pub(super) node: usize,
    pub(super) key: Key,
    peer: Peer,
    /// The name of the volume when the guest started.
    name: &'static str,
    pub(super) volume: VolumeId,
    pub(super) access: Access,
    pub(super) link: Option<Link>,
    /// The server has confirmed the guest, and the exporter is about to attach.
    is_opening: bool,
    has_had_disk: bool,
    pub(super) has_read: bool,
    pub(super) has_written: bool,
    /// Who has changed its volume in a way that the guest must never see.
    pub(super) changed_by: Option<String>,
    /// It has had a fault, or another guest has taken over.
    pub(super) may_be_refused: bool,
    /// A guest that first used its disk later has a higher number here. A device counts from its start.
    pub(super) began: u64,
    /// The owners that the server knew to have no connection when this guest started. It is not their destination.
    pub(super) started_beside_absent: Vec<Consumer>,
}

impl Guest {
    pub(super) fn is_served(&self) -> bool {
        self.link.is_some() && !self.is_opening
    }

    pub(super) fn is_remote(&self) -> bool {
        self.peer.consumer.is_none()
    }
}

impl World {
    pub(super) fn start_guest(&mut self, node: usize, volume: &'static str, access: Access) {
        let (number, shared) = (self.number(), if access == Access::Movable { "+shared" } else { "" });
        let process =
            Peer { consumer: Some(Consumer::Process { pid: 1, started: number }), ..Peer::default() };
        let (peer, suffix) = match self.rng.below(10) {
            0..7 if self.has_remote_guests => (Peer::default(), format!("+guest=g{number}+reconnect")),
            7 => (Peer { program: "qemu-system-x86".to_owned(), ..process }, String::new()),
            kind if kind == 8 || self.has_many_devices && kind < 7 => {
                let device = Some(Consumer::Device(number));
                (Peer { consumer: device, front_end: FrontEnd::KernelDevice, ..process }, String::new())
            }
            _ => (process, "+reconnect".to_owned()),
        };
        let Role::Guest(key) = Role::of(&peer, &format!("{volume}{shared}{suffix}")) else {
            panic!("{peer:?} is a guest")
        };
        self.start_as(node, (key, peer), volume, access);
    }

    /// The command line of a connected remote guest is run a second time.
    pub(super) fn start_twin(&mut self, index: usize) {
        let guest = &self.guests[index];
        if guest.is_remote() && guest.is_served() {
            self.start_as(guest.node, (guest.key.clone(), guest.peer.clone()), guest.name, guest.access);
        }
    }

    fn start_as(&mut self, node: usize, (key, peer): (Key, Peer), name: &'static str, access: Access) {
        let has_room = self.nodes[node].is_well() && self.guests.len() < GUESTS_MAX;
        let Some(volume) = self.id_of(name).filter(|_| has_room) else { return };
        let absent = self.owners_of(volume).iter().filter(|owner| owner.is_away);
        let started_beside_absent = absent.map(|owner| owner.consumer.clone()).collect();
        let number = self.number();
        self.guests.push(Guest {
            began: if peer.front_end == FrontEnd::KernelDevice { number } else { u64::MAX },
            number,
            node,
            key,
            peer,
            name,
            volume,
            access,
            link: None,
            is_opening: false,
            has_had_disk: false,
            has_read: false,
            has_written: false,
            changed_by: None,
            may_be_refused: false,
            started_beside_absent,
        });
        if !self.begin_handshake(self.guests.len() - 1) {
            self.reached.insert("refused as second");
            self.guests.pop();
        }
    }

    fn begin_handshake(&mut self, index: usize) -> bool {
        let Guest { node, name: volume, access, .. } = self.guests[index];
        let (key, peer, now) =
            (self.guests[index].key.clone(), self.guests[index].peer.clone(), self.exporter_time());
        let (present, owner) = (self.id_of(volume), GuestId(self.number() << 32));
        let connected = self.table(node, |table| {
            if let Some(record) = table.may_be_replugged(&key, &peer).cloned()
                && present.is_some_and(|present| present != record.binding.disk.0)
            {
                table.refuse_replugged(&record, &name(volume), now);
                return None;
            }
            table.on_return(&key, &peer, now).ok()?.or_else(|| {
                let mode = if access == Access::Movable { Mode::InTurn } else { Mode::Own };
                let disk = Disk { id: (present?, None), target: target(volume), mode };
                Some(table.add_guest(&key, &peer, disk, (owner, PoolIdentity::default()), now))
            })
        });
        let Some(id) = connected else { return false };
        let is_confirmed = self.table(node, |table| table.admit(id)).is_ok() && self.own(node, &key);
        if is_confirmed {
            (self.guests[index].link, self.guests[index].is_opening) = (Some(id.into()), true);
        } else {
            self.table(node, |table| table.forget(id));
        }
        is_confirmed
    }

    fn end_handshake(&mut self, index: usize, link: Link) {
        let (Guest { node, volume, access, .. }, key) = (&self.guests[index], self.guests[index].key.clone());
        let (node, volume, access) = (*node, *volume, *access);
        if self.attach(node, volume, access, true).is_ok() && self.own(node, &key) {
            self.establish(node, link.id);
            let guest = &mut self.guests[index];
            self.reached.extend((guest.has_had_disk && guest.is_remote()).then_some("returned from afar"));
            (guest.is_opening, guest.has_had_disk) = (false, true);
        } else {
            self.table(node, |table| table.forget(link.id));
            self.guests[index].link = None;
        }
    }

    /// The guest's next request, or the next step of its handshake.
    pub(super) fn use_disk(&mut self, index: usize) {
        let guest = &self.guests[index];
        let (node, key) = (guest.node, guest.key.clone());
        match guest.link {
            _ if !self.nodes[node].is_well() => {}
            None if !guest.has_had_disk => self.stop_guest(index),
            None => {
                if !self.begin_handshake(index)
                    && let Some(why) = self.table(node, |table| table.record(&key)?.refusal())
                {
                    self.judge_refusal(index, &why);
                    self.stop_guest(index);
                }
            }
            Some(link) if guest.is_opening => self.end_handshake(index, link),
            Some(link) => self.read_and_write(index, link),
        }
    }

    fn read_and_write(&mut self, index: usize, mut link: Link) {
        let Guest { node, volume, access, name, number, .. } = self.guests[index];
        if self.attach(node, volume, access, false).is_err() {
            return;
        }
        self.judge_read(index);
        self.guests[index].began = self.number().min(self.guests[index].began);
        if self.table(node, |table| table.idle_reads_end(link.id)).is_some() {
            self.table(node, |table| table.on_guest_runs(link.id));
            self.renew(node);
        }
        self.reached.extend(
            (self.id_of(name) != Some(volume) && self.guests[index].may_be_refused)
                .then_some("returned after a rename"),
        );
        if self.rng.chance(0.5) && self.obtain_permit(node, &mut link, volume, access) {
            self.guests[index].link = Some(link);
            self.judge_change(volume, Change::Guest(number));
        }
    }

    pub(super) fn stop_guest(&mut self, index: usize) {
        let guest = self.guests.remove(index);
        match guest.link {
            Some(link) if guest.is_served() => self.part(guest.node, link.id, Parting::Closed),
            Some(link) => self.table(guest.node, |table| table.forget(link.id)),
            None => {}
        }
        self.renew(guest.node);
    }

    pub(super) fn drop_connection(&mut self, index: usize) {
        let guest = &mut self.guests[index];
        let (node, is_served) = (guest.node, guest.is_served());
        if let Some(link) = guest.link.take_if(|_| is_served) {
            // A migration must survive a broken connection at either end.
            guest.may_be_refused |= !(guest.is_remote() && guest.access == Access::Movable);
            self.part(node, link.id, Parting::Dropped);
            self.renew(node);
        }
    }

    /// The operator frees a volume from the guests of one node that have no connection.
    pub(super) fn disown(&mut self, node: usize, volume: VolumeId) {
        if self.nodes[node].is_well() {
            let absent = self
                .guests
                .iter_mut()
                .filter(|guest| (guest.node, guest.volume) == (node, volume) && guest.link.is_none());
            absent.for_each(|guest| guest.may_be_refused = true);
            // The node also forgets a remote tool without a connection, so the operator stops that first.
            let exporter = self.nodes[node].exporter;
            self.tool.take_if(|tool| tool.is_disconnected_from(node, exporter));
            let now = self.exporter_time();
            self.table(node, |table| table.disown(&name("none"), Some(volume), now));
            self.renew(node);
        }
    }
}
