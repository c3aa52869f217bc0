//! What the model is told of the requests of guests, and asked of their answers; and which named states an attachment
//! came through.

use csnap_client::core::{Op, RequestError, RequestKey};
use csnap_proto::Frame;
use csnap_proto::message::operate::RefusalKind;
use csnap_proto::message::volume::{FromServer, ToServer};

use super::{Attachment, Running};
use crate::model::Stamp;
use crate::sim::{POOL, Sim};

impl Attachment {
    /// Whether this guest may change these bytes: a cluster file system lets one node at a time. Reads may meet anything.
    pub(super) fn reserve(&self, sim: &mut Sim, offset: u64, len: u64) -> bool {
        let changing = &mut sim.model.volumes[self.what.volume].changing;
        let is_free = changing.range(..offset + len).next_back().is_none_or(|(at, len)| at + len <= offset);
        is_free && changing.insert(offset, len).is_none()
    }

    /// The request is over, or its process is.
    pub(super) fn unreserve(&self, sim: &mut Sim, running: &Running) {
        if self.is_multi && running.stamp != Stamp::NEW {
            sim.model.volumes[self.what.volume].changing.remove(&running.offset);
        }
    }

    pub(super) fn write_begins(&mut self, sim: &mut Sim, key: RequestKey) {
        if self.is_copy || self.fenced_at.is_some() {
            return;
        }
        let running = self.requests.get_mut(&key).expect("writes belong to requests");
        running.writing = true;
        let now = sim.instant();
        let volume = &mut sim.model.volumes[self.what.volume];
        volume.write_begins(now, running.offset, running.len, running.stamp);
    }

    pub(super) fn write_ends(&mut self, sim: &mut Sim, key: RequestKey, done: bool) {
        if self.is_copy || self.fenced_at.is_some() {
            return;
        }
        let running = self.requests.get_mut(&key).expect("writes belong to requests");
        running.writing = false;
        let now = sim.instant();
        let volume = &mut sim.model.volumes[self.what.volume];
        volume.write_ends(now, running.offset, running.len, running.stamp, done);
    }

    pub(super) fn on_success(&mut self, sim: &mut Sim, running: &Running) {
        let now = sim.instant();
        // The manual promises this on Ceph and on replicated pools.
        let needs_no_flush = sim.plan.are_writes_durable();
        let model = &mut sim.model;
        let volume = &mut model.volumes[self.what.volume];
        let verdict = match (running.op, self.what.snapshot) {
            (Op::Read, None) => volume.read(running.asked, now, running.offset, &running.buffer),
            (Op::Read, Some(token)) => {
                model.read_snapshot(self.what.volume, token, running.offset, &running.buffer)
            }
            (Op::Flush, None) => {
                volume.flushed(running.asked);
                Ok(())
            }
            (Op::Write { fua } | Op::Trim { fua } | Op::WriteZeroes { fua, .. }, _)
                if fua || needs_no_flush =>
            {
                volume.written_through(running.asked, running.offset, running.len, running.stamp);
                Ok(())
            }
            _ => Ok(()),
        };
        sim.judge(verdict);
    }

    /// No request fails but for reasons that the world gave.
    pub(super) fn on_failure(&mut self, sim: &mut Sim, running: &Running, error: &RequestError) {
        sim.note(|| format!("{:?} of {} failed: {error}", running.op, self.what.target));
        let excused = match error {
            RequestError::NoSpace => {
                sim.tally.reached("a write was refused for want of space");
                sim.was_full
            }
            RequestError::Media(_) | RequestError::Process(_) => sim.disks[POOL].faults_struck() > 0,
            RequestError::Refused(refusal) => {
                refusal.kind == RefusalKind::Media && sim.disks[POOL].faults_struck() > 0
            }
            RequestError::Lost(_) => self.may_be_lost(sim),
            RequestError::Released => true,
            RequestError::ReadOnly | RequestError::Invalid(_) => false,
        };
        if !excused {
            sim.violation(format!("{:?} of {} failed: {error}", running.op, self.what.target));
        }
    }

    /// A snapshot that was deleted by force, or a session that was fenced.
    fn may_be_lost(&self, sim: &Sim) -> bool {
        let volume = &sim.model.volumes[self.what.volume];
        self.what.snapshot.is_some_and(|token| volume.snapshots[&token].forced)
    }

    pub(super) fn note_end(&mut self, sim: &mut Sim, error: &RequestError) {
        match error {
            RequestError::Media(_) | RequestError::Process(_) => {
                sim.tally.reached("a head's sync failed and poisoned its attachment");
                // Writes that ended between the failure and its report were never flushed either.
                if self.is_writer() && !self.is_copy && self.fenced_at.is_none() {
                    let now = sim.instant();
                    sim.model.volumes[self.what.volume].sync_failed(now);
                }
            }
            RequestError::Lost(_) if self.may_be_lost(sim) => {
                sim.tally.reached("a reader's snapshot was deleted by force");
            }
            RequestError::Refused(refusal) if refusal.kind == RefusalKind::Busy => {
                sim.tally.reached("a volume was refused because a lost session holds it");
            }
            _ => {}
        }
    }

    pub(super) fn on_conn_lost(&mut self) {
        self.lost_grant |= self.unanswered.values().any(|name| *name == "QueryWrite");
        self.lost_read |= self.unanswered.values().any(|name| name.ends_with("SnapshotRead"));
        self.unanswered.clear();
    }

    /// The next connection is to a newer server.
    pub(super) fn note_replaced(&mut self, sim: &mut Sim) {
        if std::mem::take(&mut self.lost_grant) {
            sim.tally.reached("a grant was in flight when its server was replaced");
        }
        if std::mem::take(&mut self.lost_read) {
            sim.tally.reached("a snapshot read was under way when its server was replaced");
        }
    }

    pub(super) fn note_request(&mut self, sim: &mut Sim, frame: &Frame<ToServer>) {
        if matches!(&frame.message, ToServer::Reclaim(claims) if !claims.is_empty()) {
            sim.tally.reached("a writer reclaimed what it had");
        }
        if matches!(frame.message, ToServer::Presynced { .. }) {
            sim.tally.reached("a writer put its drain off");
        }
        if frame.id.0 != 0 {
            self.unanswered.insert(frame.id, frame.message.name());
        }
    }

    pub(super) fn note_answer(&mut self, sim: &mut Sim, frame: &Frame<FromServer>) {
        self.unanswered.remove(&frame.id);
        match &frame.message {
            FromServer::Recall(_) => sim.tally.reached("a claim was recalled"),
            FromServer::Retry { .. } => sim.tally.reached("a finish met a broken mark"),
            FromServer::IdentifyOk(ok) if ok.advice_follows => {
                sim.tally.reached("a writer identified itself during a drain");
            }
            FromServer::SnapshotAdvice { advice } => {
                if self.advised.is_some_and(|(token, term)| token == *advice && term != frame.term) {
                    sim.tally.reached("a create was drained anew by another server");
                }
                self.advised = Some((*advice, frame.term));
            }
            _ => {}
        }
    }
}
