//! Launches clusters: a `csnap up` in a temporary directory, or single daemons.
//!
//! A cluster has thin volumes on a replicated pool, unless its test asks for [a directory](Cluster::in_directory) or for
//! [in-place volumes](Cluster::in_place). `CSNAP_POOL` and `CSNAP_LAYOUT` change these defaults for a whole run.

use std::fs::TryLockError;
use std::io::Read as _;
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Output, Stdio};
use std::time::{Duration, Instant};

use rustix::process::{Pid, Signal, kill_process};
use serde_json::Value;

use super::disk::Disk;

/// Long enough for a debug build on a busy machine; nothing that works takes a tenth of it.
const PATIENCE: Duration = Duration::from_secs(60);

/// Becomes its arguments, refused `io_uring_setup` (425) by a seccomp filter that answers ENOSYS.
const WITHOUT_URING: &str = r#"
import ctypes, os, struct, sys
code = [(0x20, 0, 0, 0), (0x15, 0, 1, 425), (0x06, 0, 0, 0x00050000 | 38), (0x06, 0, 0, 0x7fff0000)]
filter = b"".join(struct.pack("HBBI", *step) for step in code)
program = struct.pack("HxxxxxxP", len(code), ctypes.cast(filter, ctypes.c_void_p).value)
libc = ctypes.CDLL(None, use_errno=True)
if libc.prctl(38, 1, 0, 0, 0) or libc.prctl(22, 2, program, 0, 0):
    sys.exit("no seccomp filter: " + os.strerror(ctypes.get_errno()))
os.execv(sys.argv[1], sys.argv[1:])
"#;

/// The kind of a cluster's pool.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Pool {
    /// One replica on each node, as most users run it.
    Replicated,
    /// A directory that is made as for several hosts, so that all I/O is direct.
    Shared,
    /// A directory that only one host uses.
    SingleHost,
    /// The test has given `up` a pool of its own choice, and checks that pool itself.
    Named,
}

impl Pool {
    fn of_this_run() -> Self {
        match std::env::var("CSNAP_POOL").as_deref() {
            Err(_) | Ok("replicated") => Self::Replicated,
            Ok("shared") => Self::Shared,
            Ok("single-host") => Self::SingleHost,
            Ok(other) => panic!("CSNAP_POOL is replicated, shared or single-host, and not {other}"),
        }
    }
}

fn is_this_run_thin() -> bool {
    match std::env::var("CSNAP_LAYOUT").as_deref() {
        Err(_) | Ok("thin") => true,
        Ok("in-place") => false,
        Ok(other) => panic!("CSNAP_LAYOUT is thin or in-place, and not {other}"),
    }
}

/// The binary under test.
pub fn binary() -> PathBuf {
    if let Some(path) = std::env::var_os("CSNAP_BIN") {
        return path.into();
    }
    let mut path = std::env::current_exe().expect("this test is a file");
    path.pop(); // deps
    path.pop(); // the profile
    let path = path.join("csnap");
    assert!(path.exists(), "{} is not there: run ./test, or cargo build -p csnap-cli", path.display());
    path
}

/// Kills what it holds when a test ends, however it ends.
pub struct Cluster {
    dir: tempfile::TempDir,
    nodes: u32,
    /// What `up` is run by, with the binary as its argument: none but in special cases.
    wrapper: Vec<String>,
    /// Where node 1's exporter listens.
    nbd: String,
    /// The file system that the data directory is, if it has one of its own.
    disk: Option<Disk>,
    up: Option<Child>,
    pool: Pool,
    /// The layout of `demo`, and of the volumes that a test creates without naming one.
    is_thin: bool,
    has_started: bool,
    /// `up` has ended at our request, and no daemon has run since.
    is_shut_down: bool,
}

impl Cluster {
    /// Starts `nodes` nodes and waits until the volume `demo` can be had.
    pub fn start(nodes: u32) -> Self {
        Self::start_by(nodes, Vec::new())
    }

