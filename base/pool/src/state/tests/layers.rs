//! Thin volumes and clones at random, on files that hold what was written: a place that is read after it was given back, or
//! that is not the one, shows as wrong content. The first volume may be in-place until it gets a clone.

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use csnap_proto::ids::{Epoch, RequestToken, SessionId, VolumeId};
use csnap_proto::message::merge::Merge;
use csnap_proto::message::volume::{Extent, Place};
use csnap_proto::units::{Chunk, ChunkRange, ChunkSize, Layer, Location, WallMillis};
use proptest::prelude::*;

use super::world::{World, name, range, session_id};
use crate::state::{
    Attached, Burial, Kept, LayerVersions, MergePlan, Origin, RaisedRun, Record, Sharing, SupersededRun,
};

/// Chunks of the first volume: more than one page of bits.
const CHUNKS: u64 = 600;

struct Model {
    id: VolumeId,
    head: Vec<u64>,
    snapshots: BTreeMap<Epoch, Vec<u64>>,
}

struct Pool {
    world: World,
    volumes: Vec<Model>,
    /// Content of each chunk of each layer; what is not there reads as zeros.
    files: BTreeMap<(Layer, u64), u64>,
    /// The same of closed ones when they were summed.
    sums: BTreeMap<Layer, BTreeMap<u64, u64>>,
    /// What was copied out of the head of a volume that was in-place.
    stored: BTreeMap<Location, u64>,
    /// Readers, with what their snapshots hold.
    readers: BTreeMap<SessionId, (VolumeId, Epoch, Vec<Extent>, Vec<u64>)>,
    /// Where nobody has looked for holes yet.
    raised: VecDeque<RaisedRun>,
    /// A merge whose copy is made.
    copied: Option<Merge>,
}

fn index(number: u64) -> usize {
    usize::try_from(number).expect("small")
}

impl Pool {
    fn new(is_thin: bool) -> Self {
        let (volumes, files, sums, stored, readers, raised) = Default::default();
        let mut pool =
            Self { world: World::new(), volumes, files, sums, stored, readers, raised, copied: None };
        let thin = is_thin.then_some((Epoch::FIRST.next(), None));
        pool.create(CHUNKS, thin, vec![0; index(CHUNKS)]);
        pool
    }

    fn create(&mut self, chunks: u64, thin: Option<(Epoch, Option<(VolumeId, Epoch)>)>, head: Vec<u64>) {
        let number = u32::try_from(self.world.next()).expect("few");
        let id = VolumeId::new(self.world.state.term(), number).expect("fits");
        let (name, created, importer) = (name(format!("t{number}")), WallMillis(1), None);
        let (size_bytes, chunk, origin) = (chunks * 4096, ChunkSize::MIN, Origin::Pool);
        self.world.record(Record::VolumeCreate { id, name, size_bytes, chunk, origin, created, importer });
        if let Some((from, parent)) = thin {
            self.world.record(Record::VolumeThin { volume: id, from, parent });
        }
        self.volumes.push(Model { id, head, snapshots: BTreeMap::new() });
    }

    fn content(&self, volume: VolumeId, extents: &[Extent]) -> Vec<u64> {
        let in_layer = |layer, chunk| {
            let found = self.files.get(&(layer, chunk)).copied().unwrap_or(0);
            if let Some(sums) = self.sums.get(&layer) {
                assert_eq!(
                    found,
                    sums.get(&chunk).copied().unwrap_or(0),
                    "{chunk} of {layer:?}, which is closed"
                );
            }
            found
        };
        let of = |extent: &Extent| {
            let place = extent.place;
            extent.range.chunks().zip(0..).map(move |(chunk, nth)| match place {
                Place::Layer(layer) => in_layer(layer, chunk.0),
                Place::Origin => in_layer(Layer::head(volume), chunk.0),
                Place::Store(at) => {
                    assert_eq!(volume, self.volumes[0].id, "a clone has nothing in the store");
                    self.stored[&at.plus(nth)]
                }
                Place::Zero => 0,
                Place::Base(_) => panic!("only settled snapshots have clones here"),
            })
        };
        extents.iter().flat_map(of).collect()
    }

