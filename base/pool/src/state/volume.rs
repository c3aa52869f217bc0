//! Volumes and their snapshots: names, epochs, and who lives.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;
use std::sync::Arc;

use csnap_proto::ids::{Epoch, Name, RequestToken, SessionId, VolumeId};
use csnap_proto::message::operate::{BirthCursor, ContentHash};
use csnap_proto::units::{Chunk, ChunkRange, ChunkSize, WallMillis};
use serde::{Deserialize, Serialize};

use super::Corrupt;
use super::layers::Layers;
use super::lineage::{Lineage, ROLLBACKS_MAX, Rollback};
use super::map::ChunkMap;
use super::record::{Origin, Restoring};
use super::stretches::{Between, Stretches};

/// Epochs stay below this, so that the next one always exists: a snapshot every microsecond for nine years.
pub(super) const EPOCH_MAX: Epoch = Epoch(1 << 48);

/// Stretches after which a page of them ends, with the last that begins in the same snapshot: some milliseconds of work.
const STRETCHES_PER_PAGE: usize = if cfg!(test) { 8 } else { 16_384 };

/// The oldest and the youngest of some live snapshots, and the chunks that go with all of them.
type Stretch = ((Epoch, Epoch), u64);

/// A snapshot: an epoch that ended, with a name.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Snapshot {
    /// Identity in its volume.
    pub epoch: Epoch,
    /// Name in its volume.
    pub name: Name,
    /// Size of the volume then, bytes.
    pub size_bytes: u64,
    /// For people.
    pub created: WallMillis,
    /// Of the request that made it.
    pub token: RequestToken,
}

/// What an operator said of a snapshot.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Fate {
    /// Those with the lowest go first when space runs out.
    pub(super) priority: i8,
    /// It goes with its last clone.
    pub(super) doomed: bool,
}

/// The live snapshots of one volume.
#[derive(Clone, Debug, Default)]
pub(super) struct Snapshots {
    live: BTreeMap<Epoch, Snapshot>,
    names: BTreeMap<Name, Epoch>,
    /// Of those of which something was said.
    fates: BTreeMap<Epoch, Fate>,
    /// How many of them are doomed: that is asked after every record.
    doomed: usize,
    /// What those hold that somebody read.
    hashes: BTreeMap<Epoch, ContentHash>,
}

impl Snapshots {
    pub(super) fn len(&self) -> usize {
        self.live.len()
    }

    pub(super) fn get(&self, epoch: Epoch) -> Option<&Snapshot> {
        self.live.get(&epoch)
    }

    pub(super) fn by_name(&self, name: &Name) -> Option<&Snapshot> {
        self.live.get(self.names.get(name)?)
    }

    pub(super) fn from(&self, epoch: Epoch) -> impl Iterator<Item = &Snapshot> {
        self.live.range(epoch..).map(|(_, snapshot)| snapshot)
    }

    pub(super) fn names_from(&self, first: &Name) -> impl Iterator<Item = &Name> {
        self.names.range(first..).map(|(name, _)| name)
    }

    pub(super) fn youngest(&self) -> Option<Epoch> {
        self.live.last_key_value().map(|(epoch, _)| *epoch)
    }

    pub(super) fn youngest_before(&self, epoch: Epoch) -> Option<Epoch> {
        self.live.range(..epoch).next_back().map(|(epoch, _)| *epoch)
    }

    /// A live one with its neighbours.
    pub(super) fn between(&self, snapshot: Epoch) -> Option<Between> {
        self.get(snapshot)?;
        Some(Between { before: self.youngest_before(snapshot), snapshot, after: self.oldest_after(snapshot) })
    }

    pub(super) fn oldest_after(&self, epoch: Epoch) -> Option<Epoch> {
        self.live.range(epoch.next()..).next().map(|(epoch, _)| *epoch)
    }

    /// The oldest and the youngest snapshot that read what was on the head from epoch `birth` up to, not including, epoch
    /// `end`.
    fn readers(&self, birth: Epoch, end: Epoch) -> Option<(Epoch, Epoch)> {
        let mut readers = (birth < end).then(|| self.live.range(birth..end))?.map(|(epoch, _)| *epoch);
        let oldest = readers.next()?;
        Some((oldest, readers.next_back().unwrap_or(oldest)))
    }

    /// Whether a snapshot reads what was on the head from epoch `birth` up to, not including, epoch `end`.
    pub(super) fn any_within(&self, birth: Epoch, end: Epoch) -> bool {
        birth < end && self.live.range(birth..end).next().is_some()
    }

