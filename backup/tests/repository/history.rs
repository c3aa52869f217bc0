//! Random histories: backups, forgets and prunes run at once, stall, fail and crash, while volumes change.
//!
//! After every request, each listed backup must restore exactly, and each one that was reported must be listed until it is forgotten.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::task::{Context, Poll, Waker};

use csnap_backup::core::Repository;
use csnap_backup::format::{BackupId, Token};
use csnap_backup::{ErrorKind, Result};
use csnap_storage::sim::Rng;
use futures_util::future::BoxFuture;
use futures_util::{FutureExt, TryFutureExt};

use crate::bucket::{Bucket, run};
use crate::cluster::{Cluster, REGION};

const STEPS: u64 = 2000;
const DAY_MS: u64 = 86_400_000;

struct Command {
    /// A backup returns its id.
    work: BoxFuture<'static, Result<Option<BackupId>>>,
    stalled_until: u64,
}

struct World {
    rng: Rng,
    bucket: Arc<Bucket>,
    repository: Repository,
    cluster: Cluster,
    commands: Vec<Command>,
    /// The snapshots of the last backup, which may be run again.
    last: Vec<Token>,
    reported: BTreeSet<BackupId>,
    forgotten: BTreeSet<BackupId>,
    /// The objects that the restore of each backup has read. They never change, so it restores for as long as they exist.
    needs: BTreeMap<BackupId, Vec<String>>,
}

impl World {
    fn new(seed: u64) -> Self {
        let (bucket, repository) = Bucket::with_repository(seed, None);
        bucket.state().failure_rate = [0.0, 0.001, 0.005][seed as usize % 3];
        let (commands, last, reported, forgotten, needs) = Default::default();
        let (rng, cluster) = (Rng::new(!seed), Cluster::new(2 * REGION + 30));
        Self { rng, bucket, repository, cluster, commands, last, reported, forgotten, needs }
    }

    fn change_a_volume(&mut self) {
        let (rng, Cluster { volumes, snapshots }) = (&mut self.rng, &mut self.cluster);
        // Near the edges of three regions.
        let at = (rng.below(3) * REGION + rng.below(60)).saturating_sub(30);
        let (volume, count, nth) = (rng.index(volumes.len()), volumes.len(), rng.index(snapshots.len() + 1));
        let disk = &mut volumes[volume].0;
        match (rng.below(16), snapshots.get_mut(nth)) {
            (0 | 1, _) => disk.trim(at..at + rng.below(40)),
            (2, _) => disk.resize(at + 1 + rng.below(2) * REGION),
            (3, Some(to)) if to.image.volume_id == volume as u64 => disk.clone_from(&to.disk),
            (4, Some(of)) if count < 3 => volumes.push(((*of.disk).clone(), Some(of.image.token))),
            (5, Some(old)) => old.is_deleted = true,
            _ => disk.write(at..at + rng.below(30), rng),
        }
    }

    fn start_a_command(&mut self) {
        let (repository, listed) = (self.repository.clone(), Vec::from_iter(self.listed()));
        let work = match self.rng.below(8) {
            0..3 => {
                let abandoned_after_ms = [0, 100_000, DAY_MS, DAY_MS][self.rng.index(4)];
                async move { repository.prune(abandoned_after_ms).await.map(|_| None) }.boxed()
            }
            3..5 if !listed.is_empty() => {
                let id = listed[self.rng.index(listed.len())];
                self.forgotten.insert(id);
                async move { repository.forget(id).await.map(|()| None) }.boxed()
            }
            _ => {
                if self.last.is_empty() || self.rng.chance(0.7) {
                    (0..5).for_each(|_| self.change_a_volume());
                    let volumes =
                        BTreeSet::from([(); 2].map(|()| self.rng.index(self.cluster.volumes.len())));
                    self.last = volumes.into_iter().map(|volume| self.cluster.snapshot(volume)).collect();
                }
                self.cluster.back_up(&repository, &self.last).map_ok(|stored| Some(stored.id)).boxed()
            }
        };
        self.commands.push(Command { work, stalled_until: 0 });
    }

    /// Lets one command make one request, or a few that it has under way at once.
    fn step(&mut self, now: u64) -> Result<(), String> {
        self.bucket.state().now_ms += 1000;
        let ready =
            Vec::from_iter((0..self.commands.len()).filter(|nth| self.commands[*nth].stalled_until <= now));
        if ready.is_empty() || ready.len() < 3 && self.rng.chance(0.02) {
            self.start_a_command();
            return Ok(());
        }
        let nth = ready[self.rng.index(ready.len())];
        match self.rng.below(500) {
            0..2 => drop(self.commands.swap_remove(nth)),
            2..15 => self.commands[nth].stalled_until = now + self.rng.below(400),
            15..20 => {
                let mut state = self.bucket.state();
                state.late.pop().into_iter().for_each(|(name, content)| state.apply(name, content));
            }
            _ => {
                if let Poll::Ready(result) =
                    self.commands[nth].work.poll_unpin(&mut Context::from_waker(Waker::noop()))
                {
                    self.commands.swap_remove(nth);
                    match result {
                        Ok(id) => self.reported.extend(id),
                        Err(error) if matches!(error.kind, ErrorKind::Unavailable | ErrorKind::Overtaken) => {
                        }
                        Err(error) => return Err(format!("a command failed: {error}")),
                    }
                }
            }
        }
        self.judge()
    }