    fn head_of(&self, volume: usize) -> Vec<Extent> {
        let Model { id, head, .. } = &self.volumes[volume];
        let whole = range(0, head.len() as u64);
        if self.world.state.volume(*id).expect("lives").is_layered() {
            return self.world.state.head_map(*id, whole);
        }
        vec![Extent { range: whole, place: Place::Layer(Layer::head(*id)) }]
    }

    fn write(&mut self, volume: usize, first: u64, count: u64, content: u64) {
        let id = self.volumes[volume].id;
        let of = self.world.state.volume(id).expect("lives");
        let (layer, birth, is_layered) = (of.current_layer(), of.epoch, of.is_layered());
        let count = count.min((self.volumes[volume].head.len() as u64).saturating_sub(first));
        if count == 0 {
            return;
        }
        if !is_layered {
            self.copy_out(id, birth, range(first, count));
        }
        for chunk in first..first + count {
            self.files.insert((layer, chunk), content);
            self.volumes[volume].head[index(chunk)] = content;
        }
        if is_layered {
            self.world.record(Record::Raised { volume: id, birth, ranges: vec![range(first, count)] });
            self.raised.push_back(RaisedRun { volume: id, epoch: birth, range: range(first, count) });
        }
    }

    /// Before chunks are overwritten in place.
    fn copy_out(&mut self, volume: VolumeId, birth: Epoch, range: ChunkRange) {
        for (run, sharing) in self.world.state.head_runs(volume, range) {
            let Sharing::Shared { birth: old_birth } = sharing else { continue };
            for chunk in run.chunks() {
                let at = self.world.reserve(1, 1)[0].at;
                let content = self.files.get(&(Layer::head(volume), chunk.0)).copied().unwrap_or(0);
                self.stored.insert(at, content);
                let run = SupersededRun { range: ChunkRange::one(chunk), old_birth, place: Kept::Store(at) };
                self.world.record(Record::Superseded { volume, birth, runs: vec![run] });
            }
        }
    }

    fn snapshot(&mut self, volume: usize) {
        let Model { id, head, snapshots } = &mut self.volumes[volume];
        let of = self.world.state.volume(*id).expect("lives");
        if of.is_doomed() {
            return;
        }
        let (volume, epoch, size_bytes) = (*id, of.epoch, of.size_bytes);
        let (name, created, token) = (name(format!("s{}", epoch.0)), WallMillis(2), RequestToken([3; 16]));
        snapshots.insert(epoch, head.clone());
        self.world.record(Record::SnapshotCreate { volume, epoch, name, size_bytes, created, token });
        let priority = i8::try_from(epoch.0 % 3).expect("small") - 1;
        self.world.record(Record::SnapshotPriority { volume, epoch, priority });
    }

    fn nth(&self, volume: usize, nth: usize) -> Option<Epoch> {
        let live = &self.volumes[volume].snapshots;
        live.keys().nth(nth % live.len().max(1)).copied()
    }

    fn clone_one(&mut self, volume: usize, nth: usize) {
        let Some(epoch) = self.nth(volume, nth).filter(|_| self.volumes.len() < 8) else { return };
        let Model { id, snapshots, .. } = &self.volumes[volume];
        let (id, image) = (*id, snapshots[&epoch].clone());
        let of = self.world.state.volume(id).expect("lives");
        let from = of.epoch;
        if !of.is_settled(epoch) {
            if of.layers_from().is_some() || !of.is_unchanged_since(epoch) {
                return;
            }
            self.world.record(Record::VolumeThin { volume: id, from, parent: None });
        }
        self.create(image.len() as u64, Some((Epoch::FIRST, Some((id, epoch)))), image);
    }

