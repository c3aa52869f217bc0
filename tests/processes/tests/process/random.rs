//! Random operations on several volumes over real NBD, beside a plain image of each in memory: what is read, of a volume or of
//! any snapshot, must be what the image has, whatever was snapshotted, cloned, rolled back, resized, flattened or killed in
//! between. `CSNAP_SCALE` multiplies their number, and `CSNAP_SEED_FIRST` is the seed.

use std::collections::BTreeMap;
use std::sync::Arc;

use csnap_storage::sim::Rng;

use super::data::wait_until_detached;
use super::steps::check_pool;
use super::volumes::{diff, json, receive, sent};
use csnap_processes::cluster::{Cluster, scaled, seed, signal, wait_until};
use csnap_processes::nbd::{Nbd, TRIM, WRITE_ZEROES};

const BLOCK: u64 = 4096;

/// Volumes at a time, and snapshots of each.
const VOLUMES_MAX: usize = 6;
const SNAPSHOTS_MAX: usize = 6;

/// Of so many operations one is an operator's, or a death.
const OPERATE_EVERY: u64 = 200;

/// A volume as it must be.
struct Image {
    name: String,
    thin: bool,
    bytes: Vec<u8>,
    disk: Option<Nbd>,
    snapshots: BTreeMap<String, Arc<Vec<u8>>>,
    /// It is a clone that was not flattened.
    is_clone: bool,
    /// It was received: from which volume, up to which snapshot.
    copy_of: Option<(String, String)>,
}

struct Random {
    cluster: Cluster,
    rng: Rng,
    images: Vec<Image>,
    names: u64,
    did: BTreeMap<&'static str, u64>,
}

fn index(bytes: u64) -> usize {
    usize::try_from(bytes).expect("small volumes")
}

fn layout(thin: bool) -> &'static str {
    if thin { "thin" } else { "in-place" }
}

impl Image {
    fn new(name: String, thin: bool, bytes: Vec<u8>) -> Self {
        let (disk, snapshots, is_clone, copy_of) = Default::default();
        Self { name, thin, bytes, disk, snapshots, is_clone, copy_of }
    }

    fn disk(&mut self, cluster: &Cluster) -> &mut Nbd {
        let (name, size) = (&self.name, self.bytes.len() as u64);
        self.disk.get_or_insert_with(|| {
            let disk = open(cluster, name);
            assert_eq!(disk.size_bytes, size, "size of {name}");
            disk
        })
    }

    /// Closes the disk, and waits until nobody has the volume.
    fn detach(&mut self, cluster: &Cluster) {
        self.disk = None;
        wait_until_detached(cluster, &self.name);
    }
}

/// Opens an export as soon as that can be: whoever had it last may be on its way out, and an exporter that died is declared dead
/// before another one serves.
fn open(cluster: &Cluster, name: &str) -> Nbd {
    let mut opened = None;
    wait_until(&format!("{name} is free"), || {
        opened = Nbd::try_open(&cluster.socket(1), name).ok().and_then(Result::ok);
        opened.is_some()
    });
    opened.expect("just opened")
}

/// Where an image differs first, for people.
fn check(what: &str, at: u64, found: &[u8], expected: &[u8]) {
    if let Some(wrong) = found.iter().zip(expected).position(|(found, expected)| found != expected) {
        let (byte, is, was) = (at + wrong as u64, found[wrong], expected[wrong]);
        panic!("{what}: byte {byte} (block {}) is {is}, not {was}", byte / BLOCK);
    }
}

impl Random {
    fn did(&mut self, what: &'static str) {
        *self.did.entry(what).or_default() += 1;
    }

    fn name(&mut self, start: char) -> String {
        self.names += 1;
        format!("{start}{}", self.names)
    }

    /// A range of a volume: most are whole blocks, some begin and end anywhere.
    fn range(&mut self, volume: usize) -> (u64, u64) {
        let size = self.images[volume].bytes.len() as u64;
        let unit = [BLOCK, BLOCK, BLOCK, 512, 1][self.rng.index(5)];
        let offset = self.rng.below(size) / unit * unit;
        let longest = [BLOCK, 4 * BLOCK, 32 * BLOCK][self.rng.index(3)];
        let len = (1 + self.rng.below(longest)).next_multiple_of(unit);
        (offset, len.min(size - offset))
    }

