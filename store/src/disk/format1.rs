//! Converts a replica of format 1, whose checksum files were plain arrays and which had no record of written regions.
//!
//! The new checksum files are written beside the old ones. The first checkpoint of a later format makes them count, and then they take
//! the old names. A crash before that checkpoint leaves a replica of format 1.

use std::collections::BTreeSet;

use csnap_storage::replicated::protocol::FileId;
use csnap_storage::{Access, BLOCK_BYTES, VolumeStorage};

use super::checksums::{self, Layout, REGION_SPAN, SECTORS_PER_REGION, UNKNOWN, bytes_of, sum_of};
use super::journal::Scanned;
use super::main::{FILES, SUMS, edges_of, path_of, read_exact};
use super::written::{Form, Written, WrittenFile};
use super::{Checkpoint, DiskError, Result, if_found, open_or_create, private, sync_dir};
use crate::canary::Flaw;
use crate::{BLOCK, ReplicaId, len_of};

const NEW: &str = ".new";

/// Of a checksum in format 1.
const SUM_BYTES: u64 = 4;

/// Records of format 1 can have too low a commit index. But a change of the members is proposed only once the one before is agreed.
pub(super) fn correct_commit(journal: &mut Scanned) {
    if Flaw::StaleCommit.is_on() {
        return;
    }
    let changes = journal.entries.iter().filter(|(_, entry)| entry.changes_group);
    let agreed = changes.rev().nth(1).map_or(0, |(_, entry)| entry.index);
    journal.hard.commit = journal.hard.commit.max(agreed);
}

/// Writes the new checksum files.
pub(super) async fn convert<S: VolumeStorage>(
    storage: &S,
    Checkpoint { head, state }: &Checkpoint,
    journal: &Scanned,
) -> Result<Written> {
    // A crash may have torn the blocks that the journal changes in part, and format 1 cannot tell that from damage.
    let (mut later, mut torn) = (state.clone(), BTreeSet::new());
    for (file, effect) in journal.entries.iter().filter_map(|(_, entry)| later.replay(entry)) {
        torn.extend(edges_of(&effect).map(|at| (file, at)));
    }
    let mut written = Written::default();
    for (file, _) in state.names.sizes() {
        let may_be_gone = later.names.size(file).is_err() || head.whole_from > state.index;
        let open = async |dir| if_found(storage.open_data(&path_of(dir, file), Access::Read).await);
        match open(FILES).await?.zip(open(SUMS).await?) {
            Some(old) => convert_file(storage, head.id, file, &old, &torn, &mut written).await?,
            None if may_be_gone => {}
            None => return Err(DiskError::Damaged("a file of the main store")),
        }
    }
    sync_dir(storage, &private(SUMS)).await?;
    Ok(written)
}

async fn convert_file<S: VolumeStorage>(
    storage: &S,
    id: ReplicaId,
    file: FileId,
    (data, old): &(S::File, S::File),
    torn: &BTreeSet<(FileId, u64)>,
    written: &mut Written,
) -> Result<()> {
    let new = open_or_create(storage, &(path_of(SUMS, file) + NEW)).await?;
    storage.set_len(&new, 0).await?;
    written.files.insert(file, WrittenFile { stamp: 0, layout: Layout::Pages });
    let mut at = 0;
    loop {
        let by_sums = storage.next_data(old, at / BLOCK * SUM_BYTES).await?.map(|at| at / SUM_BYTES * BLOCK);
        let Some(next) = by_sums.into_iter().chain(storage.next_data(data, at).await?).min() else { break };
        let region = next.max(at) / REGION_SPAN;
        let bytes = bytes_of(region);
        let found =
            read_exact(storage, old, bytes.start / BLOCK * SUM_BYTES..bytes.end / BLOCK * SUM_BYTES).await?;
        let mut sums: Vec<u32> =
            found.as_chunks().0.iter().map(|sum| u32::from_le_bytes(*sum).min(UNKNOWN - 1)).collect();
        let allocated = storage.extents(data, bytes.clone(), sums.len()).await?;
        for (block, sum) in bytes.clone().step_by(BLOCK_BYTES).zip(&mut sums) {
            let is_torn = torn.contains(&(file, block));
            let is_allocated =
                || allocated.iter().any(|extent| extent.start < block + BLOCK && block < extent.end);
            // A checksum of 0 may be one that was lost.
            if is_torn || *sum == 0 && is_allocated() {
                let actual = sum_of(&read_exact(storage, data, block..block + BLOCK).await?);
                *sum = if is_torn || actual == 0 { actual } else { UNKNOWN };
            }
        }
        if sums.iter().any(|sum| *sum != 0) {
            let page = checksums::encode(file, region * SECTORS_PER_REGION, &sums);
            storage.write(&new, Layout::Pages.page_at(region), page.into()).await?;
            written.add(file, region, Form::Page);
        }
        at = bytes.end;
    }
    let mut stamp = checksums::encode_stamp(id, file, 0);
    stamp.resize(len_of(0..BLOCK), 0);
    storage.write_and_sync(&new, 0, stamp.into()).await?;
    // The process of format 1 may have died with changes in the page cache, which the new checksums now cover.
    storage.sync(data).await?;
    Ok(())
}

/// The files whose new checksums do not have their name yet.
async fn unfinished(storage: &impl VolumeStorage) -> Result<Vec<String>> {
    let names = storage.list(&private(SUMS)).await?;
    Ok(names.iter().filter_map(|name| Some(name.strip_suffix(NEW)?.to_owned())).collect())
}

/// Removes what a failed conversion has left, before a new replica's checkpoint would make it count.
pub(super) async fn discard(storage: &impl VolumeStorage) -> Result<()> {
    let dir = private(SUMS);
    for name in unfinished(storage).await? {
        storage.unlink(&format!("{dir}/{name}{NEW}")).await?;
    }
    Ok(sync_dir(storage, &dir).await?)
}

/// Gives the new checksum files their names, once the checkpoint is of a later format.
pub(super) async fn finish(storage: &impl VolumeStorage) -> Result<()> {
    let (dir, converted) = (private(SUMS), unfinished(storage).await?);
    for name in &converted {
        storage.rename(&format!("{dir}/{name}{NEW}"), &format!("{dir}/{name}")).await?;
    }
    if converted.is_empty() { Ok(()) } else { Ok(sync_dir(storage, &dir).await?) }
}
