//! Thin volumes and clones: what is written while snapshots live goes elsewhere, and is there whoever dies.

use std::collections::BTreeMap;
use std::os::unix::fs::MetadataExt;
use std::process::{Command, Stdio};

use super::steps::check_pool;
use super::volumes::{diff, filled, json, same};
use csnap_processes::cluster::{Cluster, signal, wait_until};
use csnap_processes::guest::stamped;
use csnap_processes::nbd::{ERR_POLICY, Nbd};
use csnap_processes::programs::{must, path};
use csnap_processes::strace::Strace;
use csnap_processes::writer::{Writer, ms};

const BLOCK: u64 = 4096;
const MIB: u64 = 1 << 20;

#[test]
fn snapshots_and_clones_keep_what_they_held() {
    let cluster = Cluster::start(1);
    let (first, second) = (filled(&cluster, "first", 24), filled(&cluster, "second", 24));
    cluster.csnap(&["volume", "create", "v", "--layout", "thin", "--from", path(&first)]);
    let shown = json(&cluster, &["volume", "show", "v"]);
    assert_eq!((&shown["layout"], &shown["chunk_bytes"]), (&"thin".into(), &4096.into()));
    cluster.csnap(&["snapshot", "create", "v@a"]);
    cluster.csnap(&["clone", "v@a", "c"]);
    same(&cluster, "c", &first);
    must("nbdcopy", &[path(&second), &cluster.uri(1, "v")]);
    for (export, image) in [("v", &second), ("v@a", &first), ("c", &first)] {
        same(&cluster, export, image);
    }
    // A clone of a clone that was written to in part, smaller than a chunk.
    Nbd::must_open(&cluster.socket(1), "c").write(5 * BLOCK, &[9; BLOCK as usize]);
    wait_until("the clone is given back", || {
        json(&cluster, &["volume", "show", "c"])["attached"] == serde_json::Value::Array(vec![])
    });
    cluster.csnap(&["snapshot", "create", "c@b"]);
    cluster.csnap(&["clone", "c@b", "d"]);
    let mut expected = std::fs::read(&first).expect("ours");
    expected[5 * BLOCK as usize..6 * BLOCK as usize].fill(9);
    let changed = cluster.scratch().join("changed");
    std::fs::write(&changed, expected).expect("a file");
    same(&cluster, "d", &changed);
    same(&cluster, "v@a", &first);

    cluster.csnap(&["snapshot", "rollback", "--force", "v@a"]);
    same(&cluster, "v", &first);
    // What clones need is deleted all the same: it goes with the last of them.
    let told = cluster.run(&["snapshot", "delete", "v@a"]);
    let told = String::from_utf8_lossy(&told.stderr).into_owned();
    assert!(told.contains("v@a has clones,") && told.contains("it is renamed to v@a.deleted-1\n"), "{told}");
    let names = |volume: &str| {
        let rows = json(&cluster, &["snapshot", "list", volume]);
        let names = rows.as_array().expect("rows").iter().map(|row| row["name"].to_string());
        names.filter(|name| !name.contains("before-rollback")).collect::<Vec<_>>()
    };
    assert_eq!(names("v"), ["\"v@a.deleted-1\""]);
    same(&cluster, "d", &changed);
    let rows = json(&cluster, &["snapshot", "list", "v"]);
    let kept = rows.as_array().expect("rows").iter().find(|row| row["name"].to_string().contains("before-"));
    let kept = kept.and_then(|row| row["name"].as_str()).expect("what it held is kept");
    same(&cluster, kept, &second);
    cluster.csnap(&["snapshot", "delete", kept]);
    cluster.csnap(&["snapshot", "delete", "c@b"]);
    cluster.csnap(&["volume", "delete", "c", "--now"]);
    same(&cluster, "d", &changed);
    cluster.csnap(&["volume", "delete", "d", "--now"]);
    wait_until("nothing is left of what was deleted", || {
        names("v").is_empty() && json(&cluster, &["volume", "list"]).as_array().map(Vec::len) == Some(2)
    });
    same(&cluster, "v", &first);
    check_pool(cluster);
}

