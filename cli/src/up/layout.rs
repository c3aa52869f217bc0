//! The directory of `csnap up`: what lies where, and how it comes to be.
//!
//! ```text
//! DIR/up.lock            held by the `up` that runs here
//! DIR/up.id              tells that two directories with replicas are copies of each other
//! DIR/up.toml            ports that were chosen, and whether the first volume was made
//! DIR/pool/              the pool, unless --pool names another
//! DIR/lockd<i>/          lockd.toml, lockd.sock, log, its data
//! DIR/store<i>/          with --replicated, store.toml, log, and the replica in data/
//! DIR/n<i>/              agent.toml, agent.sock, nbd.sock, state/, log
//! DIR/nbd.sock           link to n1's
//! ```
//!
//! Everything may be there already, whole or in part: from an earlier `up`, also one that was killed half-way.

use std::fs::File;
use std::io::{ErrorKind, Write};
use std::net::{Ipv4Addr, SocketAddr, TcpListener};
use std::os::unix::fs::OpenOptionsExt;
use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Context, bail};
use csnap_admin::hosts::Hosts;
use csnap_admin::{pool, text};
use csnap_agent::NodeConfig;
use csnap_host::machine::child::Program;
use csnap_host::machine::tell::tell_once;
use csnap_lockd::client::Lockds;
use csnap_lockd::shell::LockdConfig;
use csnap_nbd::shell::listen::percent_encoded;
use csnap_proto::{Name, Target};
use csnap_transport::whole;
use csnap_transport::{Address, SOCKET_PATH_BYTES_MAX, config_file, free_port};
use futures_util::future::OptionFuture;
use rustix::fs::{FlockOperation, flock};
use serde::{Deserialize, Serialize};

use super::claim::{Claim, expect_no_lockd, read_id};
use super::files::{allow_search, create_dir, make_dir, node_name, write};
use crate::args;

/// Agents start after this long even if no lockd answers.
const LOCKDS_WITHIN: Duration = Duration::from_secs(3);
const LOCKDS_POLL: Duration = Duration::from_millis(5);

/// Lockds of a group: the fewest that bear the loss of one.
const GROUP: u32 = 3;

/// An exporter of an `up` that was killed may hold its port this long.
const PORT_WITHIN: Duration = Duration::from_secs(5);

/// Between two looks at a port.
const PORT_AGAIN: Duration = Duration::from_millis(100);

/// One lockd.
pub(super) struct LockdDir {
    pub(super) name: String,
    /// Node that it counts as running on.
    node: Name,
    pub(super) dir: PathBuf,
    /// Where clients and agents find it.
    pub(super) listens: SocketAddr,
    /// Where the others of a group find it.
    peer: SocketAddr,
}

impl LockdDir {
    pub(super) fn program(&self) -> Program {
        Program {
            name: self.name.clone(),
            daemon: "lockd",
            config: self.dir.join("lockd.toml"),
            log: self.dir.join("log"),
        }
    }
}

/// One node.
pub(super) struct NodeDir {
    pub(super) dir: PathBuf,
    pub(super) config: NodeConfig,
}

impl NodeDir {
    pub(super) fn program(&self) -> Program {
        let (config, log) = (self.dir.join("agent.toml"), self.dir.join("log"));
        Program { name: format!("agent {}", self.config.node), daemon: "agent", config, log }
    }
}

/// What one `up` leaves for the next.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
struct Remembered {
    /// Ports of the lockds, in order: as many as there ever were.
    lockd_ports: Vec<u16>,
    /// Their ports for each other; none while there was one lockd alone.
    #[serde(default)]
    peer_ports: Vec<u16>,
    /// The first volume was made; if an operator deletes it, it stays deleted.
    first_volume_made: bool,
    /// Unless it is `DIR/pool`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pool: Option<PathBuf>,
    /// Of the stores, if the pool is replicated.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    store_ports: Vec<u16>,
}

/// A prepared directory, held by this process.
pub(super) struct Layout {
    pub(super) dir: PathBuf,
    pub(super) pool: PathBuf,
    pub(super) stores: Vec<Program>,
    pub(super) lockds: Vec<LockdDir>,
    pub(super) nodes: Vec<NodeDir>,
    remembered: Remembered,
    _lock: File,
    claim: Option<Claim>,
}