    /// As [`Cluster::start`], for a test that is about pools on a file system, or that looks at a pool's files.
    pub fn start_in_directory(nodes: u32) -> Self {
        Self::new(nodes, Vec::new()).in_directory().started()
    }

    /// As [`Cluster::start`], with processes that may open so many files: soft and hard limit.
    pub fn start_with_descriptors(nodes: u32, soft: u32, hard: u32) -> Self {
        Self::start_limited(nodes, &format!("ulimit -Sn {soft} && ulimit -Hn {hard}"))
    }

    /// As [`Cluster::start`], with processes to which no file may be larger, as if the file system took none.
    pub fn start_with_file_size(nodes: u32, bytes: u64) -> Self {
        // sh counts in blocks of 512 bytes.
        Self::new(nodes, after_shell(&format!("trap '' XFSZ && ulimit -f {}", bytes / 512)))
            .in_directory()
            .started()
    }

    /// As [`Cluster::start`], with processes that map one arena of the allocator and not 64 MiB more for each thread, so that
    /// what they map is what they use.
    pub fn start_with_one_arena(nodes: u32) -> Self {
        Self::new(nodes, after_shell("export MALLOC_ARENA_MAX=1")).in_directory().started()
    }

    /// As [`Cluster::start`], after a line of shell.
    pub fn start_limited(nodes: u32, limits: &str) -> Self {
        Self::start_by(nodes, after_shell(limits))
    }

    /// As [`Cluster::start`], with processes that the kernel refuses io_uring: all that they do to files is seen by strace.
    pub fn start_without_uring(nodes: u32) -> Self {
        Self::new(nodes, ["/usr/bin/python3", "-c", WITHOUT_URING].map(str::to_owned).to_vec())
            .in_directory()
            .started()
    }

    /// As [`Cluster::start`], with one node, in a network namespace. Its pool is a directory, which commands outside can reach.
    pub fn start_inside(namespace: &str) -> Self {
        Self::new(1, ["ip", "netns", "exec", namespace].map(str::to_owned).to_vec()).in_directory().started()
    }

    /// As [`Cluster::start`], on a file system of its own of so many bytes.
    pub fn start_on_disk(nodes: u32, bytes: u64) -> Self {
        let mut cluster = Self::new(nodes, Vec::new()).in_directory();
        cluster.disk = Some(Disk::mount(&cluster.scratch().join("image"), bytes, &cluster.data()));
        cluster.up();
        cluster
    }

    fn start_by(nodes: u32, wrapper: Vec<String>) -> Self {
        Self::new(nodes, wrapper).started()
    }

    pub fn started(mut self) -> Self {
        self.up();
        self
    }

    /// A cluster that has not started yet.
    pub fn new(nodes: u32, wrapper: Vec<String>) -> Self {
        let dir = tempfile::Builder::new().prefix("csnap-").tempdir().expect("a temporary directory");
        Self {
            dir,
            nodes,
            wrapper,
            nbd: "127.0.0.1:0".to_owned(),
            disk: None,
            up: None,
            pool: Pool::of_this_run(),
            is_thin: is_this_run_thin(),
            has_started: false,
            is_shut_down: false,
        }
    }

    /// Gives a cluster that has not started yet a pool in the directory `pool`.
    pub fn in_directory(mut self) -> Self {
        assert!(!self.has_started, "it has its pool");
        if self.pool == Pool::Replicated {
            self.pool = Pool::SingleHost;
        }
        self
    }

    /// Whether the volume `demo` is thin.
    pub fn is_thin(&self) -> bool {
        self.is_thin
    }

    /// The file system of [`Cluster::start_on_disk`].
    pub fn disk(&self) -> &Disk {
        self.disk.as_ref().expect("it has one of its own")
    }

    /// As [`Cluster::start`], with something changed in every node's configuration: from, to.
    pub fn start_configured(nodes: u32, changes: &[(&str, &str)]) -> Self {
        Self::start(nodes).reconfigured(changes)
    }

