//! The end of a world: calm comes, and within a bounded time everything that waits must be answered; then every volume and
//! every snapshot is read from its first byte to its last, what is left is deleted and must leave nothing behind, the
//! power is lost once more, and the medium itself must hold what was promised.

use std::cell::Cell;
use std::collections::BTreeSet;

use csnap_proto::{Name, RequestToken, Term, Time};
use csnap_server::check::{self, Wanted};
use csnap_server::replay::StateReplay;
use csnap_server::state::{State, Volume};
use csnap_server::term::{Follower, open_pool, take_over};
use csnap_storage::sim::{SimDisk, SimNode, SimStorage, executor};

use super::World;
use super::content::{check_held_space, current_content, snapshot_content};
use crate::model::Life;
use crate::process::Process;
use crate::sim::{POOL, ProcId};

/// What waits when calm comes must be answered within this, microseconds: a lease of a client's session, a takeover, a
/// session that somebody has to fence, and room.
const PATIENCE: u64 = 60_000_000;

/// Between two comparisons of the live state with its journal, microseconds.
const REST_LOOK_EVERY: u64 = 50_000;

impl World {
    pub(super) fn end_all(&mut self) {
        self.calm_down();
        self.calm_contenders();
        if !self.expect_of_locks() {
            return;
        }
        if !self.expect("everything that waited is answered", |world| {
            world.operators.are_idle() && world.guests_are_quiet() && world.serving().is_some()
        }) {
            return;
        }
        self.send_guests_home();
        if !self.expect("every volume is attached, flushed and read", Self::guests_are_home) {
            return;
        }
        if !self.read_all_snapshots() {
            return;
        }
        self.check_history();
        self.check_medium();
        if self.sim.violation.is_none() {
            self.check_figures();
        }
        if self.sim.violation.is_none() {
            self.delete_all();
        }
    }

    /// Liveness: without faults this comes within a bounded time.
    fn expect(&mut self, what: &str, done: impl Fn(&Self) -> bool) -> bool {
        self.expect_within(PATIENCE, what, done)
    }

    pub(super) fn expect_within(&mut self, patience: u64, what: &str, done: impl Fn(&Self) -> bool) -> bool {
        let until = self.sim.now() + patience;
        let came = self.run_until(until, done);
        if !came && self.sim.violation.is_none() {
            let waiting = self.waiting_guests();
            let (operators, serving) = (&self.operators, self.serving());
            let text = format!(
                "not within {patience} us of calm: {what}; serving: {serving:?}; {waiting:?}; {operators:?}"
            );
            self.sim.violation(text);
        }
        came
    }

    /// Lists what there is, and reads it.
    fn read_all_snapshots(&mut self) -> bool {
        let volumes = 0..self.sim.model.volumes.len();
        volumes.clone().for_each(|volume| self.list_snapshots(volume));
        self.settle();
        if !self.expect("snapshots are listed", |world| world.operators.are_idle()) {
            return false;
        }
        for volume in volumes {
            for (token, name) in self.listed(volume) {
                // A rename that nobody heard the end of is settled now.
                let snapshot = self.sim.model.volumes[volume].snapshots.get_mut(&token).expect("just listed");
                (snapshot.name, snapshot.renamed) = (name, None);
                snapshot.life = Life::Live;
                self.add_sweeper(volume, token);
            }
        }
        self.settle();
        self.expect("every snapshot is attached and read", Self::guests_are_home)
    }

    fn listed(&self, volume: usize) -> Vec<(RequestToken, Name)> {
        let model = &self.sim.model.volumes[volume];
        let listed: &BTreeSet<Name> = &self.operators.listed[volume];
        listed.iter().filter_map(|name| Some((model.snapshot_named(name)?, name.clone()))).collect()
    }

    /// What the medium holds if the power is lost now, and what a stranger makes of it.
    fn check_medium(&mut self) {
        let disk = self.sim.disks[POOL].fork();
        disk.power_loss(self.sim.rng.next_u64());
        let storage = disk.storage(SimNode(1));
        match executor::run(check::check(&storage, Wanted { data: Some(&|_, _| ()), ..Wanted::default() })) {
            Ok(report) if report.damage.is_empty() => {
                // A create that was cut short leaves a head; nothing leaves a layer, or sums.
                if let Some(leak) = report.leftovers.iter().find(|leftover| leftover.at.contains('.')) {
                    return self.sim.violation(format!("the verifier: a leak: {leak:?}"));
                }
            }
            Ok(report) => return self.sim.violation(format!("the verifier: {:?}", report.damage)),
            Err(error) => return self.sim.violation(format!("the verifier: {error}")),
        }
        let term = Term(self.sim.model.terms.last().0 + 1_000_000);
        let state = match take_over_pool(&storage, term) {
            Ok(state) => state,
            Err(what) => return self.sim.violation(format!("a takeover after the last power loss: {what}")),
        };
        if let Err(problems) = state.check() {
            self.sim.violation(format!("offline: {}", problems.join("; ")));
        }
        let verdict = self.check_contents(&disk, &state);
        self.sim.judge(verdict);
    }

