//! Random histories: backups, restores, forgets and prunes run at once, stall, fail and crash, while volumes change. In some worlds the
//! listings are wrong, the clock jumps, or the store fills up.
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
use futures_util::{FutureExt, TryFutureExt, TryStreamExt};

use crate::bucket::{Bucket, DAY_MS, Listings, run};
use crate::cluster::{Cluster, REGION};

const STEPS: u64 = 3000;

/// A restore that takes longer would have to renew its pin.
const RESTORE_MS_MAX: u64 = 1_500_000;

struct Command {
    /// A backup returns its id.
    work: BoxFuture<'static, Result<Option<BackupId>>>,
    stalled_until: u64,
    is_backup: bool,
}

struct World {
    seed: u64,
    was_full: bool,
    rng: Rng,
    bucket: Arc<Bucket>,
    repository: Repository,
    /// The judge's, without a cache or a canary.
    sound: Repository,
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
        bucket.state().ignores_conditions = seed % 8 == 2;
        let sound = repository.clone();
        let repository =
            if seed.is_multiple_of(5) { repository } else { repository.with_cache(Bucket::for_cache()) };
        Self {
            seed,
            was_full: false,
            sound,
            rng,
            bucket,
            repository,
            cluster,
            commands,
            last,
            reported,
            forgotten,
            needs,
        }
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
        let mut is_backup = false;
        let work = match self.rng.below(9) {
            8 if !listed.is_empty() => restore(
                repository,
                self.bucket.clone(),
                listed[self.rng.index(listed.len())],
                self.rng.next_u64() as u32,
            )
            .boxed(),
            0..3 => {
                let abandoned_after_ms = [0, 100_000, DAY_MS, DAY_MS][self.rng.index(4)];
                async move { repository.prune(abandoned_after_ms).await.map(|_| None) }.boxed()
            }
            3..5 if !listed.is_empty() => {
                let id = listed[self.rng.index(2 * listed.len()).min(listed.len() - 1)];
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
                is_backup = true;
                self.cluster.back_up(&repository, &self.last).map_ok(|stored| Some(stored.id)).boxed()
            }
        };
        self.commands.push(Command { work, stalled_until: 0, is_backup });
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
            20..24 if self.seed % 2 == 1 => self.bucket.state().spoil_listings(),
            24 if self.seed % 7 == 3 => {
                self.bucket.state().skew_ms = self.rng.below(3).cast_signed() * 8 * DAY_MS.cast_signed()
            }
            25..30 if self.seed % 7 >= 5 => {
                (self.bucket.state().is_full, self.was_full) = (self.rng.chance(0.3), true)
            }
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
                        Err(error)
                            if matches!(
                                error.kind,
                                ErrorKind::Unavailable | ErrorKind::Overtaken | ErrorKind::NoSpace
                            ) => {}
                        // A backup that is erased in its last moment may still write its `finished/` mark. Prunes then ask to forget it again.
                        Err(error)
                            if error.kind == ErrorKind::Damaged
                                && self.was_full
                                && self
                                    .forgotten
                                    .iter()
                                    .any(|id| error.to_string().contains(&id.to_string())) => {}
                        Err(error) => return Err(format!("a command failed: {error}")),
                    }
                } else if self.commands[nth].is_backup
                    && self
                        .bucket
                        .state()
                        .log
                        .last()
                        .is_some_and(|(verb, name)| *verb == "get" && name.starts_with("indexes/"))
                    && self.rng.chance(0.3)
                {
                    // Just before or after its claim, long enough for a forget and a prune.
                    self.commands[nth].stalled_until = now + self.rng.below(1500);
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
                let records = run(self.sound.catalog()).unwrap().records;
                let record = records.get(&id).ok_or(format!("the catalogue lacks {id}"))?;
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
        {
            let mut state = self.bucket.state();
            (state.failure_rate, state.listings, state.is_full, state.skew_ms) =
                (0.0, Listings::Exact, false, 0);
        }
        if self.was_full {
            run(self.repository.forget_all(&Vec::from_iter(self.forgotten.clone()))).unwrap();
        }
        if !self.last.is_empty() {
            self.reported.insert(run(self.cluster.back_up(&self.repository, &self.last)).unwrap().id);
        }
        run(self.repository.prune(0)).unwrap();
        self.judge()?;
        assert_eq!(run(self.repository.verify(true, &|_, _| {})).unwrap().faults, BTreeSet::new());
        self.listed().into_iter().for_each(|id| run(self.repository.forget(id)).unwrap());
        // Marks age only while the repository is in use.
        let marks = ["0", "1", "2"].map(|digit| BackupId::parse(&digit.repeat(24)).unwrap());
        for id in marks {
            self.bucket.state().now_ms += 30 * DAY_MS;
            run(self.repository.forget(id)).unwrap();
            run(self.repository.prune(DAY_MS)).unwrap();
        }
        let state = self.bucket.state();
        let left = Vec::from_iter(state.objects.keys().filter(|name| *name != "pinned/clock"));
        assert_eq!(
            left,
            ["config", "config.copy", &format!("forgotten/{}", marks[2]), "roster"],
            "seed {}",
            self.seed
        );
        assert!(state.bytes_in("roster") < 50, "the roster is not empty");
        Ok(())
    }

    fn play(&mut self, steps: u64) -> Result<(), String> {
        (0..steps).try_for_each(|now| self.step(now))
    }
}

