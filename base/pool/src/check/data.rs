//! Everything at rest, compared with its sums: closed layers of thin volumes, and the store.

pub(super) mod scrub;

use std::cell::Cell;
use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;

use csnap_proto::limits::VOLUME_BYTES_MAX;
use csnap_proto::sums::{
    ARENA_SUMS_AT, BLOCK_BYTES, COVERED_BYTES, PAGE_BYTES, SUMMED_ARENA_BYTES, SUMS_PER_PAGE, Summer, sums_in,
};
use csnap_proto::{BLOCKS_PER_ARENA, Epoch, Layer, Location, Term, VolumeId};
use csnap_storage::checksums::Checksums;
use csnap_storage::{Access, Storage, StorageError};

use super::{CheckReport, Finding};
use crate::arena::arena_path;
use crate::extents::Extents;
use crate::replay::StateReplay;
use crate::state::State;
use crate::sums::sums_within;
use crate::term::{Follower, Pool, TermError};

/// Everything that anybody reads still is what it was. Says of how many bytes how many are done.
pub(super) async fn check_data<S: Storage>(
    storage: &S,
    state: &State,
    on_read: &dyn Fn(u64, u64),
    report: &mut CheckReport,
) -> Result<(), StorageError> {
    let layers = state.summed_layers().map(Content::Layer);
    let arenas = state.arenas().map(|(term, arena)| Content::Arena(term, arena));
    let mut all = Vec::new();
    let mut all_bytes = 0;
    for content in layers.chain(arenas) {
        match storage.stat(&content.path()).await {
            Err(StorageError::NotFound { .. }) => {} // It was reported, if anybody needs it.
            stat => {
                let stat = stat?;
                all_bytes +=
                    stat.allocated_bytes.min(content.extents(storage, state).await?.bytes(stat.size_bytes));
                all.push(content);
            }
        }
    }
    let done = Cell::new(0);
    let count = |bytes| {
        done.set(all_bytes.min(done.get() + bytes));
        on_read(done.get(), all_bytes);
    };
    for content in all {
        if let Some(at_rest) = AtRest::open(storage, content).await? {
            let extents = content.extents(storage, state).await?;
            at_rest.check(storage, &extents, |block| content.is_needed(state, block), count, report).await?;
        }
    }
    Ok(())
}

/// Those of the snapshots that may read a layer whose checksum file is lost, zeroed or damaged, each with one such layer. The pool may be
/// in use.
///
/// # Errors
/// When the pool cannot be read.
pub async fn snapshots_without_checksums<S: Storage>(
    pool: &Pool<S>,
    snapshots: &[(VolumeId, Epoch)],
) -> Result<BTreeMap<(VolumeId, Epoch), Layer>, TermError> {
    let (storage, mut follower) = (&pool.storage, Follower::new(pool, StateReplay::new(pool.id())));
    let mut suspects: Option<BTreeSet<Layer>> = None;
    // A merge that runs meanwhile can look like a loss, so a finding must hold for a later state too.
    for _ in 0..2 {
        follower.advance().await?;
        let (state, mut found) = (follower.replay().state(), BTreeSet::new());
        let volumes = BTreeSet::from_iter(snapshots.iter().flat_map(|of| lineage(state, *of)).map(|of| of.0));
        let is_wanted = |layer: &Layer| {
            suspects.as_ref().map_or(volumes.contains(&layer.volume), |all| all.contains(layer))
        };
        for layer in state.summed_layers().filter(is_wanted) {
            let (content, lacks) = (Content::Layer(layer), async |content: Content| {
                let Some(at_rest) = AtRest::open(storage, content).await? else { return Ok(false) };
                let extents = content.extents(storage, state).await?;
                at_rest.lacks_checksums(storage, &extents, |block| content.is_needed(state, block)).await
            });
            match lacks(content).await {
                Ok(true) => drop(found.insert(layer)),
                // A read of the snapshot reports a layer that is missing or unreadable.
                Ok(false) | Err(StorageError::NotFound { .. } | StorageError::Io { .. }) => {}
                Err(error) => return Err(error.into()),
            }
        }
        if suspects.insert(found).is_empty() {
            break;
        }
    }
    let (state, lost) = (follower.replay().state(), suspects.unwrap_or_default());
    let lost_below =
        |(volume, epoch)| lost.range(Layer::head(volume)..=Layer { volume, epoch }).next().copied();
    Ok(snapshots.iter().filter_map(|of| Some((*of, lineage(state, *of).find_map(lost_below)?))).collect())
}

