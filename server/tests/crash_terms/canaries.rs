//! Each rule of terms, broken on purpose: the exploration must notice.

use csnap_server::term::canary::{Canaries, Canary};

use crate::damage::refuses_what_is_rotten;
use crate::directories::names_what_is_durable;
use crate::full::begins_where_nothing_is_free;
use crate::stale::has_one_successor;
use crate::standby::survives_failed_reads;
use crate::world::{Options, explore};

/// Worlds within which a broken rule must show.
const SEEDS: u64 = 200;

fn first_violation(canary: Canary) -> Option<(u64, String)> {
    let canaries = Canaries::rule(canary);
    let told = match canary {
        Canary::CorruptAsTorn | Canary::PassTheReach => refuses_what_is_rotten(&canaries),
        Canary::OpenDirectoryLate => names_what_is_durable(&canaries),
        Canary::LeaveNoRoom => begins_where_nothing_is_free(&canaries),
        Canary::TrustTheLookup => has_one_successor(&canaries),
        Canary::FailedReadAsEnd => survives_failed_reads(&canaries),
        _ => Ok(()),
    };
    if let Err(violation) = told {
        return Some((0, violation));
    }
    let faults = canary == Canary::TrustTheCache;
    // Most of them show in what the living do; many worlds tell more than many power cuts.
    let options = Options { canaries, faults, power_cuts: 0.02 };
    (0..SEEDS).find_map(|seed| explore(seed, &options).err().map(|violation| (seed, violation)))
}

#[test]
fn every_broken_rule_is_noticed() {
    let mut missed = Vec::new();
    for &canary in <Canary as strum::VariantArray>::VARIANTS {
        match first_violation(canary) {
            Some((seed, violation)) => println!("{canary:?}: seed {seed}: {violation}"),
            None => missed.push(canary),
        }
    }
    assert!(missed.is_empty(), "not noticed within {SEEDS} worlds: {missed:?}");
}
