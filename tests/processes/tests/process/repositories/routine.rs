//! What schedules do with a repository over time.

use super::*;

#[test]
fn limited_backups_run_side_by_side_and_show_their_progress() {
    let (cluster, rng) = (Cluster::start(1), &mut Rng::new(1));
    let (dir, _) = init(&cluster);
    refused(
        &cluster,
        &format!("repo init nas {}/unmounted/r --no-encryption", dir.path().display()),
        "mount its file system",
    );
    run_all(&cluster, &["volume create v --size 16M", "repo set r --rate 64K"]);
    ["demo", "v"].into_iter().for_each(|name| write(&cluster, name, 0, 8 * MIB, rng));
    csnap(&cluster, "schedule set * --every 1s --keep 1 --backup-to r --backup-every 366d");
    wait_until("both are running", || {
        rows(&json(&cluster, "schedule list"))
            .iter()
            .filter(|it| it["running_backup"]["total_bytes"] == 8 * MIB)
            .count()
            == 2
    });
    csnap(&cluster, "repo set r --rate 0");
    wait_until("both are done", || backups(&cluster).len() >= 2);
}

#[test]
fn the_scheduled_verification_finds_damage_and_health_shows_it() {
    let cluster = Cluster::start(1);
    let (dir, _) = init(&cluster);
    write(&cluster, "demo", 0, 4096, &mut Rng::new(1));
    run_all(&cluster, &["snapshot create demo@a", "backup demo@a --repo r", "repo set r --verify-days 1"]);
    let pack = dir.path().join(format!("repo/packs/{}-0", text(&backups(&cluster)[0]["id"])));
    let sound = std::fs::read(&pack).unwrap();
    std::fs::write(&pack, vec![0; sound.len()]).unwrap();
    csnap(&cluster, "schedule set demo --every 366d --keep 1 --backup-to r");
    wait_until("health names the pack", || health(&cluster).contains("-0 is damaged"));
    std::fs::write(&pack, sound).unwrap();
    csnap(&cluster, "repo verify r --quick");
    assert!(!health(&cluster).contains("verification"));
}

#[test]
fn the_backups_of_a_deleted_volume_expire_but_not_those_that_a_copy_of_the_pool_lacks() {
    let mut cluster = Cluster::start_in_directory(1);
    let _dir = init(&cluster);
    run_all(
        &cluster,
        &["repo set r --keep-deleted 1s", "schedule set * --every 1s --keep 1 --backup-to r --backup-keep 1"],
    );
    let (pool, copy) = (cluster.data().join("pool"), cluster.scratch().join("copy"));
    cluster.down();
    assert!(Command::new("cp").arg("-a").args([&pool, &copy]).status().unwrap().success());
    cluster.up();
    csnap(&cluster, "volume create db --size 1M");
    wait_until("db has a backup", || count(&cluster, "db") > 0);
    refused(&cluster, "repo forget r db --deleted", "still exists");
    cluster.down();
    [&pool, &cluster.data().join("lockd1")].into_iter().for_each(|dir| std::fs::remove_dir_all(dir).unwrap());
    std::fs::rename(copy, pool).unwrap();
    cluster.up();

    csnap(&cluster, "volume create web --size 1M");
    wait_until("web has a backup", || count(&cluster, "web") > 0);
    wait_until("web is deleted", || {
        cluster.run(&words("volume delete web --recursive --now")).status.success()
    });
    wait_until("its backups expire", || count(&cluster, "web") == 0);
    assert!(count(&cluster, "db") > 0);
    csnap(&cluster, "repo forget r db --deleted");
    assert_eq!(count(&cluster, "db"), 0);
}

#[test]
fn the_backups_of_a_deleted_volume_stay_while_a_clone_has_its_data() {
    let cluster = Cluster::start(1);
    let _dir = init(&cluster);
    run_all(&cluster, &["repo set r --keep-deleted 1s", "volume create db --size 1M --layout thin"]);
    run_all(&cluster, &["snapshot create db@last", "clone db@last heir"]);
    // The retention runs after a backup, and otherwise only once an hour.
    csnap(&cluster, "volume create dummy --size 1M");
    csnap(&cluster, "schedule set d* --every 1s --keep 1 --backup-to r --backup-keep 1");
    for name in ["db", "demo"] {
        wait_until("it has a backup", || count(&cluster, name) > 0);
    }
    for name in ["db", "demo"] {
        let delete = format!("volume delete {name} --recursive --now");
        wait_until("it is deleted", || cluster.run(&words(&delete)).status.success());
    }
    wait_until("the backups of demo expire", || count(&cluster, "demo") == 0);
    assert!(count(&cluster, "db") > 0);
    csnap(&cluster, "volume delete heir --now");
    wait_until("those of db expire", || count(&cluster, "db") == 0);
}
