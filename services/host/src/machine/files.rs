//! The files of an installed host: their text, and how they are written.

use std::fs::Permissions;
use std::os::unix::fs::{MetadataExt, PermissionsExt, fchown};
use std::path::{Path, PathBuf};

use anyhow::Context;
use csnap_admin::PoolName;
use csnap_admin::installed::{Installed, POOLS};
use csnap_proto::{Name, Role};
use csnap_transport::whole;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use toml_edit::{DocumentMut, Item, Value};

use crate::core::host::Host;
use crate::core::record::{Record, Settings};
use crate::core::service::{Service, daemon_of, split_daemon};

pub(crate) const LOCKD_PORT: u16 = 7000;
pub(crate) const SERVER_PORT: u16 = 7001;
pub(crate) const PEER_PORT: u16 = 7002;
pub(crate) const STORE_PORT: u16 = 7003;
pub(crate) const HOST_PORT: u16 = 7004;
pub(crate) const FIRST_PORTS: [u16; 5] = [LOCKD_PORT, SERVER_PORT, PEER_PORT, STORE_PORT, HOST_PORT];

/// A further pool's server and stores listen ten ports higher for each slot.
pub(crate) fn port_in(slot: u16, first: u16) -> u16 {
    first + 10 * slot
}

/// The ports on which a host of this cluster may listen.
pub(crate) fn ports_of(record: &Record) -> Vec<u16> {
    let further =
        record.pools.values().flat_map(|pool| [SERVER_PORT, STORE_PORT].map(|port| port_in(pool.slot, port)));
    FIRST_PORTS.into_iter().chain(further).collect()
}

/// Modes of the files. They belong to the installing user, and to the group of the daemons.
pub(crate) const PUBLIC: u32 = 0o644;
pub(crate) const DAEMONS: u32 = 0o640;
pub(crate) const ADMINISTRATOR: u32 = 0o600;

/// As in `packaging/csnap.sysusers`.
const NBD_GROUP: &str = "csnap-nbd";

/// The keys that should be the same on all hosts.
pub(crate) const INHERITED: [(&str, &[&str]); 3] = [
    ("agent", &["client_lease_ms", "full_below_bytes", "on_full"]),
    ("lockd", &["fast_elections"]),
    ("store", &["journal_bytes", "quorum"]),
];

/// The keys that may have the host's own address.
const LISTENERS: [&str; 5] = ["listen", "metrics_listen", "nbd_tcp", "peer_listen", "server_listen"];

/// The addresses in a host's configuration of one pool.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub(crate) struct Addresses {
    pub(crate) own: Host,
    pub(crate) lockds: Vec<Host>,
    /// Empty unless the pool is replicated.
    pub(crate) replicas: Vec<Host>,
    #[serde(default)]
    pub(crate) pool: PoolName,
    #[serde(default)]
    pub(crate) slot: u16,
    /// See [`Record::has_tiebreak`].
    #[serde(default)]
    pub(crate) has_tiebreak: bool,
    #[serde(default)]
    pub(crate) is_witness: bool,
}

impl Addresses {
    pub(crate) fn of(record: &Record, node: &Name, pool: PoolName) -> anyhow::Result<Self> {
        let [lockds, replicas] =
            [Service::Lockd, Service::Store(pool)].map(|service| record.hosts(|member| member.runs(service)));
        let (own, slot) = (record.host(node)?, record.live_pool(pool)?.slot);
        let (has_tiebreak, is_witness) = (record.has_tiebreak(pool), record.is_witness(node));
        Ok(Self { own, lockds, replicas, pool, slot, has_tiebreak, is_witness })
    }

    pub(crate) fn runs(&self, service: Service) -> bool {
        if service == Service::Lockd { &self.lockds } else { &self.replicas }.contains(&self.own)
    }

    /// The services that this host runs, and whose files belong to this pool.
    pub(crate) fn services(&self) -> impl Iterator<Item = Service> {
        let all = [Service::Store(self.pool), Service::Lockd].into_iter();
        all.filter(|service| service.pool() == self.pool && self.runs(*service))
    }

