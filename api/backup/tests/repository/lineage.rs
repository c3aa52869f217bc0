//! Random years of a cluster: volumes come and go, clocks jump, the pool is put back from copies, and listings are wrong, while
//! retention runs beside readers.
//!
//! The judge knows what really happened. No volume loses its two newest backups unless somebody deleted that volume a day or more ago.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use csnap_backup::core::expiry::Rule;
use csnap_backup::core::history::{FOLLOWS, Found, History, VOLUME_CREATED, VOLUME_EPOCH};
use csnap_backup::core::inventory::{Census, Event, Member, State};
use csnap_backup::core::{Repository, Retention};
use csnap_backup::format::{BackupId, Image, Record};
use csnap_proto::Name;
use csnap_storage::sim::Rng;
use serde_json::{Value, json};

use crate::bucket::{Bucket, DAY_MS, run};
use crate::cluster::Cluster;

const POOL: &str = "ab";
const HOUR_MS: u64 = DAY_MS / 24;

#[derive(Clone)]
struct Volume {
    /// Its place in the model, which no other volume ever has.
    serial: usize,
    member: Member,
    epoch: u64,
    /// A snapshot that was not backed up in its turn.
    skipped: Option<Image>,
    last_backup: Option<BackupId>,
}

/// All that a copy of the pool has.
#[derive(Clone, Default)]
struct Pool {
    volumes: Vec<Volume>,
    last_id: u64,
    events: Vec<Event>,
}

struct World {
    rng: Rng,
    bucket: Arc<Bucket>,
    repository: Repository,
    cluster: Cluster,
    pool: Pool,
    copy: Pool,
    /// The backups of each volume, in the true order of their snapshots.
    made: BTreeMap<usize, BTreeMap<[u8; 16], (BackupId, Record)>>,
    /// By the true time.
    deleted_ms: BTreeMap<usize, u64>,
    expired: BTreeSet<usize>,
    /// The last backups from before the pool was put back.
    overtaken: BTreeSet<BackupId>,
}

impl World {
    fn new(seed: u64) -> Self {
        let (bucket, repository) = Bucket::with_repository(seed, None);
        bucket.state().now_ms = 10_000 * DAY_MS;
        let (pool, copy, made, deleted_ms, expired, overtaken) = Default::default();
        let repository = repository.with_cache(Bucket::for_cache());
        Self {
            rng: Rng::new(!seed),
            bucket,
            repository,
            cluster: Cluster::new(16),
            pool,
            copy,
            made,
            deleted_ms,
            expired,
            overtaken,
        }
    }

    fn step(&mut self) -> Result<(), String> {
        self.bucket.state().now_ms += 2 * HOUR_MS + 1;
        let (now_ms, count) = (self.bucket.state().host_ms(), self.pool.volumes.len());
        let (name, nth) =
            (Name::new(format!("v{}", self.rng.below(3))).unwrap(), self.rng.index(count.max(1)));
        match self.rng.below(20) {
            0 => self.bucket.state().skew_ms = [0, -3000, 3000][self.rng.index(3)] * DAY_MS.cast_signed(),
            1 => self.bucket.state().spoil_listings(),
            2 => {
                self.copy = self.pool.clone();
                self.copy.volumes.iter_mut().for_each(|volume| volume.skipped = None);
            }
            3 => {
                self.pool = self.copy.clone();
                self.deleted_ms
                    .retain(|serial, _| self.copy.volumes.iter().all(|volume| volume.serial != *serial));
            }
            roll if count == 0 || roll < 6 && count < 3 => {
                self.pool.last_id += 1;
                let member = Member {
                    moved_from: Vec::new(),
                    id: self.pool.last_id,
                    created_ms: now_ms,
                    name,
                    schedule: Value::Null,
                    restored_from: None,
                    state: State::Live,
                };
                self.pool.volumes.push(Volume {
                    serial: self.cluster.volumes.len(),
                    member,
                    epoch: 1,
                    skipped: None,
                    last_backup: None,
                });
                self.cluster.volumes.push(self.cluster.volumes[0].clone());
            }
            6 => {
                self.deleted_ms.insert(self.pool.volumes.remove(nth).serial, self.bucket.state().now_ms);
            }
            7 => self.pool.volumes[nth].member.name = name,
            8 => self.pool.volumes[nth].skipped = Some(self.snapshot(nth)),
            9 => self.pool.volumes[nth].skipped.take().into_iter().for_each(|image| self.back_up(nth, image)),
            _ => {
                let image = self.snapshot(nth);
                self.back_up(nth, image);
            }
        }
        self.pool.events.push((self.pool.events.len() as u64, now_ms));
        self.apply_retention()
    }

    fn snapshot(&mut self, nth: usize) -> Image {
        let (volume, at) = (&mut self.pool.volumes[nth], 4 * self.rng.below(4));
        self.cluster.volumes[volume.serial].0.write(at..at + 4, &mut self.rng);
        let token = self.cluster.snapshot(volume.serial);
        volume.epoch += 1;
        Image {
            volume_id: volume.member.id,
            epoch: volume.epoch - 1,
            taken_ms: self.bucket.state().host_ms(),
            ..self.cluster.of(token).image.clone()
        }
    }