    /// Rolls a volume back to a snapshot, after one of what it holds.
    fn roll_back(&mut self, volume: usize, nth: usize) {
        let (Some(to), id) = (self.nth(volume, nth), self.volumes[volume].id) else { return };
        let of = self.world.state.volume(id).expect("lives");
        if !of.is_settled(to) || of.rollbacks_left() == 0 || of.is_doomed() {
            return;
        }
        self.snapshot(volume);
        self.world.record(Record::VolumeRollback { volume: id, to });
        let model = &mut self.volumes[volume];
        model.head = model.snapshots[&to].clone();
    }

    fn flatten(&mut self, volume: usize) {
        let id = self.volumes[volume].id;
        let of = self.world.state.volume(id).expect("lives");
        let Some((parent, epoch)) = of.parent().filter(|_| self.world.state.reader_through(id).is_none())
        else {
            return;
        };
        let oldest = self.nth(volume, 0).unwrap_or(of.epoch);
        let (written, _) = self.world.state.changes(id, (Epoch::BEFORE_ALL, oldest), None);
        let parent = self.volumes.iter().find(|model| model.id == parent).expect("it has a clone");
        for (chunk, content) in (0..).zip(parent.snapshots[&epoch].clone()) {
            let is_written = written.iter().any(|run| run.first.0 <= chunk && chunk < run.end().0);
            if !is_written && content != 0 {
                self.files.insert((Layer::head(id), chunk), content);
            }
        }
        self.world.record(Record::VolumeFlattened { volume: id });
    }

    fn delete(&mut self, volume: usize, nth: usize) {
        let Some(epoch) = self.nth(volume, nth) else { return };
        let id = self.volumes[volume].id;
        if !self.world.state.is_needed(id, epoch) {
            self.volumes[volume].snapshots.remove(&epoch);
            self.world.record(Record::SnapshotDelete { volume: id, epoch });
        } else if !self.world.state.is_doomed(id, epoch) {
            let name = name(format!("d{}", self.world.next()));
            self.world.record(Record::SnapshotDoom { volume: id, epoch, name });
        }
    }

    fn delete_volume(&mut self, volume: usize) {
        let Model { id, snapshots, .. } = &self.volumes[volume];
        let (id, all) = (*id, snapshots.len());
        if volume == 0 {
            return;
        }
        if all == 0 {
            self.volumes.remove(volume);
            self.world.record(Record::VolumeDelete { volume: id });
        } else if !self.world.state.volume(id).expect("lives").is_doomed() {
            let name = name(format!("d{}", self.world.next()));
            self.world.record(Record::VolumeDoom { volume: id, name });
        }
    }

    /// Something that was deleted while it had clones; false if there is nothing that may go.
    fn end_doomed(&mut self) -> bool {
        let Some(record) = self.world.state.next_doomed() else { return false };
        match &record {
            Record::SnapshotDelete { volume, epoch } => {
                let of = self.volumes.iter_mut().find(|model| model.id == *volume);
                of.expect("lives").snapshots.remove(epoch).expect("it was there until now");
            }
            Record::VolumeDelete { volume } => self.volumes.retain(|model| model.id != *volume),
            other => panic!("{other:?}"),
        }
        self.world.record(record);
        true
    }

    fn open(&mut self, volume: usize, nth: usize) {
        let Some(epoch) = self.nth(volume, nth) else { return };
        let session = session_id(self.world.next());
        let Model { id, snapshots, .. } = &self.volumes[volume];
        let (id, image) = (*id, snapshots[&epoch].clone());
        self.world.open(session, Attached::Snapshot(id, epoch));
        let mut extents = self.world.state.locate(id, epoch, range(0, image.len() as u64));
        // What is on the origin of a volume in place is confirmed after it was read.
        let is_found = |extent: &Extent| extent.place != Place::Origin;
        let image = if extents.iter().all(is_found) { image } else { Vec::new() };
        extents.retain(|_| !image.is_empty());
        self.readers.insert(session, (id, epoch, extents, image));
    }

