//! The decisions of one replica. Inputs go in, outputs come out, and time is counted in ticks.
//!
//! An entry passes three marks: *agreed* ([`State::index`]), when a majority has it in its journal; *applied* to the data files; and
//! *synced* there, by a checkpoint.
//!
//! The core has four parts above a small base. Each has private fields, and lists its invariants at the top of its module. A method
//! receives the lower parts that it touches as arguments:
//!
//! | part | owns |
//! |---|---|
//! | `serving` | clients, reads, operators' orders |
//! | `repair` | resyncs, block repairs, the monthly scrub |
//! | `applying` | the overlay, changes to the data files, checkpoints |
//! | `consensus` | Raft, the journal, the members and their reports, the witness, free space |
//! | `turn` | the state, the settings, the time, the outputs |
//!
//! A part never calls upwards. It returns a value, and this file passes the value on.

mod applying;
mod consensus;
mod io;
mod repair;
mod serving;
mod ticker;
mod turn;

use csnap_storage::Fate;
use csnap_storage::replicated::protocol::{Change, FileId};

use self::applying::{Applying, Checkpointed};
pub use self::consensus::RaftMessage;
use self::consensus::{Consensus, Decisions, describe_group_change, is_listening_first};
pub use self::io::{ConnId, Input, Output, Settings};
use self::repair::{Repair, copy_again, copy_journal_again, drop_overtaken_resync};
use self::serving::{Read, Reader, Serving, list_files};
pub use self::ticker::{TICK, Ticker};
use self::turn::{Life, Turn};
use crate::ReplicaId;
use crate::canary::Flaw;
use crate::disk::{DiskError, Done, Job, Recovered};
use crate::message::{Body, Condition, Entry, Envelope, Evidence, Report, Tiebreak, View};
use crate::state::{Command, State};

/// A store that has neither written nor scrubbed for this long is idle.
const IDLE_AFTER_TICKS: u64 = 80;

/// The interval between two reports, and between two measurements of the disk.
const REPORT_TICKS: u64 = 10;

/// A disk that takes this long for one job has failed.
const HUNG_TICKS: u64 = 1200;

/// One replica. See the [module](self).
pub struct Store {
    lower: Lower,
    repair: Repair,
    serving: Serving,
    /// At shutdown, the journal had changes that a leader may have answered without this replica's knowledge.
    has_undecided_changes: bool,
    /// The tick at which it last wrote or scrubbed.
    worked_at: u64,
}

/// The parts below `repair` and `serving`, whose methods often need all three.
struct Lower {
    turn: Turn,
    consensus: Consensus,
    applying: Applying,
}

impl Store {
    /// Starts from the checkpoint and the journal that the disk holds.
    #[must_use]
    pub fn new(settings: Settings, recovered: Recovered) -> Self {
        let Recovered { mut checkpoint, journal, free_bytes } = recovered;
        let saved = checkpoint.state.local.clone();
        checkpoint.state.local.runs.begin((journal.next.segment, journal.next.offset), settings.seed);
        let last = checkpoint.state.index + journal.entries.len() as u64;
        let (index, repair) = (checkpoint.state.index, Repair::new(settings.seed));
        let mut turn = Turn::new(settings, checkpoint.head.id, checkpoint.state);
        let mut consensus = Consensus::new(&turn, &checkpoint.head, journal, free_bytes);
        let applying = Applying::new(checkpoint.head, index, last, saved);
        consensus.draw_election_timeout(&turn);
        copy_journal_again(&mut turn, &consensus);
        match turn.condition().clone() {
            Condition::Complete => {}
            Condition::Incomplete(why) => {
                turn.note(format!("this replica is incomplete, and waits for a full copy: {why}"))
            }
            Condition::Excluded(why) => {
                turn.note(format!("this replica takes no part: {why}"));
                turn.set_failure(why);
            }
        }
        let lower = Lower { turn, consensus, applying };
        Self { lower, repair, serving: Serving::default(), has_undecided_changes: false, worked_at: 0 }
    }

    /// Takes in one event. Any number can be taken in before they are [settled](Self::settle) together, in one write and one message.
    pub fn take_in(&mut self, input: Input) {
        let Self { lower, repair, serving, .. } = self;
        match input {
            Input::Tick => self.on_tick(),
            Input::Client { conn, session } => serving.on_client(conn, session),
            Input::Request { conn, request } => serving.on_request(lower, conn, request),
            Input::Order { conn, order } => serving.on_order(lower, repair, conn, order),
            Input::Closed { conn } => serving.on_closed(conn),
            Input::Peer(envelope) => self.on_peer(envelope),
            Input::Unreachable(address) => lower.consensus.on_unreachable(&lower.turn, address),
            Input::Done(_) if lower.turn.failure().is_some() => {}
            Input::Done(done) => self.on_done(done),
            Input::Lockd { id, reply } => lower.consensus.on_lockd(&mut lower.turn, id, reply),
            Input::Stop => self.on_stop(),
        }
        self.serving.pass_scrub_result(&mut self.lower.turn, &mut self.repair);
    }