    /// Restarts the cluster with something changed in every node's configuration: from, to.
    pub fn reconfigured(mut self, changes: &[(&str, &str)]) -> Self {
        self.down();
        self.configure(changes);
        self.started()
    }

    /// As [`Cluster::start_configured`], with I/O that strace can see.
    pub fn start_traceable(nodes: u32, changes: &[(&str, &str)]) -> Self {
        Self::start_in_directory(nodes)
            .reconfigured(&[changes, &[("io = \"auto\"", "io = \"threads\"")]].concat())
    }

    /// Changes every node's configuration, for the next `up`.
    pub fn configure(&self, changes: &[(&str, &str)]) {
        assert!(self.up.is_none(), "it runs");
        for node in 1..=self.nodes {
            let path = self.data().join(format!("n{node}")).join("agent.toml");
            let text = std::fs::read_to_string(&path).expect("a configuration");
            let text = changes.iter().fold(text, |text, (from, to)| changed(&text, from, to));
            std::fs::write(&path, text).expect("a configuration");
        }
    }

    /// Where node 1's exporter listens after the next `up`.
    pub fn set_nbd(&mut self, address: &str) {
        address.clone_into(&mut self.nbd);
    }

    /// How many nodes the next `up` has.
    pub fn set_nodes(&mut self, nodes: u32) {
        self.nodes = nodes;
    }

    /// Starts `csnap up` on the directory, again or for the first time.
    pub fn up(&mut self) {
        self.up_with(&[]);
    }

    /// The same with more options.
    pub fn up_with(&mut self, options: &[&str]) {
        assert!(self.up.is_none(), "it runs already");
        let pool = self.data().join("pool");
        let is_first = !std::mem::replace(&mut self.has_started, true);
        let is_new = is_first && !pool.exists();
        self.is_shut_down = false;
        let is_unpacked = is_first && (pool.exists() || self.data().join("up.toml").exists());
        if is_unpacked || options.contains(&"--pool") || options.contains(&"--replicated") {
            self.pool = Pool::Named;
        }
        if self.pool == Pool::Shared && is_new {
            self.csnap(&[
                "pool",
                "create",
                "--shared",
                pool.to_str().expect("temporary directories are text"),
            ]);
        }
        let log = std::fs::File::create(self.dir.path().join("up.log")).expect("a log");
        let mut words = self.wrapper.iter().map(Into::into).chain([binary().into_os_string()]);
        let mut command = Command::new(words.next().expect("the binary at least"));
        command.args(words);
        let up = command
            .arg("--dir")
            .arg(self.data())
            .args(["up", "--nodes", &self.nodes.to_string(), "--nbd", &self.nbd])
            .args((self.pool == Pool::Replicated).then_some("--replicated"))
            .args(options)
            .stdin(Stdio::null())
            .stdout(log.try_clone().expect("a second handle"))
            .stderr(log)
            .spawn()
            .expect("the binary starts");
        self.up = Some(up);
        wait_until("the cluster serves", || self.serves());
        if is_new && self.has_in_place_volumes() {
            self.make_demo_in_place();
        }
    }

    fn has_in_place_volumes(&self) -> bool {
        !self.is_thin && (self.pool == Pool::Replicated || self.data().join("pool/pool.toml").exists())
    }

    fn make_demo_in_place(&self) {
        self.csnap(&["volume", "delete", "demo", "--now"]);
        self.csnap(&["volume", "create", "demo", "--layout", "in-place", "--size", "1G"]);
    }

    pub fn serves(&self) -> bool {
        let status = self.try_status();
        let serving = status["server"]["state"] == "serving";
        let exporting = status["nodes"].as_array().is_some_and(|nodes| {
            nodes.len() == self.nodes as usize
                && nodes.iter().all(|node| node["nbd"].as_array().is_some_and(|uris| !uris.is_empty()))
        });
        let volumes = status["volumes"].as_array().is_some_and(|volumes| !volumes.is_empty());
        serving && exporting && volumes && self.all_know_each_other()
    }

