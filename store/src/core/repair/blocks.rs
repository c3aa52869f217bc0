//! Repairs blocks with a wrong checksum from another replica, one run of neighbours at a time.
//!
//! The source verifies the copy, which is at least as new as the repair's start. Later entries are laid over the copy just before the
//! write. So the copy is never older than the data around it.

use std::collections::BTreeSet;
use std::ops::Range;

use bytes::Bytes;
use csnap_proto::Name;
use csnap_storage::replicated::protocol::FileId;

use super::Repair;
use super::piece::runs_of;
use super::resume::may_repair;
use crate::canary::Flaw;
use crate::core::applying::{Applying, Overlay, Pin, TRAILING_SEGMENTS, overlap};
use crate::core::consensus::{Consensus, STUCK_TICKS, is_recent};
use crate::core::{Lower, REPORT_TICKS, Turn};
use crate::disk::{Blocks, Job};
use crate::message::{Body, Piece};
use crate::state::{Effect, Member};
use crate::{BLOCK, ReplicaId, len_of};

/// The most damaged blocks that a replica remembers. Further damage is found again by the next read.
const DAMAGED_MAX: usize = 4096;

/// The most blocks of one repair.
const RUN_BLOCKS_MAX: usize = 64;

/// A block that no replica has is tried again after this long.
const LOST_TICKS: u64 = 400;

/// A repair that waits for an absent replica yields to the other damaged blocks after the first time. A repair that waits for a running
/// replica, which may only lag, yields after the second.
const TURN_TICKS: u64 = 2 * REPORT_TICKS;
const LONG_TURN_TICKS: u64 = 1200;

type Block = (FileId, u64);

struct BlockRepair {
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
    /// The fetched content of all of `bytes`.
    copy: Option<Vec<u8>>,
}

impl BlockRepair {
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
pub(super) struct Repairer {
    damaged: BTreeSet<Block>,
    /// The next repair begins after this block, if it can.
    last_tried: Block,
    /// The blocks that are damaged on every replica, and the tick at which the last one was given up.
    lost: (BTreeSet<Block>, u64),
    /// The tick at which a block was last found damaged on a majority of the voters.
    widespread_at: Option<u64>,
    /// The ticks at which this leader first and last withheld a block from a resync. A repair clears both.
    withheld: Option<(u64, u64)>,
    /// The tick from which a resync that waits for a repair is logged again.
    note_at: u64,
    present: Option<BlockRepair>,
    writing: Option<(FileId, Range<u64>)>,
    /// The number of ended jobs when the last repair was written.
    written_at: u64,
    pub(super) last_id: u64,
    pub(super) repaired_blocks: u64,
    pub(super) lost_blocks: u64,
}

impl Repairer {
    /// Fetches are numbered from a random start, because an answer to an earlier run of this store may still arrive.
    pub(super) fn new(seed: u64) -> Self {
        Self { last_id: if Flaw::TrustLateAnswer.is_on() { 0 } else { seed >> 4 }, ..Self::default() }
    }

    pub(super) fn pin(&self) -> Option<Pin> {
        self.present.as_ref().map(|repair| repair.pin)
    }

    pub(super) fn is_idle(&self) -> bool {
        self.damaged.is_empty()
    }

    fn is_withholding(&self, now: u64) -> bool {
        self.withheld.is_some_and(|(_, last)| now < last + LOST_TICKS)
    }

    /// To be called when the applying part counts its jobs from 0 again.
    pub(super) fn restart(&mut self) {
        self.written_at = 0;
    }

    /// Drops the repair in progress, whose copy might be older than the data that a resync is about to write.
    pub(super) fn abandon(&mut self) {
        self.present = None;
    }

