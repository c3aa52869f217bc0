//! Adopted origins when the pool is copied, restored or moved.

use std::path::PathBuf;

use super::data::{content, noise, put};
use csnap_processes::cluster::Cluster;
use csnap_processes::nbd::Nbd;
use csnap_processes::programs::{must, path};

const SIZE: usize = 1 << 20;

/// A stopped cluster whose `v` has an adopted origin, a verified snapshot `v@a` of `noise(1)`, and a later write.
fn adopted() -> (Cluster, PathBuf) {
    let mut cluster = Cluster::start_in_directory(1);
    let origin = cluster.scratch().join("origin");
    std::fs::write(&origin, noise(1, SIZE)).expect("a file of this test");
    cluster.csnap(&["volume", "create", "v", "--origin", path(&origin)]);
    cluster.csnap(&["snapshot", "create", "v@a"]);
    cluster.csnap(&["snapshot", "verify", "v@a"]);
    put(&cluster, "v", 0, &[9; 4096]);
    cluster.down();
    (cluster, origin)
}

#[test]
fn a_copy_of_a_pool_leaves_the_origin_of_the_original_alone() {
    let (mut original, origin) = adopted();
    let mut copy = Cluster::start_in_directory(1);
    copy.down();
    let pool = copy.data().join("pool");
    std::fs::remove_dir_all(&pool).unwrap();
    std::fs::remove_dir_all(copy.data().join("lockd1/data")).unwrap();
    must("cp", &["-a", path(&original.data().join("pool")), path(&pool)]);
    copy.up();
    let refusal = Nbd::open(&copy.socket(1), "v").err().expect("it is refused").message;
    assert!(refusal.contains("volume readopt"), "{refusal}");
    assert!(copy.refused(1, &["volume", "readopt", "v"]).contains("of which this pool is a copy"));

    let own = copy.scratch().join("origin");
    std::fs::copy(&origin, &own).unwrap();
    copy.csnap(&["volume", "readopt", "v", "--origin", path(&own)]);
    put(&copy, "v", 8192, &[5; 4096]);
    original.up();
    assert!([&original, &copy].iter().all(|cluster| content(cluster, "v@a") == noise(1, SIZE)));
    assert_eq!(content(&original, "v")[8192..], noise(1, SIZE)[8192..]);
}

#[test]
fn a_restored_origin_is_readopted_only_if_it_fits_the_snapshots() {
    let (mut cluster, origin) = adopted();
    let good = std::fs::read(&origin).unwrap();
    // The old files stay, so that no inode number comes again.
    let restore = |bytes: &[u8]| {
        std::fs::rename(&origin, origin.with_extension(bytes.len().to_string() + &bytes[9000].to_string()))
            .unwrap();
        std::fs::write(&origin, bytes).unwrap();
    };
    restore(&good[..SIZE / 2]);
    cluster.up();
    assert!(
        Nbd::open(&cluster.socket(1), "v").err().expect("it is refused").message.contains("volume readopt")
    );
    assert!(cluster.refused(1, &["volume", "readopt", "v"]).contains("bytes"));
    restore(&noise(2, SIZE));
    assert!(cluster.refused(1, &["volume", "readopt", "v"]).contains("v@a does not match"));
    assert!(Nbd::open(&cluster.socket(1), "v").is_err(), "a file that failed the check is not used");
    restore(&good);
    cluster.csnap(&["volume", "readopt", "v"]);
    cluster.down();
    cluster.up();
    assert!(content(&cluster, "v") == good && content(&cluster, "v@a") == noise(1, SIZE));
}

#[test]
fn a_pool_that_rsync_has_put_back_refuses_the_origin_of_a_later_time() {
    let (mut cluster, _) = adopted();
    let [pool, backup] = [cluster.data().join("pool/"), cluster.scratch().join("backup/")];
    must("rsync", &["-aS", "--exclude=head", "--exclude=store", path(&pool), path(&backup)]);
    // rsync compares whole seconds.
    std::thread::sleep(std::time::Duration::from_secs(1));
    cluster.up();
    put(&cluster, "v", 8192, &[5; 4096]);
    cluster.down();
    must("rsync", &["-aS", "--delete", "--exclude=head", "--exclude=store", path(&backup), path(&pool)]);
    cluster.up();
    assert!(Nbd::open(&cluster.socket(1), "v@a").is_err());
    assert!(cluster.refused(1, &["volume", "readopt", "v"]).contains("v@a does not match"));
}

#[test]
fn an_origin_is_adopted_once_under_any_name() {
    let (mut cluster, origin) = adopted();
    cluster.up();
    let link = origin.with_extension("link");
    std::fs::hard_link(&origin, &link).unwrap();
    for name in [&origin, &link] {
        assert!(cluster.refused(1, &["volume", "create", "w", "--origin", path(name)]).contains(" v"));
    }
    // A restored file has another inode, as a remounted one has another device.
    std::fs::remove_file(&origin).unwrap();
    std::fs::copy(&link, &origin).unwrap();
    assert!(cluster.refused(1, &["volume", "create", "w", "--origin", path(&origin)]).contains(" v"));
    std::fs::rename(&link, &origin).unwrap();
}

#[test]
fn a_frozen_file_system_stops_only_the_volumes_on_it() {
    use csnap_processes::nbd::{Nbd, WRITE};

    struct Frozen<'a>(&'a str);
    impl Drop for Frozen<'_> {
        fn drop(&mut self) {
            csnap_processes::programs::run("fsfreeze", &["--unfreeze", self.0]);
        }
    }
    let scratch = tempfile::tempdir().unwrap();
    let mount = scratch.path().join("mount");
    let _disk = csnap_processes::disk::Disk::mount(&scratch.path().join("image"), 64 << 20, &mount);
    let cluster = Cluster::start_in_directory(1);
    let mut guests = ["a", "b", "c", "d"].map(|name| {
        std::fs::write(mount.join(name), vec![0; 1 << 20]).unwrap();
        cluster.csnap(&["volume", "create", name, "--origin", path(&mount.join(name))]);
        let mut guest = Nbd::must_open(&cluster.socket(1), name);
        assert_eq!(guest.write(0, &[1; 4096]), 0);
        guest
    });
    let frozen = Frozen(path(&mount));
    csnap_processes::programs::must("fsfreeze", &["--freeze", frozen.0]);
    for guest in &mut guests {
        guest.send(WRITE, 0, 4096, &[2; 4096]);
        std::thread::sleep(std::time::Duration::from_millis(300));
        let mut other = Nbd::must_open(&cluster.socket(1), "demo");
        assert_eq!((other.write(0, &[3; 4096]), other.flush()), (0, 0));
    }
    assert!(!guests.iter_mut().any(Nbd::has_answer));
    drop(frozen);
    assert!(guests.iter_mut().all(|guest| guest.reply().1 == 0));
}
