//! Deliberate breaks of safety rules: the campaign must see a law broken, within [`WORLDS`] worlds, for each of them. A
//! campaign that cannot fail shows nothing. The worlds of a canary are shaped so that its rule matters often; the checks
//! are those of every world. Only with the cargo feature `canary`.

use std::time::Duration;

use csnap_client::core::{Canaries as ClientCanaries, Canary as ClientCanary};
use csnap_proto::Feature;
use csnap_server::core::canary::{Broken, Canary as CoreCanary};
use csnap_server::term::canary::{Canaries as TermCanaries, Canary as TermCanary};
use csnap_storage::sim::{Caching, OperationKind};
use csnap_tests::campaign;
use csnap_tests::plan::{Canaries, Fault, Plan, Slow, Spot};

/// Worlds within which each is caught.
const WORLDS: u64 = 200;

fn term(canary: TermCanary) -> Canaries {
    Canaries { term: TermCanaries::rule(canary), ..Canaries::default() }
}

fn core(canary: CoreCanary) -> Canaries {
    Canaries { core: Broken::rule(canary), ..Canaries::default() }
}

fn client(canary: ClientCanary) -> Canaries {
    Canaries { client: ClientCanaries::rule(canary), ..Canaries::default() }
}

/// Small, busy worlds with these faults, about so many microseconds apart.
fn busy(plan: Plan, faults: &[Fault], every: u64) -> Plan {
    let plan = plan.with_one_lockd().on_local_disk();
    let mut plan = Plan { faults: faults.to_vec(), fault_every: every, storm: 20_000_000, ..plan };
    plan.merges = false;
    plan.work.volumes.truncate(2);
    plan.work.volumes.iter_mut().for_each(|(chunk, blocks)| (*chunk, *blocks) = (4096, 64));
    plan.work.thin.clear();
    plan.work.multi.clear();
    plan.work.rollback_every = 0;
    (plan.work.resize, plan.work.flat) = (0.0, 0.0);
    (plan.work.bases, plan.work.sends) = (false, false);
    plan.work.readers = 2;
    plan.work.locking = 0;
    plan.work.think = 6_000;
    plan.work.depth = 3;
    plan.work.create_every = 600_000;
    plan.work.operate_every = 500_000;
    plan.work.hot_blocks = 32;
    plan.slow = Slow::default();
    plan.client_lease = Duration::from_millis(1500);
    plan
}

/// The same with thin volumes, whose chunks have several blocks.
fn thin(mut plan: Plan) -> Plan {
    plan.work.volumes.iter_mut().for_each(|(chunk, _)| *chunk = 16384);
    plan.work.thin = vec![0, 1];
    plan
}

/// The same with a writer on every node.
fn multi(mut plan: Plan) -> Plan {
    plan.work.multi = vec![0, 1];
    plan
}

/// Writes of the head that are under way when an Advice comes.
fn slow_writes(plan: Plan) -> Plan {
    Plan { slow: Slow { head_write: 60_000, ..Slow::default() }, ..plan }
}

/// Syncs that put a create off, so that those who had drained for it are advised again.
fn slow_syncs(plan: Plan) -> Plan {
    Plan { slow: Slow { head_sync: 200_000, ..plan.slow }, ..plan }
}

/// Reads of the head that a grant overtakes.
fn slow_reads(plan: Plan) -> Plan {
    Plan { slow: Slow { head_read: 100_000, ..Slow::default() }, ..plan }
}

/// Expects a world to see a law broken, and the same world without the canary to see none. `seed` is known to catch it. If the code
/// has changed since, all seeds are searched.
fn is_caught(seed: u64, name: &str, canaries: &Canaries, shape: impl Fn(Plan) -> Plan + Sync) {
    let broken = |plan| Plan { canaries: canaries.clone(), ..shape(plan) };
    let mut report = campaign::run(seed..seed + 1, 1, broken);
    if report.failures.is_empty() {
        report = campaign::run(1..1 + WORLDS, 1, broken);
    }
    let Some(first) = report.failures.first() else { panic!("{name} was not caught in {WORLDS} worlds") };
    println!("{name}: caught by seed {}: {}", first.seed, first.what);
    let without = campaign::run(first.seed..first.seed + 1, 1, shape);
    assert!(without.failures.is_empty(), "a false alarm, it comes without {name}: {:?}", without.failures);
}

#[test]
fn canary_acknowledge_before_sync() {
    is_caught(1, "acknowledge before sync", &term(TermCanary::AcknowledgeBeforeSync), |plan| {
        busy(plan, &[Fault::PowerLoss], 2_000_000)
    });
}

