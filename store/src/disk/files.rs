//! The main store: each file's content, and beside it a checksum for each block.
//!
//! A file may be longer or shorter here than the state says; what is missing reads as zeros. The checksum of zeros is 0, so holes need
//! none. A block that is known to be wrong is stored with a wrong checksum.

use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;

use bytes::Bytes;
use csnap_storage::replicated::protocol::{Answer, FileId};
use csnap_storage::{Access, BLOCK_BYTES, Result, StorageError, VolumeStorage};
use futures_util::future::join_all;

use super::{if_found, private, sync_dir};
use crate::message::Piece;
use crate::state::Effect;
use crate::{BLOCK, len_of};

pub(super) const FILES: &str = "files";
pub(super) const SUMS: &str = "sums";

const SUM: u64 = 4;

/// The most that one read returns.
pub(crate) const READ_BYTES_MAX: u64 = 1 << 20;

/// The search for data looks at the checksums of so many bytes at a time.
const SEARCH_BYTES: u64 = 64 << 20;

/// Beyond so many open files, those that are synced are closed.
const OPEN_MAX: usize = 256;

/// The checksum of a block.
#[must_use]
pub fn sum_of(block: &[u8]) -> u32 {
    if *block == [0; BLOCK_BYTES] { 0 } else { crc32c::crc32c(block).max(1) }
}

/// Where the checksum of the block at this offset lies.
fn sum_at(offset: u64) -> u64 {
    offset / BLOCK * SUM
}

/// What a read found.
#[derive(Debug)]
pub struct Blocks {
    /// Of the data. The range has only zeros before it.
    pub start: u64,
    /// Whole blocks.
    pub data: Bytes,
    /// The offsets of those that do not match their checksums.
    pub damaged: Vec<u64>,
}

#[derive(Clone)]
struct Pair<F> {
    data: F,
    sums: F,
}

struct Open<F> {
    pairs: BTreeMap<FileId, Pair<F>>,
    /// The files that need a sync, each with the count of all changes at its last.
    dirty: BTreeMap<FileId, u64>,
    changes: u64,
}

pub(super) struct Main<S: VolumeStorage> {
    storage: S,
    open: RefCell<Open<S::File>>,
}

pub(super) fn path_of(dir: &str, file: FileId) -> String {
    private(format_args!("{dir}/{file}"))
}

impl<S: VolumeStorage> Main<S> {
    pub(super) fn new(storage: S) -> Self {
        Self {
            storage,
            open: RefCell::new(Open { pairs: BTreeMap::new(), dirty: BTreeMap::new(), changes: 0 }),
        }
    }

    async fn pair(&self, file: FileId, may_create: bool) -> Result<Pair<S::File>> {
        if let Some(pair) = self.open.borrow().pairs.get(&file) {
            return Ok(pair.clone());
        }
        let open = async |dir| match self.storage.open_data(&path_of(dir, file), Access::ReadWrite).await {
            Err(StorageError::NotFound { .. }) if may_create => {
                self.storage.create_data(&path_of(dir, file)).await
            }
            opened => opened,
        };
        let pair = Pair { data: open(FILES).await?, sums: open(SUMS).await? };
        let Open { pairs, dirty, .. } = &mut *self.open.borrow_mut();
        if pairs.len() >= OPEN_MAX {
            pairs.retain(|file, _| dirty.contains_key(file));
        }
        Ok(pairs.entry(file).or_insert(pair).clone())
    }

    /// To be called after each change. A dirty file stays open, so that its sync learns of every error.
    async fn note_change(&self, file: FileId, pair: Pair<S::File>) -> Result<()> {
        let dirty = {
            let Open { pairs, dirty, changes } = &mut *self.open.borrow_mut();
            *changes += 1;
            pairs.entry(file).or_insert(pair);
            dirty.insert(file, *changes);
            dirty.len()
        };
        if dirty >= OPEN_MAX / 2 { self.sync().await } else { Ok(()) }
    }

    /// Makes every change durable that has ended.
    pub(super) async fn sync(&self) -> Result<()> {
        let dirty: Vec<_> = {
            let open = self.open.borrow();
            open.dirty.iter().map(|(file, changes)| (*file, *changes, open.pairs[file].clone())).collect()
        };
        // After a failed sync the replay writes everything again, but perhaps without changing a length.
        let sync = async |file| {
            let synced = self.storage.sync_with_length(file).await;
            if synced.is_err() {
                self.storage.forget_unwritten(file).await;
            }
            synced
        };
        join_all(dirty.iter().flat_map(|(.., pair)| [&pair.data, &pair.sums]).map(sync))
            .await
            .into_iter()
            .collect::<Result<()>>()?;
        sync_dir(&self.storage, &private(FILES)).await?;
        sync_dir(&self.storage, &private(SUMS)).await?;
        let still = &mut self.open.borrow_mut().dirty;
        for (file, changes, _) in dirty {
            if still.get(&file) == Some(&changes) {
                still.remove(&file);
            }
        }
        Ok(())
    }

