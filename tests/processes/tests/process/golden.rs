//! What earlier releases have stored opens whole. `tests/golden/make` made the archives.

use std::path::{Path, PathBuf};

use super::data::{content, put, read_all};
use super::volumes::{json, receive};
use csnap_processes::cluster::Cluster;
use csnap_processes::programs::{must, path};

/// A cluster on the data of an archive, and the directory with the rest of that archive.
fn opened(archive: &str) -> (Cluster, PathBuf) {
    let cluster = Cluster::new(1, Vec::new());
    let archive = format!("{}/../golden/{archive}.tar.xz", env!("CARGO_MANIFEST_DIR"));
    must("tar", &["-xf", &archive, "-C", path(cluster.scratch())]);
    let dir = cluster.scratch().to_owned();
    (cluster, dir)
}

/// The volumes and snapshots of an archive, with their content.
fn images(dir: &Path) -> Vec<(String, Vec<u8>)> {
    let files =
        dir.join("images").read_dir().expect("a directory").map(|entry| entry.expect("an entry").path());
    let images: Vec<_> = files
        .map(|file| {
            (
                path(file.file_stem().expect("a name").as_ref()).to_owned(),
                std::fs::read(&file).expect("a file"),
            )
        })
        .collect();
    assert!(images.len() >= 9);
    images
}

#[test]
fn every_golden_pool_lockd_directory_and_stream_opens_whole() {
    for archive in [
        "pool-2",
        "pool-3",
        "pool-3-policies",
        "pool-3-trash",
        "pool-3-labels",
        "pool-3-backups",
        "pool-3-owners",
        "pool-3-merges",
        "pool-3-fences",
    ] {
        let (mut cluster, dir) = opened(archive);
        let salvaged = dir.join("salvaged");
        cluster.csnap(&["salvage", "--pool", path(&cluster.data().join("pool")), "--to", path(&salvaged)]);
        must("diff", &["-r", "--exclude=old.deleted-*", path(&salvaged), path(&dir.join("images"))]);
        cluster.up();
        assert_eq!(cluster.csnap(&["kv", "get", "golden"]), "value");
        assert!(cluster.csnap(&["lock", "list"]).contains("golden"));
        assert_eq!(cluster.node("n1")["priority"], 7, "the agent's state was read");
        for stream in ["full", "incremental"] {
            receive(&cluster, "replica", &dir.join(stream)).unwrap();
        }
        assert!(content(&cluster, "replica@b") == content(&cluster, "plain@b"));
        cluster.down();
        cluster.up();
        // The exporter keeps a snapshot attached for the archive's guest, which never returns.
        for (name, expected) in images(&dir) {
            assert!(read_all(&cluster, &name) == expected, "{name} of {archive}");
        }
        put(&cluster, "clone", 0, &[1; 4096]);
        cluster.csnap(&["scrub"]);
    }
}

#[test]
fn a_golden_replica_recovers_from_its_checkpoint_and_journal() {
    for archive in ["replica-1", "replica-2", "replica-3", "replica-4"] {
        let (mut cluster, dir) = opened(archive);
        // The second start finds the present format.
        for _ in 0..2 {
            cluster.up();
            for name in ["thin", "thin@a"] {
                let image = std::fs::read(dir.join(format!("images/{name}.raw"))).unwrap();
                assert!(content(&cluster, name) == image, "{archive}: {name}");
            }
            cluster.csnap(&["store", "scrub"]);
            cluster.down();
        }
    }
}

#[test]
fn golden_policies_are_read() {
    let (mut cluster, _) = opened("pool-3-policies");
    cluster.up();
    assert_eq!(json(&cluster, &["snapshot", "show", "plain@a"])["held"], true);
    assert_eq!(json(&cluster, &["schedule", "list"])[0]["keep_weekly"], 3);
    assert_eq!(json(&cluster, &["volume", "limit", "clone"])["iops"], 5000);
    assert!(cluster.csnap(&["history"]).contains("snapshot rollback thin@a"));
}

#[test]
fn golden_holds_patterns_and_trash_settings_are_read() {
    let (mut cluster, _) = opened("pool-3-trash");
    cluster.up();
    assert!(cluster.csnap(&["snapshot", "show", "plain@b"]).contains("backup"));
    assert!(cluster.refused(1, &["volume", "delete", "thin", "--recursive"]).contains("held"));
    assert!(cluster.csnap(&["schedule", "list"]).contains("Europe/Berlin"));
    assert!(cluster.csnap(&["trash", "keep"]).contains("366"));
}

