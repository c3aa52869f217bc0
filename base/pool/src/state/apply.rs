//! How each record changes the state.
//!
//! A record is checked against the state before, and while, it is applied; after an error the state is of no use any
//! more, for half of the record may have been applied.

use std::sync::Arc;

use csnap_proto::ids::{Epoch, FreeBatchId, Name, Term, VolumeId};
use csnap_proto::units::StoreExtent;

use super::lineage::Lineage;
use super::map::ChunkMap;
use super::record::{Attached, Kept, Origin, Record, SupersededRun};
use super::session::Session;
use super::stretches::Stretches;
use super::volume::{Snapshot, Volume};
use super::{Corrupt, State};

impl State {
    /// Applies one record of the journal. An error says that the record does not fit the state: the journal is
    /// damaged, or there is a bug. The state must not be used after one.
    pub fn apply(&mut self, record: &Record) -> Result<(), Corrupt> {
        record.check()?;
        self.change(record).map_err(|corrupt| {
            let name = |id: VolumeId| {
                self.volumes.get(&id).map_or_else(|| id.file_name(), |volume| volume.name.to_string())
            };
            let of = record.volume().map(|id| format!(" of volume {}", name(id))).unwrap_or_default();
            corrupt.within(format_args!("{} record{of}", record.name()))
        })?;
        self.update_policies_after(record);
        if let Some(volume) = record.volume() {
            self.note_pending(volume);
        }
        Ok(())
    }

    pub(super) fn change(&mut self, record: &Record) -> Result<(), Corrupt> {
        match record {
            Record::PoolInit { pool } if *pool == self.pool => Ok(()),
            Record::PoolInit { .. } => Err(Corrupt::new("the journal belongs to another pool")),
            Record::TermBegin { term, node } => self.space.begin_term(*term, node.clone()),
            Record::TermDead { term } => self.space.end_term(*term),
            Record::VolumeCreate { .. }
            | Record::VolumePublish { .. }
            | Record::VolumeRename { .. }
            | Record::VolumeResize { .. }
            | Record::VolumeRestore { .. }
            | Record::VolumeReadopt { .. }
            | Record::VolumeDelete { .. }
            | Record::HeadRemoved { .. } => self.apply_volume(record),
            Record::SnapshotCreate { volume, epoch, name, size_bytes, created, token } => {
                let name = name.clone();
                let (epoch, size_bytes, created, token) = (*epoch, *size_bytes, *created, *token);
                self.volume_mut(*volume)?.create_snapshot(Snapshot {
                    epoch,
                    name,
                    size_bytes,
                    created,
                    token,
                })
            }
            Record::SnapshotRename { volume, epoch, name } => {
                self.volume_mut(*volume)?.rename_snapshot(*epoch, name)
            }
            Record::SnapshotDelete { volume, epoch } if self.is_needed(*volume, *epoch) => {
                Err(Corrupt::new("a clone or a rollback still depends on the deleted snapshot"))
            }
            Record::SnapshotDelete { volume, epoch } => self.volume_mut(*volume)?.delete_snapshot(*epoch),
            Record::SnapshotPriority { volume, epoch, priority } => {
                self.volume_mut(*volume)?.set_priority(*epoch, *priority)
            }
            Record::SnapshotHash { volume, epoch, hash } => self.volume_mut(*volume)?.set_hash(*epoch, *hash),
            Record::SnapshotDoom { volume, epoch, name } => self.apply_snapshot_doom(*volume, *epoch, name),
            Record::VolumeDoom { volume, name } => self.apply_volume_doom(*volume, name),
            Record::VolumeRollback { volume, to } => {
                let writer = self.writer_of(*volume).map(|writer| writer.id);
                self.volume_mut(*volume)?.roll_back(*to, writer)
            }
            Record::Recounted { volume, next } => self.any_volume_mut(*volume)?.recounted(*next),
            Record::Superseded { volume, birth, runs } => self.apply_superseded(*volume, *birth, runs),
            Record::Reaped { volume, snapshot, dead, next, batch } => {
                self.apply_reaped(*volume, *snapshot, dead, *next, *batch)
            }
            Record::SnapshotReaped { volume, snapshot } => self.apply_snapshot_reaped(*volume, *snapshot),
            Record::ArenaReserve { extent } => self.space.back(*extent),
            Record::ArenaSummed { .. } => Ok(()),
            Record::ArenaRemoved { term, arena } => self.space.remove((*term, *arena)),
            Record::Moved { volume, moves } => self.apply_moved(*volume, moves),
            Record::Punched { extents } => self.space.punched(extents),
            Record::FreeBatchSealed { batch } => self.apply_sealed(*batch),
            Record::BatchReusable { batch } => self.space.release(*batch),
            Record::VolumeThin { volume, from, parent } => self.apply_thin(*volume, *from, *parent),
            Record::Raised { volume, birth, ranges } => self.apply_raised(*volume, *birth, ranges),
            Record::HolesFound { volume, birth, ranges } => self.apply_holes(*volume, *birth, ranges),
            Record::LayerPunched { layer, ranges } => self.apply_punched(*layer, ranges),
            Record::LayerRemoved { layer } => self.apply_layer_removed(*layer),
            Record::LayerSummed { layer } => self.apply_summed(*layer),
            Record::MergeBegun(merge) => self.volume_mut(merge.target.volume)?.begin_merge(merge),
            Record::MergeSwitched(merge) => self.volume_mut(merge.target.volume)?.switch_merge(merge),
            Record::MergeRecalled { volume } => self.volume_mut(*volume)?.end_recall(),
            Record::VolumeFlattened { volume } => self.apply_flattened(*volume),
            Record::InheritanceTaken { volume, ranges, next } => {
                self.any_volume_mut(*volume)?.take_inheritance(ranges, *next)
            }
            Record::Policy(record) => self.apply_policy(record),
            Record::FreesConfirmed { .. }
            | Record::SessionInherited { .. }
            | Record::SessionOpen { .. }
            | Record::SessionEnd { .. }
            | Record::Result { .. } => self.apply_session(record),
        }
    }

