//! Sums of closed layers, the procedure: a layer that nobody writes any more is read, and a file with the sums of its blocks appears
//! beside it, whole or not at all.
//!
//! Whoever comes late, a deposed server even, does no harm: the content of a closed layer is what it is, and so are its sums. Only
//! dead places may be punched meanwhile, which nobody reads.

use std::cell::Cell;
use std::ops::Range;

use csnap_proto::sums::{BLOCK_BYTES, COVERED_BYTES, PAGE_BYTES, SUMS_PER_PAGE, Summer};
use csnap_proto::{Layer, Term};
use csnap_storage::{Access, Storage, StorageError};

use crate::term::names;
use crate::term::wait::Turns;

/// Blocks that are read at once: some 50 microseconds of work, for which others wait.
const BLOCKS_AT_ONCE: u64 = 93;

/// Blocks that are read behind a hole: a usual chunk, and one that tells whether the next hole begins there.
const BLOCKS_AFTER_HOLE: u64 = 5;

/// Sums may take this part of the free space, so that nobody misses it.
const PART_OF_FREE: u64 = 16;

/// Pages of sums that say nothing, because their content could not be read. A medium with more is asked again another time.
const UNREAD_PAGES_MAX: usize = 16;

/// Makes the sums of `layer`, which is closed, in the name of the server of term `by`, with a `pause` after each piece that was read.
/// They get their name in a turn of `naming`, and only if the layer is still there.
///
/// # Errors
/// When the medium fails, or has little space.
pub(crate) async fn sum_layer<S: Storage>(
    storage: &S,
    layer: Layer,
    by: Term,
    naming: &Turns,
    pause: impl AsyncFn(),
) -> Result<(), StorageError> {
    let (draft, sums_path) = (names::sums_draft(by), layer.sums_path());
    let content = match storage.open(&layer.path(), Access::Read).await {
        Err(StorageError::NotFound { .. }) => return Ok(()),
        content => content?,
    };
    match storage.stat(&sums_path).await {
        Err(StorageError::NotFound { .. }) => {}
        // A server made them that ended before it could say so.
        found => return found.map(drop),
    }
    let needed_bytes = storage.stat_file(&content).await?.allocated_bytes / SUMS_PER_PAGE;
    if storage.free_bytes().await? / PART_OF_FREE < needed_bytes {
        return Err(StorageError::NoSpace { path: sums_path });
    }
    let heads = storage.open_dir(names::HEADS).await?;
    remove(storage, &draft).await?;
    let written = write_sums(storage, layer, &content, &draft, &pause).await;
    if written.is_err() {
        remove(storage, &draft).await?;
        return written;
    }
    let is_gone = async || matches!(storage.stat(&layer.path()).await, Err(StorageError::NotFound { .. }));
    let turn = naming.take().await;
    if is_gone().await {
        return remove(storage, &draft).await;
    }
    storage.rename(&draft, &sums_path).await?;
    drop(turn);
    // A successor takes no turns with us: if it removed the layer meanwhile, it did not find these.
    if is_gone().await {
        remove(storage, &sums_path).await?;
    }
    storage.sync_dir(&heads).await
}

async fn write_sums<S: Storage>(
    storage: &S,
    layer: Layer,
    content: &S::File,
    draft: &str,
    pause: &impl AsyncFn(),
) -> Result<(), StorageError> {
    let sums = storage.create(draft).await?;
    let summer = Summer::of_layer(layer);
    let (mut at, mut unread) = (0, 0);
    let since_pause = Cell::new(0);
    let on_read = async |blocks| {
        since_pause.set(since_pause.get() + blocks);
        if since_pause.get() >= BLOCKS_AT_ONCE {
            since_pause.set(0);
            pause().await;
        }
    };
    while let Some(data) = storage.next_data(content, at).await? {
        let page = data / COVERED_BYTES;
        let blocks = page * SUMS_PER_PAGE..(page + 1) * SUMS_PER_PAGE;
        let bytes = match sums_of(storage, content, summer, blocks, &on_read).await {
            Ok(found) => summer.page(page, &found),
            Err(StorageError::Io { .. }) if unread < UNREAD_PAGES_MAX => {
                unread += 1;
                vec![0xff; PAGE_BYTES]
            }
            Err(error) => return Err(error),
        };
        storage.write(&sums, page * PAGE_BYTES as u64, bytes.into()).await?;
        at = (page + 1) * COVERED_BYTES;
    }
    storage.sync(&sums).await
}