#[test]
fn golden_labels_are_read() {
    let (mut cluster, _) = opened("pool-3-labels");
    cluster.up();
    assert_eq!(cluster.csnap(&["volume", "label", "thin"]), "owner=golden\n");
    assert!(cluster.csnap(&["snapshot", "list", "--label", "job=7"]).contains("kept.deleted-"));
}

#[test]
fn a_golden_backup_schedule_is_read() {
    let (mut cluster, _) = opened("pool-3-backups");
    cluster.up();
    assert!(cluster.csnap(&["schedule", "list"]).contains("to offsite every 1d (keep 6 newest, 7 monthly)"));
}

#[test]
fn a_golden_owner_and_its_binding_are_read() {
    let (mut cluster, _) = opened("pool-3-owners");
    cluster.up();
    assert!(cluster.refused(1, &["snapshot", "delete", "thin@a"]).contains("guest golden on node n1"));
    assert!(cluster.csnap(&["--json", "volume", "disown", "thin"]).contains("guest golden"));
}

#[test]
fn a_golden_catalogue_is_read() {
    let (cluster, dir) = opened("pool-3");
    let (pool, to) = (cluster.data().join("pool"), dir.join("salvaged"));
    std::fs::rename(pool.join("term"), dir.join("term")).unwrap();
    let output = cluster.run(&["salvage", "--pool", path(&pool), "--to", path(&to)]);
    let said = String::from_utf8_lossy(&output.stdout);
    assert!(said.contains(": lost") && output.status.code() == Some(1), "{said}");
    for (name, expected) in images(&dir).into_iter().filter(|(name, _)| !name.starts_with("plain@")) {
        assert!(said.contains(&format!("/{name}.raw: exact")), "{said}");
        assert!(std::fs::read(to.join(name + ".raw")).unwrap() == expected);
    }
    std::fs::rename(dir.join("term"), pool.join("term")).unwrap();
}

#[test]
fn the_first_server_enables_the_features_of_0_5() {
    let (mut cluster, dir) = opened("pool-2");
    let origin = dir.join("origin");
    cluster.up();
    assert!(cluster.data().join("pool/length").is_dir());
    std::fs::write(&origin, [7; 4096]).unwrap();
    cluster.csnap(&["volume", "create", "v", "--origin", path(&origin)]);
    cluster.csnap(&["volume", "readopt", "v"]);
    let features = std::fs::read_to_string(cluster.data().join("pool/pool.toml")).unwrap();
    assert!(features.contains("\"notes\"") && features.contains("\"encryption\""), "{features}");
    assert!(cluster.csnap(&["pool", "upgrade"]).contains("already"));
}

#[test]
fn a_binary_names_the_feature_that_it_lacks() {
    let (cluster, _) = opened("pool-3");
    let pool = cluster.data().join("pool");
    let text = std::fs::read_to_string(pool.join("pool.toml")).unwrap();
    std::fs::write(pool.join("pool.toml"), text.replace("\"readopt\"", "\"teleport\"")).unwrap();
    for command in [&["check", "--pool", path(&pool)][..], &["up", "--nbd", "none"]] {
        let output = cluster.run(command);
        let said = String::from_utf8_lossy(&output.stderr);
        assert!(
            !output.status.success() && said.contains("\"teleport\"") && !said.contains("corrupt"),
            "{said}"
        );
    }
    std::fs::write(pool.join("pool.toml"), text).unwrap();
}

#[test]
fn a_golden_encrypted_volume_opens_with_its_keyring_and_with_the_copy_of_its_key() {
    let (mut cluster, dir) = opened("pool-3-keys");
    let expected = std::fs::read(dir.join("plain.raw")).unwrap();
    cluster.up();
    assert!(content(&cluster, "secret@a") == expected);
    assert_eq!(json(&cluster, &["mirror", "list"])[0]["volumes"][0]["role"], "primary");
    let other = Cluster::start(1);
    receive(&other, "secret", &dir.join("stream")).unwrap();
    other.csnap(&[
        "key",
        "add",
        path(&dir.join("master.key")),
        "--passphrase-file",
        path(&dir.join("passphrase")),
    ]);
    assert!(content(&other, "secret") == expected);
}
