//! After its process was stopped for a long time, a writer asks the server before it touches the volume again.
//!
//! An operator may have taken the node for dead meanwhile, and given the volume to another node. Storage that cannot fence would accept
//! the writes of both. This check narrows that window but does not close it, because a stall can also begin just before a system call.
//!
//! Invariant: from a stall until a server has confirmed the session on a new connection, no new request begins, and no write is issued.

use std::time::Duration;

use csnap_proto::Time;

use super::{Canary, ClientCore, Op, Output, Request};

impl ClientCore {
    /// The shortest stall that must be reported. The server counts the lease from the last renewal, which precedes the stall.
    #[must_use]
    pub fn stall_timeout(&self) -> Duration {
        self.lease() / 2
    }

    pub(super) fn on_stalled(&mut self, now: Time, out: &mut Vec<Output>) {
        if self.is_writer()
            && self.attached.is_some()
            && self.end.is_none()
            && !self.release.begun()
            && !self.config.canaries.breaks(Canary::IgnoreStall)
        {
            self.held_after_stall.get_or_insert_default();
            // An answer that waits in the old socket may have been sent before the session ended.
            self.break_off(now, "this process was stopped, and its session may have ended", out);
        }
    }

    /// Keeps a request for later, if the session is in doubt. A release goes ahead, and fails the held requests.
    pub(super) fn holds_after_stall(&mut self, request: Request, out: &mut Vec<Output>) -> bool {
        let Some(held) = &mut self.held_after_stall else { return false };
        if request.op != Op::Release {
            held.push(request);
            return true;
        }
        for earlier in std::mem::take(held) {
            out.push(Output::Complete { request: earlier.key, result: Err(super::RequestError::Released) });
        }
        false
    }

    /// Begins the held requests once the session is confirmed, or fails them once it has ended.
    pub(super) fn end_stall(&mut self, out: &mut Vec<Output>) {
        let is_decided = self.link.ready().is_some() || self.end.is_some();
        let Some(held) = self.held_after_stall.take_if(|_| is_decided) else { return };
        self.writes.look_again = true;
        held.into_iter().for_each(|request| self.on_request(request, out));
    }
}
