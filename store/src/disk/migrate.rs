//! Converts a replica of an older format when it is opened. The rest of `disk` knows only the present format.
//!
//! Format 2 differs only in its checkpoint, which is converted in memory. Its checksum files keep [`Layout::Pages`].
//!
//! Format 1 had plain arrays as checksum files, and no record of written regions. The new checksum files are written beside the old
//! ones. The first checkpoint of the present format makes them count, and then they take the old names. A crash before that checkpoint
//! leaves a replica of format 1.

use std::collections::{BTreeMap, BTreeSet};

use csnap_storage::replicated::protocol::FileId;
use csnap_storage::{Access, BLOCK_BYTES, VolumeStorage};

use super::checkpoint::{self, DAMAGED, Stored};
use super::journal::Scanned;
use super::main::{FILES, SUMS, edges_of, path_of, read_exact};
use super::progress::{Progress, ProgressFile};
use super::written::{Written, WrittenFile};
use super::{Checkpoint, Disk, DiskError, Result, if_found, open_or_create, private, sync_dir};
use crate::canary::Flaw;
use crate::message::Condition;
use crate::{BLOCK, ReplicaId, len_of};
use csnap_storage::replicated::sums::{
    self as checksums, Form, Layout, REGION_SPAN, SECTORS_PER_REGION, UNKNOWN, bytes_of, sum_of,
};

const NEW: &str = ".new";

/// The size of a checksum in format 1.
const SUM_BYTES: u64 = 4;

/// Each file's stamp, and a bit for each written region, as format 2 stores them.
type WrittenInFormat2 = BTreeMap<FileId, (u64, BTreeMap<u64, u64>)>;

/// Decodes a checkpoint of an older format.
pub(super) fn decode(format: u8, sum: u32, body: &[u8]) -> Result<Stored> {
    match format {
        1 if sum == crc32c::crc32c(body) => Ok(Stored {
            checkpoint: postcard::from_bytes(body).map_err(|_| DAMAGED)?,
            main: None,
            last: None,
        }),
        2 if sum == checkpoint::sum_of(2, body) => {
            let (mut checkpoint, local, serial, files): (Checkpoint, _, _, WrittenInFormat2) =
                postcard::from_bytes(body).map_err(|_| DAMAGED)?;
            checkpoint.state.local = local;
            let mut written = Written::default();
            for (file, (stamp, words)) in files {
                written.files.insert(file, WrittenFile { stamp, layout: Layout::Pages });
                words.into_iter().for_each(|(at, regions)| written.set_paged(file, at, regions));
            }
            Ok(Stored { checkpoint, main: Some((serial, written)), last: None })
        }
        _ => Err(DAMAGED),
    }
}

/// Brings the directory to the present format. Returns the disk's part of the checkpoint, which `stored` lacks in format 1.
pub(super) async fn upgrade<S: VolumeStorage>(
    disk: &Disk<S>,
    checkpoint: &mut Checkpoint,
    stored: Option<(u64, Written)>,
) -> Result<(u64, Written)> {
    let main = match stored {
        Some(main) => main,
        None => (1, convert(disk, checkpoint).await?),
    };
    finish(&disk.storage).await?;
    Ok(main)
}

/// Converts a replica of format 1, up to its first checkpoint of the present format.
async fn convert<S: VolumeStorage>(disk: &Disk<S>, checkpoint: &mut Checkpoint) -> Result<Written> {
    disk.measure().await?;
    let scan = disk.slots.scan(checkpoint, true).await?;
    if !scan.is_whole {
        checkpoint.state.local.condition = Condition::Incomplete("the journal was damaged".to_owned());
    }
    let written = convert_files(&disk.storage, checkpoint, &scan.journal).await?;
    // The journal's last record may not be durable yet, so the progress names none.
    let progress = Progress { id: checkpoint.head.id, ..Progress::default() };
    ProgressFile::new(disk.storage.clone(), progress).rewrite(0).await?;
    let of_core = checkpoint.head.encode(&checkpoint.state);
    checkpoint::write(&disk.storage, &of_core, 1, &crate::encode(&written)).await?;
    Ok(written)
}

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
async fn convert_files<S: VolumeStorage>(
    storage: &S,
    Checkpoint { head, state }: &Checkpoint,
    journal: &Scanned,
) -> Result<Written> {
    // A crash may have torn the blocks that the journal changes in part, and format 1 cannot tell that from damage.
    let (mut later, mut torn) = (state.clone(), BTreeSet::new());
    for (file, effect) in journal.entries.iter().flat_map(|(_, entry)| later.replay(entry)) {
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

/// Removes the files of a failed conversion, before a new replica's checkpoint would make them count.
pub(super) async fn discard(storage: &impl VolumeStorage) -> Result<()> {
    let dir = private(SUMS);
    for name in unfinished(storage).await? {
        storage.unlink(&format!("{dir}/{name}{NEW}")).await?;
    }
    Ok(sync_dir(storage, &dir).await?)
}

/// Gives the new checksum files their names, once the checkpoint is of a later format.
async fn finish(storage: &impl VolumeStorage) -> Result<()> {
    let (dir, converted) = (private(SUMS), unfinished(storage).await?);
    for name in &converted {
        storage.rename(&format!("{dir}/{name}{NEW}"), &format!("{dir}/{name}")).await?;
    }
    if converted.is_empty() { Ok(()) } else { Ok(sync_dir(storage, &dir).await?) }
}
