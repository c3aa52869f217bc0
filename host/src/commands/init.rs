//! `csnap cluster init` and `add`, which make a bundle for each host.

use std::fs::DirBuilder;
use std::os::unix::fs::DirBuilderExt;
use std::path::{Path, PathBuf};

use anyhow::Context;
use csnap::internal::process::notice;
use csnap::internal::{fail, pool};
use csnap_storage::posix::directory;

use crate::bundle::{FORMAT, Shared};
use crate::ca::{self, AUTHORITY_DAYS};
use crate::core::changes::check_new;
use crate::core::host::Host;
use crate::core::record::{Settings, VOTERS};
use crate::machine::files;
use crate::plan::{self, Plan};

/// Each host, with the path of its bundle.
pub type Bundles = Vec<(Host, PathBuf)>;

/// `pool` is a location, or else the directory of each replica.
pub async fn init(
    pool: &Path,
    is_replicated: bool,
    out: &Path,
    certificate_seconds: i64,
    hosts: Vec<Host>,
) -> anyhow::Result<Bundles> {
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
    ca::create_authority(out, &"csnap".parse()?, AUTHORITY_DAYS)?;
    let bundles =
        plan.hosts.iter().map(|host| plan.add_host(out, host)).collect::<anyhow::Result<Vec<_>>>()?;
    plan.write(out)?;
    if plan.authority.is_none() {
        notice(format_args!(
            "this machine is none of the hosts; for tokens and renewals, copy {} to one, and run csnap cluster set-authority there",
            out.display()
        ));
    }
    if plan.hosts.len() == 2 {
        notice(format_args!(
            "with two hosts only {} runs lockd, and no server can take over while it is down",
            plan.hosts[0].name
        ));
    }
    Ok(plan.hosts.into_iter().zip(bundles).collect())
}

pub fn add(dir: &Path, out: Option<PathBuf>, host: Host) -> anyhow::Result<Bundles> {
    let out = &out.map_or_else(|| plan::find(dir), Ok)?;
    let _lock = ca::lock(out);
    let mut plan = Plan::read(out)?;
    check_new(&plan.hosts, &host)?;
    let bundle = plan.add_host(out, &host)?;
    plan.hosts.push(host.clone());
    plan.write(out)?;
    Ok(vec![(host, bundle)])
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
        Err(_) => Ok(pool::create_at(path, true).await?.0.to_string()),
    }
}
