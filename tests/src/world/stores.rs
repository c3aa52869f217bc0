//! The stores of a replicated pool: their start, what befalls them, and a last look at their disks.

use csnap_storage::Storage;
use csnap_storage::sim::{Fault as DiskFault, FaultError, OperationKind, SimNode, executor};
use csnap_store::core::Store;
use csnap_store::message::{Order, Role};

use super::{Undo, World};
use crate::model::stores::compare;
use crate::plan::{Fault, StoreFault};
use crate::process::Process;
use crate::sim::{Ask, Event, POOL, ProcId, Spawn, node_name};

/// For an election, a resync, and a store that waits to open its disk again, microseconds.
pub(super) const PATIENCE: u64 = 60_000_000;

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
        self.start_lockds();
        self.start_stores();
        for host in self.sim.plan.stores.clients.clone() {
            self.sim.spawn(host, Spawn::FileClient);
        }
        for host in self.sim.plan.stores.tenants.clone() {
            self.sim.spawn(host, Spawn::Tenant);
        }
        self.settle();
        self.begin_storm();
        self.run_until(self.sim.now() + self.sim.plan.storm, |_| false);
        let (stores, faults) = (&self.sim.plan.stores, &self.sim.tally.faults);
        let changes_voters = [
            StoreFault::LoseDisk,
            StoreFault::Rot,
            StoreFault::RotAnywhere,
            StoreFault::Restore,
            StoreFault::Members,
        ];
        if stores.quorum >= stores.hosts.len()
            && !changes_voters.iter().any(|fault| faults.contains_key(fault.name()))
            && self.sim.rng.chance(0.7)
        {
            self.end_with_one_survivor();
            if self.is_over {
                return;
            }
        }
        self.calm_down();
        if self.sim.stores.is_overwhelmed {
            self.run_until(self.sim.now() + 5_000_000, |_| false);
            self.is_over = true;
            return self.check_history();
        }
        let before = self.file_clients();
        let goes_on =
            |world: &Self| world.file_clients().iter().zip(&before).all(|(now, before)| now > before);
        if self.expect_within(PATIENCE, "every client is answered again", goes_on) {
            self.expect_failover();
            self.check_history();
        }
    }

    pub(super) fn file_clients(&self) -> Vec<u64> {
        let answered = |process: &Process| {
            if let Process::FileClient(client) = process { Some(client.answered) } else { None }
        };
        self.procs.values().filter_map(|slot| answered(slot.process.as_ref()?)).collect()
    }

    pub(super) fn store(&self, seat: usize) -> Option<(ProcId, &Store)> {
        let proc = self.sim.find(self.sim.plan.stores.hosts[seat], "store")?;
        let Process::Store(store) = self.process(proc)? else { return None };
        Some((proc, store.core()?))
    }

    pub(super) fn store_seats(&self) -> std::ops::Range<usize> {
        0..self.sim.plan.stores.hosts.len()
    }

    pub(super) fn leading_seat(&self) -> Option<usize> {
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
            && self
                .member_seats()
                .into_iter()
                .all(|seat| self.store(seat).is_some_and(|(_, store)| is_well(store)))
    }

    fn member_seats(&self) -> Vec<usize> {
        self.store_seats().filter(|seat| self.is_member(*seat)).collect()
    }

    pub(super) fn strike_stores_again(&mut self) {
        let of_stores: Vec<_> =
            self.sim.plan.faults.iter().copied().filter(|fault| matches!(fault, Fault::Store(_))).collect();
        if !self.calm && !of_stores.is_empty() {
            let fault = of_stores[self.sim.rng.index(of_stores.len())];
            self.strike(fault);
        }
    }

    /// The guest of a fenced exporter goes on for a while, and is then started elsewhere.
    pub(super) fn is_given_up(&self, guest: usize, exporter: ProcId) -> bool {
        self.sim.stores.fenced.contains(&exporter)
            && (self.sim.now() / 100_000 + guest as u64).is_multiple_of(16)
    }

    pub(super) fn ask_store(&mut self, seat: usize, ask: Ask) -> bool {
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
        let may_restore = [StoreFault::Rot, StoreFault::RotAnywhere, StoreFault::Restore];
        if may_restore.iter().any(|fault| self.sim.plan.faults.contains(&Fault::Store(*fault))) {
            self.back_up_store(any);
        }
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
                let lockds = self.sim.plan.lockds.clone().into_iter();
                let is_whole_host = self.sim.plan.stores.has_witness && self.sim.rng.chance(0.5);
                let others =
                    self.sim.plan.stores.hosts.clone().into_iter().chain(lockds.filter(|_| is_whole_host));
                for other in others {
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
                let nth = 1 + self.sim.rng.below(30);
                self.sim.note(|| format!("seat {seat}: {kind:?} number {nth} from now is to fail"));
                // Two could strike a read and its repetition. That is a bad sector, and damage must keep to a minority.
                if kind != OperationKind::Read || self.sim.stores.failing_reads.insert(seat) {
                    self.sim.disks[disk].fail(DiskFault::once(kind, nth, FaultError::Io));
                }
            }
            (StoreFault::Full, _) => {
                self.sim.stores.failing.insert(seat);
                self.sim.was_full = true;
                self.sim.disks[disk].set_capacity(Some(0));
                self.undo_later(lasts, Undo::StoreDisks);
            }
            (StoreFault::LoseDisk, _) => return self.lose_store_disk(seat),
            (StoreFault::Rot, _) => return self.damage_store(seat, false),
            (StoreFault::RotAnywhere, _) => return self.damage_store(seat, true),
            (StoreFault::Restore, _) => return self.store_seats().any(|seat| self.restore_store(seat)),
            (StoreFault::LoseHost, Some(proc))
                if self.sim.plan.stores.quorum == 1 && self.begin_damage(seat, false) =>
            {
                self.sim.stores.lost.insert(seat);
                self.kill(proc, true);
            }
            (StoreFault::LoseHost, _) => return false,
            (StoreFault::LoseKey, _) => return self.lose_key(seat),
            (StoreFault::RestoreKey, _) => return self.restore_key(seat),
            (StoreFault::Members, _) => return self.change_members(),
            (StoreFault::Scrub, _) => {
                let damaged = self.sim.stores.damaged.keys().next().copied();
                return self.ask_store(damaged.unwrap_or(seat), Ask::Order(Order::Files));
            }
        }
        true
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
        if self.sim.plan.stores.hosts.is_empty() || self.sim.violation.is_some() || self.is_over {
            return;
        }
        let others: Vec<_> = self
            .procs
            .keys()
            .copied()
            .filter(|proc| match self.process(*proc) {
                Some(Process::Store(_)) => false,
                Some(Process::Lockd(_)) => !self.sim.plan.stores.has_witness,
                _ => true,
            })
            .collect();
        others.into_iter().for_each(|proc| self.kill(proc, true));
        self.is_over = true;
        for seat in std::mem::take(&mut self.sim.stores.lost) {
            self.start_again(self.sim.plan.stores.hosts[seat], Spawn::Store);
        }
        self.settle();
        self.run_until(self.sim.now() + 300_000, |_| false);
        let index = |world: &Self, seat: &usize| world.store(*seat).map(|(_, store)| store.state().index);
        let are_alike = |world: &Self| {
            let seats = world.member_seats();
            seats.iter().all(|seat| index(world, seat) == index(world, &seats[0])) && world.stores_are_well()
        };
        if !self.scrub() || !self.expect_within(PATIENCE, "the replicas are alike", are_alike) {
            return;
        }
        let seats = self.member_seats();
        self.is_stopping = true;
        seats.iter().for_each(|seat| _ = self.ask_store(*seat, Ask::Stop));
        self.settle();
        self.expect_within(PATIENCE, "the stores stop", |world| {
            seats.iter().all(|seat| world.store(*seat).is_none())
        });
        for seat in seats {
            let replica = self.sim.disks[self.sim.store_disk(seat)].fork();
            replica.power_loss(self.sim.rng.next_u64());
            let verdict = compare(&self.sim.disks[POOL], &replica, "");
            self.sim.judge(verdict.map_err(|what| format!("the replica of seat {seat}: {what}")));
        }
    }

    /// Scrubs the damaged replicas until they are sound. That takes in those that were copied from them meanwhile.
    fn scrub(&mut self) -> bool {
        let until = self.sim.now() + PATIENCE;
        let all = self.store_seats().filter(|_| self.sim.tally.faults.contains_key(StoreFault::Rot.name()));
        for seat in Vec::from_iter(all) {
            self.sim.stores.on_damage(seat, 0);
        }
        let damaged = |world: &Self| {
            Vec::from_iter(
                world.member_seats().into_iter().filter(|seat| world.sim.stores.damaged.contains_key(seat)),
            )
        };
        while self.sim.now() < until && self.sim.violation.is_none() && !damaged(self).is_empty() {
            damaged(self).into_iter().for_each(|seat| _ = self.ask_store(seat, Ask::Order(Order::Files)));
            self.settle();
            self.run_until(self.sim.now() + 250_000, |_| false);
        }
        self.expect_within(0, "a scrub repairs all damage", |world| damaged(world).is_empty())
    }
}