#[test]
fn a_diff_goes_through_clones_of_clones() {
    const CHUNK: u64 = 16 << 10;
    let cluster = Cluster::start(1);
    let write = |volume: &str, chunks: &[u64]| {
        let mut disk = Nbd::must_open(&cluster.socket(1), volume);
        chunks.iter().for_each(|chunk| assert_eq!(disk.write(chunk * CHUNK, &[7; BLOCK as usize]), 0));
        assert_eq!(disk.flush(), 0);
    };
    cluster.csnap(&["volume", "create", "image", "--layout", "thin", "--chunk", "16K", "--size", "1M"]);
    write("image", &[0, 63]);
    cluster.csnap(&["snapshot", "create", "image@v1"]);
    write("image", &[2]);
    cluster.csnap(&["snapshot", "create", "image@v2"]);
    write("image", &[20]);
    cluster.csnap(&["snapshot", "create", "image@v3"]);
    cluster.csnap(&["clone", "image@v2", "child"]);
    cluster.csnap(&["volume", "resize", "child", "--size", "1008K", "--force"]);
    write("child", &[2, 3, 8]);
    cluster.csnap(&["snapshot", "create", "child@s"]);
    write("child", &[30]);
    cluster.csnap(&["clone", "child@s", "grandchild"]);
    cluster.csnap(&["volume", "resize", "grandchild", "--size", "2M"]);
    write("grandchild", &[9, 100]);
    cluster.csnap(&["snapshot", "create", "grandchild@s"]);
    // Nothing is lost with a snapshot on the way.
    cluster.csnap(&["snapshot", "delete", "child@s"]);

    let at = |first: u64, count: u64| (first * CHUNK, count * CHUNK);
    let (all, cut_off) = (diff(&cluster, "image@v1", "grandchild@s").0, at(63, 1));
    assert_eq!(all, [at(2, 2), at(8, 2), cut_off, at(100, 1)]);
    assert_eq!(diff(&cluster, "image@v1", "child").0, [at(2, 2), at(8, 1), at(30, 1)]);
    let line = cluster.refused(1, &["diff", "image@v3", "grandchild"]);
    assert!(line.contains("grandchild was cloned from image@v2, which is older than image@v3"), "{line}");
    let line = cluster.refused(1, &["diff", "grandchild@s", "image"]);
    assert!(line.contains("are unrelated"), "{line}");
    let _guest = Nbd::must_open(&cluster.socket(1), "child");
    let told = cluster.run(&["diff", "image@v1", "child"]).stderr;
    // A replicated pool has a note of every write that the server has not heard of.
    assert_eq!(
        String::from_utf8_lossy(&told).contains("unflushed writes may be missing"),
        !cluster.is_replicated()
    );
}

#[test]
fn an_image_in_place_has_clones_which_can_do_without_it() {
    let cluster = Cluster::start(1);
    let (image, other) = (filled(&cluster, "image", 24), filled(&cluster, "other", 24));
    cluster.csnap(&["volume", "create", "golden", "--from", path(&image)]);
    cluster.csnap(&["snapshot", "create", "golden@old"]);
    must("nbdcopy", &[path(&other), &cluster.uri(1, "golden")]);
    let is_free = |name: &str| {
        json(&cluster, &["volume", "show", name])["attached"] == serde_json::Value::Array(vec![])
    };
    wait_until("the image is given back", || is_free("golden"));
    cluster.csnap(&["snapshot", "create", "golden@v1"]);
    cluster.csnap(&["clone", "golden@v1", "c"]);
    assert_eq!(json(&cluster, &["volume", "show", "golden"])["layout"], "thin");
    must("nbdcopy", &[path(&image), &cluster.uri(1, "golden")]);
    for (export, image) in [("golden", &image), ("golden@old", &image), ("golden@v1", &other), ("c", &other)]
    {
        same(&cluster, export, image);
    }

    let mut expected = std::fs::read(&other).expect("ours");
    Nbd::must_open(&cluster.socket(1), "c").write(7 * BLOCK, &[9; BLOCK as usize]);
    expected[7 * BLOCK as usize..8 * BLOCK as usize].fill(9);
    let changed = cluster.scratch().join("changed");
    std::fs::write(&changed, expected).expect("a file");
    wait_until("the clone is given back", || is_free("c"));
    assert_eq!(diff(&cluster, "golden@v1", "c").0.len(), 1);
    cluster.csnap(&["snapshot", "create", "c@s"]);
    let reader = Nbd::must_open(&cluster.socket(1), "c@s");
    let line = cluster.refused(1, &["volume", "flatten", "c"]);
    assert!(line.contains("a snapshot of c is attached"), "{line}");
    drop(reader);
    // Only the snapshot has this of the parent then.
    assert_eq!(Nbd::must_open(&cluster.socket(1), "c").write(0, &[5; 1 << 20]), 0);
    // What was read is given back soon.
    let done = |command: &[&str]| {
        wait_until(&command.join(" "), || cluster.run(command).status.success());
    };
    done(&["volume", "flatten", "c"]);
    let line = cluster.refused(1, &["volume", "flatten", "c"]);
    assert!(line.contains("c is not a clone"), "{line}");
    for snapshot in ["golden@old", "golden@v1"] {
        done(&["snapshot", "delete", snapshot]);
    }
    done(&["volume", "delete", "golden", "--now"]);
    same(&cluster, "c@s", &changed);
    cluster.csnap(&["snapshot", "rollback", "--force", "c@s"]);
    same(&cluster, "c", &changed);
    check_pool(cluster);
}

