//! Replicated pools under `csnap up`: the commands, repair, damage and fencing. `replicated_hosts` has the faults of whole hosts.

use std::collections::BTreeMap;
use std::os::unix::fs::{FileExt, MetadataExt};
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

use serde_json::Value;

use super::scripts::words;
use csnap_processes::cluster::{
    Cluster, assert_sound, binary, changed, is_alive, is_stopped, signal, wait_until,
};
use csnap_processes::disk::Disk;
use csnap_processes::guest::stamped;
use csnap_processes::nbd::{Nbd, WRITE};
use csnap_processes::writer::{Writer, ms};

pub(crate) const MIB: usize = 1 << 20;

pub(crate) fn start_with(prepare: impl FnOnce(&Cluster)) -> Cluster {
    let mut cluster = Cluster::new(3, Vec::new());
    prepare(&cluster);
    cluster.up_with(&["--replicated"]);
    wait_until_well(&cluster, 3);
    cluster
}

pub(crate) fn start() -> Cluster {
    start_with(|_| {})
}

/// Restarts the cluster with a change in every `store.toml`.
pub(crate) fn configure_stores(cluster: &mut Cluster, from: &str, to: &str) {
    cluster.down();
    for number in 1..=3 {
        let path = cluster.data().join(format!("store{number}/store.toml"));
        std::fs::write(&path, changed(&std::fs::read_to_string(&path).expect("a configuration"), from, to))
            .expect("a file");
    }
    cluster.up();
    wait_until_well(cluster, 3);
}

pub(crate) fn csnap(cluster: &Cluster, line: &str) -> String {
    cluster.csnap(&words(line))
}

pub(crate) fn stores(cluster: &Cluster) -> Value {
    serde_json::from_slice(&cluster.run(&["--json", "store", "show"]).stdout).unwrap_or_default()
}

pub(crate) fn health(cluster: &Cluster) -> String {
    String::from_utf8(cluster.run(&["health"]).stdout).expect("text")
}

pub(crate) fn member(cluster: &Cluster, number: usize) -> Value {
    stores(cluster)["members"][number - 1].clone()
}

pub(crate) fn pid(member: &Value) -> u32 {
    member["pid"].as_u64().expect("it has run") as u32
}

pub(crate) fn dir(member: &Value) -> PathBuf {
    member["dir"].as_str().expect("it has run").into()
}

pub(crate) fn are_well(stores: &Value, count: usize) -> bool {
    let members = stores["members"].as_array().into_iter().flatten();
    stores["leader"].is_string()
        && members.filter(|member| member["state"] == "leader" || member["state"] == "follower").count()
            == count
}

pub(crate) fn wait_until_well(cluster: &Cluster, count: usize) {
    wait_until("all replicas are well", || are_well(&stores(cluster), count));
}

/// Stopped replicas are sound pools, with the same files.
pub(crate) fn assert_alike(dirs: &[PathBuf]) {
    for dir in dirs {
        assert_sound(dir, |words| {
            csnap_processes::programs::outcome(Command::new(binary()).args(words).arg("--data"))
                .expect("it is sound")
        });
    }
    let first = contents(&dirs[0]);
    assert!(
        first.values().filter(|(_, blocks)| !blocks.is_empty()).count() > 3,
        "there is nothing to compare"
    );
    for dir in &dirs[1..] {
        let other = contents(dir);
        let odd = first.keys().chain(other.keys()).find(|path| first.get(*path) != other.get(*path));
        assert_eq!(odd, None, "in {}", dir.display());
    }
}

