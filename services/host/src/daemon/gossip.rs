//! Asks every other host how it is, exchanges the record with it, and publishes the result for `status` and `health`.

use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet};
use std::convert::Infallible;
use std::os::unix::fs::PermissionsExt;
use std::time::Duration;

use csnap_admin::installed::HostSummary;
use csnap_admin::{Cure, text};
use csnap_proto::{Name, Role};
use csnap_transport::certificate::{Certificate, Roots};
use futures_util::StreamExt;
use futures_util::future::join_all;
use futures_util::stream::FuturesUnordered;
use tokio::time::{Instant, sleep};

use super::state::{Daemon, TICK};
use super::{certificates, keys, notify, repositories};
use crate::ca;
use crate::core::host::Host;
use crate::core::record::{Member, Record, State, Version, newest};
use crate::core::service::Service;
use crate::machine::address;
use crate::machine::files::{self, HOST_PORT, PUBLIC};
use crate::wire::{self, Client, Report, Request};

/// The authority asks at every tick, and so does every host of one that has not answered.
const ASK_EVERY: Duration = Duration::from_secs(10);

/// While a host has yet to apply the record.
const ASK_SOON: Duration = Duration::from_millis(250);

const RESTARTS_WITHIN: Duration = Duration::from_secs(3);

/// An authority that is away for longer is named as a problem of its own.
const AUTHORITY_AWAY_SECONDS_MAX: u64 = 3600;

/// Each host has a loop of its own, so that a dead one delays no other.
pub(super) async fn run(host: &Daemon) -> Infallible {
    let (clocks, mut authority_seen) = (&RefCell::new(BTreeMap::new()), Instant::now());
    let (mut rounds, mut asked) = (FuturesUnordered::new(), BTreeSet::new());
    loop {
        let version = host.version();
        if let Some(record) =
            host.record().ok().filter(|record| record.member(&host.node).is_ok_and(|own| !own.is_dismissed()))
        {
            for other in record
                .hosts(|_| true)
                .into_iter()
                .filter(|other| other.name != host.node && asked.insert(other.name.clone()))
            {
                rounds.push(async move {
                    if let Ok(address) = address::resolve(&other, HOST_PORT).await {
                        host.addresses.borrow_mut().insert(other.name.clone(), address.ip());
                    }
                    let ahead = exchange(host, &other).await;
                    clocks.borrow_mut().insert(other.name.clone(), ahead);
                    host.pause(version, interval(host, &other.name)).await;
                    other.name
                });
            }
            if host.answers(&record.authority) {
                authority_seen = Instant::now();
            }
            // The directory appears with the first other daemon.
            let _ = publish(host, &summary(host, &record, &clocks.borrow(), authority_seen.elapsed()));
        }
        tokio::select! {
            Some(name) = rounds.next() => drop(asked.remove(&name)),
            () = host.pause(version, TICK / 2) => {}
        }
    }
}

fn interval(host: &Daemon, other: &Name) -> Duration {
    let is_authority = host.own_record().is_ok();
    match host.reports.borrow().get(other) {
        Some(Ok(report)) if !report.troubles.is_empty() => TICK,
        Some(Ok(report)) if is_authority && report.applied < host.version() => ASK_SOON,
        Some(Ok(_)) if !is_authority => ASK_EVERY,
        _ => TICK,
    }
}

pub(super) async fn exchange_with_all(host: &Daemon, hosts: &[Host]) {
    join_all(hosts.iter().filter(|other| other.name != host.node).map(|other| exchange(host, other))).await;
}

/// For a decision. A host daemon that is restarting must not count as down.
pub(super) async fn exchange_patiently(host: &Daemon, hosts: &[Host]) {
    let until = Instant::now() + RESTARTS_WITHIN;
    exchange_with_all(host, hosts).await;
    while Instant::now() < until && !hosts.iter().all(|other| host.answers(&other.name)) {
        sleep(ASK_SOON).await;
        exchange_with_all(host, hosts).await;
    }
}

