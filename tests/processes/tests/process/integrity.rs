//! Whether snapshots still hold what they did, and what they hold alone or together.

use std::fs::File;
use std::os::unix::fs::FileExt;
use std::path::Path;

use serde_json::Value;

use super::volumes::{filled, json};
use csnap_processes::cluster::{Cluster, binary, wait_until};
use csnap_processes::nbd::Nbd;
use csnap_processes::programs::{must, path};

/// The hash and the verdict of each line that the command prints.
fn verdicts(output: &str) -> Vec<(String, String)> {
    let line = |line: &str| {
        let mut parts = line.splitn(3, "  ").map(str::to_owned);
        let (hash, _, verdict) = (parts.next(), parts.next(), parts.next());
        hash.zip(verdict).expect("three columns")
    };
    output.lines().map(line).collect()
}

/// What it prints with `--json`.
fn rows(output: &[u8]) -> Vec<Value> {
    serde_json::Deserializer::from_slice(output).into_iter().map(|row| row.expect("JSON")).collect()
}

fn read_bytes(rows: &[Value]) -> Vec<u64> {
    rows.iter().filter_map(|row| row["read_bytes"].as_u64()).collect()
}

#[test]
fn a_snapshot_that_the_medium_changed_is_noticed_and_named() {
    let cluster = Cluster::start_in_directory(1);
    let image = filled(&cluster, "image", 9);
    cluster.csnap(&["volume", "create", "a", "--layout", "in-place", "--from", path(&image)]);
    cluster.csnap(&["volume", "create", "b", "--layout", "thin", "--from", path(&image)]);
    cluster.csnap(&["snapshot", "create", "a@one", "b@one"]);
    let first = verdicts(&cluster.csnap(&["snapshot", "verify", "a@one", "b@one"]));
    assert_eq!(first[0], first[1], "the same content has the same hash, wherever it lies");
    assert_eq!(first[0].1, "read for the first time");

    let mut guest = Nbd::must_open(&cluster.socket(1), "a");
    assert_eq!(guest.write(0, &[7; 8192]), 0);
    cluster.csnap(&["snapshot", "create", "a@two"]);
    let all = verdicts(&cluster.csnap(&["scrub", "a"]));
    assert_eq!((all[0].0.as_str(), all[0].1.as_str()), (first[0].0.as_str(), "as before"));
    assert_ne!(all[1].0, all[0].0);

    // What lies on the head of a volume in place is the guest's, and has no sums: reading it again is what tells.
    change(&cluster.data().join("pool/head").join(id_of(&cluster, "a")), 5 << 20);
    let output = cluster.run(&["scrub"]);
    let told = String::from_utf8_lossy(&output.stdout).into_owned();
    assert!(told.contains(&format!("a@one  damaged: it was {}", first[0].0)), "{told}");
    assert_eq!(verdicts(&told).iter().filter(|(_, verdict)| verdict == "as before").count(), 1, "{told}");
    let error = String::from_utf8_lossy(&output.stderr).into_owned();
    assert!(output.status.code() == Some(1) && error.contains("2 of 3 snapshots are damaged"), "{error}");
    let read = read_bytes(&rows(&cluster.run(&["--json", "scrub", "a"]).stdout));
    assert_eq!(read, [9 << 20; 2], "nothing that was read of a damaged one is believed");
}

