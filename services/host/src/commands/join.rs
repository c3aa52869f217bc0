//! `csnap cluster join`. The host makes its own keys, and uses the token up only once it has passed every check.

use std::path::Path;

use anyhow::Context;
use csnap::{Cluster, Consent};
use csnap_admin::installed::Installed;
use csnap_admin::process::notice;
use csnap_admin::{PoolName, agents, fail, one_line};
use csnap_proto::{Name, Role};
use csnap_transport::certificate::{Roots, new_key, public_key};
use serde::{Deserialize, Serialize};

use super::local::{Local, patiently};
use super::{install, members, reach};
use crate::bundle::{Bundle, Credentials, FORMAT, Shared};
use crate::ca;
use crate::core::changes::Change;
use crate::core::record::{ROLES, Record, VOTERS, newest};
use crate::core::service::Service;
use crate::machine::applied::Applied;
use crate::machine::files::{self, ADMINISTRATOR, PUBLIC};
use crate::machine::services::Manager;
use crate::machine::{address, replica_dir};
use crate::token::{self, Token};
use crate::wire::{Client, Request};

/// Saved before the token is used, so that an interrupted join can prove that it was this host's.
#[derive(Serialize, Deserialize)]
struct Keys {
    token: String,
    node: String,
    operator: String,
    /// For a host that takes the place of a member with a lockd.
    lockd: String,
}

/// Returns the host's name, its directories, and what it runs, in words.
pub async fn run(token_file: &Path, root: Option<&Path>) -> anyhow::Result<(Name, Installed, String)> {
    let token = Token::read(token_file)?;
    let (manager, host, hash) = (Manager::choose(root)?, &token.host, token::hash(&token.secret));
    let layout = manager.layout();
    address::check(host, std::slice::from_ref(&token.authority))
        .with_context(|| format!("this token is for {host}"))?;

    let keys_file = layout.config.join("join.key");
    let saved = files::read_json(&keys_file).filter(|keys: &Keys| keys.token == hash);
    let is_repeated = saved.is_some();
    let keys = saved
        .map_or_else(
            || Ok(Keys { token: hash, node: new_key()?, operator: new_key()?, lockd: new_key()? }),
            Ok,
        )
        .map_err(|why: String| anyhow::anyhow!(why))?;
    let record = redeem(&token, &keys, true).await?;
    let former = if is_repeated { None } else { former_node(&manager, &token, &record).await? };
    let inherited = Vec::from_iter(record.member(&host.name)?.services());
    for &service in inherited.iter().filter(|service| **service != Service::Lockd) {
        let dir = manager.dir_in(&record, &host.name, service)?;
        let checked = replica_dir::check_is_own(&dir)
            .and(replica_dir::check_prepared(&files::config(&layout, &service.daemon()), &dir));
        checked.with_context(|| format!("{} has a {service}", host.name))?;
        // An empty store would begin a new group.
        let has_others = record.members.iter().any(|(name, other)| *name != host.name && other.runs(service));
        if !has_others && !replica_dir::has_replica(&dir) {
            let pool = service.pool();
            replica_dir::check_not_moved(&dir)?;
            let give_up = if pool.is_first() {
                "cluster recover".to_owned()
            } else {
                format!("pool remove {pool} --force")
            };
            fail!(
                NotFound,
                "{} lacks the only replica of the pool {pool}; mount its disk, or give the pool up with csnap {give_up} on a member",
                dir.display()
            );
        }
    }
    install::prepare_host(host, &Shared::of(&record), &manager).await?;
    if let Some(former) = former {
        forget_former_node(&manager, &former, &inherited).await?;
    }
    if record.member(&host.name)?.is_witness {
        csnap_keys::Home::of(&layout.run).forget()?;
    }
    files::write(&keys_file, &serde_json::to_string(&keys)?, ADMINISTRATOR, None)?;

    let mut record = redeem(&token, &keys, false).await?;
    files::write(&layout.config.join("ca.pem"), &record.ca, PUBLIC, None)?;
    files::write_unless_present(
        &layout.record_file(),
        &serde_json::to_string_pretty(&record)?,
        PUBLIC,
        None,
    )?;
    install::unpack(&bundle(&record, &host.name, keys)?, &[], &manager).await?;

    let local = Local::new(&layout.run)?;
    reach::tell_blocked_ports_of_members(&local).await;
    local.wait_until_settled(&Change::Fill(host.name.clone())).await?;
    let further = record.services().into_iter().map(Service::pool).filter(|pool| !pool.is_first());
    for fill in [Change::Fill(host.name.clone())]
        .into_iter()
        .chain(further.map(|pool| Change::FillPool(pool, host.name.clone())))
    {
        let mut is_refused = true;
        if let Err(refusal) = local.check_space(&fill, Consent::Withheld).await {
            let pool = if let Change::FillPool(pool, _) = fill { pool } else { PoolName::FIRST };
            let losses = Vec::from_iter(csnap::Error::from(refusal).losses().iter().map(ToString::to_string));
            notice(format_args!(
                "warning: {} gets no replica, because that would {}; to accept this, run csnap{} cluster set-replicas {} --force",
                host.name,
                losses.join(", and "),
                pool.option(),
                record.live_pool(pool)?.replicas
            ));
        } else if let Err(error) = local.ask_authority::<()>(&Request::Change(fill.clone())).await {
            notice(format_args!(
                "warning: the cluster still has too few lockds or replicas: {}; then repeat this command",
                one_line(&error)
            ));
        } else {
            is_refused = false;
        }
        record = local.wait_and_name_blocked_ports(&fill).await?;
        if is_refused && matches!(fill, Change::Fill(_)) {
            record = serve_as_witness(&local, record).await?;
        }
    }
    super::repositories::share(&layout.run).await;
    if !layout.is_witness() {
        reach::wait_until_serving(&Cluster::new(&layout.run)).await;
    }
    let dirs =
        record.services().into_iter().filter_map(|service| manager.dir_in(&record, &host.name, service).ok());
    for dir in dirs {
        for kept in replica_dir::kept_aside(&dir) {
            notice(format_args!(
                "this host's former replica may have writes that the pool lacks, so it is kept in {}; delete it once you need none of them",
                kept.display()
            ));
        }
    }
    Ok((host.name.clone(), layout, members::duties(record.member(&host.name)?)))
}

