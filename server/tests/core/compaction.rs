//! Compaction: it needs space to spare, and an arena stays as long as a reader may know a place in it.

use std::time::Duration;

use csnap_proto::message::volume::{Attach, FromServer, ToServer};
use csnap_proto::{FreeBatchId, Term};
use csnap_server::core::{ConnId, Input};

use crate::desk::Desk;
use crate::words::name;

/// A dead server's arena with 32 MiB, and one of its successor; so much is free above the mark.
fn two_arenas(spare_bytes: u64) -> Desk {
    let mut first = Desk::with_writer();
    for (sequence, snapshot) in [(2, "a"), (3, "b")] {
        first.snapshot(sequence, snapshot);
        first.write(0, 4096);
    }
    first.snapshot(4, "c");
    let mut desk = Desk::over(Term(2), first.core.state().clone());
    desk.held.free_bytes = Some((1 << 30) + spare_bytes);
    desk.connect(2, 2, Attach::Writer(name("v")));
    desk.write(0, 1);
    desk.give(Input::TermsDead { terms: vec![Term(1)] });
    desk
}

/// How many arenas there are after so long.
fn arenas_after(desk: &mut Desk, seconds: u32) -> usize {
    (0..20 * seconds).for_each(|_| desk.pass(Duration::from_millis(50)));
    desk.check();
    desk.core.state().arenas().count()
}

#[test]
fn nothing_moves_where_that_could_make_space_low() {
    assert_eq!(arenas_after(&mut two_arenas(100 << 20), 14), 2);
    assert_eq!(arenas_after(&mut two_arenas(300 << 20), 14), 1);
}

#[test]
fn one_renew_recalls_all_that_was_moved() {
    let mut desk = two_arenas(1 << 30);
    desk.read_from_node(3, "a", "n3");
    assert_eq!(arenas_after(&mut desk, 14), 2);
    let renewed = desk.ask(ConnId(3), ToServer::Renew { forgotten: FreeBatchId(0) });
    let FromServer::Renewed { forget, .. } = renewed else { panic!("{renewed:?}") };
    desk.ask(ConnId(3), ToServer::Renew { forgotten: forget.last().expect("something moved").batch });
    assert_eq!(arenas_after(&mut desk, 1), 1);
}

#[test]
fn a_lost_reader_keeps_its_places_and_no_arena_closed() {
    let mut desk = two_arenas(1 << 30);
    desk.read_from_node(3, "a", "n3");
    assert_eq!(arenas_after(&mut desk, 90), 2);
    assert_eq!((desk.core.state().is_emptying(), desk.core.state().unconfirmed_bytes()), (false, 32 << 20));
}
