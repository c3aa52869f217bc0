//! What operators do to volumes all day: fill them from images and snapshots, resize them, see what changed, roll them back,
//! and snapshot several at one instant.

use std::fs::File;
use std::io::{Read, Write};
use std::os::unix::fs::FileExt;
use std::path::Path;
use std::process::{Command, Stdio};
use std::time::{Duration, Instant};

use csnap_storage::sim::Rng;
use serde_json::Value;

use super::integrity::id_of;
use csnap_processes::cluster::{Cluster, binary, signal, wait_until};
use csnap_processes::nbd::{ERR_POLICY, Nbd, READ};
use csnap_processes::programs::{must, path};

const BLOCK: u64 = 4096;
const MIB: u64 = 1 << 20;

pub(crate) fn json(cluster: &Cluster, arguments: &[&str]) -> Value {
    serde_json::from_str(&cluster.csnap(&[&["--json"], arguments].concat())).expect("JSON")
}

/// Offsets and lengths of what `csnap diff` says, and their sum as it says it.
pub(crate) fn diff(cluster: &Cluster, from: &str, to: &str) -> (Vec<(u64, u64)>, u64) {
    let told = json(cluster, &["diff", from, to]);
    let number = |value: &Value| value.as_u64().expect("a number");
    let ranges = told["ranges"].as_array().expect("ranges").iter();
    let ranges = ranges.map(|range| (number(&range["offset"]), number(&range["length"]))).collect();
    (ranges, number(&told["changed_bytes"]))
}

pub(crate) fn filled(cluster: &Cluster, name: &str, mib: usize) -> std::path::PathBuf {
    let image = cluster.scratch().join(name);
    let mut bytes = vec![0; mib << 20];
    File::open("/dev/urandom").and_then(|mut random| random.read_exact(&mut bytes)).expect("random numbers");
    std::fs::write(&image, bytes).expect("a file");
    image
}

pub(crate) fn same(cluster: &Cluster, export: &str, image: &Path) {
    let back = cluster.scratch().join("back");
    must("nbdcopy", &[&cluster.uri(1, export), path(&back)]);
    must("cmp", &[path(image), path(&back)]);
}

#[test]
fn a_diff_names_what_was_written_and_nothing_else() {
    let cluster = Cluster::start(1).in_place();
    let mut disk = Nbd::must_open(&cluster.socket(1), "demo");
    let mut write = |blocks: &[u64]| {
        for block in blocks {
            assert_eq!(disk.write(block * BLOCK, &[7; BLOCK as usize]), 0);
        }
    };
    write(&[1, 2, 3]);
    cluster.csnap(&["snapshot", "create", "demo@a"]);
    write(&[2, 3, 10, 200_000]);
    cluster.csnap(&["snapshot", "create", "demo@b"]);
    write(&[3, 4]);
    let at = |first: u64, count: u64| (first * BLOCK, count * BLOCK);
    assert_eq!(diff(&cluster, "demo@a", "demo@b"), (vec![at(2, 2), at(10, 1), at(200_000, 1)], 4 * BLOCK));
    assert_eq!(diff(&cluster, "demo@b", "demo").0, [at(3, 2)]);
    assert_eq!(diff(&cluster, "demo@a", "demo").0, [at(2, 3), at(10, 1), at(200_000, 1)]);
    assert_eq!(diff(&cluster, "demo@b", "demo@b"), (vec![], 0));
    let line = cluster.refused(1, &["diff", "demo@b", "demo@a"]);
    assert!(line.contains("older one first"), "{line}");
    cluster.csnap(&["volume", "create", "other", "--size", "1M"]);
    let line = cluster.refused(1, &["diff", "demo@b", "other"]);
    assert!(line.contains("one volume"), "{line}");
}

