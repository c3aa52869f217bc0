//! A standby that follows takes over without loading the state anew, whatever was deleted behind it.

use std::cell::Cell;
use std::rc::Rc;

use csnap_proto::{Term, Time};
use csnap_server::term::canary::Canaries;
use csnap_server::term::{Follower, Prepared, TermError, take_over};
use csnap_storage::sim::executor::{Task, run};
use csnap_storage::sim::{Fault, FaultError, OperationKind, SimDisk, SimNode, SimStorage};

use crate::ledger::{Log, batch};
use crate::life::{Shared, open};
use crate::world::new_pool;

#[test]
fn a_checkpoint_after_a_standbys_last_look_costs_the_takeover_nothing() {
    let (disk, shared) = (new_pool(1), Shared::default());
    let taken = run(async {
        let pool = open(&disk.storage(SimNode(1)), &shared.canaries).await;
        let first = take_over(&pool, Term(1), Follower::new(&pool, Log::default()), || Time(0)).await?;
        let journal = &first.journal;
        assert!(journal.commit(batch(7, 100)).await?);
        let beside = open(&disk.storage(SimNode(2)), &shared.canaries).await;
        let mut standby = Follower::new(&beside, Log::default());
        standby.advance().await?;
        assert_eq!(journal.prepare_segment(async || {}).await?, Prepared::Ready);
        let mut writer = journal.begin_checkpoint(journal.position()).await?.expect("none is under way");
        writer.piece(&batch(7, 8)).await?;
        writer.finish().await?;
        journal.reclaim(async || {}).await?;
        take_over(&beside, Term(2), standby, || Time(0)).await
    });
    let log = taken.unwrap_or_else(|error: TermError| panic!("{error}")).replay;
    assert!(disk.peek("term/1/journal-0").is_none(), "the checkpoint made it superfluous");
    assert_eq!((log.ids, log.loads), (vec![7], 1), "loaded once, by the standby");
}

/// A standby answers pings in those pauses: reading waits for nothing as long as it is ahead.
#[test]
fn a_standby_that_is_far_behind_pauses_after_each_batch() {
    let (disk, shared) = (new_pool(1), Shared::default());
    let pauses = Rc::new(Cell::new(0));
    let counted = pauses.clone();
    let followed = run(async {
        let pool = open(&disk.storage(SimNode(1)), &shared.canaries).await;
        let first = take_over(&pool, Term(1), Follower::new(&pool, Log::default()), || Time(0)).await?;
        for id in 0..20 {
            first.journal.prepare_segment(async || {}).await?;
            assert!(first.journal.commit(batch(id, 100)).await?);
        }
        let mut standby = Follower::new(&pool, Log::default()).pausing(Rc::new(move || {
            counted.set(counted.get() + 1);
            Box::pin(async {})
        }));
        standby.advance().await
    });
    followed.unwrap_or_else(|error: TermError| panic!("{error}"));
    assert!(pauses.get() >= 20, "{} pauses", pauses.get());
}

/// Term 1 has committed batches 0 to 3, and the standby has read only the first.
async fn standby_behind(disk: &SimDisk, canaries: &Canaries) -> Follower<SimStorage, Log> {
    let pool = open(&disk.storage(SimNode(1)), canaries).await;
    let first = take_over(&pool, Term(1), Follower::new(&pool, Log::default()), || Time(0))
        .await
        .expect("the disk is well");
    let mut standby = Follower::new(&open(&disk.storage(SimNode(2)), canaries).await, Log::default());
    for id in 0..4 {
        first.journal.prepare_segment(async || {}).await.expect("the disk is well");
        assert!(first.journal.commit(batch(id, 100)).await.expect("the disk is well"));
        if id == 0 {
            standby.advance().await.expect("the disk is well");
        }
    }
    standby
}

/// Fails each read, open, listing and stat of a takeover in turn.
pub(crate) fn survives_failed_reads(canaries: &Canaries) -> Result<(), String> {
    for kind in [OperationKind::Read, OperationKind::Open, OperationKind::List, OperationKind::Stat] {
        for nth in 1.. {
            let disk = new_pool(1);
            let taken = run(async {
                let standby = standby_behind(&disk, canaries).await;
                let pool = open(&disk.storage(SimNode(2)), canaries).await;
                disk.fail(Fault::once(kind, nth, FaultError::Io));
                take_over(&pool, Term(2), standby, || Time(0)).await.map(|taken| taken.replay.ids)
            });
            match taken {
                Ok(ids) if ids != [0, 1, 2, 3] => {
                    return Err(format!("{kind:?} {nth} failed, and term 2 has {ids:?}"));
                }
                _ if disk.faults_struck() == 0 => break,
                _ => {}
            }
        }
    }
    Ok(())
}

