//! Applies agreed entries to the data files in the background, and writes the checkpoints that free their journal space.
//!
//! The overlay serves reads meanwhile, so entries can gather for up to a tick. One job then changes each page of checksums once.
//!
//! Invariants:
//! - Synced <= applied <= agreed, and a checkpoint never goes back.
//! - One job at a time changes the data files, and one checkpoint at a time is in progress.
//! - The overlay has the effect of every entry that the data files lack, or lacked when a read in flight began.
//! - The journal keeps every entry after the checkpoint.

mod admission;
mod checkpoint;
mod overlay;

use std::collections::BTreeSet;

use csnap_storage::replicated::protocol::FileId;

pub(super) use self::checkpoint::Checkpointed;
use self::checkpoint::Checkpointing;
use self::overlay::cost_of;
pub(super) use self::overlay::{Overlay, overlap};
use super::{ConnId, Consensus, Output, Turn};
use crate::canary::Flaw;
use crate::disk::{Head, Job, edges_of, is_batched};
use crate::state::{Effect, Local};

/// Applied entries stay in memory for this many segments, for followers that lag a little and for slow reads.
pub(super) const TRAILING_SEGMENTS: u64 = 2;

/// The most effects in one job, and the number of files to sync at which a job begins no further batch. A longer job could be mistaken for
/// a hung disk.
const JOB_EFFECTS_MAX: usize = 256;
const JOB_SYNCS_MAX: usize = 8;

/// The progress of the data files at the moment when a read or a repair began.
#[derive(Clone, Copy, Debug)]
pub(super) struct Pin {
    pub(crate) index: u64,
    /// The cost of everything that was applied until then.
    bytes: u64,
    /// The number of jobs that had ended.
    pub(crate) jobs: u64,
}

pub(super) struct Applying {
    overlay: Overlay,
    applied: u64,
    /// The entry, the head and the replica's local record, as the last checkpoint has stored them.
    synced: u64,
    head: Head,
    saved: Local,
    /// See [`Head::whole_from`].
    whole_from: u64,

