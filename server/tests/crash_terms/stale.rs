//! Takeovers on a file system whose clients cache that a name does not exist.

use csnap_proto::Term;
use csnap_server::term::canary::Canaries;
use csnap_server::term::names;
use csnap_server::term::successor::{Claim, claim};
use csnap_storage::sim::executor::run;
use csnap_storage::sim::{Fault, FaultError, OperationKind, SimNode};

use crate::damage::begin;
use crate::life::open;
use crate::world::new_pool;

/// Term 1 succeeds term 0. Term 2 then claims the same place, and does not find the link that is in its way, once or ever.
pub(crate) fn has_one_successor(canaries: &Canaries) -> Result<(), String> {
    for persistent in [false, true] {
        let disk = new_pool(1);
        begin(&disk, Term(1), canaries).expect("a new pool");
        disk.put_file(&names::gate(Term(2)), &[]).expect("the disk is well");
        let stale = Fault::once(OperationKind::Open, 1, FaultError::NotFound);
        disk.fail(Fault { path_prefix: names::successor(Term(0)), persistent, ..stale });
        let storage = disk.storage(SimNode(2));
        match run(async { claim(&open(&storage, canaries).await, Term(0), Term(2)).await }) {
            Ok(Claim::Theirs(Term(1))) if !persistent => {}
            Err(_) if persistent => {}
            claimed => return Err(format!("term 1 is the successor, but term 2 found {claimed:?}")),
        }
    }
    Ok(())
}

#[test]
fn a_successor_that_is_not_found_is_not_ours() {
    assert_eq!(has_one_successor(&Canaries::default()), Ok(()));
}