/// Leaves both hosts with the newer record. Returns by how many seconds the other's clock is ahead at least.
pub(super) async fn exchange(host: &Daemon, other: &Host) -> i64 {
    let before = ca::seconds();
    let mut report = host.ask::<Report>(other, &Request::Report).await;
    let ahead = report.as_ref().map_or(0, |report| {
        report.seconds.saturating_sub(report.seconds.clamp(before, ca::seconds().max(before)))
    });
    match &mut report {
        Ok(report) if report.version > host.version() => {
            if let Ok(record) = host.ask(other, &Request::Record).await {
                host.note("save the member record", host.adopt(record));
            }
        }
        Ok(report) => {
            if let Some(record) = host.record().ok().filter(|record| record.version > report.version) {
                // A failure shows in the next report.
                let _ = host.ask::<()>(other, &Request::Adopt(Box::new(Record::clone(&record)))).await;
            }
        }
        Err(error) => {
            let silence = wire::Silence::of(error);
            host.is_refused.borrow_mut().insert(other.name.clone(), silence == Some(wire::Silence::Refused));
            if silence != Some(wire::Silence::TimedOut) {
                // The report already says why the other host is of no help.
                let _ = ask_anonymously(host, other).await;
            }
        }
    }
    let is_member =
        host.record().is_ok_and(|record| record.member(&other.name).is_ok_and(|it| !it.is_dismissed()));
    let of_member = report.as_ref().ok().filter(|_| is_member);
    if let Some(theirs) = of_member.and_then(|report| report.repositories.as_ref()) {
        host.note("save a repository", repositories::exchange(host, other, theirs).await);
    }
    if let Some(theirs) = of_member.and_then(|report| report.keys.as_ref()) {
        host.note("save the master keys", keys::exchange(host, other, theirs).await);
    }
    if let Some(theirs) = report.as_ref().ok().and_then(|report| report.notifications.as_ref()) {
        notify::exchange(host, other, theirs).await;
    }
    if host.record().ok().is_none_or(|record| record.host(&other.name).is_ok_and(|still| still == *other)) {
        host.reports
            .borrow_mut()
            .insert(other.name.clone(), report.map_err(|error| error.root_cause().to_string()));
    }
    ahead
}

/// While this host was away, the other's certificate may have expired, or a new authority may have renewed it.
fn anonymous_client(host: &Daemon, other: &Host) -> anyhow::Result<Client> {
    let roots = Roots::parse(&files::text(&host.layout.config.join("ca.pem"))).map_err(anyhow::Error::msg)?;
    let record = host.record().ok();
    let member = record.as_ref().and_then(|record| record.members.get(&other.name));
    let known = member.and_then(|member| newest(&member.certificates, Role::Operator, ca::seconds()));
    Ok(Client::Anonymous(known.into_iter().fold(roots.ignoring_expiry(), Roots::recognising)))
}

/// For a host that cannot fetch its renewed certificates, because all addresses that it knows have changed.
pub(super) async fn offer_certificates(host: &Daemon, other: &Host) -> anyhow::Result<()> {
    let offer = Request::Offer(host.record()?.member(&other.name)?.certificates.clone());
    anonymous_client(host, other)?.ask(other, &offer).await
}

/// Learns what a host that is refused must know: whether the authority has moved, and whether its certificates were renewed or revoked.
pub(super) async fn ask_anonymously(host: &Daemon, other: &Host) -> anyhow::Result<Version> {
    let client = anonymous_client(host, other)?;
    let version: Version = client.ask(other, &Request::Version).await?;
    host.epoch_elsewhere.update(|epoch| epoch.max(version.epoch));
    let own = host.certificates().into_iter().find(|own| own.principal.caller.role == Role::Node);
    if let Some(own) = own.filter(|_| version > host.version())
        && client.ask(other, &Request::IsRevoked(Box::new(own))).await.unwrap_or(false)
    {
        host.is_revoked.notify_one();
    } else if let Ok(offered) =
        client.ask::<Vec<Certificate>>(other, &Request::Certificates(host.node.clone())).await
    {
        certificates::install(host, &offered)?;
    }
    Ok(version)
}

