//! Restores, and what the cluster does afterwards.

use super::*;

/// A new cluster that has the repository.
fn successor(access: &str) -> Cluster {
    let cluster = Cluster::start(1);
    run_all(&cluster, &["volume delete demo --now", &format!("repo add {access}")]);
    cluster
}

fn restored(cluster: &Cluster, line: &str) -> Vec<String> {
    let all = json(cluster, &format!("restore --all --repo r {line}"));
    BTreeSet::from_iter(rows(&all).iter().map(|it| text(&it["volume"]).to_owned())).into_iter().collect()
}

#[test]
fn a_second_disaster_gives_the_last_volumes_names_and_schedules() {
    let first = Cluster::start(1);
    let (_dir, access) = init(&first);
    run_all(
        &first,
        &[
            "volume create archive --size 1M",
            "volume create old --size 1M",
            "schedule set arch* --every 1d --keep 1",
            "schedule set old --every 1d --keep 1",
            "snapshot create archive@a old@a",
            "backup archive@a old@a --repo r",
            "schedule remove arch*",
            "schedule remove old",
            "volume rename old new",
        ],
    );
    assert_eq!(count(&first, "new"), 1);
    run_all(&first, &["snapshot create demo@a", "backup demo@a --repo r"]);
    drop(first);

    let second = successor(&access);
    refused(&second, "repo forget r demo --deleted", "still exists");
    refused(&second, "restore --all --repo r demo typo*", "matches 'typo*'");
    assert_eq!(restored(&second, "--dry-run a* demo"), ["archive", "demo"]);
    assert!(rows(&json(&second, "volume list")).is_empty());
    assert_eq!(restored(&second, "*"), ["archive", "demo", "new"]);
    csnap(&second, "restore --all --repo r");
    assert!(rows(&json(&second, "schedule list")).is_empty());
    run_all(&second, &["volume delete new --recursive --now", "snapshot create demo@b"]);
    let made = json(&second, "backup demo@b --repo r");
    drop(second);

    assert_eq!(
        restored(&successor(&access), &format!("--cluster {}", text(&made[0]["cluster"]))),
        ["archive", "demo"]
    );
}

#[test]
fn a_restored_volume_is_backed_up_again_or_health_says_that_it_is_not() {
    let cluster = Cluster::start(1);
    let _dir = init(&cluster);
    csnap(&cluster, "schedule set demo --every 1s --keep 1 --backup-to r");
    wait_until("there is a backup", || count(&cluster, "demo") > 0);
    run_all(&cluster, &["restore demo --repo r --as copy", "volume rename demo bad"]);
    assert!(health(&cluster).contains("copy was restored"));
    csnap(&cluster, "schedule remove copy");
    assert!(!health(&cluster).contains("copy was restored"));

    let from = text(&json(&cluster, "restore demo --repo r")[0]["from"]).to_owned();
    let before = count(&cluster, "demo");
    wait_until("it is backed up", || count(&cluster, "demo") > before);
    wait_until("the restored snapshot expires", || !csnap(&cluster, "snapshot list demo").contains(&from));
    csnap(&cluster, "schedule set demo --no-backup");
    wait_until("no base is kept", || {
        !json(&cluster, "snapshot list demo").to_string().contains("csnap/keep")
    });
}

#[test]
fn an_interrupted_restore_resumes_within_its_volume() {
    let (cluster, rng) = (Cluster::start(1), &mut Rng::new(1));
    let (dir, _) = init(&cluster);
    csnap(&cluster, "volume create v --size 200M");
    let mut packs = Vec::new();
    for region in 0..3 {
        write(&cluster, "v", region << 26, 4096, rng);
        csnap(&cluster, &format!("snapshot create v@{region}"));
        let made = json(&cluster, &format!("backup v@{region} --repo r"));
        packs.push(dir.path().join(format!("repo/packs/{}-0", text(&made[0]["id"]))));
    }
    // A link to itself cannot be read, and is no damage.
    std::fs::rename(&packs[2], dir.path().join("away")).unwrap();
    std::os::unix::fs::symlink(&packs[2], &packs[2]).unwrap();
    assert!(!cluster.run(&words("restore v --repo r --as w")).status.success());
    // The draft counts as in use until the agent has noticed that the command has exited.
    wait_until("health names the restore", || health(&cluster).contains("the restore of w"));
    let volumes = json(&cluster, "volume list");
    let draft = rows(&volumes)
        .iter()
        .map(|it| text(&it["name"]))
        .find(|name| name.starts_with("restoring-w"))
        .unwrap();
    refused(&cluster, &format!("volume rename {draft} w"), "unfinished restore");
    assert!(Nbd::open(&cluster.socket(1), draft).is_err());

    std::fs::rename(dir.path().join("away"), &packs[2]).unwrap();
    std::fs::remove_file(&packs[0]).unwrap();
    csnap(&cluster, "restore v --repo r --as w");
    assert_eq!(hash(&cluster, "w@2"), hash(&cluster, "v@2"));
    assert!(!health(&cluster).contains("restore"));
}