    /// Decides what follows from the inputs so far.
    pub fn settle(&mut self) -> Vec<Output> {
        if self.lower.turn.failure().is_none() {
            self.serving.learn_from_local_reads(&self.lower.turn, &mut self.lower.consensus);
            self.run_consensus();
        }
        self.serving.begin_local_reads(&mut self.lower);
        if self.lower.turn.failure().is_none() {
            self.start_jobs();
            self.go_on_closing();
        }
        self.serving.pass_scrub_result(&mut self.lower.turn, &mut self.repair);
        self.lower.consensus.check_invariants(&self.lower.turn);
        self.lower.applying.check_invariants(&self.lower.turn);
        self.repair.check_invariants(&self.lower.turn, &self.lower.applying);
        self.serving.check_invariants(&self.lower.consensus, &self.lower.applying);
        let outputs = self.lower.turn.take_outputs();
        let changes_disk =
            |output| matches!(output, &Output::Start(Job::Append { .. } | Job::Apply { .. } | Job::Patch(_)));
        if outputs.iter().any(changes_disk) || self.repair.is_scrubbing() {
            self.worked_at = self.lower.turn.ticks();
        }
        outputs
    }

    /// How many ticks may pass before the store takes the first of them. Ask after each [`Self::settle`].
    #[must_use]
    pub fn ticks_to_sleep(&self) -> u32 {
        let turn = &self.lower.turn;
        let is_idle = turn.ticks() > self.worked_at + IDLE_AFTER_TICKS
            && turn.life() == Life::Running
            && !turn.is_resyncing();
        if is_idle { self.lower.consensus.ticks_to_sleep() } else { 1 }
    }

    /// The state as of the last agreed entry.
    #[must_use]
    pub fn state(&self) -> &State {
        self.lower.turn.state()
    }

    /// Whether the replica serves clients: it leads, and has every entry of earlier leaders.
    #[must_use]
    pub fn leads(&self) -> bool {
        self.lower.consensus.leads()
    }

    /// Whether the replica may take part in its group, and if not, why.
    #[must_use]
    pub fn condition(&self) -> &Condition {
        self.lower.turn.condition()
    }

    /// The last entry that the data files have, for the board.
    #[must_use]
    pub fn applied(&self) -> u64 {
        self.lower.applying.applied()
    }

    /// The group as this replica sees it. Before the replica has a copy, it knows only its configuration.
    #[must_use]
    pub fn view(&self) -> View {
        self.serving.view(&self.lower, &self.repair)
    }

    /// Whether this replica could go on without the other of two.
    #[must_use]
    pub fn tiebreak(&self) -> Tiebreak {
        self.lower.consensus.tiebreak(&self.lower.turn)
    }

    /// Changes [`Settings::has_witness`].
    pub fn set_witness(&mut self, has_witness: bool) {
        self.lower.turn.set_witness(has_witness);
    }

    /// Sets [whether the disk is overfilled](crate::disk::Disk::is_overfilled). Call it at the start, and before each measurement's result.
    pub fn set_overfilled(&mut self, is_overfilled: bool) {
        self.lower.consensus.gauge_mut().set_overfilled(is_overfilled);
    }

    /// Sets [the space that the pool's files take](crate::disk::Disk::used_bytes) on the disk.
    pub fn set_used_bytes(&mut self, used_bytes: u64) {
        self.lower.consensus.gauge_mut().used_bytes = used_bytes;
    }

    /// Tells the store the time, in seconds since 1970. A store that is never told does not scrub itself.
    pub fn set_time(&mut self, unix_seconds: u64) {
        self.repair.set_time(unix_seconds);
    }

    /// The file whose scrub begins with this job. The caller must [evict](crate::disk::Disk::evict) the file first, or the page cache would
    /// hide damage on the device.
    #[must_use]
    pub fn file_to_evict(&self, job: &Job) -> Option<FileId> {
        self.serving.file_to_evict(job)
    }

