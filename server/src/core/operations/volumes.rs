//! Creates, publishes and renames volumes, and sets the names, priorities and hashes of snapshots.

use csnap_proto::limits::VOLUME_BYTES_MAX;
use csnap_proto::message::label::KEY;
use csnap_proto::message::label::ObjectId;
use csnap_proto::message::operate::{ContentHash, OperatorReply, Refusal, RefusalKind, Source};
use csnap_proto::{ChunkSize, Epoch, Name, SessionId, Target, VolumeId};

use super::{Awaited, Operations};
use crate::core::turn::{RequestKey, Turn, check_not_reserved};
use crate::core::{Lower, Outcome, Task, TaskId};
use crate::state::{Origin, PolicyRecord, Record};

#[derive(Debug)]
pub(super) struct NewVolume {
    pub(super) id: VolumeId,
    name: Name,
    pub(super) size_bytes: u64,
    chunk: ChunkSize,
    importer: Option<SessionId>,
    layout: NewLayout,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum NewLayout {
    InPlace,
    Thin,
    Clone(VolumeId, Epoch),
}

impl Operations {
    pub(super) fn create_volume(
        &mut self,
        turn: &mut Turn,
        key: RequestKey,
        name: Name,
        size_bytes: u64,
        chunk: ChunkSize,
        source: Source,
    ) {
        let adopts = matches!(source, Source::Adopt { .. });
        let layout = match &source {
            Source::Empty | Source::Adopt { .. } | Source::Import => NewLayout::InPlace,
            Source::Thin | Source::ImportThin => NewLayout::Thin,
            Source::Clone { of } | Source::Scratch { of } => match turn.snapshot_id(of) {
                Ok((parent, epoch)) => NewLayout::Clone(parent, epoch),
                Err(refusal) => return turn.answer(key, Err(refusal)),
            },
        };
        let (size_bytes, chunk) = match layout {
            NewLayout::Clone(parent, epoch) => {
                let least = turn.state().snapshot(parent, epoch).map_or(0, |snapshot| snapshot.size_bytes);
                (size_bytes.max(least), turn.state().volume(parent).map_or(chunk, |parent| parent.chunk))
            }
            NewLayout::InPlace | NewLayout::Thin => (size_bytes, chunk),
        };
        if self.is_name_taken(turn, &name) {
            let reason = format!("volume {name} exists; choose another name, or delete it first");
            return turn.answer(key, Err(Refusal::new(RefusalKind::Exists, reason)));
        }
        if size_bytes > VOLUME_BYTES_MAX || (size_bytes == 0 && !adopts) {
            let reason =
                format!("the volume size must be between 1 and {VOLUME_BYTES_MAX} bytes, not {size_bytes}");
            return turn.answer(key, Err(Refusal::new(RefusalKind::Invalid, reason)));
        }
        let number = turn.state().pool().first_volume_number().checked_add(self.volumes_made);
        let Some(id) = number.and_then(|number| VolumeId::new(turn.term(), number)) else {
            return turn.answer(key, Err(Refusal::new(RefusalKind::Invalid, "this pool ran out of terms")));
        };
        self.volumes_made += 1;
        self.names.insert(name.clone());
        let is_hidden = matches!(source, Source::Import | Source::ImportThin | Source::Scratch { .. });
        let importer = is_hidden.then_some(key.session);
        let volume = NewVolume { id, name, size_bytes, chunk, importer, layout };
        match source {
            Source::Adopt { path } => {
                self.await_task(turn, Awaited::AdoptVolume { key, volume }, self.adoption(turn, id, path));
            }
            _ => {
                self.await_task(
                    turn,
                    Awaited::CreateVolume { key, volume },
                    Task::CreateHead { volume: id, size_bytes },
                );
            }
        }
    }

    pub(super) fn finish_create(
        &mut self,
        lower: &mut Lower,
        key: RequestKey,
        volume: NewVolume,
        origin: Outcome<Origin>,
    ) {
        assert!(self.names.remove(&volume.name), "a new volume holds its name");
        assert!(
            lower.turn.state().volume_by_name(&volume.name).is_none(),
            "nobody has taken a name that was held"
        );
        let origin = match origin {
            Ok(origin) => origin,
            Err(refusal) => return lower.turn.answer(key, Err(refusal)),
        };
        if let Err(refusal) = check_source(&lower.turn, &volume) {
            lower.turn.after_commit(lower.space.removal_of(&lower.turn, volume.id));
            return lower.turn.answer(key, Err(refusal));
        }
        // A writable view is temporary, so it must not change its parent's layout.
        if let (NewLayout::Clone(parent, epoch), None) = (volume.layout, volume.importer) {
            self.conversion_to_thin(lower, parent, epoch)
                .into_iter()
                .for_each(|record| lower.turn.record(record));
        }
        lower.turn.record(Record::VolumeCreate {
            id: volume.id,
            name: volume.name,
            size_bytes: volume.size_bytes,
            chunk: volume.chunk,
            origin,
            created: lower.turn.wall(),
            importer: volume.importer,
        });
        let thin = match volume.layout {
            NewLayout::InPlace => None,
            NewLayout::Thin => Some((Epoch::FIRST.next(), None)),
            NewLayout::Clone(parent, epoch) => Some((Epoch::FIRST, Some((parent, epoch)))),
        };
        if let Some((from, parent)) = thin {
            lower.turn.record(Record::VolumeThin { volume: volume.id, from, parent });
        }
        if let NewLayout::Clone(parent, _) = volume.layout {
            let inherited = lower.turn.state().policies().key_of(parent).map(str::to_owned);
            match inherited {
                Some(inherited) => self.labels.entry(key).or_default().insert(KEY.to_owned(), inherited),
                None => self.labels.get_mut(&key).and_then(|labels| labels.remove(KEY)),
            };
        }
        self.label_created(&mut lower.turn, key, (volume.id, None));
        let info = self.volume_info(lower, volume.id);
        lower.turn.answer(key, Ok(OperatorReply::Volume(info)));
    }