/// A guest that has it goes on with what the snapshot held, and back, whichever server there is.
#[test]
fn a_volume_is_rolled_back_under_its_guest() {
    let cluster = Cluster::start(2);
    cluster.csnap(&["volume", "create", "v", "--layout", "thin", "--size", "64M"]);
    let mut disk = Nbd::must_open(&cluster.socket(1), "v");
    let fill = |disk: &mut Nbd, blocks: std::ops::Range<u64>, stamp: u64| {
        blocks.for_each(|block| assert_eq!(disk.write(block * BLOCK, &stamped(block, stamp)), 0));
    };
    let holds = |disk: &mut Nbd, blocks: std::ops::Range<u64>, stamp: u64| {
        for block in blocks {
            let found = disk.read(block * BLOCK, BLOCK as usize).expect("a read");
            assert_eq!(found, stamped(block, stamp), "block {block}");
        }
    };
    fill(&mut disk, 0..300, 1);
    cluster.csnap(&["snapshot", "create", "v@a"]);
    fill(&mut disk, 100..200, 2);
    cluster.csnap(&["snapshot", "create", "v@b"]);
    fill(&mut disk, 150..250, 3);
    let told = cluster.run(&["snapshot", "rollback", "--force", "v@a"]);
    let told = String::from_utf8_lossy(&told.stderr).into_owned();
    let (_, kept) = told.rsplit_once("csnap snapshot rollback ").expect("how it is undone");
    holds(&mut disk, 0..300, 1);
    fill(&mut disk, 0..150, 4);
    for (to, expected) in [(kept.trim(), [1, 2, 3, 3, 1]), ("v@b", [1, 2, 2, 1, 1]), ("v@a", [1; 5])] {
        cluster.csnap(&["snapshot", "rollback", "--force", to]);
        for (fifty, stamp) in (1..).zip(expected) {
            holds(&mut disk, fifty * 50..fifty * 50 + 50, stamp);
        }
        let server = cluster.server();
        signal(server.pid, "KILL");
        fill(&mut disk, 0..20, 5);
        holds(&mut disk, 50..100, 1);
    }
    for (snapshot, stamp) in [("v@a", 1), ("v@b", 2)] {
        holds(&mut Nbd::must_open(&cluster.socket(1), snapshot), 100..150, stamp);
    }
    let names = || json(&cluster, &["snapshot", "list", "v"]).as_array().expect("rows").clone();
    for row in names() {
        cluster.csnap(&["snapshot", "delete", "--force", row["name"].as_str().expect("a name")]);
    }
    wait_until("nothing is left of what it went on from", || names().is_empty());
    holds(&mut disk, 0..20, 5);
    holds(&mut disk, 20..300, 1);
    drop(disk);
    check_pool(cluster);
}