    fn apply_volume(&mut self, record: &Record) -> Result<(), Corrupt> {
        match record {
            Record::VolumeCreate { id, name, size_bytes, chunk, origin, created, importer } => {
                let volume = Volume {
                    id: *id,
                    name: name.clone(),
                    size_bytes: *size_bytes,
                    chunk: *chunk,
                    origin: origin.clone(),
                    created: *created,
                    epoch: Epoch::FIRST,
                    importer: *importer,
                    restoring: None,
                    deleted: false,
                    doomed: false,
                    snapshots: Arc::default(),
                    dying: Arc::default(),
                    reaping: None,
                    map: ChunkMap::default(),
                    stretches: Stretches::default(),
                    layers: None,
                    lineage: Lineage::default(),
                };
                if VolumeId::new(self.space.term, 0).is_none_or(|first| first.0 >> 32 != id.0 >> 32) {
                    return Err(Corrupt::new("the new volume's id was not issued by the current term"));
                }
                self.add_volume(volume)
            }
            Record::VolumePublish { volume } => {
                let importer = self.volume_mut(*volume)?.importer.take();
                importer.map(drop).ok_or_else(|| Corrupt::new("the volume is not being imported"))
            }
            Record::VolumeRename { volume, name } => self.rename_volume(*volume, name),
            Record::VolumeResize { volume, size_bytes } => {
                self.volume_mut(*volume)?.size_bytes = *size_bytes;
                Ok(())
            }
            Record::VolumeRestore { volume, restoring } => self.volume_mut(*volume)?.restore(*restoring),
            Record::VolumeReadopt { volume, origin } => {
                let before = std::mem::replace(&mut self.volume_mut(*volume)?.origin, origin.clone());
                let is_adopted = before != Origin::Pool && *origin != Origin::Pool;
                if is_adopted { Ok(()) } else { Err(Corrupt::new("the volume has no adopted origin")) }
            }
            Record::VolumeDelete { volume } => {
                if self.writer_of(*volume).is_some() || self.youngest_live_snapshot(*volume).is_some() {
                    return Err(Corrupt::new("the deleted volume is still attached, or has snapshots"));
                }
                let deleted = self.volume_mut(*volume)?;
                deleted.deleted = true;
                let name = deleted.name.clone();
                self.names.remove(&name);
                Ok(())
            }
            Record::HeadRemoved { volume } => {
                let spent = self.volumes.get(volume).is_some_and(Volume::is_spent);
                let removed = spent.then(|| self.volumes.remove(volume)).flatten();
                let removed = removed.ok_or_else(|| {
                    Corrupt::new("the volume whose files were removed is not deleted, or is still needed")
                })?;
                if let Some((parent, epoch)) = removed.parent() {
                    self.clones.remove(&(parent, epoch, removed.id));
                }
                Ok(())
            }
            _ => unreachable!("the caller sends volumes' records"),
        }
    }

