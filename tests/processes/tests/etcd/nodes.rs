//! Nodes on an etcd, and what an operator sees of them.

use std::fs::File;
use std::net::SocketAddr;
use std::ops::Deref;
use std::path::PathBuf;
use std::process::{Child, Command};

use csnap_processes::cluster::{Cluster, Server, binary, spawn_daemon, wait_until};

/// A [`Cluster`] whose agents are started from configuration files, without `csnap up`.
pub(crate) struct Nodes {
    cluster: Cluster,
    agents: Vec<Option<Child>>,
}

impl Deref for Nodes {
    type Target = Cluster;

    fn deref(&self) -> &Cluster {
        &self.cluster
    }
}

impl Nodes {
    /// Makes a pool and a volume `demo`, and starts so many nodes. Their servers use TLS.
    pub(crate) fn start(count: u32, endpoints: &[SocketAddr]) -> Self {
        let mut nodes = Self { cluster: Cluster::new(count, Vec::new()), agents: Vec::new() };
        nodes.csnap(&["pool", "create", nodes.path("pool").to_str().expect("text")]);
        nodes.csnap(&["cert", "ca", nodes.path("").to_str().expect("text")]);
        for number in 1..=count {
            nodes.configure(number, endpoints);
            nodes.agents.push(None);
            nodes.start_agent(number);
        }
        nodes.server();
        nodes.csnap(&["volume", "create", "demo", "--size", "64M"]);
        wait_until("every node exports", || nodes.serves());
        nodes
    }

    fn path(&self, below: &str) -> PathBuf {
        self.data().join(below)
    }

    fn configure(&self, number: u32, endpoints: &[SocketAddr]) {
        let home = self.path(&format!("n{number}"));
        std::fs::create_dir_all(&home).expect("a directory");
        let (pool, home_text) = (self.path("pool"), home.display());
        let text = format!(
            "node = \"n{number}\"\npool = \"{}\"\nagent_sock = \"{home_text}/agent.sock\"\n\
             state = \"{home_text}/state\"\nnbd_unix = \"{home_text}/nbd.sock\"\nfailback_after_ms = 300\n\
             [etcd]\nendpoints = {:?}\nprefix = \"/csnap/test\"\n",
            pool.display(),
            endpoints.iter().map(ToString::to_string).collect::<Vec<_>>(),
        );
        let tls = self.csnap(&["cert", "node", &format!("n{number}")]);
        std::fs::write(home.join("agent.toml"), text + &tls).expect("a configuration");
    }

    pub(crate) fn start_agent(&mut self, number: u32) {
        assert!(self.agents[number as usize - 1].is_none(), "it runs");
        let home = self.path(&format!("n{number}"));
        let agent =
            spawn_daemon(&mut Command::new(binary()), "agent", &home.join("agent.toml"), &home.join("log"));
        self.agents[number as usize - 1] = Some(agent);
    }

    /// An agent dies, and its server with it.
    pub(crate) fn kill_agent(&mut self, number: u32) {
        let mut agent = self.agents[number as usize - 1].take().expect("it runs");
        agent.kill().expect("it is ours to kill");
        agent.wait().expect("it ends");
    }

    pub(crate) fn agent(&self, number: u32) -> u32 {
        self.agents[number as usize - 1].as_ref().expect("it runs").id()
    }

    /// Waits for a server for which `fits` holds.
    pub(crate) fn server_where(&self, what: &str, fits: impl Fn(&Server) -> bool) -> Server {
        let mut found = None;
        wait_until(what, || fits(found.insert(self.server())));
        found.expect("just found")
    }

    /// fio with verification on the exporter of a node, three rounds at a rate that outlasts the trouble.
    pub(crate) fn fio(&self, number: u32) -> Child {
        let uri = self.uri(number, "demo");
        let log = File::create(self.scratch().join("fio.log")).expect("a log");
        Command::new("fio")
            .current_dir(self.scratch())
            .args(["--name=verify", "--ioengine=nbd", "--rw=randwrite", "--bs=4k", "--iodepth=16"])
            .args(["--verify=crc32c", "--verify_fatal=1", "--do_verify=1", "--loops=3", "--fsync=64"])
            .args(["--rate_iops=1000", "--verify_state_save=0", "--size=32M"])
            .arg(format!("--uri={uri}"))
            .stdout(log.try_clone().expect("a second handle"))
            .stderr(log)
            .spawn()
            .expect("fio is installed by ./test")
    }
}

/// The number in a node's name.
pub(crate) fn number(node: &str) -> u32 {
    node.trim_start_matches('n').parse().expect("nodes are numbered")
}