    fn end(&mut self, nth: usize) {
        if let Some(session) = self.readers.keys().nth(nth).copied() {
            self.readers.remove(&session);
            self.world.record(Record::SessionEnd { session });
        }
    }

    fn sum(&mut self, layer: Layer) {
        let whole = (layer, 0)..=(layer, u64::MAX);
        let content = self.files.range(whole).map(|((_, chunk), content)| (*chunk, *content)).collect();
        self.sums.insert(layer, content);
        self.world.record(Record::LayerSummed { layer });
    }

    fn find_holes(&mut self) {
        let (found, looked_at) = self.world.state.superseded_by(self.raised.iter().copied());
        RaisedRun::drop_chunks(&mut self.raised, looked_at);
        for LayerVersions { layer, birth, mut chunks, .. } in found {
            // Also where there is none: nothing but counts may depend on it.
            chunks.retain(|chunk| !self.files.contains_key(&(layer, chunk.0)) || chunk.0 % 16 == 15);
            let ranges: Vec<_> = BTreeSet::from_iter(chunks).into_iter().map(ChunkRange::one).collect();
            if !ranges.is_empty() {
                self.world.record(Record::HolesFound { volume: layer.volume, birth, ranges });
            }
        }
    }

    /// One piece of background work; false if there is none.
    fn tidy(&mut self, budget: usize) -> bool {
        self.find_holes();
        if let Some(layer) = self.world.state.next_unsummed(&BTreeSet::new()) {
            self.sum(layer);
            return true;
        }
        if self.end_doomed() {
            return true;
        }
        let in_use = self.copied.iter().flat_map(|merge| merge.sources().chain([merge.target])).collect();
        if let Some(burial) = self.world.state.next_burial(budget, &in_use) {
            self.bury(burial);
            return true;
        }
        let removable: Vec<VolumeId> = self.world.state.removable_heads().collect();
        for volume in removable {
            let mut layers = self.world.state.removable_layers(volume);
            layers.push(Layer::head(volume));
            self.files.retain(|(layer, _), _| !layers.contains(layer));
            // Files that are removed are still there for whoever has them open; for others there are errors.
            let readers = self.readers.values_mut().filter(|(of, ..)| *of == volume);
            readers.for_each(|(_, _, extents, image)| (*extents, *image) = (Vec::new(), Vec::new()));
            self.world.record(Record::HeadRemoved { volume });
        }
        self.world.reap(budget)
    }

    /// The next step of a merge in any volume; false if there is none.
    fn merge(&mut self) -> bool {
        let state = &self.world.state;
        let ready =
            || state.volumes().filter(|volume| volume.is_reclaimed() && state.late_reader(volume).is_none());
        let recalled = state.volumes().find_map(|volume| volume.recall().cloned());
        if let Some(merge) = recalled {
            self.follow(&merge);
            self.world.record(Record::MergeRecalled { volume: merge.target.volume });
        } else if let Some(merge) = self.copied.take() {
            if ready().any(|volume| volume.id == merge.target.volume) {
                self.world.record(Record::MergeSwitched(merge));
            }
        } else {
            let plan = |volume, epoch| match state.plan_merge(volume, Epoch(epoch), &BTreeSet::new()) {
                MergePlan::Copy(merge) => Some(merge),
                _ => None,
            };
            let Some(merge) =
                ready().find_map(|volume| (0..volume.epoch.0).find_map(|epoch| plan(volume, epoch)))
            else {
                return false;
            };
            self.world.record(Record::MergeBegun(merge.clone()));
            for (source, chunk) in
                merge.moves().flat_map(|(source, range)| range.chunks().map(move |chunk| (source, chunk.0)))
            {
                let content = self.files[&(source, chunk)];
                self.files.insert((merge.target, chunk), content);
                self.sums.get_mut(&merge.target).expect("a target has checksums").insert(chunk, content);
            }
            self.copied = Some(merge);
        }
        true
    }