#[test]
fn canary_raise_without_the_rest() {
    is_caught(1, "raise without the rest", &client(ClientCanary::RaiseWithoutRest), |plan| {
        thin(busy(plan, &[], 1_000_000))
    });
}

/// Every write covers its chunks whole, so only a copy ahead has a rest.
#[test]
fn canary_claim_chunks_ahead_of_a_log_without_copying_them() {
    is_caught(1, "copy nothing ahead", &client(ClientCanary::RaiseWithoutRest), |plan| {
        let mut plan = busy(plan, &[], 1_000_000);
        (plan.work.thin, plan.work.logs) = (vec![0, 1], true);
        plan
    });
}

#[test]
fn canary_say_before_the_sync() {
    is_caught(2, "say before the sync", &client(ClientCanary::SayBeforeSync), |plan| {
        thin(busy(plan, &[Fault::PowerLoss], 2_000_000))
    });
}

#[test]
fn canary_write_to_a_layer_whose_name_is_not_durable() {
    let canaries =
        Canaries { files: Some(csnap_client::files::Canary::SkipDirectorySync), ..Canaries::default() };
    is_caught(2, "skip the directory's sync", &canaries, |plan| {
        thin(busy(plan, &[Fault::PowerLoss], 2_000_000))
    });
}

/// Storage that fences, and exporters that die or are lost with slow writes in flight.
fn fencing(plan: Plan) -> Plan {
    let mut plan = busy(plan, &[Fault::KillExporter, Fault::PauseExporter, Fault::HostCrash], 1_000_000);
    (plan.pool.shared, plan.capabilities.fence, plan.slow.head_write) = (true, true, 200_000);
    (plan.work.hot_blocks, plan.work.leave) = (8, 0.01);
    plan
}

#[test]
fn canary_hand_a_volume_over_before_the_fence_is_confirmed() {
    is_caught(7, "free before the fence", &core(CoreCanary::FreeBeforeFence), fencing);
}

/// Thin volumes on storage that keeps notes, whose writers die.
fn noting(plan: Plan) -> Plan {
    let mut plan = thin(fencing(plan));
    plan.work.create_every = 300_000;
    plan
}

#[test]
fn canary_end_a_session_without_adopting_its_notes() {
    is_caught(1, "ignore notes", &core(CoreCanary::IgnoreNotes), noting);
}

#[test]
fn canary_trust_the_held_space_of_an_earlier_server() {
    is_caught(7, "skip sweep", &core(CoreCanary::SkipSweep), |plan| {
        let mut plan = thin(busy(plan, &[Fault::KillServer], 400_000));
        // Most writes are the first to their chunks.
        plan.work.volumes.iter_mut().for_each(|(_, blocks)| *blocks = 1024);
        (plan.work.hot_blocks, plan.storm) = (1024, 5_000_000);
        plan
    });
}

/// A pool on which `csnap pool upgrade` has not run, with servers of 0.5, which ignore the notes in such a pool.
fn awaiting_upgrade(plan: Plan) -> Plan {
    let mut plan = noting(plan);
    plan.listed_features = plan.listed_features.without(Feature::Notes.into());
    plan.canaries.core = Broken::rule(CoreCanary::IgnoreNotes);
    plan
}

#[test]
fn servers_that_ignore_notes_lose_no_write_in_a_pool_that_lacks_their_feature() {
    let shape = |plan: Plan| match plan.seed % 3 {
        0 => Plan {
            faults: vec![Fault::KillExporter, Fault::KillServer],
            ..awaiting_upgrade(plan).replicated()
        },
        _ => awaiting_upgrade(plan),
    };
    let report = campaign::run(1..1 + crate::number("CSNAP_SEEDS", 9), 1, shape);
    assert!(report.failures.is_empty(), "{:?}", report.failures);
}

#[test]
fn canary_leave_notes_in_a_pool_that_lacks_their_feature() {
    let canaries = Canaries {
        client: ClientCanaries::rule(ClientCanary::NoteInAnyPool),
        ..core(CoreCanary::IgnoreNotes)
    };
    is_caught(1, "note in any pool", &canaries, awaiting_upgrade);
}

#[test]
fn canary_answer_a_copy_up_that_has_neither_a_note_nor_a_commit() {
    is_caught(2, "answer without a note", &client(ClientCanary::AnswerWithoutNote), noting);
}

#[test]
fn canary_zero_a_chunk_that_depends_on_its_note() {
    is_caught(14, "zero over notes", &client(ClientCanary::ZeroOverNotes), noting);
}

