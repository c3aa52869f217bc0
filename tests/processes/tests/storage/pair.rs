//! A lockd and two agents, each with its own mount of one shared pool.

use std::io::Write as _;
use std::os::unix::process::CommandExt as _;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Output};
use std::sync::mpsc::{RecvTimeoutError, Sender, channel};
use std::time::{Duration, Instant};

use csnap_storage::Storage;
use csnap_storage::pool::PoolStorage;
use serde_json::Value;

use super::remote::Remote;
use csnap_processes::cluster::{assert_sound, binary, is_alive, signal, spawn_daemon};
use csnap_processes::nbd::Nbd;

/// Long enough for an emulated processor.
const LEASES: &str =
    "lease_ms = 6000\nrenew_ms = 1000\nping_ms = 500\nping_timeout_ms = 10000\nclient_lease_ms = 10000";

const PATIENCE: Duration = Duration::from_secs(120);

/// The two mounts that this environment variable names; or twice the Ceph pool, if there is one.
pub(crate) fn mounts(variable: &str) -> [PathBuf; 2] {
    if let Some(pool) = std::env::var_os("CSNAP_RADOS") {
        return [pool.clone().into(), pool.into()];
    }
    let both = std::env::var(variable)
        .unwrap_or_else(|_| panic!("{variable} is not set: run a suite such as ./test btrfs"));
    let (first, second) = both.split_once(':').expect("DIR1:DIR2");
    [first.into(), second.into()]
}

/// Waits until something holds. Most checks start a process, so it rests in between, and leaves the processor to the nodes.
pub(crate) fn wait_until(what: &str, mut holds: impl FnMut() -> bool) {
    let began = Instant::now();
    loop {
        let checked = Instant::now();
        if holds() {
            return;
        }
        assert!(began.elapsed() < PATIENCE, "waited too long until {what}");
        std::thread::sleep((3 * checked.elapsed()).clamp(Duration::from_millis(20), Duration::from_secs(1)));
    }
}

/// Runs a program that must succeed, and returns its output.
pub(crate) fn must(command: &mut Command) -> String {
    let output = command.output().unwrap_or_else(|error| panic!("{command:?} does not start: {error}"));
    text_of(&format!("{command:?}"), &output)
}

/// Runs csnap on the machine of a node.
fn run_on(node: usize, words: &str) -> Output {
    match Remote::of(node) {
        Some(remote) => remote.sh(&format!("set -f; csnap {words}")),
        None => Command::new(binary()).args(words.split(' ')).output().expect("the binary starts"),
    }
}

/// The same for a command that must succeed.
pub(crate) fn must_on(node: usize, words: &str) -> String {
    text_of(words, &run_on(node, words))
}

fn text_of(command: &str, output: &Output) -> String {
    let (text, errors) = (String::from_utf8_lossy(&output.stdout), String::from_utf8_lossy(&output.stderr));
    assert!(output.status.success(), "{command}: {text}{errors}");
    text.into_owned()
}

/// Nodes are numbered 1 and 2. When dropped, it stops them and checks the pool's data from node 2's mount.
pub(crate) struct Pair {
    dir: tempfile::TempDir,
    pools: [PathBuf; 2],
    /// lockd, then the agents.
    daemons: Vec<Child>,
    _watchdog: Sender<()>,
}

impl Pair {
    /// Starts both nodes, with the server on node 1.
    pub(crate) fn start() -> Self {
        Self::start_with("")
    }

    /// The same with more lines in `agent.toml`.
    pub(crate) fn start_with(settings: &str) -> Self {
        let pair = Self::spawn(&mounts("CSNAP_MOUNTS"), settings);
        pair.wait_until_ready();
        pair
    }

