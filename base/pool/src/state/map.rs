//! The versioned chunk map of one in-place volume: where each chunk's content of each epoch lies.
//!
//! For a chunk that changed since snapshots exist it knows the *head birth*, the epoch in which the content on the head
//! began, and the older *versions*, each with its birth and the place that its content moved to. A version covers the
//! epochs from its birth up to the birth of the next younger one, or of the head. A chunk without a record is on the
//! head, born before all.
//!
//! Invariants:
//! - a chunk has a head birth if and only if it has a version: the head birth goes with the last version, for by then
//!   it is at or before every live snapshot. Where it says in which layer of a thin volume the head is, it stays;
//! - births of a chunk ascend strictly, up to the head's;
//! - the index holds exactly the births of heads and versions, but for those before all.
//!
//! So a lookup that finds no younger version than the head's birth allows is never misled by a version that waits to
//! be reaped: the head's birth hides all of them for the epochs from it on.

use csnap_proto::ids::Epoch;
use csnap_proto::limits::CHUNKS_PER_PAGE;
use csnap_proto::message::volume::{Extent, Place, UniquePage};
use csnap_proto::units::{Chunk, ChunkRange};

use super::Corrupt;
use super::births::{Births, Bits, index};
use super::leaves::Leaves;
use super::record::Kept;

/// Versions that the chunks of a run have on average where looking through all of them is quicker than looking for one.
pub(super) const VERSIONS_PER_CHUNK_MAX: u64 = 4;

/// Appends a run, joined to the last where it goes on. A chunk takes `blocks` of the store.
pub(super) fn push_extent(extents: &mut Vec<Extent>, next: Extent, blocks: u32) {
    let goes_on = |last: &Extent| match (last.place, next.place) {
        (Place::Store(a), Place::Store(b)) => {
            (a.term, a.arena) == (b.term, b.arena)
                && u64::from(a.block) + last.range.count * u64::from(blocks) == u64::from(b.block)
        }
        (a, b) => a == b,
    };
    match extents.last_mut().filter(|last| last.range.end() == next.range.first && goes_on(last)) {
        Some(last) => last.range.count += next.range.count,
        None => extents.push(next),
    }
}

/// Whether overwriting a head chunk would change a snapshot.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Sharing {
    /// The head's own: may be overwritten in place.
    Unique,
    /// A live snapshot reads it.
    Shared {
        /// Birth of the content on the head.
        birth: Epoch,
    },
}

/// Its sorted maps are open to `parts`, which reads them from a checkpoint.
#[derive(Clone, Debug, Default)]
pub(super) struct ChunkMap {
    pub(super) heads: Leaves<Chunk, Epoch>,
    pub(super) versions: Leaves<(Chunk, Epoch), Kept>,
    pub(super) births: Births,
    /// Versions that take space.
    pub(super) stored: u64,
    /// Births of heads from this epoch on stay without a version too: they say in which layer of a thin volume a chunk lies.
    named_from: Option<Epoch>,
}

impl ChunkMap {
    /// Birth of the content on the head.
    pub(super) fn head_birth(&self, chunk: Chunk) -> Epoch {
        self.heads.get(chunk).unwrap_or(Epoch::BEFORE_ALL)
    }

    /// From now on so many bytes of its maps stay open: most of versions, which are most and largest.
    pub(super) fn keep_open(&mut self, bytes: usize) {
        self.heads.keep_open(bytes / 4);
        self.versions.keep_open(bytes / 2);
        self.births.keep_open(bytes / 4);
    }

    /// From now on births of heads say in which layer they are.
    pub(super) fn name_layers(&mut self, from: Epoch) {
        self.named_from = Some(from);
    }

    /// Whether the head's birth says where it is.
    pub(super) fn is_named(&self, birth: Epoch) -> bool {
        self.named_from.is_some_and(|from| birth >= from)
    }

    /// Versions that take space.
    pub(super) fn stored(&self) -> u64 {
        self.stored
    }

    pub(super) fn births(&self) -> &Births {
        &self.births
    }

