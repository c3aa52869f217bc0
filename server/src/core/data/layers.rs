//! The writers of thin volumes: where their chunks lie, and which chunks they have copied up.
//!
//! A writer puts new content where nobody reads, syncs it, and only then commits it. So the server copies nothing, and a
//! copy-up that was never committed has no effect.

use csnap_proto::message::operate::{OperatorReply, Refusal, RefusalKind};
use csnap_proto::message::volume::{Extent, FromServer};
use csnap_proto::{ChunkRange, Epoch, InstanceId, RequestId, VolumeId};

use super::{Call, Data};
use crate::core::{Access, ConnId, Outcome, Turn};
use crate::state::{Attached, Record};

impl Data {
    pub(crate) fn on_query_map(&self, call: Call, ranges: &[ChunkRange]) {
        let Call { turn, access, conn, id } = call;
        let Some(volume) = layered_writer(turn, access, conn, id) else { return };
        if !turn.are_inside(volume, ranges) {
            return turn.refuse(conn, id, RefusalKind::Invalid, "a range beyond the end of the volume");
        }
        let extents = ranges.iter().flat_map(|range| turn.state().head_map(volume, *range)).collect();
        turn.send(conn, id, FromServer::Map { extents });
    }

    pub(crate) fn on_query_unmapped(&self, call: Call, range: ChunkRange) {
        let Call { turn, access, conn, id } = call;
        let extents = self.unmapped(turn, access, conn, range).into_iter().collect();
        turn.send(conn, id, FromServer::Map { extents });
    }

    /// The start of `range` that has no entry in any map, in the volume or snapshot that this connection has attached.
    pub(super) fn unmapped(
        &self,
        turn: &Turn,
        access: &Access,
        conn: ConnId,
        range: ChunkRange,
    ) -> Option<Extent> {
        let attached = access.peer(conn)?.attached;
        match attached.snapshot() {
            Some((volume, epoch)) => turn.state().unmapped(volume, Some(epoch), range),
            None => turn.state().unmapped(attached.writes()?, None, range),
        }
    }

    pub(crate) fn on_commit(&self, call: Call, epoch: Epoch, raised: Vec<ChunkRange>) {
        let Call { turn, access, conn, id } = call;
        let Some(volume) = layered_writer(turn, access, conn, id) else { return };
        if !self.may_copy_up(access, conn, &raised) {
            return turn.refuse(conn, id, RefusalKind::Invalid, "copy-up without a claim on the chunks");
        }
        match commit_copy_ups(turn, volume, epoch, raised) {
            Ok(()) => turn.send(conn, id, FromServer::Committed),
            Err(refusal) => turn.refuse(conn, id, refusal.kind, refusal.reason),
        }
    }

    /// Commits the copy-ups that an agent found in the redo file of a dead writer.
    pub(crate) fn on_redo(
        &self,
        turn: &mut Turn,
        writer: InstanceId,
        volume: VolumeId,
        epoch: Epoch,
        raised: Vec<ChunkRange>,
    ) -> Outcome {
        // A multi-writer commits each write before it acknowledges it, and so has no redo file.
        let alone =
            turn.state().writer_of(volume).filter(|session| session.attached == Attached::Writer(volume));
        if alone.is_none_or(|session| session.instance != writer) {
            return Err(Refusal::new(RefusalKind::NotFound, "this process does not write the volume"));
        }
        // An epoch that has ended was committed completely.
        if turn.state().volume(volume).is_some_and(|v| v.is_layered() && v.epoch == epoch) {
            commit_copy_ups(turn, volume, epoch, raised)?;
        }
        Ok(OperatorReply::Done)
    }
}

/// The thin volume that this connection writes. Any other client's request is refused.
fn layered_writer(turn: &mut Turn, access: &Access, conn: ConnId, id: RequestId) -> Option<VolumeId> {
    let volume = access.writes_to(conn).filter(|v| turn.state().volume(*v).is_some_and(|v| v.is_layered()));
    if volume.is_none() {
        turn.refuse(conn, id, RefusalKind::Invalid, "this session is not the writer of a thin volume");
    }
    volume
}

fn commit_copy_ups(turn: &mut Turn, volume: VolumeId, epoch: Epoch, raised: Vec<ChunkRange>) -> Outcome<()> {
    if turn.state().volume(volume).is_none_or(|v| v.epoch != epoch) || !turn.are_inside(volume, &raised) {
        let reason = "copy-up in another epoch, or beyond the end of the volume";
        return Err(Refusal::new(RefusalKind::Invalid, reason));
    }

    turn.record(Record::Raised { volume, birth: epoch, ranges: raised });
    Ok(())
}