    fn transfer(&mut self) {
        let volume = self.rng.index(self.images.len());
        let (offset, len) = self.range(volume);
        let (kind, fill) = (self.rng.below(20), self.rng.below(251).to_le_bytes()[0]);
        let image = &mut self.images[volume];
        let of = index(offset)..index(offset + len);
        let length = u32::try_from(len).expect("short");
        let disk = image.disk(&self.cluster);
        match kind {
            0..9 => {
                let data: Vec<u8> = (0..=250u8).cycle().skip(fill.into()).take(of.len()).collect();
                assert_eq!(disk.write(offset, &data), 0);
                image.bytes[of].copy_from_slice(&data);
                self.did("writes");
            }
            9 => {
                disk.send(WRITE_ZEROES, offset, length, &[]);
                assert_eq!(disk.reply().1, 0);
                image.bytes[of].fill(0);
                self.did("zeroes");
            }
            10 => {
                disk.send(TRIM, offset, length, &[]);
                assert_eq!(disk.reply().1, 0);
                // Each byte is what it was, or zero; and stays so.
                let found = disk.read(offset, of.len()).expect("a read");
                let expected: Vec<u8> = found
                    .iter()
                    .zip(&image.bytes[of.clone()])
                    .map(|(is, was)| if *is == 0 { 0 } else { *was })
                    .collect();
                check(&image.name, offset, &found, &expected);
                image.bytes[of].copy_from_slice(&found);
                self.did("trims");
            }
            11 => {
                assert_eq!(disk.flush(), 0);
                self.did("flushes");
            }
            _ => {
                let found = disk.read(offset, of.len()).expect("a read");
                check(&image.name, offset, &found, &image.bytes[of]);
                self.did("reads");
            }
        }
    }

    fn any_snapshot(&mut self, volume: usize) -> Option<String> {
        let snapshots = &self.images[volume].snapshots;
        let nth = self.rng.index(snapshots.len().max(1));
        snapshots.keys().nth(nth).cloned()
    }

    fn operate(&mut self) {
        let volume = self.rng.index(self.images.len());
        let snapshot = self.any_snapshot(volume);
        match (self.rng.below(24), snapshot) {
            (0..5, _) => self.snapshot(volume),
            (5..7, Some(snapshot)) => {
                self.read_snapshot(volume, &snapshot);
                self.scrub(volume);
            }
            (7..11, Some(snapshot)) => self.delete_snapshot(volume, &snapshot),
            (11..13, Some(snapshot)) => self.roll_back(volume, &snapshot),
            (13..15, Some(snapshot)) => self.clone_of(volume, &snapshot),
            (15, _) => self.resize(volume),
            (16, Some(snapshot)) => self.look_at_changes(volume, &snapshot),
            (17, _) if self.images.len() > 3 => self.delete_volume(volume),
            (20, Some(snapshot)) => self.send_all(volume, &snapshot),
            (21..23, _) => self.send_changes(volume),
            (23, _) => self.flatten(volume),
            (18, _) => {
                signal(self.cluster.server().pid, "KILL");
                self.did("servers killed");
            }
            (19, _) if self.rng.chance(0.3) => {
                signal(self.cluster.pid("n1", "export_pid"), "KILL");
                self.images.iter_mut().for_each(|image| image.disk = None);
                self.did("exporters killed");
            }
            _ => {}
        }
    }

    /// Of one volume, or of all at one instant.
    fn snapshot(&mut self, volume: usize) {
        let snapshot = self.name('s');
        let together = self.rng.chance(0.3);
        let chosen = |nth: usize| nth == volume || together;
        let all: Vec<usize> = (0..self.images.len())
            .filter(|nth| chosen(*nth) && self.images[*nth].snapshots.len() < SNAPSHOTS_MAX)
            .collect();
        let targets: Vec<String> =
            all.iter().map(|nth| format!("{}@{snapshot}", self.images[*nth].name)).collect();
        if targets.is_empty() {
            return;
        }
        let targets: Vec<&str> = targets.iter().map(String::as_str).collect();
        self.cluster.csnap(&[&["snapshot", "create"], &targets[..]].concat());
        for nth in all {
            let image = &mut self.images[nth];
            image.snapshots.insert(snapshot.clone(), Arc::new(image.bytes.clone()));
        }
        self.did("snapshots");
    }

    fn read_snapshot(&mut self, volume: usize, snapshot: &str) {
        let image = &self.images[volume];
        let name = format!("{}@{snapshot}", image.name);
        let mut opened = open(&self.cluster, &name);
        let expected = &image.snapshots[snapshot];
        assert_eq!(opened.size_bytes, expected.len() as u64, "size of {name}");
        for at in (0..expected.len()).step_by(1 << 18) {
            let end = expected.len().min(at + (1 << 18));
            let found = opened.read(at as u64, end - at).expect("a read");
            check(&name, at as u64, &found, &expected[at..end]);
        }
        self.did("snapshots read");
    }

    /// Each snapshot has the hash of its image.
    fn scrub(&mut self, volume: usize) {
        let image = &self.images[volume];
        let said = self.cluster.csnap(&["scrub", &image.name]);
        for (snapshot, bytes) in &image.snapshots {
            let line = format!("{}  {}@{snapshot}  ", blake3::hash(bytes), image.name);
            assert!(said.contains(&line), "{line}is not in {said}");
        }
        self.did("scrubs");
    }

