//! `csnap pool add`, `list` and `remove`, and the record's say in `csnap store move`.

use std::path::Path;

use anyhow::Context;
use csnap::{Cluster, Code, Consent, Loss, Status};
use csnap_admin::process::notice;
use csnap_admin::stores::Survey;
use csnap_admin::{PoolName, code_of, fail, one_line, pool};
use csnap_proto::Name;
use futures_util::future::join_all;
use serde::Serialize;

use super::local::Local;
use super::{init, reach};
use crate::core::changes::Change;
use crate::core::record::{Phase, Pool, Record};
use crate::core::service::Service;
use crate::core::steps;
use crate::groups;
use crate::machine::{files, shared_pool};
use crate::wire::{Overview, Request};

/// The fields are the keys of the command's JSON. What only a server knows is `None` without one.
#[derive(Serialize)]
pub struct Row {
    pub name: PoolName,
    pub state: &'static str,
    /// For a replicated pool, the directory of each replica.
    pub location: Option<String>,
    pub replicas: Vec<Name>,
    pub server: Option<Name>,
    pub volumes: Option<usize>,
    pub used_bytes: Option<u64>,
    pub free_bytes: Option<u64>,
    pub survivable_losses: Option<usize>,
}

/// `place` is a location, or else the directory of each replica. Returns the hosts that have a replica.
pub async fn add(
    dir: &Path,
    name: PoolName,
    place: &Path,
    is_replicated: bool,
    hosts: Vec<Name>,
) -> anyhow::Result<Vec<Name>> {
    let local = Local::new(dir)?;
    local.check_is_server()?;
    if is_replicated && !place.is_absolute() {
        fail!(Invalid, "--replicated needs the absolute path of a directory on the hosts");
    }
    let place = pool::absolute(place)?.components().as_path().to_owned();
    let text = init::location_text(&place)?.to_owned();
    let change = |pool| Change::AddPool { name, pool, hosts: hosts.clone() };
    let pool = if is_replicated {
        Pool { replica_dir: Some(text), ..Pool::default() }
    } else if text.starts_with("replicated:") {
        fail!(Invalid, "for a replicated pool, pass --replicated DIR");
    } else {
        let unborn = Pool { location: text, ..Pool::default() };
        local.ask_authority::<()>(&Request::Check(change(unborn.clone()))).await?;
        let id = shared_pool::open_or_create(&place).await?;
        // When the command is repeated, the server is this cluster's own.
        if local.ask_authority::<Overview>(&Request::Overview).await?.record.live_pool(name).is_err() {
            shared_pool::check_is_unserved(&place).await?;
        }
        Pool { id, ..unborn }
    };
    let change = change(pool);
    local.ask_authority::<()>(&Request::Change(change.clone())).await?;
    let record = local.wait_and_name_blocked_ports(&change).await?;
    record.live_pool(name)?;
    let is_serving = reach::wait_until_serving(&Cluster::new(local.layout.of_pool(name).run)).await;
    reach::tell_blocked_ports_of_members(&local).await;
    if !is_serving {
        fail!(Unavailable, "the pool {name} is added, but does not serve; see csnap health");
    }
    Ok(record.keepers(Service::Store(name)))
}

/// Its data stays where it is.
pub async fn remove(dir: &Path, name: PoolName, consent: Consent) -> anyhow::Result<()> {
    let local = Local::new(dir)?;
    if !name.is_first() && !local.record()?.pools.contains_key(&name) {
        notice(format_args!("the cluster has no pool named {name}"));
        return Ok(consent.check(Vec::new())?);
    }
    let change = |is_forced| Change::RemovePool { name, is_forced };
    if consent != Consent::Given {
        match local.ask_authority::<()>(&Request::Check(change(false))).await {
            Ok(()) => consent.check(Vec::new())?,
            Err(error) if code_of(&error) == Code::NeedsConsent => {
                consent.check(vec![Loss::Pool { pool: name.to_string() }]).context(one_line(&error))?;
            }
            Err(error) => return Err(error),
        }
    }
    let record = local.change(&change(consent == Consent::Given)).await?;
    let all_answer = local.all_answer().await?;
    if record.pools.contains_key(&name) && all_answer {
        local.wait_while(|record| record.pools.contains_key(&name), None).await?;
    } else if !all_answer {
        notice(format_args!(
            "the name {name} stays reserved until the hosts that are down are back, or removed"
        ));
    }
    Ok(())
}

/// Needs neither root nor the host daemon.
pub async fn list(dir: &Path) -> Vec<Row> {
    let record = csnap_admin::installed::Installed::running_in(dir)
        .and_then(|node| files::read_json::<Record>(&node.record_file()));
    let pools = Cluster::new(dir).pools();
    let statuses = join_all(pools.iter().map(|pool| Box::pin(pool.status()))).await;
    let mut rows = Vec::from_iter(
        pools.iter().zip(statuses).map(|(pool, status)| row(pool.own_pool(), status.ok().as_ref())),
    );
    let Some(record) = record else { return rows };
    for (name, pool) in record.live_pools().into_iter().chain(record.pools.clone()) {
        let nth = rows.iter().position(|row| row.name == name).unwrap_or_else(|| {
            rows.push(row(name, None));
            rows.len() - 1
        });
        let row = &mut rows[nth];
        (row.location, row.replicas) =
            (pool.replica_dir.or(Some(pool.location)), record.keepers(Service::Store(name)));
        match pool.phase {
            Phase::Adding => row.state = "adding",
            Phase::Removing => row.state = "removing",
            Phase::Active => {}
        }
    }
    rows.sort_by_key(|row| row.name);
    rows
}

fn row(name: PoolName, status: Option<&Status>) -> Row {
    let space = status.and_then(|status| status.pool.as_ref());
    let stores = status.and_then(|status| status.daemons.stores.as_ref());
    Row {
        name,
        state: match status {
            _ if space.is_some() => "serving",
            Some(status) if status.daemons.denial.is_some() => "unknown",
            _ => "down",
        },
        location: None,
        replicas: stores
            .iter()
            .flat_map(|stores| stores.members())
            .map(|member| member.node.clone())
            .collect(),
        server: status.and_then(|status| status.server.node.clone()),
        volumes: status.and_then(|status| status.volumes.as_ref()).map(Vec::len),
        used_bytes: space.map(|space| space.used_bytes),
        free_bytes: space.and_then(|space| space.free_bytes),
        survivable_losses: status.filter(|_| space.is_some()).map(Status::survivable_losses),
    }
}

/// Refuses a `csnap store move` that the authority would undo. The operator might stop the former leader next.
pub fn check_move_of_lead(dir: &Path, survey: &Survey, to: &Name) -> anyhow::Result<()> {
    let fixed = || {
        let (record, pool) = (Local::new(dir).ok()?.record().ok()?, Cluster::new(dir).own_pool());
        steps::fixed_leader(&record, Service::Store(pool), &groups::of_stores(survey)?)
    };
    match fixed().filter(|leader| leader != to) {
        Some(leader) => fail!(
            Invalid,
            "{to} cannot lead: of two replicas, the one beside the only lockd leads, on {leader}; first add a third lockd, as with csnap cluster token --witness"
        ),
        None => Ok(()),
    }
}
