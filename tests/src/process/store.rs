//! A store: the real core and disk procedures, on a simulated disk and network.

use std::collections::BTreeSet;
use std::ops::Range;
use std::rc::Rc;
use std::sync::Arc;

use csnap_proto::Time;
use csnap_storage::replicated::board::Board;
use csnap_storage::replicated::protocol::{FILE_BYTES_MAX, FileId};
use csnap_storage::sim::{SimNode, SimStorage};
use csnap_store::core::{Input, Output, Settings, Store, Ticker};
use csnap_store::disk::{Disk, DiskError, Done, Job, Recovered};
use csnap_store::message::{Condition, Order, Response};

use super::pool_link::{decode, payload_of};
use super::witness::WitnessLine;
use crate::model::stores::{address_of, seat_at};
use crate::net::NetConn;
use crate::sim::{Ask, Event, Happening, HostId, ProcId, Sim, node_name};
use crate::tasks::Tasks;
use crate::world::{Deed, Script};

/// The timer after which a store whose disk has failed starts anew.
const REOPEN: u64 = 1;

/// The timer for the next step of a scrub, and the connection of its operator.
const SCRUB: u64 = 2;
const SCRUB_CONN: u64 = u64::MAX - 1;

/// Of a journal record.
const HEADER_BYTES: usize = 36;

enum Ended {
    Opened(Box<Result<(Disk<SimStorage>, Recovered), DiskError>>),
    Job(Done),
}

/// See the module.
pub struct StoreProc {
    id: ProcId,
    host: HostId,
    seat: usize,
    tasks: Tasks<Ended>,
    running: Option<(Rc<Disk<SimStorage>>, Store)>,
    ticker: Ticker,
    /// The connections that have named their session.
    greeted: BTreeSet<NetConn>,
    /// What a scrub has yet to read, once it knows the files.
    unscrubbed: Option<Vec<(FileId, Range<u64>)>>,
    is_scrubbing: bool,
    witness: Option<WitnessLine>,
}

impl StoreProc {
    pub(super) fn start(sim: &mut Sim, id: ProcId, host: HostId) -> Self {
        let seat = sim.plan.stores.hosts.iter().position(|its| *its == host).expect("the host has a replica");
        Self {
            id,
            host,
            seat,
            tasks: Tasks::new(id, sim.ready.clone()),
            running: None,
            ticker: Ticker::new(sim.clock(host)),
            greeted: BTreeSet::new(),
            unscrubbed: None,
            is_scrubbing: false,
            witness: sim.plan.stores.has_witness.then(|| WitnessLine::new(sim, id, host)),
        }
    }

    /// Its core, once the disk is open.
    #[must_use]
    pub fn core(&self) -> Option<&Store> {
        self.running.as_ref().map(|(_, store)| store)
    }

    pub(super) fn deadline(&self) -> Option<Time> {
        let of_core = self.running.as_ref().map(|_| self.ticker.deadline());
        of_core.into_iter().chain(self.witness.as_ref().and_then(WitnessLine::deadline)).min()
    }

    pub(super) fn on_event(&mut self, sim: &mut Sim, event: Event) {
        let answers = self.witness.as_mut().and_then(|witness| witness.on_event(sim, &event));
        let inputs = match event {
            Event::Start => return self.open(sim),
            _ if let Some(answers) = answers => answers,
            Event::Ask(Ask::Key(op)) => {
                return self.witness.iter_mut().for_each(|it| it.ask(sim, 0, op.clone()));
            }
            Event::Task(task) => match self.tasks.poll(task) {
                Some(Ended::Opened(opened)) => return self.on_opened(sim, *opened),
                Some(Ended::Job(done)) => vec![Input::Done(done)],
                None => return,
            },
            Event::Tick => Vec::new(),
            Event::Received { conn, payload } if self.greeted.insert(conn) => {
                vec![Input::Client { conn: conn.0, session: decode(&payload.bytes) }]
            }
            Event::Received { conn, payload } => decode::<Vec<_>>(&payload.bytes)
                .into_iter()
                .map(|request| Input::Request { conn: conn.0, request })
                .collect(),
            Event::Closed { conn } => vec![Input::Closed { conn: conn.0 }],
            Event::Said(bytes) => vec![Input::Peer(decode(&bytes))],
            Event::Ask(Ask::Order(Order::Files)) if self.is_scrubbing => return,
            Event::Ask(Ask::Order(Order::Files)) | Event::Timer(SCRUB) => {
                Vec::from_iter(self.next_of_scrub(sim).map(|order| Input::Order { conn: SCRUB_CONN, order }))
            }
            Event::Ask(Ask::Order(order)) => vec![Input::Order { conn: u64::MAX, order }],
            Event::Ask(Ask::Stop) => vec![Input::Stop],
            Event::Timer(REOPEN) => return sim.exit(self.id, "its disk has failed"),
            _ => return,
        };
        let Some((disk, store)) = &mut self.running else { return };
        store.set_overfilled(disk.is_overfilled());
        store.set_used_bytes(disk.used_bytes());
        // For some stores a month passes in under three seconds, so that they scrub themselves.
        if self.id.0.is_multiple_of(4) {
            store.set_time(sim.now());
        }
        (0..self.ticker.take_due(sim.clock(self.host))).for_each(|_| store.take_in(Input::Tick));
        inputs.into_iter().for_each(|input| store.take_in(input));
        let outputs = store.settle();
        self.ticker.sleep_for(store.ticks_to_sleep());
        sim.stores.boards[&self.seat].set_applied(store.applied());
        for output in outputs {
            self.carry_out(sim, output);
        }
        sim.stores.synced.extend(self.core().map(|store| (self.seat, store.synced_index())));
    }

