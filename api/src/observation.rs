//! One look at everything that health and metrics are made of.
//!
//! This module is unstable. It is public only for `csnap metrics` and `csnap top`.

#![allow(missing_docs, reason = "unstable")]

use csnap_admin::agents::{self, AgentSocket};
use csnap_admin::exporters::exporter_stats;
use csnap_admin::file_system::FileSystem;
use csnap_admin::hosts::Hosts;
use csnap_admin::installed::{HostSummary, Installed, command_for};
use csnap_admin::stores::Stores;
use csnap_admin::{PoolName, devices, group, lockds};
use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};
use std::time::{Duration, SystemTime};

use csnap_control::exporter::{ExportId, ExporterStats, Stall, longest_waits, relabel, stalls};
use csnap_control::lockd::Lockds;
use csnap_control::node::NodeConfig;
use csnap_keys::{Home, KeyId, Keyring};
use csnap_proto::message::local::{AgentDetails, ExporterTrouble, FromAgent, ToAgent};
use csnap_proto::message::merge::Backlog;
use csnap_proto::message::policy::Marked;
use csnap_proto::{Name, Target};
use csnap_storage::rados;
use csnap_transport::{Tls, TlsConfig};
use futures_util::future::join_all;
use serde::Deserialize;
use tokio::time::timeout;

use crate::error::unless_missing;
use crate::schedule::{self, Schedule};
use crate::session::{Session, live};
use crate::status::{ServerState, Status};

/// For all questions to the server. Prometheus gives a scrape 10 s.
const SERVER_WITHIN: Duration = Duration::from_secs(6);

/// Whom to ask.
#[derive(Clone)]
pub struct Site {
    agents: Vec<AgentSocket>,
    lockds: Option<Lockds>,
    stores: Option<Stores>,
    certificates: BTreeSet<PathBuf>,
    pool: Option<PathBuf>,
    /// Where the agents' sockets are.
    dir: PathBuf,
}

#[derive(Default)]
pub(crate) struct Keys {
    /// The master keys that the pool's guests need, each with its volumes.
    pub(crate) needed: BTreeMap<KeyId, Vec<Name>>,
    /// The ids of the keys that each running server has.
    pub(crate) of_hosts: BTreeMap<String, BTreeSet<String>>,
    pub(crate) is_changing: bool,
    keyring: Option<Keyring>,
}

impl Keys {
    /// A user who may not read this host's keys learns only what the host daemon says.
    fn of(dir: &Path) -> Self {
        let (keyring, summary) = (Home::of(dir).peek().ok(), HostSummary::read(dir));
        let own = keyring
            .iter()
            .map(|it| ("this host".to_owned(), it.keys().map(|(_, key)| key.id().to_string()).collect()));
        let of_hosts = summary.map_or_else(|| own.collect(), |summary| summary.keys);
        Self { needed: BTreeMap::new(), of_hosts, is_changing: false, keyring }
    }
}

/// Whoever did not answer is left out.
pub struct Observation {
    /// Its volumes have their used space.
    pub status: Status,
    /// The nodes of this host.
    pub local: Vec<LocalNode>,
    pub schedules: Vec<Schedule>,
    pub mirrors: Vec<crate::Mirror>,
    pub(crate) keys: Keys,
    pub(crate) marked: Vec<Marked>,
    pub(crate) merge_backlog: BTreeMap<String, Backlog>,
    /// This host's certificates, with their expiry in seconds since 1970.
    pub certificates: BTreeMap<PathBuf, Result<i64, String>>,
    pub(crate) now: i64,
    pub(crate) is_on_ceph: bool,
    pub(crate) file_system: Option<FileSystem>,
    /// How a command for this pool begins.
    pub(crate) csnap: String,
    pub(crate) pool_name: PoolName,
}

pub struct LocalNode {
    pub name: Name,
    pub details: Option<AgentDetails>,
    pub exporter: Option<ExporterStats>,
    /// The exporter has its control socket open, but does not answer.
    pub(crate) is_exporter_silent: bool,
    /// What the agent knows of every node's exporter.
    pub(crate) exporter_troubles: Vec<(Name, ExporterTrouble)>,
    pub(crate) device_troubles: Vec<String>,
    pub(crate) refused_guests: Vec<String>,
    pub(crate) failed_thaws: Vec<(String, PathBuf)>,
    /// The age of each export's oldest unanswered request, in seconds.
    pub(crate) longest_waits: Vec<(Target, u64)>,
    pub(crate) stalls: Vec<(Target, Stall)>,
}

/// The key of `agent.toml` that names the pool.
#[derive(Deserialize)]
struct PoolKey {
    pool: PathBuf,
}

/// The tables that `agent.toml`, `lockd.toml` and `operator.toml` may have.
#[derive(Deserialize)]
struct TlsTables {
    tls: Option<TlsConfig>,
    nbd_tls: Option<TlsConfig>,
}

