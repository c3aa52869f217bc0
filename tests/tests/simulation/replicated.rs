//! Replicated pools in the simulation. `CSNAP_SEEDS` and `CSNAP_SEED_FIRST` choose the worlds, and `CSNAP_TRACE=1` prints them.

use std::ops::Range;

use csnap_store::canary::{FLAW, Flaw};
use csnap_tests::campaign::{self, Failure};
use csnap_tests::plan::StoreFault::{
    Isolate, Kill, LoseDisk, LoseKey, Members, Move, PowerLoss, Restore, Rot, Scrub,
};
use csnap_tests::plan::{Plan, StoreFault};

use crate::number;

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
    break_no_law(
        20,
        Plan::replicated,
        &[
            "a store lost the lead",
            "a read was answered locally",
            "a replica's file was read directly",
            "a replica was resynced from the index",
        ],
    );
}

/// Few clusters get there. If the seed no longer does, searches for another, and prints it.
#[test]
fn a_fenced_process_that_goes_on_breaks_no_law() {
    let goes_on = |seed: &u64| {
        let report = campaign::run(*seed..seed + 1, 1, Plan::replicated);
        assert!(report.failures.is_empty(), "{:?}", report.failures);
        report.tally.states.contains_key("a fenced process went on")
    };
    let seed = std::iter::once(20).chain(1..300).find(goes_on).expect("a fenced process goes on");
    println!("reached by seed {seed}");
}

#[test]
fn histories_are_linearizable_and_replicas_end_alike() {
    break_no_law(60, Plan::of_stores, csnap_tests::tally::STATES_OF_STORES);
}

#[test]
fn two_replicas_and_a_witness_break_no_law() {
    break_no_law(40, Plan::witnessed, csnap_tests::tally::STATES_OF_WITNESS);
}

#[test]
fn direct_reads_return_what_their_process_found_or_wrote() {
    break_no_law(24, |plan| plan.of_stores().with_tenants(), &["a replica's file was read directly"]);
}

/// Expects the world of `seed` to see a law broken with the canary, and none without it. If that seed no longer catches the canary,
/// searches for another, and prints it.
fn is_caught(seed: u64, faults: &[StoreFault], arm: impl Fn(&mut Plan) + Sync) {
    is_caught_in(seed, |plan| plan.of_stores_with(faults), arm);
}

fn is_caught_in(seed: u64, world: impl Fn(Plan) -> Plan + Sync, arm: impl Fn(&mut Plan) + Sync) {
    let shape = |plan: Plan| {
        FLAW.set(None);
        world(plan)
    };
    // A replica that never becomes sound again shows less than wrong data does.
    let is_telling = |failure: &Failure| !failure.what.contains("a scrub repairs all damage");
    let catch = |seeds: Range<u64>| {
        let report = campaign::run(seeds, usize::MAX, |plan| {
            let mut plan = shape(plan);
            arm(&mut plan);
            plan
        });
        report.failures.into_iter().find(is_telling)
    };
    let search = || (1..1000).step_by(8).find_map(|first| catch(first..first + 8));
    let first = catch(seed..seed + 1).or_else(search).expect("the canary is caught");
    println!("caught by seed {}: {}", first.seed, first.what);
    let without = campaign::run(first.seed..first.seed + 1, 1, shape);
    assert!(without.failures.is_empty(), "a false alarm: {:?}", without.failures);
}

/// A world runs on the thread that shapes its plan.
fn flawed(flaw: Flaw) -> impl Fn(&mut Plan) + Sync {
    move |_| FLAW.set(Some(flaw))
}

#[test]
fn canary_answer_before_the_quorum() {
    is_caught(71, &[Isolate], flawed(Flaw::AnswerBeforeQuorum));
}

#[test]
fn canary_read_from_a_deposed_leader() {
    is_caught(33, &[Isolate], flawed(Flaw::ReadWhenDeposed));
}

#[test]
fn canary_local_read_before_its_index() {
    is_caught_in(2, |plan| plan.of_stores_with(&[Isolate]).with_local_reads(), flawed(Flaw::ReadBeforeIndex));
    is_caught_in(2, Plan::replicated, flawed(Flaw::ReadBeforeIndex));
}