/// fio overwrites the first half all the time: each block of that is the snapshot's or fio's, and the other half is the snapshot's.
#[test]
fn a_volume_is_rolled_back_and_forth_while_fio_writes() {
    const HALF: usize = 4 << 20;
    const FIOS: [u8; BLOCK as usize] = [0x5a; BLOCK as usize];
    let cluster = Cluster::start(1);
    cluster.csnap(&["volume", "create", "v", "--layout", "thin", "--size", "8M"]);
    let mut disk = Nbd::must_open(&cluster.socket(1), "v");
    let images = ["a", "b"].map(|name| {
        let image = std::fs::read(filled(&cluster, name, 8)).expect("ours");
        assert_eq!(disk.write(0, &image), 0);
        cluster.csnap(&["snapshot", "create", &format!("v@{name}")]);
        (format!("v@{name}"), image)
    });
    let mut fio = Command::new("fio")
        .args([
            "--name=guest",
            "--thread",
            "--ioengine=nbd",
            "--rw=randwrite",
            "--bs=4k",
            "--iodepth=16",
            "--size=4M",
        ])
        .args(["--buffer_pattern=0x5a", "--rate_iops=2000", "--time_based", "--runtime=600"])
        .arg(format!("--uri={}", cluster.uri(1, "v")))
        .stdout(Stdio::null())
        .spawn()
        .expect("fio is installed by ./test");
    for (snapshot, image) in images.iter().cycle().take(6) {
        cluster.csnap(&["snapshot", "rollback", "--force", snapshot]);
        wait_until("fio has written since", || {
            let found = disk.read(0, 2 * HALF).expect("a read");
            assert!(found[HALF..] == image[HALF..], "the second half is not that of {snapshot}");
            let blocks = found.chunks(FIOS.len()).zip(image.chunks(FIOS.len()));
            let others: Vec<_> = blocks.filter(|(found, held)| found != held).collect();
            // A read beside a write of the same block may have some of each.
            let is_either = |((found, held), fios): ((&u8, &u8), u8)| found == held || *found == fios;
            assert!(
                others.iter().all(|(found, held)| found.iter().zip(*held).zip(FIOS).all(is_either)),
                "{snapshot}"
            );
            !others.is_empty()
        });
    }
    assert!(fio.try_wait().expect("it is ours").is_none(), "fio ends at its first error");
    fio.kill().and_then(|()| fio.wait()).expect("it is ours");
    for (snapshot, image) in &images {
        assert!(
            Nbd::must_open(&cluster.socket(1), snapshot).read(0, 2 * HALF).as_ref() == Ok(image),
            "{snapshot}"
        );
    }
}

/// What the guest was told is written is there after the exporter died, as it would be on a plain file.
#[test]
fn a_killed_exporter_loses_no_write_that_went_elsewhere() {
    let cluster = Cluster::start(1);
    cluster.csnap(&["volume", "create", "v", "--layout", "thin", "--size", "64M"]);
    let blocks = 64 * MIB / BLOCK;
    let mut written = BTreeMap::new();
    for round in 0..5u64 {
        let mut disk = Nbd::must_open(&cluster.socket(1), "v");
        for (&block, &stamp) in &written {
            assert_eq!(
                disk.read(block * BLOCK, BLOCK as usize).expect("a read"),
                stamped(block, stamp),
                "block {block}"
            );
        }
        cluster.csnap(&["snapshot", "create", &format!("v@{round}")]);
        for nth in 0..1500 {
            let block = (nth * 0x9E37_79B1 + round) % blocks;
            let stamp = round * 10_000 + nth;
            assert_eq!(disk.write(block * BLOCK, &stamped(block, stamp)), 0);
            written.insert(block, stamp);
        }
        signal(cluster.pid("n1", "export_pid"), "KILL");
        drop(disk);
        wait_until("another exporter has the volume", || match Nbd::try_open(&cluster.socket(1), "v") {
            Ok(Ok(_)) => true,
            Ok(Err(refused)) => {
                assert_eq!(refused.code, ERR_POLICY, "{}", refused.message);
                false
            }
            Err(_) => false,
        });
    }
    println!("{} blocks, five kills, no flush, nothing lost", written.len());
    check_pool(cluster);
}

#[test]
fn servers_die_while_a_thin_volume_with_snapshots_is_written() {
    let cluster = Cluster::start(2);
    cluster.csnap(&["volume", "create", "v", "--layout", "thin", "--size", "128M"]);
    let writer = Writer::start(&cluster.socket(1), "v", 128 * MIB / BLOCK);
    let mut longest = std::time::Duration::ZERO;
    for round in 0..10 {
        cluster.csnap(&["snapshot", "create", &format!("v@{round}")]);
        writer.wait_for(500);
        writer.take_stall();
        let server = cluster.server();
        signal(server.pid, "KILL");
        wait_until("another server serves", || cluster.server().term > server.term);
        writer.wait_for(500);
        longest = longest.max(writer.take_stall());
        if round >= 3 {
            cluster.csnap(&["snapshot", "delete", &format!("v@{}", round - 3)]);
        }
    }
    let writes = writer.stop_and_verify();
    println!("{writes} writes, ten servers killed, longest stall {}, nothing lost", ms(longest));
    check_pool(cluster);
}