/// Kills a rollback of `v` that has put back the first block of `to`, and waits until the server knows.
fn interrupt_rollback(cluster: &Cluster, to: &str) {
    let wanted = Nbd::must_open(&cluster.socket(1), to).read(0, BLOCK as usize).expect("a read");
    let head = File::open(cluster.data().join("pool/head").join(id_of(cluster, "v"))).expect("it has one");
    let is_back = || {
        let mut block = [0; BLOCK as usize];
        head.read_exact_at(&mut block, 0).expect("a read");
        wanted == block
    };
    assert!(!is_back(), "there is something to copy");
    let mut command = Command::new(binary());
    command.arg("--dir").arg(cluster.data()).args(["snapshot", "rollback", "--force", to]);
    let mut rollback = command.stderr(Stdio::null()).spawn().expect("the binary starts");
    let blocked =
        || json(cluster, &["volume", "show", "v"])["blocked"].as_str().unwrap_or_default().to_owned();
    wait_until("the volume is being rolled back", || blocked().contains("being rolled back"));
    wait_until("something was copied", is_back);
    rollback.kill().expect("it is ours");
    rollback.wait().expect("it was killed");
    wait_until("its end is noticed", || blocked().contains("interrupted"));
}

#[test]
fn a_guest_waits_while_its_in_place_volume_is_rolled_back_and_never_reads_half_of_it() {
    let cluster = Cluster::start_in_directory(2);
    let (first, second) = (filled(&cluster, "first", 128), filled(&cluster, "second", 128));
    let last_block = |image: &Path| std::fs::read(image).expect("ours").split_off((128 << 20) - 4096);
    cluster.csnap(&["volume", "create", "old", "--layout", "in-place", "--from", path(&first)]);
    cluster.csnap(&["snapshot", "create", "old@small"]);
    cluster.csnap(&["volume", "resize", "old", "--size", "129M"]);
    cluster.csnap(&["snapshot", "create", "old@good"]);
    let mut guest = Nbd::must_open(&cluster.socket(2), "old");
    must("nbdcopy", &[path(&second), &cluster.uri(2, "old")]);
    cluster.csnap(&["volume", "rename", "old", "v"]);

    interrupt_rollback(&cluster, "v@good");
    guest.send(READ, 128 * MIB - BLOCK, 4096, &[]);
    signal(cluster.server().pid, "KILL");
    assert!(Nbd::open(&cluster.socket(1), "v").is_err());
    let line = cluster.refused(1, &["snapshot", "rollback", "--force", "v@small"]);
    assert!(line.contains("its size would change"), "{line}");
    assert!(!guest.has_answer(), "half of it is of no use");
    let exporter = cluster.pid("n2", "export_pid");
    signal(exporter, "STOP");
    cluster.csnap(&["snapshot", "rollback", "--force", "v@good"]);
    signal(cluster.server().pid, "KILL");
    let refused = Nbd::open(&cluster.socket(1), "v").map(drop).expect_err("it is still the guest's");
    assert!(refused.message.contains("suspended for a rollback"), "{}", refused.message);
    signal(exporter, "CONT");
    assert_eq!((guest.reply().1, guest.data(4096)), (0, last_block(&first)));

    // What it wrote and did not flush is kept, too.
    assert_eq!(guest.write(0, &[7; 4096]), 0);
    let snapshots = cluster.csnap(&["snapshot", "list", "v"]);
    let kept = snapshots.split_whitespace().find(|word| word.starts_with("v@before-rollback-"));
    let told = cluster.run(&["snapshot", "rollback", "--force", kept.expect("what it held is kept")]);
    let told = String::from_utf8_lossy(&told.stderr);
    assert_eq!(guest.read(128 * MIB - BLOCK, 4096), Ok(last_block(&second)));
    let (_, undo) = told.trim().rsplit_once("csnap snapshot rollback ").expect("how it is undone");
    assert_eq!(Nbd::must_open(&cluster.socket(1), undo).read(0, 4096), Ok(vec![7; 4096]));

    // One who leaves while it waits keeps nothing.
    interrupt_rollback(&cluster, "v@good");
    guest.send(READ, 0, 4096, &[]);
    drop(guest);
    cluster.csnap(&["snapshot", "rollback", "--force", "v@good"]);
    wait_until("another node may have it", || Nbd::open(&cluster.socket(1), "v").is_ok());
    File::options().write(true).open(&first).and_then(|image| image.set_len(129 * MIB)).expect("ours");
    same(&cluster, "v", &first);
}