    /// Readers correct the locations that they know.
    fn follow(&mut self, merge: &Merge) {
        let moved = |Extent { range, place }: Extent| match place {
            Place::Layer(layer) => Vec::from_iter(range.chunks().map(|chunk| {
                let has_moved = merge.moves().any(|(source, run)| source == layer && run.contains(chunk));
                Extent {
                    range: ChunkRange::one(chunk),
                    place: Place::Layer(if has_moved { merge.target } else { layer }),
                }
            })),
            _ => vec![Extent { range, place }],
        };
        for (_, _, extents, _) in self.readers.values_mut() {
            *extents = extents.drain(..).flat_map(moved).collect();
        }
    }

    fn settle(&mut self) {
        while self.tidy(1000) || self.merge() {}
    }

    fn bury(&mut self, burial: Burial) {
        match burial {
            Burial::Punch { layer, ranges, .. } => {
                for chunk in ranges.iter().flat_map(|range| range.chunks()) {
                    self.files.remove(&(layer, chunk.0));
                }
                self.world.record(Record::LayerPunched { layer, ranges });
            }
            Burial::Remove { layer } => {
                self.files.retain(|(of, _), _| *of != layer);
                self.world.record(Record::LayerRemoved { layer });
            }
        }
    }

    /// What is read of a closed layer is known to be.
    fn expect_seen(&self, extents: &[Extent]) {
        for Extent { range, place } in extents {
            if let Place::Layer(layer) = place
                && self.sums.contains_key(layer)
            {
                let is_seen = |chunk: Chunk| self.world.state.is_seen(*layer, chunk.0 * 4096);
                assert!(range.chunks().all(is_seen), "{range:?} of {layer:?}");
            }
        }
    }

    fn check(&self) {
        if let Err(problems) = self.world.state.check() {
            panic!("{problems:#?}");
        }
        for (nth, Model { id, head, snapshots }) in self.volumes.iter().enumerate() {
            // Nobody will see the head of a doomed volume again.
            let is_seen = !self.world.state.volume(*id).expect("lives").is_doomed();
            let held = self.content(*id, &self.head_of(nth));
            assert!(!is_seen || held == *head, "the head of volume {nth}");
            self.expect_seen(&self.head_of(nth));
            for (epoch, image) in snapshots {
                let extents = self.world.state.locate(*id, *epoch, range(0, image.len() as u64));
                assert_eq!(&self.content(*id, &extents), image, "snapshot {epoch} of volume {nth}");
                self.expect_seen(&extents);
            }
            self.check_changes(nth);
        }
        for (volume, epoch, extents, image) in self.readers.values() {
            assert_eq!(
                &self.content(*volume, extents),
                image,
                "what a reader of {volume}@{epoch} found before"
            );
        }
    }

    /// Between two snapshots at least everything that differs was written.
    fn check_changes(&self, volume: usize) {
        let Model { id, snapshots, head } = &self.volumes[volume];
        let of = self.world.state.volume(*id).expect("lives");
        let now = of.epoch;
        let all = snapshots.iter().chain((!of.is_doomed()).then_some((&now, head)));
        for (from, until) in all.clone().flat_map(|from| all.clone().map(move |until| (from, until))) {
            let (runs, _) = self.world.state.changes(*id, (*from.0, *until.0), None);
            let told: BTreeSet<u64> = runs.iter().flat_map(|run| run.chunks().map(|chunk| chunk.0)).collect();
            let differ = (0..).zip(from.1.iter().zip(until.1)).filter(|(_, (a, b))| a != b);
            assert!(differ.into_iter().all(|(chunk, _)| told.contains(&chunk)), "{} to {}", from.0, until.0);
        }
    }

