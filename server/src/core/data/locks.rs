//! The three-message snapshot read, for clients that ask for it.
//!
//! Such a client returns what it read from the live volume without asking for confirmation. So the chunks are *locked* from
//! message 2 until message 3. Their old content is still copied out, and later readers find it in an arena. Only the grant is
//! withheld.
//!
//! A lock belongs to the session, and no timeout ends it, because a silent reader may still be reading. After each `Identify`,
//! the client *uploads* the locks that it still needs. A new server knows which sessions use locks, but not on which chunks, so
//! it grants nothing of a volume until each of them has uploaded or ended. That cost is why the [four-message
//! read](super::reads) is the default.

use std::collections::{BTreeMap, BTreeSet};

use csnap_proto::limits::CHUNKS_PER_PAGE;
use csnap_proto::message::operate::RefusalKind;
use csnap_proto::message::volume::{PAGE_BITS_BYTES, UniquePage};
use csnap_proto::{Chunk, ChunkRange, ReadId, RequestId, SessionId, VolumeId};

use super::marks::Marks;
use super::{Call, Data};
use crate::core::{Access, Canary, CloseReason, ConnId, Turn};
use crate::state::State;

#[derive(Debug, Default)]
pub(crate) struct Locks {
    held: Marks<SessionId>,
    /// Sessions that may have locks that this server does not know.
    not_uploaded: BTreeSet<(VolumeId, SessionId)>,
    /// For each session that is uploading, its earlier locks that it has not named yet.
    uploads: BTreeMap<SessionId, BTreeSet<ReadId>>,
}

impl Locks {
    /// The locks of a new server, to which no session has uploaded yet.
    pub(super) fn of_successor(state: &State) -> Self {
        let locking = state.sessions().filter_map(|session| Some((session.attached.locks()?, session.id)));
        Self { not_uploaded: locking.collect(), ..Self::default() }
    }

    /// A session that holds or might hold a lock on one of these chunks.
    pub(super) fn holder(&self, volume: VolumeId, ranges: &[ChunkRange]) -> Option<SessionId> {
        let held = ranges.iter().find_map(|range| self.held.read_of(volume, *range).next());
        self.any_not_uploaded(volume).or(held.map(|(session, _)| session))
    }

    fn any_not_uploaded(&self, volume: VolumeId) -> Option<SessionId> {
        let of_volume =
            self.not_uploaded.range((volume, SessionId([0; 16]))..=(volume, SessionId([0xff; 16])));
        of_volume.map(|(_, session)| *session).next()
    }

    /// Clears the bits of locked chunks.
    pub(super) fn mask(&self, volume: VolumeId, mut page: UniquePage) -> UniquePage {
        let whole = ChunkRange { first: Chunk(page.page * CHUNKS_PER_PAGE), count: CHUNKS_PER_PAGE };
        for (_, run) in self.held.read_of(volume, whole) {
            if page.bits.is_empty() {
                page.bits = vec![0xff; PAGE_BITS_BYTES];
            }
            let first = run.first.max(whole.first).0 - whole.first.0;
            let end = run.end().min(whole.end()).0 - whole.first.0;
            for chunk in first..end {
                page.bits[usize::try_from(chunk / 8).expect("within a page")] &= !(1 << (chunk % 8));
            }
        }
        page
    }
}

impl Data {
    /// Whether the writer may overwrite every chunk without asking.
    pub(crate) fn is_all_unique(&self, turn: &Turn, volume: VolumeId) -> bool {
        // A reader of a deleted snapshot may still hold locks.
        let whole = ChunkRange { first: Chunk(0), count: u64::MAX };
        turn.state().is_all_unique(volume) && self.blocking_reader(turn, volume, &[whole]).is_none()
    }

    /// A reader that keeps these chunks from being granted.
    pub(super) fn blocking_reader(
        &self,
        turn: &Turn,
        volume: VolumeId,
        ranges: &[ChunkRange],
    ) -> Option<SessionId> {
        let holder = self.locks.holder(volume, ranges);
        holder.filter(|_| !turn.breaks(Canary::GrantLocked))
    }

