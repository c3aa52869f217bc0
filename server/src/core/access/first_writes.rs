//! Raises a volume's generation when somebody new begins to write it.
//!
//! Attaching a volume changes nothing: `qemu-img info` does that, and so does the idle end of a migration. So an exporter announces the
//! first write of each client in each session, and waits for the answer. Every other client counts as writing from its attach on.

use csnap_proto::message::operate::{Refusal, RefusalKind};
use csnap_proto::message::owner::{Access as AccessMode, Owner, OwnerReply, Writer};
use csnap_proto::{FORCE, Generation, GuestId, InstanceId, Name, SessionId, VolumeId};

use super::Access;
use super::connections::Peer;
use super::owner_rules::migrates;
use crate::core::{Canary, Outcome, Turn};
use crate::state::{Attached, PolicyRecord, Record};

impl Access {
    /// `writer` is `None` if the exporter cannot say who writes.
    pub(super) fn on_write_announced(
        &mut self,
        turn: &mut Turn,
        volume: VolumeId,
        writer: Writer,
        by: &Peer,
    ) -> Outcome<OwnerReply> {
        if turn.state().writer_of(volume).is_none_or(|writer| writer.instance != by.instance) {
            return Err(Refusal::new(
                RefusalKind::NotFound,
                "this process no longer has the volume attached",
            ));
        }
        match writer {
            Writer::Guest(id) => self.on_guest_writes(turn, volume, id)?,
            Writer::Tool => self.check_unowned(turn, volume)?,
            Writer::ForcedTool => {}
        }
        self.on_first_write(turn, volume, &by.node);
        Ok(OwnerReply::Disks(Vec::from_iter(self.owned_disk(turn, (volume, None), Some(&by.node)))))
    }

    fn check_unowned(&self, turn: &Turn, volume: VolumeId) -> Outcome<()> {
        let Some(owner) = self.ownership(turn, (volume, None)).owners.first() else { return Ok(()) };
        let name =
            self.name_of_disk(turn, (volume, None)).map(|target| target.to_string()).unwrap_or_default();
        let reason = format!("{name} belongs to {owner}; stop that guest, or add {FORCE} to the export name");
        Err(Refusal::new(RefusalKind::Busy, reason))
    }

    /// The first write of a movable guest ends its migration: the guests that have written, or began to run before it, are stale
    /// from now on. A guest that still waits may be a destination that was started before its source.
    fn on_guest_writes(&mut self, turn: &mut Turn, volume: VolumeId, id: GuestId) -> Outcome<()> {
        let before = &self.ownership(turn, (volume, None)).owners;
        let Some(place) = before.iter().position(|owner| owner.id == id) else {
            return Err(Refusal::new(RefusalKind::Gone, "another guest has taken the volume over"));
        };
        let writer = &before[place];
        let is_former = |nth: usize, owner: &Owner| {
            let has_run = !owner.is_waiting || turn.breaks(Canary::EvictWaitingGuest);
            migrates(owner)
                && ((nth < place || writer.is_waiting) && has_run || owner.has_written)
                && !owner.is_same_guest(writer)
                && !turn.breaks(Canary::KeepMigrationSource)
        };
        let staying = before.iter().enumerate().filter(|(nth, owner)| !is_former(*nth, owner));
        let after = Vec::from_iter(staying.map(|(nth, owner)| Owner {
            has_written: owner.has_written || nth == place,
            is_waiting: owner.is_waiting && nth != place,
            ..owner.clone()
        }));
        if writer.access == AccessMode::Movable && after != *before {
            // A former owner on the same node must not return either.
            let raises = !turn.breaks(Canary::KeepGenerationForCoOwner);
            self.change_ownership(turn, (volume, None), raises, |owners| *owners = after);
        }
        Ok(())
    }

    pub(super) fn on_first_write(&mut self, turn: &mut Turn, volume: VolumeId, node: &Name) {
        let (disk, last) = ((volume, None), self.last_writer(turn, volume));
        let flaw = match self.ownership(turn, disk).owners.first().map(|owner| owner.access) {
            None if self.may_be_remembered(turn, volume) => Canary::KeepGenerationForTool,
            Some(AccessMode::Movable)
                if last.as_ref() != Some(node) || !self.has_owner_on(turn, disk, node) =>
            {
                Canary::KeepGenerationForCoOwner
            }
            // Other guests raised the generation when they took the volume.
            _ => return self.note_write_after_fences(turn, volume, node),
        };
        if !turn.breaks(flaw) {
            self.raise_generation(turn, volume);
        }
        self.set_last_writer(turn, volume, Some(node.clone()));
        self.evict_superseded(turn, volume);
    }