    /// For the simulation's checks: the replica's id, the number of its run, and the last segment that the run has written.
    #[cfg(feature = "canary")]
    #[must_use]
    pub fn progress(&self) -> (ReplicaId, (u64, u64)) {
        (
            self.lower.turn.id(),
            (self.state().local.runs.present().unwrap_or(0), self.lower.consensus.next_segment()),
        )
    }

    /// For the simulation's checks: the run and the segment of another replica, as the last checkpoint remembers them.
    #[cfg(feature = "canary")]
    #[must_use]
    pub fn remembered_progress(&self, id: ReplicaId) -> Option<(u64, u64)> {
        self.lower.applying.saved().remembered.get(&id).map(|mark| (mark.run, mark.journal.0))
    }

    /// For the simulation's checks: the last entry of the checkpoint.
    #[cfg(feature = "canary")]
    #[must_use]
    pub fn synced_index(&self) -> u64 {
        self.lower.applying.synced()
    }

    fn on_tick(&mut self) {
        if self.lower.turn.ticks().is_multiple_of(REPORT_TICKS) {
            self.lower.consensus.note_agreed(&self.lower.turn);
            self.report();
            self.serving.reassure_clients(&mut self.lower.turn, &self.lower.consensus);
        }
        self.lower.turn.tick();
        let jobs =
            [self.lower.consensus.busy_since(), self.lower.applying.busy_since(), self.serving.busy_since()];
        if jobs.into_iter().flatten().any(|since| self.lower.turn.ticks() > since + HUNG_TICKS) {
            self.fail(format!(
                "the disk has not answered for {} s",
                TICK.as_millis() * u128::from(HUNG_TICKS) / 1000
            ));
        }
        if self.lower.turn.takes_part() {
            self.lower.consensus.look_after_witness(&mut self.lower.turn);
        }
        let waits = is_listening_first(&self.lower.turn)
            || self.lower.consensus.waits_for_clearance(&self.lower.turn);
        if self.lower.turn.takes_part() && !waits {
            let awaited = self.serving.entry_awaited_by_clients(&self.lower);
            let holds_up_resync = self.repair.would_hold_up_resync(&self.lower.turn, &self.lower.consensus);
            self.lower.consensus.tick(&mut self.lower.turn, awaited, holds_up_resync);
            self.lower.consensus.look_after_members(&self.lower.turn);
        }
        if let Some(state) = self.lower.consensus.found_group(&self.lower.turn) {
            self.repair.install(&mut self.lower, state);
        }
        if matches!(self.lower.turn.life(), Life::Parting { until } if self.lower.turn.ticks() >= until) {
            self.lower.turn.set_life(Life::Closing);
            self.has_undecided_changes = self.lower.consensus.may_have_answered_more(&self.lower.turn);
            self.step_down("its store stops");
        }
    }

    fn on_peer(&mut self, Envelope { group, from, body }: Envelope) {
        let Self { lower, repair, serving, .. } = self;
        let is_ours = group == lower.turn.state().group || lower.turn.state().group == 0;
        match body {
            Body::Unused => {}
            Body::Status(report, evidence) => self.on_report(group, from, &report, &evidence),
            _ if from == lower.turn.id() || from == 0 || lower.turn.failure().is_some() => {}
            // A new replica asks before it knows the group.
            Body::AskState => lower.consensus.on_ask_state(&mut lower.turn, from),
            Body::Fetch { id, file, bytes, at_least } => {
                let read = Read::new(Reader::Peer(from, id), file, bytes);
                if serving.takes_fetch(&lower.turn, from, id) {
                    serving.read_piece(lower, read, at_least);
                }
            }
            _ if !is_ours => {}
            Body::Raft(message) => {
                let is_full =
                    message.has_entries() && lower.applying.refuses_entries(&lower.turn, &lower.consensus);
                lower.consensus.on_raft(&mut lower.turn, from, message, is_full);
                serving.redirect_clients(&mut lower.turn, &mut lower.consensus);
            }
            Body::State(bytes) | Body::NotedState(bytes) => repair.on_state(lower, from, &bytes),
            Body::Fetched { id, piece, .. } if !lower.turn.is_resyncing() => {
                repair.on_repair_fetched(&lower.turn, &lower.consensus, from, id, piece)
            }
            Body::Fetched { id, piece, is_busy } => {
                repair.on_resync_fetched(&lower.turn, &lower.consensus, group, id, piece, is_busy)
            }
        }
    }