    /// Whether every agent has heard of every other one from lockd.
    fn all_know_each_other(&self) -> bool {
        let names = || (1..=self.nodes).map(|node| format!("n{node}"));
        self.nodes == 1 || names().all(|witness| names().all(|node| self.is_up_for(&witness, &node)))
    }

    /// Whether a node is up as another one's agent sees it.
    pub fn is_up_for(&self, witness: &str, node: &str) -> bool {
        let directory = self.data().join(witness);
        let output =
            Command::new(binary()).arg("--dir").arg(directory).args(["node", "list", "--json"]).output();
        let nodes: Value = serde_json::from_slice(&output.expect("it starts").stdout).unwrap_or_default();
        nodes
            .as_array()
            .is_some_and(|nodes| nodes.iter().any(|one| one["id"] == node && one["state"] == "up"))
    }

    /// The data directory, `DIR` of the command line.
    pub fn data(&self) -> PathBuf {
        self.dir.path().join("data")
    }

    /// The directory that holds the pool after [`Cluster::down`]. A replica holds it only after an orderly stop.
    pub fn stopped_pool(&self) -> PathBuf {
        self.data().join(if self.pool == Pool::Replicated && self.is_shut_down {
            "store1/data"
        } else {
            "pool"
        })
    }

    pub fn is_replicated(&self) -> bool {
        self.pool == Pool::Replicated
    }

    /// Somewhere for the test's own files.
    pub fn scratch(&self) -> &Path {
        self.dir.path()
    }

    /// For a test of what only in-place volumes do: makes `demo` anew as one, and so all later volumes without a layout.
    pub fn in_place(mut self) -> Self {
        if std::mem::take(&mut self.is_thin) && self.has_started {
            self.make_demo_in_place();
        }
        self
    }

    /// The file that `demo` is written to.
    pub fn written_file(&self) -> PathBuf {
        let shown = self.csnap(&["--json", "volume", "show", "demo"]);
        let shown: Value = serde_json::from_str(&shown).expect("JSON");
        let head = shown["id"].as_str().expect("an id").to_owned();
        let heads = self.data().join("pool/head");
        match shown["epoch"].as_u64().filter(|epoch| shown["layout"] == "thin" && *epoch > 1) {
            Some(epoch) => heads.join(format!("{head}.{epoch}")),
            None => heads.join(head),
        }
    }

    /// Runs a command of the operator's.
    pub fn run(&self, arguments: &[&str]) -> Output {
        let says = |word: &str| arguments.contains(&word);
        let is_open = arguments.starts_with(&["volume", "create"]) && !says("--layout");
        let layout: &[&str] =
            if is_open && self.has_in_place_volumes() { &["--layout", "in-place"] } else { &[] };
        Command::new(binary())
            .arg("--dir")
            .arg(self.data())
            .args(arguments)
            .args(layout)
            .output()
            .expect("the binary starts")
    }

    /// Runs a command that must succeed; what it printed.
    pub fn csnap(&self, arguments: &[&str]) -> String {
        let output = self.run(arguments);
        let error = String::from_utf8_lossy(&output.stderr);
        assert!(output.status.success(), "csnap {arguments:?} failed: {error}");
        String::from_utf8(output.stdout).expect("it prints text")
    }

    /// Runs a command that must be refused with one line, and exit status `code`; the line.
    pub fn refused(&self, code: i32, arguments: &[&str]) -> String {
        let output = self.run(arguments);
        let error = String::from_utf8(output.stderr).expect("it prints text");
        assert_eq!(output.status.code(), Some(code), "csnap {arguments:?}: {error}");
        assert_eq!(error.trim_end().lines().count(), 1, "one line: {error}");
        error.trim_end().to_owned()
    }

    /// `csnap status --json`, which works without a server.
    pub fn status(&self) -> Value {
        serde_json::from_str(&self.csnap(&["status", "--json"])).expect("status is JSON")
    }

