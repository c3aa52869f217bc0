//! Repositories in a directory, through the commands. `tests/s3` has real buckets, and `api/backup/tests` the protocol.

mod recovery;
mod routine;

use std::collections::{BTreeMap, BTreeSet};
use std::process::Command;

use csnap_storage::sim::Rng;
use serde_json::Value;

use super::replicated::{MIB, csnap, health};
use super::scripts::words;
use super::user::{set_mode, write_secret};
use csnap_processes::cluster::{Cluster, scaled, seed, signal, wait_until};
use csnap_processes::nbd::Nbd;

fn json(cluster: &Cluster, line: &str) -> Value {
    serde_json::from_str(&csnap(cluster, &format!("--json {line}"))).expect("JSON")
}

fn refused(cluster: &Cluster, line: &str, why: &str) {
    let said = cluster.refused(1, &words(line));
    assert!(said.contains(why), "{line}: {said}");
}

fn rows(list: &Value) -> &[Value] {
    list.as_array().expect("a list")
}

fn text(value: &Value) -> &str {
    value.as_str().expect("a text")
}

/// Writes data that cannot be compressed, and waits until the volume is released.
fn write(cluster: &Cluster, volume: &str, offset: u64, bytes: usize, rng: &mut Rng) {
    let mut guest = Nbd::must_open(&cluster.socket(1), volume);
    let data: Vec<u8> = (0..bytes / 8).flat_map(|_| rng.next_u64().to_le_bytes()).collect();
    assert_eq!((guest.write(offset, &data), guest.flush()), (0, 0));
    drop(guest);
    wait_until_detached(cluster, volume);
}

fn wait_until_detached(cluster: &Cluster, volume: &str) {
    wait_until("it is released", || {
        rows(&json(cluster, &format!("volume show {volume}"))["attached"]).is_empty()
    });
}

fn hash(cluster: &Cluster, snapshot: &str) -> String {
    csnap(cluster, &format!("snapshot verify {snapshot}"))[..64].to_owned()
}

fn backups(cluster: &Cluster) -> Vec<Value> {
    rows(&json(cluster, "repo show r")["backups"]).to_vec()
}

fn count(cluster: &Cluster, volume: &str) -> usize {
    rows(&json(cluster, &format!("repo show r {volume}"))["backups"]).len()
}

fn run_all(cluster: &Cluster, lines: &[&str]) {
    lines.iter().for_each(|line| drop(csnap(cluster, line)));
}

/// Creates the repository `r`. Returns its parent directory, and the arguments that add it elsewhere.
fn init(cluster: &Cluster) -> (tempfile::TempDir, String) {
    let dir = tempfile::tempdir().expect("a directory");
    write_secret(&dir.path().join("passphrase"), "correct horse\n");
    let access = format!("r {0}/repo --passphrase-file {0}/passphrase", dir.path().display());
    csnap(cluster, &format!("repo init {access}"));
    (dir, access)
}