/// Only the stores forget a note that is dropped.
#[test]
fn canary_drop_a_note_before_its_commit() {
    is_caught(1, "drop notes early", &client(ClientCanary::DropNotesEarly), |plan| Plan {
        faults: vec![Fault::KillExporter],
        ..noting(plan).replicated()
    });
}

#[test]
fn canary_touch_a_volume_with_an_older_osd_map() {
    let canaries = Canaries { files: Some(csnap_client::files::Canary::IgnoreFences), ..Canaries::default() };
    is_caught(9, "ignore fences", &canaries, fencing);
}

#[test]
fn canary_say_during_reads() {
    is_caught(1, "say during reads", &client(ClientCanary::SayDuringReads), |plan| {
        // A chunk's old place must be freed while a read is on its way there.
        let mut plan = thin(busy(plan, &[], 1_000_000));
        (plan.slow.head_read, plan.work.depth, plan.work.operate_every) = (500_000, 16, 100_000);
        plan
    });
}

#[test]
fn canary_keep_places_over_a_rollback() {
    is_caught(1, "keep places over a rollback", &client(ClientCanary::KeepPlacesOverRollback), |plan| {
        let mut plan = thin(busy(plan, &[], 1_000_000));
        plan.work.rollback_every = 500_000;
        plan
    });
}

#[test]
fn canary_resize_over_a_rollback() {
    is_caught(48, "resize over a rollback", &core(CoreCanary::ResizeOverRollback), |plan| {
        let mut plan = thin(busy(plan, &[], 1_000_000));
        (plan.work.rollback_every, plan.work.resize) = (200_000, 0.05);
        plan
    });
}

#[test]
fn canary_make_a_clone_flat_without_a_sync() {
    let canaries = Canaries { flat_without_sync: true, ..Canaries::default() };
    is_caught(1, "make a clone flat without a sync", &canaries, |plan| {
        let mut plan = thin(busy(plan, &[Fault::PowerLoss], 2_000_000));
        (plan.work.clones, plan.work.flat) = (6, 0.1);
        plan
    });
}

#[test]
fn canary_keep_unique_bits_over_growth() {
    is_caught(15, "keep unique bits over growth", &client(ClientCanary::KeepUniqueOverGrowth), |plan| {
        let mut plan = busy(plan, &[], 1_000_000);
        (plan.work.resize, plan.work.create_every) = (0.05, 2_000_000);
        plan
    });
}

#[test]
fn canary_claim_without_a_recall() {
    is_caught(1, "claim without a recall", &core(CoreCanary::ClaimWithoutRecall), |plan| {
        multi(thin(busy(plan, &[], 1_000_000)))
    });
}

#[test]
fn canary_skip_the_reclaim() {
    is_caught(8, "skip the reclaim", &core(CoreCanary::SkipReclaim), |plan| {
        multi(thin(slow_writes(busy(plan, &[Fault::KillServer], 1_000_000))))
    });
}

#[test]
fn canary_resumed_counts_as_drained() {
    is_caught(8, "who was resumed counts as drained", &core(CoreCanary::ResumedCountsAsDrained), |plan| {
        slow_syncs(multi(busy(plan, &[], 1_000_000)))
    });
}

#[test]
fn canary_drain_one_of_several_writers() {
    is_caught(1, "drain one of several writers", &core(CoreCanary::DrainOneOfSeveral), |plan| {
        multi(busy(plan, &[], 1_000_000))
    });
}

#[test]
fn canary_keep_places_over_a_recall() {
    is_caught(1, "keep places over a recall", &client(ClientCanary::KeepPlacesOverRecall), |plan| {
        multi(thin(busy(plan, &[], 1_000_000)))
    });
}

#[test]
fn canary_unlink_an_arena_without_a_record() {
    is_caught(4, "unlink an arena without a record", &core(CoreCanary::UnlinkArenaUnrecorded), |plan| {
        busy(plan, &[Fault::KillServer], 4_000_000)
    });
}

#[test]
fn canary_send_too_little() {
    let canaries = Canaries { send_too_little: true, ..Canaries::default() };
    is_caught(1, "send too little", &canaries, |plan| {
        let mut plan = busy(plan, &[], 1_000_000);
        plan.work.sends = true;
        plan
    });
}

#[test]
fn canary_make_a_clone_flat_and_not_tell_its_writer() {
    is_caught(42, "make a clone flat and not tell its writer", &core(CoreCanary::FlattenUntold), |plan| {
        let mut plan = thin(busy(plan, &[], 1_000_000));
        (plan.work.clones, plan.work.flat, plan.work.hot_blocks) = (6, 0.3, 4);
        plan
    });
}

