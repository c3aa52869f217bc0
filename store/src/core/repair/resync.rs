//! Brings a replica up to date when the journal cannot: a new replica, or one that was away for too long.
//!
//! The replica fetches a source's state, copies the ranges that differ, and then installs that state. Until then the replica stays valid as
//! of its old entry, because content that is too new does no harm. So a resync can be interrupted, and the replica keeps its vote.
//!
//! Under busy guests, a long resync takes a newer state from time to time, and first copies what has changed. Otherwise the source's index
//! of changed regions would become so coarse that each resync needs another that is as long.

use std::collections::{BTreeMap, VecDeque};
use std::ops::Range;

use csnap_storage::replicated::protocol::FileId;

use super::Repair;
use crate::canary::Flaw;
use crate::core::consensus::{Consensus, RESERVE_SEGMENTS, Source};
use crate::core::turn::{Life, ResyncStage, Turn};
use crate::core::{Lower, REPORT_TICKS};
use crate::disk::journal::Hard;
use crate::disk::{Head, Job, READ_BYTES_MAX, Shape};
use crate::message::{Body, Condition, NUMBER_MAX, Piece};
use crate::state::{Local, State, Unfinished};
use crate::{BLOCK, ReplicaId, message};

/// A request without an answer is repeated after this long.
const TIMEOUT_TICKS: u64 = 80;

/// One round asks for at most this many ranges, with this many bytes of data.
const ROUND: (usize, u64) = (256, 4 << 20);

/// A resync takes a newer state once the source's new entries could fill this fraction of the index of changed regions. The main pass also
/// gets at least this fraction of the time that copying the changes took, so that a slow replica finishes too.
const RENEWAL_SHARES: u64 = 4;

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
    /// The resync asks for a newer state once the source has this entry, and this tick has come.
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
    /// The fewest damaged blocks of any pass, and the tick at which that pass ended.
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

    /// Whether the resync is in its main pass, which a newer state may interrupt.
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
            || now > self.fewest_damaged.1 + TIMEOUT_TICKS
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
    /// A checkpoint must first record that the data files are about to become inconsistent.
    Preparing,
    Fetching,
    Installing,
}

impl Resync {
    pub(super) fn progress(&self) -> message::Resync {
        self.copying.as_ref().map(|copying| copying.progress).unwrap_or_default()
    }
}

impl Repair {
    /// Updates the resync's record for the next checkpoint. After a further agreed entry, the resync no longer knows what is copied.
    pub(crate) fn note_resync_progress(&self, turn: &mut Turn) {
        if let Some(Resync { copying: Some(copying), since, .. }) = &self.resync
            && *since == turn.state().index
        {
            turn.state_mut().local.unfinished = Some(copying.unfinished());
        }
    }

    /// Begins a resync, or goes on with another source.
    pub(crate) fn resync_from(&mut self, turn: &mut Turn, source: Source) {
        if turn.failure().is_some() || turn.life() != Life::Running {
            return;
        }
        self.repairer.abandon();
        let resync = self.resync.get_or_insert(Resync {
            source: source.id,
            since: turn.state().index,
            ask_at: 0,
            copying: None,
        });
        resync.source = source.id;
        // A new leader may not know that the former leader's state is agreed, and may need this replica's vote to find out.
        let is_stuck = |copying: &mut Box<Copying>| {
            copying.phase != Phase::Installing
                && (copying.state.index > source.agreed || copying.state.group != source.group)
                && turn.ticks() > copying.advanced_at + REPORT_TICKS * 2
        };
        if !Flaw::WaitForSource.is_on() && resync.copying.take_if(is_stuck).is_some() {
            resync.ask_at = 0;
        }
        turn.set_resync_stage(self.stage());
    }

    /// Installs the founder's first state, which needs no copy.
    pub(crate) fn install(&mut self, lower: &mut Lower, state: State) {
        let id = lower.turn.id();
        self.resync_from(&mut lower.turn, Source { id, group: state.group, agreed: state.index });
        self.begin_copy(lower, state);
    }

    pub(crate) fn on_state(&mut self, lower: &mut Lower, from: ReplicaId, bytes: &[u8]) {
        let is_sound = |state: &State| {
            state.group != 0
                && [0, state.group].contains(&lower.turn.state().group)
                && state.members.are_valid()
                && state.index.max(state.term) <= NUMBER_MAX
        };
        if let Some(resync) = self.resync.as_ref().filter(|resync| resync.source == from)
            && let Some(state) = decode_state(bytes).ok().filter(is_sound)
            && resync
                .copying
                .as_ref()
                .is_none_or(|copying| copying.may_renew() && state.index >= copying.renew_at.0)
        {
            self.begin_copy(lower, state);
        }
    }

