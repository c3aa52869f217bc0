//! The commands that change the members.

use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::Context;
use csnap::{Cluster, Consent};
use csnap_admin::process::notice;
use csnap_admin::{PoolName, fail, one_line, scrub};
use csnap_proto::Name;
use csnap_transport::certificate::Roots;
use csnap_transport::os::draw;
use futures_util::future::join_all;

use super::local::Local;
use super::reboot;
use crate::authority::Directory;
use crate::core::changes::Change;
use crate::core::host::Host;
use crate::core::record::{Duty, Member, Record, VOTERS};
use crate::core::service::Service;
use crate::daemon::keys;
use crate::machine::address;
use crate::token::{self, Token};
use crate::wire::{Overview, Report, Request};
use crate::{authority, ca, groups};

/// An agent reports its dead server to the next one at once, and again every 0.5 s.
const REPORTS_WITHIN: Duration = Duration::from_secs(2);

/// Returns the token, and its expiry in seconds since 1970.
pub async fn token(dir: &Path, host: Host, seconds: i64, is_witness: bool) -> anyhow::Result<(String, i64)> {
    let (local, secret) = (without(dir, &host.name).await?, draw());
    local
        .ask_authority::<()>(&Request::Change(Change::Invite {
            host: host.clone(),
            hash: token::hash(&secret),
            seconds,
            is_witness,
        }))
        .await?;
    let Overview { record, .. } = local.ask_authority(&Request::Overview).await?;
    if record.members.contains_key(&host.name) {
        notice(format_args!(
            "{} is a member, and the join fences it; use the token only if its former system is erased or powered off",
            host.name
        ));
    }
    let roots = Roots::parse(&record.ca).map_err(anyhow::Error::msg)?.authorities().to_vec();
    let token = Token { host, authority: record.host(&record.authority)?, roots, secret }.encode();
    Ok((token, ca::seconds() + seconds))
}

/// Returns what `new` then has, in words, and whether `old` is still a member.
pub async fn replace(dir: &Path, old: &Name, new: &Name, consent: Consent) -> anyhow::Result<(String, bool)> {
    let change = Change::Replace { old: old.clone(), new: new.clone() };
    let local = if consent == Consent::DryRun { Local::new(dir)? } else { without(dir, old).await? };
    local.check_space(&change, consent).await?;
    let record = local.change(&change).await?;
    let has = duties(record.member(new).context("the replacement was given up")?);
    Ok((has, record.members.contains_key(old)))
}

pub async fn remove(dir: &Path, name: &Name) -> anyhow::Result<()> {
    let (local, change) = (without(dir, name).await?, Change::Remove(name.clone()));
    if *name == local.node {
        fail!(Invalid, "{name} cannot remove itself; run the command on a host that stays");
    }
    local.check_is_server()?;
    let before = local.record()?;
    check_has_no_last_key(&local, &before, name).await?;
    let is_active = |service: &Service| {
        before.members.get(name).is_some_and(|it| it.duty(*service) == Some(Duty::Active))
    };
    for store in before.services().into_iter().filter(|service| *service != Service::Lockd).filter(is_active)
    {
        // A scrub takes long, so the other reasons to refuse come first.
        local.ask_authority::<()>(&Request::Check(change.clone())).await?;
        scrub_before_removal(&before, store.pool(), name).await?;
    }
    move_servers_off(&local, name).await?;
    let record = local.change(&change).await?;
    if record.members.contains_key(name) {
        fail!(Busy, "{name} stays, because the host that was to replace it was removed");
    }
    // The hosts have the revocation list, and each daemon looks at that file once a second.
    tokio::time::sleep(Duration::from_secs(1)).await;
    for service in record.services() {
        let [had, left] = [&before, &record].map(|record| record.keepers(service).len());
        let has_failover = service != Service::Lockd && left == 2 && record.has_tiebreak(service.pool());
        if left < had.min(VOTERS) && !has_failover {
            notice(format_args!(
                "with {left} of {VOTERS} {service}s left, the loss of a host can stop all guests; let a host join, or if another member has a disk, run csnap cluster set-replicas {VOTERS}"
            ));
        }
    }
    Ok(())
}

/// A host that leaves deletes its master keys.
async fn check_has_no_last_key(local: &Local, record: &Record, name: &Name) -> anyhow::Result<()> {
    let ask = async |host: Host| {
        local.client.ask::<Report>(&host, &Request::Report).await.map(|it| (host.name, it))
    };
    let reports = join_all(record.hosts(|_| true).into_iter().map(ask)).await;
    let mut others = keys::of_hosts(reports.iter().flatten().map(|(host, report)| (host, report)));
    let own = others.remove(name.as_str()).unwrap_or_default();
    if let Some(key) = own.iter().find(|key| others.values().all(|keys| !keys.contains(*key))) {
        fail!(
            Busy,
            "{name} would delete the master key {key}, which no other host has; see csnap health, and repeat the command when another has it"
        );
    }
    Ok(())
}