/// A third host that can hold no replica can still run the third lockd.
async fn serve_as_witness(local: &Local, record: Record) -> anyhow::Result<Record> {
    let hosts = record.keepers(Service::STORE);
    if hosts.len() != 2 || record.keepers(Service::Lockd).len() >= VOTERS {
        return Ok(record);
    }
    let count = record.live_pool(PoolName::FIRST)?.replicas;
    let record = local.change(&Change::SetReplicas { pool: PoolName::FIRST, count, hosts }).await?;
    if record.has_tiebreak(PoolName::FIRST) {
        notice(format_args!(
            "without a replica, {} serves as the witness of the other two, so either of those can fail; a machine that is to run no guests can join with csnap cluster token --witness instead",
            local.node
        ));
    }
    Ok(record)
}

async fn redeem(token: &Token, keys: &Keys, is_trial: bool) -> anyhow::Result<Record> {
    let public = |key| public_key(key).map_err(anyhow::Error::msg);
    let request = Request::Join {
        secret: token.secret,
        node_key: public(&keys.node)?,
        operator_key: public(&keys.operator)?,
        lockd_key: Some(public(&keys.lockd)?),
        is_trial,
    };
    let client = Client::Anonymous(Roots::of(&token.roots).map_err(anyhow::Error::msg)?);
    patiently(async || client.ask(&token.authority, &request).await).await
}

fn bundle(record: &Record, node: &Name, keys: Keys) -> anyhow::Result<Bundle> {
    let credentials = |role, key| {
        let certificate = newest(&record.member(node)?.certificates, role, ca::seconds())
            .context("the authority sent no certificate")?;
        anyhow::Ok(Credentials { cert: certificate.pem().to_owned(), key })
    };
    Ok(Bundle {
        format: FORMAT,
        checksum: None,
        host: record.host(node)?,
        authority: None,
        cluster: Shared::of(record),
        ca: record.ca.clone(),
        node: credentials(Role::Node, keys.node)?,
        operator: credentials(Role::Operator, keys.operator)?,
        lockd: credentials(Role::Lockd, keys.lockd).ok(),
    })
}

/// The node that this host was until the same cluster removed it. Refuses a host that is any other node.
async fn former_node(manager: &Manager, token: &Token, record: &Record) -> anyhow::Result<Option<Name>> {
    let layout = manager.layout();
    let (agent, ca) = (files::config(&layout, "agent"), layout.config.join("ca.pem"));
    if !agent.exists() && !ca.exists() {
        return Ok(None);
    }
    let node_in = |file: &Path| {
        files::text(file).parse::<toml::Table>().ok()?.get("node")?.as_str()?.parse::<Name>().ok()
    };
    let node = node_in(&agent)
        .or_else(|| node_in(&files::config(&layout, "lockd")))
        .or_else(|| node_in(&agent.with_added_extension("retired")))
        .unwrap_or(token.host.name.clone());
    let is_same_cluster = Roots::parse(&files::text(&ca))
        .is_ok_and(|roots| roots.authorities().iter().any(|root| token.roots.contains(root)));
    if !is_same_cluster {
        fail!(
            Exists,
            "{} belongs to another cluster; stop its services, and move it and {} away",
            layout.config.display(),
            layout.state.display()
        );
    }
    if node != token.host.name
        && record.members.contains_key(&node)
        && !is_revoked(&layout.config, &node, record)
    {
        fail!(Exists, "this host is the member {node}; remove that first, or use csnap cluster set-address");
    }
    for pool in layout.pools() {
        if let Some(client) = agents::status(&pool.run.join("agent.sock"))
            .await
            .ok()
            .and_then(|mut status| status.clients.pop())
        {
            fail!(
                Busy,
                "{} is still attached here from before this host was removed; stop its guest first",
                client.target
            );
        }
    }
    Ok(Some(node))
}

/// Another host may have taken the name since.
fn is_revoked(dir: &Path, node: &Name, record: &Record) -> bool {
    let certificate = files::text(&files::credential(dir, Role::Node, node, "pem")).try_into();
    certificate.map_or(true, |certificate| {
        Roots::parse(&record.ca).is_ok_and(|roots| roots.has_revoked(&certificate))
    })
}

/// The agent's state stays, because with it the agent releases the volumes that the host had when it was lost.
async fn forget_former_node(manager: &Manager, node: &Name, inherited: &[Service]) -> anyhow::Result<()> {
    let layout = manager.layout();
    manager.retire("host").await?;
    let mut obsolete = Applied::read(&layout).obsolete;
    obsolete.extend(files::services(&layout));
    obsolete.retain(|service| !inherited.contains(service));
    Applied { obsolete, ..Applied::default() }.write(&layout)?;
    manager.retire_node().await?;
    // lockd may have begun again since.
    files::set_aside(&layout.state.join("agent/cluster"), "former")?;
    let credentials = ROLES.into_iter().flat_map(|role| {
        ["key", "pem"].map(|extension| files::credential(&layout.config, role, node, extension))
    });
    credentials
        .chain([layout.record_file(), layout.witness_file()])
        .try_for_each(|file| files::set_aside(&file, "retired"))
}
