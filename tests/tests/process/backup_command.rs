//! `csnap backup`: the file always equals the snapshot, and only changes are copied wherever that is safe.

use std::io::Read;
use std::os::unix::fs::OpenOptionsExt;
use std::process::{Command, Stdio};

use super::clients::{must, path};
use super::cluster::{Cluster, binary};
use super::data::{content, noise, put};
use super::nbd::{Nbd, WRITE_ZEROES};
use super::volumes::json;

#[test]
fn a_backup_is_incremental_only_from_the_very_snapshot_that_it_holds() {
    let cluster = Cluster::start(1);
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
    let cluster = Cluster::start(1);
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