    fn delete_snapshot(&mut self, volume: usize, snapshot: &str) {
        let name = format!("{}@{snapshot}", self.images[volume].name);
        // Whoever read it may not have given it back yet.
        self.cluster.csnap(&["snapshot", "delete", "--force", &name]);
        self.images[volume].snapshots.remove(snapshot);
        self.did("snapshots deleted");
    }

    /// With all of its snapshots, whatever was cloned from them.
    fn delete_volume(&mut self, volume: usize) {
        let snapshots: Vec<String> = self.images[volume].snapshots.keys().cloned().collect();
        snapshots.iter().for_each(|snapshot| self.delete_snapshot(volume, snapshot));
        self.images[volume].detach(&self.cluster);
        let name = self.images[volume].name.clone();
        // Snapshots that it was rolled back to may be on their way out.
        wait_until("the volume is deleted", || {
            self.cluster.run(&["volume", "delete", &name, "--now"]).status.success()
        });
        self.images.remove(volume);
        self.did("volumes deleted");
        // Without new ones there might soon be no thin volume, and no clone.
        if self.images.iter().filter(|image| image.thin).count() < 2 {
            let name = self.name('t');
            self.create(name, true);
        }
    }

    /// An empty one of 3 MiB.
    fn create(&mut self, name: String, thin: bool) {
        self.cluster.csnap(&["volume", "create", &name, "--layout", layout(thin), "--size", "3M"]);
        self.images.push(Image::new(name, thin, vec![0; 3 << 20]));
    }

    fn roll_back(&mut self, volume: usize, snapshot: &str) {
        let image = &mut self.images[volume];
        let to = image.snapshots[snapshot].clone();
        if to.len() != image.bytes.len() || self.rng.chance(0.2) {
            image.detach(&self.cluster);
        }
        let before = |cluster: &Cluster, name: &str| -> Vec<String> {
            let rows = json(cluster, &["snapshot", "list", name]);
            let names = rows.as_array().expect("rows").iter().filter_map(|row| row["snapshot"].as_str());
            names.filter(|name| name.starts_with("before-rollback-")).map(str::to_owned).collect()
        };
        let old = before(&self.cluster, &image.name);
        self.cluster.csnap(&["snapshot", "rollback", "--force", &format!("{}@{snapshot}", image.name)]);
        let new = before(&self.cluster, &image.name).into_iter().find(|name| !old.contains(name));
        let held = std::mem::replace(&mut image.bytes, to.to_vec());
        image.snapshots.insert(new.expect("what it held is kept"), Arc::new(held));
        self.did("volumes rolled back");
    }

    fn clone_of(&mut self, volume: usize, snapshot: &str) {
        if self.images.len() == VOLUMES_MAX {
            return;
        }
        let clone = self.name('c');
        let of = format!("{}@{snapshot}", self.images[volume].name);
        self.cluster.csnap(&["clone", &of, &clone]);
        let bytes = self.images[volume].snapshots[snapshot].to_vec();
        self.images.push(Image { is_clone: true, ..Image::new(clone, true, bytes) });
        self.did("clones");
    }

    fn flatten(&mut self, volume: usize) {
        if !self.images[volume].is_clone {
            return;
        }
        let name = self.images[volume].name.clone();
        wait_until("the clone is flattened", || {
            let output = self.cluster.run(&["volume", "flatten", &name]);
            // Clones of it read its parent, too.
            let refusal = String::from_utf8_lossy(&output.stderr);
            let is_in_the_way =
                |image: &&mut Image| refusal.starts_with(&format!("csnap: {} is attached", image.name));
            self.images.iter_mut().filter(is_in_the_way).for_each(|image| image.detach(&self.cluster));
            output.status.success()
        });
        self.images[volume].is_clone = false;
        self.did(if self.images[volume].snapshots.is_empty() {
            "clones flattened"
        } else {
            "clones flattened with snapshots"
        });
    }

    /// A volume of its own gets what a snapshot holds.
    fn send_all(&mut self, volume: usize, snapshot: &str) {
        if self.images.len() == VOLUMES_MAX {
            return;
        }
        let (copy, thin) = (self.name('r'), self.rng.chance(0.5));
        let source = &self.images[volume];
        let stream = sent(&self.cluster, &format!("{}@{snapshot}", source.name));
        receive(&self.cluster, &format!("{copy} --layout {}", layout(thin)), &stream).expect("a new volume");
        let held = source.snapshots[snapshot].clone();
        let mut image = Image::new(copy, thin, held.to_vec());
        image.copy_of = Some((source.name.clone(), snapshot.to_owned()));
        image.snapshots.insert(snapshot.to_owned(), held);
        self.images.push(image);
        self.did("snapshots sent");
    }