    /// A session that uses read locks has a new connection.
    pub(super) fn expect_upload(&mut self, session: SessionId) {
        let had = self.locks.held.of(session).collect();
        self.locks.uploads.insert(session, had);
    }

    pub(crate) fn on_upload(&mut self, call: Call, read: ReadId, ranges: Vec<ChunkRange>) {
        let Call { turn, access, conn, id } = call;
        let Some((volume, session)) = locker(turn, access, conn, id) else { return };
        let is_known = self.locks.uploads.get_mut(&session).map(|had| had.remove(&read));
        if is_known.is_none_or(|is_known| !is_known && self.locks.held.is_full(session)) {
            let reason = "read locks were uploaded twice on one connection, or exceed the limit";
            turn.refuse(conn, id, RefusalKind::Invalid, reason);
            return turn.disconnect(conn, Some(CloseReason::Locks));
        }
        self.locks.held.make(session, read, volume, ranges);
    }

    pub(crate) fn on_upload_done(&mut self, call: Call) {
        let Call { turn, access, conn, id } = call;
        let Some((volume, session)) = locker(turn, access, conn, id) else { return };
        if let Some(over) = self.locks.uploads.remove(&session) {
            for read in over {
                self.locks.held.take(session, read);
            }
            self.locks.not_uploaded.remove(&(volume, session));
            self.grant_withheld(turn, volume);
        }
    }

    /// Message 3 of the three-message read.
    pub(crate) fn on_end_snapshot_read(&mut self, call: Call, read: ReadId) {
        let Call { turn, access, conn, id } = call;
        let Some((volume, session)) = locker(turn, access, conn, id) else { return };
        if self.locks.held.take(session, read) {
            self.grant_withheld(turn, volume);
        }
    }

    /// Locks the chunks that a read finds in the live volume. `false` if the session has too many reads in flight.
    pub(super) fn lock_read(
        &mut self,
        session: SessionId,
        read: ReadId,
        volume: VolumeId,
        on_origin: Vec<ChunkRange>,
    ) -> bool {
        let fits = !self.locks.held.is_full(session);
        if fits {
            self.locks.held.make(session, read, volume, on_origin);
        }
        fits
    }

    /// Releases the locks of a session that has ended.
    pub(super) fn unlock_all(&mut self, turn: &mut Turn, volume: VolumeId, session: SessionId) {
        self.locks.held.forget(session);
        self.locks.uploads.remove(&session);
        self.locks.not_uploaded.remove(&(volume, session));
        self.grant_withheld(turn, volume);
    }

    /// Explains which reader a volume's writer waits for, if any.
    pub(crate) fn why_withheld(&self, turn: &Turn, access: &Access, volume: VolumeId) -> Option<String> {
        let ranges = self.grants.withheld(volume)?;
        let reader = turn.state().session(self.blocking_reader(turn, volume, ranges)?)?;
        let (snapshot, node, pid) = (reader.attached.snapshot()?, &reader.node, reader.pid);
        let read = turn
            .target(snapshot.0, snapshot.1)
            .map_or_else(|| "a deleted snapshot".to_owned(), |t| t.to_string());
        let state = if access.connection_of(reader.id).is_some() { "" } else { " and is lost" };
        Some(format!(
            "writes are waiting for node {node} (pid {pid}), which reads {read} with snapshot_reads = \
             \"three-message\"{state}; resume that reader, start its node's agent, or fence its node (csnap \
             node fence)"
        ))
    }

    /// Whether the client on this connection is a writer that may overwrite every chunk.
    pub(crate) fn writes_without_asking(&self, turn: &Turn, access: &Access, conn: ConnId) -> bool {
        access.writes_to(conn).is_some_and(|volume| self.is_all_unique(turn, volume))
    }
}

/// The volume and session on this connection. A client that uses no read locks is refused and disconnected.
fn locker(turn: &mut Turn, access: &Access, conn: ConnId, id: RequestId) -> Option<(VolumeId, SessionId)> {
    let peer = access.peer(conn)?;
    let locker = peer.attached.locks().map(|volume| (volume, peer.session));
    if locker.is_none() {
        turn.refuse(conn, id, RefusalKind::Invalid, "this session holds no read locks");
        turn.disconnect(conn, Some(CloseReason::Locks));
    }
    locker
}