#[test]
fn a_volume_is_rolled_back_also_when_the_command_dies_half_way() {
    let cluster = Cluster::start_in_directory(1);
    let (first, second) = (filled(&cluster, "first", 192), filled(&cluster, "second", 192));
    cluster.csnap(&["volume", "create", "v", "--layout", "in-place", "--from", path(&first)]);
    cluster.csnap(&["snapshot", "create", "v@good"]);
    must("nbdcopy", &[path(&second), &cluster.uri(1, "v")]);

    wait_until("the volume is given back", || {
        json(&cluster, &["volume", "show", "v"])["attached"] == Value::Array(vec![])
    });

    interrupt_rollback(&cluster, "v@good");
    let refused = Nbd::open(&cluster.socket(1), "v").map(drop).expect_err("half of it is of no use");
    assert_eq!(refused.code, ERR_POLICY);
    assert!(refused.message.contains("csnap snapshot rollback v@good"), "{}", refused.message);

    cluster.csnap(&["snapshot", "rollback", "--force", "v@good"]);
    same(&cluster, "v", &first);
    same(&cluster, "v@good", &first);
    let snapshots = cluster.csnap(&["snapshot", "list", "v"]);
    let kept: Vec<&str> =
        snapshots.split_whitespace().filter(|word| word.starts_with("v@before-rollback-")).collect();
    assert_eq!(kept.len(), 1, "what it held is kept once: {snapshots}");
    same(&cluster, kept[0], &second);
    // On a terminal it shows how far it is.
    let command = format!(
        "TERM=xterm {} --dir {} snapshot rollback --force {}",
        path(&binary()),
        path(&cluster.data()),
        kept[0]
    );
    let shown = must("script", &["--quiet", "--return", "--command", &command, "/dev/null"]);
    assert!(shown.contains("MiB/192.00 MiB"), "{shown:?}");
    same(&cluster, "v", &second);
}

#[test]
fn images_and_snapshots_become_volumes() {
    let cluster = Cluster::start(1);
    let image = filled(&cluster, "image", 24);
    let at = |name: &str| cluster.scratch().join(name);
    let (packed, backed) = (at("packed.qcow2"), at("backed.qcow2"));
    must("qemu-img", &["convert", "-c", "-f", "raw", "-O", "qcow2", path(&image), path(&packed)]);
    cluster.csnap(&["volume", "create", "q", "--from", path(&packed)]);
    same(&cluster, "q", &image);
    cluster.csnap(&["volume", "create", "as-it-is", "--from", path(&packed), "--format", "raw"]);
    same(&cluster, "as-it-is", &packed);
    must("qemu-img", &["create", "-q", "-f", "qcow2", "-F", "raw", "-b", path(&image), path(&backed)]);
    let line = cluster.refused(1, &["volume", "create", "b", "--from", path(&backed)]);
    assert!(line.contains("refers to another file"), "{line}");

    cluster.csnap(&["snapshot", "create", "q@golden"]);
    let mut disk = Nbd::must_open(&cluster.socket(1), "q");
    for at in (0..24 * MIB).step_by(MIB as usize) {
        assert_eq!(disk.write(at, &[1; BLOCK as usize]), 0);
    }
    cluster.csnap(&["volume", "create", "copy", "--from", "q@golden", "--size", "32M"]);
    must("truncate", &["-s", "32M", path(&image)]);
    same(&cluster, "copy", &image);
    let line = cluster.refused(1, &["volume", "create", "none", "--from", "q@none"]);
    assert!(line.contains("does not exist"), "{line}");
    let line = cluster.refused(1, &["volume", "create", "small", "--from", "q@golden", "--size", "1M"]);
    assert!(line.contains("at least the source's size"), "{line}");
}

#[test]
fn no_command_fills_the_lost_end_of_a_truncated_volume_with_zeros() {
    let (cluster, image) = (Cluster::start_in_directory(1), tempfile::NamedTempFile::new().unwrap());
    std::fs::write(&image, vec![7; 3 * MIB as usize]).unwrap();
    let from = image.path().to_str().unwrap();
    cluster.csnap(&["volume", "create", "v", "--from", from, "--format", "raw", "--layout", "in-place"]);
    cluster.csnap(&["snapshot", "create", "v@a"]);
    let mut heads = cluster.data().join("pool/head").read_dir().unwrap().flatten();
    let head = heads.find(|head| head.metadata().unwrap().len() == 3 * MIB).unwrap().path();
    std::fs::File::options().write(true).open(&head).unwrap().set_len(MIB).unwrap();
    for size in ["3M", "4M", "2M"] {
        let line = cluster.refused(1, &["volume", "resize", "v", "--size", size, "--force"]);
        assert!(line.contains("has 1048576 bytes, not 3145728"), "{line}");
    }
    assert!(cluster.refused(1, &["snapshot", "rollback", "--force", "v@a"]).contains("has 1048576 bytes"));
    assert_eq!(json(&cluster, &["volume", "show", "v"])["blocked"], Value::Null);
    let file = std::fs::File::options().write(true).open(head).unwrap();
    assert_eq!(file.metadata().unwrap().len(), MIB);
    file.set_len(3 * MIB).unwrap();
}