    /// A replica is sound again after a whole scrub that began after its last damage.
    fn next_of_scrub(&mut self, sim: &mut Sim) -> Option<Order> {
        self.is_scrubbing = self.running.is_some();
        let Some(left) = &self.unscrubbed else {
            // As with the command, only a replica that follows a leader counts as scrubbed.
            if self.core().is_some_and(|store| store.view().leader.is_some()) {
                sim.stores.scrubbing.insert(self.seat);
            }
            return Some(Order::Files);
        };
        if let Some((file, bytes)) = left.last().cloned() {
            return Some(Order::Sums { file, bytes, at_least: 0 });
        }
        if sim.stores.scrubbing.remove(&self.seat) {
            sim.stores.damaged.remove(&self.seat);
        }
        (self.unscrubbed, self.is_scrubbing) = (None, false);
        None
    }

    fn on_scrubbed(&mut self, sim: &mut Sim, response: Response) {
        let wait = match (response, &mut self.unscrubbed) {
            (Response::Files(files), left) => {
                *left = Some(files.into_iter().map(|(file, ..)| (file, 0..FILE_BYTES_MAX)).collect());
                100
            }
            (Response::Sums(piece, _), Some(left)) if piece.damaged.is_empty() => {
                let (file, bytes) = left.pop().expect("it was asked for");
                left.extend((piece.bytes.end < bytes.end).then_some((file, piece.bytes.end..bytes.end)));
                100
            }
            _ => 50_000,
        };
        sim.tell(wait, self.id, Event::Timer(SCRUB));
    }

    fn open(&mut self, sim: &mut Sim) {
        let storage = sim.disks[sim.store_disk(self.seat)].storage(SimNode(self.id.0.into()));
        let keeps_id = sim.plan.canaries.keep_replica_id;
        let (new_id, sizes) =
            (if keeps_id { self.seat as u64 + 1 } else { sim.rng.next_u64().max(1) }, sim.plan.stores.sizes);
        let node = node_name(self.host);
        self.tasks.spawn(async move {
            Ended::Opened(Box::new(Box::pin(Disk::open(storage, &node, new_id, sizes)).await))
        });
    }

    fn on_opened(&mut self, sim: &mut Sim, opened: Result<(Disk<SimStorage>, Recovered), DiskError>) {
        let (disk, recovered) = match opened {
            Ok(opened) => opened,
            Err(error) => return self.on_failed(sim, &error.to_string(), false),
        };
        // The manual says to list the new members after a replacement. An empty store that lists only itself begins a new pool.
        let founders = sim.plan.stores.founders();
        let is_list_updated = founders <= 2
            && (self.seat, recovered.checkpoint.state.group) == (0, 0)
            && sim.stores.changed_at > 0;
        let replicas = sim
            .plan
            .stores
            .hosts
            .iter()
            .enumerate()
            .filter(|(seat, _)| *seat < founders || is_list_updated)
            .map(|(seat, host)| (node_name(*host), address_of(seat)))
            .collect();
        let settings = Settings {
            node: node_name(self.host),
            address: address_of(self.seat),
            replicas,
            quorum: sim.plan.stores.quorum,
            has_witness: self.witness.is_some(),
            sizes: sim.plan.stores.sizes,
            pid: self.id.0,
            dir: String::new(),
            seed: sim.rng.next_u64(),
        };
        sim.net.listen(&settings.address.to_string(), self.id, self.host);
        let store = Store::new(settings, recovered);
        match store.condition() {
            Condition::Complete => {}
            Condition::Incomplete(why) if sim.stores.damaged.contains_key(&self.seat) => {
                let is_restored = why.contains("its directory is an older copy");
                sim.tally.reached(if is_restored {
                    "a restored replica was recognised"
                } else {
                    "a replica found its files damaged"
                });
            }
            condition => sim.violation(format!("store {} on a sound disk: {condition:?}", self.id.0)),
        }
        // Few slots, so that files share them and the stamps run out of them.
        let board = Arc::new(Board::private(32));
        disk.use_board(Arc::clone(&board));
        sim.stores.boards.insert(self.seat, board);
        self.running = Some((Rc::new(disk), store));
    }