#[test]
fn canary_act_without_the_gate() {
    is_caught(2, "act without the gate", &term(TermCanary::ActWithoutGate), |plan| {
        busy(plan, &[Fault::PauseNode, Fault::HitService], 3_000_000)
    });
}

#[test]
fn canary_gate_read_before_the_sync() {
    is_caught(3, "gate read before the sync", &term(TermCanary::GateBeforeSync), |plan| {
        busy(plan, &[Fault::HitService, Fault::PauseNode], 2_000_000)
    });
}

#[test]
fn canary_look_for_the_seal_before_closing_the_gate() {
    // One server before it seals, while another is between its two looks.
    let before_the_seal = Spot::At(OperationKind::Stat, "/journal-0");
    let at_the_gate = Spot::At(OperationKind::Open, "/gate");
    is_caught(11, "look for the Seal before closing the gate", &term(TermCanary::SealBeforeGate), |plan| {
        let plan = busy(plan, &[Fault::FreezeTakeover, Fault::SlowDisk], 1_000_000);
        Plan { freeze: Some((before_the_seal, at_the_gate)), ..plan }
    });
}

#[test]
fn canary_two_successors() {
    is_caught(2, "two successors", &term(TermCanary::TwoSuccessors), |plan| {
        busy(plan, &[Fault::FreezeTakeover, Fault::HitTakeover], 2_000_000)
    });
}

#[test]
fn canary_trust_cached_lookups_and_sizes() {
    let shape = |caching| move |plan| Plan { caching, ..busy(plan, &[Fault::KillServer], 1_000_000) };
    let report = campaign::run(1..1 + WORLDS, 1, shape(Caching::StaleAndTrusted));
    let first = report.failures.first().expect("it is caught");
    println!("trust cached lookups and sizes: caught by seed {}: {}", first.seed, first.what);
    let refreshed = campaign::run(first.seed..first.seed + 1, 1, shape(Caching::Stale));
    assert!(refreshed.failures.is_empty(), "a false alarm: {:?}", refreshed.failures);
}

#[test]
fn canary_start_the_walk_anywhere() {
    is_caught(1, "start the walk anywhere", &term(TermCanary::StartAnywhere), |plan| {
        busy(plan, &[Fault::HitTakeover], 2_000_000)
    });
}

#[test]
fn canary_confirm_a_create_without_draining_anew() {
    is_caught(8, "confirm a create without draining anew", &core(CoreCanary::NotDrainedAnew), |plan| {
        slow_writes(busy(plan, &[Fault::KillServer, Fault::Cut, Fault::Cut], 300_000))
    });
}

#[test]
fn canary_answer_a_known_advice_at_once() {
    is_caught(2, "answer a known advice at once", &client(ClientCanary::AdviceNotAnew), |plan| {
        slow_syncs(slow_writes(multi(busy(plan, &[Fault::KillServer, Fault::Cut], 2_000_000))))
    });
}

#[test]
fn canary_copy_out_after_the_overwrite() {
    is_caught(1, "copy-out after the overwrite", &core(CoreCanary::GrantBeforeCopy), |plan| {
        busy(plan, &[], 1)
    });
}

#[test]
fn canary_believe_an_old_copy() {
    is_caught(1, "believe an old copy", &core(CoreCanary::BelieveOldCopy), |plan| {
        // One node, since a copy does not outlive its server; few snapshots at a time, so that the youngest one is often deleted.
        let mut plan = busy(Plan { nodes: 1, ..plan }, &[Fault::SlowDisk], 300_000);
        plan.work.volumes.truncate(1);
        plan.work.create_every = 300_000;
        plan.work.operate_every = 40_000;
        plan.work.forced = 1.0;
        plan.work.hot_blocks = 16;
        plan.work.think = 1_000;
        plan.slow.copy = 600_000;
        plan
    });
}

#[test]
fn canary_skip_the_drain() {
    is_caught(8, "skip the drain on create", &core(CoreCanary::SkipDrain), |plan| busy(plan, &[], 1));
}

#[test]
fn canary_answer_an_advice_without_a_drain() {
    is_caught(1, "answer an advice without a drain", &client(ClientCanary::AdviceWithoutDrain), |plan| {
        slow_writes(busy(plan, &[], 1))
    });
}

#[test]
fn canary_drain_without_a_sync() {
    is_caught(38, "drain without a sync", &client(ClientCanary::DrainWithoutSync), |plan| {
        busy(plan, &[Fault::PowerLoss], 1_000_000)
    });
}

#[test]
fn canary_keep_what_was_unique_over_an_advice() {
    is_caught(
        1,
        "keep what was unique over an advice",
        &client(ClientCanary::KeepUniqueOverAdvice),
        |plan| busy(plan, &[], 1),
    );
}

