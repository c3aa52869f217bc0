use std::collections::BTreeSet;

use csnap_admin::PoolName;
use csnap_proto::Name;

use super::changes::{Change, redeem};
use super::record::{Duty, Member, Phase, Pool, Record, Recovery, State, Version};
use super::recovery::{self, Survivor, Survivors};
use super::service::Service;
use super::steps::{self, Condition, Group, Groups, Seat, Seen, Step};

mod pools;
mod recover;
mod sizes;
mod witness;

fn n(number: u8) -> Name {
    format!("n{number}").parse().unwrap()
}

/// Five hosts, of which the first three vote.
#[derive(Clone)]
struct World {
    record: Record,
    groups: Groups,
    down: BTreeSet<Name>,
}

impl World {
    fn new() -> Self {
        Self::of(5, 3)
    }

    fn of(hosts: u8, voters: u8) -> Self {
        let member =
            |number| (n(number), Member { state: State::Joined, ..Member::at(format!("10.0.0.{number}")) });
        let record = Record {
            version: Version::default(),
            authority: n(1),
            authority_dir: "/ca".into(),
            ca: String::new(),
            certificate_seconds: 1000,
            pool: String::new(),
            pool_id: String::new(),
            replica_dir: Some("/replica".into()),
            settings: [].into(),
            members: (1..=hosts).map(member).collect(),
            tokens: [].into(),
            invited_witnesses: [].into(),
            removed: [].into(),
            replicas: None,
            first_phase: Phase::Active,
            pools: [].into(),
            recovery: None,
            unfenced: [].into(),
            stand_in_ca: None,
        };
        let group = Group {
            seats: [].into(),
            leader: n(1),
            quorum: usize::from(voters / 2 + 1),
            has_failover: false,
        };
        let mut world = Self {
            record,
            groups: [Service::Lockd, Service::STORE].map(|it| (it, group.clone())).into(),
            down: [].into(),
        };
        (1..=voters).for_each(|number| world.set(number, Condition::Ready));
        world
    }

    fn seen(&self) -> Seen {
        Seen {
            groups: self.groups.clone(),
            up: self.record.members.keys().filter(|name| !self.down.contains(*name)).cloned().collect(),
        }
    }

    fn join(&mut self, number: u8) {
        self.record
            .members
            .insert(n(number), Member { state: State::Joined, ..Member::at(format!("10.0.0.{number}")) });
        self.ask(&Change::Fill(n(number))).unwrap();
    }

    fn set(&mut self, number: u8, condition: Condition) {
        for group in self.groups.values_mut() {
            group.seats.insert(n(number), Seat { address: String::new(), condition: condition.clone() });
        }
        steps::follow(&mut self.record, &self.groups, |_| true);
    }

    fn ask(&mut self, change: &Change) -> Result<(), String> {
        let mut record = self.record.clone();
        change.apply(&mut record, &self.seen(), 0).map_err(|error| error.to_string())?;
        self.record = record;
        Ok(())
    }

    fn due(&self) -> Vec<Step> {
        steps::due(&self.record, &self.groups)
    }

    /// Takes the first step that is due, in groups that refuse nothing.
    fn step(&mut self) -> bool {
        match self.due().into_iter().next() {
            None => return false,
            Some(Step::Add(service, name)) => drop(
                self.groups
                    .get_mut(&service)
                    .unwrap()
                    .seats
                    .insert(name, Seat { address: String::new(), condition: Condition::Ready }),
            ),
            Some(Step::Remove(service, name)) => {
                drop(self.groups.get_mut(&service).unwrap().seats.remove(&name))
            }
            Some(Step::Revoke(name)) => {
                self.record.members.remove(&name);
                self.record.removed.insert(name);
            }
            Some(Step::Lead(pool, name)) => self.groups.get_mut(&Service::Store(pool)).unwrap().leader = name,
            Some(Step::Found(pool)) => self.record.activate(pool),
            Some(Step::Forget(pool)) => drop(self.record.pools.remove(&pool)),
            Some(Step::EndRecovery) => recovery::end(&mut self.record).unwrap(),
            Some(Step::Fence(pool, name)) => drop(self.record.unfenced.remove(&(pool, name))),
        }
        steps::follow(&mut self.record, &self.groups, |_| true);
        true
    }

    fn finish(&mut self) -> Vec<Vec<Name>> {
        while self.step() {}
        assert!(!self.record.members.values().any(Member::is_changing), "{:?}", self.record.members);
        self.groups.values().map(|group| group.seats.keys().cloned().collect()).collect()
    }
}

#[test]
fn a_replica_goes_only_when_its_successor_is_complete_unless_guests_wait_for_it() {
    let mut world = World::new();
    world.set(3, Condition::Away);
    world.ask(&Change::Replace { old: n(3), new: n(4) }).unwrap();
    let mut of_all = world.clone();
    of_all.groups.get_mut(&Service::STORE).unwrap().quorum = 3;
    assert_eq!(of_all.due()[0], Step::Remove(Service::STORE, n(3)));

    world.set(4, Condition::CatchingUp(String::new()));
    assert!(world.due().iter().all(|step| matches!(step, Step::Add(..))));
    assert_eq!(world.finish(), [[1, 2, 4].map(n), [1, 2, 4].map(n)]);
}

