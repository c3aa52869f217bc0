//! Repairs blocks with a wrong checksum from another replica, one run of neighbours at a time.
//!
//! The copy is verified at its source. It is as of the repair's start or later, and the entries since then are laid over it just
//! before it is written. So it is never older than the main store around it.

use std::collections::BTreeSet;
use std::ops::Range;

use bytes::Bytes;
use csnap_proto::Name;
use csnap_storage::replicated::protocol::FileId;

use super::apply::{Pin, TRAILING_SEGMENTS};
use super::consensus::STUCK_TICKS;
use super::overlay::{Overlay, overlap};
use super::reads::runs_of;
use super::{REPORT_TICKS, Store};
use crate::canary::Flaw;
use crate::disk::{Blocks, Job};
use crate::message::{Body, Piece};
use crate::state::{Effect, Member};
use crate::{BLOCK, ReplicaId, len_of};

/// Further damage is noticed again when it is next read.
const DAMAGED_MAX: usize = 4096;

/// The most blocks of one repair.
const RUN_BLOCKS_MAX: usize = 64;

/// A block that no replica has is tried again after this long.
const LOST_TICKS: u64 = 400;

/// A repair that waits for a replica that is away gives the other damaged blocks their turn after this long. One that
/// waits for a replica that runs, and may only lag, takes longer.
const TURN_TICKS: u64 = 2 * REPORT_TICKS;
const LONG_TURN_TICKS: u64 = 1200;

type Block = (FileId, u64);

struct Mend {
    file: FileId,
    bytes: Range<u64>,
    /// The entry that a copy must include.
    at_least: u64,
    /// The later entries up to the pin are in `newer`, and the others in the overlay.
    pin: Pin,
    newer: Vec<Option<u8>>,
    id: u64,
    begun_at: u64,
    ask_at: u64,
    /// The replicas whose copy of the first block is damaged too.
    lacking: BTreeSet<ReplicaId>,
    /// Of all of `bytes`.
    copy: Option<Vec<u8>>,
}

impl Mend {
    /// Notes the bytes that entries have changed since the pin, so that the overlay can forget those up to the new one.
    fn move_pin(&mut self, overlay: &Overlay, pin: Pin) {
        for effect in overlay.touching(self.file, &self.bytes, self.pin.index) {
            let changed = overlap(&effect.bytes(), &self.bytes);
            let mut data = vec![0; len_of(changed.clone())];
            effect.lay_over(&mut data, changed.start);
            self.newer.resize(len_of(self.bytes.clone()), None);
            let newer = &mut self.newer[len_of(self.bytes.start..changed.start)..];
            newer.iter_mut().zip(data).for_each(|(newer, byte)| *newer = Some(byte));
        }
        self.pin = pin;
    }
}

#[derive(Default)]
pub(super) struct Mender {
    damaged: BTreeSet<Block>,
    /// The next repair begins after this block, if it can.
    last_tried: Block,
    /// With the tick at which the last was given up.
    lost: (BTreeSet<Block>, u64),
    /// The tick at which a block was last found damaged on a majority of the voters.
    widespread_at: Option<u64>,
    /// The tick since which it has withheld blocks as the leader, and the last at which it has withheld one. A repair clears them.
    withheld: Option<(u64, u64)>,
    /// The tick from which a resync that waits for a repair is logged again.
    note_at: u64,
    present: Option<Mend>,
    writing: Option<(FileId, Range<u64>)>,
    /// The number of the main store's jobs that had ended with the last repair.
    written_at: u64,
    pub(super) last_id: u64,
    pub(super) repaired_blocks: u64,
    pub(super) lost_blocks: u64,
}

impl Mender {
    /// Fetches are numbered from a random start, because an answer to an earlier run of this store may still arrive.
    pub(super) fn new(seed: u64) -> Self {
        Self { last_id: if Flaw::TrustLateAnswer.is_on() { 0 } else { seed >> 4 }, ..Self::default() }
    }

    pub(super) fn pin(&self) -> Option<Pin> {
        self.present.as_ref().map(|mend| mend.pin)
    }

    pub(super) fn is_idle(&self) -> bool {
        self.damaged.is_empty()
    }

    /// Whether a read that began at `pin` may have seen a block before or during a repair that is over now.
    pub(super) fn may_have_raced(&self, pin: Pin) -> bool {
        self.written_at > pin.jobs
    }

    fn is_withholding(&self, now: u64) -> bool {
        self.withheld.is_some_and(|(_, last)| now < last + LOST_TICKS)
    }

    /// The main store's jobs are counted from 0 again.
    pub(super) fn restart(&mut self) {
        self.written_at = 0;
    }

    /// The copy might be older than what a resync is about to write.
    pub(super) fn abandon(&mut self) {
        self.present = None;
    }

