//! `csnap notify`

use std::path::Path;
use std::time::{Duration, SystemTime};

use csnap_admin::process::notice;
use csnap_admin::{fail, one_line};
use csnap_keys::Home;
use csnap_proto::Name;
use futures_util::future::join_all;
use serde::Serialize;

use super::local::Local;
use crate::ca;
use crate::core::host::Host;
use crate::core::incidents::News;
use crate::core::record::{Record, State};
use crate::notify::Notifications;
pub use crate::notify::{Destination, Format, Target};
use crate::wire::Request;

/// A longer pause would be forgotten.
const PAUSE_MAX: Duration = Duration::from_secs(7 * 86_400);

/// The fields are the keys of the command's JSON.
#[derive(Serialize)]
pub struct Row {
    pub name: Name,
    pub kind: &'static str,
    /// Without its secrets.
    pub target: String,
    /// The incidents that it has yet to be told of.
    pub waiting: usize,
    /// Of a webhook.
    pub format: Option<Format>,
    /// The end of the pause, in milliseconds since 1970.
    pub paused_until_ms: Option<i64>,
}

/// The fields are the keys of the command's JSON.
#[derive(Serialize)]
pub struct Trial {
    pub receiver: Name,
    pub node: Name,
    pub error: Option<String>,
    /// What has become of the message, unless there is an error.
    pub outcome: Option<&'static str>,
}

fn read(local: &Local) -> Notifications {
    let mut state = Notifications::read(&local.layout);
    match Home::of(&local.layout.run).load() {
        Ok(keyring) => state.merge(&Notifications::in_keyring(&keyring), ca::seconds()),
        Err(error) => notice(format_args!("warning: this host's webhooks are left out: {error}")),
    }
    state
}

pub async fn add(dir: &Path, name: &Name, destination: Destination) -> anyhow::Result<()> {
    let local = Local::new(dir)?;
    if destination.format().is_some() {
        Home::of(&local.layout.run).load()?;
    }
    let mut state = read(&local);
    match state.destination(name) {
        Some(present) if present != destination => {
            fail!(
                Exists,
                "the receiver {name} exists; choose another name, or run csnap notify remove {name}"
            )
        }
        Some(_) => {}
        None => state.set(name, Some(destination), ca::seconds()),
    }
    share(&local, state).await
}

pub async fn remove(dir: &Path, name: &Name) -> anyhow::Result<()> {
    let local = Local::new(dir)?;
    let mut state = read(&local);
    check_exists(&state, name)?;
    state.set(name, None, ca::seconds());
    share(&local, state).await
}

/// Sends nothing for this long, in place of any earlier pause. Returns the end of the pause.
pub async fn pause(dir: &Path, length: Duration) -> anyhow::Result<SystemTime> {
    if length > PAUSE_MAX {
        fail!(
            Invalid,
            "a pause lasts for at most 7 days; to end the messages for good, run csnap notify remove"
        );
    }
    let (local, now) = (Local::new(dir)?, ca::seconds());
    let mut state = read(&local);
    state.pause(now, length.as_secs().cast_signed());
    share(&local, state).await?;
    Ok(SystemTime::UNIX_EPOCH + Duration::from_secs(now.unsigned_abs() + length.as_secs()))
}

pub fn list(dir: &Path) -> anyhow::Result<Vec<Row>> {
    let state = read(&Local::new(dir)?);
    let row = |(name, destination): (&Name, Destination)| Row {
        name: name.clone(),
        kind: destination.target.kind(),
        target: destination.target.to_string(),
        waiting: state.news().find(|(it, _)| it.0 == *name).map_or(0, |(_, news)| news.len()),
        format: destination.format(),
        paused_until_ms: state.paused_until(ca::seconds()).map(|until| until * 1000),
    };
    Ok(state.receivers().map(row).collect())
}

pub async fn test(dir: &Path, only: Option<Name>) -> anyhow::Result<Vec<Trial>> {
    let local = Local::new(dir)?;
    let state = read(&local);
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
            outcome: state.destination(receiver).filter(|_| sent.is_ok()).map(|it| it.target.outcome()),
            error: sent.err().as_ref().map(one_line),
        }
    };
    let pairs = receivers.iter().flat_map(|receiver| hosts.iter().map(move |host| (receiver, host)));
    Ok(join_all(pairs.map(try_one)).await)
}

fn check_exists(state: &Notifications, name: &Name) -> anyhow::Result<()> {
    if state.destination(name).is_none() {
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
    let (hosts, request) = (hosts(local).await?, Request::MergeNotifications(Box::new(state.clone())));
    local.ask_own::<Notifications>(&request).await?;
    // The daemon saves a webhook only a moment later.
    let home = Home::of(&local.layout.run);
    if home.peek().is_ok_and(|keyring| !state.are_secrets_in(&keyring)) {
        home.update(|keyring| state.store_secrets(keyring))?;
    }
    let tell = async |host: &Host| {
        if local.client.ask::<Notifications>(host, &request).await.is_err() {
            notice(format_args!("{} is down, and gets the change later", host.name));
        }
    };
    join_all(hosts.iter().filter(|host| host.name != local.node).map(tell)).await;
    Ok(())
}
