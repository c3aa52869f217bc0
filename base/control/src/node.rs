//! A node's one configuration file, `agent.toml`: the agent, the server and the exporter of the node each read from it
//! what they need. It is read once, at start; unknown keys are refused.

mod fence;

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::path::{Path, PathBuf};

use csnap_proto::access::Grant;
use csnap_proto::limits::PATH_BYTES_MAX;
use csnap_proto::{ClusterId, Name, quantity};
use csnap_transport::{Account, Address, SOCKET_PATH_BYTES_MAX, TlsConfig, check_listen, config_file};
use serde::{Deserialize, Serialize};

pub use self::fence::{FenceConfig, Parameter};

/// Highest priority: room for any scheme, short in a table.
pub const PRIORITY_MAX: u32 = 1_000_000;

/// A node's configuration. The agent, the server and the exporter of the node read the same file. Leases do
/// not affect data safety: a longer lease only delays a takeover.
///
/// A key that ends in `_bytes` takes a number, or a size such as `"1.5G"`; all units are powers of 1024. A key that
/// ends in `_ms` takes a number, or a duration such as `"1500ms"` or `"2s"`. Host names are resolved once, when the agent starts.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct NodeConfig {
    /// Name of the node, unique in the cluster. Keep it for the life of the pool.
    pub node: Name,
    /// Absolute path of the pool's directory on this node, `rados://[USER@]CEPH_POOL/NAME`, or `replicated://HOST:PORT,…`.
    pub pool: PathBuf,
    /// List of lockd addresses, each `HOST:PORT` or `unix:/PATH`. At least one is required, unless
    /// `[etcd]` is set. Without `[tls]`, only loopback addresses and unix sockets are allowed.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub lockd: Vec<Address>,
    /// Id of the lockd cluster, 32 hexadecimal digits. A lockd with another id is refused. If unset, the
    /// agent takes the id of the first lockd that it reaches and saves it in the file `cluster` under
    /// `state`. Remove that file after deliberately recreating the lockds.
    #[serde(default, skip_serializing_if = "Option::is_none", with = "hexadecimal")]
    pub cluster: Option<ClusterId>,
    /// Elect the server with etcd instead of lockd. Needs a build with `--features etcd`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub etcd: Option<EtcdConfig>,
    /// Absolute path of the agent's unix socket, at most 107 bytes.
    pub agent_sock: PathBuf,
    /// Absolute path of the directory for the agent's persistent state. It must be local to the node and
    /// survive reboots.
    pub state: PathBuf,
    /// How the server and the exporter do I/O on the pool. The journal is always written and synced by a thread,
    /// which is faster.
    #[serde(default)]
    pub io: Io,
    /// `HOST:PORT` that this node's server listens on. Every node must be able to reach it, so `0.0.0.0` is not
    /// allowed. Port 0 picks a free port.
    #[serde(default = "default_server_listen")]
    pub server_listen: SocketAddr,
    /// Absolute path of the exporter's unix socket, at most 107 bytes. Only root, the exporter's user and
    /// `nbd_unix_group` can connect.
    pub nbd_unix: PathBuf,
    /// Group of the exporter's unix socket, by name or number. Its members can read and write every volume.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub nbd_unix_group: Option<Account>,
    /// `HOST:PORT` that the exporter listens on. Without `[nbd_tls]`, only a loopback address is allowed.
    #[serde(default)]
    pub nbd_tcp: Option<SocketAddr>,
    /// Local users, by name or number, who may use `nbd_tcp` without TLS, beside root and the exporter's own user.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub nbd_tcp_users: Option<Vec<Account>>,
    /// Certificate for TLS on `nbd_tcp`, with the same keys as `[tls]`. Clients on other hosts must use TLS
    /// and present a certificate from the same CA.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub nbd_tls: Option<TlsConfig>,
    /// Exports that each TLS client may attach, by the name in its certificate, such as `backup = ["*@*"]`.
    /// `VOL` grants a volume and its snapshots, `VOL@*` only its snapshots, and `*` stands for every volume.
    /// An operator certificate may attach everything. Needs `[nbd_tls]`.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub nbd_access: BTreeMap<Name, Vec<Grant>>,
    /// `HOST:PORT` on which the agent serves Prometheus metrics over HTTP, at `/metrics`. There is no TLS and no authentication: anyone who
    /// reaches the address can read the names and the activity of the volumes.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub metrics_listen: Option<SocketAddr>,
    /// Absolute paths of the directories below which `volume create --origin` may adopt files and devices. If
    /// unset, there is no limit. The active server enforces it, so use the same value on every node.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub origin_dirs: Option<Vec<PathBuf>>,
    /// Priority of this node in the election of the server, 0 to 1000000. The highest priority is preferred,
    /// and a node with 0 never serves. `csnap node priority` overrides this key.
    #[serde(default = "default_priority")]
    pub priority: u32,
    /// Whether the server moves back to a node with a higher priority.
    #[serde(default = "default_failback")]
    pub failback: Failback,
    /// How long that node must have been ready before an automatic failback, 1 to 86400000 ms.
    #[serde(default = "default_failback_after_ms", deserialize_with = "quantity::millis")]
    pub failback_after_ms: u64,
    /// Lease of the agent's lockd session, 300 to 60000 ms. The server of a lost node is replaced after this
    /// time. With etcd it is rounded up to whole seconds, and is at least 2 s.
    #[serde(default = "default_lease_ms", deserialize_with = "quantity::millis")]
    pub lease_ms: u64,
    /// Interval between lease renewals, from 10 ms to a third of `lease_ms`.
    #[serde(default = "default_renew_ms", deserialize_with = "quantity::millis")]
    pub renew_ms: u64,
    /// Interval at which the agent pings its server, 10 to 10000 ms.
    #[serde(default = "default_ping_ms", deserialize_with = "quantity::millis")]
    pub ping_ms: u64,
    /// The agent kills a server that does not answer a ping within this time, from `ping_ms` to 60000 ms.
    /// A server that is busy gets longer, and the time grows while the host is overloaded.
    #[serde(default = "default_ping_timeout_ms", deserialize_with = "quantity::millis")]
    pub ping_timeout_ms: u64,
    /// When there is no server, a node waits this long for each node that ranks above it before it tries to
    /// take over, 1 to 10000 ms.
    #[serde(default = "default_place_step_ms", deserialize_with = "quantity::millis")]
    pub place_step_ms: u64,
    /// Lease of client sessions with the server, 1000 to 600000 ms.
    #[serde(default = "default_client_lease_ms", deserialize_with = "quantity::millis")]
    pub client_lease_ms: u64,
    /// What this node's server does when the pool is full. Use the same value on every node.
    #[serde(default)]
    pub on_full: OnFull,
    /// Low-space threshold in bytes. With less free space in the pool, the server logs a warning and, with
    /// `on_full = "drop-snapshots"`, starts deleting snapshots.
    #[serde(default = "default_full_below_bytes", deserialize_with = "quantity::bytes")]
    pub full_below_bytes: u64,
    /// Approximate size in bytes of the server's cache of chunk maps, at least 4 MiB. The rest is read from
    /// the pool on demand. The server's total memory is about 64 MiB more than this.
    #[serde(default = "default_map_cache_bytes", deserialize_with = "quantity::bytes")]
    pub map_cache_bytes: u64,
    /// Limit in bytes, per volume, of a client's cache of which chunks are not shared with a snapshot, or of
    /// where a snapshot's chunks are stored.
    #[serde(default = "default_unique_cache_bytes", deserialize_with = "quantity::bytes")]
    pub unique_cache_bytes: u64,
    /// Lower bound of the exporter's early writeback threshold, in bytes per volume, at least 1 MiB.
    /// Writeback starts when a guest's unflushed data equals what the disk writes in 3 s, clamped between
    /// this value and 16 times this value. 0 leaves writeback to the kernel, which makes snapshots of busy
    /// guests slower.
    #[serde(default = "default_writeback_bytes", deserialize_with = "quantity::bytes")]
    pub writeback_bytes: u64,
    /// How this node's exporter reads snapshot data that is still shared with an in-place volume.
    #[serde(default)]
    pub snapshot_reads: SnapshotReads,
    /// The node's certificate, for TLS connections to lockd and to servers. Set it on every node or on none. Without it,
    /// only lockds on this host can be used, and connections to servers are authenticated by the pool's secret. As with any TOML table, put it after the plain keys.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub tls: Option<TlsConfig>,
    /// Tables `[fence.NODE]`, the same on every node, that let the server power a lost node off. Each has the key `agent`, such as
    /// `"fence_ipmilan"`, and that program's parameters. With a password among them, the file is refused if other users can read it. RADOS and replicated pools need none.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub fence: BTreeMap<Name, FenceConfig>,
}

