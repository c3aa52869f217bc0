//! Adopted origins: whether a file may become one, and the [adoption file](csnap_proto::adoption) that ties it to this copy of the pool.

use csnap_proto::adoption::{self, Adoption};
use csnap_proto::limits::PATH_BYTES_MAX;
use csnap_proto::message::operate::{Refusal, RefusalKind};
use csnap_proto::{Term, VolumeId};
use csnap_storage::{Access, BLOCK_BYTES, Identity, Result, Storage, StorageError};

use crate::core::{Adopt, TaskDone};
use crate::sidefile::{self, Draft};
use crate::term::names;

/// What a volume's adoption file says about this copy of the pool.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Owner {
    /// This copy may use the origin.
    ThisPool,
    /// The file was written in another copy, which lay at this path.
    Other(String),
    /// There is no file, or it is damaged.
    Unknown,
}

/// Reads a volume's adoption file.
///
/// # Errors
/// When the storage fails.
pub async fn owner<S: Storage>(storage: &S, volume: VolumeId) -> Result<Owner> {
    let path = adoption::path(volume);
    let content = sidefile::read(storage, &path, PATH_BYTES_MAX + 2 * BLOCK_BYTES).await?;
    let Some(adoption) = content.as_deref().and_then(Adoption::decode) else { return Ok(Owner::Unknown) };
    let is_ours = storage.stat(&path).await?.identity.inode == adoption.inode;
    Ok(if is_ours { Owner::ThisPool } else { Owner::Other(adoption.pool) })
}

/// Makes clients refuse a volume's origin until it is adopted again. The file is overwritten in place, so it keeps its owner.
///
/// # Errors
/// When the storage fails.
pub async fn disown<S: Storage>(storage: &S, volume: VolumeId) -> Result<()> {
    let file = storage.open(&adoption::path(volume), Access::ReadWrite).await?;
    let mut content = Adoption { inode: 0, pool: String::new() }.encode();
    content.resize(BLOCK_BYTES, b'\n');
    storage.write_and_sync(&file, 0, content.into()).await
}

/// Writes a volume's adoption file. `pool` is the pool's path on this node.
pub(crate) async fn own<S: Storage>(storage: &S, term: Term, volume: VolumeId, pool: &str) -> Result<()> {
    let (directory, path) =
        (sidefile::directory(storage, adoption::DIRECTORY).await?, adoption::path(volume));
    let draft = Draft::begin(storage, &path, term).await?;
    let adoption = Adoption { inode: draft.inode().await?, pool: pool.to_owned() };
    let mut content = adoption.encode();
    content.resize(content.len().next_multiple_of(BLOCK_BYTES), b'\n');
    draft.replace([content, last_block(term)].concat()).await?;
    storage.sync_dir(&directory).await
}

/// Changes a volume's adoption file without changing its inode or its owner.
#[cfg(feature = "shell")]
pub(crate) async fn touch<S: Storage>(storage: &S, term: Term, volume: VolumeId) -> Result<()> {
    let file = storage.open(&adoption::path(volume), Access::ReadWrite).await?;
    let (size_bytes, block) = (storage.stat_file(&file).await?.size_bytes, BLOCK_BYTES as u64);
    storage.write_and_sync(&file, size_bytes.saturating_sub(block).max(block), last_block(term).into()).await
}

fn last_block(term: Term) -> Vec<u8> {
    let mut block = format!("term {term}").into_bytes();
    block.resize(BLOCK_BYTES, b'\n');
    block
}

/// Checks an origin and, if it is fit, ties it to this copy of the pool.
pub(crate) async fn adopt<S: Storage>(storage: &S, term: Term, adopt: Adopt, pool: &str) -> Result<TaskDone> {
    let Adopt { volume, path, size_bytes_min, taken } = adopt;
    let refuse = |kind, reason| Ok(TaskDone::Failed(Refusal::new(kind, reason)));
    let inspected = inspect(storage, path.clone()).await?;
    let TaskDone::Inspected { size_bytes, device, inode, in_pool, .. } = inspected else {
        return Ok(inspected);
    };
    if in_pool {
        return refuse(
            RefusalKind::Invalid,
            format!("{path} is inside the pool; an origin must be outside it"),
        );
    }
    if size_bytes < size_bytes_min {
        let reason = format!(
            "{path} has {size_bytes} bytes, but the volume or one of its snapshots has {size_bytes_min}"
        );
        return refuse(RefusalKind::Invalid, reason);
    }
    let identity = Identity { device, inode };
    for other in taken {
        // The device number of a file differs between hosts and boots, so both files are looked at here and now.
        let may_be_same = inode != 0 && inode == other.identity.inode;
        let is_same = other.path == path
            || (inode == 0 && device != 0 && identity == other.identity)
            || (may_be_same && identity_now(storage, &other.path).await == Some(identity));
        if is_same {
            return refuse(
                RefusalKind::Busy,
                format!("{path} is already the origin of volume {}", other.volume),
            );
        }
    }
    own(storage, term, volume, pool).await?;
    Ok(inspected)
}

async fn identity_now<S: Storage>(storage: &S, path: &str) -> Option<Identity> {
    Some(storage.stat_file(&storage.open_origin(path).await.ok()?).await.ok()?.identity)
}

async fn inspect<S: Storage>(storage: &S, path: String) -> Result<TaskDone> {
    let stat = storage.stat_file(&storage.open_origin(&path).await?).await?;
    let in_pool = is_in_pool(storage, stat.identity).await?;
    let (size_bytes, Identity { device, inode }) = (stat.size_bytes, stat.identity);
    Ok(TaskDone::Inspected { path, size_bytes, device, inode, in_pool })
}

/// Whether a file is one of the pool's own, by whatever path it was reached.
async fn is_in_pool<S: Storage>(storage: &S, file: Identity) -> Result<bool> {
    let mut paths = names::OWN.map(str::to_owned).to_vec();
    while let Some(path) = paths.pop() {
        let stat = match storage.stat(&path).await {
            Err(StorageError::NotFound { .. }) => continue,
            stat => stat?,
        };
        if stat.identity == file {
            return Ok(true);
        }
        if stat.is_dir {
            paths.extend(sidefile::list(storage, &path).await?.iter().map(|name| format!("{path}/{name}")));
        }
    }
    Ok(false)
}