    fn check_contents(&mut self, disk: &SimDisk, state: &State) -> Result<(), String> {
        let mut there = Vec::new();
        for index in 0..self.sim.model.volumes.len() {
            let volume = &mut self.sim.model.volumes[index];
            let known =
                state.volume_by_name(&volume.name).ok_or_else(|| format!("{} is gone", volume.name))?;
            let expected = volume.size_bytes.filter(|_| !volume.is_rolled_back);
            if expected.is_some_and(|size| size != known.size_bytes) {
                return Err(format!("{} has {} bytes, not {expected:?}", volume.name, known.size_bytes));
            }
            volume.check_survived(&current_content(disk, state, known)?)?;
            let rows: Vec<_> = state.snapshots(known.id).cloned().collect();
            volume.check_list(u64::MAX, &rows.iter().map(|row| row.name.clone()).collect())?;
            there.push(rows.iter().filter_map(|row| volume.snapshot_named(&row.name)).collect());
            for row in rows {
                let of = &self.sim.model.volumes[index];
                let token = of.snapshot_named(&row.name).expect("the list was just checked");
                let content = snapshot_content(disk, state, known.id, row.epoch)?;
                self.sim.model.read_snapshot(index, token, 0, &content)?;
            }
        }
        self.check_copies(disk, state)?;
        self.sim.model.check_together(&there)
    }

    /// The space that snapshots are said to hold is space that they take, whatever the servers before this one left unexamined.
    fn check_figures(&mut self) {
        let slot = self.serving().and_then(|id| self.procs.get_mut(&id));
        if let Some(Process::Server(server)) = slot.and_then(|slot| slot.process.as_mut()) {
            server.enable_sweeps();
        }
        let is_examined = |world: &Self| matches!(world.serving().and_then(|id| world.process(id)), Some(Process::Server(server)) if server.is_all_examined());
        if self.expect("every version is examined", is_examined) && self.come_to_rest() {
            let storage = self.sim.disks[POOL].fork().storage(SimNode(1));
            let verdict = read_pool(&storage).and_then(|state| check_held_space(&storage, &state));
            self.sim.judge(verdict);
        }
    }

    /// Everything is deleted: nothing stays behind in the store, and the live state is what its journal says.
    fn delete_all(&mut self) {
        for volume in 0..self.sim.model.volumes.len() {
            for (token, _) in self.listed(volume) {
                self.delete_snapshot(volume, token, true);
            }
        }
        if !self.expect("what was deleted is reaped", |world| {
            world.operators.are_idle() && world.store_is_empty()
        }) {
            return;
        }
        let is_merged = |world: &Self| matches!(world.serving().and_then(|id| world.process(id)), Some(Process::Server(server)) if server.is_all_merged());
        if !self.expect("layers are merged", is_merged) {
            return;
        }
        if self.come_to_rest() {
            let until = self.sim.now() + 100_000;
            self.run_until(until, |_| false);
        }
    }

    /// Waits until the live state is what its journal says.
    fn come_to_rest(&mut self) -> bool {
        // Replaying the journal after every event would take a fifth of a world's time.
        let next_look = Cell::new(0);
        let is_at_rest = |world: &Self| {
            let is_due = world.sim.now() >= next_look.get();
            if is_due {
                next_look.set(world.sim.now() + REST_LOOK_EVERY);
            }
            is_due && world.live_digest() == world.durable_digest()
        };
        self.expect("the server comes to rest", is_at_rest)
    }

    fn store_is_empty(&self) -> bool {
        let Some(state) = self.live_state() else { return false };
        // Copies are not deleted, and clones keep their bases.
        let stays = |volume: &&Volume| {
            let is_base = |epoch| !volume.is_settled(epoch) && state.is_needed(volume.id, epoch);
            self.sender.is_copy(&volume.name)
                || state.snapshots(volume.id).any(|snapshot| is_base(snapshot.epoch))
        };
        state.used_bytes() <= state.volumes().filter(stays).map(|volume| state.store_bytes(volume.id)).sum()
    }

    pub(super) fn live_state(&self) -> Option<&State> {
        let server: ProcId = self.serving()?;
        match self.process(server)? {
            Process::Server(server) => server.state(),
            _ => None,
        }
    }

    fn live_digest(&self) -> Option<[u8; 32]> {
        self.live_state().map(State::digest)
    }

    fn durable_digest(&self) -> Option<[u8; 32]> {
        let disk = self.sim.disks[POOL].fork();
        read_pool(&disk.storage(SimNode(1))).ok().map(|state| state.digest())
    }
}

/// The state that the journal makes, as a standby reads it.
fn read_pool(storage: &SimStorage) -> Result<State, String> {
    let pool = executor::run(open_pool(storage)).map_err(|error| error.to_string())?;
    let mut follower = Follower::new(&pool, StateReplay::new(pool.id()));
    executor::run(follower.advance()).map_err(|error| error.to_string())?;
    Ok(follower.replay().state().clone())
}

/// The state that a server takes over which never saw the pool before.
fn take_over_pool(storage: &SimStorage, term: Term) -> Result<State, String> {
    let pool = executor::run(open_pool(storage)).map_err(|error| error.to_string())?;
    let follower = Follower::new(&pool, StateReplay::new(pool.id()));
    let taken =
        executor::run(take_over(&pool, term, follower, || Time(0))).map_err(|error| error.to_string())?;
    Ok(taken.replay.into_state())
}