    pub(super) fn publish_volume(&self, turn: &mut Turn, name: &Name) -> Outcome {
        let volume = turn.volume_id(name)?;
        if turn.state().volume(volume).is_none_or(|v| v.importer.is_none()) {
            return Err(Refusal::new(RefusalKind::Invalid, format!("{name} is not being imported")));
        }
        turn.record(Record::VolumePublish { volume });
        Ok(OperatorReply::Done)
    }

    /// Returns the volume if it may be renamed now.
    pub(crate) fn check_rename(&self, lower: &Lower, from: &Name, to: &Name) -> Outcome<VolumeId> {
        let Lower { turn, access, .. } = lower;
        let volume = turn.volume_id(from)?;
        if self.is_name_taken(turn, to) {
            return Err(Refusal::new(
                RefusalKind::Exists,
                format!("volume {to} exists; choose another name"),
            ));
        }
        turn.check_not_deleted(volume)?;
        if let Some(restoring) = turn.state().volume(volume).filter(|v| v.restoring.is_some()) {
            return Err(turn.restoring(restoring));
        }
        access.check_free(turn, volume)?;
        if self.creates.will_block_or_open(volume) {
            let reason = format!("another operation on {from} is starting; try again");
            return Err(Refusal::new(RefusalKind::Busy, reason));
        }
        Ok(volume)
    }

    pub(crate) fn rename_snapshot(&self, turn: &mut Turn, target: &Target, to: Name) -> Outcome<()> {
        let (volume, epoch) = turn.snapshot_id(target)?;
        turn.check_not_trashed(volume)?;
        check_not_reserved(&to)?;
        if turn.state().snapshot_by_name(volume, &to).is_some() {
            let reason = format!("{}@{to} exists; choose another name", target.volume);
            return Err(Refusal::new(RefusalKind::Exists, reason));
        }
        if let Some(restoring) = self.refuse_restored_from(turn, volume, epoch) {
            return Err(restoring);
        }
        if turn.state().is_doomed(volume, epoch) {
            return Err(turn.goes_with_clones(target, volume, epoch));
        }
        turn.record(Record::SnapshotRename { volume, epoch, name: to });
        Ok(())
    }

    pub(super) fn snapshot_priority(
        &self,
        turn: &mut Turn,
        target: &Target,
        priority: Option<i8>,
    ) -> Outcome {
        let (volume, epoch) = turn.snapshot_id(target)?;
        let Some(priority) = priority else {
            return Ok(OperatorReply::Priority(turn.state().priority(volume, epoch)));
        };
        turn.record(Record::SnapshotPriority { volume, epoch, priority });
        Ok(OperatorReply::Done)
    }

    pub(super) fn snapshot_hash(
        &self,
        turn: &mut Turn,
        volume: VolumeId,
        epoch: Epoch,
        read: Option<ContentHash>,
    ) -> Outcome {
        if turn.state().snapshot(volume, epoch).is_none() {
            return Err(Refusal::new(RefusalKind::NotFound, "the snapshot no longer exists"));
        }
        let known = turn.state().hash_of(volume, epoch);
        if let Some(hash) = read.filter(|_| known.is_none()) {
            turn.record(Record::SnapshotHash { volume, epoch, hash });
        }
        Ok(OperatorReply::Hash(known.or(read)))
    }

    /// The record that converts an in-place volume to thin for its first clone, if it is detached and unchanged since the
    /// snapshot. Its clones then read it without messages.
    fn conversion_to_thin(&self, lower: &Lower, volume: VolumeId, snapshot: Epoch) -> Option<Record> {
        let of = lower.turn.state().volume(volume)?;
        let is_idle = lower.turn.state().writer_of(volume).is_none()
            && of.restoring.is_none()
            && !lower.data.has_pending_grants(volume)
            && !self.creates.will_block_or_open(volume);
        let converts = is_idle
            && of.origin == Origin::Pool
            && of.layers_from().is_none()
            && of.is_unchanged_since(snapshot);
        converts.then_some(Record::VolumeThin { volume, from: of.epoch, parent: None })
    }

    /// Gives a volume or snapshot that was just recorded the labels of its request.
    pub(super) fn label_created(&self, turn: &mut Turn, key: RequestKey, id: ObjectId) {
        if let Some(labels) = self.labels.get(&key) {
            turn.record(Record::Policy(PolicyRecord::Labelled(id, labels.clone())));
        }
    }

    pub(crate) fn rehearse_new_volume(&self, lower: &Lower, task: TaskId) {
        if let Some(Awaited::CreateVolume { volume, .. }) = self.tasks.get(&task)
            && let NewLayout::Clone(parent, epoch) = volume.layout
        {
            lower.turn.state().rehearse(self.conversion_to_thin(lower, parent, epoch).as_slice());
        }
    }
}

/// Refuses if the new volume's parent or importer has gone while its file was created.
fn check_source(turn: &Turn, volume: &NewVolume) -> Outcome<()> {
    if volume.importer.is_some_and(|session| turn.state().session(session).is_none()) {
        return Err(Refusal::new(
            RefusalKind::Denied,
            format!("the session that was importing {} has ended", volume.name),
        ));
    }
    if let NewLayout::Clone(parent, epoch) = volume.layout
        && turn.state().snapshot(parent, epoch).is_none()
    {
        let reason = format!("cannot create clone {}: the snapshot no longer exists", volume.name);
        return Err(Refusal::new(RefusalKind::NotFound, reason));
    }
    Ok(())
}
