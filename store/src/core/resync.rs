//! Brings a replica up to date that the journal cannot: a new one, or one that was away for too long.
//!
//! It gets another replica's state, copies the ranges that differ, and then takes that state for its own. Until then it remains a sound
//! replica as of its old entry, because content that is too new does no harm. So it may be interrupted at any point, and keeps its vote.
//!
//! Under busy guests, a long resync takes a newer state from time to time, and first copies what has changed. Otherwise the source's index
//! of changed regions would become so coarse that each resync needs another that is as long.

use std::collections::{BTreeMap, VecDeque};
use std::ops::Range;

use csnap_storage::replicated::protocol::FileId;

use super::consensus::{self, Consensus};
use super::space::RESERVE_SEGMENTS;
use super::{Life, REPORT_TICKS, Store, apply, log, writer};
use crate::canary::Flaw;
use crate::disk::journal::{Hard, Position, Scanned};
use crate::disk::{Head, Job, READ_BYTES_MAX, Shape};
use crate::message::{self, Body, Condition, NUMBER_MAX, Piece};
use crate::state::{Local, State, Unfinished};
use crate::{BLOCK, ReplicaId, encode};

/// What has not been answered after this long is asked again.
const PATIENCE_TICKS: u64 = 80;

/// One round asks for at most so many ranges, with so many bytes of data.
const ROUND: (usize, u64) = (256, 4 << 20);

/// A resync takes a newer state once the source's entries could fill this fraction of the index of changed regions. The first ranges
/// also get at least this fraction of the time that the changes took, so that a slow replica comes to an end too.
const RENEWAL_SHARES: u64 = 4;

/// A replica to copy from, with the group and the last agreed entry that it has reported.
#[derive(Clone, Copy)]
pub(super) struct Source {
    pub(super) id: ReplicaId,
    pub(super) group: u64,
    pub(super) agreed: u64,
}

/// See the module.
pub(super) struct Resync {
    source: ReplicaId,
    /// The replica's own last agreed entry. If the journal brings another, the resync is needless.
    since: u64,
    /// The tick at which to ask next.
    ask_at: u64,
    copying: Option<Box<Copying>>,
}

struct Copying {
    state: State,
    phase: Phase,
    left: VecDeque<(FileId, Range<u64>)>,
    /// The ranges of the second pass, while a first one only punches their holes. On a nearly full disk, the new data may fit only
    /// once the trimmed data is gone.
    after_holes: Option<VecDeque<(FileId, Range<u64>)>>,
    /// The ranges that wait while the changes up to a newer state are copied.
    deferred: Vec<(FileId, Range<u64>)>,
    /// The source's entry and the tick from which it asks for a newer state.
    renew_at: (u64, u64),
    asked: BTreeMap<u64, (FileId, Range<u64>)>,
    fetched: Vec<(FileId, Piece)>,
    /// The ranges of the pieces that are being written.
    patching: Vec<(FileId, Range<u64>)>,
    asked_at: u64,
    progress: message::Resync,
    /// The newest entry that a piece may include.
    newest: u64,
    /// The tick at which the state or the last piece arrived.
    advanced_at: u64,
    /// The blocks that were damaged at the source in this pass. The source repairs them meanwhile, so they are fetched again.
    damaged: Vec<(FileId, u64)>,
    /// The fewest of any pass, and the tick at which that pass ended.
    fewest_damaged: (usize, u64),
}

impl Copying {
    fn unfinished(&self) -> Unfinished {
        let ranges = self.left.iter().chain(self.after_holes.iter().flatten()).chain(&self.deferred);
        let mut left = Vec::from_iter(ranges.chain(self.asked.values()).chain(&self.patching).cloned());
        left.extend(self.fetched.iter().map(|(file, piece)| (*file, piece.bytes.clone())));
        left.extend(self.damaged.iter().map(|(file, block)| (*file, *block..block + BLOCK)));
        let message::Resync { is_full, done_bytes, .. } = self.progress;
        Unfinished {
            group: self.state.group,
            index: self.state.index,
            left,
            newest: self.newest,
            is_full,
            done_bytes,
        }
    }

