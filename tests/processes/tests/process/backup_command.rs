//! `csnap backup`: the file always equals the snapshot, and only changes are copied wherever that is safe.

use std::io::Read;
use std::os::unix::fs::OpenOptionsExt;
use std::process::{Command, Stdio};

use super::data::{content, noise, put, wait_until_detached};
use super::volumes::json;
use csnap_processes::cluster::{Cluster, binary};
use csnap_processes::nbd::{Nbd, WRITE_ZEROES};
use csnap_processes::programs::{must, path};

#[test]
fn a_backup_is_incremental_only_from_the_very_snapshot_that_it_holds() {
    let cluster = Cluster::start_in_directory(1);
    let file = cluster.scratch().join("backup.raw");
    let snapshot = |target: &str, seed: u64| {
        put(&cluster, &target[..1], seed << 16, &noise(seed, 1 << 16));
        cluster.csnap(&["snapshot", "create", target]);
    };
    let backup = |target: &str, since: Option<&str>| {
        let report = json(&cluster, &["backup", target, path(&file)]);
        assert_eq!(report["since"].as_str(), since, "{report}");
        assert!(std::fs::read(&file).unwrap() == content(&cluster, target), "{report}");
        report["copied_bytes"].as_u64().unwrap()
    };
    for volume in ["v", "w"] {
        cluster.csnap(&["volume", "create", volume, "--size", "2M"]);
    }
    snapshot("v@a", 1);
    backup("v@a", None);
    snapshot("v@b", 2);
    assert_eq!(backup("v@b", Some("v@a")), 1 << 16);
    assert_eq!(backup("v@b", Some("v@b")), 0);

    cluster.csnap(&["snapshot", "rename", "v@b", "old"]);
    snapshot("v@b", 3);
    let mut guest = Nbd::must_open(&cluster.socket(1), "v");
    guest.send(WRITE_ZEROES, 1 << 16, 1 << 16, &[]);
    assert_eq!(guest.reply().1, 0);
    drop(guest);
    cluster.csnap(&["volume", "resize", "v", "--size", "+1M"]);
    snapshot("v@c", 40);
    backup("v@c", Some("v@old"));

    cluster.csnap(&["snapshot", "delete", "--force", "v@c"]);
    snapshot("v@c", 5);
    snapshot("v@d", 6);
    backup("v@d", None);

    let modified = file.metadata().unwrap().modified().unwrap();
    std::fs::write(&file, noise(9, 3 << 20)).unwrap();
    std::fs::File::open(&file).unwrap().set_modified(modified).unwrap();
    snapshot("v@e", 7);
    backup("v@e", None);
    backup("v@a", None);
    snapshot("w@a", 8);
    assert_eq!(json(&cluster, &["backup", "w@a", path(&file), "--force"])["since"].as_str(), None);
    assert_eq!(backup("w@a", Some("w@a")), 0);
    assert!(
        cluster
            .refused(1, &["backup", "v@a", path(&cluster.data().join("pool/pool.toml"))])
            .contains("belongs to the pool")
    );
}

