//! Two replicas, of which one votes.

use csnap_storage::replicated::protocol::{Answer, Call, Query};
use csnap_storage::sim::SimDisk;
use csnap_store::core::Input;
use csnap_store::message::{Order, Role};

use crate::group::{Group, QUORUM, address_of, name, open};

/// Repeats an order for a while, as the command line does.
fn order(group: &mut Group, order: &Order) {
    for _ in 0..30 {
        if let Some(leader) = group.leader() {
            group.give(leader, Input::Order { conn: u64::MAX, order: order.clone() });
        }
        group.tick(2);
    }
    group.tick(100);
}

fn add(group: &mut Group, seat: u16) {
    group.stores.push(open(&SimDisk::new(seat.into()), seat, seat + 1).expect("it is empty"));
    order(group, &Order::Add { node: name(seat), address: address_of(seat) });
}

fn voters(group: &Group) -> Vec<String> {
    let members = &group.stores[group.leader().expect("there is a leader")].1.state().members;
    members.0.iter().filter(|(_, member)| member.is_voter).map(|(node, _)| node.to_string()).collect()
}

fn pair() -> Group {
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
fn the_standby_repairs_the_leader() {
    let mut group = pair();
    let Some(Ok(Answer::File(file))) = group.call(Call::Query(Query::Look { path: "f".to_owned() })) else {
        panic!("it is not there")
    };
    group.disks[0].poke(&format!(".replica/files/{file}"), 2 << 12, b"rot!").unwrap();
    let at_once = group.read_first_write();
    group.tick(50);
    assert_eq!(at_once.or(group.outcomes.pop()), Some(Ok(Answer::Data("data".into()))));
}