fn is_caught_by_tenants(seed: u64, faults: &[StoreFault], flaw: Flaw) {
    is_caught_in(seed, |plan| plan.of_stores_with(faults).with_tenants(), flawed(flaw));
}

#[test]
fn canary_direct_read_below_the_floor() {
    is_caught_by_tenants(25, &[Move], Flaw::ReadBelowFloor);
}

#[test]
fn canary_direct_read_before_an_own_change() {
    is_caught_by_tenants(1, &[Move], Flaw::ReadBeforeOwnChange);
}

#[test]
fn canary_direct_read_with_a_revoked_permit() {
    is_caught_by_tenants(1, &[Move], Flaw::IgnoreRevocation);
}

#[test]
fn canary_direct_read_during_the_replay_of_a_later_run() {
    is_caught_by_tenants(5, &[Kill], Flaw::IgnoreStamp);
}

#[test]
fn canary_direct_read_without_checksums() {
    is_caught_by_tenants(27, &[Rot, Scrub], Flaw::SkipChecksums);
}

#[test]
fn canary_a_stale_replica_swaps() {
    is_caught_in(2, |plan| plan.witnessed_with(&[Isolate, PowerLoss]), flawed(Flaw::SwapWhenStale));
}

#[test]
fn canary_swap_on_a_missing_key() {
    is_caught_in(2, |plan| plan.witnessed_with(&[Isolate, LoseKey]), flawed(Flaw::SwapWithoutKey));
}

#[test]
fn canary_claim_both_replicas_too_early() {
    is_caught_in(1, |plan| plan.witnessed_with(&[Isolate, PowerLoss]), flawed(Flaw::ClaimBothEarly));
}

#[test]
fn canary_read_without_the_overlay() {
    is_caught(4, &[Move], flawed(Flaw::SkipOverlay));
}

#[test]
fn canary_free_journal_space_before_the_main_store_is_synced() {
    is_caught(1, &[PowerLoss], flawed(Flaw::FreeBeforeSync));
}

#[test]
fn canary_vote_of_an_incomplete_replica() {
    // The others would otherwise take it for a restored replica.
    is_caught(154, &[Isolate, LoseDisk], |plan| {
        plan.canaries.keep_replica_id = true;
        flawed(Flaw::TrustRestored)(plan);
    });
}

#[test]
fn canary_store_a_stale_commit_index() {
    is_caught(6, &[Members, Isolate], flawed(Flaw::StaleCommit));
}

#[test]
fn canary_take_zeroed_checksums_for_holes() {
    is_caught(131, &[Rot, Scrub], flawed(Flaw::TrustZeroedChecksums));
}

#[test]
fn canary_ask_only_the_file_system_for_holes() {
    is_caught(90, &[Rot, Scrub], flawed(Flaw::TrustHoles));
}

#[test]
fn canary_trust_a_restored_replica() {
    is_caught(20, &[Restore, Isolate], flawed(Flaw::TrustRestored));
}

#[test]
fn canary_leave_a_pool_that_lacks_answered_writes() {
    is_caught(304, &[Move], flawed(Flaw::ShowUndecided));
}

/// Data is lost only after further rare faults, so this looks for the first step. If the seed no longer shows it, searches for another.
#[test]
fn canary_resync_a_block_that_could_be_repaired() {
    let spreads = |seed: u64, flaw: Option<Flaw>| {
        let report = campaign::run(seed..seed + 1, 1, |plan| {
            FLAW.set(flaw);
            plan.of_stores_with(&[Rot, Members])
        });
        report.tally.count("repairs of replicas that were not damaged") > 0
    };
    let mut seeds = std::iter::once(13).chain(1..1000);
    let seed = seeds.find(|seed| spreads(*seed, Some(Flaw::SpreadDamage))).expect("the canary is caught");
    println!("caught by seed {seed}");
    assert!(!spreads(seed, None), "damage spreads without the canary too");
}