    /// Deletes every snapshot that may go: then no file has anything that no head shows.
    fn wind_up(&mut self) {
        while !self.readers.is_empty() {
            self.end(0);
        }
        for _ in 0..8 {
            for volume in (0..self.volumes.len()).rev() {
                for nth in (0..self.volumes[volume].snapshots.len()).rev() {
                    self.delete(volume, nth);
                }
                self.delete_volume(volume);
            }
            self.check();
            while self.tidy(3) || self.merge() {}
            self.check();
        }
        assert_eq!(self.volumes.len(), 1, "all clones are gone");
        let needed: BTreeSet<(Layer, u64)> = self
            .head_of(0)
            .iter()
            .flat_map(|extent| {
                let Place::Layer(layer) = extent.place else { panic!("no clone") };
                extent.range.chunks().map(move |chunk| (layer, chunk.0))
            })
            .collect();
        assert!(self.files.keys().all(|place| needed.contains(place)), "nothing else takes space");
        assert_eq!(self.world.state.store_bytes(self.volumes[0].id), 0);
        assert!(self.world.state.layers().count() <= 1, "only the open layer is left beside the head file");
    }
}

#[derive(Clone, Debug)]
enum Step {
    Write { volume: usize, first: u64, count: u64 },
    Snapshot { volume: usize },
    Clone { volume: usize, nth: usize },
    Delete { volume: usize, nth: usize },
    DeleteVolume { volume: usize },
    Flatten { volume: usize },
    RollBack { volume: usize, nth: usize },
    Open { volume: usize, nth: usize },
    End { nth: usize },
    Tidy { budget: usize },
    Merge,
}

fn step() -> impl Strategy<Value = Step> {
    let volume = 0..4usize;
    prop_oneof![
        8 => (volume.clone(), 500..530u64, 1..6u64)
            .prop_map(|(volume, first, count)| Step::Write { volume, first, count }),
        3 => (volume.clone(), 0..CHUNKS, 1..90u64)
            .prop_map(|(volume, first, count)| Step::Write { volume, first, count }),
        5 => volume.clone().prop_map(|volume| Step::Snapshot { volume }),
        2 => (volume.clone(), 0..9usize).prop_map(|(volume, nth)| Step::Clone { volume, nth }),
        5 => (volume.clone(), 0..9usize).prop_map(|(volume, nth)| Step::Delete { volume, nth }),
        1 => volume.clone().prop_map(|volume| Step::DeleteVolume { volume }),
        2 => volume.clone().prop_map(|volume| Step::Flatten { volume }),
        2 => (volume.clone(), 0..9usize).prop_map(|(volume, nth)| Step::RollBack { volume, nth }),
        1 => (volume, 0..9usize).prop_map(|(volume, nth)| Step::Open { volume, nth }),
        1 => (0..4usize).prop_map(|nth| Step::End { nth }),
        9 => (1..20usize).prop_map(|budget| Step::Tidy { budget }),
        9 => Just(Step::Merge),
    ]
}

fn run(pool: &mut Pool, step: &Step) {
    let volumes = pool.volumes.len();
    match *step {
        Step::Write { volume, first, count } => {
            let content = pool.world.next();
            pool.write(volume % volumes, first, count, content);
        }
        Step::Snapshot { volume } => pool.snapshot(volume % volumes),
        Step::Clone { volume, nth } => pool.clone_one(volume % volumes, nth),
        Step::Delete { volume, nth } => pool.delete(volume % volumes, nth),
        Step::DeleteVolume { volume } => pool.delete_volume(volume % volumes),
        Step::Flatten { volume } => pool.flatten(volume % volumes),
        Step::RollBack { volume, nth } => pool.roll_back(volume % volumes, nth),
        Step::Open { volume, nth } => pool.open(volume % volumes, nth),
        Step::End { nth } => pool.end(nth),
        Step::Tidy { budget } => drop(pool.tidy(budget)),
        Step::Merge => {
            while pool.tidy(1000) {}
            pool.merge();
        }
    }
}

