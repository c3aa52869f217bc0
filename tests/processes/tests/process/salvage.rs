//! `csnap salvage` against a model, over random histories: what it calls exact is exact, and most of it is.

use std::collections::BTreeMap;

use csnap_storage::sim::Rng;
use serde_json::Value;

use super::data::{noise, wait_until_detached};
use super::volumes::json;
use csnap_processes::cluster::{Cluster, scaled, signal, wait_until};
use csnap_processes::nbd::{Nbd, TRIM, WRITE_ZEROES};
use csnap_processes::programs::{must, path};

const UNIT: usize = 4096;
const STEPS: usize = 60;

#[derive(Debug, PartialEq)]
enum Verdict {
    Exact,
    Doubted,
    /// It was called exact, and is not.
    Wrong,
}

/// A cluster, and what each of its volumes and snapshots must hold.
struct History {
    cluster: Cluster,
    model: BTreeMap<String, Vec<u8>>,
    rng: Rng,
    names: u64,
    is_all_thin: bool,
}

impl History {
    fn below(&mut self, bound: usize) -> usize {
        self.rng.below(bound as u64) as usize
    }

    fn pick(&mut self, snapshot: bool) -> Option<String> {
        let names: Vec<_> =
            self.model.keys().filter(|name| name.contains('@') == snapshot).cloned().collect();
        (!names.is_empty()).then(|| names[self.below(names.len())].clone())
    }

    fn new_name(&mut self) -> String {
        self.names += 1;
        format!("x{}", self.names)
    }

    /// A command may be refused, and then changes nothing.
    fn does(&self, arguments: &[&str]) -> bool {
        self.cluster.run(arguments).status.success()
    }

    /// Writes, trims and zeroes, durably; returns the open connection.
    fn change(&mut self, volume: &str) -> Nbd {
        let mut guest = Nbd::must_open(&self.cluster.socket(1), volume);
        for _ in 0..=self.below(4) {
            let units = self.model[volume].len() / UNIT;
            let first = self.below(units);
            let (at, length) = (first * UNIT, (1 + self.below((units - first).min(24))) * UNIT);
            let bytes = match [TRIM, WRITE_ZEROES].get(self.below(5)) {
                None => {
                    let bytes = noise(self.below(1 << 30) as u64, length);
                    assert_eq!(guest.write(at as u64, &bytes), 0);
                    bytes
                }
                Some(&command) => {
                    guest.send(command, at as u64, length as u32, &[]);
                    assert_eq!(guest.reply().1, 0);
                    // A trim may leave the parts of chunks.
                    if command == TRIM {
                        guest.read(at as u64, length).expect("a read")
                    } else {
                        vec![0; length]
                    }
                }
            };
            self.model.get_mut(volume).expect("in the model")[at..at + length].copy_from_slice(&bytes);
        }
        assert_eq!(guest.flush(), 0);
        guest
    }

    fn step(&mut self) {
        let (new, snapshot) = (self.new_name(), self.pick(true));
        let Some(volume) = self.pick(false).filter(|_| self.below(20) != 0) else {
            let layout = if self.is_all_thin || self.below(2) == 0 { "thin" } else { "in-place" };
            self.cluster.csnap(&["volume", "create", &new, "--size", "256K", "--layout", layout]);
            self.model.insert(new, vec![0; 256 << 10]);
            return;
        };
        match (self.below(20), snapshot) {
            (0..=4, _) => {
                let target = format!("{volume}@{new}");
                self.cluster.csnap(&["snapshot", "create", &target]);
                self.model.insert(target, self.model[&volume].clone());
            }
            (5, Some(snapshot)) if self.does(&["clone", &snapshot, &new]) => {
                drop(self.model.insert(new, self.model[&snapshot].clone()))
            }
            (6 | 7, Some(snapshot)) if self.does(&["snapshot", "rollback", "--force", &snapshot]) => {
                let volume = snapshot.split_once('@').expect("a snapshot").0;
                let before = self.model.insert(volume.to_owned(), self.model[&snapshot].clone());
                let listed = self.cluster.csnap(&["snapshot", "list", volume]);
                let saved = listed
                    .split_whitespace()
                    .rfind(|word| word.contains("@before-rollback-") && !word.contains(".deleted-"));
                self.model.insert(
                    saved.expect("a rollback saves the volume").to_owned(),
                    before.expect("in the model"),
                );
            }
            (8 | 9, Some(snapshot)) if self.does(&["snapshot", "delete", &snapshot]) => {
                drop(self.model.remove(&snapshot))
            }
            (10, _) if self.does(&["volume", "delete", &volume, "--now"]) => drop(self.model.remove(&volume)),
            (11, _) if self.does(&["volume", "flatten", &volume]) => {}
            (12, _) => {
                let size = (8 + self.below(16)) << 14;
                if self.does(&["volume", "resize", &volume, "--force", "--size", &format!("{size}B")]) {
                    self.model.get_mut(&volume).expect("in the model").resize(size, 0);
                }
            }
            (13, _) if self.does(&["volume", "rename", &volume, &new]) => {
                let rename = |name: String| {
                    if name.split('@').next() == Some(&volume) {
                        name.replacen(&volume, &new, 1)
                    } else {
                        name
                    }
                };
                self.model = std::mem::take(&mut self.model)
                    .into_iter()
                    .map(|(name, bytes)| (rename(name), bytes))
                    .collect();
            }
            _ => {
                drop(self.change(&volume));
                wait_until_detached(&self.cluster, &volume);
            }
        }
    }