/// A snapshot, and the snapshots that its volume descends from as a clone.
fn lineage(state: &State, snapshot: (VolumeId, Epoch)) -> impl Iterator<Item = (VolumeId, Epoch)> {
    std::iter::successors(Some(snapshot), |(volume, _)| state.volume(*volume)?.parent())
}

/// What may have sums.
#[derive(Clone, Copy)]
enum Content {
    Layer(Layer),
    Arena(Term, u32),
}

impl Content {
    fn path(self) -> String {
        match self {
            Self::Layer(layer) => layer.path(),
            Self::Arena(term, arena) => arena_path(term, arena),
        }
    }

    /// The parts of it that anybody may read.
    async fn extents<S: Storage>(self, storage: &S, state: &State) -> Result<Extents, StorageError> {
        const BLOCK: u64 = BLOCK_BYTES as u64;
        Ok(match self {
            Self::Layer(head) if head.epoch == Epoch::BEFORE_ALL => {
                Extents::of_head(storage, head.volume).await?.unwrap_or_else(Extents::all)
            }
            Self::Layer(layer) => {
                let (mut extents, mut next) = (Extents::default(), Some(0));
                while let Some(page) = next {
                    next = state.list_layer(layer, page, &mut extents);
                }
                extents
            }
            Self::Arena(term, arena) => {
                state.taken_in(term, arena).map(|blocks| blocks.start * BLOCK..blocks.end * BLOCK).collect()
            }
        })
    }

    /// Whether anybody reads its block of this number.
    fn is_needed(self, state: &State, block: u64) -> bool {
        match self {
            Self::Layer(layer) => state.is_seen(layer, block * BLOCK_BYTES as u64),
            Self::Arena(term, arena) => {
                let at = Location { term, arena, block: u32::try_from(block).expect("an arena has fewer") };
                state.is_stored(at)
            }
        }
    }
}

/// The same, open, and where its sums are.
struct AtRest<F> {
    path: String,
    summer: Summer,
    content: F,
    /// Blocks that it has at most.
    blocks: u64,
    /// `None` if the file is lost.
    sums: Option<F>,
    /// Where they begin in that, bytes.
    sums_at: u64,
}

impl<F: Clone> AtRest<F> {
    /// `None` for an arena of a release that wrote no checksums.
    async fn open<S: Storage<File = F>>(storage: &S, content: Content) -> Result<Option<Self>, StorageError> {
        let path = content.path();
        let file = storage.open(&path, Access::Read).await?;
        Ok(match content {
            Content::Layer(layer) => {
                let sums = match storage.open(&layer.sums_path(), Access::Read).await {
                    Err(StorageError::NotFound { .. }) => None,
                    sums => Some(sums?),
                };
                let (summer, blocks) =
                    (Summer::of_layer(layer), VOLUME_BYTES_MAX.div_ceil(BLOCK_BYTES as u64));
                Some(Self { path, summer, content: file, blocks, sums, sums_at: 0 })
            }
            Content::Arena(term, arena) => {
                let has_sums = storage.stat_file(&file).await?.size_bytes >= SUMMED_ARENA_BYTES;
                let (summer, sums, sums_at) =
                    (Summer::of_arena(term, arena), Some(file.clone()), ARENA_SUMS_AT);
                let blocks = BLOCKS_PER_ARENA.into();
                has_sums.then_some(Self { path, summer, content: file, blocks, sums, sums_at })
            }
        })
    }

