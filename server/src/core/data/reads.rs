//! The four-message snapshot read.
//!
//! A client asks where chunks lie (1), gets the locations (2), reads, asks for confirmation (3), and gets it (4). For chunks
//! that are still in the live volume, the server keeps a *mark* between messages 2 and 3. A grant of one of these chunks breaks
//! the mark, and does not wait. The server confirms only an unbroken mark, on the connection that made it. So a confirmed read
//! ended before any grant of its chunks, and saw the snapshot's content.
//!
//! A client can use three messages and [locks](super::locks) instead.

use csnap_proto::message::operate::RefusalKind;
use csnap_proto::message::volume::{Extent, FromServer, Place};
use csnap_proto::{ChunkRange, Epoch, ReadId, RequestId, SessionId, VolumeId};

use super::{Call, Data};
use crate::core::{Access, Canary, ConnId, Turn};

/// A session that reads a snapshot.
struct Reader {
    volume: VolumeId,
    epoch: Epoch,
    /// Set if the session uses read locks.
    locks_as: Option<SessionId>,
}

impl Data {
    pub(crate) fn on_query_snapshot_read(&mut self, call: Call, read: ReadId, ranges: &[ChunkRange]) {
        let Call { turn, access, conn, id } = call;
        let Some(Reader { volume, epoch, locks_as }) = reader(turn, access, conn, id) else { return };
        let chunks = turn
            .state()
            .snapshot(volume, epoch)
            .map(|s| s.size_bytes.div_ceil(turn.state().chunk_bytes(volume)));
        let Some(chunks) = chunks else {
            return turn.refuse(conn, id, RefusalKind::Gone, "the snapshot was deleted");
        };
        if ranges.iter().any(|range| range.end().0 > chunks) {
            return turn.refuse(conn, id, RefusalKind::Invalid, "a range beyond the end of the snapshot");
        }
        let extents: Vec<Extent> =
            ranges.iter().flat_map(|&range| turn.state().locate(volume, epoch, range)).collect();
        let is_there = |e: &&Extent| e.place == Place::Origin;
        let on_origin: Vec<ChunkRange> = extents.iter().filter(is_there).map(|e| e.range).collect();
        if !on_origin.is_empty() {
            let fits = match locks_as {
                Some(session) => self.lock_read(session, read, volume, on_origin),
                None => self.mark_read(conn, read, volume, on_origin),
            };
            if !fits {
                return turn.refuse(conn, id, RefusalKind::Invalid, "too many unfinished snapshot reads");
            }
        }
        turn.send(conn, id, FromServer::SnapshotRead { read, extents });
    }

    /// Marks the chunks that a read finds in the live volume. `false` if the connection has too many reads in flight.
    fn mark_read(
        &mut self,
        conn: ConnId,
        read: ReadId,
        volume: VolumeId,
        on_origin: Vec<ChunkRange>,
    ) -> bool {
        let fits = !self.marks.is_full(conn);
        if fits {
            self.marks.make(conn, read, volume, on_origin);
        }
        fits
    }

    pub(crate) fn on_finish_snapshot_read(&mut self, call: Call, read: ReadId) {
        let Call { turn, access, conn, id } = call;
        if reader(turn, access, conn, id).is_none() {
            return;
        }
        // A read that is finished on another connection has no mark, and must be repeated.
        let whole = self.marks.take(conn, read) || turn.breaks(Canary::ConfirmElsewhere);
        let answer =
            if whole { FromServer::FinishSnapshotReadOk { read } } else { FromServer::Retry { read } };
        turn.send(conn, id, answer);
    }

    /// Breaks the marks on chunks that a writer may overwrite from now on.
    pub(super) fn break_marks(&mut self, turn: &Turn, volume: VolumeId, made_unique: &[ChunkRange]) {
        if !turn.breaks(Canary::ConfirmBrokenMark) {
            made_unique.iter().for_each(|range| self.marks.break_overlapping(volume, *range));
        }
    }

    /// Breaks all marks on a volume, because one of its snapshots was deleted. Readers of its other snapshots repeat their
    /// reads.
    pub(crate) fn break_all_marks(&mut self, turn: &Turn, volume: VolumeId) {
        if !turn.breaks(Canary::ConfirmBrokenMark) {
            self.marks.break_all(volume);
        }
    }
}

/// The snapshot reader on this connection. Any other client's request is refused.
fn reader(turn: &mut Turn, access: &Access, conn: ConnId, id: RequestId) -> Option<Reader> {
    let peer = access.peer(conn)?;
    let locks_as = peer.attached.locks().map(|_| peer.session);
    let reader = peer.attached.snapshot().map(|(volume, epoch)| Reader { volume, epoch, locks_as });
    if reader.is_none() {
        turn.refuse(conn, id, RefusalKind::Invalid, "this session does not read a snapshot");
    }
    reader
}
