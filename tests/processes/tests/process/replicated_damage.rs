//! Replicas that are damaged, restored or lost, and `csnap store recover`.

use std::path::{Path, PathBuf};

use csnap_storage::Storage;
use csnap_storage::replicated::{Address, ReplicatedStorage};

use super::data;
use super::replicated::{
    MIB, configure_stores, content, copy_of, csnap, dir, filled, health, member, overwrite, pid, start,
    stores, sums_of, wait_until_well,
};
use super::scripts::words;
use csnap_processes::cluster::{Cluster, signal, wait_until};
use csnap_processes::nbd::Nbd;
use csnap_processes::programs::{must, path};

fn dirs(cluster: &Cluster) -> [PathBuf; 3] {
    [1, 2, 3].map(|number| dir(&member(cluster, number)))
}

fn assert_whole(cluster: &Cluster, mib: usize) {
    assert!(data::content(cluster, "v") == (0..mib).flat_map(content).collect::<Vec<_>>());
}

/// Kills a store, and changes its files before it is started again.
fn while_down(cluster: &Cluster, number: usize, change: impl FnOnce()) {
    let store = pid(&member(cluster, number));
    signal(store, "STOP");
    change();
    signal(store, "KILL");
    wait_until("it is started again", || {
        member(cluster, number)["pid"].as_u64().is_some_and(|new| new != u64::from(store))
    });
}

fn wait_until_refilled(cluster: &Cluster, number: usize, mib: usize) {
    wait_until("it is refilled", || {
        member(cluster, number)["copied_bytes"].as_u64() >= Some((mib * MIB) as u64)
    });
    wait_until_well(cluster, 3);
    csnap(cluster, &format!("store move n{number}"));
    assert_whole(cluster, mib);
}

fn newest_journal_file(replica: &Path) -> PathBuf {
    let files = replica.join(".replica/journal").read_dir().expect("a directory").flatten();
    files
        .max_by_key(|file| file.metadata().and_then(|file| file.modified()).expect("a file"))
        .expect("a file")
        .path()
}

#[test]
fn holes_and_zeroed_checksums_of_the_leader_reach_no_backup_and_no_new_replica() {
    let cluster = start();
    csnap(&cluster, "store move n1");
    drop(filled(&cluster, "v", 12));
    csnap(&cluster, "store scrub");
    let (dirs, backup) = (dirs(&cluster), cluster.scratch().join("backup"));
    let copy = copy_of(&dirs[0], 12);
    must("fallocate", &["--punch-hole", "--offset", "1M", "--length", "1M", path(&copy)]);
    csnap(&cluster, "snapshot create v@a");
    cluster.csnap(&["backup", "v@a", path(&backup)]);
    assert!(std::fs::read(backup).unwrap() == (0..12).flat_map(content).collect::<Vec<_>>());

    overwrite(&sums_of(&copy), 2 * 4096, &[0; 4096]);
    while_down(&cluster, 3, || std::fs::remove_dir_all(&dirs[2]).unwrap());
    wait_until_refilled(&cluster, 3, 12);
    assert_eq!(member(&cluster, 3)["repaired_blocks"], 0, "it was copied whole");
}

#[test]
fn a_resync_waits_for_the_replica_that_can_repair_its_source() {
    let mut cluster = start();
    configure_stores(&mut cluster, "journal_bytes = 268435456", "journal_bytes = '64M'");
    csnap(&cluster, "store move n1");
    let (dirs, third) = (dirs(&cluster), pid(&member(&cluster, 3)));
    while_down(&cluster, 2, || {
        let mut disk = filled(&cluster, "v", 4);
        (0..128).for_each(|_| assert_eq!(disk.write(3 * MIB as u64, &content(3)), 0));
        signal(third, "STOP");
        overwrite(&copy_of(&dirs[0], 4), 4096, b"damage");
    });
    wait_until("the resync waits", || {
        let log = std::fs::read_to_string(cluster.data().join("store1/log")).unwrap();
        log.contains("the resync of n2 waits until another replica has repaired the block at 4096")
    });
    signal(third, "CONT");
    wait_until_refilled(&cluster, 2, 4);
    assert_eq!(member(&cluster, 2)["repaired_blocks"], 0, "it was copied whole");
}

#[test]
fn a_replica_in_doubt_is_refilled_without_an_operator() {
    let cluster = start();
    drop(filled(&cluster, "v", 4));
    let dirs = dirs(&cluster);
    csnap(&cluster, "store scrub");
    while_down(&cluster, 1, || std::fs::remove_file(copy_of(&dirs[0], 4)).unwrap());
    wait_until_refilled(&cluster, 1, 4);
    while_down(&cluster, 2, || overwrite(&dirs[1].join(".replica/checkpoint"), 11, &[99]));
    wait_until_refilled(&cluster, 2, 4);
    data::put(&cluster, "v", 0, &content(0)[..4096]);
    wait_until("it has the write", || member(&cluster, 3)["lag_entries"] == 0);
    while_down(&cluster, 3, || overwrite(&newest_journal_file(&dirs[2]), 20, &[0xff]));
    wait_until_refilled(&cluster, 3, 4);
}