#[test]
fn a_takeover_whose_read_fails_has_every_record_or_does_not_serve() {
    assert_eq!(survives_failed_reads(&Canaries::default()), Ok(()));
}

#[test]
fn a_standby_whose_open_segment_is_stale_loads_anew() {
    let disk = new_pool(1);
    let mut standby = run(standby_behind(&disk, &Canaries::default()));
    // The first read is that of the Seal.
    disk.fail(Fault::once(OperationKind::Read, 2, FaultError::Stale));
    run(standby.advance()).unwrap();
    assert_eq!((standby.loads(), &standby.replay().ids[..]), (2, &[0, 1, 2, 3][..]));
}

/// The standby freezes after listing the terms. Term 2 then stops at each step of deleting the files of term 1.
#[test]
fn a_standby_that_slept_through_a_takeover_ignores_a_half_deleted_term() {
    for deletions in 0.. {
        let (disk, canaries) = (new_pool(1), Canaries::default());
        let pool = run(open(&disk.storage(SimNode(1)), &canaries));
        let begin = async |term| {
            let taken = take_over(&pool, term, Follower::new(&pool, Log::default()), || Time(0)).await?;
            taken.journal.prepare_segment(async || {}).await?;
            Ok::<_, TermError>(taken.journal)
        };
        let first = run(begin(Term(1))).unwrap();
        assert!(run(first.commit(batch(7, 100))).unwrap());
        let mut standby = Follower::new(&run(open(&disk.storage(SimNode(2)), &canaries)), Log::default());
        let mut advancing = Task::new(standby.advance());
        disk.set_stepped(true);
        assert!(!advancing.poll() && disk.complete_oldest().is_some());
        disk.set_stepped(false);

        let second = run(begin(Term(2))).unwrap();
        let mut writer = run(second.begin_checkpoint(second.position())).unwrap().unwrap();
        run(writer.piece(&batch(7, 8))).unwrap();
        run(writer.finish()).unwrap();
        disk.set_stepped(true);
        let is_reclaimed = Task::new(second.reclaim(async || {})).run_operations(&disk, deletions);
        disk.set_stepped(false);

        assert!(advancing.poll());
        advancing.into_output().unwrap().unwrap_or_else(|error| panic!("after {deletions} steps: {error}"));
        assert_eq!(run(standby.advance()).unwrap().term, Term(2));
        if is_reclaimed {
            break;
        }
    }
}

/// The server replaces its checkpoint twice after every `stride` operations of a standby that loads the state.
#[test]
fn a_standby_that_checkpoints_outrun_reports_no_damage_and_catches_up_afterwards() {
    let mut outrun = 0;
    for stride in 1..40 {
        let (disk, canaries) = (new_pool(1), Canaries::default());
        let pool = run(open(&disk.storage(SimNode(1)), &canaries));
        let taken = run(take_over(&pool, Term(1), Follower::new(&pool, Log::default()), || Time(0)));
        let journal = taken.unwrap_or_else(|error| panic!("{error}")).journal;
        run(journal.prepare_segment(async || {})).unwrap();
        assert!(run(journal.commit(batch(7, 100))).unwrap());
        let mut standby = Follower::new(&run(open(&disk.storage(SimNode(2)), &canaries)), Log::default());

        let mut advancing = Task::new(standby.advance());
        loop {
            for _ in 0..2 {
                run(journal.prepare_segment(async || {})).unwrap();
                let mut writer = run(journal.begin_checkpoint(journal.position())).unwrap().unwrap();
                run(Log { ids: vec![7], ..Log::default() }.write_to(&mut writer)).unwrap();
                run(writer.finish()).unwrap();
                run(journal.reclaim(async || {})).unwrap();
            }
            disk.set_stepped(true);
            let is_done = advancing.run_operations(&disk, stride);
            disk.set_stepped(false);
            if is_done {
                break;
            }
        }
        match advancing.into_output().unwrap() {
            Ok(_) => {}
            Err(TermError::Storage(_)) => outrun += 1,
            Err(error) => panic!("with a stride of {stride}: {error}"),
        }
        run(standby.advance()).unwrap();
        assert_eq!(standby.replay().ids, [7]);
    }
    assert!(outrun > 0);
}
