//! The invariants of the state, verified: by the loader, by the offline verifier, by tests.

use std::collections::{BTreeMap, BTreeSet};

use csnap_proto::ids::{Epoch, VolumeId};
use csnap_proto::units::{Chunk, StoreExtent};

use super::arena::Mark;
use super::layers::Layers;
use super::pending::Chore;
use super::record::Kept;
use super::volume::{EPOCH_MAX, Volume};
use super::{Corrupt, State, arena_block};

/// Problems reported of one state; a damaged one has either few or no end of them.
const PROBLEMS_MAX: usize = 100;

/// Gathers problems, up to a limit.
struct Report(Vec<String>);

impl Report {
    fn add(&mut self, problem: impl Into<String>) {
        if self.0.len() < PROBLEMS_MAX {
            self.0.push(problem.into());
        }
    }

    fn expect(&mut self, good: bool, problem: impl FnOnce() -> String) {
        if !good {
            self.add(problem());
        }
    }

    /// The first problem.
    fn into_result(self) -> Result<(), Corrupt> {
        self.0.into_iter().next().map_or(Ok(()), |what| Err(Corrupt::new(what)))
    }
}

impl State {
    /// Verifies every invariant; each problem is one line. Costs a walk over everything.
    pub fn check(&self) -> Result<(), Vec<String>> {
        let mut report = Report(Vec::new());
        self.check_names(&mut report);
        for chore in Chore::ALL {
            let those = self.volumes.values().filter(|volume| volume.has(chore)).map(|volume| &volume.id);
            report.expect(those.eq(&self.pending[chore as usize]), || {
                "an index of volumes with pending background work is wrong".to_owned()
            });
        }
        self.sessions.check(&mut |problem| report.add(problem));
        self.check_attached(&mut report);
        for volume in self.volumes.values() {
            volume.snapshots.check(&mut |problem| report.add(format!("volume {}: {problem}", volume.name)));
            volume.check_epochs(&mut report);
            volume.check_versions(&mut report);
            volume.check_births(&mut report);
            volume.check_dead(&mut report);
            volume.check_buried(&mut report);
            report.expect(volume.stretches.agrees_with(&volume.recount()), || {
                format!("volume {}: the space accounting of its snapshots is wrong", volume.name)
            });
        }
        self.check_clones(&mut report);
        self.check_places(&mut report);
        if report.0.is_empty() { Ok(()) } else { Err(report.0) }
    }

    /// What of the invariants loading row by row cannot see: what one row says of another.
    pub(super) fn check_loaded(&self) -> Result<(), Corrupt> {
        let mut report = Report(Vec::new());
        self.check_attached(&mut report);
        self.volumes.values().for_each(|volume| volume.check_epochs(&mut report));
        report.into_result()
    }

    /// The same of entries: costs a walk over them.
    pub(super) fn check_versions(&self) -> Result<(), Corrupt> {
        let mut report = Report(Vec::new());
        self.volumes.values().for_each(|volume| volume.check_versions(&mut report));
        report.into_result()
    }

    fn check_names(&self, report: &mut Report) {
        let named: BTreeMap<_, _> = self.volumes().map(|volume| (volume.name.clone(), volume.id)).collect();
        report.expect(named == self.names, || {
            "the index of volume names does not match the volumes".to_owned()
        });
    }

    fn check_attached(&self, report: &mut Report) {
        for session in self.sessions.iter() {
            if let Some(volume) = session.attached.writes() {
                report.expect(self.volume(volume).is_some(), || {
                    format!("session {} writes a volume that does not exist", session.id)
                });
            }
            let closed = session.confirmed < self.space.frees.open.id;
            report.expect(closed, || {
                format!("session {} has confirmed space that was never freed", session.id)
            });
        }
    }

    /// Every clone has its parent, and is known to have it.
    fn check_clones(&self, report: &mut Report) {
        let of = |volume: &Volume| volume.parent().map(|(parent, epoch)| (parent, epoch, volume.id));
        let clones: BTreeSet<_> = self.volumes.values().filter_map(of).collect();
        report.expect(clones == self.clones, || "the index of clones does not match the volumes".to_owned());
        for volume in self.volumes() {
            let is_there = volume.parent().is_none_or(|(of, epoch)| self.snapshot(of, epoch).is_some());
            report.expect(is_there, || format!("volume {}: its parent snapshot does not exist", volume.name));
        }
    }

