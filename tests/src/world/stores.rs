//! The stores of a replicated pool: their start, what befalls them, and a last look at their disks.

use csnap_storage::sim::{Fault as DiskFault, FaultError, OperationKind, SimDisk, SimNode, executor};
use csnap_storage::{BLOCK_BYTES, Storage};
use csnap_store::core::Store;
use csnap_store::message::{Order, Role};
use csnap_store::state::PRIVATE;

use super::{Undo, World};
use crate::model::stores::compare;
use crate::plan::StoreFault;
use crate::process::Process;
use crate::sim::{Ask, Event, POOL, ProcId, Spawn, node_name};

/// For an election, a resync, and a store that waits to open its disk again, microseconds.
const PATIENCE: u64 = 60_000_000;

/// No disk is lost within this time of a change of the members, which until then may be known to that disk alone.
const SETTLED_AFTER: u64 = 3_000_000;

impl World {
    pub(super) fn start_stores(&mut self) {
        if self.sim.plan.stores.hosts.is_empty() {
            return;
        }
        self.sim.stores.answer_blocking_reads(&self.sim.disks[POOL]);
        for host in self.sim.plan.stores.hosts.clone() {
            self.sim.spawn(host, Spawn::Store);
        }
        self.settle();
        self.expect_within(PATIENCE, "the stores form a group", Self::stores_are_well);
        if self.sim.plan.nodes > 0 {
            let founder = self.sim.spawn(self.sim.plan.stores.hosts[0], Spawn::FileClient);
            self.settle();
            self.expect_within(PATIENCE, "the pool is made", |world| !world.sim.is_alive(founder));
        }
    }

    /// The life of a world without nodes.
    pub(super) fn run_file_clients(&mut self) {
        self.start_stores();
        for host in self.sim.plan.stores.clients.clone() {
            self.sim.spawn(host, Spawn::FileClient);
        }
        self.settle();
        self.begin_storm();
        self.run_until(self.sim.now() + self.sim.plan.storm, |_| false);
        self.calm_down();
        let before = self.file_clients();
        let goes_on =
            |world: &Self| world.file_clients().iter().zip(&before).all(|(now, before)| now > before);
        if self.expect_within(PATIENCE, "every client is answered again", goes_on) {
            self.check_history();
        }
    }

    fn file_clients(&self) -> Vec<u64> {
        let answered = |process: &Process| {
            if let Process::FileClient(client) = process { Some(client.answered) } else { None }
        };
        self.procs.values().filter_map(|slot| answered(slot.process.as_ref()?)).collect()
    }

    fn store(&self, seat: usize) -> Option<(ProcId, &Store)> {
        let proc = self.sim.find(self.sim.plan.stores.hosts[seat], "store")?;
        let Process::Store(store) = self.process(proc)? else { return None };
        Some((proc, store.core()?))
    }

    fn store_seats(&self) -> std::ops::Range<usize> {
        0..self.sim.plan.stores.hosts.len()
    }

    fn leading_seat(&self) -> Option<usize> {
        self.store_seats()
            .filter_map(|seat| {
                Some((self.store(seat).filter(|(_, store)| store.leads())?.1.state().term, seat))
            })
            .max()
            .map(|(_, seat)| seat)
    }

    /// All run, vote, and see each other well.
    fn stores_are_well(&self) -> bool {
        let is_well = |store: &Store| {
            store.state().group != 0
                && store
                    .view()
                    .members
                    .iter()
                    .all(|member| matches!(member.role, Role::Leader | Role::Follower))
        };
        self.leading_seat().is_some()
            && self.store_seats().all(|seat| self.store(seat).is_some_and(|(_, store)| is_well(store)))
    }

    fn ask_store(&mut self, seat: usize, ask: Ask) -> bool {
        self.store(seat).map(|(proc, _)| proc).is_some_and(|proc| {
            self.tell(proc, Event::Ask(ask));
            true
        })
    }

    pub(super) fn strike_store(&mut self, fault: StoreFault) -> bool {
        let any = self.sim.rng.index(self.store_seats().len());
        let seat = self.leading_seat().filter(|_| self.sim.rng.chance(0.6)).unwrap_or(any);
        let (host, disk, lasts) = (
            self.sim.plan.stores.hosts[seat],
            self.sim.store_disk(seat),
            100_000 + self.sim.rng.below(4_000_000),
        );
        match (fault, self.sim.find(host, "store")) {
            (StoreFault::Kill, Some(proc)) => self.kill(proc, false),
            (StoreFault::Pause, Some(proc)) => self.pause_for(proc, 4_000_000),
            (StoreFault::Kill | StoreFault::Pause, None) => return false,
            (StoreFault::Stop, _) => return self.ask_store(seat, Ask::Stop),
            (StoreFault::Move, _) => {
                let node = node_name(self.sim.plan.stores.hosts[any]);
                return self.ask_store(seat, Ask::Order(Order::Move { node }));
            }
            (StoreFault::Isolate, _) => {
                for other in self.sim.plan.stores.hosts.clone() {
                    self.sim.net.block(host, other);
                    self.sim.net.block(other, host);
                }
                if self.sim.rng.chance(0.3) {
                    let now = self.sim.now();
                    self.sim.clocks[host.0].stop(now);
                    self.undo_later(lasts, Undo::Clock(host));
                }
                self.undo_later(lasts, Undo::Heal);
            }
            (StoreFault::PowerLoss, _) => {
                self.sim.net.set_dark(host, true, &mut self.sim.queue);
                self.lose_power_of(host);
                self.undo_later(lasts, Undo::Light(host));
            }
            (StoreFault::IoFails, _) => {
                let kind =
                    [OperationKind::Sync, OperationKind::Write, OperationKind::Read][self.sim.rng.index(3)];
                self.sim.stores.failing.insert(seat);
                self.sim.disks[disk].fail(DiskFault::once(kind, 1 + self.sim.rng.below(30), FaultError::Io));
            }
            (StoreFault::Full, _) => {
                self.sim.stores.failing.insert(seat);
                self.sim.was_full = true;
                self.sim.disks[disk].set_capacity(Some(0));
                self.undo_later(lasts, Undo::StoreDisks);
            }
            (StoreFault::LoseDisk, _) => return self.lose_store_disk(seat, lasts / 4),
            (StoreFault::Rot, _) => return self.rot(),
        }
        true
    }