/// How files are read and written.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Io {
    /// io_uring if the kernel supports it and the pool is on a local file system, otherwise threads.
    #[default]
    Auto,
    /// io_uring; startup fails if it is unavailable.
    Uring,
    /// Plain system calls in a pool of threads, visible to tracers and sandboxes.
    Threads,
}

/// What the server does when the pool is full.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum OnFull {
    /// Writes that need new space fail with ENOSPC.
    #[default]
    Enospc,
    /// Snapshots are deleted to make room; see `csnap snapshot priority`.
    DropSnapshots,
}

/// How to read snapshot data that is still shared with an in-place volume.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum SnapshotReads {
    /// The server validates each read afterwards, so readers never block writers.
    #[default]
    FourMessage,
    /// The server locks the chunks first. This saves one round trip, but writers wait for readers.
    ThreeMessage,
}

/// Any free port of this machine.
fn default_server_listen() -> SocketAddr {
    SocketAddr::from(([127, 0, 0, 1], 0))
}

/// Room below and above.
fn default_priority() -> u32 {
    100
}

fn default_failback() -> Failback {
    Failback::Auto
}

/// Long enough that a node which flaps does not drag the server along.
fn default_failback_after_ms() -> u64 {
    5000
}

/// Six renewals; far above any pause of a healthy machine.
fn default_lease_ms() -> u64 {
    1500
}