#[test]
fn a_volume_grows_and_shrinks_and_its_snapshots_do_not() {
    let cluster = Cluster::start(1);
    cluster.csnap(&["volume", "create", "v", "--size", "8M"]);
    let socket = cluster.socket(1);
    let size = |export: &str| Nbd::must_open(&socket, export).size_bytes;
    let mut disk = Nbd::must_open(&socket, "v");
    assert_eq!(disk.write(8 * MIB - BLOCK, &[5; BLOCK as usize]), 0);
    let line = cluster.refused(1, &["volume", "resize", "v", "--size", "6M", "--force"]);
    assert!(line.contains("attached on node n1"), "{line}");
    drop(disk);
    wait_until("the volume is given back", || {
        json(&cluster, &["volume", "show", "v"])["attached"] == Value::Array(vec![])
    });
    cluster.csnap(&["snapshot", "create", "v@a"]);
    cluster.csnap(&["volume", "resize", "v", "--size", "16M"]);
    assert_eq!((size("v"), size("v@a")), (16 * MIB, 8 * MIB));
    assert_eq!(Nbd::must_open(&socket, "v").read(16 * MIB - 1, 1), Ok(vec![0]));
    wait_until("it is detached, and shrinks", || {
        cluster.run(&["volume", "resize", "v", "--size", "15M", "--force"]).status.success()
    });
    let line = cluster.refused(1, &["volume", "resize", "v", "--size", "4M"]);
    assert!(line.contains("the last 11M") && line.contains("--force"), "{line}");
    cluster.csnap(&["volume", "resize", "v", "--size", "4M", "--force"]);
    cluster.csnap(&["volume", "resize", "v", "--size", "12M"]);
    let read = |export: &str| Nbd::must_open(&socket, export).read(8 * MIB - BLOCK, BLOCK as usize);
    assert_eq!(read("v").expect("a read"), [0; BLOCK as usize], "what was cut off does not come back");
    assert_eq!(read("v@a").expect("a read"), [5; BLOCK as usize], "but in the snapshot");
    cluster.csnap(&["snapshot", "rollback", "--force", "v@a"]);
    assert_eq!((size("v"), read("v").expect("a read")), (8 * MIB, vec![5; BLOCK as usize]));
}

#[test]
fn snapshots_of_several_volumes_are_of_one_instant() {
    let cluster = Cluster::start(1);
    let socket = cluster.socket(1);
    for volume in ["data", "log"] {
        cluster.csnap(&["volume", "create", volume, "--size", "1M"]);
    }
    let (mut data, mut log) = (Nbd::must_open(&socket, "data"), Nbd::must_open(&socket, "log"));
    let mut number = 0u64;
    let rounds: u32 = 20;
    for round in 0..rounds {
        let (a, b) = (format!("data@{round}"), format!("log@{round}"));
        std::thread::scope(|scope| {
            let create = scope.spawn(|| cluster.csnap(&["snapshot", "create", &a, &b]));
            // The log has each number before the data has, as a database would see to.
            while !create.is_finished() {
                number += 1;
                let mut block = [0; BLOCK as usize];
                block[..8].copy_from_slice(&number.to_le_bytes());
                assert_eq!(log.write(0, &block), 0);
                assert_eq!(data.write(0, &block), 0);
            }
        });
        let held = |export: &str| {
            let block = Nbd::must_open(&socket, export).read(0, BLOCK as usize).expect("a read");
            u64::from_le_bytes(block[..8].try_into().expect("eight bytes"))
        };
        let (data, log) = (held(&a), held(&b));
        assert!(log == data || log == data + 1, "round {round}: the data has {data}, the log {log}");
    }
    println!("{rounds} times two snapshots of one instant, of {number} writes to each");
}