    /// Every place is kept once, by a version or a batch, and exactly those are taken.
    fn check_places(&self, report: &mut Report) {
        let mut kept: BTreeSet<StoreExtent> = BTreeSet::new();
        let mut stored: BTreeMap<VolumeId, u64> = BTreeMap::new();
        for volume in self.volumes.values() {
            for ((chunk, _), place) in volume.map.versions() {
                *stored.entry(volume.id).or_default() += u64::from(place.takes_space());
                let Kept::Store(at) = place else { continue };
                let fresh = kept.insert(StoreExtent { at, blocks: volume.chunk.blocks() });
                report.expect(fresh, || {
                    format!(
                        "volume {}: chunk {chunk:?} shares {} with another chunk",
                        volume.name,
                        arena_block(at)
                    )
                });
            }
            let counted = stored.get(&volume.id).copied().unwrap_or(0);
            report.expect(counted == volume.map.stored(), || {
                format!("volume {}: the count of copied-out chunks is wrong", volume.name)
            });
        }
        for (batch, _, extents) in self.space.frees.iter() {
            for extent in extents {
                report.expect(kept.insert(*extent), || {
                    format!(
                        "batch {batch} frees {}, which is in use or freed already",
                        arena_block(extent.at)
                    )
                });
            }
        }
        let mut blocks: BTreeMap<_, u64> = BTreeMap::new();
        let mut before: Option<StoreExtent> = None;
        for extent in &kept {
            let key = (extent.at.term, extent.at.arena);
            let apart = before
                .is_none_or(|b| (b.at.term, b.at.arena) != key || b.at.block + b.blocks <= extent.at.block);
            report.expect(apart, || format!("two allocations overlap at {}", arena_block(extent.at)));
            *blocks.entry(key).or_default() += u64::from(extent.blocks);
            let arena = self.space.arenas.get(&key);
            let whole =
                |mark| arena.is_some_and(|arena| arena.all(mark, extent.at.block, extent.blocks, true));
            report.expect(whole(Mark::Taken) && whole(Mark::Backed), || {
                format!("{} is in use, but not allocated or not reserved", arena_block(extent.at))
            });
            before = Some(*extent);
        }
        for (key, arena) in &self.space.arenas {
            let counted = blocks.get(key).copied().unwrap_or(0);
            report.expect(u64::from(arena.taken()) == counted, || {
                format!(
                    "arena {}/{} has {} blocks allocated, but {counted} in use",
                    key.0,
                    key.1,
                    arena.taken()
                )
            });
            report.expect(self.space.with_room.contains(key) == (arena.available() > 0), || {
                format!("the index of arenas with free space is wrong about arena {}/{}", key.0, key.1)
            });
        }
    }
}

impl Volume {
    fn check_epochs(&self, report: &mut Report) {
        let name = &self.name;
        let live: Vec<Epoch> = self.snapshots.from(Epoch(0)).map(|snapshot| snapshot.epoch).collect();
        let ended = |epoch: &Epoch| (Epoch::FIRST..self.epoch).contains(epoch);
        let good = live.iter().chain(&*self.dying).all(ended);
        report.expect(good, || format!("volume {name}: a snapshot is not older than the volume"));
        let apart = live.iter().all(|epoch| !self.dying.contains(epoch));
        report.expect(apart, || format!("volume {name}: a snapshot is both present and deleted"));
        let at = self.reaping.map(|reaping| reaping.snapshot);
        report.expect(at.is_none_or(|at| self.dying.contains(&at)), || {
            format!("volume {name}: a snapshot is being reclaimed, but was not deleted")
        });
        report.expect(!self.deleted || live.is_empty(), || {
            format!("volume {name}: it is deleted, but has snapshots")
        });
        let goes_on =
            self.lineage.rollbacks().all(|rollback| live.contains(&rollback.to) && rollback.at <= self.epoch);
        report.expect(goes_on, || {
            format!("volume {name}: the snapshot that it was rolled back to does not exist")
        });
        let kept = self.restoring.is_none_or(|restoring| live.contains(&restoring.to));
        report.expect(kept, || {
            format!("volume {name}: it is being rolled back to a snapshot that does not exist")
        });
    }