    pub(super) fn heads(&self) -> impl Iterator<Item = (Chunk, Epoch)> + '_ {
        self.heads.iter()
    }

    pub(super) fn versions(&self) -> impl Iterator<Item = ((Chunk, Epoch), Kept)> + '_ {
        self.versions.iter()
    }

    /// The versions of some chunks, in order.
    pub(super) fn versions_of(&self, range: ChunkRange) -> impl Iterator<Item = (Chunk, Epoch)> + '_ {
        let versions = self.versions.from((range.first, Epoch::BEFORE_ALL)).map(|(version, _)| version);
        versions.take_while(move |(chunk, _)| *chunk < range.end())
    }

    /// The youngest version of `chunk` born before `epoch`.
    pub(super) fn version_before(&self, chunk: Chunk, epoch: Epoch) -> Option<(Epoch, Kept)> {
        let ((found, birth), kept) = self.versions.last_before((chunk, epoch))?;
        (found == chunk).then_some((birth, kept))
    }

    /// The epoch in which the content of the version `(chunk, birth)` ended on the head: the birth of its successor.
    pub(super) fn end_of(&self, chunk: Chunk, birth: Epoch) -> Epoch {
        let next = self.versions.from((chunk, birth.next())).next();
        next.filter(|((found, _), _)| *found == chunk)
            .map_or_else(|| self.head_birth(chunk), |((_, end), _)| end)
    }

    /// The old content of a head chunk is kept elsewhere; the head is born anew in `epoch`.
    pub(super) fn supersede(&mut self, chunk: Chunk, epoch: Epoch, kept: Kept) {
        let old = self.heads.insert(chunk, epoch).unwrap_or(Epoch::BEFORE_ALL);
        assert!(old < epoch, "checked by the caller: births of a chunk ascend");
        self.versions.insert((chunk, old), kept);
        self.births.add(epoch, chunk);
        self.stored += u64::from(kept.takes_space());
    }

    /// A version that stayed in its layer takes no space there; `false` if there is no such version, or that is known.
    pub(super) fn mark_hole(&mut self, chunk: Chunk, birth: Epoch) -> bool {
        let is_news = self.versions.get((chunk, birth)) == Some(Kept::Layer);
        if is_news {
            self.versions.insert((chunk, birth), Kept::Hole);
            self.stored -= 1;
        }
        is_news
    }

    /// The first chunk from this one on whose head has a birth.
    pub(super) fn first_head_from(&self, chunk: Chunk) -> Option<Chunk> {
        self.heads.from(chunk).next().map(|(chunk, _)| chunk)
    }

    /// The first chunk from that one on that has versions, and where its oldest is kept.
    pub(super) fn first_version_from(&self, chunk: Chunk) -> Option<(Chunk, Kept)> {
        self.versions.from((chunk, Epoch::BEFORE_ALL)).next().map(|((chunk, _), kept)| (chunk, kept))
    }

    /// What a chunk had of a parent lies on the head; `false` if there is no such version.
    pub(super) fn take_inherited(&mut self, chunk: Chunk) -> bool {
        let is_there = self.versions.get((chunk, Epoch::BEFORE_ALL)) == Some(Kept::Inherited);
        if is_there {
            self.versions.insert((chunk, Epoch::BEFORE_ALL), Kept::Layer);
            self.stored += 1;
        }
        is_there
    }

    /// Nobody needs the old content of a head chunk: the head is born anew in `epoch`.
    pub(super) fn bear_anew(&mut self, chunk: Chunk, epoch: Epoch) {
        if let Some(old) = self.heads.insert(chunk, epoch) {
            assert!(old < epoch, "checked by the caller: births of a chunk ascend");
            self.births.take(old, chunk);
        }
        self.births.add(epoch, chunk);
    }

    /// Nobody needs what is on the head: what was there before it goes on, which is its youngest version.
    pub(super) fn go_back(&mut self, chunk: Chunk) -> Option<()> {
        let left = self.heads.get(chunk)?;
        let (birth, kept) = self.version_before(chunk, left)?;
        self.versions.remove((chunk, birth));
        self.stored -= u64::from(kept.takes_space());
        self.births.take(left, chunk);
        if self.has_versions(chunk) || self.is_named(birth) {
            self.heads.insert(chunk, birth);
        } else {
            self.heads.remove(chunk);
            self.births.take(birth, chunk);
        }
        Some(())
    }

    /// Whether the births of these chunks would still ascend if `birth` became `new`.
    pub(super) fn may_change_births(&self, range: ChunkRange, birth: Epoch, new: Epoch) -> bool {
        let fits = |chunk| {
            self.version_before(chunk, birth).is_none_or(|(before, _)| before < new)
                && (self.head_birth(chunk) == birth || new < self.end_of(chunk, birth))
        };
        self.versions_of(range).next().is_none() || range.chunks().all(fits)
    }

    /// The content of these chunks that was born in `birth` has moved to the layer of `new`.
    pub(super) fn change_births(&mut self, range: ChunkRange, birth: Epoch, new: Epoch) {
        let has_versions = self.versions_of(range).next().is_some();
        for chunk in range.chunks() {
            if has_versions && let Some(kept) = self.versions.remove((chunk, birth)) {
                self.versions.insert((chunk, new), kept);
            } else if new != Epoch::BEFORE_ALL {
                self.heads.insert(chunk, new);
            }
        }
        self.births.take_run(birth, range);
        if new == Epoch::BEFORE_ALL {
            self.heads.take_range(range.first, range.end(), |_, head| head == birth);
        } else {
            self.births.add_run(new, range);
        }
    }

    fn has_versions(&self, chunk: Chunk) -> bool {
        self.versions.from((chunk, Epoch::BEFORE_ALL)).next().is_some_and(|((of, _), _)| of == chunk)
    }

    /// Takes a version out; with the last one goes the head's birth, unless it says where the head is.
    pub(super) fn remove(&mut self, chunk: Chunk, birth: Epoch) -> Option<Kept> {
        let kept = self.versions.remove((chunk, birth))?;
        self.stored -= u64::from(kept.takes_space());
        self.births.take(birth, chunk);
        let others = self.has_versions(chunk);
        if let Some(head) = self.heads.get(chunk).filter(|head| !others && !self.is_named(*head)) {
            self.heads.remove(chunk);
            self.births.take(head, chunk);
        }
        Some(kept)
    }

    /// The same of a run of chunks, for which something else is done than `remove` for each of them where that is quicker: if they have few
    /// other versions. `is_read` says whether what was on the head between two epochs is read by anybody. `None` if it is not
    /// quicker, and an error if one is read, or is not there.
    pub(super) fn remove_run(
        &mut self,
        range: ChunkRange,
        birth: Epoch,
        mut is_read: impl FnMut(Epoch, Epoch) -> bool,
    ) -> Option<Result<Vec<Kept>, Corrupt>> {
        let until = (range.end(), Epoch::BEFORE_ALL);
        let most = VERSIONS_PER_CHUNK_MAX * range.count;
        let mut versions = self.versions.from((range.first, Epoch::BEFORE_ALL)).zip(0..).peekable();
        let mut heads = self.heads.from(range.first).peekable();
        // Of heads that go with the last version, runs with one birth.
        let mut heads_gone: Vec<(ChunkRange, Epoch)> = Vec::new();
        let mut known = None;
        for chunk in range.chunks() {
            let (mut found, mut others, mut end) = (false, false, None);
            while let Some((((_, at), _), nth)) = versions.next_if(|(((of, _), _), _)| *of == chunk) {
                if nth >= most {
                    return None;
                }
                end = end.or((at > birth).then_some(at));
                found |= at == birth;
                others |= at != birth;
            }
            let head = heads.next_if(|(of, _)| *of == chunk).map(|(_, head)| head);
            let end = end.or(head).unwrap_or(Epoch::BEFORE_ALL);
            let read = match known {
                Some((before, read)) if before == end => read,
                _ => is_read(birth, end),
            };
            known = Some((end, read));
            if read || !found {
                let what = if read { "is still needed by a snapshot" } else { "is not in the map" };
                return Some(Err(Corrupt::new(format!("the reclaimed chunk version {what}"))));
            }
            if let Some(head) = head.filter(|head| !others && !self.is_named(*head)) {
                match heads_gone.last_mut() {
                    Some((run, same)) if *same == head && run.end() == chunk => run.count += 1,
                    _ => heads_gone.push((ChunkRange::one(chunk), head)),
                }
            }
        }
        drop((versions, heads));
        let mut kept = Vec::new();
        self.versions.take_range((range.first, Epoch::BEFORE_ALL), until, |(_, at), place| {
            if at == birth {
                kept.push(place);
            }
            at == birth
        });
        self.stored -= kept.iter().filter(|kept| kept.takes_space()).count() as u64;
        self.births.take_run(birth, range);
        for (run, head) in heads_gone {
            self.heads.take_range(run.first, run.end(), |_, _| true);
            self.births.take_run(head, run);
        }
        Some(Ok(kept))
    }

    /// Runs of the head within `range`, with their sharing; `youngest` is the youngest live snapshot.
    pub(super) fn head_runs(&self, range: ChunkRange, youngest: Option<Epoch>) -> Vec<(ChunkRange, Sharing)> {
        let Some(youngest) = youngest else { return vec![(range, Sharing::Unique)] };
        let sharing =
            |birth: Epoch| if birth <= youngest { Sharing::Shared { birth } } else { Sharing::Unique };
        let mut runs = Vec::new();
        self.each_head_run(range, |run, birth| push(&mut runs, run, sharing(birth)));
        runs
    }

    /// Appends where the chunks of `range` lie in the epoch of a live snapshot; a chunk takes `blocks` of the store.
    pub(super) fn locate(&self, range: ChunkRange, epoch: Epoch, blocks: u32, extents: &mut Vec<Extent>) {
        self.each_head_run(range, |run, birth| {
            if birth <= epoch {
                return push_extent(extents, Extent { range: run, place: Place::Origin }, blocks);
            }
            for chunk in run.chunks() {
                // A chunk whose head is younger than a live snapshot has a version for it.
                let place = match self.version_before(chunk, epoch.next()) {
                    Some((_, Kept::Store(at))) => Place::Store(at),
                    _ => Place::Zero,
                };
                push_extent(extents, Extent { range: ChunkRange::one(chunk), place }, blocks);
            }
        });
    }

    /// Calls `each` with runs of one head birth that cover `range`, in order.
    pub(super) fn each_head_run(&self, range: ChunkRange, mut each: impl FnMut(ChunkRange, Epoch)) {
        let mut at = range.first;
        for (chunk, birth) in self.heads.from(range.first).take_while(|(chunk, _)| range.contains(*chunk)) {
            if at < chunk {
                each(ChunkRange { first: at, count: chunk.0 - at.0 }, Epoch::BEFORE_ALL);
            }
            each(ChunkRange::one(chunk), birth);
            at = Chunk(chunk.0 + 1);
        }
        if at < range.end() {
            each(ChunkRange { first: at, count: range.end().0 - at.0 }, Epoch::BEFORE_ALL);
        }
    }

    /// The uniqueness bits of a page of a volume of `chunks`. Bits beyond the volume's end count as unique, so that its
    /// last page can be full.
    pub(super) fn unique_page(&self, page: u64, chunks: u64, youngest: Option<Epoch>) -> UniquePage {
        let Some(youngest) = youngest else { return UniquePage { page, bits: Vec::new() } };
        let first = page.saturating_mul(CHUNKS_PER_PAGE);
        let end = first.saturating_add(CHUNKS_PER_PAGE);
        // Where something of a chunk was born after the youngest snapshot, its head was.
        let mut unique = self.births.page_after(youngest, page).unwrap_or_else(|| {
            let mut unique = Bits::default();
            let heads = self.heads.from(Chunk(first)).take_while(|(chunk, _)| chunk.0 < end);
            heads.for_each(|(chunk, birth)| unique.set(index(chunk.0 - first), birth > youngest));
            unique
        });
        unique[index(chunks.clamp(first, end) - first)..].fill(true);
        let bits = if unique.all() {
            Vec::new()
        } else {
            unique.as_raw_slice().iter().flat_map(|word| word.to_le_bytes()).collect()
        };
        UniquePage { page, bits }
    }

    /// Loading: a head birth, in order of chunks.
    pub(super) fn load_head(&mut self, chunk: Chunk, birth: Epoch) -> Result<(), Corrupt> {
        let fresh = birth > Epoch::BEFORE_ALL && self.heads.insert(chunk, birth).is_none();
        if fresh {
            Ok(())
        } else {
            Err(Corrupt::new("a current chunk is listed twice, or has an invalid epoch"))
        }
    }

    /// Loading: a version, in order, after all heads.
    pub(super) fn load_version(&mut self, chunk: Chunk, birth: Epoch, kept: Kept) -> Result<(), Corrupt> {
        if birth >= self.head_birth(chunk) || self.versions.insert((chunk, birth), kept).is_some() {
            return Err(Corrupt::new("an old chunk version has an invalid epoch"));
        }
        self.stored += u64::from(kept.takes_space());
        Ok(())
    }

    /// Loading: when the heads and versions that were loaded were born, but for those before all.
    pub(super) fn load_births(&mut self, born: &[(Epoch, Chunk)]) -> Result<(), Corrupt> {
        let fresh = born.iter().all(|&(birth, chunk)| self.births.add(birth, chunk));
        if fresh { Ok(()) } else { Err(Corrupt::new("a chunk has two versions of the same epoch")) }
    }
}

/// Appends a run, joining it to the last where it is of the same kind.
fn push(runs: &mut Vec<(ChunkRange, Sharing)>, range: ChunkRange, what: Sharing) {
    match runs.last_mut() {
        Some((last, before)) if last.end() == range.first && *before == what => {
            last.count += range.count;
        }
        _ => runs.push((range, what)),
    }
}