    /// A copy follows its source to a younger snapshot.
    fn send_changes(&mut self, volume: usize) {
        let Some((of, last)) = self.images[volume].copy_of.clone() else { return };
        let Some(source) = self.images.iter().find(|image| image.name == of) else { return };
        let both_have_it = [source, &self.images[volume]].iter().all(|of| of.snapshots.contains_key(&last));
        let number = |name: &String| name.strip_prefix('s').and_then(|number| number.parse::<u64>().ok());
        let Some(since) = number(&last).filter(|_| both_have_it) else { return };
        // One that was made of all volumes at once is another one here.
        let is_next = |name: &&String| {
            number(name).is_some_and(|number| number > since)
                && !self.images[volume].snapshots.contains_key(*name)
        };
        let next = source.snapshots.keys().find(is_next);
        let Some(next) = next.cloned() else { return };
        let held = source.snapshots[&next].clone();
        let stream = sent(&self.cluster, &format!("{of}@{last}..{next}"));
        // It may have been written since.
        self.roll_back(volume, &last);
        let copy = &mut self.images[volume];
        copy.detach(&self.cluster);
        receive(&self.cluster, &copy.name, &stream).expect("it is what the stream goes on from");
        copy.bytes = held.to_vec();
        copy.snapshots.insert(next.clone(), held);
        copy.copy_of = Some((of, next));
        self.did("changes sent");
    }

    fn resize(&mut self, volume: usize) {
        let blocks = 1 + self.rng.below(1024);
        let image = &mut self.images[volume];
        let size = blocks * BLOCK;
        let shrinks = index(size) < image.bytes.len();
        // A connection that stays keeps the attachment, under which the volume grows.
        let old = image.disk.take().filter(|_| !shrinks);
        if shrinks {
            image.detach(&self.cluster);
        }
        let force: &[&str] = if shrinks { &["--force"] } else { &[] };
        self.cluster
            .csnap(&[&["volume", "resize", &image.name, "--size", &format!("{size}B")], force].concat());
        image.bytes.resize(index(size), 0);
        if old.is_some() {
            image.disk(&self.cluster);
        }
        self.did("resizes");
    }

    /// Everything that differs from a snapshot is said to have changed.
    fn look_at_changes(&mut self, volume: usize, snapshot: &str) {
        let image = &mut self.images[volume];
        // The server hears of what was written with the next flush.
        assert_eq!(image.disk(&self.cluster).flush(), 0);
        let (ranges, _) = diff(&self.cluster, &format!("{}@{snapshot}", image.name), &image.name);
        let old = &image.snapshots[snapshot];
        for (nth, block) in (0u64..).zip(image.bytes.chunks(index(BLOCK))) {
            let at = nth * BLOCK;
            let was = old.get(index(at)..).map_or(&[][..], |rest| &rest[..rest.len().min(block.len())]);
            let is_same = block.strip_prefix(was).is_some_and(|rest| rest.iter().all(|byte| *byte == 0));
            let is_told = ranges.iter().any(|(offset, len)| (*offset..offset + len).contains(&at));
            assert!(
                is_same || is_told,
                "block {nth} of {} differs from {snapshot}, and is not in the diff",
                image.name
            );
        }
        self.did("diffs");
    }

    fn read_all(&mut self) {
        for volume in 0..self.images.len() {
            let image = &mut self.images[volume];
            let (name, bytes) = (image.name.clone(), std::mem::take(&mut image.bytes));
            image.bytes = bytes.clone();
            for at in (0..bytes.len()).step_by(1 << 18) {
                let end = bytes.len().min(at + (1 << 18));
                let found = image.disk(&self.cluster).read(at as u64, end - at).expect("a read");
                check(&name, at as u64, &found, &bytes[at..end]);
            }
            let snapshots: Vec<String> = self.images[volume].snapshots.keys().cloned().collect();
            snapshots.iter().for_each(|snapshot| self.read_snapshot(volume, snapshot));
        }
    }
}

#[test]
fn volumes_and_snapshots_hold_what_their_images_do() {
    let operations = u64::from(scaled(20_000));
    let seed = seed();
    println!("seed {seed}");
    let (did, cluster) = (BTreeMap::new(), Cluster::start(1));
    let mut random = Random { cluster, rng: Rng::new(seed.into()), images: Vec::new(), names: 0, did };
    for (name, thin) in [("p", false), ("q", true), ("r", true)] {
        random.create(name.to_owned(), thin);
    }
    for _ in 0..operations {
        if random.rng.below(OPERATE_EVERY) == 0 {
            random.operate();
        } else {
            random.transfer();
        }
    }
    random.read_all();
    println!("{operations} operations: {:?}", random.did);
    let Random { cluster, images, .. } = random;
    drop(images);
    check_pool(cluster);
}