    /// Compares all of it, and says how many bytes were read.
    async fn check<S: Storage<File = F>>(
        &self,
        storage: &S,
        extents: &Extents,
        is_needed: impl Fn(u64) -> bool,
        on_read: impl Fn(u64),
        report: &mut CheckReport,
    ) -> Result<(), StorageError> {
        let Some(file) = &self.sums else {
            if self.lacks_checksums(storage, extents, is_needed).await? {
                let what = "its checksum file is lost".to_owned();
                report.unverifiable.push(Finding { what, at: self.path.clone() });
            }
            return Ok(());
        };
        let (mut page, mut silent_pages) = (0, 0);
        let mut damaged = 0..0;
        let mut sums = Checksums::new(storage, file, self.sums_at, self.summer);
        while let Some(next) = self.next_page(storage, &mut sums, extents, page).await? {
            page = next + 1;
            let first = next * SUMS_PER_PAGE;
            let blocks = first..self.blocks.min(first + SUMS_PER_PAGE);
            let known = match sums.page(next).await {
                Err(StorageError::Io { .. }) => vec![0xff; PAGE_BYTES],
                known => known?,
            };
            let read =
                sums_within(storage, &self.content, self.summer, blocks.clone(), extents, &async |_| ())
                    .await;
            on_read(
                extents
                    .within(next * COVERED_BYTES..page * COVERED_BYTES)
                    .map(|range| range.end - range.start)
                    .sum(),
            );
            let found = match read {
                Err(error @ StorageError::Io { .. }) => {
                    let what = format!("{COVERED_BYTES} bytes at {}: {error}", next * COVERED_BYTES);
                    report.damage.push(Finding { what, at: self.path.clone() });
                    continue;
                }
                found => found?,
            };
            let is_intact = self.summer.may_accuse(next, &known);
            // In an arena, a page that is not intact has lost the checksums of all its blocks.
            let differs = |known, found| known != found && !(is_intact && self.summer.is_silent(known));
            let pairs = blocks.zip(sums_in(&known).zip(found));
            // An interrupted merge leaves data without checksums where nobody reads.
            let mut unlike = pairs
                .filter(|(block, (known, found))| differs(*known, *found) && is_needed(*block))
                .peekable();
            if unlike.peek().is_some() && !is_intact {
                silent_pages += 1;
                continue;
            }
            for (block, _) in unlike {
                if damaged.end != block {
                    self.report(std::mem::replace(&mut damaged, block..block), report);
                }
                damaged.end = block + 1;
            }
        }
        self.report(damaged, report);
        if silent_pages > 0 {
            let what = format!("its checksums are damaged or zeroed, in {silent_pages} of their pages");
            report.unverifiable.push(Finding { what, at: self.path.clone() });
        }
        Ok(())
    }

    /// Whether a block of a layer has data that is needed, but no intact page of checksums. Reads only data that has no such page.
    async fn lacks_checksums<S: Storage<File = F>>(
        &self,
        storage: &S,
        extents: &Extents,
        is_needed: impl Fn(u64) -> bool,
    ) -> Result<bool, StorageError> {
        let mut sums =
            self.sums.as_ref().map(|file| Checksums::new(storage, file, self.sums_at, self.summer));
        let mut at = 0;
        while let Some(from) = extents.next(at)
            && let Some(data) = storage.next_data(&self.content, from).await?
        {
            let page = data / COVERED_BYTES;
            at = (page + 1) * COVERED_BYTES;
            if let Some(sums) = &mut sums
                && sums.page(page).await.is_ok_and(|known| self.summer.may_accuse(page, &known))
            {
                continue;
            }
            let blocks = page * SUMS_PER_PAGE..(page + 1) * SUMS_PER_PAGE;
            let found =
                sums_within(storage, &self.content, self.summer, blocks.clone(), extents, &async |_| ())
                    .await?;
            // Zeros need no checksum.
            if blocks.zip(found).any(|(block, sum)| sum != 0 && is_needed(block)) {
                return Ok(true);
            }
        }
        Ok(false)
    }

    fn report(&self, damaged: Range<u64>, report: &mut CheckReport) {
        if !damaged.is_empty() {
            let block = BLOCK_BYTES as u64;
            let (offset, bytes) = (damaged.start * block, (damaged.end - damaged.start) * block);
            let what = format!("the {bytes} bytes at {offset} are not what was written there");
            report.damage.push(Finding { what, at: self.path.clone() });
        }
    }

