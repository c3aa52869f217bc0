use super::*;
use crate::core::host::Host;
use crate::core::reboot;

impl World {
    fn join_as_witness(&mut self, number: u8) {
        let host = Host { name: n(number), address: format!("10.0.0.{number}") };
        self.ask(&Change::Invite { host, hash: "h".to_owned(), seconds: 9, is_witness: true }).unwrap();
        redeem(&mut self.record, "h", &[], |_| false, 0).unwrap();
        self.record.member_mut(&n(number)).unwrap().state = State::Joined;
        self.ask(&Change::Fill(n(number))).unwrap();
    }

    /// n1 and n2 are servers, and n3 is their witness.
    fn witnessed() -> Self {
        let mut world = Self::of(1, 1);
        world.join(2);
        world.finish();
        assert!(!world.record.has_tiebreak(PoolName::FIRST));
        world.join_as_witness(3);
        world.finish();
        world
    }
}

#[test]
fn a_witness_gets_the_third_lockd_and_no_replica_in_either_order() {
    let mut early = World::of(1, 1);
    early.join_as_witness(3);
    assert_eq!(early.finish(), [[n(1)], [n(1)]]);
    early.join(2);
    for mut world in [early, World::witnessed()] {
        assert_eq!(world.finish(), [vec![n(1), n(2), n(3)], vec![n(1), n(2)]]);
        assert!(world.record.has_tiebreak(PoolName::FIRST) && world.record.needed_format() == 2);
        let set = |hosts| Change::SetReplicas { pool: PoolName::FIRST, count: 3, hosts };
        world.ask(&set(Vec::new())).unwrap();
        assert!(!world.record.is_changing());
        assert!(world.ask(&set(vec![n(3)])).unwrap_err().contains("is a witness"));
    }
}

#[test]
fn a_server_takes_the_place_of_the_witness_and_the_reverse() {
    let mut world = World::witnessed();
    let refusal = world.ask(&Change::Replace { old: n(2), new: n(3) }).unwrap_err();
    assert!(refusal.contains("choose a server"), "{refusal}");
    world.join(4);
    world.ask(&Change::Replace { old: n(3), new: n(4) }).unwrap();
    assert_eq!(world.finish(), [[n(1), n(2), n(4)], [n(1), n(2), n(4)]]);
    assert!(!world.record.has_tiebreak(PoolName::FIRST));
    for _ in 0..2 {
        world.ask(&Change::Replace { old: n(4), new: n(3) }).unwrap();
        assert_eq!(world.finish(), [vec![n(1), n(2), n(3)], vec![n(1), n(2)]]);
    }
    assert!(world.record.has_tiebreak(PoolName::FIRST));
}

#[test]
fn the_last_lockd_stays_on_the_server() {
    let mut world = World::witnessed();
    world.record.authority = n(3);
    world.ask(&Change::Remove(n(1))).unwrap();
    assert_eq!(world.finish(), [[n(2)], [n(2)]]);
}

#[test]
fn a_server_may_reboot_only_while_the_other_can_go_on_alone() {
    let mut world = World::witnessed();
    world.groups.get_mut(&Service::Lockd).unwrap().quorum = 2;
    for (has_failover, hazards) in [(false, 1), (true, 0)] {
        let stores = world.groups.get_mut(&Service::STORE).unwrap();
        (stores.quorum, stores.has_failover) = (2, has_failover);
        assert_eq!(reboot::hazards(&world.record, &world.groups, &n(1)).len(), hazards);
    }
}