#[test]
fn canary_complete_a_read_at_message_2() {
    is_caught(1, "complete a read at message 2", &client(ClientCanary::CompleteReadAtMessage2), |plan| {
        slow_reads(busy(plan, &[], 1))
    });
}

#[test]
fn canary_confirm_a_broken_mark() {
    is_caught(1, "confirm a broken mark", &core(CoreCanary::ConfirmBrokenMark), |plan| {
        slow_reads(busy(plan, &[], 1))
    });
}

#[test]
fn canary_take_a_retry_for_an_ok() {
    is_caught(1, "take a Retry for an Ok", &client(ClientCanary::ConfirmBrokenMark), |plan| {
        slow_reads(busy(plan, &[], 1))
    });
}

/// The same with readers that lock what they read.
fn locking_reads(plan: Plan) -> Plan {
    let mut plan = slow_reads(plan);
    plan.work.locking = 1;
    plan
}

#[test]
fn canary_grant_what_a_reader_has_locked() {
    is_caught(1, "grant what a reader has locked", &core(CoreCanary::GrantLocked), |plan| {
        locking_reads(busy(plan, &[], 1))
    });
}

#[test]
fn canary_grant_before_locks_are_uploaded() {
    is_caught(20, "grant before locks are uploaded", &core(CoreCanary::SkipUpload), |plan| {
        locking_reads(busy(plan, &[Fault::KillServer, Fault::Partition, Fault::Cut], 300_000))
    });
}

#[test]
fn canary_upload_no_locks() {
    is_caught(1, "upload no locks", &client(ClientCanary::UploadNothing), |plan| {
        locking_reads(busy(plan, &[Fault::KillServer, Fault::Cut], 300_000))
    });
}

/// A client that finishes a read on whatever connection it has.
fn finishing_elsewhere(plan: Plan) -> Plan {
    let plan = busy(plan, &[Fault::Cut], 200_000);
    Plan { slow: Slow { head_read: 1_000_000, ..Slow::default() }, ..plan }
}

#[test]
fn canary_confirm_on_another_connection() {
    let canaries = Canaries {
        core: Broken::rule(CoreCanary::ConfirmElsewhere),
        ..client(ClientCanary::FinishElsewhere)
    };
    is_caught(1, "confirm on another connection", &canaries, finishing_elsewhere);
}

#[test]
fn canary_alone_a_client_that_finishes_elsewhere_does_no_harm() {
    let canaries = client(ClientCanary::FinishElsewhere);
    let report =
        campaign::run(1..7, 1, |plan| Plan { canaries: canaries.clone(), ..finishing_elsewhere(plan) });
    assert!(report.failures.is_empty(), "{:?}", report.failures);
}

#[test]
fn canary_reuse_held_space() {
    is_caught(2, "reuse held space", &core(CoreCanary::ReuseHeldSpace), |plan| {
        let mut plan = busy(plan, &[Fault::Cut, Fault::Partition, Fault::PauseExporter], 700_000);
        plan.slow = Slow { store_read: 2_000_000, ..Slow::default() };
        plan.work.forced = 1.0;
        plan.work.readers = 4;
        plan.work.operate_every = 200_000;
        plan
    });
}

#[test]
fn canary_sum_a_layer_before_it_is_closed_for_good() {
    is_caught(57, "sum a layer before the record", &core(CoreCanary::SumBeforeRecord), |plan| {
        let mut plan = thin(busy(plan, &[Fault::KillServer, Fault::SlowDisk], 150_000));
        plan.work.create_every = 100_000;
        plan
    });
}

#[test]
fn canary_apply_a_resend_twice() {
    is_caught(1, "apply a resend twice", &core(CoreCanary::ApplyTwice), |plan| {
        let mut plan = busy(plan, &[Fault::Cut, Fault::KillServer], 150_000);
        plan.work.operate_every = 100_000;
        plan
    });
}

#[test]
fn canary_share_an_earlier_sync() {
    is_caught(
        5,
        "let a flush share an earlier sync",
        &client(ClientCanary::FlushSharesEarlierSync),
        |plan| {
            let mut plan = busy(plan, &[Fault::PowerLoss], 1_000_000);
            plan.work.depth = 6;
            plan.work.think = 1_000;
            plan
        },
    );
}

#[test]
fn canary_remove_a_merged_layer_before_the_recall() {
    is_caught(5, "remove before the recall", &core(CoreCanary::RemoveBeforeRecall), |plan| {
        slow_reads(busy(plan, &[], 1).merging())
    });
}
