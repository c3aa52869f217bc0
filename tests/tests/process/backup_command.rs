//! `csnap backup`: the file always equals the snapshot, and only changes are copied wherever that is safe.

use super::clients::path;
use super::cluster::Cluster;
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
    backup("w@a", None);
    assert!(
        cluster
            .refused(1, &["backup", "v@a", path(&cluster.data().join("pool/pool.toml"))])
            .contains("belongs to the pool")
    );
}
