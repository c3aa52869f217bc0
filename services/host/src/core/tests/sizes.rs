use super::*;
use crate::core::reboot::hazards;

fn replicas(count: usize, hosts: &[u8]) -> Change {
    Change::SetReplicas { pool: PoolName::FIRST, count, hosts: hosts.iter().copied().map(n).collect() }
}

#[test]
fn one_host_gains_a_replica_with_each_host_and_lockds_in_pairs() {
    let mut world = World::of(1, 1);
    world.ask(&replicas(5, &[])).unwrap();
    for (number, expected) in [(2, [1, 2]), (3, [3, 3]), (4, [3, 4]), (5, [5, 5]), (6, [5, 5])] {
        world.join(number);
        assert_eq!(Vec::from_iter(world.finish().iter().map(Vec::len)), expected, "with {number} hosts");
    }
}

#[test]
fn the_lockds_follow_the_replicas_and_those_that_are_away_go_first() {
    let mut world = World::new();
    assert!(world.ask(&replicas(4, &[])).unwrap_err().contains("3 or 5"));
    let mut without_n5 = world.clone();
    without_n5.down.insert(n(5));
    assert!(without_n5.ask(&replicas(5, &[])).unwrap_err().contains("n5 does not answer"));
    world.ask(&replicas(5, &[])).unwrap();
    assert_eq!(world.finish(), [[1, 2, 3, 4, 5].map(n), [1, 2, 3, 4, 5].map(n)]);
    let mut named = world.clone();
    named.ask(&replicas(3, &[2, 3])).unwrap();
    assert_eq!(named.finish(), [[1, 4, 5].map(n), [1, 4, 5].map(n)]);
    world.set(2, Condition::Away);
    let mut without_two = world.clone();
    without_two.set(3, Condition::Away);
    assert!(without_two.ask(&replicas(3, &[4, 5])).unwrap_err().contains("no majority"));
    world.ask(&replicas(3, &[])).unwrap();
    assert_eq!(world.finish(), [[1, 3, 4].map(n), [1, 3, 4].map(n)]);
}

#[test]
fn two_hosts_depend_on_only_one_of_them() {
    let mut world = World::of(3, 3);
    world.ask(&Change::Remove(n(3))).unwrap();
    assert_eq!(world.finish(), [vec![n(1)], vec![n(1), n(2)]]);
    let stores = world.groups.get_mut(&Service::STORE).unwrap();
    (stores.leader, stores.quorum) = (n(2), 1);
    assert_eq!(world.due(), [Step::Lead(PoolName::FIRST, n(1))]);
}

#[test]
fn a_reboot_is_a_hazard_only_if_a_quorum_needs_the_host() {
    let (mut world, count) =
        (World::new(), |world: &World, number| hazards(&world.record, &world.groups, &n(number)).len());
    assert_eq!(count(&world, 2), 0);
    world.set(3, Condition::CatchingUp(String::new()));
    assert_eq!([2, 3, 4].map(|number| count(&world, number)), [2, 0, 0]);
    world.groups.remove(&Service::Lockd);
    world.groups.get_mut(&Service::STORE).unwrap().quorum = 1;
    assert_eq!(count(&world, 1), count(&world, 2) + 1, "the sole voter of three is needed");
    assert_eq!(count(&World::of(1, 1), 1), 0, "there is no other host");
}

#[test]
fn an_overfilled_disk_makes_the_reboot_of_another_host_a_hazard() {
    let mut world = World::new();
    let stores = world.groups.get_mut(&Service::STORE).unwrap();
    stores.seats.get_mut(&n(3)).unwrap().condition = Condition::Overfilled;
    assert!(hazards(&world.record, &world.groups, &n(2)).concat().ends_with("the disk of n3 is full"));
    assert!(hazards(&world.record, &world.groups, &n(3)).is_empty());
    let stores = world.groups.get_mut(&Service::STORE).unwrap();
    stores.seats.get_mut(&n(2)).unwrap().condition = Condition::CatchingUp(String::new());
    assert_eq!(hazards(&world.record, &world.groups, &n(3)).len(), 1, "its vote is needed");
}

#[test]
fn more_replicas_are_refused_until_fewer_are_reached() {
    let mut world = World::of(5, 5);
    world.ask(&replicas(3, &[])).unwrap();
    assert!(world.clone().ask(&replicas(5, &[])).unwrap_err().contains("still giving up"));
    world.finish();
    world.ask(&replicas(5, &[])).unwrap();
    assert_eq!(world.finish(), [[1, 2, 3, 4, 5].map(n), [1, 2, 3, 4, 5].map(n)]);
}
