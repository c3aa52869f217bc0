//! `csnap cluster init` and `add`, which make a bundle for each host.

use std::fs::DirBuilder;
use std::os::unix::fs::DirBuilderExt;
use std::path::{Path, PathBuf};

use anyhow::Context;
use csnap_admin::installed::Installed;
use csnap_admin::process::notice;
use csnap_admin::{fail, pool};

use crate::bundle::{FORMAT, Shared};
use crate::ca::{self, AUTHORITY_DAYS};
use crate::core::changes::check_new;
use crate::core::host::Host;
use crate::core::record::{Settings, VOTERS};
use crate::machine::{files, shared_pool};
use crate::plan::{self, Plan};

/// Each host, with the path of its bundle.
pub type Bundles = Vec<(Host, PathBuf)>;

/// `pool` is a location, or else the directory of each replica.
pub async fn init(
    pool: &Path,
    is_replicated: bool,
    out: &Path,
    certificate_seconds: i64,
    mut hosts: Vec<Host>,
    witness: Option<Host>,
) -> anyhow::Result<Bundles> {
    if is_replicated && !pool.is_absolute() {
        fail!(Invalid, "--replicated needs the absolute path of a directory on the hosts");
    }
    match (&witness, hosts.len()) {
        (Some(_), 1) => {
            fail!(Invalid, "a witness needs two servers; name both, or add it later with csnap cluster token")
        }
        (Some(_), 3..) => {
            fail!(Invalid, "three hosts need no witness; leave --witness out, or name only two servers")
        }
        _ => {}
    }
    let (servers, witnesses) = (hosts.clone(), Vec::from_iter(witness.iter().map(|host| host.name.clone())));
    hosts.extend(witness);
    hosts.iter().enumerate().try_for_each(|(nth, host)| check_new(&hosts[..nth], host))?;
    let pool = pool::absolute(pool)?;
    let pool_text = location_text(&pool)?;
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
    let replicas = servers[..servers.len().min(VOTERS)].to_vec();
    let (pool, pool_id, replica_dir) = if is_replicated {
        (files::replicated_pool(&replicas, 0), String::new(), Some(pool_text.to_owned()))
    } else {
        let opened = async {
            let id = shared_pool::open_or_create(&pool).await?;
            shared_pool::check_is_unserved(&pool).await.map(|()| id)
        };
        let pool_id =
            Box::pin(opened).await.inspect_err(|_| drop(is_new.then(|| std::fs::remove_dir(out))))?;
        (pool_text.to_owned(), pool_id, None)
    };
    let replicas = Some(replicas).filter(|replicas| is_replicated && *replicas != lockds);
    let cluster =
        Shared { pool, pool_id, lockds, replica_dir, replicas, witnesses, settings: Settings::new() };
    let authority = servers.iter().find(|host| host.is_this_machine()).map(|host| host.name.clone());
    let plan = Plan { format: FORMAT, hosts, authority, certificate_seconds, cluster };
    ca::create_authority(out, &"csnap".parse()?, AUTHORITY_DAYS)?;
    let bundles =
        plan.hosts.iter().map(|host| plan.add_host(out, host)).collect::<anyhow::Result<Vec<_>>>()?;
    plan.write(out)?;
    if plan.authority.is_none() {
        notice(format_args!(
            "this machine is none of the servers; for tokens and renewals, copy {} to one, and run csnap cluster set-authority there",
            out.display()
        ));
    }
    if plan.hosts.len() == 2 {
        notice(format_args!(
            "with two hosts only {} runs lockd, and no server can take over while it is down; a third machine corrects that, with csnap cluster token --witness",
            plan.hosts[0].name
        ));
    }
    Ok(plan.hosts.into_iter().zip(bundles).collect())
}

pub(super) fn location_text(pool: &Path) -> anyhow::Result<&str> {
    match pool.to_str().filter(|text| !text.contains(char::is_control)) {
        Some(text) if Installed::under(Path::new("/")).has_daemons_files_in(pool) => {
            fail!(Invalid, "csnap keeps its own files in {text}; choose another place, such as /srv/csnap")
        }
        Some(text) => Ok(text),
        None => fail!(Invalid, "the pool's path must be UTF-8, without control characters"),
    }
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