fn default_renew_ms() -> u64 {
    250
}

fn default_ping_ms() -> u64 {
    100
}

/// Five pings: a server that is merely busy answers within one.
fn default_ping_timeout_ms() -> u64 {
    500
}

/// Above the time in which lockd's news of a vacancy reaches every node and the best one's answer returns.
fn default_place_step_ms() -> u64 {
    40
}

fn default_client_lease_ms() -> u64 {
    15_000
}

/// What a fast disk takes in some seconds: who writes new space is not stopped meanwhile.
fn default_full_below_bytes() -> u64 {
    1 << 30
}

/// A third of a second of a slow disk.
fn default_writeback_bytes() -> u64 {
    64 << 20
}

/// Below that a guest would be synced every few writes.
const WRITEBACK_BYTES_MIN: u64 = 1 << 20;

fn default_map_cache_bytes() -> u64 {
    64 << 20
}

/// Below that hardly a page of each map would stay.
const MAP_CACHE_BYTES_MIN: u64 = 4 << 20;

fn default_unique_cache_bytes() -> u64 {
    64 << 20
}

/// Ids as people copy them.
mod hexadecimal {
    use csnap_proto::ClusterId;
    use serde::{Deserialize, Deserializer, Serializer, de};

    pub(super) fn serialize<S: Serializer>(id: &Option<ClusterId>, serializer: S) -> Result<S::Ok, S::Error> {
        match id {
            Some(id) => serializer.collect_str(id),
            None => serializer.serialize_none(),
        }
    }

    pub(super) fn deserialize<'de, D: Deserializer<'de>>(
        deserializer: D,
    ) -> Result<Option<ClusterId>, D::Error> {
        String::deserialize(deserializer)?.parse().map(Some).map_err(de::Error::custom)
    }
}

/// Why a configuration is of no use: one line for people.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{path}: {what}")]
pub struct ConfigError {
    /// The file.
    pub path: String,
    /// What is wrong with it.
    pub what: String,
}

