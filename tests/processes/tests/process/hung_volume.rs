//! A volume whose storage hangs, beside others on the same threads. The storage is a frozen file system. Needs root.

use std::path::{Path, PathBuf};
use std::process::Command;

use csnap_processes::cluster::{Cluster, wait_until};
use csnap_processes::disk::Disk;
use csnap_processes::nbd::{Nbd, WRITE};

const BLOCK: u32 = 4096;

/// More than one volume may have in flight.
const WRITES: u64 = 100;

fn run(program: &str, arguments: &[&str], path: &Path) -> String {
    let output = Command::new(program).args(arguments).arg(path).output().expect("it starts");
    assert!(output.status.success(), "{program}: {}", String::from_utf8_lossy(&output.stderr));
    String::from_utf8_lossy(&output.stdout).trim().to_owned()
}

struct LoopDevice(PathBuf);

impl Drop for LoopDevice {
    fn drop(&mut self) {
        let _ = Command::new("losetup").arg("--detach").arg(&self.0).status();
    }
}

fn others_go_on(io: &str, is_device: bool) {
    let mut cluster = Cluster::new(1, Vec::new());
    cluster.csnap(&["pool", "create", "--shared", cluster.data().join("pool").to_str().expect("it is text")]);
    cluster.up();
    cluster.down();
    cluster.configure(&[("io = \"auto\"", &format!("io = \"{io}\""))]);
    cluster.up();
    let mount = cluster.scratch().join("other");
    let disk = Disk::mount(&cluster.scratch().join("image"), 32 << 20, &mount);
    let file = mount.join("origin");
    std::fs::write(&file, vec![0; 4 << 20]).expect("it fits");
    let device = is_device.then(|| LoopDevice(run("losetup", &["--find", "--show"], &file).into()));
    let origin = device.as_ref().map_or(&file, |device| &device.0);
    cluster.csnap(&["volume", "create", "hung", "--origin", origin.to_str().expect("it is text")]);
    let mut hung = Nbd::must_open(&cluster.socket(1), "hung");

    let frozen = disk.freeze();
    for at in 0..WRITES {
        hung.send(WRITE, at * u64::from(BLOCK), BLOCK, &[1; BLOCK as usize]);
    }
    // So many that one of them shares its thread.
    let mut others = Vec::new();
    for number in 0..std::thread::available_parallelism().map_or(1, usize::from) {
        let name = format!("other{number}");
        cluster.csnap(&["volume", "create", &name, "--size", "4M"]);
        let mut other = Nbd::must_open(&cluster.socket(1), &name);
        assert_eq!((other.write(0, &[2; BLOCK as usize]), other.flush()), (0, 0));
        assert_eq!(other.read(0, BLOCK as usize), Ok(vec![2; BLOCK as usize]));
        others.push(other);
    }
    assert!(!hung.has_answer(), "the volume does not hang");

    drop(frozen);
    assert!((0..WRITES).all(|_| hung.reply().1 == 0));
    drop((hung, others));
    wait_until("it is detached", || cluster.run(&["volume", "delete", "hung", "--now"]).status.success());
    cluster.down();
}

#[test]
fn a_device_that_hangs_on_the_ring_delays_no_other_volume() {
    others_go_on("auto", true);
}

#[test]
fn a_file_that_hangs_delays_no_other_volume_on_the_ring_or_on_threads() {
    others_go_on("auto", false);
    others_go_on("threads", false);
}
