//! Changes the roles of a mirror's volumes.

use std::time::Duration;

use csnap_proto::message::mirror::{Change, Mirror, MirrorRequest, Mirrored, Role};
use csnap_proto::message::operate::{Refusal, RefusalKind};
use csnap_proto::message::volume::FromServer;
use csnap_proto::{Epoch, Name, RequestId, VolumeId};

use super::{Policy, View, each_once, record_of};
use crate::core::access::Act;
use crate::core::{Canary, Lower, Outcome};
use crate::state::{Origin, PolicyRecord, Record, Volume};

/// A runner that was asked to make way stays out for this long. The operator asks again well within it.
const YIELD_FOR: Duration = Duration::from_secs(1);

impl Policy {
    /// An operator's order goes before a transfer. It is refused as busy until the runner has detached.
    pub(super) fn make_runner_yield(&mut self, lower: &mut Lower, request: &MirrorRequest) -> Outcome<()> {
        let Lower { turn, access, .. } = lower;
        match request {
            MirrorRequest::Stage { .. } if turn.now() < self.runners_yield_until => {
                Err(Refusal::new(RefusalKind::Busy, "the transfer has made way for an operator's command"))
            }
            MirrorRequest::Change { changes, .. } => {
                let copies = changes
                    .iter()
                    .filter(|(volume, it)| is_order(*it) && turn.role(*volume).is_some_and(Role::is_copy));
                let writers = copies.filter_map(|(volume, _)| turn.state().writer_of(*volume));
                for conn in Vec::from_iter(writers.filter_map(|writer| access.connection_of(writer.id))) {
                    self.runners_yield_until = turn.now().after(YIELD_FOR);
                    turn.send(conn, RequestId(0), FromServer::Wanted);
                }
                Ok(())
            }
            _ => Ok(()),
        }
    }
}

fn is_order(change: Change) -> bool {
    !matches!(change, Change::Confirm { .. } | Change::Saw(_) | Change::Discard)
}