    pub(super) fn add_volume(&mut self, mut volume: Volume) -> Result<(), Corrupt> {
        let named = !volume.deleted;
        if self.volumes.contains_key(&volume.id) || (named && self.names.contains_key(&volume.name)) {
            return Err(Corrupt::new(format!("volume {} exists", volume.name)));
        }
        if named {
            self.names.insert(volume.name.clone(), volume.id);
        }
        self.clones.extend(volume.parent().map(|(parent, epoch)| (parent, epoch, volume.id)));
        volume.maps_mut().into_iter().for_each(|map| map.count_in(&self.paging));
        let id = volume.id;
        self.volumes.insert(id, volume);
        self.note_pending(id);
        self.share_open_bytes(id);
        Ok(())
    }

    /// Volumes have equal shares of what stays open. Of the others it is told to a new one, and to all when there are twice as many.
    fn share_open_bytes(&mut self, new: VolumeId) {
        let volumes = self.volumes.len();
        let each = self.paging.memory.open_bytes() / volumes.next_power_of_two();
        if volumes.is_power_of_two() {
            self.volumes.values_mut().for_each(|volume| volume.keep_open(each));
        } else if let Some(volume) = self.volumes.get_mut(&new) {
            volume.keep_open(each);
        }
    }

    pub(super) fn rename_volume(&mut self, id: VolumeId, name: &Name) -> Result<(), Corrupt> {
        if self.names.get(name).is_some_and(|other| *other != id) {
            return Err(Corrupt::new(format!("volume {name} exists")));
        }
        let old = std::mem::replace(&mut self.volume_mut(id)?.name, name.clone());
        self.names.remove(&old);
        self.names.insert(name.clone(), id);
        Ok(())
    }

    /// A volume that is not deleted.
    pub(super) fn volume_mut(&mut self, id: VolumeId) -> Result<&mut Volume, Corrupt> {
        self.any_volume_mut(id)
            .and_then(|volume| if volume.deleted { Err(no_volume(id)) } else { Ok(volume) })
    }

    /// A volume, deleted or not.
    pub(super) fn any_volume_mut(&mut self, id: VolumeId) -> Result<&mut Volume, Corrupt> {
        self.volumes.get_mut(&id).ok_or_else(|| no_volume(id))
    }