    /// Whether it is in its main pass, which a newer state may interrupt.
    fn may_renew(&self) -> bool {
        self.phase == Phase::Fetching
            && self.after_holes.is_none()
            && self.deferred.is_empty()
            && self.fewest_damaged.0 == usize::MAX
    }

    /// Begins another pass over the damaged blocks, unless the source has stopped repairing them.
    fn retry_damaged(&mut self, now: u64) -> bool {
        if self.damaged.len() < self.fewest_damaged.0 {
            self.fewest_damaged = (self.damaged.len(), now);
        }
        if self.damaged.is_empty()
            || now > self.fewest_damaged.1 + PATIENCE_TICKS
            || Flaw::SpreadDamage.is_on()
        {
            return false;
        }
        for (file, block) in self.damaged.drain(..) {
            match self.left.back_mut() {
                Some((same, bytes)) if (*same, bytes.end) == (file, block) => bytes.end += BLOCK,
                _ => self.left.push_back((file, block..block + BLOCK)),
            }
        }
        true
    }
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Phase {
    /// A checkpoint must first say that the main store is no longer whole.
    Preparing,
    Fetching,
    Installing,
}

impl Resync {
    pub(super) fn source(&self) -> ReplicaId {
        self.source
    }

    pub(super) fn progress(&self) -> message::Resync {
        self.copying.as_ref().map(|copying| copying.progress).unwrap_or_default()
    }
}

impl Store {
    pub(super) fn is_installing(&self) -> bool {
        self.resync
            .iter()
            .flat_map(|resync| &resync.copying)
            .any(|copying| copying.phase == Phase::Installing)
    }

    /// Brings the record for the next checkpoint up to date. After a further agreed entry, the resync no longer knows what is copied.
    pub(super) fn note_resync_progress(&mut self) {
        if let Some(Resync { copying: Some(copying), since, .. }) = &self.resync
            && *since == self.state.index
        {
            self.state.local.unfinished = Some(copying.unfinished());
        }
    }

    /// Begins a resync, or goes on with another source.
    pub(super) fn resync_from(&mut self, source: Source) {
        if self.failure.is_some() || self.life != Life::Running {
            return;
        }
        self.mender.abandon();
        let resync = self.resync.get_or_insert(Resync {
            source: source.id,
            since: self.state.index,
            ask_at: 0,
            copying: None,
        });
        resync.source = source.id;
        // A new leader may not know that the state of the former one is agreed, and may need this replica to find out.
        let is_stuck = |copying: &mut Box<Copying>| {
            copying.phase != Phase::Installing
                && (copying.state.index > source.agreed || copying.state.group != source.group)
                && self.ticks > copying.advanced_at + REPORT_TICKS * 2
        };
        if !Flaw::WaitForSource.is_on() && resync.copying.take_if(is_stuck).is_some() {
            resync.ask_at = 0;
        }
    }

    /// The founder's first state needs no copy.
    pub(super) fn install(&mut self, state: State) {
        self.resync_from(Source { id: self.id(), group: state.group, agreed: state.index });
        self.begin_copy(state);
    }

    pub(super) fn on_ask_state(&mut self, from: ReplicaId) {
        if self.takes_part() && self.state.members.with_id(from).is_some() {
            // Its fetches may arrive before its next report.
            let asker = self.group.heard.values_mut().filter(|heard| heard.id == from);
            asker.for_each(|heard| heard.is_behind = true);
            self.send(from, Body::State(encode(&self.state)));
        }
    }

    pub(super) fn on_state(&mut self, from: ReplicaId, bytes: &[u8]) {
        let is_sound = |state: &State| {
            state.group != 0
                && [0, state.group].contains(&self.state.group)
                && state.members.are_valid()
                && state.index.max(state.term) <= NUMBER_MAX
        };
        if let Some(resync) = self.resync.as_ref().filter(|resync| resync.source == from)
            && let Some(state) = postcard::from_bytes(bytes).ok().filter(is_sound)
            && resync
                .copying
                .as_ref()
                .is_none_or(|copying| copying.may_renew() && state.index >= copying.renew_at.0)
        {
            self.begin_copy(state);
        }
    }