impl Site {
    pub fn under(dir: &Path) -> anyhow::Result<Self> {
        let lockds = lockds::from_environment(dir).ok();
        let dirs = lockds::config_dirs(dir).unwrap_or_default();
        let pool_in = |dir: &PathBuf| toml::from_str::<PoolKey>(&lockds::read(&dir.join("agent.toml"))?).ok();
        Ok(Self {
            agents: agents::find(dir)?,
            lockds,
            stores: Stores::under(dir),
            certificates: certificates_in(&dirs),
            pool: dirs.iter().find_map(pool_in).map(|key| key.pool),
            dir: dir.to_owned(),
        })
    }

    /// As the agent with this configuration, read from `file`, sees it.
    pub fn of_node(config: &NodeConfig, file: &Path) -> anyhow::Result<Self> {
        let tls = config.tls.as_ref().map(Tls::load).transpose().map_err(anyhow::Error::msg)?;
        let mut certificates = certificates_in(file.parent().map(Path::to_owned).as_slice());
        certificates.extend(files_of([config.tls.clone(), config.nbd_tls.clone()]));
        Ok(Self {
            agents: vec![AgentSocket { path: config.agent_sock.clone(), node: Some(config.node.clone()) }],
            lockds: (!config.lockd.is_empty()).then(|| Lockds::new(config.lockd.clone(), tls)),
            stores: Stores::of_pool(&config.pool),
            certificates,
            pool: Some(config.pool.clone()),
            dir: config.agent_sock.parent().unwrap_or(file).to_owned(),
        })
    }

    /// The further pools of the installed host that `dir` belongs to, each as its agent sees it.
    pub fn of_further_pools(dir: &Path) -> Vec<(PoolName, Self)> {
        let site = |pool: Installed| {
            let file = pool.config.join("agent.toml");
            let text = Hosts::default().resolve_in(&lockds::read(&file)?, &file).ok()?;
            Some((pool.pool, Self::of_node(&NodeConfig::parse(&text, &file).ok()?, &file).ok()?))
        };
        let first = Installed::running_in(dir).filter(|node| node.pool.is_first());
        first.iter().flat_map(Installed::pools).skip(1).filter_map(site).collect()
    }

    pub async fn observe(&self) -> Observation {
        let lockds = async { group::gather_any(self.lockds.as_ref()?).await };
        let stores = async { Some(self.stores.as_ref()?.survey().await) };
        let file_system = async { FileSystem::of(self.pool.as_ref()?).await };
        let (mut status, lockds, stores, file_system) =
            tokio::join!(Status::of_agents(&self.agents), lockds, stores, file_system);
        status.add_groups(lockds, stores);
        let asked: Vec<_> =
            status.daemons.agents.iter().map(|(name, socket)| ask_node(name, socket)).collect();
        let mut certificates = self.certificates.clone();
        let mut local = Vec::new();
        for (node, tls) in join_all(asked).await {
            local.push(node);
            certificates.extend(tls);
        }
        let certificates =
            certificates.into_iter().map(|file| (file.clone(), csnap_transport::expiry(&file))).collect();
        #[expect(clippy::disallowed_methods, reason = "certificates expire by the wall clock")]
        let now = SystemTime::now()
            .duration_since(SystemTime::UNIX_EPOCH)
            .unwrap_or_default()
            .as_secs()
            .cast_signed();
        let mut seen = Observation {
            status,
            local,
            schedules: Vec::new(),
            mirrors: Vec::new(),
            keys: Keys::of(&self.dir),
            marked: Vec::new(),
            merge_backlog: BTreeMap::new(),
            certificates,
            now,
            is_on_ceph: self.pool.as_ref().is_some_and(|pool| rados::Address::of(pool).is_some()),
            file_system,
            csnap: command_for(&self.dir),
            pool_name: Installed::running_in(&self.dir).map(|node| node.pool).unwrap_or_default(),
        };
        // A server that does not answer leaves `pool` empty, which the views report.
        let _ = timeout(SERVER_WITHIN, seen.ask_server()).await;
        seen.status.doubt_silent_server();
        seen
    }
}

impl Observation {
    pub fn unmerged_layers(&self, volume: &crate::Volume) -> u64 {
        self.merge_backlog.get(&volume.id).map_or(0, |row| row.layers)
    }

    async fn ask_server(&mut self) -> anyhow::Result<()> {
        if self.status.server.state != ServerState::Serving {
            return Ok(());
        }
        let mut session = self.status.ask_server().await?;
        (self.schedules, self.marked) = (schedule::running(&mut session).await?, session.marked().await?);
        let usage = session.usage().await?;
        self.status.volumes.iter_mut().flatten().for_each(|volume| volume.add_usage(&usage));
        self.relabel_exports(&mut session).await?;
        self.merge_backlog = crate::merging::backlog(&mut session).await?;
        self.mirrors = crate::mirror::list(&mut session).await?;
        self.keys.needed =
            crate::keys::needed(&session, self.status.volumes.as_deref().unwrap_or_default(), &self.mirrors)
                .await?;
        if let Some(keyring) = self.keys.keyring.take() {
            self.keys.is_changing = crate::keys::has_unfinished_change(&session, &keyring).await?;
        }
        session.close().await;
        Ok(())
    }

