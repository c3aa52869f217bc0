//! `csnap cluster init` and `add`. They keep the authority, `cluster.toml` and the bundles in one directory.

use std::fs::DirBuilder;
use std::os::unix::fs::DirBuilderExt;
use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::Context;
use csnap::internal::fail;
use csnap::internal::pool;
use csnap_proto::{Name, Role};
use csnap_storage::posix::directory;
use serde::{Deserialize, Serialize};
use serde_json::json;

use super::bundle::{self, Bundle, Credentials, FORMAT, Shared};
use super::core::changes::check_new;
use super::core::record::{ROLES, Settings, VOTERS};
use super::files::{self, ADMINISTRATOR, PUBLIC};
use crate::args::Host;
use crate::args::cert::{AUTHORITY_DAYS, CERTIFICATE_DAYS};
use crate::commands::{self, cert};
use crate::output;

const PLAN: &str = "cluster.toml";

/// `cluster.toml`. Once the cluster has a member record, the authority keeps this file equal to it.
#[derive(Serialize, Deserialize)]
pub(super) struct Plan {
    format: u32,
    pub(super) hosts: Vec<Host>,
    /// The host that has this directory.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(super) authority: Option<Name>,
    #[serde(default = "default_certificate_seconds")]
    pub(super) certificate_seconds: i64,
    pub(super) cluster: Shared,
}

fn default_certificate_seconds() -> i64 {
    i64::from(CERTIFICATE_DAYS) * 86_400
}

impl Plan {
    pub(super) fn read(dir: &Path) -> anyhow::Result<Self> {
        bundle::read(&dir.join(PLAN), "a cluster.toml")
    }

    pub(super) fn write(&self, dir: &Path) -> anyhow::Result<()> {
        files::write(&dir.join(PLAN), &toml::to_string(self)?, PUBLIC, None).map(drop)
    }

    fn add_host(&self, dir: &Path, host: &Host) -> anyhow::Result<PathBuf> {
        let lifetime = Duration::from_secs(self.certificate_seconds.unsigned_abs());
        for role in
            ROLES.into_iter().filter(|role| *role != Role::Lockd || self.cluster.lockds.contains(host))
        {
            cert::issue(dir, role, host.name.clone(), std::slice::from_ref(&host.address), lifetime)?;
        }
        let file = bundle_file(dir, &host.name);
        files::write(&file, &self.bundle(dir, host)?.to_text()?, ADMINISTRATOR, None).map(|_| file)
    }

    /// From the files as they are now. Fails if the host has kept a key to itself.
    pub(super) fn bundle(&self, dir: &Path, host: &Host) -> anyhow::Result<Bundle> {
        let read =
            |role, extension| commands::config::read(&files::credential(dir, role, &host.name, extension));
        let credentials =
            |role| anyhow::Ok(Credentials { cert: read(role, "pem")?, key: read(role, "key")? });
        Ok(Bundle {
            format: FORMAT,
            checksum: None,
            host: host.clone(),
            authority: (self.authority.as_ref() == Some(&host.name))
                .then(|| dir.canonicalize())
                .transpose()?,
            cluster: self.cluster.clone(),
            ca: commands::config::read(&dir.join("ca.pem"))?,
            node: credentials(Role::Node)?,
            operator: credentials(Role::Operator)?,
            lockd: self.cluster.lockds.contains(host).then(|| credentials(Role::Lockd)).transpose()?,
        })
    }
}

pub(super) fn bundle_file(dir: &Path, host: &Name) -> PathBuf {
    dir.join(format!("{host}.bundle"))
}