    fn begin_copy(&mut self, state: State) {
        let is_needed = |resync: &&Resync| state.index > resync.since && resync.since == self.state.index;
        let Some(resync) = self.resync.as_ref().filter(is_needed) else { return };
        let is_renewal = resync.copying.is_some();
        self.note_resync_progress();
        let is_usable =
            |earlier: &Unfinished| earlier.group == state.group && state.changed.covers(earlier.index);
        let earlier = self.state.local.unfinished.take().filter(is_usable);
        // A first copy overwrites everything, also what an abandoned one has brought from another group.
        let before = if self.state.group == 0 && earlier.is_none() { 0 } else { self.applier.whole_from };
        (self.applier.whole_from, self.applier.wants_checkpoint) = (before.max(state.index), true);
        if earlier.is_some() && !is_renewal {
            self.note("an interrupted resync goes on");
        }
        let copying = self.plan_copy(state, earlier, is_renewal);
        let message::Resync { is_full, done_bytes, total_bytes } = copying.progress;
        if total_bytes > done_bytes && !is_renewal {
            let what = if is_full { "in full, up to" } else { "the changed regions," };
            self.note(format!("resyncing {what} {} bytes", total_bytes - done_bytes));
        }
        let resync = self.resync.as_mut().expect("it was just found");
        (resync.ask_at, resync.copying) = (0, Some(Box::new(copying)));
        self.note_resync_progress();
    }

    /// Plans to copy what an earlier resync has left, and what has changed since its state.
    fn plan_copy(&self, state: State, earlier: Option<Unfinished>, is_renewal: bool) -> Copying {
        let (index, is_resumed) = (self.state.index, earlier.is_some());
        let is_full = !state.changed.covers(index);
        let mut rest = earlier.unwrap_or(Unfinished {
            group: state.group,
            index,
            left: Vec::new(),
            newest: 0,
            is_full,
            done_bytes: 0,
        });
        let mut ranges = state.differences(rest.index);
        ranges.retain(|_| !(is_resumed && Flaw::ResumeWithoutChanges.is_on()));
        if is_renewal {
            rest.tidy(&state);
        } else {
            rest.left.append(&mut ranges);
            rest.tidy(&state);
            ranges = std::mem::take(&mut rest.left);
        }
        let first = VecDeque::from_iter(ranges.iter().flat_map(|(file, bytes)| rest.copied_of(*file, bytes)));
        let weigh = |(file, bytes): &(FileId, Range<u64>)| weight(&state, *file, bytes);
        let left_bytes: u64 = first.iter().chain(&rest.left).map(weigh).sum();
        // A first copy has old data only if it was interrupted.
        let spare_bytes = self.gauge.free_bytes.checked_sub(self.segments(RESERVE_SEGMENTS[0]));
        let needed_bytes = if index == 0 && !is_renewal { 0 } else { ranges.iter().map(weigh).sum() };
        let (left, after_holes) =
            if Some(needed_bytes) <= spare_bytes { (first, None) } else { (ranges.into(), Some(first)) };
        let Unfinished { is_full, done_bytes, .. } = rest;
        Copying {
            phase: Phase::Preparing,
            left,
            after_holes,
            deferred: rest.left,
            renew_at: (state.index + self.ranges_max() / RENEWAL_SHARES, 0),
            asked: BTreeMap::new(),
            fetched: Vec::new(),
            patching: Vec::new(),
            asked_at: 0,
            progress: message::Resync {
                is_full,
                done_bytes,
                total_bytes: done_bytes.saturating_add(left_bytes),
            },
            newest: rest.newest.max(state.index),
            advanced_at: self.ticks,
            damaged: Vec::new(),
            fewest_damaged: (usize::MAX, 0),
            state,
        }
    }