/// Each file's size, and its blocks that are not zeros, by offset. `diff` would take minutes to read the holes.
fn contents(dir: &Path) -> BTreeMap<PathBuf, (u64, BTreeMap<u64, Vec<u8>>)> {
    let mut files = BTreeMap::new();
    for entry in dir.read_dir().expect("a directory").flatten() {
        let name = PathBuf::from(entry.file_name());
        if name == Path::new(".replica") {
            continue;
        }
        if entry.path().is_dir() {
            files.extend(contents(&entry.path()).into_iter().map(|(path, file)| (name.join(path), file)));
            continue;
        }
        let (file, mut blocks) = (std::fs::File::open(entry.path()).expect("a file"), BTreeMap::new());
        let mut next = 0;
        while let Ok(data) = rustix::fs::seek(&file, rustix::fs::SeekFrom::Data(next)) {
            let (offset, mut block) = (data / 4096 * 4096, vec![0; 4096]);
            let len = file.read_at(&mut block, offset).expect("it is read");
            blocks.extend(block[..len].iter().any(|byte| *byte != 0).then_some((offset, block)));
            next = offset + 4096;
        }
        files.insert(name, (file.metadata().expect("a file").len(), blocks));
    }
    files
}

fn stop_and_compare(mut cluster: Cluster) {
    wait_until_well(&cluster, 3);
    let dirs = [1, 2, 3].map(|number| dir(&member(&cluster, number)));
    cluster.down();
    assert_alike(&dirs);
}

/// Creates a volume whose blocks all differ.
pub(crate) fn filled(cluster: &Cluster, volume: &str, mib: usize) -> Nbd {
    csnap(cluster, &format!("volume create {volume} --size {mib}M --layout in-place"));
    let mut disk = Nbd::must_open(&cluster.socket(1), volume);
    (0..mib).for_each(|at| assert_eq!(disk.write((at * MIB) as u64, &content(at)), 0));
    disk
}

pub(crate) fn content(mib: usize) -> Vec<u8> {
    (0..256).flat_map(|block| stamped((mib * 256 + block) as u64, 1)).collect()
}

/// A replica's copy of the one file that has data and this length, once it has all of it.
pub(crate) fn copy_of(replica: &Path, mib: usize) -> PathBuf {
    let mut found = None;
    wait_until("the replica has the file", || {
        let files = replica.join(".replica/files").read_dir().expect("a directory").flatten();
        found = files.map(|entry| entry.path()).find(|path| {
            path.metadata().is_ok_and(|file| file.len() == (mib * MIB) as u64 && file.blocks() > 0)
        });
        found.is_some()
    });
    found.expect("just found")
}

pub(crate) fn sums_of(copy: &Path) -> PathBuf {
    copy.parent().expect("a directory").with_file_name("sums").join(copy.file_name().expect("a name"))
}

pub(crate) fn overwrite(path: &Path, offset: u64, bytes: &[u8]) {
    std::fs::File::options()
        .write(true)
        .open(path)
        .and_then(|file| file.write_all_at(bytes, offset))
        .expect("it is written");
}

#[test]
fn guests_ride_through_killed_leaders_and_wait_without_a_quorum() {
    let cluster = start();
    csnap(&cluster, "volume delete demo --now");
    let guests = ["in-place", "thin"].map(|layout| {
        csnap(&cluster, &format!("volume create {layout} --size 4M --layout {layout}"));
        Writer::start(&cluster.socket(2), layout, 1024)
    });
    for turn in 0..3 {
        csnap(&cluster, &format!("snapshot create in-place@s{turn} thin@s{turn}"));
        let status = cluster.status()["stores"].take();
        let leader = status["members"]
            .as_array()
            .unwrap()
            .iter()
            .find(|member| member["node"] == status["leader"])
            .unwrap();
        guests[0].take_stall();
        signal(pid(leader), "KILL");
        guests.iter().for_each(|guest| guest.wait_for(200));
        println!("leader killed: the guest paused for {}", ms(guests[0].take_stall()));
        wait_until_well(&cluster, 3);
    }
    csnap(&cluster, "store move n1");
    assert_eq!(stores(&cluster)["leader"], "n1");
    wait_until("an entry is seen in each of three states", {
        let mut unseen = vec!["uncommitted", "waiting-for-sync", "committed"];
        let cluster = &cluster;
        move || {
            let journal = csnap(cluster, "store journal n2 --count 20000");
            unseen.retain(|state| !journal.contains(&format!(" {state} ")));
            unseen.is_empty() && journal.contains("write 4096 bytes at")
        }
    });

    let others = [2, 3].map(|number| pid(&member(&cluster, number)));
    others.into_iter().for_each(|pid| signal(pid, "STOP"));
    wait_until("status says why guests wait", || {
        csnap(&cluster, "status").contains("no quorum: writes need 2 of 3 replicas (n2, n3 away)")
    });
    let stalled = guests[0].writes();
    let health = cluster.run(&["health"]);
    assert!(
        health.status.code() == Some(2) && String::from_utf8_lossy(&health.stdout).contains("DOWN replicas")
    );
    assert_eq!(guests[0].writes(), stalled);
    others.into_iter().for_each(|pid| signal(pid, "CONT"));
    for guest in guests {
        guest.wait_for(200);
        guest.stop_and_verify();
    }
    wait_until_well(&cluster, 3);
    let metrics = csnap(&cluster, "metrics");
    assert!(
        metrics.contains("csnap_store_has_quorum 1")
            && metrics.contains("csnap_store_lag_entries{node=\"n3\"}"),
        "{metrics}"
    );
    csnap(&cluster, "clone thin@s1 clone");
    csnap(&cluster, "scrub");
    stop_and_compare(cluster);
}

