//! Repairs a block with a wrong checksum from another replica.
//!
//! The copy is as of the pin or later, and the entries since the pin are laid over it just before it is written. So it is never older
//! than the main store around it.

use std::collections::BTreeSet;

use bytes::Bytes;
use csnap_storage::BLOCK_BYTES;
use csnap_storage::replicated::protocol::FileId;

use super::apply::{Pin, TRAILING_SEGMENTS};
use super::{REPORT_TICKS, Store};
use crate::disk::Job;
use crate::message::{Body, Piece};
use crate::{BLOCK, ReplicaId};

/// Further damage is noticed again when it is next read.
const DAMAGED_MAX: usize = 4096;

/// A block that no replica has is tried again after this long.
const LOST_TICKS: u64 = 400;

type Block = (FileId, u64);

struct Mend {
    block: Block,
    pin: Pin,
    id: u64,
    ask_at: u64,
    /// The replicas whose copy is damaged too.
    lacking: BTreeSet<ReplicaId>,
    copy: Option<Vec<u8>>,
}

#[derive(Default)]
pub(super) struct Mender {
    damaged: BTreeSet<Block>,
    /// With the tick at which the last was given up.
    lost: (BTreeSet<Block>, u64),
    present: Option<Mend>,
    writing: Option<Block>,
    /// The number of the main store's jobs that had ended with the last repair.
    written_at: u64,
    pub(super) last_id: u64,
    pub(super) repaired_blocks: u64,
    pub(super) lost_blocks: u64,
}

impl Mender {
    pub(super) fn pin(&self) -> Option<Pin> {
        self.present.as_ref().map(|mend| mend.pin)
    }

    /// Whether a read that began at `pin` may have seen a block before or during a repair that is over now.
    pub(super) fn may_have_raced(&self, pin: Pin) -> bool {
        self.written_at > pin.jobs
    }

    /// The main store's jobs are counted from 0 again.
    pub(super) fn restart(&mut self) {
        self.written_at = 0;
    }

    /// The copy might be older than what a resync is about to write.
    pub(super) fn abandon(&mut self) {
        self.present = None;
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

    pub(super) fn go_on_mending(&mut self) {
        if self.ticks >= self.mender.lost.1 + LOST_TICKS {
            self.mender.lost.0.clear();
        }
        let Some(&first) = self
            .mender
            .damaged
            .first()
            .filter(|_| self.takes_part() && self.resync.is_none() && self.mender.writing.is_none())
        else {
            return;
        };
        let present = self.mender.present.take();
        let mut mend = present
            .filter(|mend| self.applier.bytes_since(mend.pin) <= self.segments(TRAILING_SEGMENTS))
            .unwrap_or_else(|| {
                self.mender.last_id += 1;
                Mend {
                    block: first,
                    pin: self.applier.pin(),
                    id: self.mender.last_id,
                    ask_at: 0,
                    lacking: BTreeSet::new(),
                    copy: None,
                }
            });
        let ((file, offset), own) = (mend.block, self.id());
        let others: Vec<_> =
            self.state.members.voters().filter(|id| *id != own && !mend.lacking.contains(id)).collect();
        if self.state.names.size(file).is_err() {
            return self.end_mend(mend.block);
        } else if let Some(mut data) = mend.copy.take_if(|_| self.applier.is_idle()) {
            let bytes = offset..offset + BLOCK;
            for effect in self.overlay.touching(file, &bytes, mend.pin.index) {
                effect.lay_over(&mut data, offset);
            }
            self.mender.writing = Some(mend.block);
            return self.change_main_store(Job::Patch(vec![(
                file,
                Piece { bytes, runs: vec![(offset, Bytes::from(data))], ..Piece::default() },
            )]));
        } else if mend.copy.is_none() && others.is_empty() {
            self.note(format!("the block at {offset} of {} is damaged on every replica", self.name_of(file)));
            self.mender.lost.0.insert(mend.block);
            (self.mender.lost.1, self.mender.lost_blocks) = (self.ticks, self.mender.lost_blocks + 1);
            return self.end_mend(mend.block);
        } else if mend.copy.is_none() && self.ticks >= mend.ask_at {
            mend.ask_at = self.ticks + REPORT_TICKS;
            for id in others {
                self.send(
                    id,
                    Body::Fetch {
                        id: mend.id,
                        file,
                        bytes: offset..offset + BLOCK,
                        at_least: mend.pin.index,
                    },
                );
            }
        }
        self.mender.present = Some(mend);
    }

    pub(super) fn on_mend_fetched(&mut self, from: ReplicaId, id: u64, piece: Option<Piece>) {
        let Some(mend) = self.mender.present.as_mut().filter(|mend| mend.id == id) else { return };
        match piece.filter(|piece| piece.answers(&(mend.block.1..mend.block.1 + BLOCK))) {
            None => mend.ask_at = mend.ask_at.min(self.ticks + 1),
            Some(piece) if !piece.damaged.is_empty() => _ = mend.lacking.insert(from),
            Some(piece) => {
                mend.copy =
                    Some(piece.runs.first().map_or_else(|| vec![0; BLOCK_BYTES], |(_, data)| data.to_vec()))
            }
        }
    }

    pub(super) fn on_mend_written(&mut self) {
        if let Some((file, offset)) = self.mender.writing.take() {
            (self.mender.written_at, self.mender.repaired_blocks) =
                (self.applier.pin().jobs, self.mender.repaired_blocks + 1);
            self.note(format!(
                "the block at {offset} of {} had a wrong checksum, and is repaired",
                self.name_of(file)
            ));
            self.end_mend((file, offset));
        }
    }

    fn end_mend(&mut self, block: Block) {
        self.mender.damaged.remove(&block);
        self.reads.retry_damaged();
        self.go_on_reading();
    }
}
