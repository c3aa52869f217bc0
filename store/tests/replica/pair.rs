//! Two replicas, of which one votes.

use csnap_storage::replicated::protocol::{Answer, Call, Query};
use csnap_storage::sim::SimDisk;
use csnap_store::core::Input;
use csnap_store::message::{Body, Order, Response, Role};

use crate::group::{Group, QUORUM, address_of, name, open};

/// Repeats an order for a while, as the command line does.
pub(crate) fn order(group: &mut Group, order: &Order) {
    for _ in 0..30 {
        if let Some(leader) = group.leader() {
            group.give(leader, Input::Order { conn: u64::MAX, order: order.clone() });
        }
        group.tick(2);
    }
    group.tick(100);
}

fn add(group: &mut Group, seat: u16) {
    let disk = SimDisk::new(seat.into());
    group.stores.push(open(&disk, seat, seat + 1).expect("it is empty"));
    group.disks.push(disk);
    order(group, &Order::Add { node: name(seat), address: address_of(seat) });
}

fn voters(group: &Group) -> Vec<String> {
    let members = &group.stores[group.leader().expect("there is a leader")].1.state().members;
    members.0.iter().filter(|(_, member)| member.is_voter).map(|(node, _)| node.to_string()).collect()
}

pub(crate) fn pair() -> Group {
    QUORUM.set(1);
    let mut group = Group::new(1);
    group.write_a_file();
    add(&mut group, 1);
    group
}

#[test]
fn the_leader_waits_for_the_standby_only_while_it_keeps_up() {
    for is_dead in [true, false] {
        let mut group = pair();
        assert_eq!(voters(&group), ["n0"]);
        assert_eq!(group.stores[0].1.view().members[1].role, Role::Follower);
        *(if is_dead { &mut group.down } else { &mut group.hung }) = Some(1);
        assert_eq!(group.create(6, "a"), None);
        group.tick(200);
        assert!(matches!(group.outcomes.pop(), Some(Ok(Answer::File(_)))));
        assert!(matches!(group.create(7, "b"), Some(Ok(_))));
    }
}

#[test]
fn the_vote_moves_with_the_lead_and_outlives_the_first_replica() {
    let mut group = pair();
    order(&mut group, &Order::Move { node: name(1) });
    assert_eq!(voters(&group), ["n1"]);
    order(&mut group, &Order::Remove { node: name(1) });
    assert_eq!(group.stores[0].1.view().members.len(), 1);
    assert_eq!(group.read_first_write(), Some(Ok(Answer::Data("data".into()))));
}

#[test]
fn all_vote_while_there_are_three_and_no_copy_is_made_again() {
    let mut group = pair();
    add(&mut group, 2);
    assert_eq!(voters(&group), ["n0", "n1", "n2"]);
    let copied = group.stores[1].1.view().members[1].replica.as_ref().unwrap().copied_bytes;
    order(&mut group, &Order::Remove { node: name(2) });
    assert_eq!(voters(&group), ["n0"]);
    assert_eq!(group.stores[0].1.view().members[1].role, Role::Follower);
    assert_eq!(group.report_of(1).copied_bytes, copied);
}

#[test]
fn a_read_of_a_damaged_block_waits_for_the_standby() {
    let mut group = pair();
    let Some(Ok(Answer::File(file))) = group.call(Call::Query(Query::Look { path: "f".to_owned() })) else {
        panic!("it is not there")
    };
    group.disks[0].poke(&format!(".replica/files/{file}"), 2 << 12, b"rot!").unwrap();
    group.down = Some(1);
    group.tick(100);
    assert_eq!(group.read_first_write(), None);
    group.tick(100);
    group.down = None;
    group.tick(50);
    assert_eq!(group.outcomes.pop(), Some(Ok(Answer::Data("data".into()))));
}

#[test]
fn the_standby_may_fail_while_a_third_replica_is_filled() {
    let mut group = pair();
    group.deaf = Some(2);
    group.misses = |body| matches!(body, Body::Fetched { .. });
    add(&mut group, 2);
    order(&mut group, &Order::Move { node: name(1) });
    assert!(matches!(group.responses.pop(), Some(Response::Refused(_))), "two of three would vote");
    group.down = Some(1);
    assert_eq!(group.create(6, "a"), None, "the leader still waits for a second copy");
    group.tick(200);
    assert!(matches!(group.outcomes.pop(), Some(Ok(Answer::File(_)))));

    group.deaf = None;
    group.tick(400);
    assert_eq!(group.stores[0].1.view().members[2].role, Role::Follower);
    assert_eq!(voters(&group), ["n0"]);
    group.down = None;
    group.tick(200);
    assert_eq!(voters(&group), ["n0", "n1", "n2"]);
}

#[test]
fn the_former_leader_may_stop_as_soon_as_a_move_is_done() {
    let mut group = pair();
    // Back again, while the first replica still remembers its hand-over.
    for seat in [1, 0] {
        let is_done = (0..500).any(|_| {
            group.tick(1);
            let order = Order::Move { node: name(seat) };
            group.give(group.leader().unwrap_or(0), Input::Order { conn: u64::MAX, order });
            matches!(group.responses.pop(), Some(Response::Done))
        });
        assert!(is_done);
        assert_eq!(voters(&group), [name(seat).as_str()]);
    }
}