    fn listed(&self) -> BTreeSet<BackupId> {
        let objects = &self.bucket.state().objects;
        let ids = objects.keys().map_while(|name| name.strip_prefix("backups/"));
        ids.filter(|id| !objects.contains_key(&format!("forgotten/{id}")))
            .filter_map(BackupId::parse)
            .collect()
    }

    fn judge(&mut self) -> Result<(), String> {
        let listed = self.listed();
        if let Some(id) = self.reported.difference(&listed).find(|id| !self.forgotten.contains(id)) {
            return Err(format!("{id} was reported, and is not listed"));
        }
        for id in listed {
            if !self.needs.contains_key(&id) {
                let failure_rate = std::mem::take(&mut self.bucket.state().failure_rate);
                let record = &run(self.repository.catalog()).unwrap().records[&id];
                self.bucket.state().log.clear();
                self.cluster
                    .check(&self.repository, id, record)
                    .map_err(|why| format!("{id} is listed, but {why}"))?;
                let mut state = self.bucket.state();
                self.needs.insert(id, state.log.drain(..).map(|(_, name)| name).collect());
                state.failure_rate = failure_rate;
            }
            let objects = &self.bucket.state().objects;
            if let Some(name) = self.needs[&id].iter().find(|name| !objects.contains_key(*name)) {
                return Err(format!("{id} is listed, but {name} was deleted"));
            }
        }
        Ok(())
    }

    /// Every command crashes. The last backup must then succeed, and in the end a prune must leave nothing.
    fn crash_and_recover(mut self) -> Result<(), String> {
        self.commands.clear();
        self.bucket.state().failure_rate = 0.0;
        if !self.last.is_empty() {
            self.reported.insert(run(self.cluster.back_up(&self.repository, &self.last)).unwrap().id);
        }
        run(self.repository.prune(0)).unwrap();
        self.judge()?;
        assert_eq!(run(self.repository.verify(true, &|_, _| {})).unwrap().faults, BTreeSet::new());
        self.listed().into_iter().for_each(|id| run(self.repository.forget(id)).unwrap());
        for _ in 0..2 {
            self.bucket.state().now_ms += 8 * DAY_MS;
            run(self.repository.prune(DAY_MS)).unwrap();
        }
        assert_eq!(Vec::from_iter(self.bucket.state().objects.keys()), ["config", "config.copy"]);
        Ok(())
    }

    fn play(&mut self, steps: u64) -> Result<(), String> {
        (0..steps).try_for_each(|now| self.step(now))
    }
}

#[test]
fn every_listed_backup_restores_exactly() {
    let seeds = std::env::var("CSNAP_SEEDS").map_or(60, |seeds| seeds.parse().unwrap());
    let mut restored = 0;
    for seed in 0..seeds {
        let mut world = World::new(seed);
        assert_eq!(world.play(STEPS), Ok(()), "seed {seed}");
        restored += world.needs.len() as u64;
        assert_eq!(world.crash_and_recover(), Ok(()), "seed {seed}");
    }
    assert!(restored > 5 * seeds, "only {restored} backups were ever listed");
}

#[test]
fn a_crash_at_any_request_loses_nothing() {
    let mut whole = World::new(0);
    whole.play(350).unwrap();
    assert!(whole.needs.len() > 1 && !whole.forgotten.is_empty(), "the history is too short");
    for steps in 0..350 {
        let mut world = World::new(0);
        assert_eq!(world.play(steps).and_then(|()| world.crash_and_recover()), Ok(()), "after {steps} steps");
    }
}

#[cfg(feature = "canary")]
#[test]
fn each_canary_is_caught() {
    use csnap_backup::core::Canary::*;
    // Each search begins at a seed that is known to catch its canary.
    for (canary, first) in [(PruneClaimed, 91), (PruneUploads, 7), (TrustClaim, 676), (IgnoreCancellation, 0)]
    {
        let is_caught = |seed| {
            let world = World::new(seed);
            let mut world = World { repository: world.repository.clone().breaking(Some(canary)), ..world };
            world.play(STEPS).is_err_and(|why| why.contains("listed"))
        };
        let seed = (first..2000).find(|seed| is_caught(*seed));
        println!("{canary:?}: caught by seed {}", seed.unwrap_or_else(|| panic!("{canary:?} survives")));
    }
}