    fn begin_copy(&mut self, lower: &mut Lower, state: State) {
        let Lower { turn, consensus, applying } = lower;
        let is_needed = |resync: &&Resync| state.index > resync.since && resync.since == turn.state().index;
        let Some(resync) = self.resync.as_ref().filter(is_needed) else { return };
        let is_renewal = resync.copying.is_some();
        self.note_resync_progress(turn);
        let is_usable =
            |earlier: &Unfinished| earlier.group == state.group && state.changed.covers(earlier.index);
        let earlier = turn.state_mut().local.unfinished.take().filter(is_usable);
        // A first copy overwrites everything, also what an abandoned one has brought from another group.
        let before = if turn.state().group == 0 && earlier.is_none() { 0 } else { applying.whole_from() };
        applying.set_whole_from(before.max(state.index));
        turn.set_wants_checkpoint(true);
        if earlier.is_some() && !is_renewal {
            turn.note("an interrupted resync goes on");
        }
        let copying = plan_copy(turn, consensus, state, earlier, is_renewal);
        let message::Resync { is_full, done_bytes, total_bytes } = copying.progress;
        if total_bytes > done_bytes && !is_renewal {
            let what = if is_full { "in full, up to" } else { "the changed regions," };
            turn.note(format!("resyncing {what} {} bytes", total_bytes - done_bytes));
        }
        let resync = self.resync.as_mut().expect("it was just found");
        (resync.ask_at, resync.copying) = (0, Some(Box::new(copying)));
        self.note_resync_progress(turn);
    }

    pub(crate) fn on_resync_fetched(
        &mut self,
        turn: &Turn,
        consensus: &Consensus,
        group: u64,
        id: u64,
        piece: Option<Piece>,
        is_busy: bool,
    ) {
        let Some(Resync { copying: Some(copying), ask_at, .. }) = &mut self.resync else { return };
        let Some((file, bytes)) = copying.asked.remove(&id) else { return };
        let piece =
            piece.filter(|piece| group == copying.state.group && crate::message::answers(piece, &bytes));
        let rest = piece.as_ref().map_or(bytes.start, |piece| piece.bytes.end)..bytes.end;
        if !rest.is_empty() {
            copying.left.push_front((file, rest));
        }
        if copying.asked.is_empty() {
            // While the source has clients, a resync pauses for as long as the round took. Most rounds take 0 ticks, and the others make up
            // for those. There is no pause while the resync chases the clients' writes, including the writes during the previous resync.
            let follows_resync = turn.state().group != 0 && consensus.log().shape().terms.is_empty();
            let worked = turn.ticks() - copying.asked_at;
            *ask_at = turn.ticks()
                + match piece {
                    None => 1 + worked,
                    Some(_) if is_busy && copying.deferred.is_empty() && !follows_resync => worked,
                    Some(_) => 0,
                };
        }
        if let Some(piece) = piece {
            (copying.newest, copying.advanced_at) =
                (copying.newest.max(piece.index.min(NUMBER_MAX)), turn.ticks());
            if copying.after_holes.is_some() {
                return copying
                    .fetched
                    .extend(piece.holes().map(|bytes| (file, Piece { bytes, ..Piece::default() })));
            }
            let done_bytes = copying.progress.done_bytes + weight(&copying.state, file, &piece.bytes);
            copying.progress.done_bytes = done_bytes.min(copying.progress.total_bytes);
            self.copied_bytes += piece.runs.iter().map(|(_, data)| data.len() as u64).sum::<u64>();
            copying.damaged.extend(piece.damaged.iter().map(|block| (file, *block)));
            copying.fetched.push((file, piece));
        }
    }