    pub(super) fn add(&mut self, snapshot: Snapshot) -> Result<(), Corrupt> {
        if self.live.contains_key(&snapshot.epoch) || self.names.contains_key(&snapshot.name) {
            return Err(Corrupt::new(format!("snapshot {} exists", snapshot.name)));
        }
        self.names.insert(snapshot.name.clone(), snapshot.epoch);
        self.live.insert(snapshot.epoch, snapshot);
        Ok(())
    }

    fn rename(&mut self, epoch: Epoch, name: &Name) -> Result<(), Corrupt> {
        let snapshot = self.live.get_mut(&epoch).ok_or_else(no_snapshot)?;
        if self.names.get(name).is_some_and(|other| *other != epoch) {
            return Err(Corrupt::new(format!("snapshot {name} exists")));
        }
        self.names.remove(&snapshot.name);
        self.names.insert(name.clone(), epoch);
        snapshot.name = name.clone();
        Ok(())
    }

    fn remove(&mut self, epoch: Epoch) -> Result<(), Corrupt> {
        let snapshot = self.live.remove(&epoch).ok_or_else(no_snapshot)?;
        self.names.remove(&snapshot.name);
        self.put_fate(epoch, Fate::default());
        self.hashes.remove(&epoch);
        Ok(())
    }

    pub(super) fn hash(&self, epoch: Epoch) -> Option<ContentHash> {
        self.hashes.get(&epoch).copied()
    }

    /// Of all of which one is known.
    pub(super) fn hashes(&self) -> impl Iterator<Item = (Epoch, ContentHash)> + '_ {
        self.hashes.iter().map(|(epoch, hash)| (*epoch, *hash))
    }

    /// What a snapshot holds never changes, so it is said once.
    pub(super) fn set_hash(&mut self, epoch: Epoch, hash: ContentHash) -> Result<(), Corrupt> {
        self.get(epoch).ok_or_else(no_snapshot)?;
        let is_new = self.hashes.insert(epoch, hash).is_none();
        if is_new { Ok(()) } else { Err(Corrupt::new("a snapshot has two different content hashes")) }
    }

    pub(super) fn fate(&self, epoch: Epoch) -> Fate {
        self.fates.get(&epoch).copied().unwrap_or_default()
    }

    /// Of all of which something was said.
    pub(super) fn fates(&self) -> impl Iterator<Item = (Epoch, Fate)> + '_ {
        self.fates.iter().map(|(epoch, fate)| (*epoch, *fate))
    }

    pub(super) fn doomed(&self) -> impl Iterator<Item = Epoch> + '_ {
        self.fates().filter(|(_, fate)| fate.doomed).map(|(epoch, _)| epoch)
    }

    /// Whether there are any of these, without a walk.
    pub(super) fn has_doomed(&self) -> bool {
        self.doomed > 0
    }

    pub(super) fn set_fate(&mut self, epoch: Epoch, fate: Fate) -> Result<(), Corrupt> {
        self.get(epoch).ok_or_else(no_snapshot)?;
        self.put_fate(epoch, fate);
        Ok(())
    }

    fn put_fate(&mut self, epoch: Epoch, fate: Fate) {
        let is_told = fate != Fate::default();
        let before = if is_told { self.fates.insert(epoch, fate) } else { self.fates.remove(&epoch) };
        self.doomed += usize::from(fate.doomed);
        self.doomed -= usize::from(before.is_some_and(|before| before.doomed));
    }

    /// Problems of the index of names.
    pub(super) fn check(&self, report: &mut dyn FnMut(String)) {
        let named = |s: &Snapshot| self.names.get(&s.name) == Some(&s.epoch);
        if self.names.len() != self.live.len() || !self.live.values().all(named) {
            report("the names of snapshots do not match them".to_owned());
        }
    }
}

fn no_snapshot() -> Corrupt {
    Corrupt::new("the snapshot does not exist")
}

/// The snapshot of a volume that is being reaped.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Reaping {
    pub(super) snapshot: Epoch,
    pub(super) next: BirthCursor,
}