#[test]
fn a_replica_gets_what_it_lacks_and_no_more() {
    let mut cluster = start();
    configure_stores(&mut cluster, "journal_bytes = 268435456", "journal_bytes = '64M'");
    csnap(&cluster, "volume delete demo --now");
    csnap(&cluster, "store move n1");
    let mut disk = filled(&cluster, "v", 64);
    let copied_after = |disk: &mut Nbd, rewrites: usize| {
        wait_until("it has everything", || member(&cluster, 3)["lag_entries"] == 0);
        let away = pid(&member(&cluster, 3));
        signal(away, "STOP");
        (0..256)
            .for_each(|block| assert_eq!(disk.write(block * 60 * 4096, &stamped(block, rewrites as u64)), 0));
        (0..rewrites).for_each(|turn| assert_eq!(disk.write(63 * MIB as u64, &content(turn)), 0));
        signal(away, "KILL");
        wait_until("it is back", || {
            member(&cluster, 3)["pid"] != away && member(&cluster, 3)["lag_entries"] == 0
        });
        wait_until_well(&cluster, 3);
        member(&cluster, 3)["copied_bytes"].as_u64().unwrap() as usize
    };
    assert_eq!(copied_after(&mut disk, 4), 0, "the journal has it all");
    let copied = copied_after(&mut disk, 128);
    assert!((2 * MIB..3 * MIB).contains(&copied), "{copied} bytes were copied for 2 MiB of changes");

    let lost = member(&cluster, 2);
    signal(pid(&lost), "STOP");
    std::fs::remove_dir_all(dir(&lost)).unwrap();
    signal(pid(&lost), "KILL");
    wait_until("it is copied", || member(&cluster, 2)["copied_bytes"].as_u64() >= Some(64 * MIB as u64));
    wait_until_well(&cluster, 3);
    assert!(member(&cluster, 2)["copied_bytes"].as_u64() < Some(72 * MIB as u64));
    drop(disk);
    stop_and_compare(cluster);
}

