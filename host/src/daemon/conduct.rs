//! The authority's part in a change of the members: it checks the hosts, admits the change, and takes one step at a time.

use std::convert::Infallible;
use std::time::Duration;

use anyhow::{Context, bail, ensure};
use csnap::Cluster;
use csnap::internal::{fail, one_line};
use csnap_proto::{Name, Role};

use super::state::{Daemon, TICK};
use super::{authority, gossip, last_copy};
use crate::authority::Directory;
use crate::core::changes::Change;
use crate::core::record::{Duty, Member, Record, Service, State};
use crate::core::steps::{self, Condition, Groups, Step};
use crate::machine::files;
use crate::wire::Request;
use crate::{ca, groups};

/// Between two looks at a change in progress.
const LOOK_SOON: Duration = Duration::from_millis(300);

pub(super) async fn admit(host: &Daemon, change: &Change, is_trial: bool) -> anyhow::Result<()> {
    host.own_record()?;
    host.has_asked_all().await;
    if files::is_customised(&host.layout) {
        fail!(
            Invalid,
            "this cluster has its own ports or uses etcd, so its members are changed with csnap lockd and csnap store"
        );
    }
    authority::keep_up(host)?;
    let before = host.own_record()?;
    let groups = if matches!(change, Change::Invite { .. }) {
        Groups::new()
    } else {
        groups::look(&host.tls, &before).await
    };
    let mut after = Record::clone(&before);
    change.apply(&mut after, &groups, ca::seconds())?;
    let lockd_keys = check_hosts(host, &before, &after).await?;
    if is_trial {
        return Ok(());
    }
    let directory = Directory::open(&before.authority_dir)?;
    host.change(|record| {
        let has_same_duties = |other: &Record| {
            record
                .members
                .values()
                .map(|member| &member.duties)
                .eq(other.members.values().map(|member| &member.duties))
        };
        if after != *before && !has_same_duties(&before) && !has_same_duties(&after) {
            fail!(Busy, "the members have just changed; try again");
        }
        change.apply(record, &groups, ca::seconds())?;
        lockd_keys.iter().try_for_each(|(name, key)| directory.certify(record, name, Role::Lockd, key))
    })
}

/// Asks the hosts that a change affects. Returns the public key of each new lockd.
async fn check_hosts(host: &Daemon, before: &Record, after: &Record) -> anyhow::Result<Vec<(Name, Vec<u8>)>> {
    let mut lockd_keys = Vec::new();
    for (name, new) in &after.members {
        let (old, at) = (before.member(name)?, after.host(name)?);
        if (&new.address, new.resolved) != (&old.address, old.resolved) {
            let checked = host.ask::<()>(&at, &Request::CheckAddress(at.clone())).await;
            checked.with_context(|| format!("{name} must have its new address first"))?;
        }
        if new.state == State::Leaving && old.state != State::Leaving {
            check_has_no_guests(host, name).await?;
        }
        for service in Service::ALL
            .into_iter()
            .filter(|service| new.duty(*service) == Some(Duty::Adding) && !old.runs(*service))
        {
            gossip::exchange(host, &at).await;
            let key: Option<_> = host
                .ask(&at, &Request::Prepare(service))
                .await
                .with_context(|| format!("{name} cannot take a {service}"))?;
            lockd_keys.extend(key.map(|key| (name.clone(), key)));
        }
    }
    Ok(lockd_keys)
}

/// Without a server nothing is known, and the host itself checks before it stops.
async fn check_has_no_guests(host: &Daemon, name: &Name) -> anyhow::Result<()> {
    let volumes = Box::pin(Cluster::new(&host.layout.run).status())
        .await
        .ok()
        .and_then(|status| status.volumes)
        .unwrap_or_default();
    match volumes.iter().find(|volume| volume.attachments.iter().any(|by| by.node == *name && by.is_present))
    {
        Some(volume) => {
            fail!(Busy, "{} is attached on {name}; stop or migrate the guests there first", volume.name)
        }
        None => Ok(()),
    }
}

