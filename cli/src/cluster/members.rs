//! The commands that show and change the members. The authority carries a change out; a command only asks for it, and watches.

use std::path::Path;
use std::time::{Duration, SystemTime};

use anyhow::Context;
use csnap::internal::installed::Installed;
use csnap::internal::random::draw;
use csnap::internal::text::utc;
use csnap::internal::{fail, lockds};
use csnap::{Cluster, ServerState};
use csnap_proto::{Name, Role};
use csnap_transport::certificate::Roots;
use serde::de::DeserializeOwned;
use serde_json::json;
use tokio::time::{Instant, sleep};

use super::core::changes::Change;
use super::core::record::{Duty, Member, Record, Service, State, VOTERS, Version, newest};
use super::host::{self, groups};
use super::token::{self, Token};
use super::wire::{self, Client, Overview, Report, Request, Silence, Unanswered};
use super::{files, plan};
use crate::args::Host;
use crate::output;
use crate::stores::scrub;

/// A host daemon that is restarting is back within this.
const BACK_WITHIN: Duration = Duration::from_secs(10);

/// A command stops watching a change that has shown no progress for this long.
const STUCK_AFTER: Duration = Duration::from_secs(90);

/// What a command waits for is printed at most this often.
const TELL_EVERY: Duration = Duration::from_secs(5);

pub(super) const LOOK_EVERY: Duration = Duration::from_millis(250);

/// The installed host that a command runs on.
pub(super) struct Local {
    layout: Installed,
    pub(super) node: Name,
    pub(super) client: Client,
}

impl Local {
    pub(super) fn new(dir: &Path) -> anyhow::Result<Self> {
        let Some(layout) = Installed::running_in(dir).filter(|layout| files::config(layout, "host").exists())
        else {
            fail!(
                NotFound,
                "this command needs a host that csnap cluster install or join has set up, and {} belongs to none",
                dir.display()
            );
        };
        let tls = lockds::load_tls(&files::config(&layout, "host"))
            .context("cannot use the operator's certificate, which needs root")?;
        Ok(Self { layout, node: tls.own().caller.name, client: Client::Operator(tls) })
    }

    pub(super) fn record(&self) -> anyhow::Result<Record> {
        match files::read_json::<Record>(&self.layout.record_file()) {
            Some(record) if record.member(&self.node).is_ok_and(|own| !own.is_dismissed()) => Ok(record),
            Some(_) => fail!(Denied, "{} was removed from the cluster", self.node),
            None => fail!(
                NotFound,
                "this host has no member record; run csnap cluster set-authority DIR on the host with the directory that csnap cluster init wrote"
            ),
        }
    }

    pub(super) async fn ask_own<T: DeserializeOwned>(&self, request: &Request) -> anyhow::Result<T> {
        let own = Host {
            name: self.node.clone(),
            address: files::loopback_address(&self.layout).unwrap_or([127, 0, 0, 1].into()).to_string(),
        };
        patiently(async || self.client.ask(&own, request).await).await
    }

    pub(super) async fn ask_authority<T: DeserializeOwned>(&self, request: &Request) -> anyhow::Result<T> {
        if self.record()?.authority == self.node {
            return self.ask_own(request).await;
        }
        let ask = async || {
            self.client.ask(&self.record().and_then(|record| record.host(&record.authority))?, request).await
        };
        match patiently(ask).await {
            Err(error) if Silence::of(&error).is_some_and(|why| why != Silence::Refused) => {
                fail!(
                    Unavailable,
                    "{error:#}; that host has the authority, so start it, run csnap cluster set-address there if it has a new one, or see csnap help cluster set-authority"
                )
            }
            answer => answer,
        }
    }

    /// Waits until a change is complete, and all hosts that answer have applied it and are back.
    pub(super) async fn wait_until_settled(&self, change: &Change) -> anyhow::Result<Record> {
        let (mut last, mut last_changed, mut last_told) = (String::new(), Instant::now(), Instant::now());
        let mut complete_at = None;
        loop {
            let overview: Overview = self.ask_authority(&Request::Overview).await?;
            let Some(what) = awaited(&overview, change, &mut complete_at) else {
                self.wait_for_agents(&overview).await;
                return Ok(overview.record);
            };
            if what != last {
                (last, last_changed) = (what, Instant::now());
            }
            if last_changed.elapsed() > STUCK_AFTER {
                fail!(
                    TimedOut,
                    "{last}; the change goes on in the background, so correct that, and repeat the command to watch it"
                );
            }
            if last_told.elapsed() > TELL_EVERY && last_changed >= last_told {
                last_told = Instant::now();
                output::note(&last);
            }
            sleep(LOOK_EVERY).await;
        }
    }

