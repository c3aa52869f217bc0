//! Where an installed node keeps its files, and how commands find it without `--dir`.

use std::collections::BTreeSet;
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::time::Duration;

use csnap_proto::Name;
use serde::{Deserialize, Serialize};

/// The directory of `csnap up` and `csnap cert`, unless another is given.
pub const LOCAL_DIR: &str = "./csnap-data";

const SUMMARY_FILE: &str = "hosts.json";

/// The directories of an installed node, under `/` or another root.
#[derive(Clone, Debug)]
pub struct Installed {
    pub config: PathBuf,
    pub run: PathBuf,
    pub state: PathBuf,
    pub logs: PathBuf,
}

impl Installed {
    pub fn under(root: &Path) -> Self {
        let [config, run, state, logs] =
            ["etc", "run", "var/lib", "var/log"].map(|dir| root.join(dir).join("csnap"));
        Self { config, run, state, logs }
    }

    /// The node whose sockets are in `dir`, if that is an installed one's.
    pub fn running_in(dir: &Path) -> Option<Self> {
        dir.ancestors().nth(2).filter(|_| dir.ends_with("run/csnap")).map(Self::under)
    }

    /// The node that a configuration file belongs to, if that is an installed one's.
    pub fn configured_by(file: &Path) -> Option<Self> {
        let dir = file.parent().filter(|dir| dir.ends_with("etc/csnap"))?;
        dir.ancestors().nth(2).map(Self::under)
    }

    /// This host's copy of the cluster's member record.
    pub fn record_file(&self) -> PathBuf {
        self.config.join("members.json")
    }

    /// Where the host daemon publishes its [`HostSummary`].
    pub fn summary_file(&self) -> PathBuf {
        self.run.join(SUMMARY_FILE)
    }
}

/// What the host daemon tells `status` and `health`. It rewrites the file every few seconds.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct HostSummary {
    /// The hosts that should be up.
    pub members: Vec<Name>,
    /// The members whose host daemon does not answer, and why.
    pub silent: Vec<(Name, String)>,
    /// The members whose clock is ahead of this host's, in seconds.
    pub clocks: Vec<(Name, i64)>,
    /// Further problems, each with its cure.
    pub warnings: Vec<(String, String)>,
    /// The host that renews certificates, and their lifetime in seconds.
    pub authority: Option<(Name, i64)>,
    /// The host daemons of the other members, those that answer first.
    pub relays: Vec<SocketAddr>,
    /// The pairs of hosts that reach each other only through a relay.
    pub links_down: BTreeSet<[Name; 2]>,
}

impl HostSummary {
    fn load(file: &Path) -> Self {
        std::fs::read(file).ok().and_then(|text| serde_json::from_slice(&text).ok()).unwrap_or_default()
    }

    /// `None` unless `dir` has the sockets of a member of a cluster.
    pub(crate) fn read(dir: &Path) -> Option<Self> {
        const STALE_AFTER: Duration = Duration::from_secs(60);
        let file = Installed::running_in(dir).filter(|node| node.record_file().exists())?.summary_file();
        let summary = Self::load(&file);
        let written = file.metadata().and_then(|metadata| metadata.modified());
        if written.is_ok_and(|at| at.elapsed().unwrap_or_default() < STALE_AFTER) {
            return Some(summary);
        }
        let message = "the host daemon does not run here, so this host gets no new certificates or members";
        let warnings = vec![(message.to_owned(), "run systemctl restart csnap-host".to_owned())];
        Some(Self {
            warnings,
            silent: Vec::new(),
            clocks: Vec::new(),
            links_down: BTreeSet::new(),
            ..summary
        })
    }
}

/// Lets this process use the relays of the installed node whose sockets are in `dir`. Only the first call counts.
pub fn use_relays_under(dir: &Path) {
    let file = dir.join(SUMMARY_FILE);
    csnap_transport::relay::use_relays(move || HostSummary::load(&file).relays);
}

/// Where a command looks for agents: the local directory if there is one, or else this host's installed node.
pub fn default_dir() -> PathBuf {
    let system = Installed::under(Path::new("/"));
    let is_installed = system.run.exists() || system.config.join("agent.toml").exists();
    if is_installed && !Path::new(LOCAL_DIR).exists() { system.run } else { LOCAL_DIR.into() }
}