    fn begin(&mut self, pin: Pin, now: u64) -> Option<BlockRepair> {
        let later = self.damaged.range((self.last_tried.0, self.last_tried.1 + 1)..).next();
        let (file, start) = *later.or(self.damaged.first())?;
        let neighbours = (start..).step_by(len_of(0..BLOCK)).take(RUN_BLOCKS_MAX);
        let end = neighbours.take_while(|block| self.damaged.contains(&(file, *block))).last()? + BLOCK;
        (self.last_id, self.last_tried) = (self.last_id + 1, (file, start));
        let (id, lacking) = (self.last_id, BTreeSet::new());
        Some(BlockRepair {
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

impl Repair {
    /// Queues blocks for repair. Returns whether one of the blocks is known to be damaged on every replica.
    pub(crate) fn on_damage(&mut self, file: FileId, blocks: &[u64]) -> bool {
        let Repairer { damaged, lost: (lost, _), .. } = &mut self.repairer;
        let new = blocks.iter().map(|block| (file, *block)).filter(|block| !lost.contains(block));
        damaged.extend(new.take(DAMAGED_MAX.saturating_sub(damaged.len())));
        blocks.iter().any(|block| lost.contains(&(file, *block)))
    }

    /// Whether a resyncing replica must wait until this damaged block is repaired. Otherwise the two replicas could form a majority, and
    /// leave the last good copy so far behind that a resync overwrites it too. The asker does not wait if a majority has damage or no third
    /// voter has a copy, because that wait might never end.
    pub(crate) fn withholds_damage(
        &mut self,
        turn: &mut Turn,
        consensus: &mut Consensus,
        from: ReplicaId,
        file: FileId,
        block: u64,
    ) -> bool {
        let is_widespread = self.repairer.widespread_at.is_some_and(|at| turn.ticks() < at + LOST_TICKS);
        let may_have_copy = |(node, member): (&Name, &Member)| {
            let heard = consensus.recent_report(turn, node);
            let is_emptied = heard.is_some_and(|heard| Some(heard.id) != member.id);
            member.is_voter && !is_emptied && ![Some(from), Some(turn.id())].contains(&member.id)
        };
        let expects_repair = !is_widespread && turn.state().members.0.iter().any(may_have_copy);
        let resyncing = consensus.heard_of(from).filter(|heard| heard.is_behind);
        let Some(asker) = resyncing.filter(|_| expects_repair && !Flaw::SpreadDamage.is_on()) else {
            return false;
        };
        if turn.ticks() >= self.repairer.note_at {
            turn.note(format!(
                "the resync of {} waits until another replica has repaired the block at {block} of {}",
                asker.replica.node,
                turn.name_of(file)
            ));
            self.repairer.note_at = turn.ticks() + LOST_TICKS;
        }
        // The replica with the good copy may reach the asker, although it does not reach this one.
        let goes_on = consensus.is_raft_leader() && self.repairer.is_withholding(turn.ticks());
        let since = self.repairer.withheld.filter(|_| goes_on).map_or(turn.ticks(), |(since, _)| since);
        self.repairer.withheld = Some((since, turn.ticks()));
        if turn.ticks() > since + STUCK_TICKS {
            consensus.stand_back(turn);
        }
        true
    }

    /// Whether a withheld block is still unrepaired while a voter resyncs, or needs entries that this journal has dropped. That voter may
    /// be asking another damaged replica at present.
    pub(crate) fn would_hold_up_resync(&self, turn: &Turn, consensus: &Consensus) -> bool {
        let dropped = consensus.log().shape().dropped.0;
        let mut voters = turn.state().members.voters().filter_map(|id| consensus.heard_of(id));
        self.repairer.withheld.is_some()
            && !self.repairer.damaged.is_empty()
            && (self.repairer.is_withholding(turn.ticks())
                || voters.any(|heard| {
                    is_recent(turn, heard) && (heard.is_behind || heard.replica.agreed < dropped)
                }))
    }

    /// Returns whether a repair has ended, so that the reads of damaged blocks can begin again.
    pub(crate) fn go_on_repairing(&mut self, lower: &mut Lower) -> bool {
        let Lower { turn, consensus, applying } = lower;
        if turn.ticks() >= self.repairer.lost.1 + LOST_TICKS {
            self.repairer.lost.0.clear();
        }
        if self.repairer.damaged.is_empty()
            || !turn.takes_part()
            || self.resync.is_some()
            || self.repairer.writing.is_some()
        {
            return false;
        }
        let present = self.repairer.present.take();
        let has_turn = |repair: &BlockRepair| {
            let mut untried = turn
                .state()
                .members
                .voters()
                .filter(|id| !repair.lacking.contains(id) && consensus.is_well(turn, *id));
            let expects_answer =
                untried.any(|id| consensus.heard_of(id).is_some_and(|heard| !heard.is_behind));
            let limit = if expects_answer { LONG_TURN_TICKS } else { TURN_TICKS };
            turn.ticks() < repair.begun_at + limit || repair.lacking.is_empty() || repair.copy.is_some()
        };
        let present = present.filter(has_turn);
        let Some(mut repair) = present.or_else(|| self.repairer.begin(applying.pin(), turn.ticks())) else {
            return false;
        };
        if applying.bytes_since(repair.pin) > turn.segments(TRAILING_SEGMENTS) {
            repair.move_pin(applying.overlay(), applying.pin());
        }
        let (file, own) = (repair.file, turn.id());
        let untried = |id: &ReplicaId| *id != own && !repair.lacking.contains(id);
        let others: Vec<_> = turn.state().members.ids().filter(|(id, _)| untried(id)).collect();
        let untried_voters =
            turn.state().members.voters().chain(consensus.standbys(turn)).filter(untried).count();
        if 2 * untried_voters < turn.state().members.voters().count() {
            self.repairer.widespread_at = Some(turn.ticks());
        }
        if turn.state().names.size(file).is_err() {
            self.end_repair(file, repair.bytes);
            return true;
        } else if let Some(copy) =
            repair.copy.take_if(|_| applying.is_idle() && may_repair(turn, applying, file, &repair.bytes))
        {
            self.write_copy(turn, applying, repair, copy);
            return false;
        } else if repair.copy.is_none() && untried_voters == 0 {
            self.give_up(turn, file, repair.bytes.start);
            return true;
        } else if repair.copy.is_none() && turn.ticks() >= repair.ask_at {
            repair.ask_at = turn.ticks() + REPORT_TICKS;
            for (id, _) in others {
                consensus.send(
                    turn,
                    id,
                    Body::Fetch {
                        id: repair.id,
                        file,
                        bytes: repair.bytes.clone(),
                        at_least: repair.at_least,
                    },
                );
            }
        }
        self.repairer.present = Some(repair);
        false
    }

    fn write_copy(
        &mut self,
        turn: &mut Turn,
        applying: &mut Applying,
        mut repair: BlockRepair,
        mut copy: Vec<u8>,
    ) {
        repair.move_pin(applying.overlay(), applying.pin());
        let BlockRepair { file, bytes, newer, .. } = &repair;
        assert_eq!(copy.len(), len_of(bytes.clone()), "the copy covers the whole range");
        assert!(self.repairer.writing.is_none(), "one repair at a time is written");
        copy.iter_mut().zip(newer).for_each(|(byte, newer)| *byte = newer.unwrap_or(*byte));
        self.repairer.writing = Some((*file, bytes.clone()));
        // Zeros stay holes. In a sparse file, a damaged page of checksums covers mostly zeros.
        let runs = runs_of(&Blocks { start: bytes.start, data: Bytes::from(copy), damaged: Vec::new() });
        let piece = Piece { bytes: bytes.clone(), runs, ..Piece::default() };
        applying.change_data_files(turn, Job::Patch(vec![(*file, piece)]));
    }

    fn give_up(&mut self, turn: &mut Turn, file: FileId, block: u64) {
        turn.note(format!("the block at {block} of {} is damaged on every replica", turn.name_of(file)));
        self.repairer.lost.0.insert((file, block));
        (self.repairer.lost.1, self.repairer.lost_blocks) = (turn.ticks(), self.repairer.lost_blocks + 1);
        self.end_repair(file, block..block + BLOCK);
    }

    pub(crate) fn on_repair_fetched(
        &mut self,
        turn: &Turn,
        consensus: &Consensus,
        from: ReplicaId,
        id: u64,
        piece: Option<Piece>,
    ) {
        let Some(repair) =
            self.repairer.present.as_mut().filter(|repair| repair.id == id && repair.copy.is_none())
        else {
            return;
        };
        let Some(piece) = piece.filter(|piece| crate::message::answers(piece, &repair.bytes)) else {
            repair.ask_at = repair.ask_at.min(turn.ticks() + 1);
            // A replica that is catching up from this leader's journal can soon repair the block. Standing back would stop it.
            let needed = repair.at_least;
            if consensus
                .heard_of(from)
                .is_some_and(|heard| heard.is_trusted && !heard.is_behind && heard.replica.agreed < needed)
            {
                self.repairer.withheld.iter_mut().for_each(|(since, _)| *since = turn.ticks());
            }
            return;
        };
        let sound = repair.bytes.start..piece.damaged.iter().copied().fold(piece.bytes.end, u64::min);
        if sound.is_empty() {
            repair.lacking.insert(from);
            return;
        }
        let mut copy = vec![0; len_of(sound.clone())];
        piece
            .runs
            .into_iter()
            .for_each(|(offset, data)| Effect::Write { offset, data }.lay_over(&mut copy, sound.start));
        (repair.bytes, repair.copy) = (sound, Some(copy));
    }

    /// Returns whether the job that has just ended has written a repair.
    pub(crate) fn on_repair_written(&mut self, turn: &mut Turn, applying: &Applying) -> bool {
        let Some((file, bytes)) = self.repairer.writing.take() else { return false };
        (self.repairer.written_at, self.repairer.withheld) = (applying.pin().jobs, None);
        // No entry would bring the repair back after a restart.
        turn.set_wants_checkpoint(true);
        self.repairer.repaired_blocks += (bytes.end - bytes.start) / BLOCK;
        turn.note(format!(
            "the range of {} bytes at {} of {} had wrong checksums or was unreadable, and is repaired",
            bytes.end - bytes.start,
            bytes.start,
            turn.name_of(file)
        ));
        self.end_repair(file, bytes);
        true
    }

    fn end_repair(&mut self, file: FileId, bytes: Range<u64>) {
        self.repairer.damaged.extract_if((file, bytes.start)..(file, bytes.end), |_| true).for_each(drop);
    }

    /// Whether a read that began at `pin` may have seen a block before or during a repair that is over now.
    pub(crate) fn may_have_raced(&self, pin: Pin) -> bool {
        self.repairer.written_at > pin.jobs
    }
}
