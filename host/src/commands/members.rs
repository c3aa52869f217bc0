//! The commands that change the members.

use std::path::Path;
use std::time::Duration;

use anyhow::Context;
use csnap::internal::process::notice;
use csnap::internal::random::draw;
use csnap::internal::{fail, scrub};
use csnap_proto::Name;
use csnap_transport::certificate::Roots;

use super::local::Local;
use crate::core::changes::Change;
use crate::core::host::Host;
use crate::core::record::{Duty, Member, Record, Service, VOTERS};
use crate::machine::address;
use crate::token::{self, Token};
use crate::wire::Request;
use crate::{authority, ca, groups, plan};

/// Returns the token, and its expiry in seconds since 1970.
pub async fn token(dir: &Path, host: Host, seconds: i64) -> anyhow::Result<(String, i64)> {
    let (local, secret) = (Local::new(dir)?, draw()?);
    local
        .ask_authority::<()>(&Request::Change(Change::Invite {
            host: host.clone(),
            hash: token::hash(&secret),
            seconds,
        }))
        .await?;
    let record = local.record()?;
    let roots = Roots::parse(&record.ca).map_err(anyhow::Error::msg)?.authorities().to_vec();
    let token = Token { host, authority: record.host(&record.authority)?, roots, secret }.encode();
    Ok((token, ca::seconds() + seconds))
}

/// Returns what `new` then has, in words, and whether `old` is still a member.
pub async fn replace(dir: &Path, old: &Name, new: &Name) -> anyhow::Result<(String, bool)> {
    let record = Local::new(dir)?.change(&Change::Replace { old: old.clone(), new: new.clone() }).await?;
    let has = duties(record.member(new).context("the replacement was given up")?);
    Ok((has.to_owned(), record.members.contains_key(old)))
}

pub async fn remove(dir: &Path, name: &Name) -> anyhow::Result<()> {
    let (local, change) = (Local::new(dir)?, Change::Remove(name.clone()));
    if *name == local.node {
        fail!(Invalid, "{name} cannot remove itself; run the command on a host that stays");
    }
    let before = local.record()?;
    if before.members.get(name).is_some_and(|member| member.duty(Service::Store) == Some(Duty::Active)) {
        // A scrub takes long, so the other reasons to refuse come first.
        local.ask_authority::<()>(&Request::Check(change.clone())).await?;
        scrub_before_removal(&before, name).await?;
    }
    let record = local.change(&change).await?;
    if record.members.contains_key(name) {
        fail!(Busy, "{name} stays, because the host that was to replace it was removed");
    }
    // The hosts have the revocation list, and each daemon looks at that file once a second.
    tokio::time::sleep(Duration::from_secs(1)).await;
    for &service in record.services() {
        let [had, left] = [&before, &record].map(|record| record.hosts(|member| member.keeps(service)).len());
        if left < had.min(VOTERS) {
            notice(format_args!(
                "with {left} of {VOTERS} {service}s left, no further one may fail; let a host join, or run csnap cluster replace {name} --with OTHER"
            ));
        }
    }
    Ok(())
}

pub async fn set_address(dir: &Path, host: &Host) -> anyhow::Result<()> {
    let resolved = Some(address::resolve(host, 0).await?.ip()).filter(|ip| ip.to_string() != host.address);
    Local::new(dir)?.change(&Change::SetAddress(host.clone(), resolved)).await.map(drop)
}

async fn scrub_before_removal(record: &Record, name: &Name) -> anyhow::Result<()> {
    let survey = groups::stores(record).await.survey().await;
    if survey.leader().is_some() && survey.member(name).is_none() {
        return Ok(());
    }
    notice(format_args!("verifying the replicas first; csnap store remove {name} would skip that"));
    let otherwise = format!(
        "copy its replica's directory, and run csnap store scrub while it is up, or accept the loss with csnap store remove {name}"
    );
    scrub::check_is_dispensable(&survey, name, &otherwise).await
}

pub(super) fn duties(member: &Member) -> &'static str {
    match Service::ALL.map(|service| member.runs(service)) {
        [true, true] => "a lockd and a replica",
        [true, false] => "a lockd",
        [false, true] => "a replica",
        [false, false] => "an agent only",
    }
}

/// Returns this host's name.
pub async fn set_authority(dir: &Path, directory: &Path) -> anyhow::Result<Name> {
    let Local { layout, node, .. } = Local::new(dir)?;
    authority::renew_expired(&layout, &node, directory)?;
    take_authority(&Local::new(dir)?, directory).await.map(|()| node)
}

async fn take_authority(local: &Local, dir: &Path) -> anyhow::Result<()> {
    let dir = dir.canonicalize().with_context(|| format!("cannot read {}", dir.display()))?;
    local.ask_own::<()>(&Request::TakeAuthority { dir, is_install: false }).await?;
    local.wait_until_settled(&Change::Fill(local.node.clone())).await.map(drop)
}

/// Gives a cluster from an earlier release its record, if the authority's directory is in the current one. Does nothing elsewhere than
/// on an installed host.
pub async fn create_record_if_missing(dir: &Path) -> anyhow::Result<()> {
    let Some(local) = Local::new(dir).ok().filter(|local| !local.layout.record_file().exists()) else {
        return Ok(());
    };
    let Ok(found) = plan::find(dir) else { return local.record().map(drop) };
    take_authority(&local, &found).await?;
    notice(format_args!(
        "created the member record; {} has the authority, in {}",
        local.node,
        found.display()
    ));
    Ok(())
}