/// Sends to a file; its path.
pub(crate) fn sent(cluster: &Cluster, what: &str) -> std::path::PathBuf {
    let path = cluster.scratch().join(format!("{what}.csnap"));
    let mut command = Command::new(binary());
    command
        .arg("--dir")
        .arg(cluster.data())
        .args(["send", what])
        .stdout(File::create(&path).expect("a file"));
    assert!(command.status().expect("the binary starts").success(), "csnap send {what}");
    path
}

/// Receives a stream into a volume, which options may follow; what is said if it is refused.
pub(crate) fn receive(cluster: &Cluster, volume: &str, stream: &Path) -> Result<(), String> {
    let mut command = Command::new(binary());
    command
        .arg("--dir")
        .arg(cluster.data())
        .arg("receive")
        .args(volume.split(' '))
        .stdin(File::open(stream).expect("a file"));
    let output = command.output().expect("the binary starts");
    let said = String::from_utf8_lossy(&output.stderr).into_owned();
    if output.status.success() { Ok(()) } else { Err(said) }
}

#[test]
fn a_volume_is_sent_to_another_pool_and_then_what_changed() {
    let (here, there) = (Cluster::start(1), Cluster::start(1));
    let image = filled(&here, "image", 64);
    here.csnap(&["volume", "create", "v", "--chunk", "4K", "--from", path(&image), "--size", "80M"]);
    must("truncate", &["-s", "80M", path(&image)]);
    here.csnap(&["snapshot", "create", "v@a"]);
    let mut disk = Nbd::must_open(&here.socket(1), "v");
    for at in (0..64 * MIB).step_by(1 << 24) {
        assert_eq!(disk.write(at, &[9; BLOCK as usize]), 0);
    }
    here.csnap(&["snapshot", "create", "v@b"]);
    let (whole, changes) = (sent(&here, "v@a"), sent(&here, "v@a..b"));
    let bytes = |path: &Path| std::fs::metadata(path).expect("it is there").len();
    assert!(bytes(&changes) < 5 * BLOCK, "4 blocks were written: {} bytes", bytes(&changes));
    println!("80 MiB with 64 of data: {} bytes; 4 blocks of 4 KiB later: {}", bytes(&whole), bytes(&changes));

    let refused = receive(&there, "w", &changes).expect_err("it does not go on from anything");
    assert!(refused.contains("does not exist"), "{refused}");
    let cut = there.scratch().join("cut");
    let stream = std::fs::read(&whole).expect("it is there");
    std::fs::write(&cut, &stream[..stream.len() / 2]).expect("a file");
    let refused = receive(&there, "w", &cut).expect_err("half of it");
    assert!(refused.contains("truncated") && refused.contains("was not created"), "{refused}");
    receive(&there, "w", &whole).expect("received");
    same(&there, "w@a", &image);

    let mut damaged = std::fs::read(&changes).expect("it is there");
    let middle = damaged.len() / 2;
    damaged[middle] ^= 1;
    std::fs::write(&cut, damaged).expect("a file");
    let refused = receive(&there, "w", &cut).expect_err("a byte is another");
    assert!(refused.contains("damaged") && refused.contains("w is unchanged"), "{refused}");
    same(&there, "w", &image);
    receive(&there, "w", &changes).expect("received");
    let back = here.scratch().join("b");
    must("nbdcopy", &[&here.uri(1, "v@b"), path(&back)]);
    same(&there, "w@b", &back);
    same(&there, "w", &back);

    receive(&there, "w", &changes).expect("it has it already");
    assert_eq!(Nbd::must_open(&there.socket(1), "w").size_bytes, 80 * MIB, "and is not blocked");

    // Copies know each other: a third pool would go on from either. What was written here is not lost without a word.
    assert_eq!(Nbd::must_open(&there.socket(1), "w").write(0, &[1; BLOCK as usize]), 0);
    wait_until("the volume is given back", || {
        json(&there, &["volume", "show", "w"])["attached"] == Value::Array(vec![])
    });
    here.csnap(&["snapshot", "create", "v@c"]);
    let refused = receive(&there, "w", &sent(&here, "v@b..c")).expect_err("it was written");
    assert!(refused.contains("csnap snapshot rollback w@b"), "{refused}");
    there.csnap(&["snapshot", "rollback", "--force", "w@b"]);
    receive(&there, "w", &sent(&here, "v@b..c")).expect("received");
    there.csnap(&["snapshot", "rename", "w@b", "a-not"]);
    there.csnap(&["volume", "create", "x", "--size", "80M"]);
    there.csnap(&["snapshot", "create", "x@b"]);
    let refused = receive(&there, "x", &sent(&here, "v@b..c")).expect_err("another's");
    assert!(refused.contains("is not the snapshot"), "{refused}");
}