impl Layout {
    /// Takes the directory and makes what is missing in it.
    pub(super) async fn prepare(dir: &Path, up: &args::Up) -> anyhow::Result<Self> {
        create_dir(dir)?;
        let dir = dir.canonicalize().with_context(|| dir.display().to_string())?;
        let lock = take(&dir)?;
        let mut remembered = read_remembered(&dir.join("up.toml"))?;
        let mut claim = None;
        if has_replicas(&dir) || up.nodes >= GROUP {
            let cluster = read_id(&dir.join("n1/state/cluster"));
            claim = Claim::take(&dir, cluster)?;
            if let Some(cluster) = cluster {
                expect_no_lockd(&dir, cluster, &remembered.lockd_ports).await?;
            }
        }
        let pool = choose_pool(&dir, up, &mut remembered)?;
        if let Some(pool) = &pool {
            pool::create_unless_present(pool).await?;
            pool::expect_unserved(pool).await?;
        }
        // Held meanwhile, so that no lockd gets the exporter's port.
        let held = OptionFuture::from(up.nbd.0.map(hold_address)).await.transpose()?;
        let nbd = held.as_ref().map(TcpListener::local_addr).transpose()?;
        let lockds = choose_lockds(&dir, up.nodes, &mut remembered)?;
        let (stores, pool) = match pool {
            Some(pool) => (Vec::new(), pool),
            None => super::stores::prepare(&dir, &remembered.store_ports)?,
        };
        let mut layout =
            Self { dir, pool, stores, lockds, nodes: Vec::new(), remembered, _lock: lock, claim };
        layout.write_lockds()?;
        for i in 1..=up.nodes {
            let node = layout.prepare_node(i, nbd.filter(|_| i == 1))?;
            layout.nodes.push(node);
        }
        layout.remember()?;
        link(&layout.dir.join("nbd.sock"), Path::new("n1/nbd.sock"))?;
        Ok(layout)
    }

    /// Waits a little for the lockds. If they have lost their data, they are a new cluster, which the agents must not refuse.
    pub(super) async fn join_lockds(&mut self) -> anyhow::Result<()> {
        // Another cluster's lockd could have taken a TCP port, but not these sockets.
        let sockets = self.lockds.iter().map(|lockd| Address::Unix(lockd.dir.join("lockd.sock")));
        let lockds = Lockds::new(sockets.collect(), None);
        let reach = async {
            while lockds.connect_any(0, None).await.is_err() {
                tokio::time::sleep(LOCKDS_POLL).await;
            }
        };
        let _ = tokio::time::timeout(LOCKDS_WITHIN, reach).await;
        let Some(cluster) = lockds.cluster() else { return Ok(()) };
        if has_replicas(&self.dir) && self.claim.is_none() {
            self.claim = Claim::take(&self.dir, Some(cluster))?;
        }
        for saved in self.nodes.iter().map(|node| node.config.state.join("cluster")) {
            if whole::text(&saved).is_ok_and(|id| id.trim() != cluster.to_string()) {
                tell_once(
                    "",
                    "lockd's data is gone, so it starts as a new cluster; volumes and snapshots are unaffected, but locks and keys are lost",
                );
                std::fs::remove_file(&saved).with_context(|| format!("cannot remove {}", saved.display()))?;
            }
        }
        Ok(())
    }

    fn lockd_addresses(&self) -> Vec<SocketAddr> {
        self.lockds.iter().map(|lockd| lockd.listens).collect()
    }

    fn write_lockds(&self) -> anyhow::Result<()> {
        let peers: Vec<_> = self.lockds.iter().map(|lockd| lockd.peer).collect();
        for lockd in &self.lockds {
            make_dir(&lockd.dir)?;
            let mut alone =
                LockdConfig::alone(lockd.node.clone(), lockd.dir.join("data"), vec![lockd.listens]);
            let socket = lockd.dir.join("lockd.sock");
            // In a directory whose name is too long for a socket there is none.
            alone.listen_unix = Some(socket).filter(|path| path.as_os_str().len() <= SOCKET_PATH_BYTES_MAX);
            let config = match self.lockds.len() {
                1 => alone,
                _ => LockdConfig { peer_listen: Some(lockd.peer), peers: peers.clone(), ..alone },
            };
            let text = toml::to_string(&config).context("a configuration has a text")?;
            write(&lockd.dir.join("lockd.toml"), &text)?;
        }
        Ok(())
    }