#[test]
fn a_snapshot_older_than_what_was_overwritten_in_place_never_settles() {
    let mut pool = Pool::new(false);
    pool.snapshot(0);
    pool.write(0, 5, 1, 7);
    pool.snapshot(0);
    pool.clone_one(0, 1);
    pool.delete_volume(1);
    pool.delete(0, 1);
    // What told of the write in place is gone with this one, and the older snapshot's content still is in the store.
    pool.write(0, 5, 1, 8);
    while pool.tidy(3) {}
    let volume = pool.world.state.volume(pool.volumes[0].id).expect("lives");
    assert!(volume.is_layered() && !volume.is_settled(Epoch::FIRST));
    pool.check();
    pool.world.check_recovery();
}

#[test]
fn a_volume_that_was_rolled_back_is_one_like_others_once_what_it_left_is_deleted() {
    let mut pool = Pool::new(true);
    pool.write(0, 0, 10, 1);
    pool.snapshot(0);
    pool.write(0, 0, 5, 2);
    pool.roll_back(0, 0);
    let id = pool.volumes[0].id;
    let kept = pool.nth(0, 1).expect("of what it held");
    assert_eq!(pool.world.state.own_bytes(id, kept), 5 * 4096, "what it had written");
    pool.write(0, 2, 2, 3);
    assert_eq!(pool.world.state.own_bytes(id, kept), 5 * 4096);
    pool.snapshot(0);
    pool.roll_back(0, 1);
    assert_eq!(pool.volumes[0].head[..6], [2, 2, 2, 2, 2, 1], "the way back from the way back");
    pool.roll_back(0, 2);
    assert_eq!(pool.volumes[0].head[..6], [1, 1, 3, 3, 1, 1]);
    pool.check();
    let is_rolled_back =
        |pool: &Pool| pool.world.state.volume(id).expect("lives").lineage.rollbacks().next().is_some();
    // One that it goes on from stays as long as what was made before it was rolled back.
    pool.delete(0, 0);
    while pool.tidy(2) {}
    assert!(is_rolled_back(&pool) && pool.world.state.is_doomed(id, Epoch::FIRST));
    (1..pool.volumes[0].snapshots.len()).rev().for_each(|nth| pool.delete(0, nth));
    while pool.tidy(2) {
        pool.check();
        pool.world.check_recovery();
    }
    assert!(!is_rolled_back(&pool) && pool.volumes[0].snapshots.is_empty());
    assert_eq!(pool.files.len(), 10, "what it holds, and nothing else");
}

#[test]
fn snapshots_of_a_flattened_clone_keep_what_they_had_of_its_parent_and_hold_its_space() {
    let mut pool = Pool::new(true);
    pool.write(0, 0, 100, 1);
    pool.snapshot(0);
    pool.clone_one(0, 0);
    pool.write(1, 0, 10, 2);
    pool.snapshot(1);
    pool.write(1, 5, 45, 3);
    pool.clone_one(1, 0);
    let (id, held) =
        (pool.volumes[1].id, |pool: &Pool| pool.world.state.store_bytes(pool.volumes[1].id) / 4096);
    pool.snapshot(2);
    pool.open(2, 0);
    assert!(
        pool.world.state.clone().apply(&Record::VolumeFlattened { volume: id }).is_err(),
        "he knows the parent"
    );
    pool.end(0);
    pool.flatten(1);
    pool.delete(0, 0);
    pool.write(0, 0, 100, 4);
    assert_eq!(held(&pool), 5);
    while pool.tidy(2) {
        pool.check();
        pool.world.check_recovery();
    }
    assert_eq!(held(&pool), 45);
    pool.wind_up();
}

#[test]
fn layers_and_the_map_depend_only_on_the_snapshots_that_exist() {
    let mut pool = Pool::new(true);
    for hour in 0..200 {
        pool.snapshot(0);
        pool.write(0, hour, 1, hour + 1);
        if hour >= 3 {
            pool.delete(0, 0);
        }
        pool.settle();
    }
    pool.check();
    let volume = pool.world.state.volume(pool.volumes[0].id).expect("lives");
    assert_eq!((pool.world.state.layers().count(), volume.map.heads().count()), (3, 3));
}