    fn begin(&mut self, pin: Pin, now: u64) -> Option<Mend> {
        let later = self.damaged.range((self.last_tried.0, self.last_tried.1 + 1)..).next();
        let (file, start) = *later.or(self.damaged.first())?;
        let neighbours = (start..).step_by(len_of(0..BLOCK)).take(RUN_BLOCKS_MAX);
        let end = neighbours.take_while(|block| self.damaged.contains(&(file, *block))).last()? + BLOCK;
        (self.last_id, self.last_tried) = (self.last_id + 1, (file, start));
        let (id, lacking) = (self.last_id, BTreeSet::new());
        Some(Mend {
            file,
            bytes: start..end,
            at_least: pin.index,
            pin,
            newer: Vec::new(),
            id,
            begun_at: now,
            ask_at: 0,
            lacking,
            copy: None,
        })
    }
}

impl Store {
    /// Returns whether one of the blocks is known to be damaged on every replica.
    pub(super) fn on_damage(&mut self, file: FileId, blocks: &[u64]) -> bool {
        let Mender { damaged, lost: (lost, _), .. } = &mut self.mender;
        let new = blocks.iter().map(|block| (file, *block)).filter(|block| !lost.contains(block));
        damaged.extend(new.take(DAMAGED_MAX.saturating_sub(damaged.len())));
        blocks.iter().any(|block| lost.contains(&(file, *block)))
    }

    /// Whether a replica that resyncs must wait until this damaged block is repaired. Otherwise it could form a majority with this
    /// one, and leave the last good copy so far behind that it is overwritten too. Waiting may never end once a majority has damage,
    /// or if no third voter has a copy.
    pub(super) fn withholds_damage(&mut self, from: ReplicaId, file: FileId, block: u64) -> bool {
        let is_widespread = self.mender.widespread_at.is_some_and(|at| self.ticks < at + LOST_TICKS);
        let may_have_copy = |(node, member): (&Name, &Member)| {
            let heard = self.group.heard.get(node).filter(|heard| self.is_recent(heard));
            let is_emptied = heard.is_some_and(|heard| Some(heard.id) != member.id);
            member.is_voter && !is_emptied && ![Some(from), Some(self.id())].contains(&member.id)
        };
        let expects_repair = !is_widespread && self.state.members.0.iter().any(may_have_copy);
        let resyncing = self.heard_of(from).filter(|heard| heard.is_behind);
        let Some(asker) = resyncing.filter(|_| expects_repair && !Flaw::SpreadDamage.is_on()) else {
            return false;
        };
        if self.ticks >= self.mender.note_at {
            self.note(format!(
                "the resync of {} waits until another replica has repaired the block at {block} of {}",
                asker.replica.node,
                self.name_of(file)
            ));
            self.mender.note_at = self.ticks + LOST_TICKS;
        }
        // The replica with the good copy may reach the asker, although it does not reach this one.
        let goes_on = self.is_raft_leader() && self.mender.is_withholding(self.ticks);
        let since = self.mender.withheld.filter(|_| goes_on).map_or(self.ticks, |(since, _)| since);
        self.mender.withheld = Some((since, self.ticks));
        if self.ticks > since + STUCK_TICKS {
            self.stand_back();
        }
        true
    }

    /// Whether a block that it has withheld is still unrepaired, while a voter lacks what this replica's journal has dropped or is
    /// resyncing. That voter may be asking another damaged replica at present.
    pub(super) fn would_hold_up_resync(&self) -> bool {
        let dropped = self.raft.store().shape.dropped.0;
        let mut voters = self.state.members.voters().filter_map(|id| self.heard_of(id));
        self.mender.withheld.is_some()
            && !self.mender.damaged.is_empty()
            && (self.mender.is_withholding(self.ticks)
                || voters.any(|heard| {
                    self.is_recent(heard) && (heard.is_behind || heard.replica.agreed < dropped)
                }))
    }