    fn try_status(&self) -> Value {
        let output = self.run(&["status", "--json"]);
        serde_json::from_slice(&output.stdout).unwrap_or(Value::Null)
    }

    /// Process id of whoever serves, its node and its term; waits until there is one.
    pub fn server(&self) -> Server {
        let mut found = None;
        wait_until("a server serves", || {
            let server = self.try_status()["server"].take();
            if server["state"] == "serving" {
                let pid = server["pid"].as_u64().and_then(|pid| u32::try_from(pid).ok());
                let node = server["node"].as_str().map(str::to_owned);
                found = pid.zip(node).zip(server["term"].as_u64()).map(|((pid, node), term)| Server {
                    pid,
                    node,
                    term,
                });
            }
            found.is_some()
        });
        found.expect("just found")
    }

    /// What `status` says of a node.
    pub fn node(&self, node: &str) -> Value {
        let status = self.status();
        let nodes = status["nodes"].as_array().expect("nodes").iter();
        nodes.clone().find(|n| n["id"] == node).cloned().unwrap_or(Value::Null)
    }

    /// A process id that `status` gives for a node; waits until it is there.
    pub fn pid(&self, node: &str, which: &str) -> u32 {
        let mut found = None;
        wait_until(&format!("{node} has its {which}"), || {
            found = self.node(node)[which].as_u64().and_then(|pid| u32::try_from(pid).ok());
            found.is_some()
        });
        found.expect("just found")
    }

    /// Where whoever serves listens.
    pub fn server_address(&self) -> String {
        let status = self.status();
        status["server"]["address"].as_str().expect("an address").trim().to_owned()
    }

    /// Where the first lockd listens.
    pub fn lockd_address(&self) -> String {
        let path = self.data().join("lockd1/data/address");
        std::fs::read_to_string(path).expect("lockd's address").lines().next().expect("a line").to_owned()
    }

    /// Process id of the only lockd.
    pub fn lockd(&self) -> u32 {
        let is_lockd = |pid: &u32| {
            let command = std::fs::read(format!("/proc/{pid}/cmdline")).unwrap_or_default();
            command.split(|&byte| byte == 0).any(|word| word == b"lockd")
        };
        let all: Vec<u32> = self.processes().into_iter().filter(is_lockd).collect();
        assert_eq!(all.len(), 1, "one lockd: {all:?}");
        all[0]
    }

    /// URI of a volume or snapshot on a node's exporter, over its unix socket.
    pub fn uri(&self, node: u32, export: &str) -> String {
        format!("nbd+unix:///{export}?socket={}", self.socket(node).display())
    }

    /// Unix socket of a node's exporter.
    pub fn socket(&self, node: u32) -> PathBuf {
        self.data().join(format!("n{node}")).join("nbd.sock")
    }

    /// TCP address of node 1's exporter.
    pub fn tcp(&self) -> String {
        let node = self.node("n1");
        let uris = node["nbd"].as_array().expect("URIs");
        let tcp = uris
            .iter()
            .filter_map(Value::as_str)
            .find_map(|uri| uri.strip_prefix("nbd://").or_else(|| uri.strip_prefix("nbds://")));
        tcp.expect("node 1 listens on TCP").trim_end_matches('/').to_owned()
    }

    /// Messages of a node's client of `volume`, by name.
    pub fn messages(&self, node: &str, volume: &str) -> std::collections::BTreeMap<String, u64> {
        let status = self.status();
        let clients = status["clients"].as_array().expect("clients");
        let client = clients.iter().find(|c| c["node"] == node && c["volume"] == volume);
        let messages = client.and_then(|c| c["messages"].as_object()).cloned().unwrap_or_default();
        messages.into_iter().filter_map(|(name, count)| Some((name, count.as_u64()?))).collect()
    }

    /// Kills `up` itself, and forgets it.
    pub fn kill_up(&mut self) {
        let mut up = self.up.take().expect("it runs");
        up.kill().expect("it is ours to kill");
        up.wait().expect("it ends");
    }

