//! Touches the pages of the map that a request will need, so that the request can wait for them before it has any effect.

use csnap_proto::message::operate::OperatorRequest;
use csnap_proto::message::policy::PolicyRequest;
use csnap_proto::{Name, Target};

use super::Operations;
use crate::core::Lower;
use crate::state::Record;

impl Operations {
    pub(crate) fn rehearse_request(&self, lower: &Lower, request: &OperatorRequest) {
        let Lower { turn, data, .. } = lower;
        use OperatorRequest as R;
        // A request that is sent again is answered with the snapshot that it made.
        let describe = |target: &Target| {
            drop(turn.any_snapshot_id(target).map(|(volume, epoch)| turn.state().own_bytes(volume, epoch)))
        };
        let kept_by = |name: &Name| {
            turn.state().volume_by_name(name).and_then(|volume| Some((volume.id, volume.restoring?.kept)))
        };
        match request {
            R::SnapshotCreate { target, .. }
            | R::VolumeReceived { target, .. }
            | R::VolumeReceivedAt { target, .. } => describe(target),
            R::SnapshotsCreate { targets, .. } | R::Policy(PolicyRequest::CreateFrozen { targets, .. }) => {
                targets.iter().for_each(describe)
            }
            R::VolumeRollback { target, keep, .. } | R::VolumeRestore { target, keep, .. } => {
                describe(&Target { volume: target.volume.clone(), snapshot: Some(keep.clone()) });
                let _ = kept_by(&target.volume).map(|(volume, epoch)| turn.state().own_bytes(volume, epoch));
            }
            R::VolumeRestored { name, forget: true } => {
                if let Some((volume, epoch)) = kept_by(name) {
                    turn.state().rehearse(&[
                        Record::VolumeRestore { volume, restoring: None },
                        Record::SnapshotDelete { volume, epoch },
                    ]);
                }
            }
            R::Policy(PolicyRequest::CreateLabelled(creation, _)) => {
                self.rehearse_request(lower, &creation.clone().into_plain())
            }
            R::VolumeDelete { name } | R::Policy(PolicyRequest::DeleteKeepingSnapshots(name)) => {
                drop(turn.volume_id(name).map(|volume| turn.state().store_bytes(volume)))
            }
            R::SnapshotDelete { target, .. } => self.rehearse_deletes(turn, std::slice::from_ref(target)),
            R::SnapshotsDelete { targets, .. } => self.rehearse_deletes(turn, targets),
            R::Policy(PolicyRequest::Undelete { volume, .. }) => {
                let _ = turn.state().volume(*volume).map(|of| turn.state().store_bytes(of.id));
            }
            R::Staging(request) => self.rehearse_staging(turn, request),

            R::Redo { volume, epoch, raised, .. } => data.rehearse_copy_up(turn, *volume, *epoch, raised),
            request => drop(self.query(lower, request)),
        }
    }
}
