//! Finds the first writes that the last writers had answered, and that no server has recorded.

use std::collections::BTreeMap;
use std::ops::Range;

use csnap_proto::VolumeId;
use csnap_storage::replicated::shown_notes::{self, ShownNotes};
use csnap_storage::{Access, Storage, StorageError};

use crate::state::{State, Volume};

/// A replica has at most 262,144 notes.
const SHOWN_BYTES_MAX: usize = 32 << 20;

/// Adds those writes to the state. Returns the volumes whose notes cannot be read, each with the reason.
pub(super) async fn adopt<S: Storage>(storage: &S, state: &mut State) -> BTreeMap<VolumeId, String> {
    let shown = of_stopped_replica(storage).await;
    let is_written = |volume: &&Volume| volume.is_layered() && state.writer_of(volume.id).is_some();
    let (mut records, mut unread) = (Vec::new(), BTreeMap::new());
    for volume in state.volumes().filter(is_written) {
        let path = volume.current_layer().path();
        let notes = if storage.capabilities().keeps_notes() {
            of_file(storage, &path).await.map_err(|error| error.to_string())
        } else {
            shown.as_ref().map(|shown| shown.get(&path).cloned().unwrap_or_default()).map_err(String::clone)
        };
        match notes {
            Ok(notes) => records.extend(volume.adoption_of(&notes)),
            Err(why) => drop(unread.insert(volume.id, why)),
        }
    }
    // A record fails only where the map is damaged, which the copy reports.
    records.iter().for_each(|record| _ = state.apply(record));
    unread
}

async fn of_file<S: Storage>(storage: &S, path: &str) -> Result<Vec<Range<u64>>, StorageError> {
    match storage.open(path, Access::Read).await {
        Err(StorageError::NotFound { .. }) => Ok(Vec::new()),
        file => storage.notes(&file?).await,
    }
}

/// Empty for any other pool.
async fn of_stopped_replica<S: Storage>(storage: &S) -> Result<ShownNotes, String> {
    let read = async {
        let file = storage.open(shown_notes::PATH, Access::Read).await?;
        let len = usize::try_from(storage.stat_file(&file).await?.size_bytes).unwrap_or(usize::MAX);
        storage.read(&file, 0, len.min(SHOWN_BYTES_MAX)).await
    };
    match read.await {
        Ok(bytes) => shown_notes::decode(&bytes).ok_or_else(|| format!("{} is damaged", shown_notes::PATH)),
        Err(StorageError::NotFound { .. }) => Ok(ShownNotes::new()),
        Err(error) => Err(error.to_string()),
    }
}