    fn apply_superseded(
        &mut self,
        id: VolumeId,
        birth: Epoch,
        runs: &[SupersededRun],
    ) -> Result<(), Corrupt> {
        let Self { volumes, space, .. } = self;
        let volume = volumes.get_mut(&id).filter(|volume| !volume.deleted).ok_or_else(|| no_volume(id))?;
        if birth != volume.epoch || volume.is_layered() {
            return Err(Corrupt::new("the copy-out is not of the current epoch, or the volume is thin"));
        }
        let blocks = volume.chunk.blocks();
        for run in runs {
            volume.check_range(run.range)?;
            if volume.snapshots.youngest().is_none_or(|youngest| run.old_birth > youngest) {
                return Err(Corrupt::new("no snapshot needs the copied-out data"));
            }
            match run.place {
                Kept::Store(at) => {
                    let total = run.range.count.saturating_mul(blocks.into());
                    let blocks = u32::try_from(total)
                        .map_err(|_| Corrupt::new("the copied-out run is larger than an arena"))?;
                    space.take(StoreExtent { at, blocks })?;
                }
                Kept::Zero => {}
                Kept::Layer | Kept::Hole | Kept::Inherited => {
                    return Err(Corrupt::new("the copy-out's destination is a layer, not an arena"));
                }
            }
            for (chunk, index) in run.range.chunks().zip(0u32..) {
                if volume.map.head_birth(chunk) != run.old_birth {
                    return Err(Corrupt::new(format!(
                        "chunk {chunk:?} was not last written in epoch {}",
                        run.old_birth
                    )));
                }
                let kept = match run.place {
                    Kept::Store(at) => Kept::Store(at.plus(index * blocks)),
                    other => other,
                };
                volume.map.supersede(chunk, birth, kept);
            }
            if run.place != Kept::Zero {
                volume.count_stored(run.range, run.old_birth, birth);
            }
        }
        Ok(())
    }

    fn apply_sealed(&mut self, batch: FreeBatchId) -> Result<(), Corrupt> {
        let Self { sessions, space, .. } = self;
        space.frees.seal(batch, |volume| sessions.all_readers(volume).map(|session| session.id).collect())
    }

    fn apply_session(&mut self, record: &Record) -> Result<(), Corrupt> {
        match record {
            Record::SessionOpen { session, secret, instance, node, pid, attached, opened } => {
                let (id, secret, instance, pid) = (*session, *secret, *instance, *pid);
                let (attached, opened, node) = (*attached, *opened, node.clone());
                let exists = match attached {
                    Attached::Writer(volume) | Attached::Multi(volume) | Attached::Lender(volume) => {
                        self.volume(volume).is_some()
                    }
                    Attached::Snapshot(volume, epoch) | Attached::LockingSnapshot(volume, epoch) => {
                        self.snapshot(volume, epoch).is_some()
                    }
                    Attached::Operator => true,
                };
                if !exists {
                    return Err(Corrupt::new("the session's volume or snapshot does not exist"));
                }
                let (confirmed, results) = Default::default();
                let session =
                    Session { id, secret, instance, node, pid, attached, opened, confirmed, results };
                self.sessions.open(session)
            }
            Record::SessionInherited { session, instance, pid } => {
                let session = self.sessions.get_mut(*session)?;
                if !session.attached.may_be_inherited() {
                    return Err(Corrupt::new("a session that does I/O cannot be passed to another process"));
                }
                (session.instance, session.pid) = (*instance, *pid);
                Ok(())
            }
            Record::SessionEnd { session } => {
                self.sessions.end(*session)?;
                self.space.frees.confirm(*session, None);
                Ok(())
            }
            Record::FreesConfirmed { session, upto } => {
                let confirmed = &mut self.sessions.get_mut(*session)?.confirmed;
                if *upto >= self.space.frees.open.id || *upto < *confirmed {
                    return Err(Corrupt::new(
                        "the session confirms a batch of freed space that is still open, or older than its last",
                    ));
                }
                *confirmed = *upto;
                self.space.frees.confirm(*session, Some(*upto));
                Ok(())
            }
            Record::Result { session, sequence, lowest_unanswered, result } => {
                self.sessions.store(*session, *sequence, *lowest_unanswered, result)
            }
            _ => unreachable!("the caller sends sessions' records"),
        }
    }

    /// Loading: terms that are not known dead, and their nodes.
    pub(super) fn load_servers(&mut self, servers: Vec<(Term, Name)>) -> Result<(), Corrupt> {
        for (term, node) in servers {
            let began = term > Term(0) && term <= self.space.term;
            if !began || self.space.alive.insert(term, node).is_some() {
                return Err(Corrupt::new("the term's number is not valid"));
            }
        }
        Ok(())
    }
}

fn no_volume(id: VolumeId) -> Corrupt {
    Corrupt::new(format!("volume {id} does not exist"))
}
