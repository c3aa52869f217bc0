//! Directories that several terms sync: one's failed sync loses another's names, and no later sync says so to who opened the
//! directory after it.

use csnap_proto::{Term, Time};
use csnap_server::term::canary::Canaries;
use csnap_server::term::{Follower, TermError, take_over};
use csnap_storage::sim::executor::run;
use csnap_storage::sim::{Fault, FaultError, OperationKind, Rng, SimNode};

use crate::ledger::{Log, batch};
use crate::life::{Shared, open};
use crate::world::{new_pool, recover};

/// Term 1 has a checkpoint written, when the taker of term 2 fails to sync the directory in which it lies. Whether term 1
/// goes on or not: what it acknowledged is there after a power cut.
pub(crate) fn names_what_is_durable(canaries: &Canaries) -> Result<(), String> {
    let (disk, shared) = (new_pool(1), Shared { canaries: *canaries, ..Shared::default() });
    let served = run(async {
        let pool = open(&disk.storage(SimNode(1)), canaries).await;
        let taken = take_over(&pool, Term(1), Follower::new(&pool, Log::default()), || Time(0)).await?;
        shared.ledger.borrow_mut().serve(Term(1), &taken.replay.ids);
        let (journal, mut log, id) = (&taken.journal, taken.replay.clone(), 1 << 32);
        assert!(journal.commit(batch(id, 100)).await?, "nobody closes its gate");
        shared.ledger.borrow_mut().acknowledge(Term(1), id);
        log.ids.push(id);
        journal.prepare_segment(async || {}).await?;
        let writer = journal.begin_checkpoint(journal.position()).await?;
        let mut writer = writer.expect("there is space");
        log.write_to(&mut writer).await?;

        let fault = Fault::once(OperationKind::SyncDir, 1, FaultError::Io);
        disk.fail(Fault { node: Some(SimNode(2)), path_prefix: "term/1".to_owned(), ..fault });
        let pool = open(&disk.storage(SimNode(2)), canaries).await;
        let taker = take_over(&pool, Term(2), Follower::new(&pool, Log::default()), || Time(0)).await;
        assert!(matches!(taker, Err(TermError::Storage(_))), "its sync of the directory failed");
        writer.finish().await?;
        journal.reclaim(async || {}).await?;
        Ok::<_, TermError>(())
    });
    let ledger = shared.ledger.borrow();
    for left in disk.crash_states(100, 1) {
        recover(&left, &ledger, canaries, Term(3), 0, &mut Rng::new(1))?;
    }
    match served {
        Err(TermError::Storage(_)) => Ok(()),
        other => Err(format!("term 1 was to hear of the failed sync: {other:?}")),
    }
}

#[test]
fn a_term_whose_names_another_one_lost_relies_on_none_of_them() {
    names_what_is_durable(&Canaries::default()).unwrap_or_else(|violation| panic!("{violation}"));
}
