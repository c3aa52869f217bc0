//! Costs stay flat, counted in work rather than time; `tests/benches/map` has the times.

use std::collections::BTreeSet;

use csnap_proto::ids::Epoch;

use super::world::{World, range};
use crate::state::Record;

/// Slices that reaping takes from here, each of at most `budget` versions.
fn slices(world: &mut World, budget: usize) -> usize {
    let mut slices = 0;
    while let Some(record) = world.state.next_reap(budget) {
        if let Record::Reaped { dead, .. } = &record {
            assert!(
                dead.iter().map(|run| run.range.count).sum::<u64>() <= budget as u64,
                "a slice keeps its budget"
            );
        }
        world.record(record);
        slices += 1;
    }
    slices
}

#[test]
fn deleting_costs_what_changed_not_how_much_there_is() {
    let mut world = World::with_volume(60_000, 4096);
    world.write(0, range(0, 60_000), 1);
    for batch in 0..15 {
        if batch == 0 {
            world.snapshot(0);
        }
        world.write(0, range(batch * 4000, 4000), 2);
    }
    let quiet = world.snapshot(0);
    world.write(0, range(7, 1), 3);
    let after = world.snapshot(0);
    world.delete(0, quiet);
    // One chunk changed between the two: one slice takes it, one says that it was the last, one closes the batch.
    assert_eq!(slices(&mut world, 64), 3);
    world.delete(0, after);
    assert_eq!(slices(&mut world, 64), 1);
}

/// Runs take next to nothing in the journal, so that one does not call for a checkpoint.
#[test]
fn a_map_that_never_was_in_a_file_calls_for_a_checkpoint_when_it_grows() {
    let mut world = World::with_volume(4000, 4096);
    world.snapshot(0);
    assert!(!world.state.wants_checkpoint());
    world.write(0, range(0, 4000), 1);
    assert!(world.state.wants_checkpoint());
}

#[test]
fn a_slice_that_finds_nothing_ends_too_and_the_next_goes_on_where_it_stopped() {
    const PAGES: u64 = 600;
    let mut world = World::with_volume(PAGES * 512, 4096);
    let id = world.models[0].id;
    for _ in 0..2 {
        world.snapshot(0);
    }
    for page in 0..PAGES {
        world.write(0, range(page * 512, 1), 1);
    }
    // The older snapshot keeps everything that the younger one had.
    world.delete(0, Epoch(2));
    for _ in 0..2 {
        let Some(Record::Reaped { dead, .. }) = world.state.next_reap(10) else { panic!("a slice") };
        assert!(dead.is_empty());
        world.reap(10);
    }
    assert_eq!(world.state.next_reap(10), Some(Record::SnapshotReaped { volume: id, snapshot: Epoch(2) }));
    world.delete(0, Epoch(1));
    world.wind_up();
}

#[test]
fn ten_thousand_snapshots_deleted_together_are_looked_at_once_each() {
    let mut world = World::with_volume(64, 4096);
    world.write(0, range(0, 64), 1);
    let epochs: Vec<Epoch> = (0..10_000)
        .map(|i| {
            let epoch = world.snapshot(0);
            world.write(0, range(i % 64, 1), i + 2);
            epoch
        })
        .collect();
    world.models[0].snapshots.clear();
    for &epoch in epochs.iter().rev() {
        let volume = world.models[0].id;
        world.record(Record::SnapshotDelete { volume, epoch });
    }
    let slices = slices(&mut world, 1000);
    assert!(slices <= 20_000 + 10, "{slices} slices");
    assert_eq!(world.state.used_bytes(), 0);
    world.state.check().expect("good");
}

