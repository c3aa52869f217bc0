use super::*;

impl World {
    /// A group that loses its majority has no leader. The last entry of each replica is its host's number.
    fn lose(&mut self, numbers: &[u8]) -> Survivors {
        self.down.extend(numbers.iter().copied().map(n));
        for (name, seat) in self.groups.values_mut().flat_map(|group| &mut group.seats) {
            if self.down.contains(name) {
                seat.condition = Condition::Away;
            }
        }
        let of_group = |group: &Group| {
            let survivor = |name: &Name| Survivor {
                last: (1, name.as_str()[1..].parse().unwrap()),
                seats: group.seats.len(),
                has_sole_voter: group.quorum == 1,
                is_full: false,
            };
            group.ready().map(|name| (name.clone(), survivor(name))).collect()
        };
        let survivors = self.groups.iter().map(|(service, group)| (*service, of_group(group))).collect();
        self.groups.retain(|_, group| 2 * group.ready().count() > group.seats.len());
        survivors
    }

    fn plan(&self, number: u8, survivors: &Survivors) -> Result<Recovery, String> {
        recovery::plan(&self.record, &n(number), &self.seen(), survivors).map_err(|error| error.to_string())
    }

    fn recover(&mut self, plan: &Recovery) {
        recovery::begin(&mut self.record, plan);
        for (&service, host) in &plan.from {
            let seat = |name: Name| {
                let condition = if name == *host { Condition::Ready } else { Condition::Away };
                (name, Seat { address: String::new(), condition })
            };
            let seats = self
                .record
                .hosts(|member| member.runs(service))
                .into_iter()
                .map(|it| seat(it.name))
                .collect();
            self.groups
                .insert(service, Group { seats, leader: host.clone(), quorum: 1, has_failover: false });
        }
    }
}

#[test]
fn whichever_hosts_are_lost_only_a_group_without_a_majority_begins_again() {
    for (voters, lost) in [1, 3, 5].into_iter().flat_map(|voters| (0..31).map(move |lost| (voters, lost))) {
        let (lost, left): (Vec<u8>, Vec<u8>) = (1..=5).partition(|number| lost >> (number - 1) & 1 == 1);
        let (mut world, running) =
            (World::of(5, voters), Vec::from_iter(left.iter().copied().filter(|number| *number <= voters)));
        let survivors = world.lose(&lost);
        let plan = world.plan(left[0], &survivors);
        if running.is_empty() || 2 * running.len() > voters.into() {
            assert!(plan.is_err(), "{voters} voters without {lost:?}: {plan:?}");
            world.groups.clear();
            assert!(world.plan(left[0], &survivors).is_err(), "nor while they elect a leader");
            continue;
        }
        let plan = plan.unwrap();
        world.recover(&plan);
        assert_eq!(world.plan(left[0], &survivors), Ok(plan.clone()), "the command can be repeated");
        assert_eq!(
            world.finish(),
            [[n(left[0])], [n(*running.last().unwrap())]],
            "the newest replica goes on"
        );
        assert_eq!(
            Vec::from_iter(world.record.members.keys().cloned()),
            Vec::from_iter(left.iter().copied().map(n))
        );
        assert_eq!(
            world.plan(left[0], &survivors).map(|again| again.id),
            Ok(plan.id),
            "also when it is done"
        );
    }
}

#[test]
fn a_pool_with_its_majority_is_left_alone_and_one_without_a_replica_is_abandoned() {
    let mut world = World::new();
    for (name, hosts) in [("whole", &[4][..]), ("gone", &[1, 2])] {
        world.ask(&pools::add(name, &format!("/{name}"), hosts)).unwrap();
        world.groups.insert(
            Service::Store(name.parse().unwrap()),
            Group { seats: [].into(), leader: n(hosts[0]), quorum: 1, has_failover: false },
        );
        world.finish();
    }
    let survivors = world.lose(&[1, 2]);
    let plan = world.plan(5, &survivors).unwrap();
    assert_eq!(plan.from, [(Service::Lockd, n(5)), (Service::STORE, n(3))].into());
    assert_eq!(plan.abandoned, ["gone".parse().unwrap()].into());
    world.recover(&plan);
    assert!(world.ask(&Change::Remove(n(4))).unwrap_err().contains("recovery is in progress"));
    assert_eq!(world.finish(), [[n(5)], [n(3)], [n(4)]]);
}

#[test]
fn a_survivor_that_dies_during_a_recovery_is_replaced_by_the_next() {
    let mut world = World::of(5, 5);
    let survivors = world.lose(&[3, 4, 5]);
    let first = world.plan(1, &survivors).unwrap();
    recovery::begin(&mut world.record, &first);
    world.down.insert(n(2));
    world.recover(&world.plan(1, &survivors).unwrap());
    assert_eq!(world.finish(), [[n(1)], [n(1)]]);
}

#[test]
fn a_store_that_was_down_during_a_recovery_gets_its_own_and_a_first_pool_without_any_begins_again() {
    let mut world = World::new();
    world.ask(&pools::add("other", "/other", &[4])).unwrap();
    world.groups.insert(
        Service::Store("other".parse().unwrap()),
        Group { seats: [].into(), leader: n(4), quorum: 1, has_failover: false },
    );
    world.finish();
    let (mut bare, mut survivors) = (world.clone(), world.lose(&[1, 2]));
    let late = survivors.remove(&Service::STORE).unwrap();
    world.recover(&world.plan(5, &survivors).unwrap());
    world.finish();
    assert_eq!(
        world.plan(5, &[(Service::STORE, late)].into()).unwrap().from,
        [(Service::STORE, n(3))].into()
    );

    let survivors = bare.lose(&[1, 2, 3]);
    bare.recover(&bare.plan(5, &survivors).unwrap());
    bare.finish();
    assert!(
        bare.ask(&pools::add("default", "/elsewhere", &[5])).unwrap_err().contains("must stay in /replica")
    );
    bare.ask(&pools::add("default", "/replica", &[5])).unwrap();
    bare.groups
        .insert(Service::STORE, Group { seats: [].into(), leader: n(5), quorum: 1, has_failover: false });
    assert!(bare.due().contains(&Step::Found(PoolName::FIRST)));
    assert_eq!(bare.finish(), [[n(5)], [n(5)], [n(4)]]);
}

#[test]
fn of_equally_new_replicas_one_with_room_is_kept() {
    let mut world = World::of(5, 5);
    let mut survivors = world.lose(&[1, 2, 3]);
    for (name, survivor) in survivors.get_mut(&Service::STORE).unwrap() {
        (survivor.last, survivor.is_full) = ((1, 1), *name == n(5));
    }
    assert_eq!(world.plan(5, &survivors).unwrap().from[&Service::STORE], n(4));
}

#[test]
fn replicas_without_a_vote_are_no_majority() {
    let mut world = World::of(3, 3);
    world.groups.get_mut(&Service::STORE).unwrap().quorum = 1;
    let survivors = world.lose(&[1]);
    world.groups.remove(&Service::STORE);
    let plan = world.plan(2, &survivors).unwrap();
    assert_eq!(plan.from, [(Service::STORE, n(3))].into());
    world.recover(&plan);
    assert_eq!(world.finish(), [[n(3)], [n(3)]], "two hosts keep one lockd");
}
