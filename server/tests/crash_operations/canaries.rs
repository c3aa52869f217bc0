//! Each ordering of operations, broken on purpose: the exploration must notice.

use csnap_server::core::canary::{Broken as BrokenCore, Canary};
use csnap_server::term::canary::{Canaries, Canary as TermCanary};

use crate::explore::{Options, Seen, explore};
use crate::frozen::freeze_after;
use crate::history::{Step, in_place, merging, thin};
use crate::server::Broken;

/// Histories within which a broken rule must show.
const SEEDS: u64 = 8;

/// The rules that power loss alone can show; the simulated world sees to the others.
const RULES: [Canary; 8] = [
    Canary::FreeBeforeRecord,
    Canary::RemoveBeforeRecord,
    Canary::LeaveHeadUnsynced,
    Canary::LeaveHeadUnnamed,
    Canary::LeaveRemovalUnsynced,
    Canary::LeaveArenaUnnamed,
    Canary::LeaveCopyUnsynced,
    Canary::SkipHeadSync,
];

/// The same of layers.
const THIN_RULES: [Canary; 4] = [
    Canary::BuryBeforeRecord,
    Canary::LeavePunchUnsynced,
    Canary::RemoveBeforeRecord,
    Canary::LeaveRemovalUnsynced,
];

fn first_violation(history: fn(u64) -> Vec<Step>, rule: Canary) -> Option<(u64, String)> {
    let broken = Broken { core: BrokenCore::rule(rule), ..Broken::default() };
    let options = Options { history, broken, states: 8, interrupted: u64::MAX };
    (0..SEEDS).find_map(|seed| {
        explore(seed, &options, &mut Seen::default()).err().map(|violation| (seed, violation))
    })
}

#[test]
fn every_broken_order_is_noticed() {
    are_noticed(in_place, &RULES);
}

#[test]
fn every_broken_order_of_layers_is_noticed() {
    are_noticed(thin, &THIN_RULES);
}

fn are_noticed(history: fn(u64) -> Vec<Step>, rules: &[Canary]) {
    let mut missed = Vec::new();
    for &rule in rules {
        match first_violation(history, rule) {
            Some((seed, violation)) => println!("{rule:?}: seed {seed}: {violation}"),
            None => missed.push(rule),
        }
    }
    assert!(missed.is_empty(), "not noticed within {SEEDS} histories: {missed:?}");
}

#[test]
fn a_frozen_server_that_breaks_a_rule_is_noticed() {
    for rule in [TermCanary::ActWithoutGate, TermCanary::GateBeforeSync] {
        let broken = Broken { term: Canaries::rule(rule), ..Broken::default() };
        let noticed = (0..).find_map(|operations| match freeze_after(in_place(0), operations, &broken) {
            Ok(true) => None,
            Ok(false) => Some(None),
            Err(violation) => Some(Some((operations, violation))),
        });
        let (operations, violation) = noticed.flatten().unwrap_or_else(|| panic!("{rule:?} was not noticed"));
        println!("{rule:?}: after {operations} operations: {violation}");
    }
}

fn flawed(flaw: Canary) -> Broken {
    Broken { core: BrokenCore::rule(flaw), ..Broken::default() }
}

#[test]
fn a_merge_that_switches_before_its_sync_is_noticed() {
    let options = Options {
        history: merging,
        broken: flawed(Canary::SwitchBeforeSync),
        states: 2,
        interrupted: u64::MAX,
    };
    println!("{}", explore(0, &options, &mut Seen::default()).expect_err("it is noticed"));
}

#[test]
fn a_late_punch_under_a_merge_is_noticed() {
    println!("{}", crate::late::punch(&flawed(Canary::MergeBesideOlderServer)).expect_err("it is noticed"));
}

#[test]
fn a_late_copy_under_a_merge_is_noticed() {
    println!("{}", crate::late::copy(&flawed(Canary::MergeBesideOlderServer)).expect_err("it is noticed"));
}
