//! File systems on volumes, as a kernel mounts them: nbdfuse makes a file of the export, and a loop device is behind it.

use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};

use super::steps::check_pool;
use csnap_processes::cluster::{Cluster, wait_until};
use csnap_processes::programs::{must, path};

/// A mounted file system, or a device without one; everything is undone in turn, as far as it was done.
struct Mounted {
    fuse: Child,
    file: Option<PathBuf>,
    device: Option<String>,
    at: Option<PathBuf>,
}

impl Mounted {
    /// Attaches the export as a block device.
    fn attach(cluster: &Cluster, export: &str) -> Self {
        let file = cluster.scratch().join("disk");
        std::fs::write(&file, "").expect("a file to mount on");
        let fuse = Command::new("nbdfuse")
            .args(["--connections", "4", path(&file), &cluster.uri(1, export)])
            .stdin(Stdio::null())
            .spawn()
            .expect("nbdfuse is installed by ./test");
        let mut disk = Self { fuse, file: Some(file.clone()), device: None, at: None };
        wait_until("the export is a file", || file.metadata().is_ok_and(|file| file.len() > 0));
        disk.device = Some(must("losetup", &["--find", "--show", path(&file)]).trim().to_owned());
        disk
    }

    fn device(&self) -> &str {
        self.device.as_ref().expect("it is attached")
    }

    fn mount(&mut self, at: &Path) {
        std::fs::create_dir_all(at).expect("a directory");
        must("mount", &[self.device(), path(at)]);
        self.at = Some(at.to_owned());
    }

    fn detach(mut self) {
        // Others may look at a device for a moment, as udev does.
        wait_until("everything is undone", || self.undo());
        assert!(self.fuse.wait().expect("our child").success(), "nbdfuse saw an error");
    }

    /// Whether all of it worked.
    fn undo(&mut self) -> bool {
        let run = |program: &str, arguments: &[&str]| {
            Command::new(program)
                .args(arguments)
                .stderr(Stdio::null())
                .status()
                .is_ok_and(|status| status.success())
        };
        self.at.take_if(|at| run("umount", &[path(at)]));
        if self.at.is_none() {
            self.device.take_if(|device| run("losetup", &["--detach", device]));
        }
        if self.device.is_none() {
            self.file.take_if(|file| run("fusermount3", &["-u", path(file)]));
        }
        self.file.is_none()
    }
}

impl Drop for Mounted {
    fn drop(&mut self) {
        if !self.undo() {
            let _ = self.fuse.kill();
        }
        let _ = self.fuse.wait();
    }
}

/// Space that volumes take, MiB.
fn used(cluster: &Cluster) -> u64 {
    let du = must("du", &["-sm", path(&cluster.data().join("pool/head"))]);
    du.split_whitespace().next().and_then(|mib| mib.parse().ok()).expect("du prints a number")
}

#[test]
fn file_systems_are_mounted_trimmed_and_there_again() {
    let cluster = Cluster::start_in_directory(1);
    for (system, layout) in [("ext4", "thin"), ("xfs", "in-place")] {
        cluster.csnap(&["volume", "create", system, "--layout", layout, "--size", "512M"]);
        let at = cluster.scratch().join(system);
        let content: Vec<u8> = (0..=250u8).cycle().take(96 << 20).collect();
        let mut disk = Mounted::attach(&cluster, system);
        must(&format!("mkfs.{system}"), &["-q", disk.device()]);
        disk.mount(&at);
        for name in ["kept", "deleted"] {
            std::fs::write(at.join(name), &content).expect("there is room");
        }
        must("sync", &["--file-system", path(&at)]);
        let full = used(&cluster);
        std::fs::remove_file(at.join("deleted")).expect("it is there");
        must("sync", &["--file-system", path(&at)]);
        // A file system gives blocks back some time after the transaction that freed them.
        wait_until("what was deleted takes no space", || {
            must("fstrim", &[path(&at)]);
            used(&cluster) + 90 < full
        });
        cluster.csnap(&["snapshot", "create", &format!("{system}@a")]);
        std::fs::write(at.join("kept"), "changed").expect("there is room");
        disk.detach();

        // The volume as it is; and the snapshot, which was made under the mounted file system and needs its log: a thin volume's has a
        // view for that, an in-place volume is rolled back.
        let again = if layout == "thin" { format!("{system}@a+rw") } else { system.to_owned() };
        for (export, kept) in [(system.to_owned(), &b"changed"[..]), (again, &content)] {
            if layout == "in-place" && kept.len() > 7 {
                wait_until("the volume is rolled back", || {
                    cluster.run(&["snapshot", "rollback", "--force", &format!("{system}@a")]).status.success()
                });
            }
            let mut disk = Mounted::attach(&cluster, &export);
            disk.mount(&at);
            assert!(std::fs::read(at.join("kept")).expect("it is there") == kept, "{export}");
            disk.detach();
        }
    }
    check_pool(cluster);
}