    /// The keys of a daemon's file that list other hosts.
    fn lists(&self, daemon: &str) -> Vec<(&'static str, Value)> {
        let lockds = |port| self.lockds.iter().map(|host| host.at(port)).collect();
        let stores =
            self.replicas.iter().map(|host| (host.name.as_str(), host.at(port_in(self.slot, STORE_PORT))));
        match split_daemon(daemon).0 {
            "lockd" => vec![("peers", lockds(PEER_PORT))],
            "store" if self.has_tiebreak => {
                vec![("replicas", stores.collect()), ("lockd", lockds(LOCKD_PORT))]
            }
            "store" => vec![("replicas", stores.collect())],
            _ if self.replicas.is_empty() => vec![("lockd", lockds(LOCKD_PORT))],
            _ => vec![
                ("pool", replicated_pool(&self.replicas, self.slot).into()),
                ("lockd", lockds(LOCKD_PORT)),
            ],
        }
    }

    /// The text of a daemon's file with these addresses. Its other keys and its comments stay.
    pub(crate) fn put_into(&self, text: &str, daemon: &str, former: &Host) -> anyhow::Result<String> {
        let mut file: DocumentMut = text.parse()?;
        for (key, value) in self.lists(daemon) {
            match file.get_mut(key).and_then(Item::as_value_mut) {
                Some(old) => overwrite(old, value),
                None => drop(file.insert(key, value.into())),
            }
        }
        if split_daemon(daemon).0 == "store" && !self.has_tiebreak {
            file.remove("lockd");
        }
        let renumber = |value: &mut Value| {
            let port = value.as_str().and_then(|text| text.rsplit_once(':')?.1.parse().ok());
            if let Some(port) =
                port.filter(|port| value.as_str() == Some(&former.at(*port)) && *former != self.own)
            {
                overwrite(value, self.own.at(port).into());
            }
        };
        for key in LISTENERS {
            match file.get_mut(key).and_then(Item::as_value_mut) {
                Some(Value::Array(values)) => values.iter_mut().for_each(renumber),
                value => value.into_iter().for_each(renumber),
            }
        }
        Ok(file.to_string())
    }
}

/// Keeps the comment behind the value.
fn overwrite(old: &mut Value, mut new: Value) {
    *new.decor_mut() = old.decor().clone();
    *old = new;
}

pub(crate) fn replicated_pool(replicas: &[Host], slot: u16) -> String {
    csnap_storage::replicated::Address::location(
        replicas.iter().map(|host| host.at(port_in(slot, STORE_PORT))),
    )
}

/// What a host's configuration files are made of.
pub(crate) struct Template<'a> {
    pub(crate) layout: &'a Installed,
    pub(crate) addresses: &'a Addresses,
    pub(crate) settings: &'a Settings,
}

impl Template<'_> {
    pub(crate) fn agent(&self, pool: &str, has_nbd_group: bool) -> String {
        let Installed { state, run, .. } = self.layout.of_pool(self.addresses.pool);
        let mut keys = Vec::from_iter(self.addresses.replicas.is_empty().then(|| ("pool", pool.into())));
        keys.extend([
            ("server_listen", self.addresses.own.at(port_in(self.addresses.slot, SERVER_PORT)).into()),
            ("state", path(&state.join("agent"))),
            ("agent_sock", path(&run.join("agent.sock"))),
            ("nbd_unix", path(&run.join("nbd.sock"))),
        ]);
        keys.extend(has_nbd_group.then(|| ("nbd_unix_group", NBD_GROUP.into())));
        self.config("agent", Role::Node, keys)
    }

    pub(crate) fn service(&self, service: Service, dir: &Path) -> String {
        let (own, dir) = (&self.addresses.own, ("dir", path(dir)));
        match service {
            Service::Lockd => {
                let listen = Value::from_iter([own.at(LOCKD_PORT)]);
                let mut keys = vec![dir, ("listen", listen), ("peer_listen", own.at(PEER_PORT).into())];
                keys.extend(self.addresses.is_witness.then(|| ("witness", true.into())));
                self.config("lockd", Role::Lockd, keys)
            }
            Service::Store(_) => self.config("store", Role::Node, vec![dir]),
        }
    }

    pub(crate) fn tls(&self, role: Role) -> String {
        let (dir, node) = (&self.layout.config, &self.addresses.own.name);
        let [ca, cert, key] =
            [dir.join("ca.pem"), credential(dir, role, node, "pem"), credential(dir, role, node, "key")]
                .map(|file| path(&file));
        format!("[tls]\nca = {ca}\ncert = {cert}\nkey = {key}\n")
    }

    fn config(&self, daemon: &str, role: Role, keys: Vec<(&str, Value)>) -> String {
        let keys = [("node", self.addresses.own.name.as_str().into())]
            .into_iter()
            .chain(keys)
            .chain(self.addresses.lists(daemon));
        let inherited = self
            .settings
            .get(daemon)
            .into_iter()
            .flatten()
            .filter_map(|(key, value)| Some((key.as_str(), value.parse().ok()?)));
        let lines: String = keys.chain(inherited).map(|(key, value)| format!("{key} = {value}\n")).collect();
        format!(
            "# csnap cluster keeps the addresses in this file up to date. Put further keys above [tls], and test the file with csnap config check.\n{lines}\n{}",
            self.tls(role)
        )
    }
}

