//! The campaign: worlds full of faults, and no law broken in any of them. `CSNAP_SEEDS` worlds (36), from the seed
//! `CSNAP_SEED_FIRST` (1) on. One alone, with its trace: `CSNAP_SEEDS=1 CSNAP_SEED_FIRST=n CSNAP_TRACE=1`.

use csnap_tests::campaign::{self, Report};
use csnap_tests::plan::Plan;

use crate::number;

/// Worlds in which every named state must be reached.
const WORLDS: u64 = 200;

fn run(worlds: u64, shape: fn(Plan) -> Plan) -> Report {
    let (first, count) = (number("CSNAP_SEED_FIRST", 1), number("CSNAP_SEEDS", worlds));
    let trace = std::env::var_os("CSNAP_TRACE").is_some();
    let report = campaign::run(first..first + count, 10, |plan| Plan { trace, print: trace, ..shape(plan) });
    println!("{}", report.figures());
    for failure in &report.failures {
        println!("seed {}: {}", failure.seed, failure.what);
        println!(
            "  alone: CSNAP_SEEDS=1 CSNAP_SEED_FIRST={} CSNAP_TRACE=1 ./test -k --no-capture clusters::",
            failure.seed
        );
    }
    assert!(report.failures.is_empty(), "{} worlds saw a law broken", report.failures.len());
    report
}

#[test]
fn merging_layers_all_the_time_breaks_no_law() {
    let report = run(12, |plan| plan.with_one_lockd().merging());
    assert!(report.tally.count("merge rounds") >= report.worlds);
}

#[test]
fn copying_ahead_of_logs_breaks_no_law() {
    let report = run(12, |plan| {
        let mut plan = plan.with_one_lockd();
        (plan.work.logs, plan.work.create_every) = (true, 700_000);
        plan
    });
    assert!(report.tally.count("copies ahead of a log") >= report.worlds);
}

#[test]
fn guests_that_own_their_volumes_break_no_law() {
    let report = run(12, |plan| plan.with_one_lockd().with_owners());
    assert!(report.tally.count("first writes of guests") >= report.worlds);
}

#[test]
fn no_world_sees_a_law_broken() {
    let report = run(36, |plan| plan);
    let count = report.worlds;
    assert!(report.thin.is_empty(), "worlds too thin: {:?}", report.thin);
    if count <= WORLDS {
        assert_eq!(report.tally.count("histories undecided"), 0, "the judge of histories gave up");
    }
    if count >= WORLDS {
        assert_eq!(report.tally.missing(), Vec::<&str>::new(), "states that no world reached");
    }
}