    pub(crate) fn go_on_resyncing(&mut self, lower: &mut Lower, are_reads_idle: bool) {
        if lower.turn.is_installing() {
            return;
        }
        let is_withdrawn = lower.turn.state().group != 0 && *lower.turn.condition() != Condition::Complete;
        let (index, may_resync) = (
            lower.turn.state().index,
            lower.turn.life() == Life::Running && !lower.consensus.is_raft_leader() && !is_withdrawn,
        );
        if !may_resync {
            self.note_resync_progress(&mut lower.turn);
        }
        let Some(mut resync) = self.resync.take().filter(|resync| may_resync && resync.since == index) else {
            return self.cancel_resync(&mut lower.turn);
        };
        let is_due = lower.turn.ticks() >= resync.ask_at;
        match &mut resync.copying {
            None if is_due => {
                resync.ask_at = lower.turn.ticks() + TIMEOUT_TICKS;
                lower.consensus.send(&mut lower.turn, resync.source, Body::AskState);
            }
            None => {}
            // The journal has the source's entry after all. Dropping the journal could take back what this replica has acknowledged.
            Some(copying) if lower.consensus.learn_agreed(copying.state.index, copying.state.term) => {
                return self.cancel_resync(&mut lower.turn);
            }
            Some(copying)
                if copying.phase == Phase::Preparing
                    && (lower.turn.wants_checkpoint()
                        || !lower.applying.is_all_synced(&lower.turn, &lower.consensus)
                        || !are_reads_idle) => {}
            Some(copying) if copying.phase == Phase::Preparing => {
                copying.phase = Phase::Fetching;
                lower.applying.change_data_files(
                    &mut lower.turn,
                    Job::Keep(copying.state.names.sizes().map(|(file, _)| file).collect()),
                );
            }
            Some(_) => self.go_on_copying(lower, &mut resync, are_reads_idle),
        }
        self.set_resync(&mut lower.turn, Some(resync));
    }

    fn go_on_copying(&mut self, lower: &mut Lower, resync: &mut Resync, are_reads_idle: bool) {
        let Resync { source, ref mut ask_at, copying: Some(ref mut copying), .. } = *resync else { return };
        let is_due = lower.turn.ticks() >= *ask_at;
        if lower.applying.is_idle() {
            copying.patching.clear();
            if (copying.asked.is_empty() || is_due) && !copying.fetched.is_empty() {
                copying
                    .patching
                    .extend(copying.fetched.iter().map(|(file, piece)| (*file, piece.bytes.clone())));
                lower
                    .applying
                    .change_data_files(&mut lower.turn, Job::Patch(std::mem::take(&mut copying.fetched)));
            }
        }
        if copying.asked.is_empty() && copying.fetched.is_empty() {
            choose_pass(&mut lower.turn, &lower.consensus, source, copying);
            if copying.left.is_empty() && copying.retry_damaged(lower.turn.ticks()) {
                *ask_at = lower.turn.ticks() + 2;
            } else if copying.left.is_empty()
                && lower.applying.is_all_synced(&lower.turn, &lower.consensus)
                && are_reads_idle
            {
                begin_install(lower, copying);
            } else if is_due {
                self.fill_round(copying);
            }
        }
        // A fetch keeps its id when it is repeated, so that the answer of a slow disk counts.
        if is_due && !copying.asked.is_empty() {
            (copying.asked_at, *ask_at) = (lower.turn.ticks(), lower.turn.ticks() + TIMEOUT_TICKS);
            for (id, (file, bytes)) in copying.asked.clone() {
                lower.consensus.send(
                    &mut lower.turn,
                    source,
                    Body::Fetch { id, file, bytes, at_least: copying.state.index },
                );
            }
        }
    }

    fn fill_round(&mut self, copying: &mut Copying) {
        assert!(copying.asked.is_empty(), "a round begins after the last has ended");
        let mut room = ROUND.1;
        while let Some((file, bytes)) =
            copying.left.pop_front_if(|_| room > 0 && copying.asked.len() < ROUND.0)
        {
            room = room.saturating_sub((bytes.end - bytes.start).min(READ_BYTES_MAX));
            self.repairer.last_id += 1;
            copying.asked.insert(self.repairer.last_id, (file, bytes));
        }
    }

    /// Adopts the installed state, and restarts the lower parts from its checkpoint.
    pub(crate) fn on_installed(&mut self, lower: &mut Lower, head: Head, saved: Local) {
        let Lower { turn, consensus, applying } = lower;
        let Copying { mut state, progress, damaged, .. } =
            *self.resync.take().and_then(|resync| resync.copying).expect("it is installing");
        assert!(state.index > turn.state().index, "a resync moves a replica forward");
        // A replica that had a copy keeps its local record, which may have changed meanwhile, even to a withdrawal.
        if turn.state().group != 0 {
            state.local = Local { unfinished: None, ..std::mem::take(&mut turn.state_mut().local) };
        }
        *turn.state_mut() = state;
        self.cancel_resync(turn);
        consensus.restart(turn, &head);
        applying.restart(turn, head, saved);
        self.repairer.restart();
        damaged.into_iter().for_each(|(file, block)| _ = self.on_damage(file, &[block]));

        turn.note(format!(
            "{} as of entry {}",
            if progress.total_bytes > 0 { "resynced" } else { "joined the group" },
            turn.state().index
        ));
    }

    pub(crate) fn has_good_source(&self, turn: &Turn, consensus: &Consensus) -> bool {
        self.resync.as_ref().is_some_and(|resync| consensus.is_well(turn, resync.source))
    }

