//! `csnap notify`

use std::path::Path;

use csnap_admin::process::notice;
use csnap_admin::{fail, one_line};
use csnap_proto::Name;
use futures_util::future::join_all;
use serde::Serialize;

use super::local::Local;
use crate::ca;
use crate::core::host::Host;
use crate::core::incidents::News;
use crate::core::record::{Record, State};
use crate::notify::Notifications;
pub use crate::notify::Target;
use crate::wire::Request;

/// The fields are the keys of the command's JSON.
#[derive(Serialize)]
pub struct Row {
    pub name: Name,
    pub kind: &'static str,
    /// Without its secrets.
    pub target: String,
    /// The incidents that it has yet to be told of.
    pub waiting: usize,
}

/// The fields are the keys of the command's JSON.
#[derive(Serialize)]
pub struct Trial {
    pub receiver: Name,
    pub node: Name,
    pub error: Option<String>,
}

pub async fn add(dir: &Path, name: &Name, target: Target) -> anyhow::Result<()> {
    let local = Local::new(dir)?;
    let mut state = Notifications::read(&local.layout);
    match state.target(name) {
        Some(present) if *present != target => {
            fail!(
                Exists,
                "the receiver {name} exists; choose another name, or run csnap notify remove {name}"
            )
        }
        Some(_) => {}
        None => state.set(name, Some(target), ca::seconds()),
    }
    share(&local, state).await
}

pub async fn remove(dir: &Path, name: &Name) -> anyhow::Result<()> {
    let local = Local::new(dir)?;
    let mut state = Notifications::read(&local.layout);
    check_exists(&state, name)?;
    state.set(name, None, ca::seconds());
    share(&local, state).await
}

pub fn list(dir: &Path) -> anyhow::Result<Vec<Row>> {
    let state = Notifications::read(&Local::new(dir)?.layout);
    let row = |(name, target): (&Name, &Target)| Row {
        name: name.clone(),
        kind: target.kind(),
        target: target.to_string(),
        waiting: state.news().find(|(it, _)| it.0 == *name).map_or(0, |(_, news)| news.len()),
    };
    Ok(state.receivers().map(row).collect())
}

pub async fn test(dir: &Path, only: Option<Name>) -> anyhow::Result<Vec<Trial>> {
    let local = Local::new(dir)?;
    let state = Notifications::read(&local.layout);
    only.iter().try_for_each(|name| check_exists(&state, name))?;
    let receivers =
        only.map_or_else(|| state.receivers().map(|(name, _)| name.clone()).collect(), |it| vec![it]);
    if receivers.is_empty() {
        fail!(NotFound, "there is no receiver; see csnap notify add --help");
    }
    let hosts = hosts(&local).await?;
    let try_one = async |(receiver, host): (&Name, &Host)| {
        let sent = local.client.ask::<()>(host, &Request::Deliver(receiver.clone(), News::new())).await;
        Trial {
            receiver: receiver.clone(),
            node: host.name.clone(),
            error: sent.err().as_ref().map(one_line),
        }
    };
    let pairs = receivers.iter().flat_map(|receiver| hosts.iter().map(move |host| (receiver, host)));
    Ok(join_all(pairs.map(try_one)).await)
}

fn check_exists(state: &Notifications, name: &Name) -> anyhow::Result<()> {
    if state.target(name).is_none() {
        fail!(NotFound, "there is no receiver named {name}; see csnap notify list");
    }
    Ok(())
}

/// The record still calls a host absent for a few seconds after its installation.
async fn hosts(local: &Local) -> anyhow::Result<Vec<Host>> {
    let record = local.record()?;
    let if_up =
        async |host: Host| local.client.ask::<Record>(&host, &Request::Record).await.ok().map(|_| host);
    let mut hosts = record.hosts(|member| member.state == State::Joined);
    let absent = record.hosts(|member| member.state == State::Absent);
    hosts.extend(join_all(absent.into_iter().map(if_up)).await.into_iter().flatten());
    Ok(hosts)
}

async fn share(local: &Local, state: Notifications) -> anyhow::Result<()> {
    let (hosts, request) = (hosts(local).await?, Request::MergeNotifications(Box::new(state)));
    local.ask_own::<Notifications>(&request).await?;
    let tell = async |host: &Host| {
        if local.client.ask::<Notifications>(host, &request).await.is_err() {
            notice(format_args!("{} is down, and gets the change later", host.name));
        }
    };
    join_all(hosts.iter().filter(|host| host.name != local.node).map(tell)).await;
    Ok(())
}
