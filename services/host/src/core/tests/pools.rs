use super::*;

pub(super) fn add(name: &str, dir: &str, hosts: &[u8]) -> Change {
    let pool = Pool { replica_dir: Some(dir.into()), ..Pool::default() };
    Change::AddPool { name: name.parse().unwrap(), pool, hosts: hosts.iter().copied().map(n).collect() }
}

#[test]
fn a_pool_that_could_destroy_another_is_refused() {
    let mut world = World::new();
    world.ask(&add("ssd", "/ssd", &[3, 4])).unwrap();
    world.ask(&add("ssd", "/ssd", &[3, 4])).unwrap();
    world.down.insert(n(2));
    for (change, why) in [
        (add("ssd", "/other", &[3, 4]), "another pool named"),
        (add("default", "/other", &[3]), "another pool named"),
        (add("x", "/ssd", &[4, 5]), "is at /ssd"),
        (add("x", "/ssd/inside", &[4]), "is at /ssd"),
        (add("x", "/", &[1]), "is at /replica"),
        (add("x", "/x", &[]), "--hosts"),
        (add("x", "/x", &[1, 1]), "twice"),
        (add("x", "/x", &[1, 2]), "n2 does not answer"),
        (add("x", "/x", &[9]), "not a member"),
    ] {
        let error = world.ask(&change).unwrap_err();
        assert!(error.contains(why), "{change:?}: {error}");
    }
    world.ask(&add("x", "/replica", &[4, 5])).unwrap();
    let five = |hosts: &[u8]| Change::SetReplicas {
        pool: PoolName::FIRST,
        count: 5,
        hosts: hosts.iter().copied().map(n).collect(),
    };
    for change in [five(&[4]), Change::Replace { old: n(2), new: n(4) }] {
        let error = world.ask(&change).unwrap_err();
        assert!(error.contains("the same directory"), "{change:?}: {error}");
    }
    for change in [five(&[]), Change::Fill(n(4))] {
        world.ask(&change).unwrap();
        assert_eq!(world.record.keepers(Service::STORE), [1, 2, 3].map(n));
    }
}

#[test]
fn a_removed_pool_keeps_its_name_and_its_ports_until_it_is_forgotten() {
    let (mut world, slot) =
        (World::new(), |world: &World, name: &str| world.record.pools[&name.parse().unwrap()].slot);
    world.ask(&add("a", "/a", &[4])).unwrap();
    world.ask(&Change::RemovePool { name: "a".parse().unwrap(), is_forced: false }).unwrap();
    assert!(world.ask(&add("a", "/a", &[4])).unwrap_err().contains("still being removed"));
    world.ask(&add("b", "/b", &[4])).unwrap();
    assert!(world.step());
    world.ask(&add("c", "/c", &[4])).unwrap();
    assert_eq!([slot(&world, "b"), slot(&world, "c")], [2, 1]);
}
