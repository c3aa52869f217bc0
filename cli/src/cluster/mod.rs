//! `csnap cluster`: `plan` makes a bundle for each host, `install` unpacks one, and `services` starts the daemons.

mod install;
mod plan;
mod services;

use std::fmt;
use std::net::IpAddr;
use std::path::Path;
use std::str::FromStr;

use csnap_proto::Name;
use serde::{Deserialize, Serialize};

pub(crate) use self::services::supervise;
use crate::args::Cluster;

const LOCKD_PORT: u16 = 7000;
const SERVER_PORT: u16 = 7001;
const PEER_PORT: u16 = 7002;
const STORE_PORT: u16 = 7003;

/// Of bundles and `cluster.toml`.
const FORMAT: u32 = 1;

pub(crate) async fn run(dir: &Path, json: bool, command: Cluster) -> anyhow::Result<()> {
    match command {
        Cluster::Init { pool, replicated, out, hosts } => {
            let is_replicated = replicated.is_some();
            plan::init(json, &pool.or(replicated).unwrap_or_default(), is_replicated, &out, hosts).await
        }
        Cluster::Add { host, out } => plan::add(json, &out.map_or_else(|| plan::find(dir), Ok)?, host),
        Cluster::Install { bundle, root } => install::run(json, &bundle, root.as_deref()).await,
        Cluster::Supervise { .. } => anyhow::bail!("a daemon is not a command"),
    }
}

/// `NAME=ADDRESS`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(try_from = "String", into = "String")]
pub(crate) struct Host {
    name: Name,
    /// An IP address without brackets, or a host name.
    address: String,
}

impl Host {
    /// As a configuration file has it.
    fn at(&self, port: u16) -> String {
        if self.address.contains(':') {
            format!("[{}]:{port}", self.address)
        } else {
            format!("{}:{port}", self.address)
        }
    }
}

impl FromStr for Host {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let (name, address) = text.split_once('=').ok_or("expected NAME=ADDRESS, such as n1=10.0.0.1")?;
        let name = Name::new(name).map_err(|error| error.to_string())?;
        let is_label = |label: &str| {
            (1..64).contains(&label.len())
                && label.chars().all(|c| c.is_ascii_alphanumeric() || "-_".contains(c))
        };
        let address = match address
            .strip_prefix('[')
            .and_then(|rest| rest.strip_suffix(']'))
            .unwrap_or(address)
            .parse::<IpAddr>()
        {
            Ok(ip) if ip.is_unspecified() || ip.is_multicast() => {
                return Err(format!("{ip} is not the address of one host"));
            }
            Ok(ip) => ip.to_string(),
            Err(_)
                if address.split('.').all(is_label)
                    && address.contains(|c: char| c.is_ascii_alphabetic()) =>
            {
                address.to_ascii_lowercase()
            }
            Err(_) => return Err(format!("{address:?} is not an IP address or a host name; give no port")),
        };
        Ok(Self { name, address })
    }
}

impl fmt::Display for Host {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(formatter, "{}={}", self.name, self.address)
    }
}

impl TryFrom<String> for Host {
    type Error = String;

    fn try_from(text: String) -> Result<Self, String> {
        text.parse()
    }
}

impl From<Host> for String {
    fn from(host: Host) -> Self {
        host.to_string()
    }
}

/// What every host must agree on.
#[derive(Clone, Debug, Serialize, Deserialize)]
struct Shared {
    pool: String,
    /// Empty for a replicated pool, which is created only once its stores run.
    pool_id: String,
    lockds: Vec<Host>,
    /// The directory of a replica, on each of the hosts that run lockd.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    replica_dir: Option<String>,
}

/// Everything that one host needs, as a TOML file.
#[derive(Serialize, Deserialize)]
struct Bundle {
    format: u32,
    host: Host,
    cluster: Shared,
    /// The authority's certificate.
    ca: String,
    node: Credentials,
    operator: Credentials,
    lockd: Option<Credentials>,
}

/// In PEM.
#[derive(Serialize, Deserialize)]
struct Credentials {
    cert: String,
    key: String,
}

/// Reads a bundle or a `cluster.toml`. Errors quote nothing of it, because it may hold keys.
fn read<T: serde::de::DeserializeOwned>(file: &Path, what: &str) -> anyhow::Result<T> {
    let table = crate::commands::config::read(file)?.parse::<toml::Table>().unwrap_or_default();
    match table.get("format").and_then(toml::Value::as_integer) {
        Some(format) if format > FORMAT.into() => {
            crate::failure::fail!(Invalid, "{} is from a newer csnap; upgrade this one", file.display())
        }
        _ => table.try_into().or_else(|_| {
            crate::failure::fail!(
                Invalid,
                "{} is not {what} from csnap cluster init, or is incomplete",
                file.display()
            )
        }),
    }
}
