//! In a pool that records owners, the writer of a volume is a guest of the shipped [`GuestTable`].
//!
//! A guest lives as long as one attachment. It becomes an owner, is attached, is confirmed, and has its first write granted before it sends
//! any request. The records are not kept, so a new exporter releases the owners of its predecessor.

use std::collections::{BTreeMap, VecDeque};

use csnap_client::core::RequestError;
use csnap_exporter::guests::{
    Announcement, Chore, ConnectionId, Disk, GuestTable, Key, Mode, Peer, PoolIdentity,
};
use csnap_proto::binding::Parting;
use csnap_proto::message::operate::{OperatorReply, OperatorRequest, Refusal, RefusalKind};
use csnap_proto::message::owner::{Access, Consumer, OwnerReply, OwnerRequest};
use csnap_proto::message::volume::Attach as Wanted;
use csnap_proto::{GuestId, InstanceId, VolumeId};

use super::{Attach, ExporterProc, Stage};
use crate::process::operator::{Answer, OperatorProc};
use crate::sim::{Ask, Event, HostId, ProcId, Sim, node_name};

/// The timer of the renewal. The tags and timers above it are those of the operator session.
const RENEW: u64 = 1 << 40;

/// In microseconds.
const RENEW_EVERY: u64 = 1_000_000;

pub(super) struct Owners {
    table: GuestTable,
    operator: OperatorProc,
    /// What each unanswered request is for, in order.
    asked: VecDeque<Purpose>,
    /// By the number of their attachment.
    guests: BTreeMap<u64, Guest>,
}

struct Guest {
    key: Key,
    connection: ConnectionId,
    volume: VolumeId,
    is_attached: bool,
}

enum Purpose {
    LookUp(Attach),
    Own(Attach, GuestId),
    Confirm(u64, GuestId),
    Announce(u64, Announcement),
    Renew,
    Release,
}

impl Owners {
    pub(super) fn start(sim: &mut Sim, id: ProcId, host: HostId, instance: InstanceId) -> Self {
        let table = GuestTable::new(node_name(host), instance);
        sim.tell(RENEW_EVERY, id, Event::Timer(RENEW));
        let operator = OperatorProc::inside(sim, id, host, instance, RENEW + 1);
        Self { table, operator, asked: VecDeque::new(), guests: BTreeMap::new() }
    }

    fn ask(&mut self, sim: &mut Sim, purpose: Purpose, request: OperatorRequest) {
        self.asked.push_back(purpose);
        self.operator.on_event(sim, Event::Ask(Ask::Operate(Box::new(request))));
    }

    fn own(&mut self, sim: &mut Sim, number: u64, purpose: impl FnOnce(GuestId) -> Purpose) {
        let binding = &self.table.record(&self.guests[&number].key).expect("a guest has a binding").binding;
        let (id, request) = (binding.owner.id, binding.request());
        self.ask(sim, purpose(id), OperatorRequest::Owner(request));
    }

    fn on_owned(&mut self, number: u64, id: GuestId, answer: Answer) -> Result<(), Refusal> {
        let key = &self.guests[&number].key;
        match answer {
            Ok(OperatorReply::Owner(OwnerReply::Owned(generation, _))) => {
                self.table.on_owned(key, id, generation)
            }
            Ok(other) => panic!("{other:?} is no answer to Own"),
            Err(refusal) => {
                self.table.on_own_refused(key, refusal.kind == RefusalKind::Gone, None);
                return Err(refusal);
            }
        }
        Ok(())
    }

    /// How the volume of a guest is attached.
    pub(super) fn attach_request(&self, number: u64) -> Option<Wanted> {
        Some(self.table.attach_request(self.guests.get(&number)?.volume, Access::Exclusive, true))
    }

    /// Returns whether this is a guest's attachment, which takes requests only after its handshake.
    pub(super) fn confirm(&mut self, sim: &mut Sim, number: u64) -> bool {
        let is_guest = self.guests.contains_key(&number);
        if is_guest {
            self.own(sim, number, |id| Purpose::Confirm(number, id));
        }
        is_guest
    }
}

impl ExporterProc {
    /// Takes the events of the guests' handshakes, and returns every other.
    pub(super) fn offer_to_owners(&mut self, sim: &mut Sim, event: Event) -> Option<Event> {
        let Some(owners) = &mut self.owners else { return Some(event) };
        match event {
            Event::Ask(Ask::Attach(what)) if what.snapshot.is_none() => {
                let request = OperatorRequest::VolumeShow { name: what.target.volume.clone() };
                owners.ask(sim, Purpose::LookUp(what), request);
            }
            Event::Timer(RENEW) => {
                sim.tell(RENEW_EVERY, self.id, Event::Timer(RENEW));
                if owners.asked.is_empty() {
                    owners.ask(
                        sim,
                        Purpose::Renew,
                        OperatorRequest::Owner(OwnerRequest::Renew { after: None }),
                    );
                }
            }
            event if owners.operator.is_meant_by(&event) => owners.operator.on_event(sim, event),
            event => return Some(event),
        }
        for (_, answer) in std::mem::take(&mut owners.operator.answers) {
            let purpose = self.owners().asked.pop_front().expect("it has asked");
            self.on_answer(sim, purpose, answer);
        }
        self.part_with_guests(sim);
        None
    }

