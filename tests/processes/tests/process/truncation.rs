//! Data that a truncated layer or a damaged redo file has lost is an error, and never zeros or older data.

use std::fs::{self, File};
use std::path::{Path, PathBuf};

use super::integrity::id_of;
use csnap_processes::cluster::{Cluster, signal, wait_until};
use csnap_processes::nbd::{Nbd, TRIM};
use csnap_processes::programs::{must, path, run};

const MIB: u64 = 1 << 20;
const EIO: u32 = 5;

/// Creates a thin volume of 8 MiB with a snapshot, and returns the path of its active layer.
fn create(cluster: &Cluster, name: &str) -> PathBuf {
    cluster.csnap(&["volume", "create", name, "--size", "8M", "--layout", "thin", "--chunk", "16K"]);
    cluster.csnap(&["snapshot", "create", &format!("{name}@a")]);
    cluster.data().join(format!("pool/head/{}.2", id_of(cluster, name)))
}

fn truncate(file: &Path, bytes: u64) {
    File::options().write(true).open(file).and_then(|file| file.set_len(bytes)).expect("the file exists");
}

#[test]
fn the_lost_end_of_a_file_fails_for_every_reader_until_the_file_is_restored() {
    let mut cluster = Cluster::start_in_directory(1);
    let names = ["cut", "emptied", "removed", "plain"];
    let mut files: Vec<_> = names[..3].iter().map(|name| create(&cluster, name)).collect();
    cluster.csnap(&["volume", "create", "plain", "--size", "8M", "--layout", "thin"]);
    files.push(files[0].with_file_name(id_of(&cluster, "plain")));
    for name in names {
        must("qemu-io", &["-f", "raw", "-c", "write -P 7 0 4M", &cluster.uri(1, name)]);
    }
    cluster.down();
    let whole = fs::read(&files[0]).unwrap();
    files.iter().zip([MIB, 0, 0, 2 * MIB + 512]).for_each(|(file, bytes)| truncate(file, bytes));
    fs::remove_file(&files[2]).unwrap();
    let check = cluster.run(&["check", "--pool", path(&cluster.data().join("pool"))]).stdout;
    let check = String::from_utf8_lossy(&check);
    assert_eq!(check.lines().filter(|line| line.starts_with("damage: ")).count(), 4, "{check}");

    cluster.up();
    for name in names {
        let (snapshot, clone) = (format!("{name}@b"), format!("{name}-clone"));
        let open = |export: &str| Nbd::must_open(&cluster.socket(1), export);
        assert_eq!(open(name).write(8 * MIB - 4096, &[1; 4096]), EIO, "{name} was extended");
        assert_eq!(open(name).read(2 * MIB, 4096), Err(EIO), "{name}");
        cluster.csnap(&["snapshot", "create", &snapshot]);
        cluster.csnap(&["clone", &snapshot, &clone]);
        for export in [name, &snapshot, &clone] {
            assert_eq!(open(export).read(2 * MIB, 4096), Err(EIO), "{export}");
            assert!(
                !run("nbdcopy", &[&cluster.uri(1, export), "null:"]).status.success(),
                "{export} has a hole"
            );
        }
        assert_eq!(open(name).write(3 * MIB, &[1; 512]), EIO, "{name} has copied zeros up");
        assert!(!cluster.run(&["scrub", name]).status.success(), "{name}");
    }
    assert_eq!(Nbd::must_open(&cluster.socket(1), "cut").read(0, 4096), Ok(vec![7; 4096]));
    files.iter().for_each(|file| fs::write(file, &whole).unwrap());
    for name in names {
        assert_eq!(Nbd::must_open(&cluster.socket(1), name).read(2 * MIB, 4096), Ok(vec![7; 4096]), "{name}");
    }
}

#[test]
fn a_layer_that_is_older_than_a_growth_is_not_taken_for_truncated() {
    let cluster = Cluster::start_in_directory(1);
    let (layer, mut before) = (create(&cluster, "vm"), Nbd::must_open(&cluster.socket(1), "vm"));
    assert_eq!(before.write(0, &[7; 4096]), 0);
    cluster.csnap(&["volume", "resize", "vm", "--size", "16M"]);
    let mut disk = Nbd::must_open(&cluster.socket(1), "vm");
    disk.send(TRIM, 12 * MIB, 1 << 20, &[]);
    assert_eq!([disk.reply().1, disk.write(9 * MIB, &[7; 4096]), disk.flush()], [0; 3]);
    assert_eq!(disk.read(12 * MIB, 4096), Ok(vec![0; 4096]));
    truncate(&layer, 8 * MIB);
    assert_eq!(disk.read(9 * MIB, 4096), Err(EIO));
    // The canary: without its record, as in a pool of an earlier release, the layer passes for intact.
    fs::remove_dir_all(cluster.data().join("pool/length")).unwrap();
    assert_eq!(disk.read(9 * MIB, 4096), Ok(vec![0; 4096]));
}

#[test]
fn a_damaged_redo_file_counts_as_lost_writes() {
    let cluster = Cluster::start_in_directory(1);
    let _guests = ["intact", "older", "damaged"].map(|name| {
        create(&cluster, name);
        let mut disk = Nbd::must_open(&cluster.socket(1), &format!("{name}+reconnect"));
        assert_eq!([0, 1, 2].map(|mib| disk.write(mib * MIB, &[7; 4096])), [0; 3]);
        disk
    });
    let redo = |name| {
        let pattern = format!("*.redo/*-{}", id_of(&cluster, name));
        PathBuf::from(must("find", &[path(&cluster.data().join("n1")), "-path", &pattern]).trim())
    };
    truncate(&redo("damaged"), 9);
    let _ = fs::remove_file(redo("older").with_extension("sum"));
    let (exporter, recovered) = (cluster.pid("n1", "export_pid"), redo("damaged"));
    signal(exporter, "KILL");
    wait_until("the agent has recovered the writes", || !recovered.exists());
    let open = |name| Nbd::try_open(&cluster.socket(1), &format!("{name}+reconnect"));
    wait_until("the next exporter serves", || matches!(open("intact"), Ok(Ok(_))));
    for name in ["intact", "older"] {
        assert_eq!(open(name).unwrap().unwrap().read(MIB, 4096), Ok(vec![7; 4096]), "{name}");
    }
    assert!(open("damaged").unwrap().is_err(), "the guest goes on without its writes");
}