    /// Gives the agents that have restarted some seconds to find each other.
    async fn wait_for_agents(&self, overview: &Overview) {
        let (cluster, until) = (Cluster::new(&self.layout.run), Instant::now() + BACK_WITHIN);
        let is_back = |node: &csnap::Node| match overview.reports.get(&node.name) {
            Some(Ok(_)) => node.agent.as_ref().is_some_and(|agent| !agent.nbd_uris.is_empty()),
            _ => overview.record.members.contains_key(&node.name),
        };
        let is_whole = |status: csnap::Status| {
            status.server.state == ServerState::Serving && status.nodes.iter().all(is_back)
        };
        while Instant::now() < until && !cluster.node_status().await.is_ok_and(is_whole) {
            sleep(LOOK_EVERY).await;
        }
    }
}

/// Repeats a request while its daemon may be restarting.
pub(super) async fn patiently<T>(ask: impl AsyncFn() -> anyhow::Result<T>) -> anyhow::Result<T> {
    let until = Instant::now() + BACK_WITHIN;
    loop {
        match ask().await {
            Err(error) if error.is::<Unanswered>() && Instant::now() < until => sleep(LOOK_EVERY).await,
            answer => return answer,
        }
    }
}

/// What a change still waits for. `complete_at` keeps the first version in which it was seen to be complete.
fn awaited(
    Overview { record, reports, progress }: &Overview,
    change: &Change,
    complete_at: &mut Option<Version>,
) -> Option<String> {
    if change.hosts().into_iter().any(|name| record.members.get(name).is_some_and(Member::is_changing)) {
        return Some(if progress.is_empty() {
            "waiting for the authority".to_owned()
        } else {
            progress.join("; ")
        });
    }
    let version = *complete_at.get_or_insert(record.version);
    let must_answer =
        |name| matches!(change, Change::Fill(_) | Change::SetAddress(..)) && change.hosts().contains(&name);
    record.members.keys().find_map(|name| match reports.get(name) {
        Some(Ok(report)) if report.applied >= version => None,
        Some(Ok(Report { troubles, .. })) if !troubles.is_empty() => Some(troubles.join("; ")),
        Some(Err(why)) => must_answer(name)
            .then(|| format!("the authority cannot reach {name} on port {}: {why}", wire::PORT)),
        _ => Some(format!("waiting for {name} to apply the change")),
    })
}

pub(super) async fn token(dir: &Path, json: bool, host: Host, seconds: i64) -> anyhow::Result<()> {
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
    if json {
        output::json(&json!({ "token": token, "expires_ms": (wire::now() + seconds) * 1000 }))
    } else {
        output::print(&(token + "\n"))
    }
}

pub(super) async fn change(dir: &Path, json: bool, change: Change) -> anyhow::Result<()> {
    let local = Local::new(dir)?;
    if matches!(&change, Change::Remove(name) if *name == local.node) {
        fail!(Invalid, "{} cannot remove itself; run the command on a host that stays", local.node);
    }
    let before = local.record()?;
    if let Change::Remove(name) = &change
        && before.members.get(name).is_some_and(|member| member.duty(Service::Store) == Some(Duty::Active))
    {
        // A scrub takes long, so the other reasons to refuse come first.
        local.ask_authority::<()>(&Request::Check(change.clone())).await?;
        scrub_before_removal(&before, name, json).await?;
    }
    local.ask_authority::<()>(&Request::Change(change.clone())).await?;
    let record = local.wait_until_settled(&change).await?;
    let (done, text) = match &change {
        Change::Replace { old, new } => {
            let has = duties(record.member(new).context("the replacement was given up")?);
            let next = if record.members.contains_key(old) {
                format!("; if {old} is to go, run csnap cluster remove {old}")
            } else {
                String::new()
            };
            (json!({ "replaced": old, "with": new }), format!("{new} has {has}{next}"))
        }
        Change::Remove(name) if record.members.contains_key(name) => {
            fail!(Busy, "{name} stays, because the host that was to replace it was removed")
        }
        Change::Remove(name) => {
            // The hosts have the revocation list, and each daemon looks at that file once a second.
            tokio::time::sleep(Duration::from_secs(1)).await;
            for &service in record.services() {
                let [had, left] =
                    [&before, &record].map(|record| record.hosts(|member| member.keeps(service)).len());
                if left < had.min(VOTERS) {
                    output::note(format_args!(
                        "with {left} of {VOTERS} {service}s left, no further one may fail; let a host join, or run csnap cluster replace {name} --with OTHER"
                    ));
                }
            }
            (json!({ "removed": name }), format!("{name} is removed, and its certificates are revoked"))
        }
        Change::SetAddress(Host { name, address }, _) => {
            (json!({ "node": name, "address": address }), format!("{name} is at {address}"))
        }
        Change::Invite { .. } | Change::Fill(_) => unreachable!("they are parts of other commands"),
    };
    if json { output::json(&done) } else { output::print(&(text + "\n")) }
}