    pub(super) fn go_on_mending(&mut self) {
        if self.ticks >= self.mender.lost.1 + LOST_TICKS {
            self.mender.lost.0.clear();
        }
        if self.mender.damaged.is_empty()
            || !self.takes_part()
            || self.resync.is_some()
            || self.mender.writing.is_some()
        {
            return;
        }
        let present = self.mender.present.take();
        let has_turn = |mend: &Mend| {
            let mut untried =
                self.state.members.voters().filter(|id| !mend.lacking.contains(id) && self.is_well(*id));
            let expects_answer = untried.any(|id| self.heard_of(id).is_some_and(|heard| !heard.is_behind));
            let turn = if expects_answer { LONG_TURN_TICKS } else { TURN_TICKS };
            self.ticks < mend.begun_at + turn || mend.lacking.is_empty() || mend.copy.is_some()
        };
        let present = present.filter(has_turn);
        let Some(mut mend) = present.or_else(|| self.mender.begin(self.applier.pin(), self.ticks)) else {
            return;
        };
        if self.applier.bytes_since(mend.pin) > self.segments(TRAILING_SEGMENTS) {
            mend.move_pin(&self.overlay, self.applier.pin());
        }
        let (file, own) = (mend.file, self.id());
        let untried = |id: &ReplicaId| *id != own && !mend.lacking.contains(id);
        let others: Vec<_> = self.state.members.ids().filter(|(id, _)| untried(id)).collect();
        let untried_voters = self.state.members.voters().chain(self.standbys()).filter(untried).count();
        if 2 * untried_voters < self.state.members.voters().count() {
            self.mender.widespread_at = Some(self.ticks);
        }
        if self.state.names.size(file).is_err() {
            return self.end_mend(file, mend.bytes);
        } else if let Some(copy) =
            mend.copy.take_if(|_| self.applier.is_idle() && self.may_repair(file, &mend.bytes))
        {
            return self.write_copy(mend, copy);
        } else if mend.copy.is_none() && untried_voters == 0 {
            return self.give_up(file, mend.bytes.start);
        } else if mend.copy.is_none() && self.ticks >= mend.ask_at {
            mend.ask_at = self.ticks + REPORT_TICKS;
            for (id, _) in others {
                self.send(
                    id,
                    Body::Fetch { id: mend.id, file, bytes: mend.bytes.clone(), at_least: mend.at_least },
                );
            }
        }
        self.mender.present = Some(mend);
    }

    fn write_copy(&mut self, mut mend: Mend, mut copy: Vec<u8>) {
        mend.move_pin(&self.overlay, self.applier.pin());
        let Mend { file, bytes, newer, .. } = &mend;
        assert_eq!(copy.len(), len_of(bytes.clone()));
        copy.iter_mut().zip(newer).for_each(|(byte, newer)| *byte = newer.unwrap_or(*byte));
        self.mender.writing = Some((*file, bytes.clone()));
        // Zeros stay holes: damaged checksums of scattered data cover mostly those.
        let runs = runs_of(&Blocks { start: bytes.start, data: Bytes::from(copy), damaged: Vec::new() });
        let piece = Piece { bytes: bytes.clone(), runs, ..Piece::default() };
        self.change_main_store(Job::Patch(vec![(*file, piece)]));
    }

    fn give_up(&mut self, file: FileId, block: u64) {
        self.note(format!("the block at {block} of {} is damaged on every replica", self.name_of(file)));
        self.mender.lost.0.insert((file, block));
        (self.mender.lost.1, self.mender.lost_blocks) = (self.ticks, self.mender.lost_blocks + 1);
        self.end_mend(file, block..block + BLOCK);
    }

    pub(super) fn on_mend_fetched(&mut self, from: ReplicaId, id: u64, piece: Option<Piece>) {
        let Some(mend) = self.mender.present.as_mut().filter(|mend| mend.id == id && mend.copy.is_none())
        else {
            return;
        };
        let Some(piece) = piece.filter(|piece| piece.answers(&mend.bytes)) else {
            mend.ask_at = mend.ask_at.min(self.ticks + 1);
            // A replica that is catching up from this leader's journal can soon repair the block. Standing back would stop it.
            let needed = mend.at_least;
            if self
                .heard_of(from)
                .is_some_and(|heard| heard.is_trusted && !heard.is_behind && heard.replica.agreed < needed)
            {
                self.mender.withheld.iter_mut().for_each(|(since, _)| *since = self.ticks);
            }
            return;
        };
        let sound = mend.bytes.start..piece.damaged.iter().copied().fold(piece.bytes.end, u64::min);
        if sound.is_empty() {
            mend.lacking.insert(from);
            return;
        }
        let mut copy = vec![0; len_of(sound.clone())];
        piece
            .runs
            .into_iter()
            .for_each(|(offset, data)| Effect::Write { offset, data }.lay_over(&mut copy, sound.start));
        (mend.bytes, mend.copy) = (sound, Some(copy));
    }

    pub(super) fn on_mend_written(&mut self) {
        if let Some((file, bytes)) = self.mender.writing.take() {
            (self.mender.written_at, self.mender.withheld) = (self.applier.pin().jobs, None);
            // No entry would bring the repair back after a restart.
            self.applier.wants_checkpoint = true;
            self.mender.repaired_blocks += (bytes.end - bytes.start) / BLOCK;
            self.note(format!(
                "the range of {} bytes at {} of {} had wrong checksums or was unreadable, and is repaired",
                bytes.end - bytes.start,
                bytes.start,
                self.name_of(file)
            ));
            self.end_mend(file, bytes);
        }
    }

    fn end_mend(&mut self, file: FileId, bytes: Range<u64>) {
        self.mender.damaged.extract_if((file, bytes.start)..(file, bytes.end), |_| true).for_each(drop);
        self.reads.retry_damaged();
        self.go_on_reading();
    }
}
