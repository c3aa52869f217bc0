//! Sums of closed layers, the procedure: a layer that nobody writes any more is read, and a file with the sums of its blocks appears
//! beside it, whole or not at all.
//!
//! Whoever comes late, a deposed server even, does no harm: a closed layer keeps its content until it has sums and all earlier
//! servers are dead. Only dead places may be punched meanwhile, which nobody reads. But sums must not outlive their layer: see [`Naming`].

use std::cell::Cell;
use std::ops::Range;

use csnap_proto::sums::{BLOCK_BYTES, COVERED_BYTES, PAGE_BYTES, Pages, SUMS_PER_PAGE, Summer, list_of};
use csnap_proto::{Layer, Term};
use csnap_storage::{Access, Storage, StorageError, lengths};

use crate::extents::Extents;
use crate::term::names;
use crate::term::wait::{Signal, Turns};

/// Blocks that are read at once: some 50 microseconds of work, for which others wait.
const BLOCKS_AT_ONCE: u64 = 93;

/// Blocks that are read behind a hole: a usual chunk, and one that tells whether the next hole begins there.
const BLOCKS_AFTER_HOLE: u64 = 5;

/// Sums may take this part of the free space, so that nobody misses it.
const PART_OF_FREE: u64 = 16;

/// Pages of sums that say nothing, because their content could not be read. A medium with more is asked again another time.
const UNREAD_PAGES_MAX: usize = 16;

/// Why a layer has no sums.
#[derive(Debug, thiserror::Error)]
pub enum SumError {
    /// The medium failed, or has little space.
    #[error(transparent)]
    Storage(#[from] StorageError),
    /// The gate is not open.
    #[error("a later term has begun")]
    Deposed,
    /// Checksums would vouch for zeros, and reject the layer once it is restored.
    #[error("the layer is truncated; restore it from a copy of the pool")]
    Truncated,
}

/// How the server of one term names sums and removes layers, so that no sums get their name after their layer has gone: a crash
/// would leave them for good.
///
/// It does the two in turns, though several removals at once. An earlier server takes no turns with it, but names only a draft that it had before it saw its gate open;
/// that gate was closed since, and all such drafts go before the first layer does.
pub struct Naming {
    term: Term,
    turns: Turns,
    removals: Cell<usize>,
    removal_ended: Signal,
    /// The drafts of earlier terms were removed.
    is_alone: Cell<bool>,
}

impl Naming {
    /// For a term that has closed the gates of those before it.
    pub fn new(term: Term) -> Self {
        let (turns, removals, removal_ended, is_alone) = Default::default();
        Self { term, turns, removals, removal_ended, is_alone }
    }

    /// Removes a layer, its length record and its sums, if they are there; not durably.
    pub async fn remove_layer<S: Storage>(&self, storage: &S, layer: Layer) -> Result<(), StorageError> {
        let turn = self.turns.take().await;
        if !self.is_alone.get() {
            // Not durably: a power cut that brings one back ends its maker.
            for earlier in names::terms(storage).await?.into_iter().take_while(|term| *term < self.term) {
                remove(storage, &names::sums_draft(earlier)).await?;
            }
            self.is_alone.set(true);
        }
        self.removals.update(|count| count + 1);
        drop(turn);
        let removed = async {
            remove(storage, &lengths::path(layer)).await?;
            remove(storage, &layer.path()).await?;
            remove(storage, &layer.sums_path()).await
        };
        let removed = removed.await;
        self.removals.update(|count| count - 1);
        self.removal_ended.raise();
        removed
    }

