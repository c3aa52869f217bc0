//! A server starts while `csnap check` runs, and deletes the files that the check is about to read.

use csnap_server::check::{CheckError, Wanted, check};
use csnap_storage::sim::SimNode;
use csnap_storage::sim::executor::{Task, run};

use crate::explore::new_pool;
use crate::history::Step;
use crate::life::live;
use crate::server::Broken;

#[test]
fn a_check_that_a_server_overtakes_reports_no_damage() {
    let mut refused = 0;
    for operations in 0.. {
        let disk = new_pool(1);
        let storage = disk.storage(SimNode(0));
        let mut checking = Task::new(check(&storage, Wanted::default()));
        disk.set_stepped(true);
        if checking.run_operations(&disk, operations) {
            break;
        }
        disk.set_stepped(false);
        let steps = vec![Step::Checkpoint, Step::Settle];
        run(live(disk.clone(), <_>::default(), Broken::default(), steps)).unwrap();
        assert!(disk.peek("term/0/journal-0").is_none(), "the checkpoint made it superfluous");

        assert!(checking.run_operations(&disk, u64::MAX));
        match checking.into_output().unwrap() {
            Ok(report) => assert_eq!(report.damage, [], "after {operations} operations"),
            Err(CheckError::InUse(_)) => refused += 1,
            Err(error) => panic!("after {operations} operations: {error}"),
        }
    }
    assert!(refused > 0);
}
