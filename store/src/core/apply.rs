//! Applies agreed entries to the main store in the background, and writes the checkpoints that let their journal space go.
//!
//! The overlay serves reads meanwhile, so entries gather for up to a tick. A job then changes each page of checksums and each stamp once.

use std::collections::BTreeSet;

use csnap_storage::replicated::protocol::FileId;

use super::overlay::cost_of;
use super::writer::WINDOW_SEGMENTS;
use super::{Canary, ConnId, Life, Output, Store};
use crate::disk::{Head, Job, edges_of, is_batched};
use crate::state::{Effect, Local, State};

/// A replica with anything to sync writes a checkpoint at least this often.
const CHECKPOINT_TICKS: u64 = 80;

/// Entries stay in memory for so many segments after they are applied: for followers that lag a little, and for slow reads.
pub(super) const TRAILING_SEGMENTS: u64 = 2;

/// The index of changed regions has at most one range for so many bytes of a segment.
const BYTES_FOR_A_RANGE: u64 = 64;

/// A journal may not be preallocated in full. With less free space than this, it keeps nothing for a replica that is away, and so
/// leaves the reserve for urgent writes alone.
const JOURNAL_GROWS_ABOVE_SEGMENTS: u64 = 24;

/// One job has at most so many effects, and begins no further batch once it has so many files to sync. A longer one could pass for a
/// hung disk.
const JOB_EFFECTS_MAX: usize = 256;
const JOB_SYNCS_MAX: usize = 8;

/// How far the main store had come at some moment.
#[derive(Clone, Copy, Debug)]
pub(super) struct Pin {
    pub(super) index: u64,
    /// The cost of everything that was applied until then.
    bytes: u64,
    /// The number of jobs that had ended.
    pub(super) jobs: u64,
}

enum Checkpointing {
    No,
    /// It is encoded, and waits until its entry is applied.
    Waiting(Prepared, bytes::Bytes),
    /// Since this tick.
    Writing(Prepared, u64),
}

struct Prepared {
    head: Head,
    index: u64,
    local: Local,
    /// The operators whose scrub waits for it.
    scrubs: Vec<ConnId>,
}

pub(super) struct Applier {
    pub(super) applied: u64,
    /// The entry, the head and the local knowledge of the last checkpoint.
    pub(super) synced: u64,
    pub(super) head: Head,
    pub(super) saved: Local,
    /// See [`Head::whole_from`].
    pub(super) whole_from: u64,
    /// The next checkpoint is due now, even if nothing has changed.
    pub(super) wants_checkpoint: bool,
    /// The bytes that deltas may still take. At 0, the next checkpoint is whole.
    pub(super) delta_room: u64,
    /// The operators whose scrub waits for a checkpoint that needs no segment before this one.
    pub(super) scrubs: Vec<(ConnId, u64)>,
    /// The last entry of the journal at the start.
    recovered: u64,
    /// The cost of all effects that are agreed, and of those that are applied.
    agreed_bytes: u64,
    bytes: u64,
    jobs: u64,
    /// Before this tick, a job begins only if it is full or awaited.
    gathers_until: u64,
    /// The job in flight ends at this entry, with this cost, and began at this tick.
    in_flight: Option<(u64, u64, u64)>,
    checkpointing: Checkpointing,
    checkpointed_at: u64,
}

impl Applier {
    pub(super) fn new(head: Head, index: u64, recovered: u64, saved: Local) -> Self {
        Self {
            applied: index,
            synced: index,
            whole_from: head.whole_from,
            head,
            saved,
            // The others can remember this run only once it is stored.
            wants_checkpoint: true,
            delta_room: 0,
            scrubs: Vec::new(),
            recovered,
            agreed_bytes: 0,
            bytes: 0,
            jobs: 0,
            gathers_until: 0,
            in_flight: None,
            checkpointing: Checkpointing::No,
            checkpointed_at: 0,
        }
    }

    pub(super) fn pin(&self) -> Pin {
        Pin { index: self.applied, bytes: self.bytes, jobs: self.jobs }
    }

    /// The cost of what was applied since.
    pub(super) fn bytes_since(&self, pin: Pin) -> u64 {
        self.bytes - pin.bytes
    }

    /// The journal has a new entry with this index, which cannot have been applied before.
    pub(super) fn on_new_entry(&mut self, index: u64) {
        self.recovered = self.recovered.min(index - 1);
    }

    pub(super) fn on_agreed(&mut self, effect: &Effect) {
        self.agreed_bytes += cost_of(effect);
    }

    /// Up to this entry, the main store may be ahead.
    pub(super) fn replay_until(&self) -> u64 {
        self.recovered.max(self.whole_from)
    }

    /// The last entry that it has begun to apply.
    pub(super) fn begun(&self) -> u64 {
        self.in_flight.map_or(self.applied, |(index, ..)| index)
    }

    pub(super) fn is_idle(&self) -> bool {
        self.in_flight.is_none()
    }

    /// The start of the oldest job on the disk.
    pub(super) fn busy_since(&self) -> Option<u64> {
        let checkpoint =
            if let Checkpointing::Writing(_, since) = self.checkpointing { Some(since) } else { None };
        self.in_flight.map(|(.., since)| since).into_iter().chain(checkpoint).min()
    }