#[test]
fn damage_is_repaired_by_reads_and_by_the_scrub_which_also_compares() {
    let cluster = start();
    csnap(&cluster, "store move n1");
    let mut disk = filled(&cluster, "v", 3);
    let copies = [1, 2, 3].map(|number| copy_of(&dir(&member(&cluster, number)), 3));
    overwrite(&copies[0], 5000, b"rot");
    overwrite(&copies[1], 5000, b"rot");
    assert!(disk.read(0, MIB) == Ok(content(0)));
    assert_eq!(member(&cluster, 1)["repaired_blocks"], 1);

    overwrite(&copies[2], 2 * MIB as u64, &[0; 8192]);
    let report = csnap(&cluster, "store scrub");
    assert!(
        report.contains("n3: blocks with a wrong checksum, now repaired: 2")
            && copies.iter().all(|copy| std::fs::read(copy).unwrap() == [0, 1, 2].map(content).concat()),
        "{report}"
    );

    // A write that one disk has lost, with its checksum.
    let sums = sums_of(&copies[2]);
    let old_sums = std::fs::read(&sums).unwrap();
    assert_eq!(disk.write(0, &[1; 4096]), 0);
    csnap(&cluster, "store scrub");
    overwrite(&copies[2], 0, &content(0)[..4096]);
    overwrite(&sums, 4096, &old_sums[4096..4608]);
    copies.iter().for_each(|copy| overwrite(copy, MIB as u64, b"rot"));
    let scrub = cluster.run(&["store", "scrub"]);
    let report = String::from_utf8(scrub.stdout).unwrap();
    assert!(
        !scrub.status.success()
            && ["n3 and n1+n2", "n1+n2 and n3"]
                .iter()
                .any(|sides| report.contains(&format!("block at 0 differs between {sides}"))),
        "{report}"
    );
    assert!(report.contains("block at 1048576 is damaged on n1, n2, n3"), "{report}");
    assert!(disk.read(MIB as u64, 4096).is_err() && disk.read(2 * MIB as u64, MIB) == Ok(content(2)));
    [0, 1].into_iter().for_each(|at| assert_eq!(disk.write((at * MIB) as u64, &content(at)), 0));
    csnap(&cluster, "store scrub");
}

fn start_with_a_small_disk_on_n3() -> (Cluster, Disk) {
    let mut small = None;
    let cluster = start_with(|cluster| {
        std::fs::create_dir_all(cluster.data().join("store3")).expect("it is created");
        small = Some(Disk::mount(
            &cluster.scratch().join("image"),
            800 << 20,
            &cluster.data().join("store3/data"),
        ));
    });
    (cluster, small.expect("it is mounted"))
}

#[test]
fn health_names_the_absent_replica_that_makes_the_pool_full() {
    let (mut cluster, _small) = start_with_a_small_disk_on_n3();
    csnap(&cluster, "store move n1");
    csnap(&cluster, "volume create v --size 1G");
    let absent = pid(&member(&cluster, 3));
    signal(absent, "STOP");
    let mut disk = Nbd::must_open(&cluster.socket(1), "v");
    assert!((0..1024).any(|at| disk.write((at * MIB) as u64, &[7; MIB]) == 28));
    wait_until("health names it", || health(&cluster).contains("only the replica of n3, which is away"));
    signal(absent, "CONT");
    drop(disk);
    cluster.down();
}

#[test]
fn a_replica_whose_disk_fills_leaves_says_so_and_returns() {
    let (mut cluster, small) = start_with_a_small_disk_on_n3();
    csnap(&cluster, "store move n3");
    assert!(health(&cluster).contains("the disk of n3's replica is nearly full"));
    small.take_all("filler");
    wait_until("it gives up its ballast", || !cluster.data().join("store3/data/.replica/ballast").exists());
    small.take_all("filler");
    filled(&cluster, "v", 16);
    wait_until("it says so", || {
        member(&cluster, 3)["failure"].as_str().is_some_and(|why| why.contains("no space left"))
    });
    assert_eq!(member(&cluster, 3)["state"], "away");
    assert!(health(&cluster).contains("the replica of n3 is away: "));
    small.give_back("filler");
    wait_until_well(&cluster, 3);
    csnap(&cluster, "store scrub");
    cluster.down();
}

