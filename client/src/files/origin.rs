//! Whether an adopted origin may be used: it is the file that was adopted, and this is the copy of the pool that adopted it.

use csnap_proto::adoption::{self, Adoption};
use csnap_proto::limits::PATH_BYTES_MAX;
use csnap_proto::message::volume::Geometry;
use csnap_storage::{Access, Identity, Storage, StorageError};

use crate::core::IoFailure;

pub(super) async fn check<S: Storage>(
    storage: &S,
    geometry: &Geometry,
    (file, path): (&S::File, &str),
    adopted: Identity,
) -> Result<(), IoFailure> {
    let name = &geometry.target.volume;
    if !storage.stat_file(file).await?.identity.is_still(adopted) {
        return Err(IoFailure::Media(format!(
            "{path} is not the origin that was adopted; put the original back, or if this is a restored copy, run csnap volume readopt {name}"
        )));
    }
    if is_of_another_pool(storage, &adoption::path(geometry.volume)).await? {
        return Err(IoFailure::Media(format!(
            "{path} was adopted by another copy of this pool, whose snapshots a write would change; see csnap volume readopt {name}"
        )));
    }
    Ok(())
}

async fn is_of_another_pool<S: Storage>(storage: &S, adoption: &str) -> Result<bool, StorageError> {
    let file = match storage.open(adoption, Access::Read).await {
        Err(StorageError::NotFound { .. }) => return Ok(false),
        file => file?,
    };
    let inode = storage.stat_file(&file).await?.identity.inode;
    let content = storage.read(&file, 0, 2 * PATH_BYTES_MAX).await?;
    Ok(Adoption::decode(&content).is_none_or(|adoption| adoption.inode != inode))
}
