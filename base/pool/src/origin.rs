//! The [adoption file](csnap_proto::adoption), which ties an adopted origin to this copy of the pool.

use csnap_proto::adoption::{self, Adoption};
use csnap_proto::limits::PATH_BYTES_MAX;
use csnap_proto::{Term, VolumeId};
use csnap_storage::{Access, BLOCK_BYTES, Result, Storage};

use crate::sidefile::{self, Draft};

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
pub async fn own<S: Storage>(storage: &S, term: Term, volume: VolumeId, pool: &str) -> Result<()> {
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
pub async fn touch<S: Storage>(storage: &S, term: Term, volume: VolumeId) -> Result<()> {
    let file = storage.open(&adoption::path(volume), Access::ReadWrite).await?;
    let (size_bytes, block) = (storage.stat_file(&file).await?.size_bytes, BLOCK_BYTES as u64);
    storage.write_and_sync(&file, size_bytes.saturating_sub(block).max(block), last_block(term).into()).await
}

fn last_block(term: Term) -> Vec<u8> {
    let mut block = format!("term {term}").into_bytes();
    block.resize(BLOCK_BYTES, b'\n');
    block
}