    /// Returns the blocks that were damaged, and that an effect changed only in part.
    pub(super) async fn apply(
        &self,
        effects: Vec<(FileId, Effect)>,
        is_replay: bool,
    ) -> Result<Vec<(FileId, u64)>> {
        let mut damaged = Vec::new();
        for (file, effect) in effects {
            if effect == Effect::Remove {
                self.remove(file).await?;
                continue;
            }
            let (pair, bytes) =
                (self.pair(file, is_replay || effect == Effect::Create).await?, effect.bytes());
            let mut edges: Vec<u64> = [bytes.start, bytes.end]
                .into_iter()
                .filter(|at| at % BLOCK != 0)
                .map(|at| at - at % BLOCK)
                .collect();
            edges.dedup();
            // New checksums come from the bytes that were verified. A second read could return damage, and so hide it for good.
            let (mut wrong, mut changed) = (Vec::new(), Vec::new());
            for edge in edges {
                let before = self.read_blocks(&pair, edge..edge + BLOCK).await?;
                // After a crash, a block and its checksum may be of different ages.
                wrong.extend(before.damaged.into_iter().filter(|_| !is_replay));
                let mut block = before.data.to_vec();
                effect.lay_over(&mut block, edge);
                changed.push((edge, block));
            }
            match effect {
                Effect::Write { offset, data } => self.write(&pair, offset, data, &[]).await?,
                Effect::Zero(bytes) => self.zero(&pair, bytes).await?,
                _ => {
                    // A failed sync can leave the file short, with old bytes beyond its end. Only cutting it again zeroes them.
                    for len in is_replay.then_some(bytes.end).into_iter().chain([bytes.start]) {
                        self.storage.set_len(&pair.data, len).await?;
                        self.storage.set_len(&pair.sums, sum_at(len)).await?;
                    }
                }
            }
            for (edge, block) in changed {
                self.write_sums(&pair, edge, &block, &wrong).await?;
            }
            damaged.extend(wrong.into_iter().map(|block| (file, block)));
            self.note_change(file, pair).await?;
        }
        Ok(damaged)
    }

    pub(super) async fn patch(&self, pieces: Vec<(FileId, Piece)>) -> Result<()> {
        for (file, piece) in pieces {
            let (pair, mut at) = (self.pair(file, true).await?, piece.bytes.start);
            for (offset, data) in piece.runs {
                self.zero(&pair, at..offset).await?;
                at = offset + data.len() as u64;
                self.write(&pair, offset, data, &piece.damaged).await?;
            }
            self.zero(&pair, at..piece.bytes.end).await?;
            self.note_change(file, pair).await?;
        }
        Ok(())
    }

    pub(super) async fn keep(&self, wanted: &BTreeSet<FileId>) -> Result<()> {
        let mut missing = BTreeSet::new();
        for dir in [FILES, SUMS] {
            let present: BTreeSet<FileId> =
                self.storage.list(&private(dir)).await?.iter().filter_map(|name| name.parse().ok()).collect();
            for file in present.difference(wanted) {
                self.remove(*file).await?;
            }
            missing.extend(wanted.difference(&present));
        }
        for file in missing {
            self.pair(file, true).await?;
        }
        Ok(())
    }

    /// Gives the files their true sizes, durably. Beyond those they have only zeros, or what the journal will write again.
    pub(super) async fn set_sizes(&self, sizes: BTreeMap<FileId, u64>) -> Result<()> {
        for (file, size) in sizes {
            if if_found(self.storage.stat(&path_of(FILES, file)).await)?
                .is_none_or(|stat| stat.size_bytes != size)
            {
                self.apply(vec![(file, Effect::Resize(size))], true).await?;
            }
        }
        self.sync().await
    }