    /// The bytes that deltas may still take. At 0, the next checkpoint is whole.
    delta_bytes_left: u64,
    /// The last whole checkpoint has the format with notes.
    stores_notes: bool,
    /// The operators whose scrub waits for a checkpoint that needs no segment before this one.
    scrubs: Vec<(ConnId, u64)>,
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

impl Applying {
    pub(super) fn new(head: Head, index: u64, recovered: u64, saved: Local) -> Self {
        Self {
            overlay: Overlay::default(),
            applied: index,
            synced: index,
            whole_from: head.whole_from,
            head,
            saved,

            delta_bytes_left: 0,
            stores_notes: false,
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

    /// The cost of the effects that were applied since the pin.
    pub(super) fn bytes_since(&self, pin: Pin) -> u64 {
        self.bytes - pin.bytes
    }

    /// The journal has a new entry with this index, which cannot have been applied before.
    pub(super) fn on_new_entry(&mut self, index: u64) {
        self.recovered = self.recovered.min(index - 1);
    }

    pub(super) fn on_effect(&mut self, index: u64, file: FileId, effect: Effect) {
        assert!(index > self.begun(), "an entry is agreed before it is applied");
        self.agreed_bytes += cost_of(&effect);
        self.overlay.push(index, file, effect);
    }

    /// The data files may already contain effects of entries up to this one, after a crash or a resync.
    pub(super) fn replay_until(&self) -> u64 {
        self.recovered.max(self.whole_from)
    }

    /// The last entry of the job in flight, or else the last applied entry.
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

    pub(super) fn applied(&self) -> u64 {
        self.applied
    }

    pub(super) fn synced(&self) -> u64 {
        self.synced
    }

    pub(super) fn saved(&self) -> &Local {
        &self.saved
    }

    pub(super) fn whole_from(&self) -> u64 {
        self.whole_from
    }

    pub(super) fn set_whole_from(&mut self, index: u64) {
        self.whole_from = index;
    }

    pub(super) fn overlay(&self) -> &Overlay {
        &self.overlay
    }

    /// Starts again from the checkpoint of a resync.
    pub(super) fn restart(&mut self, turn: &mut Turn, head: Head, saved: Local) {
        assert!(self.is_idle(), "no job of the old state is in flight");
        let (scrubs, index) = (std::mem::take(&mut self.scrubs), turn.state().index);
        *self = Self { scrubs, ..Self::new(head, index, index, saved) };
        turn.set_wants_checkpoint(true);
    }

    pub(super) fn check_invariants(&self, turn: &Turn) {
        assert!(self.applied <= self.begun(), "a job begins after the applied entries");
        assert!(self.begun() <= turn.state().index, "only agreed entries are applied");
        assert!(self.bytes <= self.agreed_bytes, "an effect is applied once");
        assert!(
            self.synced <= self.applied || Flaw::FreeBeforeSync.is_on(),
            "a checkpoint covers only applied entries"
        );
    }

    /// Starts a job of a resync or a repair.
    pub(super) fn change_data_files(&mut self, turn: &mut Turn, job: Job) {
        assert!(self.is_idle(), "one job at a time changes the data files");
        self.in_flight = Some((self.applied, 0, turn.ticks()));
        turn.output(Output::Start(job));
    }

    fn is_apply_due(&self, turn: &Turn, consensus: &Consensus, is_awaited: bool) -> bool {
        let is_full = self.agreed_bytes - self.bytes > job_bytes_max(turn)
            || consensus.log().work_after(self.applied) >= JOB_EFFECTS_MAX as u64;
        let is_awaited = is_awaited
            || self.applied < self.replay_until()
            || matches!(self.checkpointing, Checkpointing::Waiting(..));
        turn.ticks() >= self.gathers_until || is_full || is_awaited
    }

    /// Starts the next job, if one is due. `read` and `repair` are the oldest pins in use, and `is_awaited` says that a read waits.
    /// Returns true if entries without any effect became applied at once, so that waiting reads can begin.
    pub(super) fn apply(
        &mut self,
        turn: &mut Turn,
        consensus: &mut Consensus,
        read: Option<Pin>,
        repair: Option<Pin>,
        is_awaited: bool,
    ) -> bool {
        let (applied, trailing) = (self.applied, turn.segments(TRAILING_SEGMENTS));

        self.overlay.drop_up_to(read.into_iter().chain(repair).map(|pin| pin.index).fold(applied, u64::min));
        consensus.trim_log(applied, trailing);
        if !self.is_idle()
            || applied == turn.state().index
            || !self.is_apply_due(turn, consensus, is_awaited)
            || read.is_some_and(|pin| self.bytes_since(pin) > trailing)
        {
            return false;
        }
        let (replay_until, is_late) = (self.replay_until(), turn.ticks() >= self.gathers_until);
        let is_replay = applied < replay_until;
        let (mut last, mut effects, mut bytes) = (
            if is_replay { turn.state().index.min(replay_until) } else { turn.state().index },
            Vec::new(),
            0,
        );
        let (mut syncs, mut files_with_sync) = (0, BTreeSet::new());
        let mut previous = applied;
        for &(index, ref file, ref effect) in self.overlay.after(applied) {
            // The disk may do a job without yielding.
            let is_long = bytes > job_bytes_max(turn) || effects.len() >= JOB_EFFECTS_MAX;
            let begins_batch =
                !is_batched(effect) || effects.last().is_some_and(|(_, last)| !is_batched(last));
            if begins_batch {
                syncs += std::mem::take(&mut files_with_sync).len();
            }
            files_with_sync.extend(edges_of(effect).map(|_| *file));
            let begins_entry = std::mem::replace(&mut previous, index) < index;
            if begins_entry && (index > last || is_long || syncs >= JOB_SYNCS_MAX) {
                last = last.min(index - 1);
                break;
            }
            bytes += cost_of(effect);
            effects.push((*file, effect.clone()));
        }
        if effects.is_empty() {
            self.applied = last;
            return true;
        }
        assert!(last > applied, "a job applies at least one entry");
        self.in_flight = Some((last, bytes, turn.ticks()));
        // Entries that did not fit in this job have gathered long enough, so the next job does not wait.
        self.gathers_until = turn.ticks() + u64::from(last == turn.state().index || !is_late);
        turn.output(Output::Start(Job::Apply { effects, is_replay }));
        false
    }

    pub(super) fn on_applied(&mut self) {
        let (index, bytes, _) = self.in_flight.take().expect("it was asked for");
        (self.applied, self.bytes) = (index, self.bytes + bytes);
        self.jobs += 1;
    }
}

fn job_bytes_max(turn: &Turn) -> u64 {
    turn.segments(1) / 16
}
