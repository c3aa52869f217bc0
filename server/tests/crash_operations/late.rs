//! A deposed server's punch or copy lands long after the takeover, in a range that its successor wants to fill by a merge.

use std::cell::RefCell;
use std::rc::Rc;
use std::time::Duration;

use csnap_proto::Term;
use csnap_storage::sim::executor::{Task, run};
use csnap_storage::sim::{OperationKind, SimNode};

use crate::explore::new_pool;
use crate::history::overwritten;
use crate::life::{live, make_changes};
use crate::model::{Change, Ledger};
use crate::server::{Broken, Gone, Server};

const DEPOSED: SimNode = SimNode(1);
const SUCCESSOR: Term = Term(100);
const SNAPSHOT: Change = Change::Snapshot { volume: "a", snapshot: "last" };

pub(crate) fn punch(broken: &Broken) -> Result<(), String> {
    lands_late(OperationKind::Punch, &[SNAPSHOT], broken)
}

pub(crate) fn copy(broken: &Broken) -> Result<(), String> {
    lands_late(
        OperationKind::Write,
        &[SNAPSHOT, Change::DeleteSnapshot { volume: "a", snapshot: "s2" }],
        broken,
    )
}

/// Holds back the first server's operation on the head file, until the successor has made `changes` and has had time to merge.
fn lands_late(kind: OperationKind, changes: &[Change], broken: &Broken) -> Result<(), String> {
    let (disk, ledger) = (new_pool(1), Rc::new(RefCell::new(Ledger::default())));
    disk.set_stepped(true);
    let history = overwritten(kind == OperationKind::Write);
    let mut deposed = Task::new(live(disk.clone(), ledger.clone(), Broken::default(), history));
    let late = loop {
        assert!(!deposed.poll(), "the history has such an operation");
        let mut pending = disk.pending().into_iter();
        match pending.find(|next| (next.node, next.kind) == (DEPOSED, kind) && next.path.starts_with("head/"))
        {
            Some(late) => break late,
            None => disk.complete_oldest(),
        };
    };
    let (storage, mut promised) = (disk.storage(SimNode(SUCCESSOR.0)), ledger.borrow().clone());
    let mut successor = Task::new(async {
        let mut server = Server::begin(&storage, SUCCESSOR, broken).await?;
        make_changes(&mut server, &mut promised, changes).await?;
        for _ in 0..10 {
            server.pass(Duration::from_millis(100));
            server.rest().await?;
        }
        Ok::<_, Gone>(server)
    });
    while !successor.poll() {
        let next = disk.pending().into_iter().find(|next| next.node != DEPOSED);
        disk.complete(next.expect("the successor waits only for the disk").id);
    }
    let server = successor.into_output().expect("it is over").expect("the disk is well");
    disk.complete(late.id);
    disk.set_stepped(false);
    run(promised.found(&storage, server.state())).map(drop)
}

#[test]
fn a_late_punch_or_copy_of_a_deposed_server_hits_no_live_data() {
    assert_eq!([punch, copy].map(|late| late(&Broken::default())), [Ok(()), Ok(())]);
}