    fn owners(&mut self) -> &mut Owners {
        self.owners.as_mut().expect("the pool records owners")
    }

    fn on_answer(&mut self, sim: &mut Sim, purpose: Purpose, answer: Answer) {
        match (purpose, answer) {
            (Purpose::LookUp(what), Ok(OperatorReply::Volume(volume))) => {
                self.add_guest(sim, what, volume.id)
            }
            (Purpose::Own(what, id), answer) => {
                // After a refusal the attach is refused too, which is how the world learns of a lost holder.
                let _ = self.owners().on_owned(what.number, id, answer);
                self.owners().guests.get_mut(&what.number).expect("it has asked").is_attached = true;
                self.attach(sim, what);
            }
            (Purpose::Confirm(number, id), answer) if self.owners().guests.contains_key(&number) => {
                match self.owners().on_owned(number, id, answer) {
                    Ok(()) => self.announce(sim, number),
                    Err(refusal) => self.end_handshake(sim, number, Err(refusal)),
                }
            }
            (Purpose::Announce(number, announcement), answer)
                if self.owners().guests.contains_key(&number) =>
            {
                let Owners { table, guests, .. } = self.owners();
                if let Ok(OperatorReply::Owner(OwnerReply::Disks(disks))) = &answer {
                    table.on_write_announced(&announcement, disks);
                    table.on_write_granted(guests[&number].connection);
                }
                self.end_handshake(sim, number, answer.map(drop));
            }
            (Purpose::Renew, Ok(OperatorReply::Owner(OwnerReply::Disks(disks)))) => {
                for chore in self.owners().table.reconcile(&disks) {
                    // A guest that the server lacks was fenced, and its attachment learns of that.
                    if let Chore::Release(release) = chore {
                        sim.tally.did("owners of dead exporters", 1);
                        self.owners().ask(sim, Purpose::Release, OperatorRequest::Owner(release));
                    }
                }
            }
            (Purpose::LookUp(what), answer) => {
                sim.violation(format!("{} is not found: {answer:?}", what.target))
            }
            _ => {}
        }
        self.owners().table.take_effects();
    }

    fn add_guest(&mut self, sim: &mut Sim, what: Attach, volume: VolumeId) {
        let (number, now) = (what.number, sim.clock(self.host));
        let consumer = Consumer::Process { pid: 1, started: number };
        let peer = Peer { consumer: Some(consumer.clone()), ..Peer::default() };
        let key = (consumer, format!("{}+guest", what.target));
        let disk = Disk { id: (volume, None), target: what.target.clone(), mode: Mode::Own };
        let owners = self.owners();
        let connection =
            owners.table.add_guest(&key, &peer, disk, (GuestId(number << 32), PoolIdentity::default()), now);
        owners.table.admit(connection).expect("the node has no tools");
        owners.guests.insert(number, Guest { key, connection, volume, is_attached: false });
        owners.own(sim, number, |id| Purpose::Own(what, id));
    }

    fn announce(&mut self, sim: &mut Sim, number: u64) {
        let owners = self.owners();
        let connection = owners.guests[&number].connection;
        owners.table.prepare(connection, 0, true, [].into());
        owners.table.establish(connection, true);
        owners.table.begin_write(connection).expect("a guest may write");
        let announcement = owners.table.announcement(connection).expect("the pool records owners");
        let request = OperatorRequest::Owner(announcement.request.clone());
        owners.ask(sim, Purpose::Announce(number, announcement), request);
    }

    fn end_handshake(&mut self, sim: &mut Sim, number: u64, result: Result<(), Refusal>) {
        let Some(attachment) =
            self.attachments.get_mut(&number).filter(|attachment| attachment.stage == Stage::Attaching)
        else {
            return;
        };
        sim.tally.did("first writes of guests", u64::from(result.is_ok()));
        attachment.stage = if result.is_ok() { Stage::Open } else { Stage::Failed };
        // The guest was evicted during its handshake, and the world starts another.
        attachment.error =
            result.err().map(|refusal| RequestError::Refused(Refusal { kind: RefusalKind::Busy, ..refusal }));
    }

    /// A guest exits with its attachment.
    pub(super) fn part_with_guests(&mut self, sim: &mut Sim) {
        let Some(owners) = &mut self.owners else { return };
        let is_over = |number: &u64| {
            self.attachments.get(number).is_none_or(|attachment| attachment.stage == Stage::Released)
        };
        let gone = owners.guests.iter().filter(|(number, guest)| guest.is_attached && is_over(number));
        for number in Vec::from_iter(gone.map(|(number, _)| *number)) {
            let guest = owners.guests.remove(&number).expect("it was just listed");
            if let Some(release) = owners.table.part(guest.connection, Parting::Closed, [].into()) {
                owners.ask(sim, Purpose::Release, OperatorRequest::Owner(release));
            }
        }
    }
}