#[test]
fn a_backup_refuses_what_is_in_use_is_no_file_or_belongs_to_the_pool() {
    let cluster = Cluster::start_in_directory(1);
    cluster.csnap(&["volume", "create", "v", "--size", "1M"]);
    cluster.csnap(&["snapshot", "create", "v@a"]);
    let refusal = |file: &str| cluster.refused(1, &["backup", "v@a", file]);
    let [disk, pipe, link] = ["disk", "pipe", "link"].map(|name| cluster.scratch().join(name));

    std::fs::write(&disk, noise(1, 1 << 20)).unwrap();
    let device = must("losetup", &["--find", "--show", path(&disk)]).trim().to_owned();
    let exclusive = rustix::fs::OFlags::EXCL.bits().cast_signed();
    let holder = std::fs::File::options().read(true).custom_flags(exclusive).open(&device).unwrap();
    // The kernel detaches it when its holder closes it.
    must("losetup", &["--detach", &device]);
    assert!(refusal(&device).contains("mounted or in use"));
    assert!(std::fs::read(&disk).unwrap() == noise(1, 1 << 20));
    holder.lock().unwrap();
    assert!(
        cluster.refused(1, &["volume", "create", "w", "--from", &device]).contains("a backup is writing")
    );

    let mut qemu = Command::new("qemu-io");
    qemu.args(["-f", "raw"]).arg(&disk).stdin(Stdio::piped()).stdout(Stdio::piped());
    let mut qemu = qemu.spawn().unwrap();
    // It prompts once the image is open.
    qemu.stdout.as_mut().unwrap().read_exact(&mut [0]).unwrap();
    assert!(refusal(path(&disk)).contains("QEMU"));
    qemu.wait().unwrap();

    let moved = cluster.scratch().join("moved");
    cluster.csnap(&["volume", "create", "adopted", "--origin", path(&disk)]);
    std::fs::rename(&disk, &moved).unwrap();
    assert!(refusal(path(&moved)).contains("origin of adopted"));
    assert!(refusal(path(&disk)).contains("origin of adopted"));
    std::fs::write(moved.with_extension("csnap"), "{").unwrap();
    assert!(
        cluster
            .refused(1, &["volume", "readopt", "adopted", "--origin", path(&moved)])
            .contains("nothing shows")
    );
    std::fs::rename(&moved, &disk).unwrap();

    let cut = cluster.scratch().join("cut");
    cluster.csnap(&["backup", "v@a", path(&cut)]);
    let mut appending = Command::new(binary());
    appending.arg("--dir").arg(cluster.data()).args(["backup", "v@a", "/dev/stdout"]).stderr(Stdio::null());
    assert!(
        !appending
            .stdout(std::fs::File::options().append(true).open(&cut).unwrap())
            .status()
            .unwrap()
            .success()
    );
    assert_eq!(cut.metadata().unwrap().len(), 1 << 20);
    std::fs::write(&cut, [1; 4096]).unwrap();
    assert!(cluster.refused(1, &["volume", "create", "w", "--from", path(&cut)]).contains("cut short"));

    std::fs::write(cluster.scratch().join("sent.csnap"), noise(2, 128)).unwrap();
    assert!(refusal(path(&cluster.scratch().join("sent"))).contains("not the record"));
    std::fs::write(cluster.scratch().join("sent"), [1; 4096]).unwrap();
    let restore = ["volume", "create", "w", "--from", &format!("{}/sent", path(cluster.scratch()))];
    assert!(cluster.refused(1, &restore).contains("a damaged record"));

    assert!(refusal(path(&cluster.scratch().join("directory/"))).contains("no such directory"));
    must("mkfifo", &[path(&pipe)]);
    assert!(refusal(path(&pipe)).contains("neither a regular file"));
    std::os::unix::fs::symlink("unmounted/image", &link).unwrap();
    assert!(refusal(path(&link)).contains("does not exist"));
    assert!(refusal(path(&cluster.data().join("n1/../pool/new.img"))).contains("belongs to the pool"));
}

#[test]
fn a_backup_replaces_only_its_own_unchanged_image_without_consent() {
    let cluster = Cluster::start(1);
    cluster.csnap(&["volume", "create", "v", "--size", "1M"]);
    cluster.csnap(&["snapshot", "create", "v@a"]);
    let file = cluster.scratch().join("disk.img");
    let backup = ["backup", "v@a", path(&file)];
    for why in ["no record", "modified after"] {
        std::fs::write(&file, noise(1, 1 << 20)).unwrap();
        let refusal = cluster.refused(1, &backup);
        assert!(refusal.contains(why) && refusal.contains("add --force"), "{refusal}");
        assert_eq!(json(&cluster, &[&backup[..], &["--dry-run"]].concat())["losses"][0]["path"], path(&file));
        assert!(std::fs::read(&file).unwrap() == noise(1, 1 << 20));
        cluster.csnap(&[&backup[..], &["--force"]].concat());
    }
    must("chmod", &["400", path(&file)]);
    cluster.csnap(&backup);

    let device = must("losetup", &["--find", "--show", path(&file)]).trim().to_owned();
    let refusal = cluster.run(&["backup", "v@a", &device]);
    must("losetup", &["--detach", &device]);
    assert!(String::from_utf8_lossy(&refusal.stderr).contains("add --force"));
}