    /// Has the exporters' counters follow renames and deletes.
    async fn relabel_exports(&mut self, session: &mut Session) -> anyhow::Result<()> {
        let tell = async |socket: PathBuf, changes| {
            timeout(agents::ANSWER_WITHIN, relabel(&socket, changes)).await.ok()?.ok()
        };
        for (node, (_, socket)) in self.local.iter_mut().zip(&self.status.daemons.agents) {
            if node.exporter.as_ref().is_none_or(|exporter| exporter.exports.is_empty()) {
                continue;
            }
            let changes =
                renamed(session, tell(socket.clone(), Vec::new()).await.unwrap_or_default()).await?;
            if !changes.is_empty() && tell(socket.clone(), changes).await.is_some() {
                node.exporter = exporter_stats(socket).await;
            }
        }
        Ok(())
    }
}

/// The exports that have another name by now, or none.
async fn renamed(
    session: &mut Session,
    exports: Vec<(ExportId, Target)>,
) -> anyhow::Result<Vec<(ExportId, Option<Target>)>> {
    let mut names: BTreeMap<ExportId, Target> =
        session.volumes().await?.into_iter().map(|volume| ((volume.id, None), live(&volume.name))).collect();
    let (mut listed, mut changes) = (BTreeSet::new(), Vec::new());
    for (id, old) in exports {
        if id.1.is_some()
            && !listed.contains(&id.0)
            && let Some(parent) = names.get(&(id.0, None)).cloned()
        {
            // A volume may have thousands of snapshots, so they are listed only if this one has lost its name.
            let same = unless_missing(session.snapshot(&old).await, true)?;
            if same.is_some_and(|same| (same.volume, Some(same.epoch)) == id) {
                continue;
            }
            listed.insert(id.0);
            let all = session.snapshots(Some(&parent.volume)).await?;
            names.extend(
                all.into_iter().map(|snapshot| ((snapshot.volume, Some(snapshot.epoch)), snapshot.target)),
            );
        }
        if names.get(&id) != Some(&old) {
            changes.push((id, names.get(&id).cloned()));
        }
    }
    Ok(changes)
}

/// Also returns the certificates that the agent uses.
async fn ask_node(name: &Name, socket: &Path) -> (LocalNode, Vec<PathBuf>) {
    let access = agents::ask(socket, ToAgent::ServerAccess, agents::ANSWER_WITHIN);
    let waits = timeout(agents::ANSWER_WITHIN, longest_waits(socket));
    let stalls = timeout(agents::ANSWER_WITHIN, stalls(socket));
    let troubles = agents::ask(socket, ToAgent::ExporterTroubles, agents::ANSWER_WITHIN);
    let (details, exporter, access, waits, stalls, troubles) = tokio::join!(
        agents::details(socket, agents::ANSWER_WITHIN),
        exporter_stats(socket),
        access,
        waits,
        stalls,
        troubles
    );
    let exporter_troubles =
        if let Ok(FromAgent::ExporterTroubles(all)) = troubles { all } else { Vec::new() };
    // The queue of a socket that is never accepted fills up at last.
    let is_unanswered = waits.as_ref().map_or(true, |waits| {
        waits.as_ref().is_err_and(|error| error.kind() == std::io::ErrorKind::WouldBlock)
    });
    let is_exporter_silent = is_unanswered && exporter.is_none();
    let longest_waits = waits.ok().and_then(Result::ok).unwrap_or_default();
    let tls = match access {
        Ok(FromAgent::ServerAccess { tls: Some(tls), .. }) => vec![tls.ca.into(), tls.cert.into()],
        _ => Vec::new(),
    };
    (
        LocalNode {
            device_troubles: devices::troubles(socket).await,
            refused_guests: if is_exporter_silent { Vec::new() } else { refused_guests(socket).await },
            name: name.clone(),
            details: details.ok(),
            exporter,
            is_exporter_silent,
            exporter_troubles,
            failed_thaws: crate::freeze::failed_thaws(socket),
            longest_waits,
            stalls: stalls.ok().and_then(Result::ok).unwrap_or_default(),
        },
        tls,
    )
}

async fn refused_guests(agent: &Path) -> Vec<String> {
    let asking = csnap_control::exporter::refused_guests(agent);
    timeout(agents::ANSWER_WITHIN, asking).await.ok().and_then(Result::ok).unwrap_or_default()
}

fn certificates_in(dirs: &[PathBuf]) -> BTreeSet<PathBuf> {
    let files =
        dirs.iter().flat_map(|dir| ["agent.toml", "lockd.toml", "operator.toml"].map(|name| dir.join(name)));
    let tables = files.filter_map(|file| toml::from_str::<TlsTables>(&lockds::read(&file)?).ok());
    tables.flat_map(|tables| files_of([tables.tls, tables.nbd_tls])).collect()
}

fn files_of(tables: [Option<TlsConfig>; 2]) -> impl Iterator<Item = PathBuf> {
    tables.into_iter().flatten().flat_map(|tls| [tls.ca, tls.cert])
}