    fn lose_store_disk(&mut self, seat: usize, lasts: u64) -> bool {
        let has_all_votes = |seat| {
            self.store(seat)
                .is_some_and(|(_, store)| store.state().members.voters().count() == self.store_seats().len())
        };
        let is_settled = self.sim.now() > self.sim.stores.changed_at + SETTLED_AFTER
            && self.store_seats().all(has_all_votes);
        let Some((proc, _)) = self
            .store(seat)
            .filter(|_| is_settled && !self.sim.stores.is_replacing && self.store_seats().len() > 1)
        else {
            return false;
        };
        self.kill(proc, true);
        let (disk, at) = (SimDisk::new(self.sim.rng.next_u64()), self.sim.store_disk(seat));
        disk.set_stepped(true);
        disk.set_buffered();
        (self.seen[at], self.sim.disks[at], self.sim.stores.is_replacing) = (0, disk, true);
        self.undo_later(lasts, Undo::Light(self.sim.plan.stores.hosts[seat]));
        true
    }

    fn rot(&mut self) -> bool {
        let Some(files) = self
            .store(0)
            .map(|(_, store)| store.state().names.sizes().collect::<Vec<_>>())
            .filter(|files| !files.is_empty())
        else {
            return false;
        };
        let (file, size) = files[self.sim.rng.index(files.len())];
        let (path, at, disk) = (
            format!("{PRIVATE}/files/{file}"),
            self.sim.rng.below(size.clamp(1, 1 << 20)),
            &self.sim.disks[self.sim.store_disk(0)],
        );
        disk.peek_at(&path, at, 1).and_then(|byte| disk.poke(&path, at, &[!*byte.first()?]).ok()).is_some()
    }

    /// Leaves every store room for urgent writes only.
    pub(super) fn fill_stores(&mut self) {
        for seat in self.store_seats() {
            let (disk, plenty) = (&self.sim.disks[self.sim.store_disk(seat)], 1 << 40);
            let copy = disk.fork();
            copy.set_capacity(Some(plenty));
            let used =
                plenty - executor::run(copy.storage(SimNode(0)).free_bytes()).expect("it has no fault");
            disk.set_capacity(Some(used + 30 * self.sim.plan.stores.sizes.segment_bytes));
            self.sim.stores.failing.insert(seat);
        }
    }

    pub(super) fn mend_store_disks(&mut self) {
        for seat in self.store_seats() {
            self.sim.disks[self.sim.store_disk(seat)].heal();
            self.sim.disks[self.sim.store_disk(seat)].set_capacity(None);
        }
    }

    /// Without clients the replicas come to rest, and scrub. Stopped, and after a power loss, each is the pool.
    pub(super) fn check_replicas(&mut self) {
        if self.sim.plan.stores.hosts.is_empty() || self.sim.violation.is_some() {
            return;
        }
        let others: Vec<_> = self
            .procs
            .keys()
            .copied()
            .filter(|proc| !matches!(self.process(*proc), Some(Process::Store(_))))
            .collect();
        others.into_iter().for_each(|proc| self.kill(proc, true));
        self.is_over = true;
        self.run_until(self.sim.now() + 300_000, |_| false);
        let index = |world: &Self, seat| world.store(seat).map(|(_, store)| store.state().index);
        let are_alike = |world: &Self| {
            world.store_seats().all(|seat| index(world, seat) == index(world, 0)) && world.stores_are_well()
        };
        if !self.expect_within(PATIENCE, "the replicas are alike", are_alike) {
            return;
        }
        if self.sim.tally.faults.contains_key(crate::plan::Fault::Store(StoreFault::Rot).name()) {
            self.scrub();
        }
        self.is_stopping = true;
        self.store_seats().for_each(|seat| _ = self.ask_store(seat, Ask::Stop));
        self.settle();
        self.expect_within(PATIENCE, "the stores stop", |world| {
            world.store_seats().all(|seat| world.store(seat).is_none())
        });
        for seat in self.store_seats() {
            let replica = self.sim.disks[self.sim.store_disk(seat)].fork();
            replica.power_loss(self.sim.rng.next_u64());
            let verdict = compare(&self.sim.disks[POOL], &replica, "");
            self.sim.judge(verdict.map_err(|what| format!("the replica of seat {seat}: {what}")));
        }
    }

    /// Only the first mebibyte of a file rots.
    fn scrub(&mut self) {
        for seat in self.store_seats() {
            let files: Vec<_> =
                self.store(seat).iter().flat_map(|(_, store)| store.state().names.sizes()).collect();
            for (file, size) in files {
                let bytes = 0..size.min(1 << 20).next_multiple_of(BLOCK_BYTES as u64);
                self.ask_store(seat, Ask::Order(Order::Sums { file, bytes, at_least: 0 }));
            }
        }
        self.settle();
        self.run_until(self.sim.now() + 3_000_000, |_| false);
    }
}