impl NodeConfig {
    /// Defaults for a node whose sockets and state lie in `dir`.
    #[must_use]
    pub fn new(node: Name, pool: PathBuf, lockd: Vec<SocketAddr>, dir: &Path) -> Self {
        Self {
            node,
            pool,
            lockd: lockd.into_iter().map(Address::Tcp).collect(),
            cluster: None,
            etcd: None,
            agent_sock: dir.join("agent.sock"),
            state: dir.join("state"),
            io: Io::default(),
            server_listen: default_server_listen(),
            nbd_unix: dir.join("nbd.sock"),
            nbd_unix_group: None,
            nbd_tcp: None,
            nbd_tcp_users: None,
            metrics_listen: None,
            origin_dirs: None,
            nbd_tls: None,
            nbd_access: BTreeMap::new(),
            priority: default_priority(),
            failback: default_failback(),
            failback_after_ms: default_failback_after_ms(),
            lease_ms: default_lease_ms(),
            renew_ms: default_renew_ms(),
            ping_ms: default_ping_ms(),
            ping_timeout_ms: default_ping_timeout_ms(),
            place_step_ms: default_place_step_ms(),
            client_lease_ms: default_client_lease_ms(),
            on_full: OnFull::default(),
            full_below_bytes: default_full_below_bytes(),
            map_cache_bytes: default_map_cache_bytes(),
            unique_cache_bytes: default_unique_cache_bytes(),
            writeback_bytes: default_writeback_bytes(),
            snapshot_reads: SnapshotReads::default(),
            tls: None,
            fence: BTreeMap::new(),
        }
    }

    /// Parses and checks a configuration; `path` is named in errors.
    pub fn parse(text: &str, path: &Path) -> Result<Self, ConfigError> {
        let config = Self::read(text, path)?;
        config.check().map_err(|what| ConfigError { path: path.display().to_string(), what })?;
        Ok(config)
    }

    /// Parses one of which something is to be replaced before it is checked.
    pub fn read(text: &str, path: &Path) -> Result<Self, ConfigError> {
        config_file::parse(text).map_err(|what| ConfigError { path: path.display().to_string(), what })
    }

    /// Refuses a key of the node that was appended below a table which takes any key. Only an agent that starts checks this, so that such
    /// a slip never keeps a running node from restarting its server or its exporter.
    pub fn check_no_stray_keys(&self) -> Result<(), String> {
        let own = config_file::keys_of::<Self>();
        // Some fence agents have a parameter `node`. No agent has one with these endings.
        let is_own = |key: &str| {
            key != "node" && own.contains(&key) || key.ends_with("_ms") || key.ends_with("_bytes")
        };
        let of_fences = self.fence.iter().flat_map(|(node, fence)| {
            fence.parameters.keys().map(move |key| (format!("fence.{node}"), key.as_str()))
        });
        let of_clients = self.nbd_access.keys().map(|client| ("nbd_access".to_owned(), client.as_str()));
        match of_fences.chain(of_clients).find(|(_, key)| is_own(key)) {
            Some((table, key)) => Err(format!(
                "`{key}` in [{table}] does not belong to that table; move it above the first [table]"
            )),
            None => Ok(()),
        }
    }