#[test]
fn snapshots_hold_what_was_data_and_no_holes() {
    let cluster = Cluster::start(1);
    cluster.csnap(&["volume", "create", "v", "--layout", "thin", "--size", "64M"]);
    let guest = |does: &str| must("qemu-io", &["-f", "raw", "-d", "unmap", "-c", does, &cluster.uri(1, "v")]);
    guest("write 0 2M");
    for (snapshot, then) in [("v@a", "write 8M 4M"), ("v@b", "discard 1M 31M"), ("v@c", "write 1M 16M")] {
        cluster.csnap(&["snapshot", "create", snapshot]);
        guest(then);
    }
    wait_until("holes are found", || json(&cluster, &["du", "v"])[0]["held_bytes"] == 5 * MIB);
    assert_eq!(json(&cluster, &["snapshot", "delete", "v@a..c", "--dry-run"])["freed_bytes"], 5 * MIB);
    let holds = |snapshot| {
        let shown = json(&cluster, &["snapshot", "show", snapshot]);
        ["own_bytes", "shared_bytes"].map(|key| shown[key].as_u64().expect("a number"))
    };
    assert_eq!(["v@a", "v@b", "v@c"].map(holds), [[0, MIB], [4 * MIB, MIB], [0, 0]]);
    cluster.csnap(&["snapshot", "rollback", "--force", "v@c"]);
    let most = &json(&cluster, &["du", "v", "--why"])[0]["held_by"][0];
    assert!(most["oldest"].to_string().contains("before-rollback") && most["bytes"] == 16 * MIB, "{most}");
    cluster.csnap(&["snapshot", "rollback", "--force", "v@b"]);
    assert_eq!(holds("v@b"), [0, 0], "it is the volume's again");
    check_pool(cluster);
}

#[test]
fn an_idle_reader_of_a_snapshot_that_is_gone_holds_no_space() {
    let cluster = Cluster::start_in_directory(1);
    let image = filled(&cluster, "image", 8);
    cluster.csnap(&["volume", "create", "v", "--layout", "thin", "--from", path(&image)]);
    cluster.csnap(&["snapshot", "create", "v@a"]);
    let mut reader = Nbd::must_open(&cluster.socket(1), "v@a");
    reader.read(0, 4096).expect("a read");
    must("nbdcopy", &["--flush", path(&image), &cluster.uri(1, "v")]);
    cluster.csnap(&["snapshot", "delete", "--force", "v@a"]);
    wait_until("its space is back", || {
        let files = std::fs::read_dir(cluster.data().join("pool/head")).expect("a pool").flatten();
        files.flat_map(|file| file.metadata()).map(|file| file.blocks() * 512).sum::<u64>() < 9 * MIB
    });
    assert_eq!(reader.read(0, 4096), Err(5), "EIO");
}

#[test]
fn a_guest_hears_of_writes_that_were_lost_with_its_exporter() {
    lose_writes_with_the_exporter(|_| {});
}

#[test]
fn no_command_hides_writes_that_were_lost_with_an_exporter() {
    lose_writes_with_the_exporter(|cluster| {
        cluster.csnap(&["volume", "resize", "v", "--size", "4M", "--force"]);
        let _idle_guest = Nbd::must_open(&cluster.socket(1), "v");
        cluster.csnap(&["snapshot", "create", "v@b"]);
        cluster.csnap(&["node", "restart-exporter", "n1"]);
    });
}

fn lose_writes_with_the_exporter(meanwhile: fn(&Cluster)) {
    let cluster = Cluster::start_in_directory(1);
    cluster.csnap(&["volume", "create", "v", "--layout", "thin", "--size", "8M"]);
    cluster.csnap(&["snapshot", "create", "v@a"]);
    let mut disk = Nbd::must_open(&cluster.socket(1), "v");
    assert_eq!(disk.write(0, &stamped(0, 1)), 0);
    let files = std::fs::read_dir(cluster.data().join("pool/head")).expect("a pool").flatten();
    let layer =
        files.map(|file| file.path()).find(|file| path(file).ends_with(".2")).expect("it was written");
    let fault = ["-P", path(&layer), "-e", "inject=fdatasync:error=EIO"];
    let (log, agent) = (cluster.scratch().join("strace.log"), cluster.pid("n1", "agent_pid"));
    let strace = Strace::attach(log, &[agent], std::time::Duration::from_secs(60), &fault).expect("it lives");
    signal(cluster.pid("n1", "export_pid"), "KILL");
    wait_until("the agent's sync has failed", || strace.seen().contains("INJECTED"));
    strace.detach();
    wait_until("somebody has merely looked", || matches!(Nbd::try_open(&cluster.socket(1), "v"), Ok(Ok(_))));
    wait_until("and has left", || json(&cluster, &["volume", "show", "v"])["attached"][0].is_null());
    meanwhile(&cluster);
    for expected in [5, 0] {
        wait_until("the guest is back", || {
            let Ok(Ok(mut disk)) = Nbd::try_open(&cluster.socket(1), "v") else { return false };
            assert_eq!(disk.flush(), expected, "EIO, once");
            true
        });
    }
}

