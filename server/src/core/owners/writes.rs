//! Raises a volume's generation when somebody new begins to write it.
//!
//! Attaching a volume changes nothing: `qemu-img info` does that, and so does the idle end of a migration. So an exporter announces the
//! first write of each client in each session, and waits for the answer. Every other client counts as writing from its attach on.

use csnap_proto::message::operate::{Refusal, RefusalKind};
use csnap_proto::message::owner::{Access, Owner, OwnerReply, Writer};
use csnap_proto::{FORCE, Feature, Generation, GuestId, InstanceId, Name, SessionId, VolumeId};

use super::admission::migrates;
use crate::core::ServerCore;
use crate::core::canary::Flaw;
use crate::core::connection::Peer;
use crate::state::{Attached, PolicyRecord, Record};

impl ServerCore {
    /// `writer` is `None` if the exporter cannot say who writes.
    pub(super) fn on_write_announced(
        &mut self,
        volume: VolumeId,
        writer: Option<Writer>,
        by: &Peer,
    ) -> Result<OwnerReply, Refusal> {
        if self.state.writer_of(volume).is_none_or(|writer| writer.instance != by.instance) {
            return Err(Refusal::new(
                RefusalKind::NotFound,
                "this process no longer has the volume attached",
            ));
        }
        match writer {
            Some(Writer::Guest(id)) => self.on_guest_writes(volume, id)?,
            Some(Writer::Tool) => self.check_unowned(volume)?,
            Some(Writer::ForcedTool) | None => {}
        }
        self.on_first_write(volume, &by.node);
        Ok(OwnerReply::Disks(Vec::from_iter(self.owned_disk((volume, None), Some(&by.node)))))
    }

    fn check_unowned(&self, volume: VolumeId) -> Result<(), Refusal> {
        let Some(owner) = self.ownership((volume, None)).owners.first() else { return Ok(()) };
        let name = self.name_of_disk((volume, None)).map(|target| target.to_string()).unwrap_or_default();
        let reason = format!("{name} belongs to {owner}; stop that guest, or add {FORCE} to the export name");
        Err(Refusal::new(RefusalKind::Busy, reason))
    }

    /// The first write of a movable guest ends its migration: the guests that have written, or began to run before it, are stale
    /// from now on. A guest that still waits may be a destination that was started before its source.
    fn on_guest_writes(&mut self, volume: VolumeId, id: GuestId) -> Result<(), Refusal> {
        let before = &self.ownership((volume, None)).owners;
        let Some(place) = before.iter().position(|owner| owner.id == id) else {
            return Err(Refusal::new(RefusalKind::Gone, "another guest has taken the volume over"));
        };
        let writer = &before[place];
        let is_former = |nth: usize, owner: &Owner| {
            let has_run = !owner.is_waiting || self.config.broken.has(Flaw::EvictWaitingGuest);
            migrates(owner)
                && ((nth < place || writer.is_waiting) && has_run || owner.has_written)
                && !owner.is_same_guest(writer)
                && !self.config.broken.has(Flaw::KeepMigrationSource)
        };
        let staying = before.iter().enumerate().filter(|(nth, owner)| !is_former(*nth, owner));
        let after = Vec::from_iter(staying.map(|(nth, owner)| Owner {
            has_written: owner.has_written || nth == place,
            is_waiting: owner.is_waiting && nth != place,
            ..owner.clone()
        }));
        if writer.access == Access::Movable && after != *before {
            // A former owner on the same node must not return either.
            let raises = !self.config.broken.has(Flaw::KeepGenerationForCoOwner);
            self.change_ownership((volume, None), raises, |owners| *owners = after);
        }
        Ok(())
    }

    pub(super) fn on_first_write(&mut self, volume: VolumeId, node: &Name) {
        let (disk, last) = ((volume, None), self.last_writer(volume));
        let flaw = match self.ownership(disk).owners.first().map(|owner| owner.access) {
            None if self.may_be_remembered(volume) => Flaw::KeepGenerationForTool,
            Some(Access::Movable) if last.as_ref() != Some(node) || !self.has_owner_on(disk, node) => {
                // A silent node cannot be the source of a migration. An idle destination is in nobody's way.
                match last {
                    _ if self.config.broken.has(Flaw::MigrateFromSilentNode) => {}
                    Some(source) if self.leases.is_node_silent(&source, self.now) => {
                        self.evict_owners(disk, &source)
                    }
                    Some(_) => {}
                    None => self.evict_silent_owners(volume),
                }
                Flaw::KeepGenerationForCoOwner
            }
            // Other guests raised the generation when they took the volume.
            _ => return self.note_write_after_fences(volume, node),
        };
        if !self.config.broken.has(flaw) {
            self.raise_generation(volume);
        }
        self.set_last_writer(volume, Some(node.clone()));
        self.evict_superseded(volume);
    }