#[test]
fn changes_cost_what_changed_and_a_killed_receive_goes_on_to_the_same_hash() {
    const CHUNK: u64 = 16 << 10;
    const SIZE: u64 = 200 * MIB;
    let (here, there) = (Cluster::start_in_directory(1), Cluster::start_in_directory(1));
    let image = filled(&here, "image", (SIZE / MIB) as usize);
    here.csnap(&["volume", "create", "v", "--layout", "thin", "--chunk", "16K", "--from", path(&image)]);
    here.csnap(&["snapshot", "create", "v@a"]);
    let (layouts, whole) = (["in-place", "thin"], sent(&here, "v@a"));
    for layout in layouts {
        receive(&there, &format!("{layout} --layout {layout}"), &whole).expect("received");
    }
    let (mut disk, mut rng) = (Nbd::must_open(&here.socket(1), "v"), Rng::new(1));
    for hundred in 0..SIZE / CHUNK / 100 {
        assert_eq!(disk.write((hundred * 100 + rng.below(100)) * CHUNK, &[9; BLOCK as usize]), 0);
    }
    let layer = format!("{}.{}", id_of(&here, "v"), json(&here, &["volume", "show", "v"])["epoch"]);
    here.csnap(&["snapshot", "create", "v@b"]);
    // From then on, each scattered chunk costs up to one block of checksums.
    wait_until("the layer has checksums", || here.data().join(format!("pool/head/{layer}.sums")).exists());
    let checksum_bytes = SIZE / CHUNK / 100 * BLOCK;
    // A shell's count of bytes read includes its children's.
    let (changes, send) =
        (here.scratch().join("changes"), r#""$0" --dir "$1" send v@a..b >"$2" && grep rchar /proc/$$/io"#);
    let counted = must("bash", &["-c", send, path(&binary()), path(&here.data()), path(&changes)]);
    let read: u64 = counted.trim().trim_start_matches("rchar: ").parse().expect("a number");
    println!("1 % of the chunks changed, {:.3} % of the data was read", read as f64 * 100.0 / SIZE as f64);
    assert!((SIZE / 100..=SIZE * 105 / 10_000 + checksum_bytes).contains(&read));

    let stream = std::fs::read(&changes).expect("it is there");
    let hash = |cluster: &Cluster, of: &str| {
        let said = cluster.csnap(&["snapshot", "verify", of]);
        said.split_whitespace().find(|word| word.len() == 64).expect("a hash").to_owned()
    };
    let expected = hash(&here, "v@b");
    for volume in layouts {
        for _ in 0..5 {
            // It is refused until the one before is declared dead. More than a pipe holds, so that it is at work.
            wait_until("a receive is killed half-way", || {
                let part = &stream[..stream.len() / 4 + rng.index(stream.len() * 3 / 4)];
                receive_and_die(&there, volume, part).is_ok()
            });
        }
        wait_until("a send is killed half-way", || {
            let part = 1 + rng.index(stream.len() / 2);
            send_and_die(&here, "v@a..b", part, &there, volume).contains("truncated")
        });
        wait_until("it is received", || receive(&there, volume, &changes).is_ok());
        assert_eq!(hash(&there, &format!("{volume}@b")), expected, "{volume}");
    }
    wait_until("no killed send keeps its snapshot", || {
        here.run(&["snapshot", "delete", "v@b"]).status.success()
    });
}

/// Kills a receive once it has taken this part of a stream; an error if it does not take it.
fn receive_and_die(cluster: &Cluster, volume: &str, part: &[u8]) -> std::io::Result<()> {
    let mut command = Command::new(binary());
    command
        .args(["--dir", path(&cluster.data()), "receive", volume])
        .stdin(Stdio::piped())
        .stderr(Stdio::null());
    let mut child = command.spawn().expect("the binary starts");
    let taken = child.stdin.as_mut().expect("piped").write_all(part);
    child.kill().and_then(|()| child.wait()).expect("it is ours");
    taken
}

/// Kills a send once so many bytes of it were passed on to a receive; what that says.
fn send_and_die(here: &Cluster, what: &str, bytes: usize, there: &Cluster, volume: &str) -> String {
    let mut command = Command::new(binary());
    command.args(["--dir", path(&here.data()), "send", what]).stdout(Stdio::piped());
    let mut child = command.spawn().expect("the binary starts");
    let (mut pipe, mut stream) = (child.stdout.take().expect("piped"), vec![0; bytes]);
    pipe.read_exact(&mut stream).expect("it has more than that");
    child.kill().and_then(|()| child.wait()).expect("it is ours");
    pipe.read_to_end(&mut stream).expect("a pipe");
    let file = there.scratch().join("part");
    std::fs::write(&file, stream).expect("a file");
    receive(there, volume, &file).expect_err("its end is missing")
}

#[test]
fn a_send_keeps_to_its_rate_and_shows_how_far_it_is_as_a_receive_of_a_file_does() {
    let cluster = Cluster::start(1);
    let image = filled(&cluster, "image", 8);
    cluster.csnap(&["volume", "create", "v", "--from", path(&image)]);
    cluster.csnap(&["snapshot", "create", "v@a"]);
    let csnap = format!("TERM=xterm {} --dir {}", path(&binary()), path(&cluster.data()));
    let on_terminal =
        |line: String| must("script", &["--quiet", "--return", "--command", &line, "/dev/null"]);
    let began = Instant::now();
    let shown = on_terminal(format!("{csnap} send v@a --rate 8M | {csnap} receive w"));
    assert!(began.elapsed() >= Duration::from_secs(1) && shown.contains("MiB/8.00 MiB"), "{shown:?}");
    let shown = on_terminal(format!("{csnap} receive x <{}", path(&sent(&cluster, "v@a"))));
    assert!(shown.contains("B/8.00 MiB"), "{shown:?}");
    same(&cluster, "x@a", &image);
}

#[test]
fn a_stream_that_broke_off_is_resumed_without_what_has_arrived() {
    let cluster = Cluster::start(1);
    let (first, second) = (filled(&cluster, "first", 16), filled(&cluster, "second", 16));
    cluster.csnap(&["volume", "create", "v", "--layout", "thin", "--from", path(&first)]);
    cluster.csnap(&["snapshot", "create", "v@a"]);
    cluster.csnap(&["snapshot", "create", "v@same"]);
    must("nbdcopy", &[path(&second), &cluster.uri(1, "v")]);
    cluster.csnap(&["snapshot", "create", "v@b"]);
    let file = cluster.scratch().join("stream");
    for layout in ["in-place", "thin"] {
        // Never more than 9 MiB get through.
        let give = |what: &str, resume: &str| {
            let mut stream = cluster.run(&["send", what, "--resume", resume]).stdout;
            stream.truncate(9 << 20);
            std::fs::write(&file, stream).expect("a file");
            receive(&cluster, &format!("{layout} --resumable --layout {layout}"), &file)
        };
        let break_off = |what| {
            for (resume, why) in [("0", "truncated"), ("16M", "was never received")] {
                let said = give(what, resume).expect_err("half of it is missing");
                assert!(said.contains(why) && said.contains("--resume 8388608"), "{said}");
            }
        };
        break_off("v@a");
        give("v@a", "8M").expect("the rest");
        break_off("v@a..b");
        give("v@a..same", "0").expect("another stream, which brings nothing");
        break_off("v@same..b");
        give("v@same..b", "8M").expect("the rest");
        for (snapshot, image) in [("a", &first), ("same", &first), ("b", &second)] {
            same(&cluster, &format!("{layout}@{snapshot}"), image);
        }
        let shown = json(&cluster, &["volume", "show", layout]);
        assert!(shown["layout"] == layout && shown["snapshots"] == 3, "{shown}");
    }
}
