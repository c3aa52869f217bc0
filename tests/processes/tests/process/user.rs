//! Runs programs as another user of the host.

use std::os::unix::fs::{PermissionsExt, chown};
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::Command;

use csnap_processes::cluster::{Cluster, binary};
use csnap_processes::programs::{outcome, path};

pub(crate) const NOBODY: u32 = 65534;

/// Another user, with a directory and a copy of the binary of their own.
pub(crate) struct User {
    uid: u32,
    gid: u32,
    pub(crate) home: PathBuf,
}

impl User {
    pub(crate) fn beside(cluster: &Cluster, uid: u32, gid: u32) -> Self {
        let home = cluster.scratch().join(format!("home-{uid}-{gid}"));
        set_mode(cluster.scratch(), 0o755);
        std::fs::create_dir(&home).expect("a file of this test");
        chown(&home, Some(uid), Some(gid)).expect("root");
        std::fs::copy(binary(), home.join("csnap")).expect("a file of this test");
        Self { uid, gid, home }
    }

    pub(crate) fn command(&self, program: &str, arguments: &[&str]) -> Command {
        let mut command = Command::new(program);
        command.uid(self.uid).gid(self.gid).current_dir(&self.home).args(arguments);
        command
    }

    pub(crate) fn run(&self, program: &str, arguments: &[&str]) -> Result<String, String> {
        outcome(&mut self.command(program, arguments))
    }

    /// Runs the words of `line`.
    pub(crate) fn csnap(&self, line: &str) -> Result<String, String> {
        self.run(path(&self.home.join("csnap")), &line.split(' ').collect::<Vec<_>>())
    }
}

pub(crate) fn set_mode(path: &Path, mode: u32) {
    std::fs::set_permissions(path, PermissionsExt::from_mode(mode)).expect("a file of this test");
}

#[track_caller]
pub(crate) fn assert_refused(result: Result<String, String>, why: &str) {
    let error = result.expect_err("it must be refused");
    assert!(error.contains(why), "{error}");
}

/// Writes a file that only its owner can read.
pub(crate) fn write_secret(path: &Path, text: &str) {
    std::fs::write(path, text).expect("a file of this test");
    set_mode(path, 0o600);
}
