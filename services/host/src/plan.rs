//! The directory that `csnap cluster init` writes: `cluster.toml` and the bundles, beside the CA.

use std::path::{Path, PathBuf};
use std::time::Duration;

use csnap_admin::fail;
use csnap_proto::{Name, Role};
use serde::{Deserialize, Serialize};

use crate::bundle::{self, Bundle, Credentials, FORMAT, Shared};
use crate::ca::{self, CERTIFICATE_DAYS};
use crate::core::host::Host;
use crate::core::record::ROLES;
use crate::machine::config;
use crate::machine::files::{self, ADMINISTRATOR, PUBLIC};

const PLAN: &str = "cluster.toml";

/// `cluster.toml`. Once the cluster has a member record, the authority keeps this file equal to it.
#[derive(Serialize, Deserialize)]
pub(crate) struct Plan {
    pub(crate) format: u32,
    pub(crate) hosts: Vec<Host>,
    /// The host that has this directory.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) authority: Option<Name>,
    #[serde(default = "default_certificate_seconds")]
    pub(crate) certificate_seconds: i64,
    pub(crate) cluster: Shared,
}

fn default_certificate_seconds() -> i64 {
    i64::from(CERTIFICATE_DAYS) * 86_400
}

impl Plan {
    pub(crate) fn read(dir: &Path) -> anyhow::Result<Self> {
        let file = dir.join(PLAN);
        bundle::parse(&config::read(&file)?, &file, "a cluster.toml")
    }

    pub(crate) fn write(&self, dir: &Path) -> anyhow::Result<()> {
        files::write(&dir.join(PLAN), &toml::to_string(self)?, PUBLIC, None).map(drop)
    }

    pub(crate) fn add_host(&self, dir: &Path, host: &Host) -> anyhow::Result<PathBuf> {
        let lifetime = Duration::from_secs(self.certificate_seconds.unsigned_abs());
        for role in
            ROLES.into_iter().filter(|role| *role != Role::Lockd || self.cluster.lockds.contains(host))
        {
            ca::issue(dir, role, host.name.clone(), std::slice::from_ref(&host.address), lifetime)?;
        }
        let file = bundle_file(dir, &host.name);
        files::write(&file, &self.bundle(dir, host)?.to_text()?, ADMINISTRATOR, None).map(|_| file)
    }

    /// From the files as they are now. Fails if the host has kept a key to itself.
    pub(crate) fn bundle(&self, dir: &Path, host: &Host) -> anyhow::Result<Bundle> {
        let read = |role, extension| config::read(&files::credential(dir, role, &host.name, extension));
        let credentials = |role| {
            anyhow::Ok(Credentials {
                cert: read(role, "pem")?,
                key: config::read_secret(&files::credential(dir, role, &host.name, "key"))?,
            })
        };
        Ok(Bundle {
            format: FORMAT,
            checksum: None,
            host: host.clone(),
            authority: (self.authority.as_ref() == Some(&host.name))
                .then(|| dir.canonicalize())
                .transpose()?,
            cluster: self.cluster.clone(),
            ca: config::read(&dir.join("ca.pem"))?,
            node: credentials(Role::Node)?,
            operator: credentials(Role::Operator)?,
            lockd: self.cluster.lockds.contains(host).then(|| credentials(Role::Lockd)).transpose()?,
        })
    }
}

pub(crate) fn bundle_file(dir: &Path, host: &Name) -> PathBuf {
    dir.join(format!("{host}.bundle"))
}

/// The directory that `init` wrote, where the user has not named it.
pub(crate) fn find(dir: &Path) -> anyhow::Result<PathBuf> {
    let has_plan = |dir: &PathBuf| dir.join(PLAN).is_file();
    if let Some(found) = [dir, Path::new(".")].into_iter().map(Path::to_owned).find(has_plan) {
        return Ok(found);
    }
    match &std::fs::read_dir(".")?.flatten().map(|entry| entry.path()).filter(has_plan).collect::<Vec<_>>()[..]
    {
        [only] => Ok(only.clone()),
        _ => fail!(NotFound, "cannot tell which directory csnap cluster init wrote; name it with --out"),
    }
}
