//! Works out which guests a snapshot, a rollback, a receive or a delete would stop or override, and holds the request back unless it has consent.
//!
//! Invariant: the check runs in the step that takes the request, before any owner is evicted or any node is fenced for it.

use csnap_proto::message::operate::{OperatorReply, OperatorRequest, Refusal, RefusalKind};
use csnap_proto::message::owner::{Consent, GUESTS_MAX, GuestLoss, OwnerReply};
use csnap_proto::message::policy::PolicyRequest;
use csnap_proto::{Name, VolumeId};

use super::Access;
use crate::core::{Canary, Outcome, Turn};

impl Access {
    /// The answer to a request that must not be carried out. `wanted` are its volumes, and `asker` is the node that sent it.
    pub(crate) fn withhold(
        &self,
        turn: &Turn,
        request: &OperatorRequest,
        wanted: &[VolumeId],
        asker: &Name,
        consent: Option<Consent>,
    ) -> Option<Outcome> {
        use OperatorRequest as R;
        let is_rollback = matches!(
            request,
            R::VolumeRollback { .. } | R::VolumeBorrow { .. } | R::VolumeRestore { anew: true, .. }
        );
        let flaw = match () {
            () if is_rollback => Canary::RollBackWithoutConsent,
            () if is_snapshot(request) => Canary::FenceForSnapshot,
            () => Canary::EvictForDelete,
        };
        let is_checked = !wanted.is_empty() || is_rollback || is_snapshot(request);
        if !is_checked || consent == Some(Consent::Given) || turn.breaks(flaw) {
            return None;
        }
        let mut losses: Vec<GuestLoss> = Vec::new();
        for &volume in wanted {
            let overridden = match () {
                () if is_rollback => self.guests_overridden(turn, volume),
                () if is_snapshot(request) => Vec::new(),
                () => self.guests_evicted(turn, volume),
            };
            for loss in self.guests_stopped(turn, volume, asker).into_iter().chain(overridden) {
                if losses.len() < GUESTS_MAX && losses.iter().all(|known| known.guest.id != loss.guest.id) {
                    losses.push(loss);
                }
            }
        }
        match (consent, losses.first()) {
            (Some(Consent::DryRun), _) | (Some(_), Some(_)) => {
                Some(Ok(OperatorReply::Owner(OwnerReply::Losses(losses))))
            }
            (None, Some(loss)) => Some(Err(refusal(loss))),
            (_, None) => None,
        }
    }

    /// A guest may have started between a rollback's request and its instant.
    pub(crate) fn check_no_guest_has_come(&self, turn: &Turn, volume: VolumeId) -> Outcome<()> {
        if turn.breaks(Canary::RollBackWithoutConsent) {
            return Ok(());
        }
        self.guests_overridden(turn, volume).first().map_or(Ok(()), |loss| Err(refusal(loss)))
    }

    /// The guests of a volume that is already blocked need its rollback finished, and lose nothing more by that.
    fn guests_overridden(&self, turn: &Turn, volume: VolumeId) -> Vec<GuestLoss> {
        let is_blocked = turn.state().volume(volume).is_some_and(|of| of.restoring.is_some());
        let Some(disk) = self.name_of_disk(turn, (volume, None)).filter(|_| !is_blocked) else {
            return Vec::new();
        };
        let owners = self.ownership(turn, (volume, None)).owners.iter();
        owners
            .map(|guest| GuestLoss { disk: disk.clone(), guest: guest.clone(), is_stopped: false })
            .collect()
    }

    /// The guests whose node is silent without a session, as while its exporter is stopped. They need no fence to lose the volume.
    fn guests_evicted(&self, turn: &Turn, volume: VolumeId) -> Vec<GuestLoss> {
        let mut losses = self.guests_overridden(turn, volume);
        losses.retain(|loss| self.leases.is_node_silent(&loss.guest.node, turn.now()));
        losses.into_iter().map(|loss| GuestLoss { is_stopped: true, ..loss }).collect()
    }

    /// The guests that a fence of the volume's lost holders can stop. The storage spares a node's other guests, but a power-off does not.
    fn guests_stopped(&self, turn: &Turn, volume: VolumeId, asker: &Name) -> Vec<GuestLoss> {
        let mut losses = Vec::new();
        for node in self.lost_holders(turn, volume) {
            let disks = match turn.capabilities().fence {
                true => vec![(volume, None)],
                false if self.may_power_off(turn, &node, Some(asker)) => self.disks_owned_on(turn, &node),
                false => Vec::new(),
            };
            for (id, disk) in disks.into_iter().filter_map(|id| Some((id, self.name_of_disk(turn, id)?))) {
                let guests = self.ownership(turn, id).owners.iter().filter(|guest| guest.node == node);
                losses.extend(guests.map(|guest| GuestLoss {
                    disk: disk.clone(),
                    guest: guest.clone(),
                    is_stopped: true,
                }));
            }
        }
        losses
    }
}

fn refusal(GuestLoss { disk, guest, is_stopped }: &GuestLoss) -> Refusal {
    let reason = match is_stopped {
        true => format!(
            "this would take {disk} from {guest}, because that node is lost; wait for the node, or make sure that it is off and run csnap node fence {} --fenced",
            guest.node
        ),
        false => {
            format!("{disk} belongs to {guest}; stop that guest, or run csnap snapshot rollback with --force")
        }
    };
    Refusal::new(RefusalKind::Busy, reason)
}

pub(crate) fn is_snapshot(request: &OperatorRequest) -> bool {
    use OperatorRequest as R;
    matches!(
        request,
        R::SnapshotCreate { .. } | R::SnapshotsCreate { .. } | R::Policy(PolicyRequest::CreateFrozen { .. })
    )
}
