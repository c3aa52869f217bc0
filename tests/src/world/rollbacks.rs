//! Operators who have thin volumes rolled back, under their guests.

use csnap_proto::message::operate::{OperatorReply, OperatorRequest, RefusalKind};
use csnap_proto::{RequestToken, Target};

use super::World;
use super::content::snapshot_content;
use super::operators::Errand;
use crate::model::Life;
use crate::process::operator::Answer;
use crate::sim::POOL;

impl World {
    /// Has a thin volume rolled back to a snapshot, whoever writes it.
    pub(super) fn begin_rollback(&mut self) {
        let thin = |volume: &usize| {
            let model = &self.sim.model.volumes[*volume];
            model.thin && !model.is_rolled_back
        };
        let all: Vec<usize> = (0..self.sim.model.volumes.len()).filter(thin).collect();
        if all.is_empty() || self.may_fail() {
            return;
        }
        let volume = all[self.sim.rng.index(all.len())];
        let Some(token) = self.live_snapshot(volume) else { return };
        let model = &self.sim.model.volumes[volume];
        let (of, name) = (model.name.clone(), model.snapshots[&token].name.clone());
        let Some(state) = self.live_state() else { return };
        let Some(found) = state.volume_by_name(&of) else { return };
        let Some(snapshot) = state.snapshot_by_name(found.id, &name) else { return };
        let identity = (found.id, snapshot.epoch);
        let content = snapshot_content(&self.sim.disks[POOL], state, found.id, snapshot.epoch);
        let keep = self.new_name();
        let kept = RequestToken(self.sim.draw());
        let now = self.sim.instant();
        let content = match content {
            Ok(content) => content,
            Err(what) => return self.sim.violation(format!("a snapshot: {what}")),
        };
        let verdict = self.sim.model.read_snapshot(volume, token, 0, &content);
        self.sim.judge(verdict);
        let model = &mut self.sim.model.volumes[volume];
        model.snapshot_asked(now, kept, keep.clone());
        let verdict = model.rollback_begins(now, &content);
        self.sim.judge(verdict);
        let target = Target { volume: of, snapshot: Some(name) };
        let request = OperatorRequest::VolumeRollback { target, identity, keep, token: kept };
        self.send_operator(Errand::RollBack { volume, kept }, request);
        self.settle();
    }

    pub(super) fn on_rollback(&mut self, volume: usize, kept: RequestToken, answer: Answer) {
        let now = self.sim.instant();
        let model = &mut self.sim.model.volumes[volume];
        match answer {
            Ok(OperatorReply::Snapshot(_)) => {
                model.snapshot_made(now, kept);
                model.rollback_ends(now);
                // It has the size that it had then.
                model.size_bytes = None;
                self.sim.tally.reached("a thin volume was rolled back to a snapshot");
            }
            Err(refusal) => {
                let verdict = model.check_not_rolled_back();
                model.rollback_refused();
                model.set_life(now, kept, Life::Gone);
                self.sim.judge(verdict);
                match refusal.kind {
                    RefusalKind::TimedOut | RefusalKind::NotFound => {}
                    // It had another size then.
                    RefusalKind::Busy if refusal.reason.contains("its size would change") => {}
                    RefusalKind::Media | RefusalKind::NoSpace if self.may_fail() => {}
                    _ => self.refused("to roll a volume back", &refusal),
                }
            }
            other => self.sim.violation(format!("a thin volume was rolled back with {other:?}")),
        }
    }
}
