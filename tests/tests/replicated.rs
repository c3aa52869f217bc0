//! Replicated pools in the simulation. `CSNAP_SEEDS` and `CSNAP_SEED_FIRST` choose the worlds, and `CSNAP_TRACE=1` prints them.

use csnap_store::core::Canary;
use csnap_tests::campaign;
use csnap_tests::plan::{Fault, Plan, StoreFault};

fn number(name: &str, default: u64) -> u64 {
    std::env::var(name).ok().and_then(|text| text.parse().ok()).unwrap_or(default)
}

fn break_no_law(count: u64, shape: fn(Plan) -> Plan, states: &[&str]) {
    let (first, seeds, trace) = (
        number("CSNAP_SEED_FIRST", 1),
        number("CSNAP_SEEDS", count),
        std::env::var_os("CSNAP_TRACE").is_some(),
    );
    let report = campaign::run(first..first + seeds, 10, |plan| Plan { trace, print: trace, ..shape(plan) });
    println!("{}", report.figures());
    report.failures.iter().for_each(|failure| println!("seed {}: {}", failure.seed, failure.what));
    assert!(report.failures.is_empty(), "{} worlds saw a law broken", report.failures.len());
    if seeds >= count {
        assert!(
            report.tally.count("histories undecided") * 100
                <= report.tally.count("histories found linearizable"),
            "the judge of histories gave up"
        );
        let missing: Vec<_> =
            states.iter().filter(|state| !report.tally.states.contains_key(*state)).collect();
        assert!(missing.is_empty(), "no world reached {missing:?}");
    }
}

#[test]
fn whole_clusters_break_no_law() {
    break_no_law(16, Plan::replicated, &["a store lost the lead", "a replica was resynced from the index"]);
}

#[test]
fn histories_are_linearizable_and_replicas_end_alike() {
    break_no_law(60, Plan::of_stores, csnap_tests::tally::STATES_OF_STORES);
}

/// Expects a world to see a law broken, and the same world without the canary to see none.
fn is_caught(canary: Canary, faults: &[StoreFault]) {
    let shape =
        |plan: Plan| Plan { faults: faults.iter().copied().map(Fault::Store).collect(), ..plan.of_stores() };
    let report = campaign::run(1..400, 1, |plan| {
        let mut plan = shape(plan);
        plan.canaries.store = Some(canary);
        plan
    });
    let first = report.failures.first().unwrap_or_else(|| panic!("{canary:?} was not caught"));
    println!("{canary:?}: caught by seed {}: {}", first.seed, first.what);
    let without = campaign::run(first.seed..first.seed + 1, 1, shape);
    assert!(without.failures.is_empty(), "a false alarm: {:?}", without.failures);
}

#[test]
fn canary_answer_before_the_quorum() {
    is_caught(Canary::AnswerBeforeQuorum, &[StoreFault::Isolate]);
}

#[test]
fn canary_read_from_a_deposed_leader() {
    is_caught(Canary::ReadWhenDeposed, &[StoreFault::Isolate]);
}

#[test]
fn canary_read_without_the_overlay() {
    is_caught(Canary::SkipOverlay, &[StoreFault::Move]);
}

#[test]
fn canary_free_journal_space_before_the_main_store_is_synced() {
    is_caught(Canary::FreeBeforeSync, &[StoreFault::PowerLoss]);
}

#[test]
fn canary_vote_of_an_incomplete_replica() {
    is_caught(Canary::VoteWhenIncomplete, &[StoreFault::Isolate, StoreFault::LoseDisk]);
}
