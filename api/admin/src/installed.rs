//! Where an installed node keeps its files, and how commands find it without `--dir`.

use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::time::Duration;

use csnap_proto::Name;
use csnap_transport::whole;
use serde::{Deserialize, Serialize};

use super::{Cure, PoolName};
use crate::error::fail;

/// The directory of `csnap up` and `csnap cert`, unless another is given.
pub const LOCAL_DIR: &str = "./csnap-data";

const SUMMARY_FILE: &str = "hosts.json";

/// In each directory of the first pool, this one has those of the further pools.
pub const POOLS: &str = "pools";

/// The directories of an installed node for one pool, under `/` or another root. The first pool's also have the host's own files.
#[derive(Clone, Debug)]
pub struct Installed {
    root: PathBuf,
    pub pool: PoolName,
    pub config: PathBuf,
    pub run: PathBuf,
    pub state: PathBuf,
    pub logs: PathBuf,
}

impl Installed {
    pub fn under(root: &Path) -> Self {
        Self::new(root, PoolName::FIRST)
    }

    fn new(root: &Path, pool: PoolName) -> Self {
        let [config, run, state, logs] = ["etc", "run", "var/lib", "var/log"].map(|dir| {
            let dir = root.join(dir).join("csnap");
            if pool.is_first() { dir } else { dir.join(POOLS).join(pool.as_str()) }
        });
        Self { root: root.to_owned(), pool, config, run, state, logs }
    }

    pub fn root(&self) -> &Path {
        &self.root
    }

    pub fn of_pool(&self, pool: PoolName) -> Self {
        Self::new(&self.root, pool)
    }

    pub fn host(&self) -> Self {
        self.of_pool(PoolName::FIRST)
    }

    /// The pools that this host is configured for, in order. The first is always among them.
    pub fn pools(&self) -> Vec<Self> {
        BTreeSet::from_iter(self.further_pools(true).chain([PoolName::FIRST]))
            .into_iter()
            .map(|pool| self.of_pool(pool))
            .collect()
    }

    /// A pool gets no agent while it is being added, or while it has no replica left.
    pub fn further_pools(&self, has_agent: bool) -> impl Iterator<Item = PoolName> {
        let entries = std::fs::read_dir(self.host().config.join(POOLS)).into_iter().flatten().flatten();
        entries
            .filter(move |entry| entry.path().join("agent.toml").exists() == has_agent)
            .filter_map(|entry| entry.file_name().to_str()?.parse().ok())
    }

    /// Whether `dir` lies where the daemons create and remove files as they need.
    pub fn has_daemons_files_in(&self, dir: &Path) -> bool {
        let Self { config, run, state, .. } = self.host();
        let of_state = [POOLS, "agent", "lockd"].map(|name| state.join(name));
        dir == state || of_state.iter().chain([&config, &run]).any(|own| dir.starts_with(own))
    }

    /// The node whose sockets are in `dir`, if that is an installed one's.
    pub fn running_in(dir: &Path) -> Option<Self> {
        Self::with_dir(dir, "run/csnap")
    }

    /// The node that a configuration file belongs to, if that is an installed one's.
    pub fn configured_by(file: &Path) -> Option<Self> {
        Self::with_dir(file.parent()?, "etc/csnap")
    }

    fn with_dir(dir: &Path, ending: &str) -> Option<Self> {
        if dir.ends_with(ending) {
            return dir.ancestors().nth(2).map(Self::under);
        }
        let pool = dir.file_name()?.to_str()?.parse().ok()?;
        let pools = dir.parent().filter(|parent| parent.ends_with(Path::new(ending).join(POOLS)))?;
        Some(Self::new(pools.ancestors().nth(3)?, pool))
    }

    /// This host's copy of the cluster's member record.
    pub fn record_file(&self) -> PathBuf {
        self.host().config.join("members.json")
    }

    /// Where the host daemon publishes its [`HostSummary`].
    pub fn summary_file(&self) -> PathBuf {
        self.host().run.join(SUMMARY_FILE)
    }

    /// Only a witness has this file, with the address of its host daemon.
    pub fn witness_file(&self) -> PathBuf {
        self.host().config.join("witness")
    }

    pub fn is_witness(&self) -> bool {
        self.witness_file().exists()
    }

    /// Names the lockspace in which a further pool elects its server.
    pub fn lockspace_file(&self) -> PathBuf {
        self.config.join("lockspace")
    }

    /// Has the id of a shared pool.
    pub fn pool_id_file(&self) -> PathBuf {
        self.config.join("pool.id")
    }
}