/// A volume.
#[derive(Clone, Debug)]
pub struct Volume {
    /// Identity, never reused.
    pub id: VolumeId,
    /// Name; of a deleted volume, its last.
    pub name: Name,
    /// Bytes.
    pub size_bytes: u64,
    /// Chunk size.
    pub chunk: ChunkSize,
    /// Where the head lies.
    pub origin: Origin,
    /// For people.
    pub created: WallMillis,
    /// The epoch that the next snapshot will be.
    pub epoch: Epoch,
    /// Hidden until published: this session fills it.
    pub importer: Option<SessionId>,
    /// It is being rolled back to a snapshot, and whoever does that alone may have it.
    pub restoring: Option<Restoring>,
    pub(super) deleted: bool,
    /// It goes with its last snapshot: all of them are doomed.
    pub doomed: bool,
    pub(super) snapshots: Arc<Snapshots>,
    /// Deleted snapshots whose versions are not reaped yet.
    pub(super) dying: Arc<BTreeSet<Epoch>>,
    pub(super) reaping: Option<Reaping>,
    pub(super) map: ChunkMap,
    /// Who reads how much of the store.
    pub(super) stretches: Stretches,
    /// Of a thin volume.
    pub(super) layers: Option<Layers>,
    /// Where it was rolled back.
    pub(super) lineage: Lineage,
}

impl Volume {
    /// Chunks of the volume; the last may be partial.
    #[must_use]
    pub fn chunks(&self) -> u64 {
        self.chunk.chunks_in(self.size_bytes)
    }

    /// From now on so many bytes of its maps stay open.
    pub(super) fn keep_open(&mut self, bytes: usize) {
        self.map.keep_open(bytes / 8 * 7);
        self.stretches.keep_open(bytes / 8);
    }

    pub(super) fn check_range(&self, range: ChunkRange) -> Result<(), Corrupt> {
        let inside = range.checked_end().is_some_and(|end| end.0 <= self.chunks());
        if inside { Ok(()) } else { Err(Corrupt::new("the chunks lie beyond the end of the volume")) }
    }

    pub(super) fn create_snapshot(&mut self, snapshot: Snapshot) -> Result<(), Corrupt> {
        if self.doomed {
            return Err(Corrupt::new("the new snapshot's volume is deleted"));
        }
        if snapshot.epoch != self.epoch || self.epoch >= EPOCH_MAX || snapshot.size_bytes != self.size_bytes {
            return Err(Corrupt::new("the new snapshot's epoch or size differs from the volume's"));
        }
        Arc::make_mut(&mut self.snapshots).add(snapshot)?;
        self.end_layer();
        self.epoch = self.epoch.next();
        Ok(())
    }

    pub(super) fn rename_snapshot(&mut self, epoch: Epoch, name: &Name) -> Result<(), Corrupt> {
        Arc::make_mut(&mut self.snapshots).rename(epoch, name)
    }

    pub(super) fn set_priority(&mut self, epoch: Epoch, priority: i8) -> Result<(), Corrupt> {
        let fate = Fate { priority, ..self.snapshots.fate(epoch) };
        Arc::make_mut(&mut self.snapshots).set_fate(epoch, fate)
    }

    pub(super) fn set_hash(&mut self, epoch: Epoch, hash: ContentHash) -> Result<(), Corrupt> {
        Arc::make_mut(&mut self.snapshots).set_hash(epoch, hash)
    }

    pub(super) fn doom_snapshot(&mut self, epoch: Epoch, name: &Name) -> Result<(), Corrupt> {
        let fate = self.snapshots.fate(epoch);
        if fate.doomed || self.restoring.is_some_and(|restoring| restoring.to == epoch) {
            return Err(Corrupt::new(
                "the snapshot is deleted already, or its volume is being rolled back to it",
            ));
        }
        let snapshots = Arc::make_mut(&mut self.snapshots);
        snapshots.rename(epoch, name)?;
        snapshots.set_fate(epoch, Fate { doomed: true, ..fate })
    }

    /// Whether it was deleted, and stays for its snapshots or their clones.
    #[must_use]
    pub fn is_doomed(&self) -> bool {
        self.doomed
    }

    pub(super) fn restore(&mut self, restoring: Option<Restoring>) -> Result<(), Corrupt> {
        if restoring.is_some_and(|restoring| self.snapshots.get(restoring.to).is_none()) {
            return Err(Corrupt::new("the rollback's snapshot does not exist"));
        }
        self.restoring = restoring;
        Ok(())
    }

    /// Goes on from a snapshot, in the epoch that has just begun: what it held until then is in the snapshot before that.
    pub(super) fn roll_back(&mut self, to: Epoch, writer: Option<SessionId>) -> Result<(), Corrupt> {
        let at = self.epoch;
        let kept = self.snapshots.youngest().filter(|kept| kept.next() == at);
        let is_new = !self.map.births().has(at) && self.restoring.is_none() && !self.doomed;
        let fits = self.is_settled(to) && self.snapshots.get(to).is_some() && is_new;
        let rollback = Rollback { to, at };
        // What it was until just now hides nothing.
        if kept.is_none() || !fits || (kept != Some(to) && !self.lineage.add(rollback)) {
            return Err(Corrupt::new("the volume cannot be rolled back without a copy"));
        }
        self.lineage.under = writer;
        Ok(())
    }