#[test]
fn a_full_pool_refuses_writes_and_still_fails_over_and_deletes() {
    let mut cluster = Cluster::new(1, Vec::new());
    std::fs::create_dir_all(cluster.data().join("store1")).unwrap();
    let _small =
        Disk::mount(&cluster.scratch().join("image"), 800 << 20, &cluster.data().join("store1/data"));
    cluster.up_with(&["--replicated"]);
    let mut disk = Nbd::must_open(&cluster.socket(1), "demo");
    let (full_at, error) = (0..)
        .map(|at| (at, disk.write((at * MIB) as u64, &[7; MIB])))
        .find(|(_, error)| *error != 0)
        .unwrap();
    assert!(error == 28 && full_at > 16, "error {error} at {full_at} MiB");
    signal(cluster.server().pid, "KILL");
    signal(pid(&member(&cluster, 1)), "KILL");
    assert!(disk.read(0, MIB) == Ok(vec![7; MIB]));
    drop(disk);
    wait_until("the volume is deleted", || {
        cluster.run(&["volume", "delete", "demo", "--now"]).status.success()
    });
    wait_until("its space is back", || cluster.status()["pool"]["free_bytes"].as_u64() > Some(16 << 20));
    filled(&cluster, "v", 8);
    cluster.down();
}

#[test]
fn replicas_are_added_and_removed_under_a_guest() {
    let mut cluster = start();
    configure_stores(&mut cluster, "\"majority\"", "\"all\"");
    let guest = Writer::start_paced(&cluster.socket(1), "demo", 1024, std::time::Duration::from_millis(2));
    let address = csnap_transport::free_port([127, 0, 0, 1].into()).unwrap().local_addr().unwrap();
    let add = format!("store add n4={address}");
    for (line, why) in [
        (add.as_str(), "start it first"),
        ("store remove n4", "has no replica"),
        ("store add n1=127.0.0.1:1", "already has"),
    ] {
        assert!(cluster.refused(1, &words(line)).contains(why), "{line}");
    }
    let (config, own) = (cluster.data().join("n4.toml"), cluster.data().join("n4-data"));
    let replicas = format!("n1 = {}\nn4 = '{address}'", member(&cluster, 1)["address"]);
    std::fs::write(
        &config,
        format!("node = 'n4'\ndir = {own:?}\nquorum = 2\njournal_bytes = '64M'\n[replicas]\n{replicas}"),
    )
    .unwrap();
    let mut fourth =
        Command::new(binary()).args(["store", "--config"]).arg(config).stderr(Stdio::null()).spawn().unwrap();
    wait_until("it is added", || cluster.run(&words(&add)).status.success());
    wait_until_well(&cluster, 4);
    assert!(health(&cluster).contains("different `quorum` settings (n1 all, n2 all, n3 all, n4 2)"));
    csnap(&cluster, "store move n4");
    csnap(&cluster, "store remove n4");
    assert!(!health(&cluster).contains("`quorum`"));
    fourth.kill().and_then(|()| fourth.wait()).unwrap();
    guest.wait_for(100);

    csnap(&cluster, "store move n1");
    let frozen = pid(&member(&cluster, 3));
    signal(frozen, "STOP");
    wait_until("it is away", || csnap(&cluster, "store show").contains("writes need 3 of 3"));
    assert!(health(&cluster).contains(" store remove "));
    let stalled = guest.writes();
    assert!(cluster.refused(1, &words("store remove n2")).contains("no majority"));
    assert_eq!(guest.writes(), stalled, "a write was answered without all replicas");
    csnap(&cluster, "store remove n3");
    guest.wait_for(100);
    guest.stop_and_verify();
    signal(frozen, "CONT");
}