    pub(super) fn stage(&self) -> ResyncStage {
        match &self.resync {
            None => ResyncStage::None,
            Some(Resync { copying: Some(copying), .. }) if copying.phase == Phase::Installing => {
                ResyncStage::Installing
            }
            Some(_) => ResyncStage::Copying,
        }
    }

    fn set_resync(&mut self, turn: &mut Turn, resync: Option<Resync>) {
        self.resync = resync;
        turn.set_resync_stage(self.stage());
    }

    pub(crate) fn cancel_resync(&mut self, turn: &mut Turn) {
        self.set_resync(turn, None);
    }
}

fn decode_state(bytes: &[u8]) -> postcard::Result<State> {
    let (mut state, rest) = postcard::take_from_bytes::<State>(bytes)?;
    state.decode_extension(rest)?;
    Ok(state)
}

/// Plans to copy what an earlier resync has left, and what has changed since its state.
fn plan_copy(
    turn: &Turn,
    consensus: &Consensus,
    state: State,
    earlier: Option<Unfinished>,
    is_renewal: bool,
) -> Copying {
    let (index, is_resumed) = (turn.state().index, earlier.is_some());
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
    let spare_bytes = consensus.gauge().free_bytes.checked_sub(turn.segments(RESERVE_SEGMENTS[0]));
    let needed_bytes = if index == 0 && !is_renewal { 0 } else { ranges.iter().map(weigh).sum() };
    let (left, after_holes) =
        if Some(needed_bytes) <= spare_bytes { (first, None) } else { (ranges.into(), Some(first)) };
    let Unfinished { is_full, done_bytes, .. } = rest;
    Copying {
        phase: Phase::Preparing,
        left,
        after_holes,
        deferred: rest.left,
        renew_at: (state.index + turn.ranges_max() / RENEWAL_SHARES, 0),
        asked: BTreeMap::new(),
        fetched: Vec::new(),
        patching: Vec::new(),
        asked_at: 0,
        progress: message::Resync { is_full, done_bytes, total_bytes: done_bytes.saturating_add(left_bytes) },
        newest: rest.newest.max(state.index),
        advanced_at: turn.ticks(),
        damaged: Vec::new(),
        fewest_damaged: (usize::MAX, 0),
        state,
    }
}

/// Between two rounds: goes on to the next ranges, or asks for a newer state.
fn choose_pass(turn: &mut Turn, consensus: &Consensus, source: ReplicaId, copying: &mut Copying) {
    let agreed = consensus.heard_of(source).map_or(0, |heard| heard.replica.agreed).min(NUMBER_MAX);
    if let Some(ranges) = copying.after_holes.take_if(|_| copying.left.is_empty()) {
        copying.left = ranges;
    }
    if copying.left.is_empty() {
        copying.left = std::mem::take(&mut copying.deferred).into();
        let passed = agreed.saturating_sub(copying.state.index);
        copying.renew_at.0 = copying.state.index + passed + passed.max(turn.ranges_max()) / RENEWAL_SHARES;
    } else if copying.may_renew() && agreed >= copying.renew_at.0 && turn.ticks() >= copying.renew_at.1 {
        copying.renew_at.1 = turn.ticks() + TIMEOUT_TICKS;
        consensus.send(turn, source, Body::AskState);
    }
}

fn begin_install(lower: &mut Lower, copying: &mut Copying) {
    let Lower { turn, consensus, applying } = lower;
    assert!(copying.left.is_empty(), "a state is installed after all its ranges are copied");
    let (State { index, term, .. }, own) = (&copying.state, consensus.hard(turn));
    let hard =
        Hard { term: own.term.max(*term), vote: if own.term < *term { 0 } else { own.vote }, commit: *index };
    // No record of the old journal counts any more.
    let segment = consensus.next_segment() + 1;
    let (shape, whole_from) =
        (Shape { dropped: (*index, *term), ..Shape::default() }, copying.newest.max(applying.whole_from()));
    copying.phase = Phase::Installing;
    copying.state.local =
        Local { condition: Condition::Complete, unfinished: None, ..turn.state().local.clone() };
    applying.write_checkpoint(
        turn,
        consensus,
        Head { id: turn.id(), hard, shape, first: segment, resume: segment, whole_from },
        &copying.state,
    );
}

/// The bytes that a range adds to the progress.
fn weight(state: &State, file: FileId, bytes: &Range<u64>) -> u64 {
    bytes.end.min(state.names.size(file).unwrap_or(0)).saturating_sub(bytes.start)
}