#[test]
fn the_smaller_layer_moves_into_the_larger() {
    for (counts, target) in [([9, 2], 2), ([2, 9], 3)] {
        let mut pool = Pool::new(true);
        for (first, count) in [0, 100].into_iter().zip(counts) {
            pool.snapshot(0);
            pool.write(0, first, count, 7);
        }
        pool.snapshot(0);
        pool.delete(0, 1);
        pool.settle();
        pool.check();
        assert!(pool.files.keys().all(|(layer, _)| layer.epoch == Epoch(target)), "{:?}", pool.files);
    }
}

#[test]
fn a_diff_misses_nothing_that_a_merge_moves_behind_its_cursor() {
    const PAGES: u64 = 1100;
    let mut pool = Pool::new(true);
    pool.create(PAGES * 512, Some((Epoch::FIRST.next(), None)), vec![0; index(PAGES * 512)]);
    pool.snapshot(1);
    (1..PAGES).for_each(|page| pool.write(1, page * 512, 1, 1));
    pool.snapshot(1);
    pool.write(1, 0, 1, 2);
    pool.snapshot(1);
    let (id, span) = (pool.volumes[1].id, (Epoch(1), Epoch(3)));
    let (mut runs, mut after) = pool.world.state.changes(id, span, None);
    assert!(after.is_some());
    pool.delete(1, 1);
    pool.settle();
    while after.is_some() {
        let (more, next) = pool.world.state.changes(id, span, after);
        runs.extend(more);
        // As released clients do.
        after = next.filter(|next| Some(*next) > after);
    }
    assert_eq!(BTreeSet::from_iter(runs.iter().map(|run| run.first)).len(), index(PAGES));
}

#[test]
fn volumes_take_turns_in_giving_space_back() {
    let mut pool = Pool::new(true);
    pool.create(CHUNKS, Some((Epoch::FIRST.next(), None)), vec![0; index(CHUNKS)]);
    for volume in [0, 1] {
        pool.snapshot(volume);
        pool.write(volume, 0, 1, 1);
        pool.delete(volume, 0);
    }
    while pool.end_doomed() || pool.world.reap(100) {}
    let next = |after| {
        let (Burial::Punch { layer, .. } | Burial::Remove { layer }) =
            pool.world.state.next_burial_of(after, 1, &BTreeSet::new(), |_| 0)?;
        Some(layer.volume)
    };
    let [first, second] = [0, 1].map(|volume| Some(pool.volumes[volume].id));
    assert_eq!([None, first, second].map(next), [first, second, first]);
}

#[test]
fn a_look_up_goes_through_any_number_of_clones() {
    const DEPTH: usize = 10_000;
    let mut pool = Pool::new(true);
    pool.write(0, 0, CHUNKS, 1);
    for depth in 0..DEPTH {
        pool.snapshot(depth);
        let parent = (pool.volumes[depth].id, pool.nth(depth, 0).expect("just made"));
        pool.create(CHUNKS, Some((Epoch::FIRST, Some(parent))), pool.volumes[depth].head.clone());
        if depth % 1000 == 0 {
            pool.write(depth + 1, depth as u64 / 1000, 2, depth as u64 + 2);
        }
    }
    let Model { id, head, .. } = &pool.volumes[DEPTH];
    assert_eq!(head[..3], [2, 1002, 2002]);
    assert_eq!(head.last(), Some(&1), "something is of the very first");
    assert_eq!(&pool.content(*id, &pool.head_of(DEPTH)), head);
    pool.world.check_recovery();
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(64))]

    #[test]
    fn thin_volumes_and_clones_hold_what_they_should_and_nothing_else(
        is_thin: bool,
        steps in prop::collection::vec(step(), 1..160),
    ) {
        let mut pool = Pool::new(is_thin);
        for (i, step) in steps.iter().enumerate() {
            run(&mut pool, step);
            if i % 8 == 0 {
                pool.check();
            }
        }
        pool.check();
        pool.world.check_recovery();
        pool.wind_up();
        pool.world.check_recovery();
    }
}
