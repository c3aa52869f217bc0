//! What clients may read and write: grants and copy-outs, snapshot reads, read locks, claims, and commits of copy-ups.
//!
//! Invariants:
//! - A chunk is granted only when no snapshot shares it, and no reader holds or might hold a lock on it.
//! - A read mark breaks in the step that makes one of its chunks unique.
//! - A chunk is in at most one copy-out. A copy-out counts only if its chunks were shared for as long as it ran.
//! - A write query is either waiting for copy-outs, or withheld for readers, or answered.
//! - At most one arena grows at a time.
//! - A claim is given only after every conflicting claim was returned, or its session has ended.

mod claim_table;
mod claims;
mod copy_out;
mod grants;
mod layers;
mod locks;
mod marks;
mod reads;
mod waiting;

use csnap_proto::message::volume::ToServer;
use csnap_proto::{ChunkRange, Epoch, RequestId, SessionId, VolumeId};

pub(crate) use self::claim_table::Claims;
pub(crate) use self::copy_out::CopyRound;
pub use self::grants::COPIES_IN_FLIGHT_MAX;
use self::grants::{Grants, pages_of};
pub(crate) use self::locks::Locks;
use self::marks::Marks;
use super::access::{Access, Admitted};
use super::{Canary, ConnId, Turn};
use crate::state::{Attached, Record};

/// A client's request, with the parts that answering it needs.
pub(super) struct Call<'a> {
    pub(super) turn: &'a mut Turn,
    pub(super) access: &'a Access,
    pub(super) conn: ConnId,
    pub(super) id: RequestId,
}

pub(super) struct Data {
    grants: Grants,
    marks: Marks<ConnId>,
    locks: Locks,
    claims: Claims,
}

impl Data {
    pub(super) fn new(turn: &Turn) -> Self {
        let locks = if turn.breaks(Canary::SkipUpload) {
            Locks::default()
        } else {
            Locks::of_successor(turn.state())
        };
        Self { grants: Grants::default(), marks: Marks::default(), locks, claims: Claims::default() }
    }

    pub(super) fn check_invariants(&self) {
        self.grants.check_invariants();
        self.marks.check_invariants();
        self.claims.check_invariants();
    }

    pub(super) fn on_admitted(&mut self, client: &Admitted) {
        if client.is_new && matches!(client.attached, Attached::Multi(_)) {
            self.claims.open(client.session);
        }
        if client.attached.locks().is_some() {
            self.expect_upload(client.session);
        }
    }

    /// Queries and read marks end with their connection. Locks and claims stay with the session.
    pub(super) fn forget_connection(&mut self, conn: ConnId) {
        self.grants.forget(conn);
        self.marks.forget(conn);
    }

    pub(super) fn forget_session(
        &mut self,
        turn: &mut Turn,
        access: &Access,
        session: SessionId,
        attached: Attached,
    ) {
        attached.writes().into_iter().for_each(|volume| self.end_claims(turn, access, volume, session));
        attached.locks().into_iter().for_each(|volume| self.unlock_all(turn, volume, session));
    }

    pub(super) fn rehearse_frame(&self, turn: &Turn, access: &Access, conn: ConnId, message: &ToServer) {
        let Some(attached) = access.peer(conn).map(|peer| peer.attached) else { return };
        match (message, attached.writes(), attached.snapshot()) {
            (ToServer::QueryWrite { ranges }, Some(volume), _) if turn.are_inside(volume, ranges) => {
                ranges.iter().for_each(|range| drop(turn.state().head_runs(volume, *range)));
                pages_of(ranges).into_iter().for_each(|page| drop(turn.state().unique_page(volume, page)));
            }
            (ToServer::QueryMap { ranges }, Some(volume), _) => {
                ranges.iter().for_each(|range| drop(turn.state().head_map(volume, *range)))
            }
            (ToServer::QueryUnmapped { range }, ..) => drop(self.unmapped(turn, access, conn, *range)),
            (ToServer::QuerySnapshotRead { ranges, .. }, _, Some((volume, epoch))) => {
                ranges.iter().for_each(|range| drop(turn.state().locate(volume, epoch, *range)));
            }
            (ToServer::Commit { epoch, raised }, Some(volume), _) => {
                self.rehearse_copy_up(turn, volume, *epoch, raised)
            }

            _ => {}
        }
    }

    pub(super) fn rehearse_copy_up(
        &self,
        turn: &Turn,
        volume: VolumeId,
        birth: Epoch,
        ranges: &[ChunkRange],
    ) {
        turn.state().rehearse(&[Record::Raised { volume, birth, ranges: ranges.to_vec() }]);
    }
}