    /// Salvages a copy of the pool after `damage`, a shell line.
    fn judge(&self, damage: &str) -> BTreeMap<String, Verdict> {
        let dir = tempfile::tempdir_in(self.cluster.scratch()).expect("a directory");
        let (pool, to) = (dir.path().join("pool"), dir.path().join("out"));
        must("cp", &["-a", "--sparse=always", path(&self.cluster.data().join("pool")), path(&pool)]);
        must("sh", &["-ec", &format!("cd \"$0\"; {damage}"), path(&pool)]);
        let output = self.cluster.run(&["--json", "salvage", "--pool", path(&pool), "--to", path(&to)]);
        let rows: Value = serde_json::from_slice(&output.stdout).expect("JSON");
        let is_exact = rows.as_array().expect("a list").iter().all(|row| row["result"] == "exact");
        assert_eq!(output.status.success(), is_exact, "{rows}");
        let check = |row: &Value| {
            let [name, result] =
                ["name", "result"].map(|key| row[key].as_str().expect("a string").to_owned());
            // A layer that was zeroed where its volume had grown looks truncated. If it is not, the image must be right.
            let looks_cut =
                |why: &Value| why.to_string().contains("shorter") && !damage.contains("--no-create");
            let is_exact =
                result == "exact" || row["reasons"].as_array().expect("a list").iter().all(looks_cut);
            let found = is_exact.then(|| std::fs::read(to.join(format!("{name}.raw"))).expect("a file"));
            let verdict = match found {
                None => Verdict::Doubted,
                Some(found) if self.model.get(&name) == Some(&found) => Verdict::Exact,
                Some(_) => Verdict::Wrong,
            };
            (name, verdict)
        };
        rows.as_array().expect("a list").iter().map(check).collect()
    }

    /// The same, and nothing may be wrong.
    fn salvage(&self, damage: &str) -> BTreeMap<String, Verdict> {
        let verdicts = self.judge(damage);
        assert!(verdicts.values().all(|verdict| *verdict != Verdict::Wrong), "after {damage}: {verdicts:?}");
        verdicts
    }

    /// The same, and every name must be reported. Returns those that are not exact.
    fn doubted(&self, damage: &str) -> Vec<String> {
        let results = self.salvage(damage);
        assert!(results.keys().eq(self.model.keys()), "after {damage}: {results:?}");
        results
            .into_iter()
            .filter(|(_, verdict)| *verdict == Verdict::Doubted)
            .map(|(name, _)| name)
            .collect()
    }
}

fn history(seed: u32, steps: usize) -> History {
    println!("seed {seed}");
    let cluster = Cluster::start_in_directory(1);
    cluster.csnap(&["volume", "delete", "demo", "--now"]);
    let mut history = History {
        cluster,
        model: BTreeMap::new(),
        rng: Rng::new(seed.into()),
        names: 0,
        is_all_thin: seed.is_multiple_of(2),
    };
    (0..steps).for_each(|_| history.step());
    history
}

/// Stops the cluster once its catalogue has every change. A delete marks the catalogue as stale until then.
pub(crate) fn stop_in_order(cluster: &mut Cluster) {
    cluster.csnap(&["volume", "create", "last", "--size", "4K"]);
    cluster.csnap(&["volume", "delete", "last", "--now"]);
    let catalogue = cluster.data().join("pool/catalogue");
    wait_until("the catalogue is current", || !must("ls", &[path(&catalogue)]).contains(".stale"));
    cluster.down();
}