#[test]
fn a_lost_cluster_is_restored_from_backups_that_were_scheduled_through_failovers() {
    let (mut lost, rng) = (
        Cluster::start_configured(3, &[("client_lease_ms = 15000", "client_lease_ms = 3000")]),
        &mut Rng::new(1),
    );
    let (_dir, access) = init(&lost);
    for name in ["db", "log", "vm-base"] {
        csnap(&lost, &format!("volume create {name} --size 100M --label team={name}"));
        write(&lost, name, 62 << 20, 4 * MIB, rng);
    }
    for line in [
        "snapshot create vm-base@golden",
        "clone vm-base@golden vm-1",
        "volume limit db --iops 5000",
        "schedule set db log --every 2s --keep 1 --backup-to r",
        "schedule set vm-* --every 2s --keep 1 --backup-to r --backup-keep 2",
    ] {
        csnap(&lost, line);
    }
    let (names, mut hashes) = (["db", "log", "vm-base", "vm-1"], BTreeMap::new());
    let mut stored = Vec::new();
    for (round, victim) in ["server_pid", "agent_pid", "server_pid"].into_iter().enumerate() {
        let mut written_ms = None;
        for name in names {
            write(&lost, name, (63 << 20) + 8192 * round as u64, 4096, rng);
            csnap(&lost, &format!("snapshot create {name}@{round}"));
            hashes.insert(name, hash(&lost, &format!("{name}@{round}")));
            written_ms = json(&lost, &format!("snapshot show {name}@{round}"))["created_ms"].as_u64();
        }
        assert!(written_ms.is_some());
        signal(lost.pid(&lost.server().node, victim), "KILL");
        wait_until("each volume has a newer backup", || {
            let health: Value = serde_json::from_slice(&lost.run(&["--json", "health"]).stdout).unwrap();
            rows(&health["backups"]).iter().filter(|it| it["taken_ms"].as_u64() > written_ms).count()
                == names.len()
        });
        stored.push(json(&lost, "repo show r")["stored_bytes"].as_u64().unwrap());
    }
    assert!(csnap(&lost, "metrics").contains(r#"csnap_backup_age_seconds{volume="db",repository="r"}"#));
    wait_until("the retention applies", || rows(&json(&lost, "repo show r vm-1")["backups"]).len() == 2);
    let all = backups(&lost);
    assert_eq!(
        BTreeSet::from_iter(all.iter().map(|it| it["snapshots"].to_string())).len(),
        all.len(),
        "none was made twice"
    );
    assert!(stored[2] < stored[0] + (1 << 20), "all but the first are incremental: {stored:?}");
    let settings = |cluster: &Cluster| {
        let keys = |of: &Value, keys: [&str; 4]| keys.map(|key| of.get(key).expect(key).to_string());
        let volumes = names.map(|name| json(cluster, &format!("volume show {name}")));
        let mut all =
            BTreeSet::from(volumes.map(|it| keys(&it, ["name", "size_bytes", "clone_of", "layout"])));
        all.extend(
            rows(&json(cluster, "schedule list"))
                .iter()
                .map(|it| keys(it, ["volumes", "pattern", "keep", "backup"])),
        );
        (
            all,
            csnap(cluster, "volume limit db"),
            json(cluster, "volume show vm-base")["labels"]["team"].clone(),
        )
    };
    let before = settings(&lost);
    lost.crash();
    drop(lost);

    let new = Cluster::start(1);
    csnap(&new, &format!("repo add {access}"));
    csnap(&new, "restore --all --repo r");
    assert_eq!(settings(&new), before);
    for (name, expected) in hashes {
        csnap(&new, &format!("snapshot create {name}@now"));
        assert_eq!(hash(&new, &format!("{name}@now")), expected, "{name}");
    }
}

/// The simulation has a model of the cluster. This checks that the real one reports its changes in the same way.
#[test]
fn backups_follow_writes_trims_resizes_rollbacks_and_clones() {
    let (cluster, rng) = (Cluster::start(1), &mut Rng::new(seed().into()));
    let _dir = init(&cluster);
    let (mut volumes, mut taken) =
        (vec!["thin".to_owned(), "in-place".to_owned()], Vec::<(String, String)>::new());
    volumes
        .iter()
        .for_each(|name| drop(csnap(&cluster, &format!("volume create {name} --size 9M --layout {name}"))));
    for round in 0..scaled(24) {
        let name = volumes[rng.index(volumes.len())].clone();
        for step in 0..4 {
            let size = json(&cluster, &format!("volume show {name}"))["size_bytes"].as_u64().unwrap();
            let (at, older) =
                (512 * rng.below(size / 512), taken.get(rng.index(taken.len() + 1)).map(|it| &it.0));
            match (rng.below(8), older) {
                (0, _) => drop(csnap(
                    &cluster,
                    &format!("volume resize {name} --size {}B --force", 512 + 512 * rng.below(20_000)),
                )),
                (1 | 2, Some(older)) => drop(csnap(&cluster, &format!("snapshot rollback --force {older}"))),
                (3, Some(older)) if volumes.len() < 5 => {
                    volumes.push(format!("clone-{round}-{step}"));
                    csnap(&cluster, &format!("clone {older} clone-{round}-{step}"));
                }
                (4, _) => {
                    let trim = format!("write -zu {} {}", at / 1024 * 512, size - at / 1024 * 512);
                    Command::new("qemu-io")
                        .args(["-f", "raw", "-c", &trim, &cluster.uri(1, &name)])
                        .output()
                        .unwrap();
                    wait_until_detached(&cluster, &name);
                }
                _ => write(&cluster, &name, at, (size - at).min(512 << rng.below(14)) as usize, rng),
            }
        }
        let snapshot = format!("{name}@{round}");
        csnap(&cluster, &format!("snapshot create {snapshot}"));
        csnap(&cluster, &format!("backup {snapshot} --repo r"));
        taken.push((snapshot.clone(), hash(&cluster, &snapshot)));
    }
    for (round, (snapshot, expected)) in taken.iter().enumerate() {
        csnap(&cluster, &format!("restore {snapshot} --repo r --as copy-{round}"));
        assert_eq!(hash(&cluster, &format!("copy-{round}@{round}")), *expected, "{snapshot}");
        csnap(&cluster, &format!("repo forget r {snapshot}"));
        csnap(&cluster, "repo prune r");
    }
    assert_eq!(json(&cluster, "repo show r")["stored_bytes"], 0);
}

#[test]
fn a_group_stays_together_and_nothing_unnamed_is_destroyed() {
    let (cluster, rng) = (Cluster::start(1), &mut Rng::new(1));
    let (dir, access) = init(&cluster);
    csnap(&cluster, "volume create log --size 1M");
    write(&cluster, "log", 0, 4096, rng);
    csnap(&cluster, "snapshot create demo@a log@a");
    csnap(&cluster, "backup demo@a log@a --repo r");
    assert_eq!(json(&cluster, "backup log@a demo@a --repo r")[0]["new"], false);
    refused(&cluster, &format!("repo init othe{access}"), "not empty");
    refused(&cluster, "repo forget r log@a", "in one backup with demo@a");
    refused(&cluster, "repo forget r log", "give --keep");
    refused(&cluster, "restore log --repo r", "exists");
    refused(&cluster, "restore log --repo r --as copy", "snapshotted together");
    refused(
        &cluster,
        &format!("restore log --repo r --to-file {}/passphrase", dir.path().display()),
        "exists",
    );
    let restored = json(&cluster, "restore log --repo r --suffix -b");
    assert_eq!(Vec::from_iter(rows(&restored).iter().map(|it| text(&it["volume"]))), ["demo-b", "log-b"]);

    let file = dir.path().join("passphrase");
    std::fs::write(&file, "\u{feff}another\r\n").unwrap();
    refused(&cluster, &format!("repo add {access}"), "passphrase is wrong");
    csnap(&cluster, &format!("repo passphrase r --passphrase-file {}", file.display()));
    std::fs::write(&file, "another").unwrap();
    csnap(&cluster, &format!("repo add {access}"));

    std::fs::rename(dir.path().join("repo"), dir.path().join("unmounted")).unwrap();
    csnap(&cluster, "schedule set log --every 1s --keep 1 --backup-to r");
    wait_until("health names the cause", || health(&cluster).contains("there is no repository"));
    std::fs::rename(dir.path().join("unmounted"), dir.path().join("repo")).unwrap();
    wait_until("the backups continue", || {
        backups(&cluster).len() > 1 && !health(&cluster).contains("backups")
    });
}

#[test]
fn the_repositories_of_format_1_are_read_without_a_cluster() {
    let host = Cluster::new(1, Vec::new());
    let (dir, archive) =
        (host.scratch().display(), concat!(env!("CARGO_MANIFEST_DIR"), "/../golden/repository-1.tar.xz"));
    assert!(Command::new("tar").args(["-xf", archive, "-C"]).arg(host.scratch()).status().unwrap().success());
    set_mode(&host.scratch().join("passphrase"), 0o600);
    csnap(&host, &format!("repo add plain {dir}/plain --no-encryption"));
    csnap(&host, &format!("repo add encrypted {dir}/encrypted --passphrase-file {dir}/passphrase"));
    let same = |one: &str, other: &str| {
        Command::new("qemu-img")
            .args(["compare", "-q", "-f", "raw", "-F", "raw", one, other])
            .status()
            .unwrap()
            .success()
    };
    for name in ["plain", "encrypted"] {
        assert_eq!(json(&host, &format!("repo verify {name}"))["backups"], 2);
        let socket = host.scratch().join(format!("{name}.sock"));
        let mut serve = Command::new("timeout");
        serve.arg("120").arg(csnap_processes::cluster::binary()).arg("--dir").arg(host.data());
        let mut server = serve.args(["repo", "serve", name, "--socket"]).arg(&socket).spawn().unwrap();
        wait_until("it listens", || Nbd::try_open(&socket, "base").is_ok());
        for snapshot in ["base@one", "base@two", "clone@two"] {
            let (expected, file) = (format!("{dir}/{snapshot}.raw"), format!("{dir}/{name}-{snapshot}"));
            csnap(&host, &format!("restore {snapshot} --repo {name} --to-file {file}"));
            assert!(same(&file, &expected), "{file}");
            assert!(
                same(&format!("nbd+unix:///{snapshot}?socket={}", socket.display()), &expected),
                "{snapshot}"
            );
        }
        assert_ne!(Nbd::must_open(&socket, "base").write(0, &[1; 512]), 0);
        csnap(&host, &format!("repo forget {name} base@one base@two clone@two"));
        assert_eq!(json(&host, &format!("repo prune {name}"))["freed_bytes"], 0, "they are being served");
        signal(server.id(), "TERM");
        server.wait().unwrap();
        assert_eq!(json(&host, &format!("repo prune {name}"))["kept_bytes"], 0);
    }
}

#[test]
fn a_name_means_the_volume_that_was_last_backed_up_under_it() {
    let (cluster, rng) = (Cluster::start(1), &mut Rng::new(1));
    let _dir = init(&cluster);
    for name in ["new", "db"] {
        csnap(&cluster, &format!("volume create {name} --size 1M"));
        write(&cluster, name, 0, 4096, rng);
        csnap(&cluster, &format!("snapshot create {name}@a"));
    }
    for line in [
        "backup db@a new@a --repo r",
        "volume rename db old",
        "volume rename new db",
        "backup db@a --repo r",
        "restore db --repo r --as copy",
    ] {
        csnap(&cluster, line);
    }
    assert_eq!(hash(&cluster, "copy@a"), hash(&cluster, "db@a"));
}

#[test]
fn a_backup_that_verify_finds_lost_no_longer_counts_as_good() {
    let cluster = Cluster::start(1);
    let (dir, _) = init(&cluster);
    write(&cluster, "demo", 0, 4096, &mut Rng::new(1));
    csnap(&cluster, "snapshot create demo@a");
    csnap(&cluster, "backup demo@a --repo r");
    let has_age = || csnap(&cluster, "metrics").contains("csnap_backup_age_seconds{");
    assert!(has_age());
    std::fs::remove_dir_all(dir.path().join("repo/packs")).unwrap();
    assert!(!cluster.run(&words("repo verify r")).status.success());
    assert!(!has_age());
}

#[test]
fn a_damaged_backup_displaces_no_good_one_and_a_host_with_the_key_needs_no_config() {
    let (cluster, rng) = (Cluster::start(1), &mut Rng::new(1));
    let (dir, _) = init(&cluster);
    for name in ["a", "b", "c"] {
        write(&cluster, "demo", 0, 4096, rng);
        csnap(&cluster, &format!("snapshot create demo@{name}"));
        csnap(&cluster, &format!("backup demo@{name} --repo r"));
    }
    let ids = Vec::from_iter(backups(&cluster).iter().map(|it| text(&it["id"]).to_owned()));
    assert!(ids.is_sorted(), "even within one second");
    for lost in [&format!("packs/{}-0", ids[2]), "config", "config.copy"] {
        std::fs::remove_file(dir.path().join("repo").join(lost)).unwrap();
    }
    assert_eq!(json(&cluster, "repo forget r demo --keep 1")["forgotten"], serde_json::json!([ids[0]]));
    std::fs::remove_file(dir.path().join(format!("repo/packs/{}-0", ids[1]))).unwrap();
    assert!(rows(&json(&cluster, "repo forget r demo --keep 1")["forgotten"]).is_empty(), "none is better");
    refused(&cluster, "backup demo@c --repo r", "repo passphrase");
}
