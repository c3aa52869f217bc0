//! Read locks: the three-message read, for clients that ask for it.
//!
//! Such a client gives its caller what it read of the origin as soon as it has it, without asking whether a writer came
//! between. So no writer may: from message 2 until message 3 the chunks are *locked*. Their old content is copied out all the
//! same, and whoever reads them later finds it in the store; only the grant is withheld.
//!
//! A lock belongs to the session, not to its connection, and no timeout ends it: a reader that does not answer may still be
//! reading. It ends with message 3, or with the session. After each Identify the session *uploads* what it still reads; what it does not
//! name is free. A new server knows from the journal which sessions lock, and not what: it grants nothing of a volume
//! until each of them has uploaded its locks or is gone. That is the price of the shorter read, and why the four-message read
//! ([`super::read`]), which has no such state, is the default.
//!
//! *Architecture Invariant*: no answer tells a writer that a chunk is unique while somebody has it locked, or may have.

use std::collections::{BTreeMap, BTreeSet};

use csnap_proto::limits::CHUNKS_PER_PAGE;
use csnap_proto::message::operate::RefusalKind;
use csnap_proto::message::volume::{PAGE_BITS_BYTES, UniquePage};
use csnap_proto::{Chunk, ChunkRange, ReadId, RequestId, SessionId, VolumeId};

use super::canary::Canary;
use super::marks::Marks;
use super::{CloseReason, ConnId, ServerCore};
use crate::state::State;

/// What readers have locked.
#[derive(Debug, Default)]
pub(super) struct Locks {
    held: Marks<SessionId>,
    /// Sessions that may have locks that this server does not know.
    unheard: BTreeSet<(VolumeId, SessionId)>,
    /// Sessions that say what they still read: the locks that they had and have not named yet.
    uploads: BTreeMap<SessionId, BTreeSet<ReadId>>,
}

impl Locks {
    /// Those of a server that begins: nobody has told it anything yet.
    pub(super) fn of_successor(state: &State) -> Self {
        let locking = state.sessions().filter_map(|session| Some((session.attached.locks()?, session.id)));
        Self { unheard: locking.collect(), ..Self::default() }
    }

    /// Who may be reading some chunk of a volume where it lies.
    pub(super) fn holder(&self, volume: VolumeId, ranges: &[ChunkRange]) -> Option<SessionId> {
        let held = ranges.iter().find_map(|range| self.held.read_of(volume, *range).next());
        self.any_unheard(volume).or(held.map(|(session, _)| session))
    }

    fn any_unheard(&self, volume: VolumeId) -> Option<SessionId> {
        let of_volume = self.unheard.range((volume, SessionId([0; 16]))..=(volume, SessionId([0xff; 16])));
        of_volume.map(|(_, session)| *session).next()
    }

    /// The same bits without those of locked chunks.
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

impl ServerCore {
    /// Whether the writer may overwrite every chunk where it lies, and need not ask.
    pub(super) fn is_all_unique(&self, volume: VolumeId) -> bool {
        // Also what a deleted snapshot shared may still be read.
        let whole = ChunkRange { first: Chunk(0), count: u64::MAX };
        self.state.is_all_unique(volume) && self.who_reads(volume, &[whole]).is_none()
    }

    /// Who keeps these chunks from being granted.
    pub(super) fn who_reads(&self, volume: VolumeId, ranges: &[ChunkRange]) -> Option<SessionId> {
        let holder = self.locks.holder(volume, ranges);
        holder.filter(|_| !self.config.broken.breaks(Canary::GrantLocked))
    }

    /// A session that locks what it reads has a new connection.
    pub(super) fn expect_upload(&mut self, session: SessionId) {
        let had = self.locks.held.of(session).collect();
        self.locks.uploads.insert(session, had);
    }

    pub(super) fn on_upload(&mut self, conn: ConnId, id: RequestId, read: ReadId, ranges: Vec<ChunkRange>) {
        let Some((volume, session)) = self.locker(conn, id) else { return };
        let is_known = self.locks.uploads.get_mut(&session).map(|had| had.remove(&read));
        if is_known.is_none_or(|is_known| !is_known && self.locks.held.is_full(session)) {
            let reason = "read locks were uploaded twice on one connection, or exceed the limit";
            self.refuse(conn, id, RefusalKind::Invalid, reason);
            return self.part_with(conn, Some(CloseReason::Locks));
        }
        self.locks.held.make(session, read, volume, ranges);
    }

    pub(super) fn on_upload_done(&mut self, conn: ConnId, id: RequestId) {
        let Some((volume, session)) = self.locker(conn, id) else { return };
        if let Some(over) = self.locks.uploads.remove(&session) {
            for read in over {
                self.locks.held.take(session, read);
            }
            self.locks.unheard.remove(&(volume, session));
            self.grant_withheld(volume);
        }
    }

    /// Message 3 of the three-message read.
    pub(super) fn on_end_snapshot_read(&mut self, conn: ConnId, id: RequestId, read: ReadId) {
        let Some((volume, session)) = self.locker(conn, id) else { return };
        if self.locks.held.take(session, read) {
            self.grant_withheld(volume);
        }
    }

    /// Locks what a read finds on the origin; `false` if the session has too many reads under way.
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

    /// The session is over, and none of its reads is under way.
    pub(super) fn unlock_all(&mut self, volume: VolumeId, session: SessionId) {
        self.locks.held.forget(session);
        self.locks.uploads.remove(&session);
        self.locks.unheard.remove(&(volume, session));
        self.grant_withheld(volume);
    }

    /// A session that locks what it reads, with the volume; refuses otherwise.
    fn locker(&mut self, conn: ConnId, id: RequestId) -> Option<(VolumeId, SessionId)> {
        let peer = self.connections.peer(conn)?;
        let locker = peer.attached.locks().map(|volume| (volume, peer.session));
        if locker.is_none() {
            self.refuse(conn, id, RefusalKind::Invalid, "this session holds no read locks");
            self.part_with(conn, Some(CloseReason::Locks));
        }
        locker
    }

    /// Why the writer of a volume waits, if it is for a reader.
    pub(super) fn why_withheld(&self, volume: VolumeId) -> Option<String> {
        let ranges = self.grants.withheld(volume)?;
        let reader = self.state.session(self.who_reads(volume, ranges)?)?;
        let (snapshot, node, pid) = (reader.attached.snapshot()?, &reader.node, reader.pid);
        let read = self
            .target(snapshot.0, snapshot.1)
            .map_or_else(|| "a deleted snapshot".to_owned(), |t| t.to_string());
        let state = if self.connections.of_session(reader.id).is_some() { "" } else { " and is lost" };
        Some(format!(
            "writes are waiting for node {node} (pid {pid}), which reads {read} with snapshot_reads = \
             \"three-message\"{state}; resume that reader, start its node's agent, or fence its node (csnap \
             node fence)"
        ))
    }
}
