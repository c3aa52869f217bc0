//! Writers of thin volumes: where chunks lie, and which the writer raised.
//!
//! A writer puts new content where nobody reads, makes it durable, and only then says so. So nothing is copied here, nobody
//! waits but for the record, and what a writer has not said when it is gone was never there.
//!
//! Who relies on it: `client`'s core, which keeps to the same rules from the other side.

use csnap_proto::message::operate::{OperatorReply, Refusal, RefusalKind};
use csnap_proto::message::volume::{Extent, FromServer};
use csnap_proto::{ChunkRange, Epoch, InstanceId, RequestId, VolumeId};

use super::{ConnId, ServerCore};
use crate::state::{Attached, Burial, Origin, Record};

impl ServerCore {
    /// The thin volume that the session of this connection writes, if what is written now goes to layers; refuses otherwise.
    fn layered_writer(&mut self, conn: ConnId, id: RequestId) -> Option<VolumeId> {
        let volume = self.writes_to(conn).filter(|v| self.state.volume(*v).is_some_and(|v| v.is_layered()));
        if volume.is_none() {
            self.refuse(conn, id, RefusalKind::Invalid, "this session is not the writer of a thin volume");
        }
        volume
    }

    pub(super) fn on_query_map(&mut self, conn: ConnId, id: RequestId, ranges: &[ChunkRange]) {
        let Some(volume) = self.layered_writer(conn, id) else { return };
        if !self.are_inside(volume, ranges) {
            return self.refuse(conn, id, RefusalKind::Invalid, "a range beyond the end of the volume");
        }
        let extents = ranges.iter().flat_map(|range| self.state.head_map(volume, *range)).collect();
        self.send(conn, id, FromServer::Map { extents });
    }

    pub(super) fn on_query_unmapped(&mut self, conn: ConnId, id: RequestId, range: ChunkRange) {
        let extents = self.unmapped(conn, range).into_iter().collect();
        self.send(conn, id, FromServer::Map { extents });
    }

    /// The start of `range` that has no entry in any map, in the volume or snapshot that this connection has attached.
    pub(super) fn unmapped(&self, conn: ConnId, range: ChunkRange) -> Option<Extent> {
        let attached = self.connections.peer(conn)?.attached;
        match attached.snapshot() {
            Some((volume, epoch)) => self.state.unmapped(volume, Some(epoch), range),
            None => self.state.unmapped(attached.writes()?, None, range),
        }
    }

    pub(super) fn on_commit(&mut self, conn: ConnId, id: RequestId, epoch: Epoch, raised: Vec<ChunkRange>) {
        let Some(volume) = self.layered_writer(conn, id) else { return };
        if !self.may_raise(conn, &raised) {
            return self.refuse(conn, id, RefusalKind::Invalid, "copy-up without a claim on the chunks");
        }
        match self.raise(volume, epoch, raised) {
            Ok(()) => self.send(conn, id, FromServer::Committed),
            Err(refusal) => self.refuse(conn, id, refusal.kind, refusal.reason),
        }
    }

    /// What a dead writer would still have said, as its agent knows.
    pub(super) fn on_redo(
        &mut self,
        writer: InstanceId,
        volume: VolumeId,
        epoch: Epoch,
        raised: Vec<ChunkRange>,
    ) -> Result<OperatorReply, Refusal> {
        // One of several has said all that it acknowledged.
        let alone =
            self.state.writer_of(volume).filter(|session| session.attached == Attached::Writer(volume));
        if alone.is_none_or(|session| session.instance != writer) {
            return Err(Refusal::new(RefusalKind::NotFound, "this process does not write the volume"));
        }
        // An epoch ends when everything of it was heard.
        if self.state.volume(volume).is_some_and(|v| v.is_layered() && v.epoch == epoch) {
            self.raise(volume, epoch, raised)?;
        }
        Ok(OperatorReply::Done)
    }

    fn raise(&mut self, volume: VolumeId, epoch: Epoch, raised: Vec<ChunkRange>) -> Result<(), Refusal> {
        if self.state.volume(volume).is_none_or(|v| v.epoch != epoch) || !self.are_inside(volume, &raised) {
            let reason = "copy-up in another epoch, or beyond the end of the volume";
            return Err(Refusal::new(RefusalKind::Invalid, reason));
        }
        self.holes.on_raised(volume, epoch, &raised);
        self.record(Record::Raised { volume, birth: epoch, ranges: raised });
        Ok(())
    }

    pub(super) fn are_inside(&self, volume: VolumeId, ranges: &[ChunkRange]) -> bool {
        let chunks = self.state.volume(volume).map_or(0, |v| v.chunks());
        ranges.iter().all(|range| range.end().0 <= chunks)
    }

    /// A snapshot gets a clone. If all of it lies on the head of an in-place volume that nobody has, that gets thin: then clones read it
    /// without a message.
    pub(super) fn conversion_to_thin(&self, volume: VolumeId, snapshot: Epoch) -> Option<Record> {
        let of = self.state.volume(volume)?;
        let is_idle = self.state.writer_of(volume).is_none()
            && of.restoring.is_none()
            && !self.grants.concern(volume)
            && !self.creates.change_who_has(volume);
        let converts = is_idle
            && of.origin == Origin::Pool
            && of.layers_from().is_none()
            && of.is_unchanged_since(snapshot);
        converts.then_some(Record::VolumeThin { volume, from: of.epoch, parent: None })
    }

    pub(super) fn on_buried(&mut self, burial: Burial, failed: Option<String>) {
        let (Burial::Punch { layer, .. } | Burial::Remove { layer }) = &burial;
        let has_failed = failed.is_some();
        self.reclaim.end_layer(*layer, failed);
        if has_failed {
            return;
        }
        self.record(match burial {
            Burial::Punch { layer, ranges, .. } => Record::LayerPunched { layer, ranges },
            Burial::Remove { layer } => Record::LayerRemoved { layer },
        });
        self.grants.space_came_back();
    }
}