    /// Waits for node 1 only.
    pub(crate) fn spawn(mounts: &[PathBuf; 2], settings: &str) -> Self {
        let dir = tempfile::Builder::new().prefix("csnap-").tempdir().expect("a temporary directory");
        let pools = mounts.clone().map(|mount| mount.join(dir.path().file_name().expect("a name")));
        must_on(1, &format!("pool create --shared {}", pools[0].display()));
        let mut pair = Self { _watchdog: watchdog(dir.path().to_owned()), dir, pools, daemons: Vec::new() };
        let home = pair.dir.path().display().to_string();
        pair.start_daemon(
            "lockd",
            "lockd",
            &format!("node = \"n1\"\ndir = \"{home}/lockd/data\"\nlisten = [\"127.0.0.1:0\"]\nlisten_unix = \"{home}/lockd.sock\""),
        );
        let is_default =
            |line: &&str| !settings.lines().any(|set| set.split('=').next() == line.split('=').next());
        let leases = LEASES.lines().filter(is_default).collect::<Vec<_>>().join("\n");
        for node in [1, 2] {
            let config = format!(
                "node = \"n{node}\"\npool = {:?}\nlockd = [\"unix:{home}/lockd.sock\"]\nagent_sock = \"{home}/n{node}/agent.sock\"\n\
                 nbd_unix = \"{home}/n{node}/nbd.sock\"\nstate = \"{home}/n{node}/state\"\nfailback = \"manual\"\n\
                 {leases}\n{settings}",
                pair.pool(node),
            );
            pair.start_daemon("agent", &format!("n{node}"), &config);
            wait_until("a server serves", || pair.status(1)["server"]["state"] == "serving");
        }
        pair
    }

    fn start_daemon(&mut self, kind: &str, name: &str, config: &str) {
        let home = self.dir.path().join(name);
        std::fs::create_dir(&home).expect("a directory");
        if let Some(remote) = name.strip_prefix('n').and_then(|node| Remote::of(node.parse().ok()?)) {
            return remote.start_agent(&home, config);
        }
        std::fs::write(home.join("config.toml"), config).expect("a configuration");
        let mut command = Command::new(binary());
        self.daemons.push(spawn_daemon(
            command.process_group(0),
            kind,
            &home.join("config.toml"),
            &home.join("log"),
        ));
    }

    /// Waits until one node serves, the other could take over, and both export.
    pub(crate) fn wait_until_ready(&self) {
        wait_until("both nodes are ready", || {
            let status = self.status(1);
            let nodes = status["nodes"].as_array().into_iter().flatten();
            let exporting = nodes.filter(|node| node["export_pid"].is_u64() && node["nbd"][0].is_string());
            let is_ready =
                |node: &&Value| node["id"] == status["server"]["node"] || node["standby_ready"] == true;
            status["server"]["state"] == "serving" && exporting.filter(is_ready).count() == 2
        });
    }

    /// The pool as a node sees it.
    pub(crate) fn pool(&self, node: usize) -> &Path {
        &self.pools[node - 1]
    }

    /// The files of volumes, as a node sees them.
    pub(crate) fn heads(&self, node: usize) -> Vec<String> {
        if let Some(remote) = Remote::of(node) {
            let listed = remote.sh(&format!("ls {}/head", self.pool(node).display()));
            return text_of("ls", &listed).lines().map(str::to_owned).collect();
        }
        let list = async { PoolStorage::open_briefly(self.pool(node), true).await?.list("head").await };
        tokio::runtime::Builder::new_current_thread()
            .build()
            .expect("a runtime")
            .block_on(list)
            .expect("a directory")
    }

    /// A path for the test's own use.
    pub(crate) fn scratch(&self, name: &str) -> PathBuf {
        self.dir.path().join(name)
    }

    pub(crate) fn socket(&self, node: usize) -> PathBuf {
        self.scratch(&format!("n{node}/nbd.sock"))
    }

    pub(crate) fn uri(&self, node: usize, export: &str) -> String {
        format!("nbd+unix:///{export}?socket={}", self.socket(node).display())
    }

    /// Attaches an export, as soon as the other node has let go of it.
    pub(crate) fn open(&self, node: usize, export: &str) -> Nbd {
        let mut opened = None;
        wait_until(&format!("node {node} attaches {export}"), || {
            opened = Nbd::open(&self.socket(node), export).ok();
            opened.is_some()
        });
        opened.expect("just opened")
    }

    /// Runs a command on a node.
    pub(crate) fn run(&self, node: usize, words: &str) -> Output {
        run_on(node, &format!("--dir {} {words}", self.scratch(&format!("n{node}")).display()))
    }

    /// Runs a command that must succeed, and returns its output.
    pub(crate) fn csnap(&self, node: usize, words: &str) -> String {
        text_of(words, &self.run(node, words))
    }

    /// The same for a command that is refused until a volume has been released.
    pub(crate) fn csnap_soon(&self, node: usize, words: &str) {
        let mut said = Vec::new();
        wait_until(&format!("csnap {words} succeeds"), || {
            let output = self.run(node, words);
            if output.stderr != said {
                said = output.stderr;
                eprint!("{}", String::from_utf8_lossy(&said));
            }
            output.status.success()
        });
    }