impl View<'_> {
    pub(super) fn change_all(self, name: &Name, changes: &[(VolumeId, Change)]) -> Outcome<Vec<Record>> {
        let mirror = self.mirror(name)?;
        let change = |&(volume, change): &(VolumeId, Change)| match self.member(volume)? {
            (of, state) if state.mirror != *name => {
                Err(invalid(format!("{} is not in the mirror {name}", of.name)))
            }
            _ => self.turn.check_not_deleted(volume).and_then(|()| self.change(volume, change)),
        };
        let mut records = each_once(changes, |(volume, _)| *volume, change)?;
        if !records.is_empty() && changes.iter().any(|(_, change)| is_order(*change)) {
            let [version, orders] = [mirror.version, mirror.orders].map(|count| count.wrapping_add(1));
            let mirror = Box::new(Mirror { version, orders, ..mirror.clone() });
            records.push(Record::Policy(PolicyRecord::Mirror(name.clone(), Some(mirror))));
        }
        Ok(records)
    }

    pub(super) fn change(self, volume: VolumeId, change: Change) -> Outcome<Vec<Record>> {
        let ((of, before), mut records) = (self.member(volume)?, Vec::new());
        let with = |role| Mirrored {
            role,
            staged: None,
            is_seeded_only: false,
            is_contested: false,
            ..before.clone()
        };
        let after = match (change, before.role) {
            (Change::Saw(partner), _) => before.after_seeing(partner, self.served_ms),
            (Change::Confirm { base, is_seeded_only }, role) if role.is_source() && self.has(of, base) => {
                Mirrored { base: Some(base), is_seeded_only, ..before.clone() }
            }
            (Change::Readmit, Role::Excluded) => {
                return Ok(vec![Record::Policy(PolicyRecord::Mirrored(volume, None))]);
            }
            (Change::Confirm { .. } | Change::Readmit, _)
            | (Change::Demote, Role::Demoted { .. })
            | (Change::Promote { .. }, Role::Primary) => return Ok(records),
            (Change::Demote, Role::Primary) => {
                self.check_is_unused(of)?;
                Mirrored { role: Role::Demoted { since: of.epoch }, ..before.clone() }
            }
            (Change::Promote { is_forced }, Role::Demoted { .. }) => {
                let is_offered = |epoch| self.is_handed_over(of, before, epoch);
                if !is_forced && self.turn.kept_snapshots(volume).any(is_offered) {
                    return Err(invalid(format!(
                        "{} was handed over, so the other site may be writing it",
                        of.name
                    )));
                }
                Mirrored { role: Role::Primary, ..before.clone() }
            }
            (Change::Promote { is_forced }, Role::Copy { is_final, .. }) => {
                let base =
                    before.base.ok_or_else(|| invalid(format!("{} has no complete copy yet", of.name)))?;
                if !is_final && !is_forced {
                    return Err(invalid(format!("the other site has not handed {} over", of.name)));
                }
                records = self.return_to(of, before, base)?;
                if self.turn.breaks(Canary::PromoteHalfRun) {
                    records.clear();
                }
                with(Role::Primary)
            }
            (Change::Follow(at), Role::Demoted { .. }) => {
                self.check_is_unused(of)?;
                if !self.has(of, at) || !of.has_content_of(at) && !self.turn.breaks(Canary::FollowOverWrites)
                {
                    return Err(invalid(format!("no snapshot has the last writes of {}", of.name)));
                }
                // Only a thin volume returns to its base without a copy.
                if of.origin == Origin::Pool && of.layers_from().is_none() {
                    records.push(Record::VolumeThin { volume, from: of.epoch, parent: None });
                }
                Mirrored {
                    base: Some(at),
                    is_seeded_only: !self.is_handed_over(of, before, at),
                    joined: self.turn.wall(),
                    ..with(Role::COPY)
                }
            }
            // It has only part of a first copy.
            (Change::Exclude | Change::Discard, Role::Copy { .. })
                if self.turn.state().snapshot_count(volume) == 0 =>
            {
                self.turn.check_not_held(volume, None)?;
                return self.check_is_unused(of).map(|()| vec![Record::VolumeDelete { volume }]);
            }
            (Change::Discard, Role::Copy { .. }) => {
                return Err(invalid(format!("{} must be copied anew; delete it here", of.name)));
            }
            (Change::Discard, _) => return Err(invalid(format!("{} is no longer a copy", of.name))),
            (Change::Exclude, Role::Copy { .. }) => {
                if let Some(base) = before.base.or_else(|| self.turn.kept_snapshots(volume).last()) {
                    records = self.return_to(of, before, base)?;
                }
                Mirrored { base: None, ..with(Role::Excluded) }
            }
            (Change::Exclude, _) => Mirrored { base: None, ..with(Role::Excluded) },
            (_, Role::Excluded) => return Err(invalid(format!("{} has left the mirror", of.name))),
            (Change::Follow(_), Role::Primary) => return Err(invalid(format!("{} is a primary", of.name))),
            (Change::Demote | Change::Follow(_), Role::Copy { .. }) => {
                return Err(invalid(format!("{} is a copy; its primary is at the other site", of.name)));
            }
        };
        records.extend((after != *before).then(|| record_of(volume, after)));
        Ok(records)
    }

    /// Whether the other site has continued from this snapshot.
    fn is_handed_over(self, of: &Volume, state: &Mirrored, epoch: Epoch) -> bool {
        state.role.is_final(epoch) && self.kind(of.id, epoch).is_of_run()
    }

    fn has(self, of: &Volume, epoch: Epoch) -> bool {
        self.turn.state().snapshot(of.id, epoch).is_some_and(|it| !it.is_partial())
            && !self.turn.state().is_doomed(of.id, epoch)
    }

    pub(super) fn check_is_unused(self, of: &Volume) -> Outcome<()> {
        let Lower { turn, access, .. } = self.lower;
        if let Some(holder) = turn.state().holder_of(of.id) {
            return Err(access.held_by(turn, of.name.as_str(), holder));
        } else if of.restoring.is_some() {
            return Err(turn.restoring(of));
        }
        access.check_owners(turn, (of.id, None), Act::Replace)?;
        access.check_free(turn, of.id)?;
        self.operations.check_no_snapshot_begins(of)
    }
}

pub(super) fn invalid(reason: String) -> Refusal {
    Refusal::new(RefusalKind::Invalid, reason)
}