    /// Whether it was rolled back while that session had it: then it may not hold what was written by that.
    #[must_use]
    pub fn was_rolled_back_under(&self, writer: SessionId) -> bool {
        self.lineage.under == Some(writer)
    }

    /// How many more rollbacks it can take. Each one makes lookups slower.
    #[must_use]
    pub fn rollbacks_left(&self) -> usize {
        ROLLBACKS_MAX - self.lineage.rollbacks().count()
    }

    /// Whether what it holds, or a snapshot of it does, goes on from that snapshot.
    pub(super) fn goes_on_from(&self, snapshot: Epoch) -> bool {
        let is_seen = |at: Epoch| !self.doomed || self.snapshots.from(at).next().is_some();
        self.lineage.rollbacks().any(|rollback| rollback.to == snapshot && is_seen(rollback.at))
    }

    /// Snapshots of what it held after that one, before it was rolled back to it: without them it would not need that one.
    pub(super) fn left_after(&self, snapshot: Epoch) -> impl Iterator<Item = &Snapshot> {
        let at = self
            .lineage
            .rollbacks()
            .filter(|rollback| rollback.to == snapshot)
            .map(|rollback| rollback.at)
            .max();
        let later = self.snapshots.from(snapshot.next());
        later.take_while(move |later| at.is_some_and(|at| later.epoch < at))
    }

    /// Rollbacks that hide nothing any more are none.
    pub(super) fn straighten(&mut self) {
        let Self { lineage, snapshots, dying, map, .. } = self;
        let is_free = |range: Range<Epoch>| {
            !snapshots.any_within(range.start, range.end) && dying.range(range).next().is_none()
        };
        let is_empty = |between: Range<Epoch>| {
            let born = map.births().epochs_from(between.start).next();
            born.is_none_or(|born| !between.contains(&born)) && is_free(between)
        };
        lineage.straighten(is_free, is_empty);
    }

    pub(super) fn delete_snapshot(&mut self, epoch: Epoch) -> Result<(), Corrupt> {
        if self.restoring.is_some_and(|restoring| restoring.to == epoch) {
            return Err(Corrupt::new("the volume is being rolled back to the deleted snapshot"));
        }
        // Of a doomed volume whose head nobody will see again.
        self.lineage.forget(epoch);
        self.stretches.remove(self.snapshots.between(epoch).ok_or_else(no_snapshot)?);
        Arc::make_mut(&mut self.snapshots).remove(epoch)?;
        Arc::make_mut(&mut self.dying).insert(epoch);
        Ok(())
    }

    /// The oldest and the youngest snapshot that read what was written to a chunk in epoch `birth` and overwritten in epoch `end`.
    fn readers(&self, chunk: Chunk, birth: Epoch, end: Epoch) -> Option<(Epoch, Epoch)> {
        let left = self.lineage.counted_left_in(birth, chunk);
        self.snapshots.readers(birth, left.map_or(end, |left| end.min(left)))
    }

    /// Whether a snapshot reads what was written in epoch `birth` and overwritten in epoch `end`.
    pub(super) fn is_read(&self, birth: Epoch, end: Epoch) -> bool {
        self.snapshots.any_within(birth, self.read_until(birth, end))
    }

    /// No later snapshot than those before this epoch needs what was written in epoch `birth`, and overwritten in epoch `end`.
    pub(super) fn read_until(&self, birth: Epoch, end: Epoch) -> Epoch {
        self.lineage.left_in(birth).map_or(end, |left| end.min(left))
    }

    /// Chunks that snapshots hold. What a rollback left on the head counts as the version below it, unless that takes no space.
    pub(super) fn held_chunks(&self) -> u64 {
        self.map.stored().max(self.left(Epoch::FIRST..self.epoch).map(|(_, chunks)| chunks).sum())
    }

    /// A page of the stretches that begin in epoch `from` or later, and where the next one begins. No chunks go with a snapshot that
    /// the volume goes on from.
    pub(super) fn held(&self, from: Epoch) -> (Vec<Stretch>, Option<Epoch>) {
        let mut stretches = self.stretches.from(from).peekable();
        let mut page: Vec<Stretch> = stretches.by_ref().take(STRETCHES_PER_PAGE).collect();
        let last = page.last().map(|((oldest, _), _)| *oldest);
        page.extend(std::iter::from_fn(|| stretches.next_if(|((oldest, _), _)| Some(*oldest) == last)));
        let next = stretches.peek().map(|((oldest, _), _)| *oldest);
        page.extend(self.left(from..next.unwrap_or(self.epoch)));
        page.retain(|((oldest, youngest), _)| {
            !self.lineage.rollbacks().any(|rollback| (*oldest..=*youngest).contains(&rollback.to))
        });
        (page, next)
    }

