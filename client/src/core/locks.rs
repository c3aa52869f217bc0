//! The three-message read, if this client asks for it: what lies on the origin is locked from message 2 on, so it counts as soon as
//! it is read. Message 3 gives the lock back; nobody waits for it.
//!
//! What is read while no server has the session counts when one has it again: that it still knows the session proves that nobody
//! took the locks away.
//!
//! Invariant: a server to which the link is ready knows of every read of the origin that is under way. A new one is told before
//! anything else, and grants nothing until it has heard that this was all.

use csnap_proto::message::volume::ToServer;
use csnap_proto::{ChunkRange, ReadId};

use super::{Canary, ClientCore, Output};

impl ClientCore {
    /// Tells a server that has just accepted the session what is being read.
    pub(super) fn upload_locks(&mut self, out: &mut Vec<Output>) {
        if !self.reads.locks() {
            return;
        }
        self.end_unheard(out);
        let mut under_way: Vec<(ReadId, Vec<ChunkRange>)> = self.reads.on_origin().collect();
        if self.config.canaries.breaks(Canary::UploadNothing) {
            under_way.clear();
        }
        for (read, ranges) in under_way {
            self.send(ToServer::UploadReadLock { read, ranges }, out);
        }
        self.send(ToServer::UploadDone, out);
    }

    /// Nothing of a read is under way any more; `false` if nobody knows yet whether it was locked all the time.
    pub(super) fn end_locked(&mut self, read: ReadId, out: &mut Vec<Output>) -> bool {
        if self.link.ready().is_none() && self.end.is_none() {
            return false;
        }
        self.send(ToServer::EndSnapshotRead { read }, out);
        self.confirm_locked(read, out);
        true
    }
}
