//! What takes space and what gives it back, on the disk itself.
//!
//! Space of an arena is reserved while some of it is given back: what the state is told last is what the disk did last, or a
//! copy-out would find no space where some is said to be reserved.

use std::cell::RefCell;

use csnap_proto::{Epoch, Layer, Location, StoreExtent, Term, Time, VolumeId};
use csnap_server::arena::arena_path;
use csnap_server::core::{Input, Output};
use csnap_server::replay::StateReplay;
use csnap_server::state::Burial;
use csnap_server::term::{Follower, open_pool, take_over};
use csnap_server::work::Workbench;
use csnap_storage::Storage as _;
use csnap_storage::sim::executor::{Task, run};
use csnap_storage::sim::{Rng, SimDisk, SimNode, SimStorage};

use crate::explore::new_pool;

const TERM: Term = Term(1);
const GROUP: StoreExtent = StoreExtent { at: Location { term: TERM, arena: 0, block: 0 }, blocks: 4096 };
const PART: StoreExtent = StoreExtent { at: Location { term: TERM, arena: 0, block: 64 }, blocks: 64 };

async fn bench(storage: &SimStorage) -> Workbench<SimStorage> {
    let pool = open_pool(storage).await.expect("it was made");
    let follower = Follower::new(&pool, StateReplay::new(pool.id()));
    let taken = take_over(&pool, TERM, follower, || Time(0)).await.expect("nothing is in its way");
    Workbench::new(&pool, taken.journal)
}

/// Both at once, the disk doing things in any order: whether the last report says that all is reserved, and whether it is.
fn told_and_true(disk: &SimDisk, rng: &mut Rng) -> (bool, bool) {
    let storage = disk.storage(SimNode(1));
    let bench = run(bench(&storage));
    run(bench.carry_out(Output::GrowArena { extent: GROUP, create: true })).expect("the disk is well");
    let reports = RefCell::new(Vec::new());
    let task = |output| {
        let (bench, reports) = (&bench, &reports);
        Task::new(async move {
            let done = bench.carry_out(output).await.expect("the disk is well").expect("it concerns storage");
            reports.borrow_mut().push(done.input);
        })
    };
    let grow = Output::GrowArena { extent: GROUP, create: false };
    let mut tasks = [task(Output::Punch { extents: vec![PART] }), task(grow)];
    if rng.chance(0.5) {
        tasks.reverse();
    }
    disk.set_stepped(true);
    loop {
        let mut over = true;
        for task in &mut tasks {
            over &= task.poll();
        }
        if over {
            break;
        }
        disk.complete_next(rng);
    }
    disk.set_stepped(false);
    let stat = run(storage.stat(&arena_path(TERM, 0))).expect("it was made");
    let told = matches!(reports.borrow().last(), Some(Input::ArenaGrown { grown: true, .. }));
    (told, stat.allocated_bytes == u64::from(GROUP.blocks) * 4096)
}

#[test]
fn the_last_word_about_reserved_space_is_true() {
    let rng = &mut Rng::new(1);
    let mut seen = [0; 2];
    for seed in 0..200 {
        let (told, is_so) = told_and_true(&new_pool(seed), rng);
        assert_eq!(told, is_so, "seed {seed}");
        seen[usize::from(told)] += 1;
    }
    assert!(seen.iter().all(|times| *times > 20), "{seen:?}");
}

/// A snapshot that was deleted by force, and its volume, may still be read for a moment: that must be what it was. What is dead is read
/// by nobody, and must not take space for as long as somebody has it open.
#[test]
fn a_layer_is_emptied_unless_somebody_may_read_it() {
    let disk = new_pool(1);
    let storage = disk.storage(SimNode(1));
    let bench = run(bench(&storage));
    let volume = VolumeId::new(TERM, 0).expect("the first one");
    let layer = Layer { volume, epoch: Epoch(2) };
    let with_volume =
        |is_read| Output::RemoveHead { volume, layers: vec![layer], is_read, gently_above: None };
    for (removal, left) in [
        (with_volume(true), 4096),
        (with_volume(false), 0),
        (Output::Bury { burial: Burial::Remove { layer }, gently_above: None }, 0),
    ] {
        let file = run(storage.create(&layer.path())).expect("the disk is well");
        run(storage.write(&file, 0, vec![7; 4096].into())).expect("the disk is well");
        run(bench.carry_out(removal)).expect("the disk is well");
        assert!(run(storage.stat(&layer.path())).is_err(), "it has no name any more");
        assert_eq!(run(storage.stat_file(&file)).expect("it is open").size_bytes, left);
    }
}

/// A removal that is over gets its record, and after that nobody looks for the sums again: they must not appear even for a moment.
#[test]
fn sums_never_appear_after_their_layer_was_removed() {
    let volume = VolumeId::new(TERM, 0).expect("the first one");
    let layer = Layer { volume, epoch: Epoch(2) };
    let rng = &mut Rng::new(1);
    for seed in 0..200 {
        let disk = new_pool(seed);
        disk.put_file(&layer.path(), &[7; 4096]).expect("the disk is well");
        let bench = run(bench(&disk.storage(SimNode(1))));
        let removal = if seed % 2 == 0 {
            Output::Bury { burial: Burial::Remove { layer }, gently_above: None }
        } else {
            Output::RemoveHead { volume, layers: vec![layer], is_read: false, gently_above: None }
        };
        disk.set_stepped(true);
        let mut summing = Task::new(bench.carry_out(Output::Sum { layer }));
        summing.run_operations(&disk, rng.below(20));
        let mut removing = Task::new(bench.carry_out(removal));
        loop {
            // Twice: each may wait for its turn, which the other one ends in this same round.
            let [_, (is_summed, is_removed)] = [(); 2].map(|()| (summing.poll(), removing.poll()));
            let now = disk.fork();
            now.set_stepped(false);
            let has_sums = run(now.storage(SimNode(2)).stat(&layer.sums_path())).is_ok();
            assert!(!(is_removed && has_sums), "seed {seed}");
            if is_summed && is_removed {
                break;
            }
            disk.complete_next(rng).expect("somebody waits for the disk");
        }
    }
}