    pub(super) fn on_resync_fetched(&mut self, group: u64, id: u64, piece: Option<Piece>, is_busy: bool) {
        let Some(Resync { copying: Some(copying), ask_at, .. }) = &mut self.resync else { return };
        let Some((file, bytes)) = copying.asked.remove(&id) else { return };
        let piece = piece.filter(|piece| group == copying.state.group && piece.answers(&bytes));
        let rest = piece.as_ref().map_or(bytes.start, |piece| piece.bytes.end)..bytes.end;
        if !rest.is_empty() {
            copying.left.push_front((file, rest));
        }
        if copying.asked.is_empty() {
            // Beside clients, a resync rests for as long as it has worked. Most rounds end in the tick in which they began, and the
            // others make up for them. It does not rest while it chases the clients' writes, also those during the last resync.
            let follows_resync = self.state.group != 0 && self.raft.store().shape.terms.is_empty();
            let worked = self.ticks - copying.asked_at;
            *ask_at = self.ticks
                + match piece {
                    None => 1 + worked,
                    Some(_) if is_busy && copying.deferred.is_empty() && !follows_resync => worked,
                    Some(_) => 0,
                };
        }
        if let Some(piece) = piece {
            (copying.newest, copying.advanced_at) =
                (copying.newest.max(piece.index.min(NUMBER_MAX)), self.ticks);
            if copying.after_holes.is_some() {
                return copying
                    .fetched
                    .extend(piece.holes().map(|bytes| (file, Piece { bytes, ..Piece::default() })));
            }
            let done_bytes = copying.progress.done_bytes + weight(&copying.state, file, &piece.bytes);
            copying.progress.done_bytes = done_bytes.min(copying.progress.total_bytes);
            self.group.copied_bytes += piece.runs.iter().map(|(_, data)| data.len() as u64).sum::<u64>();
            copying.damaged.extend(piece.damaged.iter().map(|block| (file, *block)));
            copying.fetched.push((file, piece));
        }
    }

    pub(super) fn go_on_resyncing(&mut self) {
        if self.is_installing() {
            return;
        }
        let is_withdrawn = self.state.group != 0 && *self.condition() != Condition::Complete;
        let (index, may_resync) =
            (self.state.index, self.life == Life::Running && !self.is_raft_leader() && !is_withdrawn);
        if !may_resync {
            self.note_resync_progress();
        }
        let Some(mut resync) = self.resync.take().filter(|resync| may_resync && resync.since == index) else {
            return;
        };
        let is_due = self.ticks >= resync.ask_at;
        match &mut resync.copying {
            None if is_due => {
                resync.ask_at = self.ticks + PATIENCE_TICKS;
                self.send(resync.source, Body::AskState);
            }
            None => {}
            // The journal has that entry after all. Dropping it could take back what this replica has acknowledged.
            Some(copying) if self.raft.raft.raft_log.match_term(copying.state.index, copying.state.term) => {
                self.raft.raft.raft_log.maybe_commit(copying.state.index, copying.state.term);
                return;
            }
            Some(copying)
                if copying.phase == Phase::Preparing
                    && (self.applier.wants_checkpoint || !self.is_all_synced() || !self.reads.is_idle()) => {}
            Some(copying) if copying.phase == Phase::Preparing => {
                copying.phase = Phase::Fetching;
                self.change_main_store(Job::Keep(
                    copying.state.names.sizes().map(|(file, _)| file).collect(),
                ));
            }
            Some(copying) => self.go_on_copying(resync.source, &mut resync.ask_at, copying),
        }
        self.resync = Some(resync);
    }

    fn go_on_copying(&mut self, source: ReplicaId, ask_at: &mut u64, copying: &mut Copying) {
        let is_due = self.ticks >= *ask_at;
        if self.applier.is_idle() {
            copying.patching.clear();
            if (copying.asked.is_empty() || is_due) && !copying.fetched.is_empty() {
                copying
                    .patching
                    .extend(copying.fetched.iter().map(|(file, piece)| (*file, piece.bytes.clone())));
                self.change_main_store(Job::Patch(std::mem::take(&mut copying.fetched)));
            }
        }
        if copying.asked.is_empty() && copying.fetched.is_empty() {
            self.choose_pass(source, copying);
            if copying.left.is_empty() && copying.retry_damaged(self.ticks) {
                *ask_at = self.ticks + 2;
            } else if copying.left.is_empty() && self.is_all_synced() && self.reads.is_idle() {
                self.begin_install(copying);
            } else if is_due {
                self.fill_round(copying);
            }
        }
        // A fetch keeps its id when it is repeated, so that the answer of a slow disk counts.
        if is_due && !copying.asked.is_empty() {
            (copying.asked_at, *ask_at) = (self.ticks, self.ticks + PATIENCE_TICKS);
            for (id, (file, bytes)) in copying.asked.clone() {
                self.send(source, Body::Fetch { id, file, bytes, at_least: copying.state.index });
            }
        }
    }

