//! The files that `cluster init` writes.

use std::path::{Path, PathBuf};

use csnap_admin::{PoolName, fail};
use csnap_proto::{Name, Role};
use csnap_transport::certificate::{Certificate, Roots, public_key};
use csnap_transport::secret;
use serde::{Deserialize, Serialize};

use crate::core::host::Host;
use crate::core::record::{Record, Settings, VOTERS};
use crate::core::service::Service;
use crate::machine::config;
use crate::machine::files::{self, Addresses};

/// Of bundles and `cluster.toml`.
pub(crate) const FORMAT: u32 = 1;

/// What every host must agree on.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) struct Shared {
    pub(crate) pool: String,
    /// Empty for a replicated pool, which is created only once its stores run.
    pub(crate) pool_id: String,
    pub(crate) lockds: Vec<Host>,
    /// The directory of each replica.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) replica_dir: Option<String>,
    /// The hosts that have a replica, if they are not those that run lockd.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) replicas: Option<Vec<Host>>,
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub(crate) witnesses: Vec<Name>,
    #[serde(default, skip_serializing_if = "Settings::is_empty")]
    pub(crate) settings: Settings,
}

impl Shared {
    pub(crate) fn of(record: &Record) -> Self {
        let [lockds, replicas] =
            [Service::Lockd, Service::STORE].map(|service| record.hosts(|member| member.runs(service)));
        Self {
            pool: if replicas.is_empty() {
                record.pool.clone()
            } else {
                files::replicated_pool(&replicas, 0)
            },
            pool_id: record.pool_id.clone(),
            replica_dir: record.replica_dir.clone(),
            replicas: Some(replicas).filter(|replicas| !replicas.is_empty() && *replicas != lockds),
            lockds,
            witnesses: record.hosts(|member| member.is_witness).into_iter().map(|host| host.name).collect(),
            settings: record.settings.clone(),
        }
    }

    pub(crate) fn addresses(&self, own: &Host) -> Addresses {
        let replicas = self.replica_dir.as_ref().map(|_| self.replicas.as_ref().unwrap_or(&self.lockds));
        let [lockds, replicas] =
            [self.lockds.clone(), replicas.cloned().unwrap_or_default()].map(|mut hosts| {
                hosts.sort_by(|a, b| a.name.cmp(&b.name));
                hosts
            });
        let (has_tiebreak, is_witness) =
            (lockds.len() >= VOTERS && replicas.len() == 2, self.witnesses.contains(&own.name));
        Addresses {
            own: own.clone(),
            lockds,
            replicas,
            pool: PoolName::FIRST,
            slot: 0,
            has_tiebreak,
            is_witness,
        }
    }
}

/// Everything that one host needs, as a TOML file.
#[derive(Clone, Serialize, Deserialize)]
pub(crate) struct Bundle {
    pub(crate) format: u32,
    /// Earlier releases wrote none.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) checksum: Option<String>,
    pub(crate) host: Host,
    /// The authority's directory, if it is on this host.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) authority: Option<PathBuf>,
    pub(crate) cluster: Shared,
    /// The authority's certificate.
    pub(crate) ca: String,
    pub(crate) node: Credentials,
    pub(crate) operator: Credentials,
    pub(crate) lockd: Option<Credentials>,
}

/// In PEM.
#[derive(Clone, Serialize, Deserialize)]
pub(crate) struct Credentials {
    pub(crate) cert: String,
    pub(crate) key: String,
}

impl Bundle {
    pub(crate) fn credentials(&self) -> impl Iterator<Item = (Role, &Credentials)> {
        [(Role::Node, &self.node), (Role::Operator, &self.operator)]
            .into_iter()
            .chain(self.lockd.iter().map(|lockd| (Role::Lockd, lockd)))
    }

    pub(crate) fn to_text(&self) -> anyhow::Result<String> {
        let body = toml::to_string(&Self { checksum: Some(self.checksum()), ..self.clone() })?;
        Ok(format!("# For csnap cluster install on {}. This file holds private keys.\n{body}", self.host))
    }

    /// Covers the values, so that a mail program's white space does not count. The pool's location is checked against its id instead.
    fn checksum(&self) -> String {
        let mut covered = Self { checksum: None, ..self.clone() };
        covered.cluster.pool.clear();
        let text = serde_json::to_string(&covered).unwrap_or_default().replace("\\n", "").replace(' ', "");
        blake3::hash(text.as_bytes()).to_hex()[..16].to_owned()
    }

    pub(crate) fn read(file: &Path) -> anyhow::Result<Self> {
        let bundle: Self = parse(&config::read(file)?, file, "a bundle")?;
        secret::check_private(file, &file.metadata()?)
            .map_err(|why| csnap::Error::new(csnap::Code::Denied, why))?;
        if let Err(why) = bundle.check() {
            fail!(Invalid, "{} is damaged or incomplete: {why}; copy it again", file.display());
        }
        Ok(bundle)
    }

    fn check(&self) -> Result<(), String> {
        let (roots, cluster) = (Roots::parse(&self.ca)?, &self.cluster);
        for (role, Credentials { cert, key }) in self.credentials() {
            let certificate = Certificate::try_from(cert.clone())?;
            let caller = &certificate.principal.caller;
            if !roots.accept(&certificate)
                || certificate.public_key != public_key(key)?
                || (caller.role, &caller.name) != (role, &self.host.name)
            {
                return Err(format!("the {role} certificate does not match the CA, its key or the host"));
            }
        }
        let rules = [
            (
                self.lockd.is_some() == cluster.lockds.contains(&self.host),
                "its [lockd] table does not match its list of lockds",
            ),
            (
                cluster.replica_dir.is_some() == cluster.pool.starts_with("replicated:"),
                "its `replica_dir` does not match its pool",
            ),
            (
                self.checksum.as_ref().is_none_or(|checksum| *checksum == self.checksum()),
                "its checksum is wrong (after an edit, delete that line)",
            ),
        ];
        rules.into_iter().try_for_each(|(holds, why)| holds.then_some(()).ok_or_else(|| why.to_owned()))
    }
}

/// Parses a bundle or a `cluster.toml`. Errors quote nothing of it, because it may hold keys.
pub(crate) fn parse<T: serde::de::DeserializeOwned>(
    text: &str,
    file: &Path,
    what: &str,
) -> anyhow::Result<T> {
    let table = text.parse::<toml::Table>().unwrap_or_default();
    match table.get("format").and_then(toml::Value::as_integer) {
        Some(format) if format > FORMAT.into() => {
            fail!(Invalid, "{} is from a newer csnap; upgrade this one", file.display())
        }
        _ => table.try_into().or_else(|_| {
            fail!(Invalid, "{} is not {what} from csnap cluster init, or is incomplete", file.display())
        }),
    }
}