/// Once it has its pin, it must find all that it needs.
async fn restore(
    repository: Repository,
    bucket: Arc<Bucket>,
    id: BackupId,
    reader: u32,
) -> Result<Option<BackupId>> {
    let Some(record) = repository.catalog().await?.records.remove(&id) else { return Ok(None) };
    let began_ms = bucket.state().now_ms;
    if repository.pin(id, reader).await? {
        for image in record.images.iter().cycle().take(8).cloned().collect::<Vec<_>>() {
            let read =
                async { repository.reader(id, &image).await?.pieces(None).try_collect::<Vec<_>>().await };
            if let Err(why) = read.await
                && why.kind == ErrorKind::Damaged
                && bucket.state().now_ms < began_ms + RESTORE_MS_MAX
            {
                return Err(ErrorKind::Invalid.because(format!("{id} was listed and pinned, but {why}")));
            }
        }
    }
    repository.unpin(id, reader).await.map(|()| None)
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

/// Stops a backup after each of its requests, and meanwhile forgets its base and prunes. Returns whether it always restores.
fn outlives_its_base(open: impl Fn(Repository) -> Repository) -> bool {
    for steps in 0.. {
        let ((_, repository), mut cluster) = (Bucket::with_repository(0, None), Cluster::new(8));
        cluster.volumes[0].0.write(0..8, &mut Rng::new(0));
        let (repository, [first, second]) = (open(repository), [0; 2].map(|volume| cluster.snapshot(volume)));
        let base = run(cluster.back_up(&repository, &[first])).unwrap().id;
        let mut backup = cluster.back_up(&repository, &[second]);
        if (0..steps).any(|_| backup.poll_unpin(&mut Context::from_waker(Waker::noop())).is_ready()) {
            break;
        }
        run(repository.forget(base)).unwrap();
        run(repository.prune(DAY_MS)).unwrap();
        let stored = run(backup).unwrap();
        if cluster.check(&repository, stored.id, &stored.record).is_err() {
            return false;
        }
    }
    true
}

#[test]
fn a_backup_outlives_a_base_that_is_pruned_at_any_request() {
    assert!(outlives_its_base(|repository| repository));
}

#[cfg(feature = "canary")]
#[test]
fn each_canary_is_caught() {
    use csnap_backup::core::Canary::*;
    assert!(!outlives_its_base(|repository| repository.breaking(Some(TrustClaim))));
    // Each search begins at a seed that is known to catch its canary.
    for (canary, first) in
        [(PruneUploads, 5), (IgnoreCancellation, 0), (TrustListings, 1), (IgnorePins, 0), (PruneClaimed, 120)]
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