    /// Births ascend up to the head's, which is there exactly where a version is.
    fn check_versions(&self, report: &mut Report) {
        let mut versions = self.map.versions().peekable();
        for (chunk, head) in self.map.heads() {
            let mut count = 0;
            while let Some(((_, birth), _)) = versions.next_if(|((c, _), _)| *c == chunk) {
                count += 1;
                report.expect(birth < head, || {
                    format!(
                        "volume {}: an old version of chunk {chunk:?} is not older than the current one",
                        self.name
                    )
                });
            }
            let inside = (count > 0 || self.map.is_named(head)) && head <= self.epoch;
            report.expect(inside, || {
                format!(
                    "volume {}: the current version of chunk {chunk:?} has an invalid epoch or offset",
                    self.name
                )
            });
        }
        if let Some(dead) = self.layers.as_ref().map(|layers| &layers.dead) {
            let counted = dead.layers().flat_map(|layer| dead.of(layer)).count() as u64;
            report.expect(counted == dead.chunks(), || {
                format!("volume {}: the count of reclaimable chunks is wrong", self.name)
            });
        }
        if let Some(layers) = self.layers.as_ref().filter(|layers| layers.parent.is_none()) {
            let is_counted = |chunk: &Chunk| layers.inheriting.is_none_or(|next| *chunk < next);
            let mut counted = self.map.versions().take_while(|((chunk, _), _)| is_counted(chunk));
            report.expect(counted.all(|(_, kept)| kept != Kept::Inherited), || {
                format!("volume {}: it has inherited chunks, but is not a clone", self.name)
            });
        }
        report.expect(versions.next().is_none(), || {
            format!("volume {}: a chunk has an old version, but no current one", self.name)
        });
    }

    fn check_births(&self, report: &mut Report) {
        let heads = self.map.heads().map(|(chunk, birth)| (birth, chunk));
        let versions = self.map.versions().map(|((chunk, birth), _)| (birth, chunk));
        let born: BTreeSet<(Epoch, Chunk)> =
            heads.chain(versions).filter(|(birth, _)| *birth > Epoch::BEFORE_ALL).collect();
        let same = born.iter().copied().eq(self.map.births().iter());
        report.expect(same, || {
            format!("volume {}: the index by epoch does not match the chunk map", self.name)
        });
    }

    /// What is dead in a layer is no version's, and no head's.
    fn check_buried(&self, report: &mut Report) {
        let Some(Layers { dead, .. }) = &self.layers else { return };
        for (layer, chunk) in dead.layers().flat_map(|layer| dead.of(layer).map(move |chunk| (layer, chunk)))
        {
            let needed = if layer == Epoch::BEFORE_ALL {
                self.map.head_birth(chunk) == layer
            } else {
                self.map.births().contains(layer, chunk)
            };
            report.expect(!needed, || {
                format!(
                    "volume {}: chunk {chunk:?} of epoch {layer} is marked reclaimable, but is still needed",
                    self.name
                )
            });
        }
    }

    /// A version that no live snapshot reads waits for a deleted one to be reaped.
    fn check_dead(&self, report: &mut Report) {
        let versions =
            self.map.versions().map(|((chunk, birth), _)| (chunk, birth, self.map.end_of(chunk, birth)));
        // What is on the head where the volume was rolled back is not what it holds.
        let left =
            self.map.heads().filter(|(_, birth)| self.lineage.left_in(*birth).is_some() && !self.doomed);
        for (chunk, birth, end) in versions.chain(left.map(|(chunk, birth)| (chunk, birth, EPOCH_MAX))) {
            let (read, end) = (self.is_read(birth, end), self.read_until(birth, end));
            let waits = birth < end && self.dying.range(birth..end).next().is_some();
            report.expect(read || waits, || {
                format!("volume {}: chunk {chunk:?} of epoch {birth} belongs to no snapshot, and is not being reclaimed", self.name)
            });
        }
    }
}