    /// `None` if there is no such file.
    pub(super) async fn read(&self, file: FileId, bytes: Range<u64>) -> Result<Option<Blocks>> {
        let Some(pair) = if_found(self.pair(file, false).await)? else { return Ok(None) };
        let mut start = bytes.start;
        if bytes.end - start > READ_BYTES_MAX {
            // The checksums say where data should be, even if the file system has lost it.
            let next = self.storage.next_data(&pair.sums, sum_at(start)).await?;
            start = next.map_or(bytes.end, |at| (at / SUM * BLOCK).clamp(start, bytes.end));
            let end = bytes.end.min(start + SEARCH_BYTES);
            let sums = self.read_exact(&pair.sums, sum_at(start)..sum_at(end)).await?;
            match sums.iter().position(|byte| *byte != 0) {
                Some(at) => start += at as u64 / SUM * BLOCK,
                None => return Ok(Some(Blocks { start: end, data: Bytes::new(), damaged: Vec::new() })),
            }
        }
        self.read_blocks(&pair, start..bytes.end.min(start + READ_BYTES_MAX)).await.map(Some)
    }

    /// `None` if there is no such file. The size in a [`Answer::Stat`] is left to the caller.
    pub(super) async fn examine(
        &self,
        file: FileId,
        extents: Option<(Range<u64>, usize)>,
    ) -> Result<Option<Answer>> {
        let Some(pair) = if_found(self.pair(file, false).await)? else { return Ok(None) };
        Ok(Some(match extents {
            Some((bytes, most)) => Answer::Extents(self.storage.extents(&pair.data, bytes, most).await?),
            None => Answer::Stat {
                size_bytes: 0,
                allocated_bytes: self.storage.stat_file(&pair.data).await?.allocated_bytes,
            },
        }))
    }

    async fn remove(&self, file: FileId) -> Result<()> {
        for dir in [FILES, SUMS] {
            if_found(self.storage.unlink(&path_of(dir, file)).await)?;
        }
        let open = &mut *self.open.borrow_mut();
        open.pairs.remove(&file);
        open.dirty.remove(&file);
        Ok(())
    }

    async fn read_exact(&self, file: &S::File, bytes: Range<u64>) -> Result<Bytes> {
        let (start, len) = (bytes.start, len_of(bytes));
        let found = self.storage.read(file, start, len).await?;
        Ok(if found.len() == len { found } else { [&found[..], &vec![0; len - found.len()]].concat().into() })
    }

    async fn read_blocks(&self, pair: &Pair<S::File>, bytes: Range<u64>) -> Result<Blocks> {
        let sums = self.read_exact(&pair.sums, sum_at(bytes.start)..sum_at(bytes.end)).await?;
        let data = self.read_exact(&pair.data, bytes.clone()).await?;
        let blocks = bytes.clone().step_by(BLOCK_BYTES).zip(data.chunks(BLOCK_BYTES).zip(sums.as_chunks().0));
        let damaged = blocks
            .filter(|(_, (block, sum))| sum_of(block) != u32::from_le_bytes(**sum))
            .map(|(at, _)| at)
            .collect();
        Ok(Blocks { start: bytes.start, data, damaged })
    }

    /// Also writes the checksums of the blocks that it covers whole.
    async fn write(&self, pair: &Pair<S::File>, offset: u64, data: Bytes, wrong: &[u64]) -> Result<()> {
        let first = offset.next_multiple_of(BLOCK);
        self.write_sums(pair, first, data.get(len_of(offset..first)..).unwrap_or_default(), wrong).await?;
        self.storage.write(&pair.data, offset, data).await
    }

    async fn write_sums(&self, pair: &Pair<S::File>, offset: u64, data: &[u8], wrong: &[u64]) -> Result<()> {
        let sum = |(at, block)| if wrong.contains(&at) { !sum_of(block) } else { sum_of(block) };
        let sums: Bytes = (offset..)
            .step_by(BLOCK_BYTES)
            .zip(data.chunks_exact(BLOCK_BYTES))
            .flat_map(|block| sum(block).to_le_bytes())
            .collect();
        if sums.is_empty() { Ok(()) } else { self.storage.write(&pair.sums, sum_at(offset), sums).await }
    }

    /// Also clears the checksums of the blocks that it covers whole.
    async fn zero(&self, pair: &Pair<S::File>, bytes: Range<u64>) -> Result<()> {
        let sums = sum_at(bytes.start.next_multiple_of(BLOCK))..sum_at(bytes.end);
        for (file, bytes) in [(&pair.sums, sums), (&pair.data, bytes)] {
            if !bytes.is_empty() {
                self.storage.punch(file, bytes.start, bytes.end - bytes.start).await?;
            }
        }
        Ok(())
    }
}