    /// Makes the draft the sums of `layer`, or removes it if that is gone; not durably.
    async fn name_draft<S: Storage>(&self, storage: &S, layer: Layer) -> Result<(), StorageError> {
        let (draft, _turn) = (names::sums_draft(self.term), self.turns.take().await);
        self.removal_ended.until(|| (self.removals.get() == 0).then_some(())).await;
        match storage.stat(&layer.path()).await {
            Ok(_) => storage.rename(&draft, &layer.sums_path()).await,
            Err(StorageError::NotFound { .. }) => remove(storage, &draft).await,
            Err(error) => Err(error),
        }
    }
}

/// Makes the sums of `layer`, which is closed and is read nowhere but in `extents`, with a `pause` after each piece that was read. They get their name only if the layer
/// is still there, and the gate of the term `is_open`.
pub async fn sum_layer<S: Storage>(
    storage: &S,
    layer: Layer,
    extents: &Extents,

    naming: &Naming,
    is_open: impl AsyncFnOnce() -> bool,
    pause: impl AsyncFn(),
) -> Result<(), SumError> {
    let (draft, sums_path) = (names::sums_draft(naming.term), layer.sums_path());
    let content = match storage.open(&layer.path(), Access::Read).await {
        Err(StorageError::NotFound { .. }) => return Ok(()),
        content => content?,
    };
    match storage.stat(&sums_path).await {
        Err(StorageError::NotFound { .. }) => {}
        // A server made them that ended before it could say so.
        found => return Ok(found.map(drop)?),
    }
    let stat = storage.stat_file(&content).await?;
    if stat.size_bytes < lengths::recorded(storage, layer).await? {
        return Err(SumError::Truncated);
    }
    let needed_bytes = stat.allocated_bytes.min(extents.bytes(stat.size_bytes)) / SUMS_PER_PAGE;
    if storage.free_bytes().await? / PART_OF_FREE < needed_bytes {
        return Err(StorageError::NoSpace { path: sums_path }.into());
    }
    let heads = storage.open_dir(names::HEADS).await?;
    remove(storage, &draft).await?;
    let named = async {
        write_sums(storage, layer, &content, extents, &draft, &pause).await?;
        if !is_open().await {
            return Err(SumError::Deposed);
        }
        Ok(naming.name_draft(storage, layer).await?)
    };
    if let Err(error) = named.await {
        remove(storage, &draft).await?;
        return Err(error);
    }
    Ok(storage.sync_dir(&heads).await?)
}

async fn write_sums<S: Storage>(
    storage: &S,
    layer: Layer,
    content: &S::File,
    extents: &Extents,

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
    let write =
        async |page, bytes: Vec<u8>| storage.write(&sums, page * PAGE_BYTES as u64, bytes.into()).await;
    let write_group = async |group: Pages| {
        for (page, bytes) in summer.pack(group) {
            write(page, bytes).await?;
        }
        Ok::<_, StorageError>(())
    };
    let mut group = Pages::new();
    while let Some(from) = extents.next(at)
        && let Some(data) = storage.next_data(content, from).await?
    {
        let page = data / COVERED_BYTES;
        let blocks = page * SUMS_PER_PAGE..(page + 1) * SUMS_PER_PAGE;
        if group.keys().next().is_some_and(|first| list_of(*first) != list_of(page)) {
            write_group(std::mem::take(&mut group)).await?;
        }
        match sums_within(storage, content, summer, blocks, extents, &on_read).await {
            Ok(found) => drop(group.insert(page, found)),
            Err(StorageError::Io { .. }) if unread < UNREAD_PAGES_MAX => {
                unread += 1;
                write(page, vec![0xff; PAGE_BYTES]).await?;
            }
            Err(error) => return Err(error),
        }
        at = (page + 1) * COVERED_BYTES;
    }
    write_group(group).await?;
    storage.sync(&sums).await
}

/// The sums of these blocks of a file. Blocks outside `extents` are not read, and have the sum 0.
pub async fn sums_within<S: Storage>(
    storage: &S,
    content: &S::File,
    summer: Summer,
    blocks: Range<u64>,
    extents: &Extents,
    on_read: &impl AsyncFn(u64),
) -> Result<Vec<u32>, StorageError> {
    const BLOCK: u64 = BLOCK_BYTES as u64;
    let index = |block: u64| usize::try_from(block - blocks.start).expect("a page of them");
    let mut sums = vec![0; index(blocks.end)];
    for range in extents.within(blocks.start * BLOCK..blocks.end * BLOCK) {
        let first = range.start / BLOCK;
        let found = sums_of(storage, content, summer, first..range.end.div_ceil(BLOCK), on_read).await?;
        sums[index(first)..][..found.len()].copy_from_slice(&found);
    }
    Ok(sums)
}

/// The sums of these blocks of a file, as far as that goes. Holes of a layer are not read: most layers have little else.
/// `on_read` hears how many blocks were, each time.
async fn sums_of<S: Storage>(
    storage: &S,
    content: &S::File,
    summer: Summer,
    blocks: Range<u64>,
    on_read: &impl AsyncFn(u64),
) -> Result<Vec<u32>, StorageError> {
    let mut sums = Vec::new();
    let (mut at, mut at_once) = (blocks.start, BLOCKS_AFTER_HOLE);
    while at < blocks.end {
        if summer.has_holes() && storage.capabilities().holes && sums.last().is_none_or(|sum| *sum == 0) {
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
pub async fn remove<S: Storage>(storage: &S, path: &str) -> Result<(), StorageError> {
    match storage.unlink(path).await {
        Err(StorageError::NotFound { .. }) => Ok(()),
        removed => removed,
    }
}

#[cfg(test)]
mod tests {
    use csnap_proto::{Epoch, VolumeId};
    use csnap_storage::sim::executor::{Task, run};
    use csnap_storage::sim::{SimDisk, SimNode};

    use super::*;
    use crate::term::gate;

    const LAYER: Layer = Layer { volume: VolumeId(7), epoch: Epoch(3) };

    async fn sum_all(storage: &impl Storage) -> Result<(), SumError> {
        let naming = Naming::new(Term(1));
        sum_layer(storage, LAYER, &Extents::all(), &naming, async || true, async || ()).await
    }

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
    fn where_no_holes_are_reported_only_the_extents_are_read() {
        let disk = SimDisk::new(1);
        disk.set_capabilities(csnap_storage::Capabilities::NONE);
        disk.put_file(&names::gate(Term(1)), &[]).expect("a fresh disk");
        disk.put_file(&LAYER.path(), &[]).expect("a fresh disk");
        let (storage, block, data) = (disk.storage(SimNode(1)), 5 << 20, [9; BLOCK_BYTES]);
        let at = block * BLOCK_BYTES as u64;
        run(async {
            let layer = storage.open(&LAYER.path(), Access::ReadWrite).await?;
            storage.set_len(&layer, 64 << 30).await?;
            storage.write(&layer, at, data.to_vec().into()).await?;
            let extents = std::iter::once(at..at + 16384).collect();
            sum_layer(&storage, LAYER, &extents, &Naming::new(Term(1)), async || true, async || ()).await
        })
        .expect("the disk is well");
        assert!(disk.operations() < 30, "{} operations", disk.operations());
        let read = |at, into: &mut [u8]| {
            let found = disk.peek_at(&LAYER.sums_path(), at, into.len()).ok_or("it has no checksums")?;
            into[..found.len()].copy_from_slice(&found);
            Ok::<_, &str>(())
        };
        let (summer, other) = (Summer::of_layer(LAYER), [8; BLOCK_BYTES]);
        let verdict = |data| summer.judge(block, &summer.sums(block, data), read);
        assert!(matches!(verdict(&data), Ok(csnap_proto::sums::Verdict::Sound)));
        assert!(matches!(verdict(&other), Ok(csnap_proto::sums::Verdict::Damaged(found)) if found == block));
    }

    #[test]
    fn blocks_that_lie_4_mib_apart_cost_under_2_percent_in_checksums() {
        let disk = SimDisk::new(1);
        disk.put_file(&names::gate(Term(1)), &[]).expect("a fresh disk");
        disk.put_file(&LAYER.path(), &[]).expect("a fresh disk");
        let (storage, blocks) = (disk.storage(SimNode(1)), 510);
        let stat = run(async {
            let layer = storage.open(&LAYER.path(), Access::ReadWrite).await?;
            for nth in 0..blocks {
                storage.write(&layer, nth << 22, vec![9; BLOCK_BYTES].into()).await?;
            }
            sum_all(&storage).await?;
            Ok::<_, SumError>(storage.stat(&LAYER.sums_path()).await?)
        });
        assert_eq!(stat.expect("the disk is well").allocated_bytes, 8 * PAGE_BYTES as u64);
    }

    #[test]
    fn a_truncated_layer_gets_no_checksums() {
        let disk = SimDisk::new(1);
        disk.put_file(&names::gate(Term(1)), &[]).expect("a fresh disk");
        disk.put_file(&LAYER.path(), &[9; BLOCK_BYTES]).expect("a fresh disk");
        disk.put_file(&lengths::path(LAYER), &[0; 9]).expect("a fresh disk");
        let storage = disk.storage(SimNode(1));
        let summed = run(sum_all(&storage));
        assert!(matches!(summed, Err(SumError::Truncated)), "{summed:?}");
    }

    /// Lets a node do so many operations, and whether it is done then.
    fn step(disk: &SimDisk, (node, task): &mut (SimNode, Task<()>), operations: u32) -> bool {
        for _ in 0..operations {
            task.poll();
            let Some(next) = disk.pending().into_iter().find(|next| next.node == *node) else { break };
            disk.complete(next.id);
        }
        task.poll()
    }

    /// The server of term 1 sums a layer that the one of term `remover` removes: so many operations of the first, of the second, of the
    /// first, all that the second can, and so many of the first, which dies then. Whether the sums had their name, and the layer was
    /// removed, after the first turn of each.
    fn race(remover: Term, operations: [u32; 4]) -> (bool, bool) {
        let disk = SimDisk::new(1);
        disk.put_file(&LAYER.path(), &[9; BLOCK_BYTES]).expect("a fresh disk");
        disk.put_file(&names::gate(Term(1)), &[0; BLOCK_BYTES]).expect("a fresh disk");
        disk.set_stepped(true);
        let (first, second) = (disk.storage(SimNode(1)), disk.storage(SimNode(2)));
        let (own, later) = (Naming::new(Term(1)), Naming::new(remover));
        let sum = async {
            let is_open = async || gate::reads_open(&first, Term(1)).await.expect("the disk is well");
            let summed = sum_layer(&first, LAYER, &Extents::all(), &own, is_open, async || ()).await;
            assert!(summed.is_ok() || remover > Term(1), "{summed:?}");
        };
        let remove = async {
            if remover > Term(1) {
                gate::close(&second, Term(1)).await.expect("the disk is well");
            }
            let naming = if remover > Term(1) { &later } else { &own };
            naming.remove_layer(&second, LAYER).await.expect("the disk is well");
        };
        let (mut sum, mut remove) = ((SimNode(1), Task::new(sum)), (SimNode(2), Task::new(remove)));
        step(&disk, &mut sum, operations[0]);
        let was_named = disk.peek(&LAYER.sums_path()).is_some();
        let was_removed = step(&disk, &mut remove, operations[1]);
        step(&disk, &mut sum, operations[2]);
        step(&disk, &mut remove, u32::MAX);
        step(&disk, &mut sum, operations[3]);
        drop(sum);
        assert!(step(&disk, &mut remove, u32::MAX));
        assert_eq!(
            [LAYER.path(), LAYER.sums_path()].map(|path| disk.peek(&path)),
            [None, None],
            "{operations:?}"
        );
        (was_named, was_removed)
    }

    #[test]
    fn no_sums_outlive_their_layer_whoever_removes_it_and_whenever_their_maker_dies() {
        const TURN: u32 = 20;
        for remover in [Term(1), Term(3)] {
            assert_eq!(race(remover, [TURN - 1, TURN - 1, 0, 0]), (true, true), "a turn may be long enough");
            for nth in 0..4 * TURN.pow(3) {
                race(remover, [0, 1, 2, 3].map(|digit| nth / TURN.pow(digit) % TURN));
            }
        }
    }
}
