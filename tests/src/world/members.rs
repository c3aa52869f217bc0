//! An operator who adds, removes and replaces replicas, as the manual says, and who recovers a pool from its last replica.

use csnap_storage::sim::{SimDisk, SimNode, executor};
use csnap_store::disk::Survivor;
use csnap_store::message::Order;
use csnap_store::state::Members;

use super::World;
use crate::model::stores::address_of;
use crate::process::file_client::record_reads_of;
use crate::sim::{Ask, node_name};

impl World {
    /// As the store that is furthest on knows them.
    fn members(&self) -> Option<&Members> {
        let states = self.store_seats().filter_map(|seat| Some(self.store(seat)?.1.state()));
        states.filter(|state| state.group != 0).max_by_key(|state| state.index).map(|state| &state.members)
    }

    pub(super) fn is_member(&self, seat: usize) -> bool {
        let node = node_name(self.sim.plan.stores.hosts[seat]);
        self.members().map_or(seat < self.sim.plan.stores.founders(), |members| members.0.contains_key(&node))
    }

    /// `None` unless a leader and a majority of the voters run and agree on them.
    pub(super) fn agreed_members(&self) -> Option<Members> {
        let members = &self.store(self.leading_seat()?)?.1.state().members;
        let seats = self.store_seats().filter(|seat| self.is_member(*seat));
        let agrees =
            |seat: &usize| self.store(*seat).is_some_and(|(_, store)| store.state().members == *members);
        // A replica that has missed a change of the members may need the votes of the former ones.
        let is_known = |seat| {
            agrees(&seat)
                || self.sim.stores.damaged.contains_key(&seat)
                || self.sim.stores.has_stored_members(seat)
        };
        (Some(members) == self.members() && seats.clone().all(is_known)).then(|| members.clone())
    }

    /// Takes the next step of a replacement.
    pub(super) fn change_members(&mut self) -> bool {
        let (Some(leader), Some(members)) = (self.leading_seat(), self.members().cloned()) else {
            return false;
        };
        let hosts = &self.sim.plan.stores.hosts;
        let is_lost = |seat: &usize| self.sim.stores.lost.contains(seat);
        let lost = self.store_seats().filter(is_lost).find(|seat| self.is_member(*seat));
        let spare = self.store_seats().find(|seat| !self.is_member(*seat) && !is_lost(seat));
        let order = match (lost, spare) {
            (Some(seat), None) => Order::Remove { node: node_name(hosts[seat]) },
            (_, Some(seat)) if self.store(seat).is_some_and(|(_, store)| store.state().group == 0) => {
                Order::Add { node: node_name(hosts[seat]), address: address_of(seat) }
            }
            // A removed store runs on until its place is needed.
            (_, Some(seat)) if self.agreed_members().is_some() && self.sim.rng.chance(0.3) => {
                let empty = SimDisk::new(self.sim.rng.next_u64());
                self.sim.stores.damaged.remove(&seat);
                self.replace_store_disk(seat, empty);
                return true;
            }
            (None, None) if members.voters().count() == hosts.len() || hosts.len() == 2 => {
                Order::Remove { node: node_name(hosts[self.sim.rng.index(hosts.len())]) }
            }
            _ => return false,
        };
        self.sim.stores.changed_at = self.sim.now();
        self.ask_store(leader, Ask::Order(order))
    }

    /// Every replica but one is lost under load. With a quorum of all, that one has every answered write: as a stopped directory,
    /// if it passes for a pool, and after a recovery.
    pub(super) fn end_with_one_survivor(&mut self) {
        let seat = self.sim.rng.index(self.sim.plan.stores.founders());
        let Some((survivor, _)) = self.store(seat).filter(|(proc, _)| !self.sim.is_paused(*proc)) else {
            return;
        };
        (self.is_over, self.is_stopping) = (true, true);
        let others: Vec<_> = self.procs.keys().copied().filter(|proc| *proc != survivor).collect();
        others.into_iter().for_each(|proc| self.kill(proc, true));
        self.mend_store_disks();
        self.run_until(self.sim.now() + 1_000_000, |_| false);
        self.ask_store(seat, Ask::Stop);
        self.settle();
        self.run_until(self.sim.now() + 30_000_000, |world| !world.sim.is_alive(survivor));

        // Up to here every read counts. A recovery may lose an unanswered write, even one that a read has returned.
        self.check_history();
        self.sim.history.forget_reads_of_unanswered_writes();
        let disk = self.sim.disks[self.sim.store_disk(seat)].fork();
        disk.power_loss(self.sim.rng.next_u64());
        record_reads_of(&mut self.sim, &disk, false);
        let (node, sizes) = (node_name(self.sim.plan.stores.hosts[seat]), self.sim.plan.stores.sizes);
        let recovered = executor::run(Box::pin(async {
            let survivor =
                Survivor::open(disk.storage(SimNode(0)), &node, sizes).await?.expect("it has a copy");
            let damage = survivor.remains().damage;
            survivor.recover(1, 0, address_of(seat)).await.map(|()| damage)
        }));
        match recovered {
            Ok(damage) if damage.is_empty() => {
                self.sim.tally.reached("a pool was recovered from one replica");
                disk.power_loss(self.sim.rng.next_u64());
                record_reads_of(&mut self.sim, &disk, true);
                self.check_history();
            }
            // The manual promises nothing of a survivor that was being refilled.
            Ok(damage) if matches!(&damage[..], [only] if only.starts_with("a resync was interrupted")) => {}
            other => self.sim.violation(format!("the recovery from seat {seat}: {other:?}")),
        }
    }
}
