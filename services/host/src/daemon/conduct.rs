//! The authority makes the cluster agree with the record, one step at a time.

use std::convert::Infallible;
use std::time::Duration;

use anyhow::{Context, bail, ensure};
use csnap_admin::{PoolName, binary, one_line};
use csnap_proto::Name;
use tokio::process::Command;
use tokio::time::timeout;

use super::state::{Daemon, TICK};
use super::{admit, authority, fence, last_copy};
use crate::core::record::{Record, State};
use crate::core::recovery;
use crate::core::service::Service;
use crate::core::steps::{self, Condition, Groups, Step};
use crate::groups;
use crate::machine::files::{self, Addresses};
use crate::machine::units;

/// A pool that hangs holds up the steps of the others for at most this long.
const POOL_ANSWERS_WITHIN: Duration = Duration::from_secs(20);

/// Between two looks at a change in progress.
const LOOK_SOON: Duration = Duration::from_millis(300);

pub(super) async fn run(host: &Daemon) -> Infallible {
    host.has_asked_all().await;
    loop {
        let progress = if host.own_record().is_ok() && !files::is_customised(&host.layout) {
            Box::pin(advance(host)).await.unwrap_or_else(|error| vec![one_line(&error)])
        } else {
            Vec::new()
        };
        host.progress.replace(progress);
        let is_changing = host.record().is_ok_and(|record| record.is_changing());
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
    let cure = |service| {
        let keepers = record.keepers(service);
        let is_majority_away = 2 * keepers.iter().filter(|name| host.answers(name)).count() <= keepers.len();
        match is_majority_away && !keepers.is_empty() && record.recovery_in_progress().is_none() {
            true => {
                " (start their hosts; only if their majority is lost for good, run csnap cluster recover)"
            }
            false => "",
        }
    };
    let leaderless = record.services().into_iter().filter(|service| !groups.contains_key(service));
    let mut waits: Vec<_> =
        leaderless.map(|service| format!("the {service}s have no leader{}", cure(service))).collect();
    if groups.contains_key(&Service::Lockd) {
        waits.extend(groups::create_lockspaces(&host.tls, &record).await.err().as_ref().map(one_line));
    }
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
                (Service::Store(_), Some(Condition::CatchingUp(progress))) => {
                    bail!("copying to {name}: {progress}")
                }
                (Service::Store(_), Some(_)) => bail!(
                    "the new replica of {name} is away; see csnap{} store show",
                    service.pool().option()
                ),
                _ => check_applied(host, record, name)?,
            }
            groups::add(&host.tls, record, *service, &record.host(name)?).await?;
            Ok(format!("added the {service} of {name}"))
        }
        Step::Remove(service, name) => {
            // Before a host's removal, the command has checked this.
            let member = record.member(name)?;
            let is_surplus = member.state != State::Leaving && groups[service].is_complete(name);
            if let Service::Store(pool) = *service
                && (is_surplus || member.successor.is_some())
            {
                let otherwise = format!(
                    "copy its replica's directory and start its store, or accept the loss with csnap{} store remove {name}",
                    pool.option()
                );
                last_copy::check(host, record, pool, name, &otherwise).await?;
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
                admit::check_has_no_guests(host, name).await?;
            }
            authority::revoke(host, name)?;
            Ok(format!("revoked {name}"))
        }
        Step::Lead(pool, name) => {
            groups::move_lead(&host.tls, record, Service::Store(*pool), name).await?;
            Ok(format!("the {} of {name} leads", Service::Store(*pool)))
        }
        Step::Found(pool) => {
            found(host, record, *pool).await.with_context(|| format!("cannot create the pool {pool}"))?;
            Ok(format!("created the pool {pool}"))
        }
        Step::Forget(pool) => {
            check_all_applied(host, record).with_context(|| format!("the pool {pool} is being removed"))?;
            host.change(|record| Ok(record.pools.remove(pool)))?;
            Ok(format!("removed the pool {pool}"))
        }
        Step::EndRecovery => {
            check_all_applied(host, record)?;
            host.change(recovery::end)?;
            Ok("every host has done its part in the recovery".to_owned())
        }
        Step::Fence(pool, name) => {
            ensure!(record.recovery_in_progress().is_none(), "waiting for the recovery");
            fence::in_pool(host, *pool, name).await?;
            host.change(|record| Ok(record.unfenced.remove(&(*pool, name.clone()))))?;
            Ok(format!("released the volumes of {name} in the pool {pool}"))
        }
    }
}

/// In a process of its own, because the stores fence a creator that is interrupted.
async fn found(host: &Daemon, record: &Record, pool: PoolName) -> anyhow::Result<()> {
    let Addresses { replicas, slot, .. } = Addresses::of(record, &host.node, pool)?;
    let mut create = Command::new(binary::path()?);
    create.arg("--dir").arg(&host.layout.run).args(["pool", "create", "--if-not-exists"]);
    timeout(POOL_ANSWERS_WITHIN, units::must_run(create.arg(files::replicated_pool(&replicas, slot))))
        .await??;
    host.change(|record| {
        record.activate(pool);
        Ok(())
    })
}

fn check_all_applied(host: &Daemon, record: &Record) -> anyhow::Result<()> {
    record
        .hosts(|member| member.state == State::Joined)
        .iter()
        .try_for_each(|it| check_applied(host, record, &it.name))
}

fn check_applied(host: &Daemon, record: &Record, name: &Name) -> anyhow::Result<()> {
    match host.all_reports().remove(name) {
        Some(Ok(report)) if report.applied >= record.version => Ok(()),
        Some(Ok(report)) if !report.troubles.is_empty() => bail!("{}", report.troubles.join("; ")),
        Some(Err(why)) => bail!("{name} does not answer: {why}"),
        _ => bail!("waiting for {name} to apply the change"),
    }
}
