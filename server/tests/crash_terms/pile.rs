//! Terms that die before they have deleted anything: who finds their journals hurries, until somebody is through.

use csnap_proto::{Term, Time};
use csnap_server::term::canary::Canaries;
use csnap_server::term::pace::PILE_TERMS;
use csnap_server::term::{Follower, TermError, take_over};
use csnap_storage::sim::executor::run;
use csnap_storage::sim::{Rng, SimDisk, SimNode};

use crate::ledger::{Log, batch};
use crate::life::{Shared, open};
use crate::world::{new_pool, recover};

/// How far a term gets.
#[derive(Clone, Copy, PartialEq, PartialOrd)]
enum Until {
    Commit,
    Checkpoint,
    Reclaim,
}

/// Lives one term; says whether it hurried.
fn live(disk: &SimDisk, shared: &Shared, term: Term, until: Until) -> bool {
    let lived = run(async {
        let pool = open(&disk.storage(SimNode(1)), &shared.canaries).await;
        let taken = take_over(&pool, term, Follower::new(&pool, Log::default()), || Time(0)).await?;
        shared.ledger.borrow_mut().serve(term, &taken.replay.ids);
        let (journal, mut log, id) = (&taken.journal, taken.replay.clone(), term.0 << 32);
        journal.look_for_pile().await?;
        let hurries = journal.hurries();
        let pause = async || assert!(!hurries, "term {term} pauses in a hurry");
        assert!(journal.commit(batch(id, 100)).await?, "nobody closes its gate");
        shared.ledger.borrow_mut().acknowledge(term, id);
        log.ids.push(id);
        if until >= Until::Checkpoint {
            journal.prepare_segment(pause).await?;
            let mut writer = journal.begin_checkpoint(journal.position()).await?.expect("there is space");
            log.write_to(&mut writer).await?;
            writer.finish().await?;
        }
        if until >= Until::Reclaim {
            journal.reclaim(pause).await?;
            assert!(!journal.hurries(), "the pile is gone");
        }
        Ok::<_, TermError>(hurries)
    });
    lived.unwrap_or_else(|error| panic!("term {term}: {error}"))
}

#[test]
fn terms_hurry_until_the_pile_is_gone_though_one_of_them_wrote_a_checkpoint() {
    let (disk, shared) = (new_pool(1), Shared::default());
    let mut terms = (1..).map(Term);
    let mut next = |until| live(&disk, &shared, terms.next().expect("numbers do not end"), until);
    // The first journal is made with the pool.
    for _ in 1..PILE_TERMS {
        assert!(!next(Until::Commit), "a few journals are no pile");
    }
    assert!(next(Until::Commit));
    assert!(next(Until::Checkpoint));
    assert!(next(Until::Reclaim), "the checkpoint before it deleted nothing");
    assert!(!next(Until::Commit), "the pile is gone");

    // Names that went in a hurry may come back with a power cut.
    let (ledger, term) = (shared.ledger.borrow(), terms.next().expect("numbers do not end"));
    for left in disk.crash_states(100, 1) {
        recover(&left, &ledger, &Canaries::default(), term, 0, &mut Rng::new(1))
            .unwrap_or_else(|violation| panic!("{violation}"));
    }
}