/// What snapshots hold is told in several pages, and what some of them would free is what a walk over the map says.
fn check_what_is_told(world: &World) {
    let (state, id) = (&world.state, world.models[0].id);
    let (mut told, mut next, mut pages) = (Vec::new(), Some(Epoch::FIRST), 0);
    while let Some(from) = next {
        let page = state.held_by_snapshots(id, from);
        told.extend(page.0);
        (next, pages) = (page.1, pages + 1);
    }
    let counted = state.volume(id).expect("lives").recount();
    let counted =
        counted.from(Epoch::FIRST).map(|((oldest, youngest), chunks)| (oldest, youngest, chunks * 4096));
    assert_eq!(told, counted.collect::<Vec<_>>());
    let live: Vec<Epoch> = state.snapshots(id).map(|snapshot| snapshot.epoch).collect();
    assert!(pages > 1 || live.len() < 20, "one page of {} snapshots", live.len());
    for some in (1..live.len()).flat_map(|at| [&live[..at], &live[at..]]) {
        let some: BTreeSet<Epoch> = some.iter().copied().collect();
        let theirs =
            told.iter().filter(|(oldest, youngest, _)| some.contains(oldest) && some.contains(youngest));
        let bytes: u64 = theirs.map(|(.., bytes)| bytes).sum();
        assert_eq!(state.freed_by(id, &some), bytes);
        assert!(
            !state.frees_more_than(id, &some, bytes)
                && (bytes == 0 || state.frees_more_than(id, &some, bytes - 1))
        );
    }
}

/// Each snapshot shares one chunk with all before it, and one with all after it: there are always as many stretches as
/// snapshots that begin with the oldest, and as many that end with the youngest.
#[test]
fn deleting_all_snapshots_moves_few_counts_in_whatever_order() {
    const COUNT: u64 = 256;
    let orders: [fn(u64) -> u64; 4] =
        [|nth| nth, |nth| COUNT - 1 - nth, |nth| nth * 101 % COUNT, |nth| nth.reverse_bits() >> 56];
    for order in orders {
        let mut world = World::with_volume(2 * COUNT, 4096);
        world.write(0, range(0, COUNT), 1);
        let mut epochs = Vec::new();
        for nth in 0..COUNT {
            world.write(0, range(COUNT + nth, 1), 1);
            epochs.push(world.snapshot(0));
            world.write(0, range(nth, 1), 2);
        }
        world.write(0, range(COUNT, COUNT), 2);
        let mut moved = 0;
        for nth in 0..COUNT {
            let epoch = epochs[usize::try_from(order(nth)).expect("small")];
            moved += world.state.cost_of_delete(world.models[0].id, epoch);
            world.delete(0, epoch);
            if nth % 100 == 50 {
                world.reap(100);
                world.check();
                world.check_recovery();
                check_what_is_told(&world);
            }
        }
        assert!(moved as u64 <= 4 * COUNT, "{moved} moved");
        world.wind_up();
    }
}

#[test]
fn what_a_snapshot_holds_alone_is_counted_and_not_walked() {
    let mut world = World::with_volume(12_000, 4096);
    world.write(0, range(0, 12_000), 1);
    for content in 2..6 {
        let epoch = world.snapshot(0);
        for first in (0..12_000).step_by(4000) {
            world.write(0, range(first, 4000), content);
        }
        assert_eq!(world.state.own_bytes(world.models[0].id, epoch), 12_000 * 4096);
    }
    let volume = world.state.volume(world.models[0].id).expect("lives");
    assert_eq!((volume.map.stored(), volume.stretches.len()), (48_000, 4), "one number a snapshot");
}

#[test]
fn a_clone_is_not_changed_by_what_follows() {
    let mut world = World::with_volume(2000, 4096);
    world.write(0, range(0, 2000), 1);
    world.snapshot(0);
    world.write(0, range(0, 1000), 2);
    let (clone, before) = (world.state.clone(), world.state.digest());
    world.snapshot(0);
    world.write(0, range(500, 1500), 3);
    while world.reap(100) {}
    assert_eq!(clone.digest(), before);
    clone.check().expect("good");
}