/// The sums of these blocks of a file, as far as that goes. Holes of a layer are not read: most layers have little else.
/// `on_read` hears how many blocks were, each time.
pub(crate) async fn sums_of<S: Storage>(
    storage: &S,
    content: &S::File,
    summer: Summer,
    blocks: Range<u64>,
    on_read: &impl AsyncFn(u64),
) -> Result<Vec<u32>, StorageError> {
    let mut sums = Vec::new();
    let (mut at, mut at_once) = (blocks.start, BLOCKS_AFTER_HOLE);
    while at < blocks.end {
        if summer.has_holes() && sums.last().is_none_or(|sum| *sum == 0) {
            let data = storage.next_data(content, at * BLOCK_BYTES as u64).await?;
            let data = data.map(|offset| offset / BLOCK_BYTES as u64);
            let Some(data) = data.filter(|data| *data < blocks.end) else { break };
            if data > at {
                sums.extend((at..data).map(|_| 0));
                (at, at_once) = (data, BLOCKS_AFTER_HOLE);
            }
        }
        let count = at_once.min(blocks.end - at);
        at_once = BLOCKS_AT_ONCE.min(4 * at_once);
        let bytes = usize::try_from(count).expect("few") * BLOCK_BYTES;
        let read = storage.read(content, at * BLOCK_BYTES as u64, bytes).await?;
        let (whole, rest) = read.as_chunks::<BLOCK_BYTES>();
        sums.extend((at..).zip(whole).map(|(block, content)| summer.sum(block, content)));
        at += whole.len() as u64;
        if !rest.is_empty() {
            // What lies beyond the end reads as zeros.
            let mut last = [0; BLOCK_BYTES];
            last[..rest.len()].copy_from_slice(rest);
            sums.push(summer.sum(at, &last));
        }
        if read.len() < bytes {
            break;
        }
        on_read(count).await;
    }
    Ok(sums)
}

/// Removes a file, if it is there.
pub(crate) async fn remove<S: Storage>(storage: &S, path: &str) -> Result<(), StorageError> {
    match storage.unlink(path).await {
        Err(StorageError::NotFound { .. }) => Ok(()),
        removed => removed,
    }
}

#[cfg(test)]
mod tests {
    use csnap_proto::{Epoch, VolumeId};
    use csnap_storage::sim::executor::run;
    use csnap_storage::sim::{SimDisk, SimNode};

    use super::*;

    const LAYER: Layer = Layer { volume: VolumeId(7), epoch: Epoch(3) };

    #[test]
    fn holes_have_their_sums_without_being_read() {
        let storage = SimDisk::new(1).storage(SimNode(1));
        let (summer, read) = (Summer::of_layer(LAYER), Cell::new(0));
        let written = [0, 500, 501, 502, 503, 504, 505, 1022, 1023];
        let sums = run(async {
            let layer = storage.create("layer").await?;
            for block in written {
                storage.write(&layer, block * BLOCK_BYTES as u64, vec![9; BLOCK_BYTES].into()).await?;
            }
            sums_of(&storage, &layer, summer, 0..SUMS_PER_PAGE, &async |blocks| read.set(read.get() + blocks))
                .await
        });
        let sum = |block| if written.contains(&block) { summer.sum(block, &[9; BLOCK_BYTES]) } else { 0 };
        assert_eq!(sums.expect("the disk is well"), (0..SUMS_PER_PAGE).map(sum).collect::<Vec<_>>());
        assert_eq!(read.get(), 5 + 5 + 20 + 1);
    }

    #[test]
    fn a_layer_that_is_removed_meanwhile_leaves_no_sums() {
        let disk = SimDisk::new(1);
        disk.put_file("head/other", &[]).expect("a fresh disk");
        disk.put_file(&names::gate(Term(1)), &[]).expect("a fresh disk");
        let storage = disk.storage(SimNode(1));
        let removed = Cell::new(false);
        run(async {
            let layer = storage.create(&LAYER.path()).await?;
            storage.write(&layer, 0, vec![9; 400 * BLOCK_BYTES].into()).await?;
            let remove_all = async || {
                remove(&storage, &LAYER.path()).await.expect("the disk is well");
                remove(&storage, &LAYER.sums_path()).await.expect("the disk is well");
                removed.set(true);
            };
            sum_layer(&storage, LAYER, Term(1), &Turns::default(), remove_all).await?;
            assert!(removed.get());
            assert_eq!(storage.list(names::HEADS).await?, ["other"]);
            Ok::<_, StorageError>(())
        })
        .expect("the disk is well");
    }
}