#[test]
fn a_scrub_reads_what_snapshots_share_once_and_finds_the_hashes_of_their_images() {
    const CHUNK: u64 = 16 << 10;
    const SIZE: u64 = 9 << 20;
    let cluster = Cluster::start(1);
    let (image, back) = (filled(&cluster, "image", 9), cluster.scratch().join("back"));
    for v in ["in-place", "thin"] {
        let snapshot = |name: &str| cluster.csnap(&["snapshot", "create", &format!("{v}@{name}")]);
        let resize = |size| cluster.csnap(&["volume", "resize", v, "--size", size, "--force"]);
        let guest = |command| {
            must("qemu-io", &["-f", "raw", "-c", command, &cluster.uri(1, v)]);
            wait_until("it is given back", || {
                json(&cluster, &["volume", "show", v])["attached"][0].is_null()
            });
        };
        cluster.csnap(&["volume", "create", v, "--layout", v, "--chunk", "16K", "--from", path(&image)]);
        snapshot("first");
        snapshot("same");
        guest("write -P 7 12K 8K");
        snapshot("written");
        guest("write -z -u 1M 48K");
        // A rollback keeps this in a snapshot.
        cluster.csnap(&["snapshot", "rollback", "--force", &format!("{v}@first")]);
        snapshot("back");
        resize("8M");
        resize("9M");
        snapshot("cut");
        resize("10M");
        snapshot("larger");

        let rows = rows(cluster.csnap(&["--json", "scrub", v]).as_bytes());
        assert_eq!(read_bytes(&rows), [SIZE, 0, 2 * CHUNK, 3 * CHUNK, 5 * CHUNK, 1 << 20, 10 << 20], "{v}");
        for row in rows {
            must("nbdcopy", &[&cluster.uri(1, row["snapshot"].as_str().expect("a name")), path(&back)]);
            let whole = blake3::hash(&std::fs::read(&back).expect("just made"));
            assert_eq!(row["blake3"], whole.to_hex().as_str(), "{row}");
        }
    }
}

pub(crate) fn id_of(cluster: &Cluster, volume: &str) -> String {
    json(cluster, &["volume", "show", volume])["id"].as_str().expect("an id").to_owned()
}

/// As a medium does.
fn change(path: &Path, offset: u64) {
    let file = std::fs::OpenOptions::new().read(true).write(true).open(path);
    let mut byte = [0];
    let flip = |file: File| {
        file.read_exact_at(&mut byte, offset)?;
        file.write_all_at(&[byte[0] ^ 1], offset)
    };
    file.and_then(flip).unwrap_or_else(|error| panic!("{}: {error}", path.display()));
}

#[test]
fn what_the_medium_damaged_is_an_io_error_and_the_rest_is_read() {
    const EIO: u32 = 5;
    let mut cluster = Cluster::start_in_directory(1);
    let image = filled(&cluster, "image", 9);
    cluster.csnap(&["volume", "create", "thin", "--layout", "thin", "--from", path(&image)]);
    cluster.csnap(&["volume", "create", "in-place", "--layout", "in-place", "--from", path(&image)]);
    cluster.csnap(&["snapshot", "create", "thin@s", "in-place@s"]);
    cluster.csnap(&["snapshot", "create", "thin@shares"]);
    cluster.csnap(&["clone", "thin@s", "clone"]);
    // The old content moves to the store, and has its sums at once. A layer gets them in the background.
    assert_eq!(Nbd::must_open(&cluster.socket(1), "in-place").write(0, &[7; 4096]), 0);
    let pool = cluster.data().join("pool");
    let head = pool.join("head").join(id_of(&cluster, "thin"));
    wait_until("the head has sums", || head.with_extension("sums").exists());
    change(&head, (5 << 20) + 77);
    let mut arenas = std::fs::read_dir(pool.join("store")).expect("there is a store");
    let arena = arenas.next().expect("something was copied out").expect("it is read").path().join("0");
    change(&arena, 9);

    let whole = std::fs::read(&image).expect("it was made");
    for (export, at) in [("thin", 5 << 20), ("thin@s", 5 << 20), ("clone", 5 << 20), ("in-place@s", 0)] {
        let mut guest = Nbd::must_open(&cluster.socket(1), export);
        for offset in [at, at + 1000] {
            assert_eq!(guest.read(offset, 512), Err(EIO), "{export} at {offset}");
        }
        let next = at + 4096;
        let expected = &whole[usize::try_from(next).expect("small")..][..65536];
        assert!(guest.read(next, 65536).as_deref() == Ok(expected), "{export} behind it");
    }
    let told = cluster.run(&["scrub"]);
    let told = String::from_utf8_lossy(&told.stdout).into_owned();
    assert!(
        told.contains("thin@s  cannot be read: ") && told.contains("the 4096 bytes at 5242880"),
        "{told}"
    );
    assert!(told.contains("thin@shares  cannot be read: "), "{told}");

    // A guest that writes there anew has what it wrote.
    let mut guest = Nbd::must_open(&cluster.socket(1), "clone");
    assert_eq!(guest.write(5 << 20, &[1; 16384]), 0);
    assert_eq!(guest.read(5 << 20, 16384).as_deref(), Ok(&[1; 16384][..]));
    drop(guest);

    cluster.down();
    let check = cluster.run(&["check", "--data", "--pool", path(&pool)]);
    let told = String::from_utf8_lossy(&check.stdout).into_owned();
    let damage: Vec<&str> = told.lines().filter(|line| line.starts_with("damage: ")).collect();
    assert!(check.status.code() == Some(1) && damage.len() == 2, "{told}");
    assert!(damage[0].contains("the 4096 bytes at 5242880") && damage[1].contains("store/"), "{told}");
    assert!(
        !cluster.csnap(&["check", "--pool", path(&pool)]).contains("damage"),
        "it reads no data unless asked to"
    );
}