    fn back_up(&mut self, nth: usize, image: Image) {
        let (Volume { serial, member, epoch, last_backup, .. }, token) =
            (&self.pool.volumes[nth], image.token);
        let follows = last_backup.map(|id| id.to_string()).unwrap_or_default();
        let settings = json!({ VOLUME_CREATED: member.created_ms, VOLUME_EPOCH: epoch, FOLLOWS: follows });
        let record = Record {
            cluster: POOL.to_owned(),
            images: vec![Image { settings, volume: member.name.clone(), ..image }],
            ..Record::default()
        };
        let stored = run(self.repository.back_up(&record, &mut self.cluster)).unwrap();
        let last = self
            .made
            .get(serial)
            .and_then(BTreeMap::last_key_value)
            .filter(|(_, (id, _))| Some(*id) > *last_backup);
        self.overtaken.extend(last.map(|(_, (id, _))| *id));
        self.made.entry(*serial).or_default().insert(token.0, (stored.id, stored.record));
        self.pool.volumes[nth].last_backup = Some(stored.id);
    }

    fn apply_retention(&mut self) -> Result<(), String> {
        let (repository, volumes) = (
            &self.repository,
            self.pool.volumes.iter().map(|volume| (volume.member.clone(), true)).collect(),
        );
        let census = Census {
            volumes,
            trash: Vec::new(),
            moved: BTreeMap::new(),
            patterns: Vec::new(),
            repository: Name::new("r").unwrap(),
        };
        run(repository.update_inventory(POOL, |inventory| {
            repository.follow_census(inventory, &census, &self.pool.events)
        }))
        .unwrap();
        let inventory = run(repository.inventory(POOL)).unwrap();
        let rule_of = |it: &Found<'_>| match inventory.member(it.volume)? {
            member if member.state == State::Live => Some(Rule::Keep(Retention::new([2, 0, 0, 0]))),
            member => member.is_deleted_for(DAY_MS).then_some(Rule::ForgetAll),
        };
        let history = History { records: run(repository.catalog()).unwrap().records, ..History::default() };
        let images = history.images();
        let read = images
            .get(self.rng.index(4 * images.len() + 1))
            .filter(|it| run(repository.pin(it.id, 0)).unwrap());
        let expiry = run(repository.expiry(&history, &rule_of, |image| image.taken_ms, true)).unwrap();
        assert_eq!(expiry.suspects, BTreeSet::new());
        run(repository.forget_all(&Vec::from_iter(expiry.expired.clone()))).unwrap();
        run(repository.prune(DAY_MS)).unwrap();
        if let Some(it) = read {
            self.cluster
                .check(repository, it.id, it.record)
                .map_err(|why| format!("a restore fails: {why}"))?;
            run(repository.unpin(it.id, 0)).unwrap();
        }
        for (serial, made) in &mut self.made {
            let mut newest = Vec::from_iter(made.values().rev().take(2).map(|(id, _)| *id));
            newest.extend(made.values().map(|(id, _)| *id).filter(|id| self.overtaken.contains(id)));
            if newest.iter().any(|id| expiry.expired.contains(id)) {
                if self.deleted_ms.get(serial).is_none_or(|at_ms| self.bucket.state().now_ms - at_ms < DAY_MS)
                {
                    return Err(format!("volume {serial} has lost one of its newest backups"));
                }
                self.expired.insert(*serial);
            }
            let last = images.iter().rfind(|it| made.contains_key(&it.image.token.0));
            assert_eq!(last.map(|it| it.id), newest.first().copied(), "a restore would take an older backup");
            made.retain(|_, (id, _)| !expiry.expired.contains(id));
        }
        Ok(())
    }

    /// Returns how many deleted volumes have expired.
    fn play(mut self) -> Result<usize, String> {
        (0..80).try_for_each(|_| self.step())?;
        for (id, record) in self.made.values().flat_map(BTreeMap::values) {
            self.cluster.check(&self.repository, *id, record).map_err(|why| why.to_string())?;
        }
        Ok(self.expired.len())
    }
}

#[test]
fn retention_keeps_the_newest_backups_of_every_volume() {
    let seeds = std::env::var("CSNAP_SEEDS").map_or(30, |seeds| seeds.parse().unwrap());
    let expired: usize = (0..seeds)
        .map(|seed| World::new(seed).play().unwrap_or_else(|why| panic!("seed {seed}: {why}")))
        .sum();
    assert!(expired > 0, "no deleted volume has expired");
}

#[cfg(feature = "canary")]
#[test]
fn canary_a_volume_that_a_copy_of_the_pool_lacks_counts_as_deleted() {
    let is_caught = |seed| {
        let world = World::new(seed);
        let repository =
            world.repository.clone().breaking(Some(csnap_backup::core::Canary::TakeAbsenceForDeletion));
        World { repository, ..world }.play().is_err_and(|why| why.contains("newest"))
    };
    assert!((0..30).any(is_caught));
}