    pub(super) fn is_checkpointing(&self) -> bool {
        !matches!(self.checkpointing, Checkpointing::No)
    }
}

impl Store {
    /// Starts a job that changes the main store by something other than entries.
    pub(super) fn change_main_store(&mut self, job: Job) {
        assert!(self.applier.is_idle(), "one job at a time changes the main store");
        self.applier.in_flight = Some((self.applier.applied, 0, self.ticks));
        self.out.push(Output::Start(job));
    }

    fn job_bytes_max(&self) -> u64 {
        self.segments(1) / 16
    }

    fn is_apply_due(&self) -> bool {
        let applier = &self.applier;
        let is_full = applier.agreed_bytes - applier.bytes > self.job_bytes_max()
            || self.raft.store().work_after(applier.applied) >= JOB_EFFECTS_MAX as u64;
        let is_awaited = self.reads.wait_for_applier()
            || applier.applied < applier.replay_until()
            || matches!(applier.checkpointing, Checkpointing::Waiting(..));
        self.ticks >= applier.gathers_until || is_full || is_awaited
    }

    pub(super) fn apply(&mut self) {
        let (applied, trailing) = (self.applier.applied, self.segments(TRAILING_SEGMENTS));
        assert!(applied <= self.state.index, "only agreed entries are applied");
        let read = self.reads.oldest_pin();
        self.overlay.drop_up_to(
            read.into_iter().chain(self.mender.pin()).map(|pin| pin.index).fold(applied, u64::min),
        );
        self.raft.mut_store().trim(applied, trailing);
        if !self.applier.is_idle()
            || applied == self.state.index
            || !self.is_apply_due()
            || read.is_some_and(|pin| self.applier.bytes_since(pin) > trailing)
        {
            return;
        }
        let (replay_until, is_late) = (self.applier.replay_until(), self.ticks >= self.applier.gathers_until);
        let is_replay = applied < replay_until;
        let (mut last, mut effects, mut bytes) =
            (if is_replay { self.state.index.min(replay_until) } else { self.state.index }, Vec::new(), 0);
        let (mut syncs, mut files_with_sync) = (0, BTreeSet::new());
        for (index, (file, effect)) in self.overlay.after(applied) {
            // The disk may do a job without yielding.
            let is_long = bytes > self.job_bytes_max() || effects.len() == JOB_EFFECTS_MAX;
            let begins_batch =
                !is_batched(effect) || effects.last().is_some_and(|(_, last)| !is_batched(last));
            if begins_batch {
                syncs += std::mem::take(&mut files_with_sync).len();
            }
            files_with_sync.extend(edges_of(effect).map(|_| *file));
            if index > last || is_long || syncs >= JOB_SYNCS_MAX {
                last = last.min(index - 1);
                break;
            }
            bytes += cost_of(effect);
            effects.push((*file, effect.clone()));
        }
        if effects.is_empty() {
            self.applier.applied = last;
            return self.go_on_reading();
        }
        self.applier.in_flight = Some((last, bytes, self.ticks));
        // What this job has no room for has gathered long enough.
        self.applier.gathers_until = self.ticks + u64::from(last == self.state.index || !is_late);
        self.out.push(Output::Start(Job::Apply { effects, is_replay }));
    }

    pub(super) fn on_applied(&mut self, damaged: Vec<(FileId, u64)>) {
        let (index, bytes, _) = self.applier.in_flight.take().expect("it was asked for");
        (self.applier.applied, self.applier.bytes) = (index, self.applier.bytes + bytes);
        self.applier.jobs += 1;
        self.on_mend_written();
        for (file, block) in damaged {
            self.on_damage(file, &[block]);
        }
    }

    pub(super) fn is_all_synced(&self) -> bool {
        let applier = &self.applier;
        applier.is_idle()
            && !applier.is_checkpointing()
            && self.writer.is_idle()
            && (applier.synced, applier.head.whole_from) == (self.state.index, applier.whole_from)
    }

    /// The oldest segment to keep: what any replica has not synced, as far as the journal's size allows, and at least `resume`.
    fn first_segment(&self, resume: u64) -> u64 {
        let (lagging, dropped) = (self.synced_everywhere(), self.raft.store().shape.dropped.0);
        let wanted = if lagging < dropped { 0 } else { self.segment_after(lagging) };
        let may_grow = self.gauge.free_bytes >= self.segments(JOURNAL_GROWS_ABOVE_SEGMENTS);
        let size = self.settings.sizes.segments.min(if may_grow { u64::MAX } else { WINDOW_SEGMENTS + 2 });
        let allowed = (self.writer.next.segment + WINDOW_SEGMENTS + 1).saturating_sub(size);
        wanted.max(allowed).min(resume).max(self.applier.head.first)
    }

    /// Until its first copy begins, a replica has nothing worth a checkpoint, and may still hold the files of a damaged one.
    pub(super) fn has_unsaved_knowledge(&self) -> bool {
        (self.state.group != 0 || self.state.local.unfinished.is_some())
            && (self.applier.wants_checkpoint || self.state.local != self.applier.saved)
    }