#[test]
fn a_span_of_snapshots_goes_at_once_and_du_says_what_they_hold() {
    let cluster = Cluster::start(1).in_place();
    let mut guest = Nbd::must_open(&cluster.socket(1), "demo");
    for (nth, name) in (1..).zip(["a", "b", "c", "d"]) {
        assert_eq!(guest.write(0, &vec![nth; 1 << 20]), 0);
        cluster.csnap(&["snapshot", "create", &format!("demo@{name}")]);
    }
    assert_eq!(guest.write(0, &vec![9; 2 << 20]), 0);
    // The server hears of what was written to a thin volume with the next flush.
    assert_eq!(guest.flush(), 0);
    let held = |row: &Value| (row["oldest"].clone(), row["youngest"].clone(), row["bytes"].clone());
    let all = json(&cluster, &["du", "demo", "--why"]);
    let by = all[0]["held_by"].as_array().expect("rows").iter().map(held).collect::<Vec<_>>();
    let alone = |name: &str| (name.into(), name.into(), (1 << 20).into());
    assert_eq!(by, ["a", "b", "c", "d"].map(alone));
    assert!(cluster.csnap(&["du", "--why"]).contains("@a"), "for people, too");

    for command in [&["snapshot", "create", "demo@b..d"][..], &["snapshot", "rename", "demo@a", "b..d"]] {
        let line = cluster.refused(1, command);
        assert!(line.contains("b..d is not a valid snapshot name"), "{line}");
    }
    let line = cluster.refused(1, &["snapshot", "delete", "demo@c..b"]);
    assert!(line.contains("newer than"), "{line}");
    let line = cluster.refused(1, &["snapshot", "delete", "demo@none..b"]);
    assert!(line.contains("demo@none does not exist"), "{line}");
    assert_eq!(cluster.csnap(&["snapshot", "delete", "--dry-run", "demo@b..d"]).trim(), "3M");
    cluster.csnap(&["snapshot", "delete", "demo@b..d", "demo@c"]);
    let left = json(&cluster, &["snapshot", "list"]);
    assert_eq!(left.as_array().expect("rows").len(), 1, "{left}");
}