const CUT_JOURNAL: &str = "truncate --size=40K term/*/journal-*";
const HOLE_IN_JOURNAL: &str =
    "for f in term/*/journal-*; do dd if=/dev/zero of=$f bs=4K seek=9 count=1 conv=notrunc; done";

#[test]
fn after_an_orderly_stop_thin_volumes_their_snapshots_and_live_volumes_are_exact() {
    for seed in 0..scaled(4) {
        let mut history = history(seed, STEPS);
        let volumes = json(&history.cluster, &["volume", "list"]);
        stop_in_order(&mut history.cluster);
        assert_eq!(history.doubted("true"), [""; 0]);
        let is_in_place = |name: &str| {
            volumes.as_array().unwrap().iter().any(|row| row["name"] == name && row["layout"] == "in-place")
        };
        for damage in ["rm -r term", "rm term/*/journal-*", CUT_JOURNAL, HOLE_IN_JOURNAL] {
            for name in history.doubted(damage) {
                assert!(!history.is_all_thin && !is_in_place(&name), "after {damage}: {name}");
            }
        }
        for cut in ["head/*-????????", "head/*.[0-9]", "store/*/*"] {
            for term in ["true", "rm -r term"] {
                history
                    .salvage(&format!("{term}; truncate --no-create --size='<{}' {cut}", (seed % 3) << 15));
            }
        }
        for damage in ["rm -r term catalogue", "rm -r term pool.toml", "rm -r term; rm -f catalogue/*.*"] {
            assert!(!history.salvage(damage).is_empty());
        }
    }
}

#[test]
fn after_a_crash_what_is_called_exact_is_exact() {
    for seed in 100..100 + scaled(4) {
        let mut history = history(seed, STEPS);
        let _guest = history.pick(false).filter(|_| seed % 4 < 2).map(|volume| history.change(&volume));
        history.cluster.crash();
        assert_eq!(history.doubted("true"), [""; 0]);
        for damage in ["rm -r term", HOLE_IN_JOURNAL] {
            history.salvage(damage);
        }
    }
}

/// The canary of the stale marker: without the marker, the same pool gives a wrong image that is called exact.
#[test]
fn a_catalogue_that_lags_behind_is_not_believed() {
    let is_caught = |seed: u32| {
        let mut history = history(seed, 0);
        history.cluster.csnap(&["volume", "create", "v", "--size", "256K", "--layout", "thin"]);
        history.cluster.csnap(&["snapshot", "create", "v@a"]);
        history.model = ["v", "v@a"].map(|name| (name.to_owned(), vec![0; 256 << 10])).into();
        stop_in_order(&mut history.cluster);
        history.cluster.up();
        let processes = history.cluster.processes();
        let _guest = history.change("v");
        processes.into_iter().for_each(|pid| signal(pid, "STOP"));
        history.cluster.crash();
        assert!(history.doubted("rm -r term").contains(&"v".to_owned()));
        history.judge("rm -rf term catalogue/*.stale")["v"] == Verdict::Wrong
    };
    assert!((0..20).any(is_caught), "the catalogue never lagged");
}

#[test]
fn a_catalogue_that_cannot_be_written_is_not_believed() {
    let mut history = history(0, 10);
    let catalogue = history.cluster.data().join("pool/catalogue");
    stop_in_order(&mut history.cluster);
    must("mount", &["--bind", "-o", "ro", path(&catalogue), path(&catalogue)]);
    history.cluster.up();
    (0..10).for_each(|_| history.step());
    history.cluster.down();
    must("umount", &[path(&catalogue)]);
    assert!(history.salvage("rm -r term").values().all(|verdict| *verdict == Verdict::Doubted));
}

#[test]
fn salvage_overwrites_nothing_and_leaves_a_running_pool_alone() {
    let mut cluster = Cluster::start_in_directory(1);
    let (pool, to) = (cluster.data().join("pool"), cluster.scratch().join("out"));
    let salvage = ["salvage", "--pool", path(&pool), "--to", path(&to)];
    assert!(cluster.refused(1, &salvage).contains("in use"));
    cluster.down();
    assert!(cluster.csnap(&salvage).ends_with("demo.raw: exact\n"));
    assert!(cluster.refused(1, &salvage).contains("overwrites nothing"));
}