fn path(path: &Path) -> Value {
    path.to_string_lossy().as_ref().into()
}

pub(crate) fn config(layout: &Installed, daemon: &str) -> PathBuf {
    let (kind, pool) = split_daemon(daemon);
    let name = match kind {
        "host" => "operator",
        "devices" => "agent",
        kind => kind,
    };
    layout.of_pool(pool).config.join(name).with_extension("toml")
}

/// The further pools that have a directory for their configuration, if only an empty one.
pub(crate) fn further_pools(layout: &Installed) -> Vec<PoolName> {
    let entries = std::fs::read_dir(layout.config.join(POOLS)).into_iter().flatten().flatten();
    let names = entries.filter_map(|entry| entry.file_name().to_str()?.parse().ok());
    names.filter(|name: &PoolName| !name.is_first()).collect()
}

/// The services that have their file on this host.
pub(crate) fn services(layout: &Installed) -> Vec<Service> {
    let all = [Service::Lockd, Service::STORE]
        .into_iter()
        .chain(further_pools(layout).into_iter().map(Service::Store));
    all.filter(|service| config(layout, &service.daemon()).exists()).collect()
}

/// A certificate or its key, on a host or in the authority's directory.
pub(crate) fn credential(dir: &Path, role: Role, node: &Name, extension: &str) -> PathBuf {
    dir.join(format!("{role}-{node}.{extension}"))
}

/// The keys of a daemon's file; none if it cannot be read.
pub(crate) fn keys(layout: &Installed, daemon: &str) -> toml::Table {
    text(&config(layout, daemon)).parse().unwrap_or_default()
}

/// The ports of csnap's daemons: the standard ones, and those in this host's files.
pub(crate) fn ports(layout: &Installed) -> std::collections::BTreeSet<u16> {
    let agents = layout.pools().into_iter().map(|it| keys(layout, &daemon_of("agent", it.pool)));
    let files = Vec::from_iter(agents.chain([keys(layout, "lockd")]));
    let items = files
        .iter()
        .flat_map(|file| ["pool", "lockd", "server_listen", "peers"].map(|key| file.get(key)))
        .flatten()
        .flat_map(|value| value.as_array().map_or(std::slice::from_ref(value), Vec::as_slice));
    let addresses = items.filter_map(toml::Value::as_str).flat_map(|text| text.split([',', '/']));
    let configured = addresses.filter_map(|address| address.rsplit_once(':')?.1.trim().parse().ok());
    configured.chain(FIRST_PORTS).collect()
}

/// The host's address if it is a loopback address, as when several installations share one machine.
pub(crate) fn loopback_address(layout: &Installed) -> Option<std::net::IpAddr> {
    let of_agent = || keys(layout, "agent").get("server_listen")?.as_str()?.parse().ok();
    let address: std::net::SocketAddr =
        of_agent().or_else(|| text(&layout.witness_file()).trim().parse().ok())?;
    Some(address.ip()).filter(std::net::IpAddr::is_loopback)
}