    /// Kills every process at once, as a power cut would.
    pub fn crash(&mut self) {
        self.processes().into_iter().for_each(|pid| signal(pid, "KILL"));
        self.kill_up();
        wait_until("all have died", || {
            self.processes().is_empty() && !has_locked_gate(&self.data().join("pool"))
        });
    }

    /// What `up` has printed.
    pub fn up_log(&self) -> String {
        std::fs::read_to_string(self.dir.path().join("up.log")).expect("a log")
    }

    /// Stops `up` in an orderly way.
    pub fn down(&mut self) {
        let Some(mut up) = self.up.take() else { return };
        signal(up.id(), "TERM");
        let deadline = Instant::now() + PATIENCE;
        while up.try_wait().expect("it is our child").is_none() {
            if Instant::now() > deadline {
                let _ = up.kill();
            }
            std::thread::sleep(Duration::from_millis(10));
        }
        self.is_shut_down = up.wait().is_ok_and(|status| status.success());
    }

    /// Processes whose command line names this cluster's directory.
    pub fn processes(&self) -> Vec<u32> {
        let data = self.data();
        let data = data.to_str().expect("temporary directories are text").as_bytes();
        let entries = std::fs::read_dir("/proc").expect("/proc").filter_map(Result::ok);
        let pids = entries.filter_map(|entry| entry.file_name().to_str()?.parse::<u32>().ok());
        let names_us = |pid: &u32| {
            let command = std::fs::read(format!("/proc/{pid}/cmdline")).unwrap_or_default();
            command.windows(data.len()).any(|part| part == data)
        };
        pids.filter(names_us).collect()
    }
}

impl Drop for Cluster {
    fn drop(&mut self) {
        if std::thread::panicking() {
            self.print_logs();
        }
        self.down();
        for pid in self.processes() {
            signal(pid, "KILL");
        }
        // Whatever a test has killed, the pool that it leaves is sound.
        let pool = self.stopped_pool();
        if !std::thread::panicking() && pool.join("pool.toml").exists() {
            wait_until("nothing of it runs", || self.processes().is_empty());
            assert_sound(&pool, |arguments| self.csnap(arguments));
        }
        drop(self.disk.take());
    }
}

/// A wrapper that runs its arguments after a line of shell.
pub fn after_shell(line: &str) -> Vec<String> {
    ["sh", "-c", &format!("{line} && exec \"$@\""), "sh"].map(str::to_owned).to_vec()
}

/// Starts one daemon from its configuration file. `command` runs the binary, perhaps in a namespace. The output is appended to `log`.
pub fn spawn_daemon(command: &mut Command, daemon: &str, config: &Path, log: &Path) -> Child {
    let log = std::fs::File::options().create(true).append(true).open(log).expect("a log");
    command.args([daemon, "--config"]).arg(config);
    command.stdin(Stdio::null()).stdout(log.try_clone().expect("a second handle")).stderr(log);
    command.spawn().expect("the binary starts")
}

/// `csnap check` finds no damage in a pool that nobody uses, and no leak: a create that was cut short leaves an empty head, and
/// nothing else leaves a head, a layer or sums.
pub fn assert_sound(pool: &Path, csnap: impl Fn(&[&str]) -> String) {
    // A process that was killed loses its command line before its locks.
    wait_until("no dying server has its gate", || !has_locked_gate(pool));
    let report =
        csnap(&["--json", "check", "--pool", pool.to_str().expect("temporary directories are text")]);
    let report: Value = serde_json::from_str(&report).expect("JSON");
    let leftovers = report["leftovers"].as_array().expect("a list").iter();
    for at in leftovers.filter_map(|leftover| leftover["at"].as_str()).filter(|at| at.starts_with("head/")) {
        let blocks = if pool.is_absolute() {
            std::fs::metadata(pool.join(at)).expect("it was found").blocks()
        } else {
            0
        };
        assert!(blocks == 0 && !at.contains('.'), "a leak: {at}, with {blocks} blocks");
    }
}