    fn on_done(&mut self, done: Done) {
        let Self { lower, repair, serving, .. } = self;
        match done {
            Done::Appended => lower.consensus.on_appended(&mut lower.turn),
            Done::Loaded { segment, entries } => {
                lower.consensus.on_loaded(&mut lower.turn, segment, &entries)
            }
            Done::Applied(damaged) => {
                lower.applying.on_applied();
                if repair.on_repair_written(&mut lower.turn, &lower.applying) {
                    serving.retry_damaged(lower);
                }
                for (file, block) in damaged {
                    repair.on_damage(file, &[block]);
                }
            }
            Done::Read { id, blocks } => {
                serving.on_read(lower, repair, id, blocks.expect("every file can be read"))
            }
            Done::Examined { id, answer } => {
                serving.on_examined(lower, id, answer.expect("every file can be examined"))
            }
            Done::Permit { id, permit } => serving.on_permit(lower, id, permit),
            Done::Checkpointed => self.on_checkpointed(),
            Done::Shown => lower.turn.output(Output::Stopped),
            Done::Measured(free_bytes) => lower.consensus.gauge_mut().on_measured(free_bytes),
            Done::Failed(error) => {
                // Opening the disk again finds the same damage.
                if matches!(error, DiskError::Damaged(_)) {
                    lower.turn.state_mut().local.condition = Condition::Incomplete(error.to_string());
                }
                self.fail(error.to_string());
            }
        }
    }

    fn on_stop(&mut self) {
        if self.lower.turn.failure().is_some() {
            self.lower.turn.output(Output::Stopped);
        } else if self.lower.turn.life() == Life::Running {
            self.lower.turn.set_life(Life::Parting { until: self.lower.turn.ticks() + REPORT_TICKS });
            self.lower.consensus.hand_over(&self.lower.turn, "its store stops");
        }
    }

    fn go_on_closing(&mut self) {
        if self.lower.turn.life() != Life::Closing
            || !self.lower.applying.is_all_synced(&self.lower.turn, &self.lower.consensus)
            || self.lower.applying.has_unsaved_knowledge(&self.lower.turn)
        {
            return;
        }
        self.lower.turn.set_life(Life::Showing);
        if self.state().group == 0 || self.state().index < self.lower.applying.whole_from() {
            self.lower.turn.note("the replica is incomplete, so its directory is not left as a pool");
        } else if self.has_undecided_changes && !Flaw::ShowUndecided.is_on() {
            self.lower.turn.note("no leader has confirmed the journal's last writes, so the directory is not left as a pool; if the other replicas are lost, run csnap store recover");
        } else {
            let show = Job::Show(self.state().names.clone(), self.state().notes_by_path());
            return self.lower.turn.output(Output::Start(show));
        }
        self.lower.turn.output(Output::Stopped);
    }

    fn fail(&mut self, why: String) {
        if self.lower.turn.failure().is_none() {
            self.lower.turn.set_failure(why.clone());
            self.repair.cancel_resync(&mut self.lower.turn);
            self.step_down("its disk has failed");
            self.lower.turn.output(Output::Failed(why));
            if self.lower.turn.life() != Life::Running {
                self.lower.turn.output(Output::Stopped);
            }
            self.report();
        }
    }

    fn on_report(&mut self, group: u64, from: ReplicaId, report: &Report, evidence: &Evidence) {
        let Some(needs_report) =
            self.lower.consensus.on_report(&mut self.lower.turn, group, from, report, evidence)
        else {
            return;
        };
        self.serving.redirect_clients(&mut self.lower.turn, &mut self.lower.consensus);
        if needs_report {
            self.report();
        }
        let has_good_source = self.repair.has_good_source(&self.lower.turn, &self.lower.consensus);
        if let Some(source) =
            self.lower.consensus.resync_source(&mut self.lower.turn, from, report, evidence, has_good_source)
        {
            self.repair.resync_from(&mut self.lower.turn, source);
        }
    }

    fn run_consensus(&mut self) {
        self.lower.consensus.choose_commit_broadcast(&self.lower.turn);
        loop {
            self.lower.consensus.note_role(&mut self.lower.turn);
            self.serving.redirect_clients(&mut self.lower.turn, &mut self.lower.consensus);
            self.serving.propose_changes(&mut self.lower);
            self.serving.begin_confirming(&mut self.lower.consensus);
            let Some(Decisions { first_appended, agreed, confirmed }) =
                self.lower.consensus.step(&mut self.lower.turn)
            else {
                return;
            };
            first_appended.into_iter().for_each(|index| self.lower.applying.on_new_entry(index));
            for entry in agreed {
                if self.lower.turn.failure().is_none() {
                    let index = entry.index;
                    self.on_agreed(entry);
                    self.lower.consensus.advance_apply_to(index);
                }
            }
            confirmed.into_iter().for_each(|(round, index)| self.serving.on_confirmed(round, index));
            self.serving.answer_queries(&mut self.lower);
        }
    }