    /// Between two rounds: goes on to the next ranges, or asks for a newer state.
    fn choose_pass(&mut self, source: ReplicaId, copying: &mut Copying) {
        let agreed = self.heard_of(source).map_or(0, |heard| heard.replica.agreed).min(NUMBER_MAX);
        if let Some(ranges) = copying.after_holes.take_if(|_| copying.left.is_empty()) {
            copying.left = ranges;
        }
        if copying.left.is_empty() {
            copying.left = std::mem::take(&mut copying.deferred).into();
            let passed = agreed.saturating_sub(copying.state.index);
            copying.renew_at.0 =
                copying.state.index + passed + passed.max(self.ranges_max()) / RENEWAL_SHARES;
        } else if copying.may_renew() && agreed >= copying.renew_at.0 && self.ticks >= copying.renew_at.1 {
            copying.renew_at.1 = self.ticks + PATIENCE_TICKS;
            self.send(source, Body::AskState);
        }
    }

    fn fill_round(&mut self, copying: &mut Copying) {
        let mut room = ROUND.1;
        while let Some((file, bytes)) =
            copying.left.pop_front_if(|_| room > 0 && copying.asked.len() < ROUND.0)
        {
            room = room.saturating_sub((bytes.end - bytes.start).min(READ_BYTES_MAX));
            self.mender.last_id += 1;
            copying.asked.insert(self.mender.last_id, (file, bytes));
        }
    }

    fn begin_install(&mut self, copying: &mut Copying) {
        let (State { index, term, .. }, own) = (&copying.state, self.hard());
        let hard = Hard {
            term: own.term.max(*term),
            vote: if own.term < *term { 0 } else { own.vote },
            commit: *index,
        };
        // No record of the old journal counts any more.
        let segment = self.writer.next.segment + 1;
        let (shape, whole_from) = (
            Shape { dropped: (*index, *term), ..Shape::default() },
            copying.newest.max(self.applier.whole_from),
        );
        copying.phase = Phase::Installing;
        copying.state.local =
            Local { condition: Condition::Complete, unfinished: None, ..self.state.local.clone() };
        self.write_checkpoint(
            Head { id: self.id(), hard, shape, first: segment, resume: segment, whole_from },
            &copying.state,
        );
    }

    /// Goes on as after a restart.
    pub(super) fn on_installed(&mut self, head: Head, saved: Local) {
        let Copying { mut state, progress, damaged, .. } =
            *self.resync.take().and_then(|resync| resync.copying).expect("it is installing");
        assert!(state.index > self.state.index, "a resync moves a replica forward");
        // A replica that had a copy may have learnt more meanwhile, also that it must withdraw.
        if self.state.group != 0 {
            state.local = Local { unfinished: None, ..std::mem::take(&mut self.state.local) };
        }
        let journal = Scanned {
            hard: head.hard,
            next: Position { segment: head.resume, ..Position::default() },
            ..Scanned::default()
        };
        self.writer = writer::Writer::new(&journal, state.index);
        self.raft = consensus::start(head.id, log::Log::new(&head, &state, journal), state.index);
        self.consensus = Consensus::default();
        let scrubs = std::mem::take(&mut self.applier.scrubs);
        self.applier = apply::Applier::new(head, state.index, state.index, saved);
        self.applier.scrubs = scrubs;
        self.overlay.drop_up_to(state.index);
        self.mender.restart();
        self.state = state;
        damaged.into_iter().for_each(|(file, block)| _ = self.on_damage(file, &[block]));
        self.draw_election_timeout();
        self.note(format!(
            "{} as of entry {}",
            if progress.total_bytes > 0 { "resynced" } else { "joined the group" },
            self.state.index
        ));
        self.report();
    }
}

/// What a range counts for in the progress.
fn weight(state: &State, file: FileId, bytes: &Range<u64>) -> u64 {
    bytes.end.min(state.names.size(file).unwrap_or(0)).saturating_sub(bytes.start)
}
