//! Without TLS, clients check which user listens on a loopback port.

use std::io::{BufRead, BufReader, Lines};
use std::path::Path;
use std::process::{Child, ChildStdout, Command, Stdio};

use rustix::process::{Pid, Signal, kill_process};

use super::user::{NOBODY, User, assert_refused};
use csnap_processes::cluster::{Cluster, binary, wait_until};
use csnap_processes::programs::{outcome, path};

const UNTRUSTED: &str = "the port belongs to the untrusted user nobody";

/// Prints its port, and then the number of bytes that each connection sends first.
const IMPOSTOR: &str = "
import socket
listener = socket.create_server(('127.0.0.1', 0))
print(listener.getsockname()[1], flush=True)
while True:
    with listener.accept()[0] as connection:
        print(len(connection.recv(4096)), flush=True)
";

/// A process that ends with the test.
struct Running(Child);

impl Running {
    fn start(command: &mut Command) -> Self {
        Self(command.stdin(Stdio::null()).spawn().expect("it starts"))
    }
}

impl Drop for Running {
    fn drop(&mut self) {
        let _ = kill_process(Pid::from_child(&self.0), Signal::TERM);
        let _ = self.0.wait();
    }
}

/// A listener of the user `nobody`.
struct Impostor {
    address: String,
    output: Lines<BufReader<ChildStdout>>,
    _process: Running,
}

impl Impostor {
    fn start(scratch: &Cluster) -> Self {
        let mut python = User::beside(scratch, NOBODY, NOBODY).command("/usr/bin/python3", &["-c", IMPOSTOR]);
        let mut process = Running::start(python.stdout(Stdio::piped()));
        let mut output = BufReader::new(process.0.stdout.take().expect("it is piped")).lines();
        let port = output.next().expect("it listens").expect("text");
        Self { address: format!("127.0.0.1:{port}"), output, _process: process }
    }

    #[track_caller]
    fn assert_next_connection_is_silent(&mut self) {
        assert_eq!(self.output.next().expect("it runs").expect("text"), "0", "bytes sent to the impostor");
    }
}

/// Only its directory is used.
fn scratch() -> Cluster {
    Cluster::new(1, Vec::new())
}

/// Root's command with the words of `line`.
fn csnap(dir: &Path, line: &str) -> Command {
    let mut command = Command::new(binary());
    command.arg("--dir").arg(dir).args(line.split(' '));
    command
}

#[test]
fn commands_send_nothing_to_another_users_port() {
    for line in
        ["store show --pool replicated://@", "check --pool replicated://@", "kv --lockd @ put key secret"]
    {
        let scratch = scratch();
        let mut impostor = Impostor::start(&scratch);
        let result = outcome(&mut csnap(&scratch.data(), &line.replace('@', &impostor.address)));
        impostor.assert_next_connection_is_silent();
        assert_refused(result, UNTRUSTED);
    }
}

#[test]
fn a_store_sends_nothing_to_another_users_port() {
    let scratch = scratch();
    let mut impostor = Impostor::start(&scratch);
    let [config, log, dir] = ["store.toml", "log", "replica"].map(|name| scratch.scratch().join(name));
    let own = csnap_transport::free_port([127, 0, 0, 1].into()).unwrap().local_addr().unwrap();
    let (dir, peer) = (path(&dir), &impostor.address);
    let text = format!("node = 'n2'\ndir = '{dir}'\n[replicas]\nn1 = '{peer}'\nn2 = '{own}'\n");
    std::fs::write(&config, text).unwrap();
    let mut store = csnap(&scratch.data(), &format!("store --config {}", path(&config)));
    let _store = Running::start(store.stderr(std::fs::File::create(&log).unwrap()));
    impostor.assert_next_connection_is_silent();
    wait_until("the store logs the refusal", || std::fs::read_to_string(&log).unwrap().contains(UNTRUSTED));
}

#[test]
fn another_users_cluster_is_trusted_by_its_directory_its_group_or_by_name() {
    let scratch = scratch();
    let owner = User::beside(&scratch, NOBODY, NOBODY);
    let (theirs, elsewhere) = (owner.home.join("data"), scratch.data());
    let up = ["--dir", path(&theirs), "up", "--replicated", "--nbd", "none"];
    let _up = Running::start(owner.command(path(&owner.home.join("csnap")), &up).stdout(Stdio::null()));
    wait_until("root reaches the cluster", || outcome(&mut csnap(&theirs, "volume show demo")).is_ok());
    outcome(&mut csnap(&theirs, "store scrub")).unwrap();

    let lockd = std::fs::read_to_string(theirs.join("lockd1/data/address")).unwrap();
    let put = format!("kv --lockd {} put key 1", lockd.trim());
    outcome(&mut csnap(&theirs, &put)).unwrap();
    assert_refused(outcome(&mut csnap(&elsewhere, &put)), UNTRUSTED);
    for users in ["nobody", "daemon, 65534"] {
        outcome(csnap(&elsewhere, &put).env("CSNAP_TRUSTED_USERS", users)).unwrap();
    }

    let [member, stranger] = [NOBODY, 1].map(|gid| User::beside(&scratch, 1, gid));
    // The command trusts the port, but lockd admits no other user.
    assert_refused(member.csnap(&put), "may not");
    assert_refused(stranger.csnap(&put), UNTRUSTED);
    assert_refused(stranger.csnap(&format!("--dir {} {put}", path(&theirs))), "may not");
}