fn has_locked_gate(pool: &Path) -> bool {
    let terms = std::fs::read_dir(pool.join("term")).into_iter().flatten().filter_map(Result::ok);
    // For writing, or NFS 4 refuses the lock.
    let mut gates =
        terms.filter_map(|term| std::fs::File::options().write(true).open(term.path().join("gate")).ok());
    // Given back by hand: a child that another test forks meanwhile would keep it beyond the close.
    gates.any(|gate| gate.try_lock().and_then(|()| gate.unlock().map_err(TryLockError::Error)).is_err())
}

impl Cluster {
    fn print_logs(&self) {
        let mut logs = vec![self.dir.path().join("up.log")];
        let entries = std::fs::read_dir(self.data()).into_iter().flatten().filter_map(Result::ok);
        logs.extend(entries.map(|entry| entry.path().join("log")));
        for log in logs {
            let mut text = String::new();
            let read = std::fs::File::open(&log).and_then(|mut file| file.read_to_string(&mut text));
            if read.is_ok() && !text.is_empty() {
                let tail: Vec<&str> = text.lines().rev().take(40).collect();
                eprintln!("--- {}", log.display());
                tail.iter().rev().for_each(|line| eprintln!("{line}"));
            }
        }
    }
}

/// Whoever serves.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Server {
    pub pid: u32,
    pub node: String,
    pub term: u64,
}

/// Sends a signal by name; a process that is gone is fine.
pub fn signal(pid: u32, name: &str) {
    assert_ne!(pid, 0, "that is our own process group");
    let signal = match name {
        "CONT" => Signal::CONT,
        "INT" => Signal::INT,
        "KILL" => Signal::KILL,
        "STOP" => Signal::STOP,
        "TERM" => Signal::TERM,
        "USR1" => Signal::USR1,
        other => panic!("no test sends {other}"),
    };
    let pid = i32::try_from(pid).ok().and_then(Pid::from_raw).expect("the kernel gave it");
    let _ = kill_process(pid, signal);
}

/// A text with one thing changed, which must be there.
pub fn changed(text: &str, from: &str, to: &str) -> String {
    assert!(text.contains(from), "no {from} in {text}");
    text.replace(from, to)
}

/// Whether a process is stopped, by a signal or by its tracer.
pub fn is_stopped(pid: u32) -> bool {
    state(pid).is_some_and(|state| state.eq_ignore_ascii_case(&'T'))
}

/// Whether a process is there, and not a zombie.
pub fn is_alive(pid: u32) -> bool {
    state(pid).is_some_and(|state| state != 'Z')
}

/// The letter that the kernel has for what a process does.
fn state(pid: u32) -> Option<char> {
    let stat = std::fs::read_to_string(format!("/proc/{pid}/stat")).ok()?;
    stat.rsplit_once(')')?.1.trim_start().chars().next()
}

/// Waits until something is so; fails the test when it takes too long. A look often starts a process, so the looks get rarer as the wait
/// goes on.
pub fn wait_until(what: &str, mut holds: impl FnMut() -> bool) {
    let began = Instant::now();
    while !holds() {
        assert!(began.elapsed() < PATIENCE, "waited too long until {what}");
        std::thread::sleep(
            (began.elapsed() / 10).clamp(Duration::from_millis(5), Duration::from_millis(100)),
        );
    }
}

fn number(variable: &str) -> u32 {
    std::env::var(variable).map_or(1, |text| text.parse().expect("a number"))
}

/// A count of rounds, which a long run multiplies by `CSNAP_SCALE`.
pub fn scaled(count: u32) -> u32 {
    count * number("CSNAP_SCALE")
}

/// The seed of a test that draws its actions.
pub fn seed() -> u32 {
    number("CSNAP_SEED_FIRST")
}

/// The first lockd's pid, or `None` while the agents cannot reach it.
pub fn lockd_pid(cluster: &Cluster) -> Option<u32> {
    let pid = cluster.status()["lockd"]["members"][0]["pid"].as_u64()?;
    u32::try_from(pid).ok()
}