async fn scrub_before_removal(record: &Record, name: &Name, json: bool) -> anyhow::Result<()> {
    let survey = groups::stores(record).await.survey().await;
    if survey.leader().is_some() && survey.member(name).is_none() {
        return Ok(());
    }
    if !json {
        output::note(format_args!("verifying the replicas first; csnap store remove {name} would skip that"));
    }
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

pub(super) async fn set_authority(dir: &Path, json: bool, directory: &Path) -> anyhow::Result<()> {
    let Local { layout, node, .. } = Local::new(dir)?;
    host::renew_expired(&layout, &node, directory)?;
    let local = Local::new(dir)?;
    take_authority(&local, directory).await?;
    if json {
        output::json(&json!({ "authority": local.node }))
    } else {
        output::print(&format!("{} has the authority\n", local.node))
    }
}

async fn take_authority(local: &Local, dir: &Path) -> anyhow::Result<()> {
    let dir = dir.canonicalize().with_context(|| format!("cannot read {}", dir.display()))?;
    local.ask_own::<()>(&Request::TakeAuthority { dir, is_install: false }).await?;
    local.wait_until_settled(&Change::Fill(local.node.clone())).await.map(drop)
}

/// Gives a cluster from an earlier release its record, if the authority's directory is in the current one. Does nothing elsewhere than
/// on an installed host.
pub(crate) async fn create_record_if_missing(dir: &Path) -> anyhow::Result<()> {
    let Some(local) = Local::new(dir).ok().filter(|local| !local.layout.record_file().exists()) else {
        return Ok(());
    };
    let Ok(found) = plan::find(dir) else { return local.record().map(drop) };
    take_authority(&local, &found).await?;
    output::note(format_args!(
        "created the member record; {} has the authority, in {}",
        local.node,
        found.display()
    ));
    Ok(())
}

pub(super) async fn show(dir: &Path, json: bool) -> anyhow::Result<()> {
    let local = Local::new(dir)?;
    let authority = local.record().and_then(|record| record.host(&record.authority))?;
    let Overview { record, reports, progress } = match local.client.ask(&authority, &Request::Overview).await
    {
        Ok(overview) => overview,
        Err(_) => local.ask_own(&Request::Overview).await?,
    };
    let (mut objects, mut rows, mut notes) = (Vec::new(), Vec::new(), progress.clone());
    for (name, member) in &record.members {
        let report = reports.get(name).and_then(|report| report.as_ref().ok());
        let state = match (member.state, report) {
            (State::Leaving, _) => "leaving",
            (_, Some(_)) => "up",
            (State::Joined, None) => "down",
            (State::Absent, None) => "absent",
        };
        let [lockd, replica] =
            Service::ALL.map(|service| member.duty(service).filter(|duty| *duty != Duty::Retired));
        let certificate = newest(
            report.map_or(&member.certificates, |report| &report.certificates),
            Role::Node,
            wire::now(),
        );
        let expiry = certificate.map(|certificate| {
            SystemTime::UNIX_EPOCH + Duration::from_secs(certificate.validity.end.unsigned_abs())
        });
        let troubles = report.map(|report| report.troubles.clone()).unwrap_or_default();
        let object = json!({
            "node": name,
            "address": member.address,
            "state": state,
            "lockd": lockd,
            "replica": replica,
            "version": report.and_then(|report| report.release.as_ref()),
            "certificate_expires_ms": expiry.map(output::millis),
            "troubles": troubles,
        });
        let cells = ["node", "address", "state", "lockd", "replica", "version"]
            .map(|key| object[key].as_str().unwrap_or("-").to_owned());
        rows.push([&cells[..], &[expiry.map_or_else(|| "-".to_owned(), utc)]].concat());
        notes.extend(troubles.into_iter().filter(|trouble| !progress.contains(trouble)));
        objects.push(object);
    }
    let (authority, directory) = (&record.authority, record.authority_dir.to_string_lossy());
    if json {
        return output::json(
            &json!({ "authority": authority, "authority_dir": directory, "members": objects, "progress": progress }),
        );
    }
    let table = output::table(
        &["NODE", "ADDRESS", "STATE", "LOCKD", "REPLICA", "VERSION", "CERTIFICATE UNTIL"],
        &rows,
    );
    let notes: String = notes.iter().map(|note| format!("{note}\n")).collect();
    output::print(&format!("{table}\n{authority} has the authority, in {directory}\n{notes}"))
}
