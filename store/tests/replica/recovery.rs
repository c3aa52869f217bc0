//! Replicas that are restored from older copies, and pools that are recovered from one replica.

use csnap_storage::replicated::protocol::{Answer, Refusal};
use csnap_storage::sim::{Fault, FaultError, OperationKind, SimDisk, SimNode, SimStorage, executor};
use csnap_store::disk::Survivor;
use csnap_store::message::Condition;

use crate::group::{Group, QUORUM, SIZES, address_of, name, open};

fn survivor(disk: &SimDisk, seat: u16) -> Survivor<SimStorage> {
    executor::run(Survivor::open(disk.storage(SimNode(2)), &name(seat), SIZES))
        .expect("it opens")
        .expect("it has a copy")
}

fn recovered(disk: &SimDisk, seat: u16, group: u64, time: u64) -> SimDisk {
    let disk = disk.fork();
    executor::run(survivor(&disk, seat).recover(group, time, address_of(seat))).expect("the disk works");
    disk.fork()
}

/// The disks of three replicas with some writes, after a crash of their stores.
fn used_disks() -> Vec<SimDisk> {
    let mut group = Group::new(3);
    group.write_a_file();
    group.tick(100);
    group.disks.iter().map(SimDisk::fork).collect()
}

fn excluded(group: &Group) -> Vec<bool> {
    group.stores.iter().map(|(_, store)| matches!(store.condition(), Condition::Excluded(_))).collect()
}

#[test]
fn damaged_replicas_found_no_new_pool_and_one_of_them_can_be_recovered() {
    let mut group = Group::new(3);
    group.write_a_file();
    let disks: Vec<_> = group.disks.iter().map(SimDisk::fork).collect();
    disks.iter().for_each(|disk| disk.poke(".replica/progress", 0, b"rot").unwrap());
    let mut group = Group::on(disks);
    group.tick(200);
    assert_eq!(group.leader(), None);

    let disk = group.disks[1].fork();
    let survivor = executor::run(Survivor::open(disk.storage(SimNode(2)), &name(1), SIZES)).unwrap().unwrap();
    assert!(survivor.remains().damage[0].contains("progress"));
    executor::run(survivor.recover(7, 0, address_of(1))).unwrap();
    assert_eq!(disk.peek_at("f", 5 << 12, 4).unwrap(), &b"data"[..]);
    group.restart(1, disk);
    group.tick(200);
    assert_eq!(group.stores[1].1.state().members.voters().count(), 3);
    assert_eq!(group.create(6, "g"), Some(Err(Refusal::Fenced)));
}

#[test]
fn a_replica_with_writes_that_the_others_have_lost_keeps_them_and_takes_no_part() {
    QUORUM.set(1);
    let mut group = Group::new(3);
    let (ahead, restored) = (group.leader().unwrap(), group.follower());
    let (copy, unaware) = (group.disks[restored].fork(), (restored + 1) % 3);
    group.down = Some(unaware);
    group.write_a_file();
    group.tick(100);
    group.down = Some(ahead);
    for (seat, disk) in [(restored, copy), (unaware, group.disks[unaware].fork())] {
        group.restart(seat.try_into().unwrap(), disk);
    }
    group.tick(200);
    group.restart(ahead.try_into().unwrap(), group.disks[ahead].fork());
    assert!(group.leader().is_some());
    // The replica that was restored is not needed to find out.
    group.down = Some(restored);
    group.tick(100);
    assert!(matches!(group.stores[ahead].1.condition(), Condition::Excluded(_)));
    group.restart(ahead.try_into().unwrap(), group.disks[ahead].fork());
    assert!(matches!(group.stores[ahead].1.condition(), Condition::Excluded(_)));
}