#[test]
fn a_change_that_is_repeated_after_any_step_changes_nothing() {
    let five = Change::SetReplicas { pool: PoolName::FIRST, count: 5, hosts: Vec::new() };
    for change in [Change::Replace { old: n(3), new: n(4) }, Change::Remove(n(3)), Change::Remove(n(5)), five]
    {
        let mut world = World::new();
        world.ask(&change).unwrap();
        loop {
            let before = world.record.clone();
            world.ask(&change).unwrap();
            assert_eq!(world.record, before);
            if !world.step() {
                break;
            }
        }
    }
}

#[test]
fn a_replacement_that_is_given_up_after_any_step_can_be_made_with_another_host() {
    for steps in 0..=4 {
        let mut world = World::new();
        world.ask(&Change::Replace { old: n(3), new: n(4) }).unwrap();
        (0..steps).for_each(|_| assert!(world.step()));
        world.ask(&Change::Remove(n(4))).unwrap();
        world.finish();
        world.ask(&Change::Replace { old: n(3), new: n(5) }).unwrap();
        assert_eq!(world.finish(), [[1, 2, 5].map(n), [1, 2, 5].map(n)], "after {steps} steps");
    }
}

#[test]
fn what_would_cost_a_quorum_or_the_last_copy_is_refused() {
    let mut world = World::new();
    world.record.authority = n(5);
    world.set(3, Condition::Away);
    assert!(world.ask(&Change::Remove(n(2))).unwrap_err().contains("no majority"));
    assert!(
        world
            .ask(&Change::SetAddress("n2=10.0.0.9".parse().unwrap(), None))
            .unwrap_err()
            .contains("only 2 of 3")
    );
    assert!(world.ask(&Change::Remove(n(5))).unwrap_err().contains("set-authority"));
    world.ask(&Change::Remove(n(3))).unwrap();
    world.ask(&Change::Remove(n(2))).unwrap();
    assert!(world.ask(&Change::Remove(n(1))).unwrap_err().contains("the last"));
    world.finish();
    world.ask(&Change::Fill(n(4))).unwrap();
    assert_eq!(
        world.record.members[&n(5)].duty(Service::Lockd),
        Some(Duty::Adding),
        "a second lockd brings a third"
    );
}

#[test]
fn a_token_works_once_and_not_after_it_expires() {
    let mut world = World::new();
    world
        .ask(&Change::Invite {
            host: "n6=10.0.0.6".parse().unwrap(),
            hash: "right".into(),
            seconds: 60,
            is_witness: false,
        })
        .unwrap();
    assert!(redeem(&mut world.record.clone(), "wrong", b"key", |_| false, 0).is_err());
    assert!(redeem(&mut world.record.clone(), "right", b"key", |_| false, 60).is_err());
    assert_eq!(redeem(&mut world.record, "right", b"key", |_| false, 59).unwrap().0.name, n(6));
    assert!(redeem(&mut world.record, "right", b"another key", |_| false, 59).is_err());
}

#[test]
fn an_address_that_no_certificate_can_name_is_refused() {
    let host = |name| format!("{name}=rack_2").parse().unwrap();
    let invite = Change::Invite { host: host("n6"), hash: String::new(), seconds: 1, is_witness: false };
    for change in [Change::SetAddress(host("n2"), None), invite] {
        assert!(World::new().ask(&change).unwrap_err().contains("cannot name rack_2"));
    }
}

#[test]
fn a_host_name_with_a_new_ip_address_is_a_change() {
    let (mut world, at) =
        (World::new(), |last| Change::SetAddress("n2=two".parse().unwrap(), Some([10, 0, 0, last].into())));
    world.ask(&at(2)).unwrap();
    world.set(3, Condition::Away);
    world.ask(&at(2)).unwrap();
    assert!(world.ask(&at(9)).unwrap_err().contains("must restart"));
}

#[test]
fn a_reinstalled_host_takes_its_duties_on_again_unless_the_member_answers() {
    let (mut world, invite) = (
        World::new(),
        Change::Invite {
            host: "n3=10.0.0.3".parse().unwrap(),
            hash: "h".into(),
            seconds: 60,
            is_witness: false,
        },
    );
    assert!(world.ask(&invite).unwrap_err().contains("is running"));
    world.ask(&Change::MoveReplica(n(3), PoolName::FIRST, "/moved".into())).unwrap();
    world.down.insert(n(3));
    world.set(3, Condition::Away);
    world.ask(&invite).unwrap();
    assert!(redeem(&mut world.record.clone(), "h", b"key", |_| true, 0).is_err(), "it came back meanwhile");
    redeem(&mut world.record, "h", b"key", |_| false, 0).unwrap();
    assert_eq!(world.due(), [Step::Add(Service::Lockd, n(3)), Step::Add(Service::STORE, n(3))]);
    assert_eq!(world.record.members[&n(3)].replica_dirs[&PoolName::FIRST], "/moved");
}