    pub(crate) fn json(&self, node: usize, words: &str) -> Value {
        serde_json::from_str(&self.csnap(node, &format!("--json {words}"))).expect("JSON")
    }

    /// Null while the agent does not answer.
    pub(crate) fn status(&self, node: usize) -> Value {
        serde_json::from_slice(&self.run(node, "--json status").stdout).unwrap_or_default()
    }

    /// A figure of the pool from `csnap status`.
    pub(crate) fn bytes(&self, key: &str) -> u64 {
        let mut found = None;
        wait_until(&format!("status has {key}"), || {
            found = self.status(1)["pool"][key].as_u64();
            found.is_some()
        });
        found.expect("just found")
    }

    /// The process id that `csnap status` lists under `key` for a node.
    pub(crate) fn pid(&self, node: usize, key: &str) -> u32 {
        self.status(node)["nodes"][node - 1][key].as_u64().expect("the process runs") as u32
    }

    pub(crate) fn signal(&self, node: usize, pid: u32, name: &str) {
        match Remote::of(node) {
            Some(remote) => drop(remote.sh(&format!("kill -{name} {pid}"))),
            None => signal(pid, name),
        }
    }

    pub(crate) fn is_alive(&self, node: usize, pid: u32) -> bool {
        Remote::of(node)
            .map_or_else(|| is_alive(pid), |it| it.sh(&format!("test -e /proc/{pid}/exe")).status.success())
    }

    /// The node that serves.
    pub(crate) fn serving(&self) -> usize {
        if self.status(1)["server"]["node"] == "n1" { 1 } else { 2 }
    }
}

/// Every process whose command line contains this path.
pub(crate) fn processes_of(path: &Path) -> Vec<u32> {
    let path = path.to_str().expect("temporary directories are text");
    let entries = std::fs::read_dir("/proc").expect("/proc").flatten();
    let pids = entries.filter_map(|entry| entry.file_name().to_str()?.parse().ok());
    pids.filter(|pid| {
        std::fs::read_to_string(format!("/proc/{pid}/cmdline")).is_ok_and(|words| words.contains(path))
    })
    .collect()
}

fn print_logs(home: &Path) {
    for (node, name) in ["lockd", "n1", "n2"].into_iter().enumerate() {
        let log = match Remote::of(node).filter(Remote::is_on) {
            Some(remote) => String::from_utf8_lossy(&remote.sh("cat /tmp/node/log").stdout).into_owned(),
            None => std::fs::read_to_string(home.join(name).join("log")).unwrap_or_default(),
        };
        let lines: Vec<_> = log.lines().collect();
        // Not captured by the test harness, which a hung test never returns to.
        let _ =
            writeln!(std::io::stderr(), "--- {name}\n{}", lines[lines.len().saturating_sub(30)..].join("\n"));
    }
}

/// Ends the program with the logs, unless the sender is dropped in time. Commands wait for a server without limit.
fn watchdog(home: PathBuf) -> Sender<()> {
    let (sender, receiver) = channel();
    std::thread::spawn(move || {
        if receiver.recv_timeout(3 * PATIENCE) == Err(RecvTimeoutError::Timeout) {
            print_logs(&home);
            std::process::abort();
        }
    });
    sender
}

impl Drop for Pair {
    fn drop(&mut self) {
        let failed = std::thread::panicking();
        if failed {
            print_logs(self.dir.path());
        }
        for daemon in &mut self.daemons {
            let _ = daemon.kill().and_then(|()| daemon.wait());
        }
        if Remote::of(2).is_some() {
            for remote in [1, 2].into_iter().filter_map(Remote::of).filter(Remote::is_on) {
                remote.sh("while killall -KILL csnap; do sleep 1; done");
            }
            if !failed {
                must_on(2, &format!("check --data --pool {}", self.pool(2).display()));
            }
            return;
        }
        let left = processes_of(self.dir.path());
        left.iter().for_each(|pid| signal(*pid, "KILL"));
        if !failed {
            wait_until("the nodes are gone", || !left.iter().any(|pid| is_alive(*pid)));
            assert_sound(self.pool(2), |words| must(Command::new(binary()).args(words).arg("--data")));
        }
        let _ = std::fs::remove_dir_all(self.pool(2));
    }
}