    pub(super) fn checkpoint(&mut self) {
        let (applier, index) = (&self.applier, self.state.index);
        if !applier.is_checkpointing() && self.life != Life::Showing {
            let is_due = self.life == Life::Closing
                || applier.wants_checkpoint
                || self.backlog_bytes() >= self.segments(WINDOW_SEGMENTS / 2)
                || self.ticks >= applier.checkpointed_at + CHECKPOINT_TICKS;
            let holds_up_resync = self.resync.is_some()
                && (applier.synced, applier.head.whole_from) != (index, applier.whole_from);
            if is_due || holds_up_resync {
                self.prepare_checkpoint(index);
            }
        }
        let applied = if self.breaks(Canary::FreeBeforeSync) { index } else { self.applier.applied };
        self.applier.checkpointing =
            match std::mem::replace(&mut self.applier.checkpointing, Checkpointing::No) {
                Checkpointing::Waiting(prepared, bytes) if prepared.index <= applied => {
                    self.out.push(Output::Start(Job::Checkpoint(bytes)));
                    Checkpointing::Writing(prepared, self.ticks)
                }
                other => other,
            };
    }

    fn prepare_checkpoint(&mut self, index: u64) {
        self.note_resync_progress();
        let (resume, whole_from) = (self.segment_after(index), self.applier.whole_from);
        let (first, last) = (self.first_segment(resume), &self.applier.head);
        let is_needed = (index, first, resume, whole_from)
            != (self.applier.synced, last.first, last.resume, last.whole_from)
            || self.has_unsaved_knowledge();
        (self.applier.checkpointed_at, self.applier.wants_checkpoint) = (self.ticks, false);
        if is_needed {
            assert!(first <= resume, "the journal keeps every entry after the checkpoint");
            self.state.changed.trim(self.synced_everywhere(), crate::len_of(0..self.ranges_max()));
            let mut shape = self.raft.store().shape.up_to(index);
            shape.drop_before(first, index);
            let head = Head { id: self.id(), hard: self.hard(), shape, first, resume, whole_from };
            let scrubs = self.applier.scrubs.extract_if(.., |(_, segment)| *segment <= resume);
            let scrubs = Vec::from_iter(scrubs.map(|(conn, _)| conn));
            // A whole checkpoint also replaces one that was damaged on the disk.
            let bytes = self.encode_checkpoint(&head, !scrubs.is_empty() || self.life == Life::Closing);
            self.applier.checkpointing = Checkpointing::Waiting(
                Prepared { head, index, local: self.state.local.clone(), scrubs },
                bytes,
            );
        }
    }

    /// The size at which the index of changed regions is coarsened.
    pub(super) fn ranges_max(&self) -> u64 {
        self.segments(1) / BYTES_FOR_A_RANGE
    }

    /// A whole checkpoint is due once the deltas are as large as the last whole one, and as a segment.
    fn encode_checkpoint(&mut self, head: &Head, must_be_whole: bool) -> bytes::Bytes {
        let (delta, room) = (self.state.take_delta(&self.applier.saved), self.applier.delta_room);
        let is_whole = must_be_whole || room == 0;
        let bytes = if is_whole { head.encode(&self.state) } else { head.encode_delta(&delta) };
        let len = (bytes.len() as u64).next_multiple_of(crate::BLOCK);
        self.applier.delta_room = if is_whole { len.max(self.segments(1)) } else { room.saturating_sub(len) };
        bytes
    }

    /// Stores a state that a resync has brought the main store up to.
    pub(super) fn write_checkpoint(&mut self, head: Head, state: &State) {
        assert!(self.is_all_synced(), "nothing else is on its way to the disk");
        self.out.push(Output::Start(Job::Checkpoint(head.encode(state))));
        let prepared = Prepared { head, index: state.index, local: state.local.clone(), scrubs: Vec::new() };
        self.applier.checkpointing = Checkpointing::Writing(prepared, self.ticks);
    }

    pub(super) fn on_checkpointed(&mut self) {
        let Checkpointing::Writing(Prepared { head, index, local, scrubs }, _) =
            std::mem::replace(&mut self.applier.checkpointing, Checkpointing::No)
        else {
            unreachable!("it was asked for");
        };
        assert!(index >= self.applier.synced, "checkpoints never go back");
        if self.is_installing() {
            return self.on_installed(head, local);
        }
        self.writer.slots = self.writer.slots.split_off(&head.first);
        let is_caught_up = self.synced_everywhere() >= self.raft.store().first_recent();
        let log = self.raft.mut_store();
        log.shape.drop_before(head.first, index);
        if is_caught_up {
            log.forget_loaded();
        }
        let is_new_run = local.runs.present() != self.applier.saved.runs.present();
        (self.applier.head, self.applier.synced, self.applier.saved) = (head, index, local);
        scrubs.into_iter().for_each(|conn| self.list_files(conn));
        self.fail_if_withdrawn();
        if is_new_run {
            self.report();
        }
    }
}