/// Marks this host as a witness.
pub(crate) fn write_witness_file(layout: &Installed, own: &Host) -> anyhow::Result<()> {
    write(&layout.witness_file(), &format!("{}\n", own.at(HOST_PORT)), PUBLIC, None).map(drop)
}

/// Whether the operator has chosen other ports, or etcd. The record knows neither, so such files are left alone.
pub(crate) fn is_customised(layout: &Installed) -> bool {
    let agent = keys(layout, "agent");
    let text = |key| agent.get(key).map(toml::Value::to_string).unwrap_or_default();
    let has_other_ports =
        |text: &str, port: u16| !text.split(',').all(|address| address.contains(&format!(":{port}")));
    !agent.is_empty()
        && (has_other_ports(&text("lockd"), LOCKD_PORT)
            || text("pool").contains("replicated:") && has_other_ports(&text("pool"), STORE_PORT))
}

/// Empty if the file cannot be read.
pub(crate) fn text(path: &Path) -> String {
    whole::text(path).unwrap_or_default()
}

/// `None` if the file is missing or damaged.
pub(crate) fn read_json<T: DeserializeOwned>(path: &Path) -> Option<T> {
    serde_json::from_str(&text(path)).ok()
}

/// Writes a file durably, and whole or not at all. One that exists keeps its owner and mode. Returns whether the text is new.
pub(crate) fn write(path: &Path, text: &str, mode: u32, group: Option<u32>) -> anyhow::Result<bool> {
    if whole::file(path).is_ok_and(|old| old == text.as_bytes()) {
        return Ok(false);
    }
    let write = || {
        let path = path.canonicalize().or_else(|_| std::path::absolute(path))?;
        let old = path.metadata().ok();
        // Without a group of their own, the daemons run as the installing user.
        let mode = if mode == DAEMONS && group.is_none() { ADMINISTRATOR } else { mode };
        csnap_transport::file::replace_with(&path, text, |file| {
            fchown(file, old.as_ref().map(MetadataExt::uid), old.as_ref().map(MetadataExt::gid).or(group))?;
            file.set_permissions(old.map_or(Permissions::from_mode(mode), |old| old.permissions()))
        })
    };
    write().map(|()| true).with_context(|| format!("cannot write {}", path.display()))
}

/// A file that exists may have been edited or renewed.
pub(crate) fn write_unless_present(
    path: &Path,
    text: &str,
    mode: u32,
    group: Option<u32>,
) -> anyhow::Result<()> {
    if path.exists() { Ok(()) } else { write(path, text, mode, group).map(drop) }
}

/// Gives a file a further extension, if it exists.
pub(crate) fn set_aside(path: &Path, extension: &str) -> anyhow::Result<()> {
    match std::fs::rename(path, path.with_added_extension(extension)) {
        Err(error) if error.kind() == std::io::ErrorKind::NotFound => Ok(()),
        renamed => renamed.with_context(|| format!("cannot rename {}", path.display())),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn new_addresses_leave_the_operators_keys_and_comments() {
        let [former, own]: [Host; 2] = ["n1=10.0.0.1", "n1=fd00::1"].map(|host| host.parse().unwrap());
        let addresses = Addresses {
            own: own.clone(),
            lockds: vec![own.clone()],
            replicas: vec![own],
            pool: PoolName::FIRST,
            slot: 0,
            has_tiebreak: false,
            is_witness: false,
        };
        let agent = |at: &str| {
            format!(
                "# mine\npool = \"replicated://{at}:7003\"\nlockd = [\"{at}:7000\"] # why\nmetrics_listen = \"{at}:9\"\nnbd_tcp = '10.0.0.11:1'\n"
            )
        };
        assert_eq!(addresses.put_into(&agent("10.0.0.1"), "agent", &former).unwrap(), agent("[fd00::1]"));
        let store = addresses
            .put_into("quorum = 'all'\nlockd = []\n[replicas]\nn1 = '10.0.0.1:7003'\n", "store", &former)
            .unwrap();
        assert_eq!(
            store.parse::<toml::Table>().unwrap(),
            toml::toml! { quorum = "all"
            replicas = { n1 = "[fd00::1]:7003" } }
        );
    }
}