fn summary(
    host: &Daemon,
    record: &Record,
    clocks: &BTreeMap<Name, i64>,
    authority_away: Duration,
) -> HostSummary {
    let (reports, authority) = (host.all_reports(), &record.authority);
    let is_expected = |(name, member): &(&Name, &Member)| {
        member.state != State::Absent
            || host.answers(name)
            || !member.duties.is_empty() && !member.certificates.is_empty()
    };
    let members: Vec<_> = record.members.iter().filter(is_expected).map(|(name, _)| name.clone()).collect();
    let silent: Vec<_> =
        members.iter().filter_map(|name| Some((name.clone(), reports.get(name)?.clone().err()?))).collect();
    let troubles = reports.values().flatten().flat_map(|report| report.troubles.clone());
    let mut problems: Vec<(String, Cure)> =
        troubles.map(|trouble| (trouble, "the host daemon keeps trying".into())).collect();
    for Host { name, .. } in record.hosts(Member::is_changing) {
        problems.push((format!("a change of {name} is in progress"), Cure::csnap("see", "cluster show")));
    }
    let has_lost_a_host = !record.removed.is_empty() && record.members.len() > 2;
    for service in record.services().into_iter().filter(|_| has_lost_a_host) {
        let has_failover = service != Service::Lockd && record.has_tiebreak(service.pool());
        if record.keepers(service).len() == 2 && !has_failover {
            problems.push((
                format!("only two {service}s are left, which cannot survive every loss of a host"),
                Cure::csnap(
                    "let a host join, or if another member has a disk, run",
                    format!("{} cluster set-replicas 3", service.pool().option()).trim_start(),
                ),
            ));
        }
    }
    let (witnesses, servers): (Vec<_>, Vec<_>) =
        members.iter().cloned().partition(|name| record.is_witness(name));
    if servers.len() == 2 && record.keepers(Service::STORE).len() == 1 && !record.is_changing() {
        let cure = Cure::csnap(
            "mount a disk or create the replica's directory on the other, and run",
            "cluster set-replicas 3",
        );
        problems.push(("only one of the two hosts has a replica".to_owned(), cure));
    }
    if members.len() > 2 && record.keepers(Service::Lockd).len() == 1 && !record.is_changing() {
        let message = "only one host runs lockd, so its loss stops all pools";
        // A lockd needs no disk, so the cure must not ask for a third replica.
        let hosts = Some(record.keepers(Service::STORE)).filter(|hosts| !hosts.is_empty());
        let hosts = hosts.map(|hosts| format!(" --hosts {}", text::names(&hosts))).unwrap_or_default();
        let cure = Cure::csnap("start all hosts, and run", format!("cluster set-replicas 3{hosts}"));
        problems.push((message.to_owned(), cure));
    }
    // A peer that refuses a certificate, or is refused, looks like one that is down.
    for (name, why) in silent.iter().filter(|(name, _)| host.is_refused.borrow().get(name) == Some(&true)) {
        let cure = "compare the clocks, and start the authority's host; a removed host must join again with a new token".into();
        problems.push((format!("no connection to {name}: {why}"), cure));
    }
    if authority_away.as_secs()
        > AUTHORITY_AWAY_SECONDS_MAX.min(record.certificate_seconds.unsigned_abs() / 6)
    {
        problems.push((
            format!("the authority on {authority} is away, so no certificate is renewed"),
            Cure::csnap("start that host, or run", "cluster set-authority"),
        ));
    }
    let clocks = members.iter().filter_map(|name| Some((name.clone(), *clocks.get(name)?))).collect();
    let mut others = Vec::from_iter(host.addresses.borrow().clone());
    others.sort_by_key(|(name, _)| !host.answers(name));
    let has_asked_all = members.iter().all(|name| reports.contains_key(name));
    let census =
        repositories::Census::of(reports.iter().filter_map(|(name, it)| Some((name, it.as_ref().ok()?))));
    let (ambiguous_repositories, ambiguities): (_, Vec<_>) = census.ambiguities().unzip();
    let answers = || reports.iter().filter_map(|(name, it)| Some((name, it.as_ref().ok()?)));
    problems.extend(ambiguities.into_iter().chain(answers().filter_map(keys::lacks_tpm)));
    HostSummary {
        members: servers,
        witnesses,
        relays: others.into_iter().map(|(_, ip)| (ip, HOST_PORT).into()).collect(),
        links_down: reports.values().flatten().flat_map(|report| report.links_down.clone()).collect(),
        silent,
        clocks,
        problems,
        repositories: census.names().filter(|_| has_asked_all),
        ambiguous_repositories,
        keys: keys::of_hosts(answers()),
        seals: answers().filter_map(|(name, it)| Some((name.clone(), it.seal?.to_string()))).collect(),
        authority: Some((authority.clone(), record.certificate_seconds)),
    }
}

/// The daemons' user owns the directory, so no existing file or link in it is opened.
fn publish(host: &Daemon, summary: &HostSummary) -> anyhow::Result<()> {
    let mut file = tempfile::NamedTempFile::new_in(&host.layout.run)?;
    std::io::Write::write_all(&mut file, &serde_json::to_vec(summary)?)?;
    file.as_file().set_permissions(PermissionsExt::from_mode(PUBLIC))?;
    Ok(file.persist(host.layout.summary_file()).map(drop)?)
}