#[test]
fn a_frozen_exporter_is_fenced_and_changes_no_byte() {
    let mut cluster = start();
    cluster.down();
    cluster.configure(&[("client_lease_ms = 15000", "client_lease_ms = 2000")]);
    cluster.up();
    drop(filled(&cluster, "v", 1));
    let mut old = None;
    wait_until("node 2 has the volume", || old.insert(Nbd::open(&cluster.socket(2), "v")).is_ok());
    let (mut old, exporter) = (old.unwrap().ok().unwrap(), cluster.pid("n2", "export_pid"));
    assert_eq!(old.write(0, &[2; MIB]), 0);
    signal(exporter, "STOP");
    // A thread that has not stopped yet would answer the next writes before the fence.
    wait_until("every thread has stopped", || {
        let mut threads = std::fs::read_dir(format!("/proc/{exporter}/task")).unwrap().flatten();
        threads.all(|thread| is_stopped(thread.file_name().to_str().unwrap().parse().unwrap()))
    });
    (0..8).for_each(|block| _ = old.send(WRITE, block * 4096, 4096, &[9; 4096]));
    let mut new = None;
    wait_until("node 1 has the volume", || new.insert(Nbd::open(&cluster.socket(1), "v")).is_ok());
    let mut new = new.unwrap().ok().unwrap();
    assert_eq!(new.write(0, &[3; MIB]), 0);
    signal(exporter, "CONT");
    assert!(old.try_reply().is_err(), "a fenced exporter has answered");
    wait_until("the fenced exporter has exited", || !is_alive(exporter));
    assert!(new.read(0, MIB) == Ok(vec![3; MIB]));
}

#[test]
fn a_fence_loses_no_answered_write() {
    fence_under_guests(false);
}

#[test]
fn a_fenced_exporter_that_wakes_up_loses_no_answered_write() {
    fence_under_guests(true);
}

fn fence_under_guests(wakes_up: bool) {
    let mut cluster = start();
    cluster.down();
    cluster.configure(&[("client_lease_ms = 15000", "client_lease_ms = 2000")]);
    cluster.up();
    csnap(&cluster, "server move n1");
    let [mut flushed, mut unflushed] = ["flushed", "unflushed"].map(|name| {
        csnap(&cluster, &format!("volume create {name} --size 4M --layout thin"));
        csnap(&cluster, &format!("snapshot create {name}@a"));
        let mut guest = Nbd::must_open(&cluster.socket(2), name);
        assert_eq!(guest.write(0, &[1; 4096]), 0);
        guest
    });
    assert_eq!(flushed.flush(), 0);
    let (agent, exporter) = (cluster.pid("n2", "agent_pid"), cluster.pid("n2", "export_pid"));
    signal(agent, "STOP");
    signal(exporter, if wakes_up { "STOP" } else { "KILL" });
    wait_until("node 2 is fenced", || Nbd::open(&cluster.socket(1), "flushed+force").is_ok());
    signal(agent, "CONT");
    if wakes_up {
        signal(exporter, "CONT");
        assert!(unflushed.try_reply().is_err());
    }
    for name in ["flushed", "unflushed"] {
        wait_until("the guest reconnects", || {
            let Ok(Ok(mut guest)) = Nbd::try_open(&cluster.socket(2), name) else { return false };
            assert_eq!(guest.read(0, 4096), Ok(vec![1; 4096]), "{name}");
            true
        });
    }
    assert!(!health(&cluster).contains("lost"));
}

#[test]
fn a_replica_or_a_pool_that_is_taken_is_refused() {
    let mut cluster = start();
    let members = [1, 2, 3].map(|number| member(&cluster, number));
    let addresses = members.each_ref().map(|member| member["address"].as_str().unwrap());
    let second_up = Command::new("timeout")
        .arg("30")
        .arg(binary())
        .arg("--dir")
        .arg(cluster.scratch().join("second"))
        .args(["up", "--nbd", "none", "--pool", &format!("replicated://{}", addresses.join(","))])
        .output()
        .unwrap();
    assert!(
        String::from_utf8_lossy(&second_up.stderr).contains("is in use; stop the agents"),
        "{second_up:?}"
    );
    let replica = dir(&members[0]);
    let check = cluster.refused(1, &["check", "--pool", replica.to_str().unwrap()]);
    assert!(check.contains("the replica of a store that runs"), "{check}");

    cluster.down();
    let config = cluster.data().join("swapped.toml");
    let replicas = format!("n1 = '{}'\nn2 = '{}'", addresses[0], addresses[1]);
    std::fs::write(&config, format!("node = 'n2'\ndir = {replica:?}\n[replicas]\n{replicas}")).unwrap();
    let store = Command::new("timeout")
        .arg("30")
        .arg(binary())
        .args(["store", "--config"])
        .arg(config)
        .output()
        .unwrap();
    assert!(String::from_utf8_lossy(&store.stderr).contains("the replica of n1, not of n2"), "{store:?}");
    assert_alike(&members.each_ref().map(dir));
}