    fn check(&self) -> Result<(), String> {
        for (key, path) in [
            ("pool", &self.pool),
            ("agent_sock", &self.agent_sock),
            ("state", &self.state),
            ("nbd_unix", &self.nbd_unix),
        ]
        .into_iter()
        .chain(self.origin_dirs.iter().flatten().map(|dir| ("each of origin_dirs", dir)))
        {
            let text = path.to_str().ok_or_else(|| format!("{key} must be UTF-8"))?;
            // The driver checks the rest of an address.
            let is_address =
                key == "pool" && ["rados:", "replicated:"].iter().any(|scheme| text.starts_with(scheme));
            if !(path.is_absolute() || is_address) || text.len() > PATH_BYTES_MAX {
                return Err(format!("{key} must be an absolute path of at most {PATH_BYTES_MAX} bytes"));
            }
        }
        for (key, path) in [("agent_sock", &self.agent_sock), ("nbd_unix", &self.nbd_unix)] {
            if path.as_os_str().len() > SOCKET_PATH_BYTES_MAX {
                return Err(format!(
                    "{key} is longer than the limit of {SOCKET_PATH_BYTES_MAX} bytes for a unix socket \
                     path; use a shorter directory"
                ));
            }
        }
        if self.server_listen.ip().is_unspecified() {
            // It is published as it stands, and other nodes connect to it.
            return Err("server_listen must be an address of this node that every node reaches".to_owned());
        }
        match (&self.etcd, self.lockd.is_empty()) {
            (None, false) => {}
            (Some(etcd), true) => etcd.check()?,
            (None, true) => {
                return Err(
                    "no lock service is configured; set lockd to at least one address, or add an [etcd] \
                     table"
                        .to_owned(),
                );
            }
            (Some(_), false) => {
                return Err("lockd and [etcd] are both set; remove one of them".to_owned());
            }
        }
        let (tls, nbd_tls) = ((self.tls.as_ref(), "tls"), (self.nbd_tls.as_ref(), "nbd_tls"));
        for (config, table) in [tls, nbd_tls] {
            config.map_or(Ok(()), |config| config.check(table))?;
        }
        check_listen(tls, "lockd", self.lockd.iter().cloned())?;
        check_listen(nbd_tls, "nbd_tcp", self.nbd_tcp)?;
        if self.nbd_tls.is_none() && !self.nbd_access.is_empty() {
            return Err("[nbd_access] needs [nbd_tls], because clients are identified by their certificates"
                .to_owned());
        }
        for (node, fence) in &self.fence {
            fence.check().map_err(|what| format!("[fence.{node}]: {what}"))?;
        }
        let listens = [("server_listen", Some(self.server_listen)), ("nbd_tcp", self.nbd_tcp)];
        let is_same = |at: SocketAddr| {
            self.metrics_listen.is_some_and(|own| {
                at.port() != 0
                    && own.port() == at.port()
                    && (own.ip() == at.ip() || own.ip().is_unspecified() || at.ip().is_unspecified())
            })
        };
        if let Some((key, _)) = listens.into_iter().find(|(_, at)| at.is_some_and(is_same)) {
            return Err(format!("metrics_listen and {key} have the same port; change one of them"));
        }
        if self.priority > PRIORITY_MAX {
            return Err(format!("priority must be at most {PRIORITY_MAX}"));
        }
        if (1..WRITEBACK_BYTES_MIN).contains(&self.writeback_bytes) {
            return Err(format!(
                "writeback_bytes must be at least {WRITEBACK_BYTES_MIN}, or 0 to disable early writeback"
            ));
        }
        if self.map_cache_bytes < MAP_CACHE_BYTES_MIN {
            return Err(format!("map_cache_bytes must be at least {MAP_CACHE_BYTES_MIN}"));
        }
        let times = [
            ("lease_ms", self.lease_ms, 300, 60_000),
            ("renew_ms", self.renew_ms, 10, self.lease_ms / 3),
            ("ping_ms", self.ping_ms, 10, 10_000),
            ("ping_timeout_ms", self.ping_timeout_ms, self.ping_ms, 60_000),
            ("place_step_ms", self.place_step_ms, 1, 10_000),
            ("failback_after_ms", self.failback_after_ms, 1, 86_400_000),
            ("client_lease_ms", self.client_lease_ms, 1000, 600_000),
        ];
        for (key, value, min, max) in times {
            if !(min..=max).contains(&value) {
                return Err(format!("{key} is {value}, and must lie between {min} and {max}"));
            }
        }
        Ok(())
    }
}

/// Whether the server moves back to a node with a higher priority.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum Failback {
    /// Automatically after `failback_after_ms`, unless that node's last takeovers failed.
    Auto,
    /// Only by `csnap server move`.
    Manual,
}

/// Longest prefix, bytes.
const PREFIX_BYTES_MAX: usize = 128;

/// The etcd cluster that elects the server instead of lockd.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct EtcdConfig {
    /// List of the etcd members' client addresses, each a numeric `IP:PORT`.
    pub endpoints: Vec<SocketAddr>,
    /// Prefix of csnap's keys in etcd, 1 to 128 printable characters without spaces. It must be the same on
    /// every node of a pool, and different for each pool.
    pub prefix: String,
}

