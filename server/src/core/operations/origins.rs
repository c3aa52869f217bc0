//! Volumes that adopt a file or device outside the pool: at their creation, or again after a restore.

use csnap_proto::limits::VOLUME_BYTES_MAX;
use csnap_proto::message::operate::{OperatorReply, Refusal, RefusalKind};
use csnap_proto::{Name, VolumeId};
use csnap_storage::Identity;

use super::{Awaited, Operations};
use crate::core::access::{Access, Act};
use crate::core::turn::{RequestKey, Turn};
use crate::core::{Adopt, Lower, Outcome, TakenOrigin, Task, TaskDone};
use crate::state::{Origin, Record};

impl Operations {
    /// The task that checks `path` as the origin of `volume`.
    pub(super) fn adoption(&self, turn: &Turn, volume: VolumeId, path: String) -> Task {
        let taken = turn.state().volumes().filter(|other| other.id != volume).filter_map(|other| {
            let Origin::Adopted { path, device, inode } = other.origin.clone() else { return None };
            Some(TakenOrigin { volume: other.name.clone(), path, identity: Identity { device, inode } })
        });
        let sizes = turn.state().snapshots(volume).map(|snapshot| snapshot.size_bytes);
        let size_bytes_min =
            sizes.chain(turn.state().volume(volume).map(|of| of.size_bytes)).max().unwrap_or(0);
        Task::Adopt(Adopt { volume, path, size_bytes_min, taken: taken.collect() })
    }

    /// Like [`adopted`], for a new volume. A `size_bytes` of 0 becomes the origin's size.
    pub(super) fn adopted_as_new(
        &self,
        turn: &Turn,
        volume: VolumeId,
        size_bytes: &mut u64,
        done: TaskDone,
    ) -> Outcome<Origin> {
        let (origin, found) = adopted(turn, volume, done)?;
        let reason = match *size_bytes {
            _ if !(1..=VOLUME_BYTES_MAX).contains(&found) => format!("the origin has {found} bytes"),
            wanted if wanted != 0 && wanted != found => {
                format!("the origin has {found} bytes, not {wanted}; omit --size")
            }
            _ => {
                *size_bytes = found;
                return Ok(origin);
            }
        };
        Err(Refusal::new(RefusalKind::Invalid, reason))
    }

    pub(super) fn on_readopt(&mut self, lower: &mut Lower, key: RequestKey, name: &Name, path: String) {
        let Lower { turn, access, .. } = lower;
        match turn.volume_id(name).and_then(|volume| check_readopt(turn, access, volume).map(|()| volume)) {
            Ok(volume) => {
                self.await_task(turn, Awaited::Readopt { key, volume }, self.adoption(turn, volume, path))
            }
            Err(refusal) => turn.answer(key, Err(refusal)),
        }
    }

    pub(super) fn finish_readopt(&self, lower: &mut Lower, volume: VolumeId, done: TaskDone) -> Outcome {
        let (origin, _) = adopted(&lower.turn, volume, done)?;
        check_readopt(&lower.turn, &lower.access, volume)?;
        lower.access.on_content_replaced(&mut lower.turn, volume);
        lower.turn.record(Record::VolumeReadopt { volume, origin });
        Ok(OperatorReply::Volume(self.volume_info(lower, volume)))
    }
}

/// The origin that the task accepted, and its size. Another volume may have adopted it meanwhile.
fn adopted(turn: &Turn, volume: VolumeId, done: TaskDone) -> Outcome<(Origin, u64)> {
    let (path, size_bytes, device, inode) = match done {
        TaskDone::Inspected { path, size_bytes, device, inode, .. } => (path, size_bytes, device, inode),
        TaskDone::Failed(refusal) => return Err(refusal),
        _ => return Err(Refusal::new(RefusalKind::Media, "the origin could not be inspected")),
    };
    // A device without an identity is compared by its path.
    let is_nameless = (device, inode) == (0, 0);
    let same = |origin: &Origin| match origin {
        Origin::Adopted { path: p, device: d, inode: i } => {
            (*d, *i) == (device, inode) && (!is_nameless || *p == path)
        }
        Origin::Pool => false,
    };
    if let Some(user) = turn.state().volumes().find(|other| other.id != volume && same(&other.origin)) {
        let reason = format!("{path} is already the origin of volume {}", user.name);
        return Err(Refusal::new(RefusalKind::Busy, reason));
    }
    Ok((Origin::Adopted { path, device, inode }, size_bytes))
}

fn check_readopt(turn: &Turn, access: &Access, volume: VolumeId) -> Outcome<()> {
    let gone = || Refusal::new(RefusalKind::NotFound, "the volume no longer exists");
    let of = turn.state().volume(volume).ok_or_else(gone)?;
    if of.origin == Origin::Pool {
        let reason = format!("{} has no adopted origin: its data lies in the pool", of.name);
        return Err(Refusal::new(RefusalKind::Invalid, reason));
    }
    match turn.state().sessions_of(volume).next() {
        Some(session) => Err(access.held_by(turn, of.name.as_str(), session)),
        None => access.check_owners(turn, (volume, None), Act::Replace),
    }
}