    fn on_agreed(&mut self, entry: Entry) {
        let command = Command::decode(&entry.command);
        if command.is_none() && !entry.command.is_empty() {
            return self.fail(format!("entry {} is from a newer csnap; upgrade this one", entry.index));
        }
        self.lower.turn.advance(&entry);
        drop_overtaken_resync(&mut self.lower.turn);
        if self.lower.consensus.begin_leading(&mut self.lower.turn, &entry) {
            self.report();
        }
        let mut is_effective = false;
        match command {
            Some(Command::Change { session, number, answered, change }) => {
                // What follows a fence may be a successor's data.
                if matches!(change, Some(Change::Fence { fate: Fate::Lost, .. })) {
                    self.lower.turn.output(Output::Revoke);
                }
                let applied = self.lower.turn.state_mut().apply(session, number, answered, change);
                is_effective = applied.is_new && matches!(applied.outcome, Some(Ok(_)));
                for (file, effect) in applied.effects {
                    copy_again(&mut self.lower.turn, file, &effect.bytes());
                    self.lower.applying.on_effect(entry.index, file, effect);
                }
                self.serving.on_outcome(entry.index, applied.outcome);
            }
            Some(Command::Group(change)) => {
                let members = self.state().members.changed(&change);
                let outcome =
                    members.map(|members| self.lower.consensus.set_members(&mut self.lower.turn, members));
                self.serving.redirect_clients(&mut self.lower.turn, &mut self.lower.consensus);
                if outcome.is_ok() && self.leads() {
                    self.lower.turn.note(describe_group_change(&change, &self.state().members));
                    self.report();
                }
                self.serving.on_group_changed(&mut self.lower.turn, &change, outcome);
            }
            Some(Command::Mark) => self.lower.turn.state_mut().mark(),
            None => {}
        }
        #[cfg(feature = "canary")]
        self.lower.turn.output(Output::Agreed { entry, is_effective });
        let _ = is_effective;
    }

    /// Sends the answers that are due, and starts each part's next jobs.
    fn start_jobs(&mut self) {
        let Self { lower, repair, serving, .. } = self;
        serving.answer_changes(&mut lower.turn, &lower.consensus);
        lower.consensus.write_journal(&mut lower.turn);
        if let Some((file, bytes)) = repair.go_on_scrubbing(lower) {
            let read = Read::new(Reader::OwnScrub, file, bytes);
            serving.read_piece(lower, read, lower.applying.replay_until());
        }
        serving.go_on_reading(lower);
        repair.go_on_resyncing(lower, serving.busy_since().is_none());
        if repair.go_on_repairing(lower) {
            serving.retry_damaged(lower);
        }
        if lower.applying.apply(
            &mut lower.turn,
            &mut lower.consensus,
            serving.oldest_pin(),
            repair.pin(),
            serving.waits_for_applier(),
        ) {
            serving.go_on_reading(lower);
        }
        if lower.applying.is_checkpoint_due(&lower.turn, &lower.consensus) {
            repair.note_resync_progress(&mut lower.turn);
            lower.applying.prepare_checkpoint(&mut lower.turn, &lower.consensus);
        }
        lower.applying.start_checkpoint(&mut lower.turn);
    }

    fn on_checkpointed(&mut self) {
        let Self { lower, repair, .. } = self;
        match lower.applying.on_checkpointed(&lower.turn, &mut lower.consensus) {
            Checkpointed::Resync(installed) => {
                let (head, saved) = *installed;
                repair.on_installed(lower, head, saved);
                self.report();
            }
            Checkpointed::Own { scrubs, is_new_run } => {
                for conn in scrubs {
                    list_files(&mut self.lower.turn, conn);
                }
                // The replica has withdrawn from its group, and the checkpoint has made that durable.
                if let Some(why) =
                    self.lower.applying.saved().condition.reason().filter(|_| self.state().group != 0)
                {
                    self.fail(why.to_owned());
                }
                if is_new_run {
                    self.report();
                }
            }
        }
    }

    fn report(&mut self) {
        let status = self.repair.local_status(&self.lower.applying);
        self.lower.consensus.report(&mut self.lower.turn, &status);
    }

    fn step_down(&mut self, why: &'static str) {
        self.lower.consensus.step_down(&mut self.lower.turn, why);
        self.serving.redirect_clients(&mut self.lower.turn, &mut self.lower.consensus);
    }
}