#[test]
fn a_backup_that_is_killed_at_any_step_leaves_a_whole_snapshot() {
    let cluster = Cluster::start_in_directory(1);
    cluster.csnap(&["volume", "create", "v", "--size", "4M"]);
    let snapshots = [1, 2].map(|seed| {
        put(&cluster, "v", 0, &noise(seed, 4 << 20));
        cluster.csnap(&["snapshot", "create", &format!("v@{seed}")]);
        noise(seed, 4 << 20)
    });
    let (file, mut completed) = (cluster.scratch().join("v.img"), 0);
    for (call, nth) in
        [("write", 1), ("renameat", 1), ("renameat", 2), ("pwrite64", 2), ("renameat", 3), ("unlink", 1)]
    {
        cluster.csnap(&["backup", "v@1", path(&file)]);
        let kill = format!("inject=/^{call}:signal=KILL:when={nth}");
        let mut backup = Command::new("strace");
        backup.args(["-f", "-o", "/dev/null", "-e", &kill]).arg(binary()).arg("--dir").arg(cluster.data());
        assert!(!backup.args(["backup", "v@2", path(&file)]).output().unwrap().status.success(), "{kill}");
        let restore = cluster.run(&["volume", "create", "restored", "--from", path(&file)]);
        let said = String::from_utf8_lossy(&restore.stderr);
        assert!(
            restore.status.success() && snapshots.contains(&content(&cluster, "restored")),
            "{kill}: {said}"
        );
        completed += usize::from(said.contains("completed the interrupted backup of v@2"));
        cluster.csnap(&["volume", "delete", "restored", "--now"]);
    }
    assert_eq!(completed, 2);
}

#[test]
fn a_backup_that_does_not_fit_leaves_the_last_one() {
    let cluster = Cluster::start(1);
    let (at, image) = (cluster.scratch().join("small"), cluster.scratch().join("small/image"));
    let _disk = csnap_processes::disk::Disk::mount(&cluster.scratch().join("disk"), 32 << 20, &at);
    cluster.csnap(&["volume", "create", "v", "--size", "32M"]);
    let mut volume = Nbd::must_open(&cluster.socket(1), "v");
    cluster.csnap(&["snapshot", "create", "v@a"]);
    cluster.csnap(&["backup", "v@a", path(&image)]);
    // The redo log fits, but not beside its data in the image.
    assert_eq!(volume.write(0, &noise(1, 16 << 20)), 0);
    cluster.csnap(&["snapshot", "create", "v@b"]);
    assert!(cluster.refused(1, &["backup", "v@b", path(&image)]).contains("keeps its backup of v@a"));
    assert!(std::fs::read(&image).unwrap() == vec![0; 32 << 20]);
    cluster.csnap(&["backup", "v@a", path(&image)]);
}

#[test]
fn an_image_that_csnap_wrote_is_raw_whatever_its_guest_put_into_it() {
    let mut cluster = Cluster::start_in_directory(1);
    cluster.csnap(&["volume", "create", "v", "--size", "4M"]);
    must("qemu-img", &["create", "-qf", "qcow2", &cluster.uri(1, "v"), "1M"]);
    wait_until_detached(&cluster, "v");
    cluster.csnap(&["snapshot", "create", "v@a"]);
    let [backup, restored, repo, salvaged] =
        ["backup", "restored", "repo", "salvaged"].map(|name| cluster.scratch().join(name));
    cluster.csnap(&["backup", "v@a", path(&backup)]);
    cluster.csnap(&["repo", "init", "r", path(&repo), "--no-encryption"]);
    cluster.csnap(&["backup", "v@a", "--repo", "r"]);
    cluster.csnap(&["restore", "v", "--repo", "r", "--to-file", path(&restored)]);
    cluster.down();
    cluster.csnap(&["salvage", "--pool", path(&cluster.data().join("pool")), "--to", path(&salvaged)]);
    cluster.up();
    for (name, image) in [("a", backup), ("b", restored), ("c", salvaged.join("v@a.raw"))] {
        cluster.csnap(&["volume", "create", name, "--from", path(&image)]);
        assert!(content(&cluster, name) == content(&cluster, "v@a"), "{}", image.display());
    }
}