/// `pool` is a location, or else the directory of each replica.
pub(super) async fn init(
    json: bool,
    pool: &Path,
    is_replicated: bool,
    out: &Path,
    certificate_seconds: i64,
    hosts: Vec<Host>,
) -> anyhow::Result<()> {
    if is_replicated && (hosts.len() < VOTERS || !pool.is_absolute()) {
        fail!(
            Invalid,
            "--replicated needs at least {VOTERS} hosts, and the absolute path of a directory on them"
        );
    }
    hosts.iter().enumerate().try_for_each(|(nth, host)| check_new(&hosts[..nth], host))?;
    let pool = pool::absolute(pool)?;
    let Some(pool_text) = pool.to_str().filter(|text| !text.contains(char::is_control)) else {
        fail!(Invalid, "the pool's path must be UTF-8, without control characters");
    };
    if std::path::absolute(out)?.starts_with(&pool) {
        fail!(Invalid, "--out must lie outside the pool");
    }
    let is_new = !out.exists();
    if !is_new
        && std::fs::read_dir(out).with_context(|| format!("cannot read {}", out.display()))?.next().is_some()
    {
        fail!(
            Exists,
            "{} is not empty; choose another --out, or add a host with csnap cluster add",
            out.display()
        );
    }
    DirBuilder::new()
        .recursive(true)
        .mode(0o700)
        .create(out)
        .with_context(|| format!("cannot create {}", out.display()))?;
    let lockds = hosts[..if hosts.len() >= VOTERS { VOTERS } else { 1 }].to_vec();
    let (pool, pool_id, replica_dir) = if is_replicated {
        (files::replicated_pool(&lockds), String::new(), Some(pool_text.to_owned()))
    } else {
        let pool_id =
            shared_pool(&pool).await.inspect_err(|_| drop(is_new.then(|| std::fs::remove_dir(out))))?;
        (pool_text.to_owned(), pool_id, None)
    };
    let cluster = Shared { pool, pool_id, lockds, replica_dir, replicas: None, settings: Settings::new() };
    let authority = hosts.iter().find(|host| host.is_this_machine()).map(|host| host.name.clone());
    let plan = Plan { format: FORMAT, hosts, authority, certificate_seconds, cluster };
    cert::create_authority(out, &"csnap".parse()?, AUTHORITY_DAYS)?;
    let bundles =
        plan.hosts.iter().map(|host| plan.add_host(out, host)).collect::<anyhow::Result<Vec<_>>>()?;
    plan.write(out)?;
    if plan.authority.is_none() {
        output::note(format_args!(
            "this machine is none of the hosts; for tokens and renewals, copy {} to one, and run csnap cluster set-authority there",
            out.display()
        ));
    }
    if plan.hosts.len() == 2 {
        output::note(format_args!(
            "with two hosts only {} runs lockd, and no server can take over while it is down",
            plan.hosts[0].name
        ));
    }
    report(json, &plan.hosts, &bundles)
}

pub(super) fn add(json: bool, out: &Path, host: Host) -> anyhow::Result<()> {
    let _lock = cert::lock(out);
    let mut plan = Plan::read(out)?;
    check_new(&plan.hosts, &host)?;
    let bundle = plan.add_host(out, &host)?;
    plan.hosts.push(host.clone());
    plan.write(out)?;
    report(json, &[host], &[bundle])
}

/// The directory that `init` wrote, where the user has not named it.
pub(super) fn find(dir: &Path) -> anyhow::Result<PathBuf> {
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

/// The id of the shared pool at `path`, which is created if need be.
async fn shared_pool(path: &Path) -> anyhow::Result<String> {
    if let Some(parent) = path.parent().filter(|parent| parent.is_absolute() && !directory::exists(parent)) {
        fail!(
            NotFound,
            "{} does not exist; mount the shared file system on this host first",
            parent.display()
        );
    }
    match pool::open(path).await {
        Ok(pool) if pool.toml.shared => Ok(pool.id().to_string()),
        Ok(_) => fail!(
            Invalid,
            "the pool {} was created without --shared, so only one host can use it; choose a new directory",
            path.display()
        ),
        Err(_) => Ok(commands::pool::create(path, true).await?.0.to_string()),
    }
}

fn report(json: bool, hosts: &[Host], bundles: &[PathBuf]) -> anyhow::Result<()> {
    let pairs = hosts.iter().zip(bundles.iter().map(|bundle| bundle.to_string_lossy()));
    if json {
        let bundles: Vec<_> = pairs
            .map(|(host, bundle)| json!({ "node": host.name, "address": host.address, "bundle": bundle }))
            .collect();
        return output::json(&json!({ "bundles": bundles }));
    }
    let line = |(host, bundle): (&Host, std::borrow::Cow<str>)| {
        format!(
            "copy {} to {}, and run there: csnap cluster install {}.bundle\n",
            output::quoted(&bundle),
            host.address,
            host.name
        )
    };
    output::print(&pairs.map(line).collect::<String>())
}