/// What the host daemon tells `status` and `health`. It rewrites the file every few seconds.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct HostSummary {
    /// The hosts that should be up: those with an agent, and those without.
    pub members: Vec<Name>,
    pub witnesses: Vec<Name>,
    /// The members whose host daemon does not answer, and why.
    pub silent: Vec<(Name, String)>,
    /// The members whose clock is ahead of this host's, in seconds.
    pub clocks: Vec<(Name, i64)>,
    /// Further problems, each with its cure.
    pub problems: Vec<(String, Cure)>,
    /// The backup repositories that some running member has, if all of those have said.
    pub repositories: Option<BTreeSet<Name>>,
    /// The names that stand for different repositories on different hosts.
    pub ambiguous_repositories: BTreeSet<Name>,
    /// The ids of the master keys that each running server has, by its name.
    pub keys: BTreeMap<String, BTreeSet<String>>,
    /// What guards the keyring of each running host.
    pub seals: BTreeMap<Name, String>,
    /// The host that renews certificates, and their lifetime in seconds.
    pub authority: Option<(Name, i64)>,
    /// The host daemons of the other members, those that answer first.
    pub relays: Vec<SocketAddr>,
    /// The pairs of hosts that reach each other only through a relay.
    pub links_down: BTreeSet<[Name; 2]>,
}

impl HostSummary {
    fn load(file: &Path) -> Self {
        whole::file(file).ok().and_then(|text| serde_json::from_slice(&text).ok()).unwrap_or_default()
    }

    /// `None` unless `dir` has the sockets of a member of a cluster.
    pub fn read(dir: &Path) -> Option<Self> {
        const STALE_AFTER: Duration = Duration::from_secs(15);
        let file = Installed::running_in(dir).filter(|node| node.record_file().exists())?.summary_file();
        let summary = Self::load(&file);
        let written = file.metadata().and_then(|metadata| metadata.modified());
        if written.is_ok_and(|at| at.elapsed().unwrap_or_default() < STALE_AFTER) {
            return Some(summary);
        }
        let message = "the host daemon does not run here, so this host gets no new certificates or members";
        let problems = vec![(message.to_owned(), Cure::program("run", "systemctl restart csnap-host"))];
        Some(Self {
            problems,
            repositories: None,
            keys: BTreeMap::new(),
            seals: BTreeMap::new(),
            silent: Vec::new(),
            clocks: Vec::new(),
            links_down: BTreeSet::new(),
            ..summary
        })
    }
}

/// Lets this process use the relays of the installed node whose sockets are in `dir`. Only the first call counts.
pub fn use_relays_under(dir: &Path) {
    let file = Installed::running_in(dir).map_or_else(|| dir.join(SUMMARY_FILE), |node| node.summary_file());
    csnap_transport::relay::use_relays(move || HostSummary::load(&file).relays);
}

/// Refuses a [`LOCAL_DIR`] that another user has put there. That user's daemons would get this user's commands and data.
pub fn check_local_dir() -> crate::Result<()> {
    let (dir, own) = (Path::new(LOCAL_DIR), rustix::process::geteuid().as_raw());
    let before_sudo = std::env::var("SUDO_UID").ok().filter(|_| own == 0).and_then(|uid| uid.parse().ok());
    let mut owners = [dir.symlink_metadata(), dir.metadata()].into_iter().flatten().map(|found| found.uid());
    match owners.find(|owner| ![Some(0), Some(own), before_sudo].contains(&Some(*owner))) {
        Some(owner) => fail!(
            Denied,
            "{LOCAL_DIR} belongs to another user (id {owner}); change to another directory, or choose the cluster with --dir"
        ),
        None => Ok(()),
    }
}

/// Where a command looks for agents: this host's installed node, unless there is a local directory. Never another user's directory.
pub fn default_dir() -> PathBuf {
    let system = Installed::under(Path::new("/"));
    let has = |file| system.config.join(file).exists();
    let is_installed =
        system.run.exists() || has("agent.toml") || has("agent.toml.retired") || system.is_witness();
    let is_local = check_local_dir().is_ok() && (!is_installed || Path::new(LOCAL_DIR).exists());
    if is_local { LOCAL_DIR.into() } else { system.run }
}

/// The beginning of a command that finds the agents in `dir`, for a shell in any directory.
pub fn command_for(dir: &Path) -> String {
    if let Some(further) = Installed::running_in(dir).filter(|it| !it.pool.is_first()) {
        return command_for(&further.host().run) + &further.pool.option();
    }
    if dir == Installed::under(Path::new("/")).run {
        return "csnap".to_owned();
    }
    let dir = std::path::absolute(dir).unwrap_or_else(|_| dir.to_owned());
    format!("csnap --dir {}", super::text::quoted(&dir.to_string_lossy()))
}
