//! What befalls the key of two replicas with a witness, and the failover that they must manage once the storm is over.

use csnap_proto::message::lock::{Expect, KeyOp};
use csnap_store::message::Tiebreak;

use super::stores::PATIENCE;
use super::{Undo, World};
use crate::process::Process;
use crate::sim::Ask;

/// The longest pause of a client when a server fails, in microseconds.
const FAILOVER_WITHIN: u64 = 3_000_000;

impl World {
    pub(super) fn is_witness_ready(&self) -> bool {
        let leader = self.leading_seat().and_then(|seat| self.store(seat));
        leader.is_some_and(|(_, store)| store.tiebreak() == Tiebreak::Ready)
    }

    /// A damaged or lost replica needs the other to go on alone, which the key must permit.
    fn may_change_key(&self) -> bool {
        self.sim.stores.damaged.is_empty() && !self.sim.stores.claims.is_empty()
    }

    pub(super) fn lose_key(&mut self, seat: usize) -> bool {
        if !self.may_change_key() {
            return false;
        }
        let key = self.sim.stores.claims[0].0.clone();
        self.change_key(seat, KeyOp::Delete { key, expect: Expect::Any })
    }

    /// The manual names the case that this leaves out: a value that is restored while one replica does not know of the other's swap.
    pub(super) fn restore_key(&mut self, seat: usize) -> bool {
        let (true, Some(version)) =
            (self.may_change_key() && self.sim.stores.alone.is_empty(), self.sim.stores.key_version)
        else {
            return false;
        };
        let claims = &self.sim.stores.claims;
        let (key, value) = claims[self.sim.rng.index(claims.len())].clone();
        self.change_key(seat, KeyOp::Put { key, value, expect: Expect::Version(version), ephemeral: false })
    }

    fn change_key(&mut self, seat: usize, op: KeyOp) -> bool {
        self.sim.stores.key_changed_at = self.sim.now();
        self.ask_store(seat, Ask::Key(op))
    }

    /// Whether each client is idle, or has had more answers than it had `before`.
    fn is_no_call_older(&self, before: &[u64]) -> bool {
        let clients = self.procs.values().filter_map(|slot| match slot.process.as_ref()? {
            Process::FileClient(client) => Some(client),
            _ => None,
        });
        clients.zip(before).all(|(client, before)| client.is_idle() || client.answered > *before)
    }

    /// Once the group is whole again, either server's host can fail.
    pub(super) fn expect_failover(&mut self) {
        let has_pair = self.store_seats().filter(|seat| self.is_member(*seat)).eq([0, 1]);
        if !self.sim.plan.stores.has_witness || !has_pair || !self.sim.stores.damaged.is_empty() {
            return;
        }
        // The lockds may still be replacing a disk, and the leader may not have seen a change of the key.
        // Timeouts that the storm has lengthened return only after a calm.
        self.run_until(
            csnap_proto::Time(self.sim.now() + 5_000_000).after(csnap_proto::escalation::CALM_AFTER).0,
            |_| false,
        );
        if !self.is_member(0)
            || !self.is_member(1)
            || self.store_seats().any(|seat| seat > 1 && self.is_member(seat))
        {
            return;
        }
        if !self.expect_within(PATIENCE, "the witness knows both replicas", Self::is_witness_ready) {
            return;
        }
        let host = self.sim.plan.stores.hosts[self.sim.rng.index(2)];
        self.sim.net.set_dark(host, true, &mut self.sim.queue);
        self.lose_power_of(host);
        self.run_until(self.sim.now() + 500_000, |_| false);
        let before = self.file_clients();
        let goes_on = |world: &Self| world.is_no_call_older(&before);
        if self.expect_within(FAILOVER_WITHIN - 500_000, "the other server goes on alone", goes_on) {
            self.sim.tally.reached("a server failed, and the other went on");
        }
        self.undo(Undo::Light(host));
        self.settle();
    }
}