    /// The first page from `page` on where there are sums, or content, and no earlier than the next of the `extents`.
    async fn next_page<S: Storage<File = F>>(
        &self,
        storage: &S,
        sums: &mut Checksums<'_, S>,
        extents: &Extents,
        page: u64,
    ) -> Result<Option<u64>, StorageError> {
        let Some(page) = extents.next(page * COVERED_BYTES).map(|at| at / COVERED_BYTES) else {
            return Ok(None);
        };
        let sums = sums.next_page(page).await?;
        let content = storage.next_data(&self.content, page * COVERED_BYTES).await?;
        let next = sums.into_iter().chain(content.map(|at| at / COVERED_BYTES)).min();
        Ok(next.filter(|page| *page < self.blocks.div_ceil(SUMS_PER_PAGE)))
    }
}

#[cfg(test)]
mod tests {

    use csnap_storage::sim::executor::run;
    use csnap_storage::sim::{SimDisk, SimNode, SimStorage};

    use super::*;
    use crate::sums::{Naming, sum_layer};
    use crate::term::names;

    const LAYER: Layer = Layer { volume: VolumeId(7), epoch: Epoch(3) };
    const BLOCK: u64 = BLOCK_BYTES as u64;

    /// The damage, and the number of files that cannot be verified.
    async fn checked(storage: &SimStorage) -> Result<(Vec<String>, usize), StorageError> {
        let mut report = CheckReport::default();
        let layer = AtRest::open(storage, Content::Layer(LAYER)).await?.expect("it has sums");
        layer
            .check(
                storage,
                &Extents::all(),
                |block| ![7, 6 * SUMS_PER_PAGE].contains(&block),
                |_| (),
                &mut report,
            )
            .await?;
        Ok((report.damage.into_iter().map(|finding| finding.what).collect(), report.unverifiable.len()))
    }

    async fn change(storage: &SimStorage, path: &str, offset: u64) -> Result<(), StorageError> {
        let file = storage.open(path, Access::ReadWrite).await?;
        storage.write(&file, offset, vec![8; BLOCK_BYTES].into()).await
    }

    #[test]
    fn every_change_of_a_layer_is_named_where_there_is_evidence() {
        let disk = SimDisk::new(1);
        disk.put_file(&names::gate(Term(1)), &[]).expect("a fresh disk");
        let storage = disk.storage(SimNode(1));
        let far = 9 * SUMS_PER_PAGE + 700;
        run(async {
            storage.create_dir(names::HEADS).await?;
            let layer = storage.create(&LAYER.path()).await?;
            for block in [0, 5, SUMS_PER_PAGE - 1, SUMS_PER_PAGE, far] {
                storage.write(&layer, block * BLOCK, vec![9; BLOCK_BYTES].into()).await?;
            }
            let naming = Naming::new(Term(1));
            sum_layer(&storage, LAYER, &Extents::all(), &naming, async || true, async || ())
                .await
                .expect("the disk is well");
            change(&storage, &LAYER.path(), 6 * SUMS_PER_PAGE * BLOCK).await?;
            assert_eq!(checked(&storage).await?, (vec![], 0), "the copy of an interrupted merge");
            // Also where there was nothing, and where nobody reads. Where a whole page of sums is zeros it may as well be lost.
            for block in [5, 6, 7, 4 * SUMS_PER_PAGE, far] {
                change(&storage, &LAYER.path(), block * BLOCK).await?;
            }
            let at = |bytes, block| {
                format!("the {bytes} bytes at {} are not what was written there", block * BLOCK)
            };
            assert_eq!(checked(&storage).await?, (vec![at(8192, 5), at(4096, far)], 1));
            storage.punch(&layer, far * BLOCK, BLOCK).await?;
            assert_eq!(checked(&storage).await?, (vec![at(8192, 5), at(4096, far)], 1));
            change(&storage, &LAYER.sums_path(), 0).await?;
            assert_eq!(checked(&storage).await?, (vec![], 1));
            Ok::<_, StorageError>(())
        })
        .expect("the disk is well");
    }
}