pub(super) async fn run(host: &Daemon) -> Infallible {
    host.has_asked_all().await;
    loop {
        let progress = if host.own_record().is_ok() && !files::is_customised(&host.layout) {
            Box::pin(advance(host)).await.unwrap_or_else(|error| vec![one_line(&error)])
        } else {
            Vec::new()
        };
        host.progress.replace(progress);
        let is_changing = host.record().is_ok_and(|record| record.members.values().any(Member::is_changing));
        host.pause(host.version(), if is_changing { LOOK_SOON } else { TICK }).await;
    }
}

/// Takes at most one step. Returns what the changes wait for.
async fn advance(host: &Daemon) -> anyhow::Result<Vec<String>> {
    let groups = groups::look(&host.tls, &*host.own_record()?).await;
    host.change(|record| {
        steps::follow(record, &groups, |name| host.answers(name));
        Ok(())
    })?;
    let record = host.own_record()?;
    let leaderless = record.services().iter().filter(|service| !groups.contains_key(service));
    let mut waits: Vec<_> = leaderless.map(|service| format!("the {service}s have no leader")).collect();
    for step in steps::due(&record, &groups) {
        // A step that failed may have taken long.
        if !steps::due(&*host.own_record()?, &groups).contains(&step) {
            continue;
        }
        match take(host, &record, &groups, &step).await {
            Ok(done) => {
                tracing::info!("{done}");
                return Ok(vec![done]);
            }
            Err(error) => waits.push(one_line(&error)),
        }
    }
    if groups.contains_key(&Service::Lockd) {
        waits.extend(groups::remove_displaced_lockd(&host.tls, &record).await.err().as_ref().map(one_line));
    }
    waits.dedup();
    Ok(waits)
}

async fn take(host: &Daemon, record: &Record, groups: &Groups, step: &Step) -> anyhow::Result<String> {
    match step {
        Step::Add(service, name) => {
            match (service, groups[service].seats.get(name).map(|seat| &seat.condition)) {
                // The stores' leader makes it a voter by itself.
                (Service::Store, Some(Condition::CatchingUp(progress))) => {
                    bail!("copying to {name}: {progress}")
                }
                (Service::Store, Some(_)) => bail!("the new replica of {name} is away; see csnap store show"),
                _ => check_applied(host, record, name)?,
            }
            groups::add(&host.tls, record, *service, &record.host(name)?).await?;
            Ok(format!("added the {service} of {name}"))
        }
        Step::Remove(service, name) => {
            // Without a successor, the command has checked this before it asked.
            if *service == Service::Store && record.member(name)?.successor.is_some() {
                let otherwise = format!(
                    "copy its replica's directory and start its store, or accept the loss with csnap store remove {name}"
                );
                last_copy::check(host, record, name, &otherwise).await?;
                let groups = groups::look(&host.tls, record).await;
                ensure!(
                    steps::due(&*host.own_record()?, &groups).contains(step),
                    "the replicas have changed"
                );
            }
            groups::remove(&host.tls, record, *service, name)
                .await
                .with_context(|| format!("cannot remove the {service} of {name}"))?;
            Ok(format!("removing the {service} of {name}"))
        }
        Step::Revoke(name) => {
            // A host that answers stops its daemons first, which it could not do in order afterwards.
            if host.answers(name) {
                check_applied(host, record, name)?;
            } else {
                check_has_no_guests(host, name).await?;
            }
            authority::revoke(host, name)?;
            Ok(format!("revoked {name}"))
        }
    }
}

fn check_applied(host: &Daemon, record: &Record, name: &Name) -> anyhow::Result<()> {
    match host.all_reports().remove(name) {
        Some(Ok(report)) if report.applied >= record.version => Ok(()),
        Some(Ok(report)) if !report.troubles.is_empty() => bail!("{}", report.troubles.join("; ")),
        Some(Err(why)) => bail!("{name} does not answer: {why}"),
        _ => bail!("waiting for {name} to apply the change"),
    }
}
