//! What volumes and snapshots hold, put together from the medium by a server's state alone.

use csnap_proto::message::volume::{Extent, Place};
use csnap_proto::{ChunkRange, Epoch, VolumeId};
use csnap_server::arena::arena_path;
use csnap_server::copy::head_path;
use csnap_server::state::{RaisedRun, State, Volume};
use csnap_storage::sim::{SimDisk, SimStorage, executor};
use csnap_storage::{Access, Storage};

/// Of a volume as it is.
pub(super) fn current_content(disk: &SimDisk, state: &State, volume: &Volume) -> Result<Vec<u8>, String> {
    let head = file(disk, &head_path(volume.id))?;
    if !volume.is_layered() {
        return Ok(head);
    }
    let extents = state.head_map(volume.id, volume.chunk.covering(0, volume.size_bytes));
    content_of(disk, state, volume, &extents, volume.size_bytes)
}

/// Of a live snapshot.
pub(super) fn snapshot_content(
    disk: &SimDisk,
    state: &State,
    volume: VolumeId,
    epoch: Epoch,
) -> Result<Vec<u8>, String> {
    let found = state.volume(volume).zip(state.snapshot(volume, epoch));
    let (of, snapshot) = found.ok_or_else(|| format!("{volume}@{epoch} is gone"))?;
    let extents = state.locate(volume, epoch, of.chunk.covering(0, snapshot.size_bytes));
    content_of(disk, state, of, &extents, snapshot.size_bytes)
}

/// Every version in a head that counts as held space, has data on the medium.
pub(super) fn check_held_space(storage: &SimStorage, state: &State) -> Result<(), String> {
    for volume in state.volumes().filter(|volume| volume.is_layered() && storage.capabilities().holes) {
        let chunks = volume.chunk.covering(0, volume.size_bytes).chunks();
        let runs = chunks.map(|first| RaisedRun {
            volume: volume.id,
            epoch: Epoch::FIRST,
            range: ChunkRange { first, count: 1 },
        });
        for versions in runs.flat_map(|run| state.superseded_by([run].into_iter()).0) {
            let (path, chunk) = (versions.layer.path(), versions.chunks[0]);
            let next_data = async {
                let file = storage.open(&path, Access::Read).await?;
                storage.next_data(&file, volume.chunk.offset_of(chunk)).await
            };
            let is_hole = |data: Option<u64>| data.is_none_or(|data| volume.chunk.chunk_at(data) > chunk);
            if executor::run(next_data).is_ok_and(is_hole) {
                return Err(format!("{chunk:?} of {path} counts as held by a snapshot, but is a hole"));
            }
        }
    }
    Ok(())
}

fn file(disk: &SimDisk, path: &str) -> Result<Vec<u8>, String> {
    disk.peek(path).map(Vec::from).ok_or_else(|| format!("{path} is missing"))
}

fn content_of(
    disk: &SimDisk,
    state: &State,
    of: &Volume,
    extents: &[Extent],
    size_bytes: u64,
) -> Result<Vec<u8>, String> {
    let index = |bytes: u64| usize::try_from(bytes).expect("simulated volumes are small");
    let mut content: Vec<u8> = Vec::new();
    for extent in extents {
        let (from, len) =
            (index(of.chunk.offset_of(extent.range.first)), index(extent.range.count * of.chunk.bytes()));
        let (found, skip) = match extent.place {
            Place::Zero => (Vec::new(), 0),
            Place::Origin => (file(disk, &head_path(of.id))?, from),
            Place::Layer(layer) => (file(disk, &layer.path())?, from),
            Place::Base(base) => (snapshot_content(disk, state, base.volume, base.epoch)?, from),
            Place::Store(at) => {
                let arena = arena_path(at.term, at.arena);
                (
                    disk.peek_at(&arena, at.offset(), len)
                        .map(Vec::from)
                        .ok_or_else(|| format!("{arena} is missing"))?,
                    0,
                )
            }
        };
        content.extend(found.iter().skip(skip).take(len));
        content.resize(from + len, 0);
    }
    content.truncate(index(size_bytes));
    Ok(content)
}