#[test]
fn an_outage_longer_than_the_lease_fences_nobody() {
    let mut cluster = start();
    cluster.down();
    cluster.configure(&[("client_lease_ms = 15000", "client_lease_ms = 2000")]);
    cluster.up();
    wait_until_well(&cluster, 3);
    let guests = [1, 2, 3].map(|node| {
        csnap(&cluster, &format!("volume create v{node} --size 4M"));
        Writer::start(&cluster.socket(node), &format!("v{node}"), 1024)
    });
    csnap(&cluster, "schedule set v1 v2 v3 --every 1s --keep 2");
    let stores = [1, 2, 3].map(|number| pid(&member(&cluster, number)));
    stores.into_iter().for_each(|pid| signal(pid, "STOP"));
    std::thread::sleep(std::time::Duration::from_secs(5));
    stores.into_iter().for_each(|pid| signal(pid, "CONT"));
    wait_until("a snapshot is taken", || {
        cluster.run(&words("snapshot create v1@a v2@a v3@a")).status.success()
    });
    for guest in guests {
        guest.wait_for(200);
        guest.stop_and_verify();
    }
    assert!(!csnap(&cluster, "history").contains("node fence"));
}

/// All stores are on loopback here, so the first counts as the local one.
#[test]
fn a_guest_reads_without_the_other_hosts_and_without_its_own_replica() {
    let cluster = start();
    csnap(&cluster, "store move n2");
    let pids = [1, 2, 3].map(|number| pid(&member(&cluster, number)));
    let mut guest = Nbd::must_open(&cluster.socket(1), "demo");
    let mut byte = 0_u8;
    // A busy machine can make the local replica count as slow for a while.
    wait_until("a read needs no other store", || {
        byte = byte.wrapping_add(1);
        assert_eq!(guest.write(0, &[byte; 4096]), 0);
        assert_eq!(guest.read(0, 4096), Ok(vec![byte; 4096]));
        for other in &pids[1..] {
            signal(*other, "STOP");
            wait_until("it is stopped", || is_stopped(*other));
        }
        std::thread::scope(|scope| {
            let read = scope.spawn(|| assert_eq!(guest.read(0, 4096), Ok(vec![byte; 4096])));
            std::thread::sleep(std::time::Duration::from_millis(200));
            let is_answered = read.is_finished();
            pids[1..].iter().for_each(|other| signal(*other, "CONT"));
            is_answered
        })
    });
    wait_until("local reads use a unix socket", || {
        assert_eq!(guest.read(0, 4096), Ok(vec![byte; 4096]));
        let sockets = csnap_processes::programs::must("ss", &["-xp"]);
        sockets.lines().any(|line| line.contains("@csnap-") && line.contains(&format!("pid={},", pids[0])))
    });
    signal(pids[0], "STOP");
    assert_eq!(guest.write(0, &[!byte; 4096]), 0);
    assert_eq!(guest.read(0, 4096), Ok(vec![!byte; 4096]));
    signal(pids[0], "CONT");
}

#[test]
fn the_counts_that_health_judges_follow_what_exists() {
    let cluster = start();
    let count = |what: &str| member(&cluster, 1)[what].as_u64().unwrap();
    let (image, files, sessions) = (cluster.scratch().join("image"), count("files"), count("sessions"));
    std::fs::write(&image, content(0)).unwrap();
    for number in 0..5 {
        csnap(&cluster, &format!("volume create v{number} --from {}", image.display()));
    }
    wait_until("the files count, and the ended commands do not", || {
        count("files") >= files + 5 && count("sessions") <= sessions + 1
    });
}
