//! Volumes that adopt a file or device outside the pool: at their creation, or again after a restore.

use csnap_proto::limits::VOLUME_BYTES_MAX;
use csnap_proto::message::operate::{OperatorReply, Refusal, RefusalKind};
use csnap_proto::{Feature, Name, VolumeId};
use csnap_storage::Identity;

use super::operate::{Purpose, RequestKey};
use super::owners::Act;
use super::{Adopt, ServerCore, TakenOrigin, Task, TaskDone};
use crate::state::{Origin, Record};

impl ServerCore {
    /// The task that checks `path` as the origin of `volume`.
    pub(super) fn adoption(&self, volume: VolumeId, path: String) -> Task {
        let taken = self.state.volumes().filter(|other| other.id != volume).filter_map(|other| {
            let Origin::Adopted { path, device, inode } = other.origin.clone() else { return None };
            Some(TakenOrigin { volume: other.name.clone(), path, identity: Identity { device, inode } })
        });
        let sizes = self.state.snapshots(volume).map(|snapshot| snapshot.size_bytes);
        let size_bytes_min =
            sizes.chain(self.state.volume(volume).map(|of| of.size_bytes)).max().unwrap_or(0);
        Task::Adopt(Adopt { volume, path, size_bytes_min, taken: taken.collect() })
    }

    /// The origin that the task found fit, and its size. Another volume may have adopted it meanwhile.
    fn adopted(&self, volume: VolumeId, done: TaskDone) -> Result<(Origin, u64), Refusal> {
        let (path, size_bytes, device, inode) = match done {
            TaskDone::Inspected { path, size_bytes, device, inode, .. } => (path, size_bytes, device, inode),
            TaskDone::Failed(refusal) => return Err(refusal),
            _ => return Err(Refusal::new(RefusalKind::Media, "the origin could not be inspected")),
        };
        // A device that does not say who it is goes by its path.
        let is_nameless = (device, inode) == (0, 0);
        let same = |origin: &Origin| match origin {
            Origin::Adopted { path: p, device: d, inode: i } => {
                (*d, *i) == (device, inode) && (!is_nameless || *p == path)
            }
            Origin::Pool => false,
        };
        if let Some(user) = self.state.volumes().find(|other| other.id != volume && same(&other.origin)) {
            let reason = format!("{path} is already the origin of volume {}", user.name);
            return Err(Refusal::new(RefusalKind::Busy, reason));
        }
        Ok((Origin::Adopted { path, device, inode }, size_bytes))
    }

    /// The same for a new volume. A `size_bytes` of 0 becomes the origin's size.
    pub(super) fn adopted_as_new(
        &self,
        volume: VolumeId,
        size_bytes: &mut u64,
        done: TaskDone,
    ) -> Result<Origin, Refusal> {
        let (origin, found) = self.adopted(volume, done)?;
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

    pub(super) fn on_readopt(&mut self, key: RequestKey, name: &Name, path: String) {
        match self.volume_id(name).and_then(|volume| self.check_readopt(volume).map(|()| volume)) {
            Ok(volume) => self.start_task(Purpose::Readopt { key, volume }, self.adoption(volume, path)),
            Err(refusal) => self.answer(key, Err(refusal)),
        }
    }

    pub(super) fn finish_readopt(
        &mut self,
        volume: VolumeId,
        done: TaskDone,
    ) -> Result<OperatorReply, Refusal> {
        let (origin, _) = self.adopted(volume, done)?;
        self.check_readopt(volume)?;
        self.on_content_replaced(volume);
        self.record(Record::VolumeReadopt { volume, origin });
        Ok(OperatorReply::Volume(self.volume_info(volume)))
    }

    fn check_readopt(&self, volume: VolumeId) -> Result<(), Refusal> {
        self.require(Feature::Readopt)?;
        let gone = || Refusal::new(RefusalKind::NotFound, "the volume no longer exists");
        let of = self.state.volume(volume).ok_or_else(gone)?;
        if of.origin == Origin::Pool {
            let reason = format!("{} has no adopted origin: its data lies in the pool", of.name);
            return Err(Refusal::new(RefusalKind::Invalid, reason));
        }
        match self.state.sessions_of(volume).next() {
            Some(session) => Err(self.held_by(of.name.as_str(), session)),
            None => self.check_owners((volume, None), Act::Replace),
        }
    }
}