    /// The generation does not show this write, so the fenced tools of other nodes need a record of it.
    fn note_write_after_fences(&mut self, volume: VolumeId, node: &Name) {
        let generation = self.ownership((volume, None)).generation;
        let unaware = self.state.policies().past_fences().filter(|fence| {
            (fence.volume, fence.generation) == (volume, generation) && !fence.writers.contains(node)
        });
        for process in Vec::from_iter(unaware.map(|fence| fence.process)) {
            self.record(Record::Policy(PolicyRecord::WrittenAfterFence(process, volume, node.clone())));
        }
    }

    /// Evicts each guest that is away, and whose writing another node has taken over: it has migrated, or has a successor.
    pub(super) fn evict_superseded(&mut self, volume: VolumeId) {
        let Some(writer) = self.last_writer(volume) else { return };
        let stays =
            |owner: &Owner| !(migrates(owner) && owner.is_away && owner.has_written && owner.node != writer);
        if !self.ownership((volume, None)).owners.iter().all(stays) {
            self.change_ownership((volume, None), true, |owners| owners.retain(stays));
        }
    }

    /// Whether a guest or a tool may return with a memory of the volume. Other volumes need no record.
    pub(super) fn may_be_remembered(&self, volume: VolumeId) -> bool {
        self.ownership((volume, None)).generation > Generation(0)
    }

    /// Whether a node other than `node` can write the volume without raising its generation first.
    pub(super) fn is_written_beside(&self, volume: VolumeId, node: &Name) -> bool {
        let (owners, last) = (&self.ownership((volume, None)).owners, self.last_writer(volume));
        owners.iter().any(|owner| owner.access == Access::Multi && owner.node != *node)
            || self.state.writers_of(volume).any(|writer| {
                writer.attached == Attached::Multi(volume) || last.as_ref() == Some(&writer.node)
            })
    }

    /// Remembers that the process of a writer's session was fenced.
    pub(in crate::core) fn record_fence(&mut self, session: SessionId) {
        let Some((Attached::Writer(volume) | Attached::Lender(volume), process)) =
            self.state.session(session).map(|of| (of.attached, of.instance))
        else {
            return;
        };
        // Each volume that is taken from a node fences its process anew.
        let is_new = self.state.policies().past_fence(process, volume).is_none();
        if self.features.has(Feature::Owners) && is_new && self.name_of_disk((volume, None)).is_some() {
            self.pipeline.part();
            if !self.may_be_remembered(volume) {
                self.change_ownership((volume, None), true, |_| {});
            }
            let generation = self.ownership((volume, None)).generation;
            self.record(Record::Policy(PolicyRecord::Fenced(process, volume, generation)));
        }
    }

    pub(super) fn check_returning_tool(
        &self,
        had: VolumeId,
        gets: VolumeId,
        exporter: InstanceId,
        node: &Name,
    ) -> Result<(), Refusal> {
        let Some(fence) = self.state.policies().past_fence(exporter, had) else { return Ok(()) };
        let differs = (had, fence.generation) != (gets, self.ownership((gets, None)).generation);
        // A forced tool may work beside the guests of its own node.
        let is_overtaken = fence.writers.iter().any(|writer| writer != node)
            && !self.config.broken.has(Flaw::AdmitToolAfterOwnersWrite);
        if (differs || is_overtaken) && !self.config.broken.has(Flaw::AdmitFencedTool) {
            return Err(Refusal::new(RefusalKind::Gone, "the volume has changed since the node was fenced"));
        }
        Ok(())
    }

    pub(super) fn last_writer(&self, volume: VolumeId) -> Option<Name> {
        self.state.policies().last_writer(volume).cloned()
    }

    pub(super) fn set_last_writer(&mut self, volume: VolumeId, node: Option<Name>) {
        if node != self.last_writer(volume) {
            self.record(Record::Policy(PolicyRecord::LastWriter(volume, node)));
        }
    }
}