    /// Of each rollback the snapshots of the time that it left, if the oldest is among `begun`, and what of that lies on the head.
    fn left(&self, begun: Range<Epoch>) -> impl Iterator<Item = Stretch> + '_ {
        let mut earlier = Epoch::BEFORE_ALL;
        self.lineage.rollbacks().filter_map(move |rollback| {
            // What an earlier one left is that one's.
            let since = std::mem::replace(&mut earlier, rollback.at).max(rollback.to.next());
            let oldest =
                Some(self.snapshots.from(since).next()?.epoch).filter(|oldest| begun.contains(oldest))?;
            let youngest = self.snapshots.youngest_before(rollback.at)?;
            let chunks = self.left_heads(rollback, oldest, youngest);
            (chunks > 0).then_some(((oldest, youngest), chunks))
        })
    }

    /// Chunks that go with the live snapshots from `oldest` to `youngest`, if all of them are deleted; in parts.
    pub(super) fn held_within(&self, oldest: Epoch, youngest: Epoch) -> impl Iterator<Item = u64> + '_ {
        let concerned =
            self.lineage.rollbacks().filter(move |rollback| rollback.to < youngest && oldest < rollback.at);
        let left = concerned.map(move |rollback| self.left_heads(rollback, oldest, youngest));
        self.stretches.within(oldest, youngest).chain(left)
    }

    /// Of those the ones that lie on the head: the volume was rolled back, and nothing was written in their place.
    fn left_heads(&self, rollback: Rollback, oldest: Epoch, youngest: Epoch) -> u64 {
        let last =
            self.snapshots.youngest_before(rollback.at).filter(|last| (oldest..=youngest).contains(last));
        let Some(last) = last.filter(|last| self.lineage.left_in(*last) == Some(rollback.at)) else {
            return 0;
        };
        // Everything since the last one that stays goes with them.
        let first =
            self.snapshots.youngest_before(oldest.max(rollback.to.next())).map_or(Epoch::FIRST, Epoch::next);
        let born = self.map.births().count(first, Epoch(rollback.at.0 - 1));
        born.saturating_sub(self.stretches.within(first, last).sum())
    }

    /// The store, or a layer, has what was written to some chunks in epoch `birth` and overwritten in epoch `end`.
    pub(super) fn count_stored(&mut self, range: ChunkRange, birth: Epoch, end: Epoch) {
        if let Some(readers) = self.readers(range.first, birth, end) {
            self.stretches.add(readers, range.count);
        }
    }

    /// It has that of a chunk no more, or what is asked next counts otherwise.
    pub(super) fn count_out(&mut self, chunk: Chunk, birth: Epoch, end: Epoch) {
        if let Some(readers) = self.readers(chunk, birth, end) {
            self.stretches.take(readers, 1);
        }
    }

    /// Who reads how much of the store, counted anew from the map: costs a walk over it.
    pub(super) fn recount(&self) -> Stretches {
        let mut counted: BTreeMap<(Epoch, Epoch), u64> = BTreeMap::new();
        let mut versions = self.map.versions().peekable();
        let mut heads = self.map.heads();
        while let Some(((chunk, birth), kept)) = versions.next() {
            let next = versions.peek().filter(|((of, _), _)| *of == chunk).map(|((_, birth), _)| *birth);
            // Where there is a version there is a head birth.
            let head = || heads.find(|(of, _)| *of >= chunk).map_or(Epoch::BEFORE_ALL, |(_, birth)| birth);
            let end = next.unwrap_or_else(head);
            if kept.takes_space()
                && let Some(readers) = self.readers(chunk, birth, end)
            {
                *counted.entry(readers).or_default() += 1;
            }
        }
        let mut stretches = Stretches::default();
        counted.into_iter().for_each(|(readers, chunks)| stretches.add(readers, chunks));
        stretches
    }

    /// From their first epoch on what is written goes to layers.
    pub(super) fn make_thin(&mut self, layers: Layers) {
        self.map.name_layers(layers.from);
        self.layers = Some(layers);
    }

    /// Nothing refers to the head any more: deleted, and nothing left to reap.
    pub(super) fn is_spent(&self) -> bool {
        self.deleted && self.dying.is_empty()
    }
}