#[test]
fn a_restored_replica_forms_no_majority_with_one_that_lacks_its_writes() {
    let mut cluster = start();
    let (dirs, copy) = (dirs(&cluster), cluster.scratch().join("copy"));
    cluster.down();
    must("cp", &["-a", path(&dirs[1]), path(&copy)]);
    cluster.up();
    wait_until_well(&cluster, 3);
    csnap(&cluster, "store move n1");
    let [first, third] = [1, 3].map(|number| pid(&member(&cluster, number)));
    signal(third, "STOP");
    drop(filled(&cluster, "v", 4));
    signal(first, "STOP");
    while_down(&cluster, 2, || {
        std::fs::remove_dir_all(&dirs[1]).unwrap();
        std::fs::rename(&copy, &dirs[1]).unwrap();
    });
    signal(third, "CONT");
    wait_until("it is recognised", || {
        member(&cluster, 2)["detail"].as_str().is_some_and(|detail| detail.contains("older copy"))
    });
    let said = health(&cluster);
    assert!(
        said.contains("no majority of the replicas is running and complete (n1 away; n2 incomplete)"),
        "{said}"
    );
    assert!(!said.contains("; start its store") && !said.contains("start the store"), "{said}");
    signal(first, "CONT");
    wait_until_refilled(&cluster, 2, 4);
}

#[test]
fn a_pool_is_recovered_in_place_and_old_replicas_rejoin_only_when_empty() {
    let mut cluster = start();
    csnap(&cluster, "store move n2");
    let (mut disk, dirs) = (filled(&cluster, "v", 4), dirs(&cluster));
    assert!(cluster.refused(1, &words("store recover n2 --yes")).contains("has a leader"));
    assert_eq!(disk.write(0, &content(0)), 0);
    drop::<Nbd>(disk);
    cluster.down();
    std::fs::remove_dir_all(&dirs[0]).unwrap();

    let asked = cluster.run(&words("store recover n2"));
    let said = String::from_utf8_lossy(&asked.stderr);
    assert!(
        !asked.status.success() && said.contains("only n1, n3 are LOST") && said.contains("--yes"),
        "{said}"
    );
    cluster.csnap(&words("store recover n2 --yes"));
    cluster.csnap(&["check", "--pool", path(&dirs[1])]);
    cluster.up();
    wait_until("n1 has joined, and n3 is kept out", || {
        let members = stores(&cluster)["members"].take();
        members[0]["state"] == "follower"
            && members[2]["detail"].as_str().is_some_and(|why| why.contains("recovered without it"))
    });
    assert_whole(&cluster, 4);
    while_down(&cluster, 3, || std::fs::remove_dir_all(&dirs[2]).unwrap());
    wait_until_refilled(&cluster, 3, 4);
}

#[test]
fn a_process_that_the_survivor_never_saw_cannot_read_after_a_recovery() {
    let mut cluster = start();
    csnap(&cluster, "store move n1");
    let (dirs, survivor) = (dirs(&cluster), pid(&member(&cluster, 3)));
    let addresses = [1, 2, 3].map(|number| member(&cluster, number)["address"].as_str().unwrap().to_owned());
    let address = Address::of(Path::new(&format!("replicated://{}", addresses.join(",")))).unwrap().unwrap();
    let runtime = tokio::runtime::Runtime::new().unwrap();
    signal(survivor, "STOP");
    let storage = runtime.block_on(ReplicatedStorage::open(&address)).unwrap();
    runtime.block_on(storage.register([7; 16])).unwrap();
    cluster.crash();

    dirs[..2].iter().for_each(|dir| std::fs::remove_dir_all(dir).unwrap());
    cluster.csnap(&words("store recover n3 --yes"));
    cluster.up();
    let refusal = runtime.block_on(storage.stat("pool.toml")).unwrap_err().to_string();
    assert!(refusal.contains("forgotten this process"), "{refusal}");
    wait_until_well(&cluster, 3);
}

#[test]
fn a_scrub_reads_the_disk_and_not_the_page_cache() {
    let cluster = start();
    drop(filled(&cluster, "v", 12));
    csnap(&cluster, "store scrub");
    let copy = copy_of(&dirs(&cluster)[0], 12);
    std::fs::File::open(&copy).unwrap().sync_all().unwrap();
    std::fs::read(&copy).unwrap();
    let read_bytes = || {
        let io = std::fs::read_to_string(format!("/proc/{}/io", pid(&member(&cluster, 1)))).unwrap();
        io.lines().find_map(|line| line.strip_prefix("read_bytes: ")?.parse::<usize>().ok()).unwrap()
    };
    let before = read_bytes();
    csnap(&cluster, "store scrub");
    assert!(read_bytes() - before >= 12 * MIB, "only {} bytes came from the disk", read_bytes() - before);
}