#[test]
fn the_monthly_scrub_finds_damage_in_the_snapshot_of_a_default_volume() {
    let cluster = Cluster::start_in_directory(1);
    let (node, image) = (cluster.data().join("n1"), filled(&cluster, "image", 9));
    let csnap = |words: &[&str]| must(path(&binary()), &[&["--dir", path(&cluster.data())], words].concat());
    csnap(&["volume", "create", "v", "--from", path(&image)]);
    csnap(&["snapshot", "create", "v@a"]);
    let layer = cluster
        .data()
        .join("pool/head")
        .join(json(&cluster, &["volume", "show", "v"])["id"].as_str().unwrap());
    let progress = node.join("state/scrub.toml");
    let is_damaged_after_scrubber = || {
        csnap(&["scrubber", "--config", path(&node.join("agent.toml"))]);
        String::from_utf8_lossy(&cluster.run(&["health"]).stdout).contains("v@a")
    };
    let sums = || {
        std::fs::read_dir(layer.parent().unwrap())
            .unwrap()
            .any(|it| it.unwrap().path().extension() == Some("sums".as_ref()))
    };
    wait_until("the layer has checksums", sums);
    std::fs::write(&progress, "due_at = 0").unwrap();
    assert!(!is_damaged_after_scrubber());

    File::options().write(true).open(&layer).unwrap().write_all_at(b"rot", 70_000).unwrap();
    assert!(!is_damaged_after_scrubber(), "the next scrub is not due yet");
    wait_until("a scrub finds it", || {
        std::fs::write(&progress, "due_at = 0").is_ok() && is_damaged_after_scrubber()
    });
}

#[test]
fn lost_checksums_are_noticed_by_the_check_the_scrub_and_health() {
    let mut cluster = Cluster::start_in_directory(1);
    cluster.csnap(&[
        "volume",
        "create",
        "v",
        "--layout",
        "thin",
        "--from",
        path(&filled(&cluster, "image", 5)),
    ]);
    cluster.csnap(&["snapshot", "create", "v@a"]);
    let pool = cluster.data().join("pool");
    let sums = pool.join("head").join(id_of(&cluster, "v")).with_extension("sums");
    wait_until("the head has checksums", || sums.exists());
    cluster.csnap(&["clone", "v@a", "copy"]);
    cluster.csnap(&["snapshot", "create", "copy@b"]);
    let intact = std::fs::read(&sums).unwrap();
    let flipped = [&intact[..100], &[!intact[100]], &intact[101..]].concat();
    for damaged in [Some(vec![0; intact.len()]), Some(flipped), Some(intact[..4096].to_vec()), None] {
        damaged.map_or_else(|| std::fs::remove_file(&sums), |bytes| std::fs::write(&sums, bytes)).unwrap();
        wait_until("the scrub fails", || {
            let scrub = cluster.run(&["scrub"]);
            !scrub.status.success() && String::from_utf8_lossy(&scrub.stdout).contains("checksum file")
        });
        assert!(String::from_utf8_lossy(&cluster.run(&["health"]).stdout).contains("v@a"));
        assert!(
            !cluster.run(&["snapshot", "verify", "copy@b"]).status.success(),
            "a clone reads the layer too"
        );
        assert!(cluster.refused(1, &["volume", "flatten", "copy"]).contains("checksum file"));
        if !std::fs::read(&sums).is_ok_and(|bytes| bytes.len() < intact.len()) {
            let image = cluster.scratch().join("backup.img");
            for copy in [&["backup", "v@a", path(&image)][..], &["send", "v@a"]] {
                assert!(cluster.refused(1, copy).contains("checksum file"), "{copy:?}");
            }
            cluster.csnap(&["volume", "create", "rescued", "--from", "v@a"]);
            wait_until("it is deleted", || {
                cluster.run(&["volume", "delete", "rescued", "--now"]).status.success()
            });
        }
        cluster.down();
        assert!(
            cluster.refused(1, &["check", "--data", "--pool", path(&pool)]).contains("lost the checksums")
        );
        std::fs::write(&sums, &intact).unwrap();
        cluster.up();
        cluster.csnap(&["scrub"]);
    }
}
