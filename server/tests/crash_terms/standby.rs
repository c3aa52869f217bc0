//! A standby that follows takes over without loading the state anew, whatever was deleted behind it.

use std::cell::Cell;
use std::rc::Rc;

use csnap_proto::{Term, Time};
use csnap_server::term::{Follower, Prepared, TermError, take_over};
use csnap_storage::sim::SimNode;
use csnap_storage::sim::executor::run;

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