    /// A node's configuration: what stands there is kept but for what must fit the rest.
    fn prepare_node(&self, number: u32, nbd_tcp: Option<SocketAddr>) -> anyhow::Result<NodeDir> {
        let node = node_name(number);
        let dir = self.dir.join(node.as_str());
        make_dir(&dir)?;
        let path = dir.join("agent.toml");
        let fresh = NodeConfig::new(node, self.pool.clone(), self.lockd_addresses(), &dir);
        let config = match whole::text(&path) {
            Ok(text) => {
                let found = NodeConfig::read(&Hosts::default().resolve_in(&text, &path)?, &path)?;
                if found.etcd.is_some() {
                    bail!(
                        "{}: csnap up runs a lockd of its own; remove [etcd], or start this node with csnap agent --config",
                        path.display()
                    );
                }
                let NodeConfig { node, pool, lockd, agent_sock, state, nbd_unix, .. } = fresh;
                // Everything here is this machine's.
                NodeConfig { node, pool, lockd, agent_sock, state, nbd_unix, nbd_tcp, tls: None, ..found }
            }
            Err(error) if error.kind() == ErrorKind::NotFound => NodeConfig { nbd_tcp, ..fresh },
            Err(error) => return Err(error).with_context(|| path.display().to_string()),
        };
        let text = toml::to_string(&config).context("a configuration has a text")?;
        NodeConfig::parse(&text, &path)?;
        write(&path, &text)?;
        if config.nbd_unix_group.is_some() {
            [&self.dir, &dir].into_iter().try_for_each(|dir| allow_search(dir))?;
        }
        Ok(NodeDir { dir, config })
    }

    fn remember(&self) -> anyhow::Result<()> {
        let text = toml::to_string(&self.remembered).context("plain fields have a text")?;
        write(&self.dir.join("up.toml"), &text)
    }

    /// Whether the first volume was made in this life of the directory or an earlier one.
    pub(super) fn first_volume_made(&self) -> bool {
        self.remembered.first_volume_made
    }

    /// It is made.
    pub(super) fn remember_first_volume(&self) -> anyhow::Result<()> {
        let remembered = Remembered { first_volume_made: true, ..self.remembered.clone() };
        let text = toml::to_string(&remembered).context("plain fields have a text")?;
        write(&self.dir.join("up.toml"), &text)
    }

    /// What a person needs to go on: where the exporters are, with the first volume's name if it is still there.
    pub(super) fn announcement(&self, has_first_volume: bool) -> String {
        let first = Target { volume: first_volume(), snapshot: None };
        let uri =
            |base: String| if has_first_volume { text::nbd_uri(&base, &first.to_string()) } else { base };
        let unix = format!("nbd+unix:///?socket={}", percent_encoded(&self.dir.join("nbd.sock")));
        let tcp = self.nodes.iter().filter_map(|node| {
            let address = node.config.nbd_tcp?;
            let needs_tls = node.config.nbd_tls.is_some() && !Address::from(address).is_local();
            Some(format!("{}://{address}", if needs_tls { "nbds" } else { "nbd" }))
        });
        let lines = std::iter::once(unix).chain(tcp).map(|base| format!("  {}\n", uri(base)));
        format!("csnap is up in {}; ^C stops it\n{}", self.dir.display(), lines.collect::<String>())
    }
}

/// Whether a store or a group of lockds has ever been set up in the directory.
fn has_replicas(dir: &Path) -> bool {
    ["store1", "lockd2"].iter().any(|replica| dir.join(replica).exists())
}

/// The first volume of an empty directory.
pub(super) fn first_volume() -> Name {
    Name::new("demo").expect("letters are a name")
}

/// Three lockds for three nodes or more, else one. Never fewer than there were: those that are left out would be missed by
/// the others, who need a majority. Also chooses the ports of the stores.
fn choose_lockds(dir: &Path, nodes: u32, remembered: &mut Remembered) -> anyhow::Result<Vec<LockdDir>> {
    let wanted = if nodes >= GROUP { GROUP as usize } else { 1 };
    let count = wanted.max(remembered.lockd_ports.len());
    let mut last = remembered.lockd_ports.clone();
    last.resize(count, 0);
    last.extend(&remembered.peer_ports);
    last.resize(2 * count, 0);
    last.extend(&remembered.store_ports);
    let mut ports = free_ports(&last, last.len())?;
    remembered.store_ports = ports.split_off(2 * count);
    let (lockd_ports, peer_ports) = ports.split_at(count);
    remembered.lockd_ports = lockd_ports.to_vec();
    remembered.peer_ports = if count > 1 { peer_ports.to_vec() } else { Vec::new() };
    let local = |port: u16| SocketAddr::from(([127, 0, 0, 1], port));
    let lockd = |(i, (port, peer)): (u32, (&u16, &u16))| {
        let name = format!("lockd{i}");
        let dir = dir.join(&name);
        LockdDir { name, node: node_name(i), dir, listens: local(*port), peer: local(*peer) }
    };
    Ok((1..).zip(lockd_ports.iter().zip(peer_ports)).map(lockd).collect())
}