    /// A write by an owner leaves the generation unchanged. A tool on a fenced node must still notice that write when it
    /// returns, so the write is recorded.
    fn note_write_after_fences(&self, turn: &mut Turn, volume: VolumeId, node: &Name) {
        let generation = self.ownership(turn, (volume, None)).generation;
        let unaware = turn.state().policies().past_fences().filter(|fence| {
            (fence.volume, fence.generation) == (volume, generation) && !fence.writers.contains(node)
        });
        for process in Vec::from_iter(unaware.map(|fence| fence.process)) {
            turn.record(Record::Policy(PolicyRecord::WrittenAfterFence(process, volume, node.clone())));
        }
    }

    /// Evicts each guest that is away, and whose writing another node has taken over: it has migrated, or has a successor.
    pub(super) fn evict_superseded(&mut self, turn: &mut Turn, volume: VolumeId) {
        let Some(writer) = self.last_writer(turn, volume) else { return };
        let stays =
            |owner: &Owner| !(migrates(owner) && owner.is_away && owner.has_written && owner.node != writer);
        if !self.ownership(turn, (volume, None)).owners.iter().all(stays) {
            self.change_ownership(turn, (volume, None), true, |owners| owners.retain(stays));
        }
    }

    /// Whether a guest or a tool may return with a memory of the volume. Other volumes need no record.
    pub(super) fn may_be_remembered(&self, turn: &Turn, volume: VolumeId) -> bool {
        self.ownership(turn, (volume, None)).generation > Generation(0)
    }

    /// Whether a node other than `node` can write the volume without raising its generation first.
    pub(super) fn is_written_beside(&self, turn: &Turn, volume: VolumeId, node: &Name) -> bool {
        let (owners, last) = (&self.ownership(turn, (volume, None)).owners, self.last_writer(turn, volume));
        owners.iter().any(|owner| owner.access == AccessMode::Multi && owner.node != *node)
            || turn.state().writers_of(volume).any(|writer| {
                writer.attached == Attached::Multi(volume) || last.as_ref() == Some(&writer.node)
            })
    }

    /// Remembers that the process of a writer's session was fenced.
    pub(super) fn record_fence(&mut self, turn: &mut Turn, session: SessionId) {
        let Some((Attached::Writer(volume) | Attached::Lender(volume), process)) =
            turn.state().session(session).map(|of| (of.attached, of.instance))
        else {
            return;
        };
        // Each volume that is taken from a node fences its process anew.
        let is_new = turn.state().policies().past_fence(process, volume).is_none();
        if is_new && self.name_of_disk(turn, (volume, None)).is_some() {
            turn.split_batch();
            if !self.may_be_remembered(turn, volume) {
                self.change_ownership(turn, (volume, None), true, |_| {});
            }
            let generation = self.ownership(turn, (volume, None)).generation;
            turn.record(Record::Policy(PolicyRecord::Fenced(process, volume, generation)));
        }
    }

    pub(super) fn check_returning_tool(
        &self,
        turn: &Turn,
        had: VolumeId,
        gets: VolumeId,
        exporter: InstanceId,
        node: &Name,
    ) -> Outcome<()> {
        let Some(fence) = turn.state().policies().past_fence(exporter, had) else { return Ok(()) };
        let differs = (had, fence.generation) != (gets, self.ownership(turn, (gets, None)).generation);
        // A forced tool may work beside the guests of its own node.
        let is_overtaken = fence.writers.iter().any(|writer| writer != node)
            && !turn.breaks(Canary::AdmitToolAfterOwnersWrite);
        if (differs || is_overtaken) && !turn.breaks(Canary::AdmitFencedTool) {
            return Err(Refusal::new(RefusalKind::Gone, "the volume has changed since the node was fenced"));
        }
        Ok(())
    }

    pub(super) fn last_writer(&self, turn: &Turn, volume: VolumeId) -> Option<Name> {
        turn.state().policies().last_writer(volume).cloned()
    }

    pub(super) fn set_last_writer(&self, turn: &mut Turn, volume: VolumeId, node: Option<Name>) {
        if node != self.last_writer(turn, volume) {
            turn.record(Record::Policy(PolicyRecord::LastWriter(volume, node)));
        }
    }
}