    fn on_failed(&mut self, sim: &mut Sim, why: &str, is_of_damage: bool) {
        sim.note(|| format!("store {} of {} fails: {why}", self.id.0, node_name(self.host)));
        // A file may be removed under a job.
        let is_damaged = sim.stores.damaged.contains_key(&self.seat);
        if !is_damaged && (is_of_damage || !sim.stores.failing.contains(&self.seat)) {
            sim.violation(format!("store {} on a sound disk: {why}", self.id.0));
        }
        sim.stores.scrubbing.remove(&self.seat);
        sim.tally.reached("a store's disk failed it");
        let wait = 100_000 + sim.rng.below(2_000_000);
        sim.tell(wait, self.id, Event::Timer(REOPEN));
    }

    fn carry_out(&mut self, sim: &mut Sim, output: Output) {
        let (disk, store) = self.running.as_ref().expect("it runs");
        match output {
            Output::Reply { conn, reply } => {
                sim.net.send(NetConn(conn), self.id, payload_of(&reply), &mut sim.queue)
            }
            Output::Respond { conn: SCRUB_CONN, response } => self.on_scrubbed(sim, response),
            Output::Respond { .. } => {}
            Output::Lockd { id, op } => self.witness.as_mut().expect("it has a witness").ask(sim, id, op),
            Output::Revoke => sim.stores.boards[&self.seat].revoke_all(),
            Output::Send { to, envelope } => {
                let host = sim.plan.stores.hosts[seat_at(to)];
                let Some(proc) = sim.find(host, "store") else { return };
                for way in sim.net.datagram(self.host, host) {
                    sim.tell(way, proc, Event::Said(payload_of(&envelope).bytes));
                }
            }
            Output::Start(job) => {
                if let Job::Append { record, .. } = &job {
                    let (hard, entries): (_, Vec<_>) = decode(&record.slice(HEADER_BYTES..));
                    let verdict = sim.stores.check_record(hard, &entries);
                    sim.judge(verdict);
                }
                let disk = Rc::clone(disk);
                self.tasks.spawn(async move { Ended::Job(disk.perform(job).await) });
            }
            Output::Note(text) => {
                sim.note(|| format!("store {} of {}: {text}", self.id.0, node_name(self.host)));
                let states = [
                    ("resyncing the changed", "a replica was resynced from the index"),
                    ("resyncing in full", "a replica got a full copy"),
                    ("resync goes on", "a resync was resumed"),
                    ("scrub has ended", "a replica scrubbed itself"),
                    ("is repaired", "a damaged block was repaired"),
                    ("no longer leads", "a store lost the lead"),
                    ("goes on without", "a replica went on without its partner"),
                    ("either can go on alone", "the witness knew both replicas"),
                    ("remove the replica", "a replica was removed"),
                ];
                if text.contains("is repaired") && !sim.stores.damaged.contains_key(&self.seat) {
                    sim.tally.did("repairs of replicas that were not damaged", 1);
                }
                if text.contains("asks lockd to go on") {
                    sim.stores.on_swap(self.seat);
                } else if text.contains("either can go on alone") {
                    sim.stores.alone.clear();
                }
                // Faults are most telling in the middle of something.
                if ["resyncing", "vote", "take disk", "remove the replica", "on without"]
                    .iter()
                    .any(|said| text.contains(said))
                    && sim.rng.chance(0.4)
                {
                    let wait = sim.rng.below(5_000);
                    sim.queue.push_in(wait, Happening::Script(Script::Stores));
                }
                states
                    .into_iter()
                    .filter(|(said, _)| text.contains(said))
                    .for_each(|(_, state)| sim.tally.reached(state));
            }
            Output::Failed(why) => self.on_failed(sim, &why, *store.condition() != Condition::Complete),
            Output::Stopped => sim.exit(self.id, "it was asked to stop"),
            Output::Agreed { entry, is_effective } => {
                if store.leads() {
                    sim.stores.known_to_leader = sim.stores.known_to_leader.max(entry.index);
                }
                let (now, mirror) = (sim.now(), sim.disks[crate::sim::POOL].clone());
                let verdict = sim.stores.on_agreed(&mirror, entry, is_effective, now);
                // A fenced process runs on, until somebody restarts it.
                if sim.judge(verdict) == Some(true) {
                    let fenced =
                        sim.links.iter().filter(|(_, link)| store.state().is_fenced(link.session_id()));
                    for proc in fenced.map(|(proc, _)| *proc).collect::<Vec<_>>() {
                        if sim.stores.fenced.insert(proc) {
                            sim.tally.reached("a running process was fenced");
                            let wait = sim.rng.below(10_000_000);
                            sim.queue
                                .push_in(wait, Happening::Script(Script::Strike { deed: Deed::Kill, proc }));
                            sim.orders.push(crate::sim::Order::Fenced(proc));
                        }
                    }
                }
            }
        }
    }
}