#[test]
fn a_repository_of_an_older_release_takes_backups_and_is_pruned() {
    let (cluster, archive) =
        (Cluster::start(1), concat!(env!("CARGO_MANIFEST_DIR"), "/../golden/repository-1.tar.xz"));
    assert!(
        Command::new("tar").args(["-xf", archive, "-C"]).arg(cluster.scratch()).status().unwrap().success()
    );
    crate::user::set_mode(&cluster.scratch().join("passphrase"), 0o600);
    csnap(
        &cluster,
        &format!("repo add r {0}/encrypted --passphrase-file {0}/passphrase", cluster.scratch().display()),
    );
    let old = backups(&cluster);
    csnap(&cluster, "restore --all --repo r");
    write(&cluster, "base", 0, 4096, &mut Rng::new(1));
    csnap(&cluster, "snapshot create base@three");
    assert_eq!(json(&cluster, "backup base@three --repo r")[0]["snapshots"][0]["since"], "base@two");
    assert_eq!(json(&cluster, "repo prune r")["freed_bytes"], 0);
    old.iter().for_each(|backup| drop(csnap(&cluster, &format!("repo forget r {}", text(&backup["id"])))));
    assert_ne!(json(&cluster, "repo prune r")["freed_bytes"], 0);
    run_all(&cluster, &["repo verify r", "restore base --repo r --as copy"]);
    assert_eq!(hash(&cluster, "copy@three"), hash(&cluster, "base@three"));
}

#[test]
fn a_stored_roster_inventory_and_policy_are_read() {
    let (host, archive) = (
        Cluster::new(1, Vec::new()),
        concat!(env!("CARGO_MANIFEST_DIR"), "/../golden/repository-1-roster.tar.xz"),
    );
    assert!(Command::new("tar").args(["-xf", archive, "-C"]).arg(host.scratch()).status().unwrap().success());
    crate::user::set_mode(&host.scratch().join("passphrase"), 0o600);
    csnap(
        &host,
        &format!("repo add r {0}/encrypted --passphrase-file {0}/passphrase", host.scratch().display()),
    );
    assert_eq!(json(&host, "repo set r")["bytes_per_second"], 10 << 20);
    assert_eq!(count(&host, "renamed"), 1);
    assert_eq!(json(&host, "repo prune r")["freed_bytes"], 0);
    assert_eq!(json(&host, "repo verify r")["backups"], 2);
}

/// A search through the holes would outlast the test's time limit.
#[test]
fn huge_sparse_volumes_and_their_clones_are_copied_exactly() {
    const AT: [u64; 3] = [0, 1 << 40, (8 << 40) - 4096];
    let (cluster, rng) = (Cluster::start(1), &mut Rng::new(1));
    let _dir = init(&cluster);
    let content = |name: &str| AT.map(|at| Nbd::must_open(&cluster.socket(1), name).read(at, 4096).unwrap());
    for name in ["thin", "in-place"] {
        csnap(&cluster, &format!("volume create {name} --size 8T --layout {name}"));
        write(&cluster, name, AT[1], 4096, rng);
        csnap(&cluster, &format!("snapshot create {name}@a"));
        write(&cluster, name, AT[2], 4096, rng);
        csnap(&cluster, &format!("snapshot create {name}@b"));
        // The snapshot's data leaves the head file of the in-place volume.
        assert!(
            Command::new("qemu-io")
                .args(["-f", "raw", "-d", "unmap", "-c", "write -zu 1T 1M", &cluster.uri(1, name)])
                .output()
                .unwrap()
                .status
                .success()
        );
        wait_until_detached(&cluster, name);
        run_all(
            &cluster,
            &[
                &format!("backup {name}@b --repo r"),
                &format!("restore {name} --repo r --as {name}-0"),
                &format!("clone {name}@b {name}-1"),
            ],
        );
        assert!(content(&format!("{name}-0")) == content(&format!("{name}@b")));
        write(&cluster, &format!("{name}-1"), AT[0], 4096, rng);
        run_all(
            &cluster,
            &[
                &format!("snapshot create {name}-1@c"),
                &format!("clone {name}-1@c {name}-2"),
                &format!("volume flatten {name}-2"),
            ],
        );
        assert!(content(&format!("{name}-2")) == content(&format!("{name}-1@c")));
    }
}