/// Only an agent that outlives its server can report that server dead. Without the report, a shared pool merges no layers.
async fn move_servers_off(local: &Local, name: &Name) -> anyhow::Result<()> {
    for pool in Cluster::new(&local.layout.run).pools() {
        let status = Box::pin(pool.node_status()).await;
        if status.is_ok_and(|status| status.server.node.as_ref() == Some(name)) {
            local.ask_authority::<()>(&Request::Check(Change::Remove(name.clone()))).await?;
            match reboot::move_server(&pool, name)
                .await
                .and_then(|moved| moved.context("no standby is ready"))
            {
                Ok(_) => tokio::time::sleep(REPORTS_WITHIN).await,
                Err(error) => notice(format_args!(
                    "warning: {}; after the removal, run csnap{} node fence {name} --fenced",
                    one_line(&error),
                    pool.own_pool().option()
                )),
            }
        }
    }
    Ok(())
}

pub async fn set_address(dir: &Path, host: &Host) -> anyhow::Result<()> {
    let resolved = Some(address::resolve(host, 0).await?.ip()).filter(|ip| ip.to_string() != host.address);
    Local::new(dir)?.change(&Change::SetAddress(host.clone(), resolved)).await.map(drop)
}

/// Returns the hosts that then have a replica, and those that run lockd.
pub async fn set_replicas(
    dir: &Path,
    count: usize,
    hosts: Vec<Name>,
    consent: Consent,
) -> anyhow::Result<[Vec<Name>; 2]> {
    let (local, pool) = (Local::new(dir)?, Cluster::new(dir).own_pool());
    let change = Change::SetReplicas { pool, count, hosts };
    local.check_space(&change, consent).await?;
    let record = local.change(&change).await?;
    Ok([Service::Store(pool), Service::Lockd].map(|service| record.keepers(service)))
}

async fn scrub_before_removal(record: &Record, pool: PoolName, name: &Name) -> anyhow::Result<()> {
    let (survey, option) = (groups::stores(record, pool).await.survey().await, pool.option());
    if survey.leader().is_some() && survey.member(name).is_none() {
        return Ok(());
    }
    notice(format_args!("verifying the replicas first; csnap{option} store remove {name} would skip that"));
    let otherwise = format!(
        "copy its replica's directory, and run csnap{option} store scrub while it is up, or accept the loss with csnap{option} store remove {name}"
    );
    scrub::check_is_dispensable(&survey, name, &otherwise).await
}

pub(super) fn duties(member: &Member) -> String {
    let each = Vec::from_iter(member.services().map(|service| format!("a {service}")));
    match &each[..] {
        [] if member.is_witness => "no lockd, because it would not be the third".to_owned(),
        _ if member.is_witness => "a lockd, as a witness".to_owned(),
        [] => "an agent only".to_owned(),
        [only] => only.clone(),
        [first @ .., last] => format!("{} and {last}", first.join(", ")),
    }
}

/// This host, after it has taken the authority if the host `lost` has that, and is down.
async fn without(dir: &Path, lost: &Name) -> anyhow::Result<Local> {
    let local = Local::new(dir)?;
    let record = local.record()?;
    if record.authority == *lost && local.has_lost_authority(&record).await? {
        if record.is_witness(&local.node) {
            fail!(
                Unavailable,
                "{lost} has the authority, and does not answer; run the command on another server"
            );
        }
        notice(format_args!("{lost} has the authority, and does not answer; {} takes it", local.node));
        set_authority(dir, None).await?;
    }
    Ok(local)
}

/// Without a directory, the host gets a CA of its own. Returns the host's name.
pub async fn set_authority(dir: &Path, directory: Option<&Path>) -> anyhow::Result<Name> {
    let local = Local::new(dir)?;
    let directory = directory.map_or_else(|| own_authority_dir(&local), |named| Ok(named.to_owned()))?;
    authority::renew_expired(&local.layout, &local.node, &directory)?;
    take_authority(&Local::new(dir)?, &directory).await.map(|()| local.node)
}

/// A directory on this host that can sign for the cluster. It is created if there is none.
pub(super) fn own_authority_dir(local: &Local) -> anyhow::Result<PathBuf> {
    let record = local.record()?;
    if record.authority == local.node && Directory::open(&record.authority_dir).is_ok() {
        return Ok(record.authority_dir);
    }
    authority::stand_in(&local.layout, &local.node, &record)
}

async fn take_authority(local: &Local, dir: &Path) -> anyhow::Result<()> {
    let dir = dir.canonicalize().with_context(|| format!("cannot read {}", dir.display()))?;
    local.ask_own::<()>(&Request::TakeAuthority { dir, is_install: false }).await?;
    local.wait_while(|_| false, None).await.map(drop)
}
