//! The daemon's part as the authority: it keeps the certificates current, admits hosts, and takes the authority over.

use std::convert::Infallible;
use std::path::PathBuf;

use anyhow::{Context, ensure};
use csnap_admin::fail;
use csnap_proto::{Name, Role};
use futures_util::future::join_all;

use super::state::{Daemon, TICK};
use super::{fence, gossip};
use crate::authority::{Directory, roots, take_in};
use crate::core::host::Host;
use crate::core::record::{Member, Record, State};
use crate::core::service::Service;
use crate::core::{changes, steps};
use crate::machine::{address, files};
use crate::token::{self, Secret};
use crate::{ca, groups};

pub(super) async fn run(host: &Daemon) -> Infallible {
    host.has_asked_all().await;
    loop {
        host.note("act as the authority", if host.own_record().is_ok() { keep_up(host) } else { Ok(()) });
        host.pause(host.version(), TICK).await;
    }
}

/// Brings the record and the directory up to date with each other, with the hosts, and with the time.
pub(super) fn keep_up(host: &Daemon) -> anyhow::Result<()> {
    let directory = Directory::open(&host.own_record()?.authority_dir)?;
    host.change(|record| {
        let (reports, ca) = (host.all_reports(), record.ca.clone());
        directory.import(record)?;
        take_in_reports(host, record)?;
        let has_applied =
            |name| matches!(reports.get(name), Some(Ok(report)) if report.applied >= record.version);
        let all_trust_ca = ca == record.ca
            && record.members.iter().all(|(name, member)| member.state != State::Joined || has_applied(name));
        directory.renew(record, all_trust_ca)
    })?;
    directory.export(&*host.record()?)
}

fn take_in_reports(host: &Daemon, record: &mut Record) -> anyhow::Result<()> {
    let roots = roots(&record.ca)?;
    // The settings of the first host prevail.
    for (name, report) in host.all_reports().into_iter().rev() {
        let (Some(member), Ok(report)) = (record.members.get_mut(&name), report) else { continue };
        if member.state == State::Absent {
            member.state = State::Joined;
        }
        take_in(member, &name, report.certificates, &roots);
        record.settings.extend(report.settings);
    }
    record.settings.retain(|_, keys| !keys.is_empty());
    Ok(())
}

/// The node's key comes first.
pub(super) async fn join(
    host: &Daemon,
    secret: &Secret,
    keys: &[(Role, Vec<u8>)],
    is_trial: bool,
) -> anyhow::Result<Record> {
    let redeem = |record: &mut Record| {
        changes::redeem(record, &token::hash(secret), &keys[0].1, |name| host.answers(name), ca::seconds())
    };
    let mut trial = Record::clone(&*host.own_record()?);
    let name = redeem(&mut trial)?.0.name;
    if is_trial || !trial.member(&name)?.certificates.is_empty() {
        return Ok(trial);
    }
    let known = host.own_record()?;
    if known.members.contains_key(&name) || known.removed.contains(&name) {
        fence::predecessor(host, &known, &name).await?;
    }
    let directory = Directory::open(&trial.authority_dir)?;
    host.change(|record| {
        let (_, former) = redeem(record)?;
        record.ca = directory.ca_with(record, &former)?;
        let runs_lockd = record.member(&name)?.runs(Service::Lockd);
        let mut needed = keys.iter().filter(|(role, _)| *role != Role::Lockd || runs_lockd);
        needed.try_for_each(|(role, key)| directory.certify(record, &name, *role, key))
    })?;
    tracing::info!("{name} has used its token");
    Ok(Record::clone(&*host.record()?))
}

pub(super) fn revoke(host: &Daemon, name: &Name) -> anyhow::Result<()> {
    let directory = Directory::open(&host.own_record()?.authority_dir)?;
    host.change(|record| {
        directory.import(record)?;
        let member =
            record.members.remove(name).filter(Member::is_dismissed).context("the removal was given up")?;
        record.ca = directory.ca_with(record, &member.certificates)?;
        record.removed.insert(name.clone());
        let pools = record.pools_that_enforce_fences();
        record.unfenced.extend(pools.into_iter().map(|pool| (pool, name.clone())));
        Ok(())
    })?;
    directory.export(&*host.record()?)
}

/// Moves the authority to this host, or creates the record.
pub(super) async fn take(host: &Daemon, dir: PathBuf, is_install: bool) -> anyhow::Result<()> {
    let planned = Directory::open(&dir)?.first_record(&host.layout, &host.node)?;
    let others = host.record().map_or_else(|_| planned.hosts(|_| true), |record| record.hosts(|_| true));
    gossip::exchange_with_all(host, &others).await;
    if !is_install {
        host.check_is_not_superseded()?;
    }
    let mut record = match host.record() {
        Ok(record) if is_install || (&record.authority, &record.authority_dir) == (&host.node, &dir) => {
            return Ok(());
        }
        Ok(record) => Record::clone(&record),
        Err(_) if is_install || files::is_customised(&host.layout) => planned,
        Err(_) => with_present_groups(host, planned).await?,
    };
    check_has_newest(host, &record).await?;
    record.version = record.version.max(host.version());
    Directory::open(&dir)?.take_over(&mut record, &host.node)?;
    ensure!(record.member(&host.node)?.state != State::Leaving, "this host is being removed");
    host.adopt(record)?;
    keep_up(host)
}

/// A new epoch overrides all other versions, with their members and revocations.
async fn check_has_newest(host: &Daemon, record: &Record) -> anyhow::Result<()> {
    let expected = record.hosts(|member| member.state == State::Joined);
    // One whose certificates have expired can only name its version.
    let silent: Vec<_> = expected.iter().filter(|other| !host.answers(&other.name)).collect();
    let ask =
        async |other: &&Host| Some((gossip::ask_anonymously(host, other).await.ok()?, other.name.clone()));
    let versions: Vec<_> = join_all(silent.iter().map(ask)).await.into_iter().flatten().collect();
    if let Some((_, name)) = versions.iter().max().filter(|(version, _)| *version > record.version) {
        fail!(Busy, "{name} has a newer member record than this host; run the command there");
    }
    let (answering, all) = (expected.len() - silent.len() + versions.len(), expected.len());
    if 2 * answering < all && groups::look_at(&host.tls, record, Service::Lockd).await.is_none() {
        fail!(
            Unavailable,
            "only {answering} of {all} hosts answer; start at least half of them, or, if the others are lost for good, run csnap cluster recover"
        );
    }
    Ok(())
}

/// Hosts may have been replaced or moved by hand since `cluster init`.
async fn with_present_groups(host: &Daemon, mut record: Record) -> anyhow::Result<Record> {
    let groups = groups::look(&host.tls, &record).await;
    if let Some(service) = record.services().into_iter().find(|service| !groups.contains_key(service)) {
        fail!(
            Unavailable,
            "the {service}s at the addresses in cluster.toml have no leader; see csnap health"
        );
    }
    steps::follow(&mut record, &groups, |name| host.answers(name));
    for (name, seat) in groups.values().flat_map(|group| &group.seats) {
        if address::resolve(&record.host(name)?, 0)
            .await
            .is_ok_and(|address| address.ip().to_string() != seat.address)
        {
            record.member_mut(name)?.address.clone_from(&seat.address);
        }
    }
    Ok(record)
}