#[test]
fn a_grown_clone_reads_and_writes_the_chunk_in_which_its_parent_ends() {
    let cluster = Cluster::start(1);
    for layout in ["thin", "in-place"] {
        let (snapshot, clone) = (format!("{layout}@a"), format!("of-{layout}"));
        cluster.csnap(&["volume", "create", layout, "--layout", layout, "--size", "1032K", "--chunk", "64K"]);
        assert_eq!(Nbd::must_open(&cluster.socket(1), layout).write(MIB, &[1; 8192]), 0);
        cluster.csnap(&["snapshot", "create", &snapshot]);
        cluster.csnap(&["clone", &snapshot, &clone]);
        cluster.csnap(&["volume", "resize", &clone, "--size", "2M"]);
        let mut disk = Nbd::must_open(&cluster.socket(1), &clone);
        assert_eq!(disk.read(MIB + 16384, 4096), Ok(vec![0; 4096]), "{layout}");
        assert_eq!(disk.write(MIB, &[2; 4096]), 0);
        assert!(disk.read(MIB, 3 * 4096) == Ok([[2; 4096], [1; 4096], [0; 4096]].concat()), "{layout}");
    }
}

#[test]
fn a_log_after_a_snapshot_is_copied_ahead_by_at_most_a_mebibyte() {
    let cluster = Cluster::start_in_directory(1);
    let image = filled(&cluster, "image", 8);
    for layout in ["thin", "in-place"] {
        cluster.csnap(&["volume", "create", layout, "--layout", layout, "--from", path(&image)]);
        let (before, after) = (format!("{layout}@before"), format!("{layout}@after"));
        cluster.csnap(&["snapshot", "create", &before]);
        let (mut guest, mut expected) =
            (Nbd::must_open(&cluster.socket(1), layout), std::fs::read(&image).unwrap());
        for (commit, at) in expected.chunks_mut(5120).zip((0..).step_by(5120)).take(512) {
            commit.fill(7);
            assert_eq!((guest.write(at, commit), guest.flush()), (0, 0));
        }
        assert!(guest.read(0, 4 << 20).unwrap() == expected[..4 << 20], "{layout}");
        cluster.csnap(&["snapshot", "create", &after]);
        let [(0, len)] = diff(&cluster, &before, &after).0[..] else { panic!("{layout} has gaps") };
        assert!((512 * 5120 + 1..=512 * 5120 + MIB).contains(&len), "{layout}: {len}");
        same(&cluster, &before, &image);
    }
    check_pool(cluster);
}

#[test]
fn a_log_is_copied_ahead_from_several_layers() {
    let cluster = Cluster::start_in_directory(1);
    let image = filled(&cluster, "image", 4);
    cluster.csnap(&["volume", "create", "v", "--layout", "thin", "--from", path(&image)]);
    cluster.csnap(&["snapshot", "create", "v@1"]);
    let (mut guest, mut expected) = (Nbd::must_open(&cluster.socket(1), "v"), std::fs::read(&image).unwrap());
    for nth in [2, 3] {
        for (block, at) in expected.chunks_mut(4096).zip((0..).step_by(4096)).step_by(nth) {
            block.copy_from_slice(&csnap_processes::guest::stamped(at, nth as u64));
            assert_eq!(guest.write(at, block), 0);
        }
        cluster.csnap(&["snapshot", "create", &format!("v@{nth}")]);
    }
    for (commit, at) in expected.chunks_mut(8192).zip((0..).step_by(8192)).take(128) {
        commit.fill(7);
        assert_eq!((guest.write(at, commit), guest.flush()), (0, 0));
    }
    cluster.csnap(&["snapshot", "create", "v@4"]);
    let [(0, len)] = diff(&cluster, "v@3", "v@4").0[..] else { panic!("it has gaps") };
    assert!((MIB + MIB / 2..=2 * MIB).contains(&len), "{len}");
    assert!(Nbd::must_open(&cluster.socket(1), "v@4").read(0, 4 << 20).unwrap() == expected);
    drop(guest);
    check_pool(cluster);
}
