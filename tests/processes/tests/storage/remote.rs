//! The machines of `tests/storage/ocfs2`, on which the nodes run if `CSNAP_MACHINES` names the directory with their forwarded sockets.

use std::io::{Read, Write};
use std::net::Shutdown;
use std::os::unix::fs::symlink;
use std::os::unix::net::UnixStream;
use std::os::unix::process::ExitStatusExt;
use std::path::{Path, PathBuf};
use std::process::{ExitStatus, Output};

use csnap_processes::cluster::signal;

pub(crate) struct Remote {
    dir: PathBuf,
    node: usize,
}

impl Remote {
    pub(crate) fn of(node: usize) -> Option<Self> {
        Some(Self { dir: std::env::var_os("CSNAP_MACHINES")?.into(), node })
    }

    fn file(&self, extension: &str) -> PathBuf {
        self.dir.join(format!("{}.{extension}", self.node))
    }

    /// The answer has the exit status, the output and the errors, with a NUL between them.
    pub(crate) fn sh(&self, script: &str) -> Output {
        let (mut shell, mut answer) =
            (UnixStream::connect(self.file("sh")).expect("it is forwarded"), Vec::new());
        shell.write_all(script.as_bytes()).and_then(|()| shell.shutdown(Shutdown::Write)).expect("it reads");
        shell.read_to_end(&mut answer).expect("it answers");
        let mut parts = answer.splitn(3, |byte| *byte == 0).map(Vec::from);
        let [status, stdout, stderr] = [(); 3].map(|()| parts.next().expect("the machine runs"));
        let status: i32 = String::from_utf8_lossy(&status).parse().expect("a number");
        Output { status: ExitStatus::from_raw(status << 8), stdout, stderr }
    }

    /// Starts an agent whose directory is `home`. Its NBD socket, and that of lockd above it, then have the same paths on both machines.
    pub(crate) fn start_agent(&self, home: &Path, config: &str) {
        let _ = std::fs::remove_file(self.dir.join("lockd.sock"));
        symlink(home.with_file_name("lockd.sock"), self.dir.join("lockd.sock")).expect("a link");
        symlink(self.file("nbd"), home.join("nbd.sock")).expect("a link");
        let (home, node) = (home.display(), self.node);
        let started = self.sh(&format!(
            "mkdir -p {home} && cd {home} && ln -sfn {home} /tmp/node && ln -sf /tmp/lockd.sock .. && cat >config.toml <<END &&\n\
             server_listen = '10.0.0.{node}:7001'\n{config}\nEND\n\
             (setsid csnap agent --config {home}/config.toml </dev/null >/dev/null 2>log &)"
        ));
        assert!(started.status.success(), "{started:?}");
    }

    pub(crate) fn is_on(&self) -> bool {
        self.file("pid").exists()
    }

    pub(crate) fn power_off(&self) {
        let pid = std::fs::read_to_string(self.file("pid")).expect("it is on");
        std::fs::remove_file(self.file("pid")).expect("it is there");
        signal(pid.parse().expect("a number"), "KILL");
    }
}