impl EtcdConfig {
    /// What is wrong with it, in one line.
    pub(crate) fn check(&self) -> Result<(), String> {
        if self.endpoints.is_empty() {
            return Err("etcd.endpoints needs at least one address".to_owned());
        }
        let prefix = self.prefix.trim_end_matches('/');
        if prefix.is_empty()
            || prefix.len() > PREFIX_BYTES_MAX
            || !prefix.bytes().all(|byte| byte.is_ascii_graphic())
        {
            return Err(format!(
                "etcd.prefix must be 1 to {PREFIX_BYTES_MAX} printable characters without spaces, and \
                 unique to the pool"
            ));
        }
        Ok(())
    }

    /// What every key begins with.
    #[must_use]
    pub fn key_prefix(&self) -> String {
        format!("{}/", self.prefix.trim_end_matches('/'))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const GOOD: &str = r#"
        node = "n1"
        pool = "/srv/pool"
        lockd = ["127.0.0.1:7000"]
        agent_sock = "/run/csnap/agent.sock"
        state = "/var/lib/csnap"
        nbd_unix = "/run/csnap/nbd.sock"
    "#;

    fn parse(text: &str) -> Result<NodeConfig, ConfigError> {
        NodeConfig::parse(text, Path::new("agent.toml"))
    }

    #[test]
    fn defaults_are_those_of_the_documentation() {
        let config = parse(GOOD).expect("good");
        assert_eq!((config.lease_ms, config.renew_ms), (1500, 250));
        assert_eq!((config.ping_ms, config.ping_timeout_ms, config.place_step_ms), (100, 500, 40));
        assert_eq!((config.priority, config.failback, config.io), (100, Failback::Auto, Io::Auto));
    }

    #[test]
    fn sizes_and_durations_may_have_units() {
        let config =
            parse(&format!("{GOOD}\nlease_ms = '2.5s'\nrenew_ms = '300'\nmap_cache_bytes = '512 MiB'"))
                .expect("good");
        assert_eq!((config.lease_ms, config.renew_ms, config.map_cache_bytes), (2500, 300, 512 << 20));
    }

    #[test]
    fn what_was_written_is_read_again() {
        let config = parse(GOOD).expect("good");
        let text = toml::to_string(&config).expect("encodes");
        assert_eq!(parse(&text).expect("good"), config);
        let more = "cluster = \"000102030405060708090a0b0c0d0e0f\"\n[tls]\nca = \"/ca\"\ncert = \"/cert\"\nkey = \"/key\"";
        let config = parse(&format!("{GOOD}\n{more}")).expect("good");
        let text = toml::to_string(&config).expect("encodes");
        assert_eq!(parse(&text).expect("good"), config);
        let etcd = EtcdConfig {
            endpoints: vec![SocketAddr::from(([10, 0, 0, 1], 2379))],
            prefix: "/csnap/a".to_owned(),
        };
        assert_eq!(etcd.key_prefix(), "/csnap/a/");
        let config = NodeConfig { lockd: Vec::new(), etcd: Some(etcd), ..config };
        let text = toml::to_string(&config).expect("encodes");
        assert_eq!(parse(&text).expect("good"), config);
    }

    #[test]
    fn lockds_of_other_machines_need_certificates() {
        let other = GOOD.replace("127.0.0.1:7000\"", "unix:/run/lockd.sock\", \"10.0.0.1:7000\"");
        let error = parse(&other).expect_err("refused").to_string();
        assert!(error.contains("`lockd` has 10.0.0.1:7000") && error.lines().count() == 1, "{error}");
        parse(&format!("{other}\n[tls]\nca = \"/ca\"\ncert = \"/cert\"\nkey = \"/key\"")).expect("good");
    }

    #[test]
    fn mistakes_are_told_in_plain_words_with_their_line() {
        for (change, expected) in [
            ("priority = '3'", "line 9: `priority` must be a whole number without quotes, and not negative"),
            ("priority = 5000000000", "line 9: `priority` must be a smaller number"),
            ("failback = true", "line 9: `failback` must be \"auto\" or \"manual\""),
            ("origin_dirs = '/srv'", "line 9: `origin_dirs` must be a list in square brackets"),
            ("nbd_tcp = 10809", "line 9: `nbd_tcp` must be text in quotes"),
            ("tls = true", "line 9: `tls` must be a table"),
            ("nbd_unix_group = true", "line 9: `nbd_unix_group`: give a name in quotes, or a numeric id"),
            ("[tls]\nca = '/ca'", "line 9: the key `cert` in [tls] is missing"),
            ("[tls]\nkeys = '/k'", "line 10: `keys` in [tls] is an unknown key; the keys are ca, cert, key"),
            (
                "[etcd]\nlease_ms = 900",
                "line 10: `lease_ms` in [etcd] does not belong to that table; move it above the first [table]",
            ),
        ] {
            assert_eq!(parse(&format!("{GOOD}\n{change}")).expect_err(change).what, expected);
        }
    }

    #[test]
    fn a_key_of_the_node_does_not_pass_for_a_parameter_of_a_fence_agent() {
        let check = |key: &str| {
            let config = parse(&format!("{GOOD}\n[fence.n2]\nagent = 'fence_x'\n{key} = 5")).expect("good");
            config.check_no_stray_keys()
        };
        for key in ["priority", "nbd_unix_group", "lease_ms", "leese_ms"] {
            assert!(check(key).expect_err(key).contains(&format!("`{key}` in [fence.n2]")));
        }
        assert_eq!(["node", "power_timeout"].map(check), [Ok(()), Ok(())]);
    }

    #[test]
    fn every_error_names_the_file_and_the_key() {
        for (change, key) in [
            ("prioritty = 3", "prioritty"),
            ("priority = 2000000", "priority"),
            ("writeback_bytes = 64", "writeback_bytes"),
            ("map_cache_bytes = 4000", "map_cache_bytes"),
            ("renew_ms = 501", "renew_ms"),
            ("ping_timeout_ms = 1", "ping_timeout_ms"),
            ("failback = \"never\"", "never"),
            ("io = \"mmap\"", "mmap"),
            ("pool_shared = true", "pool_shared"),
            ("server_listen = \"0.0.0.0:7\"", "server_listen"),
            ("origin_dirs = [\"images\"]", "origin_dirs"),
            ("lease_ms = \"soon\"", "not a duration"),
            ("map_cache_bytes = \"64Q\"", "unknown unit"),
            ("cluster = \"7\"", "32 hexadecimal digits"),
            ("nbd_tcp = \"10.0.0.1:7\"", "no [nbd_tls]"),
            ("[nbd_access]\nann = [\"a b\"]", "VOL@*"),
            ("[nbd_access]\nann = [\"a\"]", "needs [nbd_tls]"),
            ("[tls]\nca = \"/ca\"\ncert = \"cert\"\nkey = \"/key\"", "`cert` in [tls]"),
        ] {
            let error = parse(&format!("{GOOD}\n{change}")).expect_err(change).to_string();
            assert!(error.starts_with("agent.toml: ") && error.contains(key), "{error}");
            assert_eq!(error.lines().count(), 1, "{error}");
        }
        for (etcd, key) in [
            ("[etcd]\nendpoints = []\nprefix = \"p\"", "etcd.endpoints"),
            ("[etcd]\nendpoints = [\"10.0.0.1:2379\"]\nprefix = \"/\"", "etcd.prefix"),
            ("[etcd]\nendpoints = [\"10.0.0.1:2379\"]", "prefix"),
            ("", "lockd"),
        ] {
            let without = GOOD.replace("lockd = [\"127.0.0.1:7000\"]", "");
            let error = parse(&format!("{without}\n{etcd}")).expect_err(etcd).to_string();
            assert!(error.contains(key) && error.lines().count() == 1, "{error}");
        }
        let both = format!("{GOOD}\n[etcd]\nendpoints = [\"10.0.0.1:2379\"]\nprefix = \"p\"");
        assert!(parse(&both).expect_err("both").to_string().contains("both set"));
        let name = GOOD.replace("\"n1\"", "\"a/b\"");
        assert!(parse(&name).expect_err("name").to_string().contains("a name starts with"));
        let relative = GOOD.replace("/srv/pool", "pool");
        assert!(parse(&relative).expect_err("relative").to_string().contains("absolute"));
    }
}