/// Takes the directory for this process, until it ends.
fn take(dir: &Path) -> anyhow::Result<File> {
    let path = dir.join("up.lock");
    let file = File::options().create(true).truncate(false).read(true).write(true).mode(0o600).open(&path);
    let mut file = file.with_context(|| format!("cannot open {}", path.display()))?;
    match flock(&file, FlockOperation::NonBlockingLockExclusive) {
        Ok(()) => {}
        Err(rustix::io::Errno::WOULDBLOCK) => {
            let pid = whole::text(&path).unwrap_or_default();
            bail!(
                "{} is in use by another csnap up (process {}); stop it, or use another --dir",
                dir.display(),
                pid.trim()
            );
        }
        Err(error) => return Err(error).with_context(|| format!("cannot lock {}", path.display())),
    }
    // Only for the message above, so a full disk need not take it.
    let _ = file.set_len(0).and_then(|()| writeln!(file, "{}", std::process::id()));
    Ok(file)
}

/// A directory keeps its pool: its agents' state and its lockd's terms belong to that one. `None` if it is replicated.
fn choose_pool(dir: &Path, up: &args::Up, remembered: &mut Remembered) -> anyhow::Result<Option<PathBuf>> {
    let (own, wanted) = (dir.join("pool"), up.pool.as_deref());
    match (remembered.store_ports.is_empty(), up.replicated) {
        (false, _) if wanted.is_some() => {
            bail!("{} already has a replicated pool; omit --pool, or use another --dir", dir.display())
        }
        (false, _) => return Ok(None),
        (true, true) if !remembered.lockd_ports.is_empty() => bail!(
            "{} already has a pool that is not replicated; omit --replicated, or use another --dir",
            dir.display()
        ),
        (true, true) => {
            remembered.store_ports = vec![0; if up.nodes >= GROUP { GROUP as usize } else { 1 }];
            return Ok(None);
        }
        (true, false) => {}
    }
    let known = remembered.pool.clone().or_else(|| (!remembered.lockd_ports.is_empty()).then(|| own.clone()));
    let pool = wanted.map(pool::absolute).transpose()?.or(known.clone()).unwrap_or(own.clone());
    if let Some(known) = known.filter(|known| *known != pool) {
        bail!(
            "{} already uses the pool {}; omit --pool, or use another --dir",
            dir.display(),
            known.display()
        );
    }
    remembered.pool = (pool != own).then(|| pool.clone());
    Ok(Some(pool))
}

fn read_remembered(path: &Path) -> anyhow::Result<Remembered> {
    match whole::text(path) {
        Ok(text) => config_file::parse(&text).map_err(|what| {
            anyhow::anyhow!("{}: {what}; delete the file to have it recreated", path.display())
        }),
        Err(error) if error.kind() == ErrorKind::NotFound => Ok(Remembered::default()),
        Err(error) => Err(error).with_context(|| path.display().to_string()),
    }
}

/// `count` free ports: those of last time where they are free.
fn free_ports(last: &[u16], count: usize) -> anyhow::Result<Vec<u16>> {
    // All are held until all are chosen, so that none is chosen twice.
    let mut held = Vec::new();
    for i in 0..count {
        let last = last
            .get(i)
            .filter(|port| **port != 0)
            .and_then(|port| TcpListener::bind(("127.0.0.1", *port)).ok());
        held.push(match last {
            Some(listener) => listener,
            None => free_port(Ipv4Addr::LOCALHOST.into()).context("no free loopback port")?,
        });
    }
    held.iter().map(|listener| Ok(listener.local_addr()?.port())).collect()
}

/// Holds the address, with a free port for 0; waits for an exporter that is about to end.
async fn hold_address(wanted: SocketAddr) -> anyhow::Result<TcpListener> {
    if wanted.port() == 0 {
        return free_port(wanted.ip())
            .with_context(|| format!("use --nbd to choose an address other than {wanted}"));
    }
    let until = tokio::time::Instant::now() + PORT_WITHIN;
    loop {
        match TcpListener::bind(wanted) {
            Ok(listener) => return Ok(listener),
            Err(error) if error.kind() == ErrorKind::AddrInUse && tokio::time::Instant::now() < until => {
                tokio::time::sleep(PORT_AGAIN).await;
            }
            Err(error) => bail!(
                "cannot listen on {wanted}: {error}; choose another address with --nbd (port 0 takes a free one)"
            ),
        }
    }
}

/// Makes `path` a link to `target`, whatever was there.
fn link(path: &Path, target: &Path) -> anyhow::Result<()> {
    if path.read_link().is_ok_and(|found| found == target) {
        return Ok(());
    }
    match std::fs::remove_file(path) {
        Err(error) if error.kind() != ErrorKind::NotFound => {
            return Err(error).with_context(|| path.display().to_string());
        }
        _ => {}
    }
    std::os::unix::fs::symlink(target, path).with_context(|| path.display().to_string())
}
