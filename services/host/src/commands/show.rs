//! `csnap cluster show`

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};

use csnap_admin::PoolName;
use csnap_proto::{Name, Role};
use futures_util::future::join_all;
use serde::Serialize;

use super::local::Local;
use crate::ca;
use crate::core::host::Host;
use crate::core::record::{Duty, Member, State, newest};
use crate::core::service::Service;
use crate::wire::{Overview, Report, Request};

/// The fields are the keys of the command's JSON.
#[derive(Serialize)]
pub struct Members {
    pub authority: Name,
    pub authority_dir: PathBuf,
    pub members: Vec<Row>,
    /// What the changes in progress wait for.
    pub progress: Vec<String>,
}

#[derive(Serialize)]
pub struct Row {
    pub node: Name,
    pub address: String,
    pub state: &'static str,
    pub witness: bool,
    pub lockd: Option<&'static str>,
    pub replica: Option<&'static str>,
    /// Its replicas of the further pools.
    pub pools: BTreeMap<PoolName, &'static str>,
    pub version: Option<String>,
    pub certificate_expires_ms: Option<u64>,
    pub troubles: Vec<String>,
}

pub async fn run(dir: &Path) -> anyhow::Result<Members> {
    let local = Local::new(dir)?;
    let authority = local.record().and_then(|record| record.host(&record.authority))?;
    let Overview { record, progress, .. } = match local.client.ask(&authority, &Request::Overview).await {
        Ok(overview) => overview,
        Err(_) => local.ask_own(&Request::Overview).await?,
    };
    // The overview's reports can be some seconds old, so each host is asked now.
    let ask = async |host: Host| {
        let at = if host.name == local.node { local.own_host() } else { host };
        Some((at.name.clone(), local.client.ask::<Report>(&at, &Request::Report).await.ok()?))
    };
    let reports = BTreeMap::from_iter(
        join_all(record.hosts(|_| true).into_iter().map(ask)).await.into_iter().flatten(),
    );
    let report = |name| reports.get(name);
    let members = record.members.iter().map(|(name, member)| row(name, member, report(name))).collect();
    Ok(Members { authority: record.authority, authority_dir: record.authority_dir, members, progress })
}

fn row(name: &Name, member: &Member, report: Option<&Report>) -> Row {
    let duty = |service| match member.duty(service)? {
        Duty::Adding => Some("adding"),
        Duty::Active => Some("active"),
        Duty::Removing => Some("removing"),
        Duty::Retired => None,
    };
    let certificates = report.map_or(&member.certificates, |report| &report.certificates);
    Row {
        node: name.clone(),
        address: member.address.clone(),
        state: match (member.state, report) {
            (State::Leaving, _) => "leaving",
            (_, Some(_)) => "up",
            (State::Joined, None) => "down",
            (State::Absent, None) => "absent",
        },
        witness: member.is_witness,
        lockd: duty(Service::Lockd),
        replica: duty(Service::STORE),
        pools: member
            .services()
            .filter(|it| !it.pool().is_first())
            .filter_map(|it| Some((it.pool(), duty(it)?)))
            .collect(),
        version: report.and_then(|report| report.release.clone()),
        certificate_expires_ms: newest(certificates, Role::Node, ca::seconds())
            .map(|certificate| certificate.validity.end.unsigned_abs() * 1000),
        troubles: report.map(|report| report.troubles.clone()).unwrap_or_default(),
    }
}