#[test]
fn the_recovered_group_in_use_excludes_every_other_group_of_the_pool() {
    let old = used_disks();
    // The clock went back between the two recoveries of this replica.
    let twice = recovered(&recovered(&old[0], 0, 9, 100), 0, 8, 50);
    let mut group = Group::on(vec![twice, old[1].fork(), old[2].fork()]);
    group.tick(200);
    assert_eq!((group.leader(), excluded(&group)), (Some(0), vec![false, true, true]));

    // The first survivor is given up for another, whose clock is behind, and then it returns.
    let mut group = Group::on(vec![SimDisk::new(0), recovered(&old[1], 1, 8, 50), SimDisk::new(2)]);
    group.down = Some(0);
    group.tick(300);
    group.restart(0, recovered(&old[0], 0, 9, 100));
    group.down = None;
    group.tick(300);
    assert_eq!((group.leader(), excluded(&group)), (Some(1), vec![true, false, false]));
    assert_eq!(group.stores[2].1.state().group, 8);
    let last_term = |disk: &SimDisk, seat| survivor(&disk.fork(), seat).remains().last_term;
    assert!(last_term(&group.disks[2], 2) > last_term(&old[2], 2) + 1000);
    assert!(survivor(&group.disks[0].fork(), 0).remains().damage[0].contains("recovered without it"));

    // The refilled replica knows of the recovery too.
    group.down = Some(1);
    group.restart(0, old[0].fork());
    group.tick(100);
    assert!(excluded(&group)[0]);
}

#[test]
fn a_descendant_and_a_later_rival_stay_even_without_a_leader() {
    let old = used_disks();
    let first = recovered(&old[0], 0, 9, 100);
    let grandchild = recovered(&recovered(&first, 0, 8, 50), 0, 7, 40);
    let rival = recovered(&old[1], 1, 6, 200);
    for (later, seat) in [(grandchild, 0), (rival, 1)] {
        let mut group = Group::on(vec![first.fork(), SimDisk::new(1), SimDisk::new(2)]);
        group.tick(300);
        (0..3).for_each(|other| group.restart(other, group.disks[usize::from(other)].fork()));
        group.restart(seat, later);
        group.tick(300);
        assert_eq!(excluded(&group), [0, 1, 2].map(|other| other != seat));
    }
}

#[test]
fn a_restored_sole_voter_neither_leads_nor_excludes_the_others() {
    QUORUM.set(1);
    let copy = recovered(&used_disks()[0], 0, 7, 0);
    // It hears the others at once, or only after it has elected itself.
    for seconds_deaf in [1, 4] {
        let mut group = Group::on(vec![copy.fork(), SimDisk::new(1), SimDisk::new(2)]);
        group.tick(300);
        assert_eq!(group.stores[0].1.state().members.voters().count(), 3);
        group.restart(0, copy.fork());
        group.deaf = Some(0);
        group.misses = |_| true;
        group.tick(40 * seconds_deaf);
        assert_eq!(group.stores[0].1.leads(), seconds_deaf > 2);
        group.deaf = None;
        group.tick(100);
        assert!(matches!(group.stores[0].1.condition(), Condition::Incomplete(_)));
        assert!(group.leader() > Some(0) && !excluded(&group).contains(&true));
    }
}

#[test]
fn an_interrupted_recovery_never_hides_damage() {
    let mut group = Group::new(3);
    let Some(Ok(Answer::File(file))) = group.create(1, "f") else { panic!("it is not created") };
    group.tick(100);
    let damaged = group.disks[0].fork();
    damaged.poke(&format!(".replica/sums/{file}"), 0, b"rot").unwrap();
    let interruptions = (1..).take_while(|nth| {
        let disk = damaged.fork();
        let locked = survivor(&disk, 0);
        disk.fail(Fault::once(OperationKind::Write, *nth, FaultError::Io));
        let has_failed = executor::run(locked.recover(7, 0, address_of(0))).is_err();
        disk.heal();
        let (_, store) = open(&disk.fork(), 0, 3).unwrap();
        if store.state().group != 7 {
            assert_ne!(*store.condition(), Condition::Complete, "write {nth}");
            assert!(survivor(&disk.fork(), 0).remains().damage[0].contains("sums"), "write {nth}");
        }
        has_failed
    });
    assert!(interruptions.count() >= 3);
}
