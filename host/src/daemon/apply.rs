//! Makes this host's certificates, configuration and daemons agree with the record.
//!
//! Invariants: a file changes only when the record's part in it has changed, so an operator's edit stays until then. A lockd or a store
//! is stopped only when its group's leader confirms that it is no member. Its data is deleted only to make room for a new one.

use std::convert::Infallible;
use std::path::Path;

use anyhow::{Context, ensure};
use csnap::internal::installed::Installed;
use csnap::internal::{agents, fail};
use csnap_proto::Role;
use csnap_transport::certificate::{Certificate, Roots, new_key, public_key};

use super::last_copy;
use super::state::{Daemon, TICK};
use crate::core::record::{Duty, Member, ROLES, Record, Service, newest};
use crate::machine::applied::Applied;
use crate::machine::files::{self, Addresses, DAEMONS, PUBLIC, Template};
use crate::machine::{address, config, replica_dir};
use crate::{ca, groups};

/// Certificates have a loop of their own, because a restart can take minutes.
pub(super) async fn run(host: &Daemon) -> Infallible {
    let certificates = async {
        loop {
            if let Ok(record) = host.record() {
                host.note("install its certificates", apply_certificates(host, &record));
            }
            host.pause(host.version(), TICK).await;
        }
    };
    let daemons = async {
        loop {
            let version = host.version();
            if let Some(record) = host.record().ok().filter(|_| version > host.applied.get()) {
                host.note(
                    "apply the member record",
                    Box::pin(apply(host, &record)).await.map(|()| host.applied.set(version)),
                );
            }
            host.pause(version, TICK).await;
        }
    };
    tokio::select! {
        never = certificates => never,
        never = daemons => never,
    }
}

fn apply_certificates(host: &Daemon, record: &Record) -> anyhow::Result<()> {
    let (file, offered) = (host.layout.config.join("ca.pem"), &record.member(&host.node)?.certificates);
    // The operator may have replaced the CA by hand, or the record may be a stale one.
    let roots = Roots::parse(&record.ca)
        .and_then(|roots| Roots::of(roots.authorities()))
        .map_err(anyhow::Error::msg)?;
    install_certificates(host, offered)?;
    ensure!(
        host.certificates().iter().all(|own| roots.accept(own) || own.principal.caller.role == Role::Lockd),
        "its own are from another CA than the authority's; run csnap cluster set-authority with that CA's directory"
    );
    // What the operator has added to the file stays until the record's text changes.
    let (present, last) = (files::text(&file), file.with_added_extension("applied"));
    let is_complete = Roots::parse(&present).is_ok() && record.ca.lines().all(|line| present.contains(line));
    if !is_complete || files::text(&last) != record.ca {
        files::write(&file, &record.ca, PUBLIC, None)?;
        files::write(&last, &record.ca, PUBLIC, None)?;
    }
    install_certificates(host, offered)
}

/// Takes those of the offered certificates that fit this host's keys, CA and clock, and are newer than the ones that it has.
pub(super) fn install_certificates(host: &Daemon, offered: &[Certificate]) -> anyhow::Result<()> {
    let (dir, now, installed) = (&host.layout.config, ca::seconds(), host.certificates());
    let Ok(roots) = Roots::parse(&files::text(&dir.join("ca.pem"))) else { return Ok(()) };
    for role in ROLES {
        let file = |extension| files::credential(dir, role, &host.node, extension);
        let Ok(key) = public_key(&files::text(&file("key"))) else { continue };
        let fits = |one: &&Certificate| {
            one.public_key == key
                && one.principal.caller.name == host.node
                && one.validity.contains(&now)
                && roots.accept(one)
        };
        let candidates: Vec<_> = installed.iter().chain(offered).filter(fits).cloned().collect();
        if let Some(best) = newest(&candidates, role, now).filter(|best| !installed.contains(best)) {
            files::write(&file("pem"), best.pem(), PUBLIC, None)?;
            tracing::info!("installed a new {role} certificate");
        }
    }
    Ok(())
}

async fn apply(host: &Daemon, record: &Record) -> anyhow::Result<()> {
    if was_removed(host, record) {
        return leave_late(host, record).await;
    }
    apply_certificates(host, record)?;
    let (layout, own, wanted) =
        (&host.layout, record.member(&host.node)?, Addresses::of(record, &host.node)?);
    if let Some(dir) = files::keys(layout, "store")
        .get("dir")
        .and_then(toml::Value::as_str)
        .map(Path::new)
        .filter(|dir| replica_dir::has_replica(dir))
    {
        replica_dir::remember_mount(&files::config(layout, "store"), dir)?;
    }
    let mut applied = Applied::read(layout);
    if files::is_customised(layout) && !own.is_dismissed() {
        return Ok(());
    }
    for &service in record.services() {
        let has_file = files::config(layout, service.daemon()).exists();
        match own.duty(service) {
            Some(Duty::Adding) if !has_file => take_on(host, record, service, &mut applied).await?,
            // Otherwise the operator has set it up again by hand.
            Some(Duty::Retired)
                if has_file && applied.addresses.as_ref().is_none_or(|before| before.runs(service)) =>
            {
                check_is_no_member(host, record, service).await?;
                applied.obsolete.insert(service);
                applied.restarts.insert(service.daemon().to_owned());
                applied.write(layout)?;
                host.manager.retire(service.daemon()).await?;
            }
            Some(Duty::Active) if has_file => drop(applied.obsolete.remove(&service)),
            _ => {}
        }
    }
    if own.is_dismissed() {
        return leave(host).await;
    }
    if applied.addresses.as_ref() != Some(&wanted) {
        write_addresses(layout, wanted, &mut applied)?;
    }
    let mut result = follow_host_names(host, record, &mut applied).await;
    applied.write(layout)?;
    // The stores come first, and the agent last. One that fails does not keep the others at an old address.
    for daemon in applied.restarts.clone().into_iter().rev() {
        tracing::info!("restarting the {daemon}");
        let restarted = host.manager.restart(&daemon).await;
        applied.restarts.retain(|other| *other != daemon || restarted.is_err());
        result = result.and(restarted).and(applied.write(layout));
    }
    result
}

/// A running lockd or store learns its peers from its group, and restarts only for an address of its own.
fn write_addresses(layout: &Installed, wanted: Addresses, applied: &mut Applied) -> anyhow::Result<()> {
    let listen =
        files::keys(layout, "agent").get("server_listen").and_then(toml::Value::as_str).map(str::to_owned);
    let in_file =
        listen.and_then(|listen| format!("{}={}", wanted.own.name, listen.rsplit_once(':')?.0).parse().ok());
    // Without a baseline, the file's address counts as the former one only if the host no longer has it.
    let lost = || in_file.filter(|host: &crate::core::host::Host| !host.is_this_machine());
    let former = applied
        .addresses
        .as_ref()
        .map(|before| before.own.clone())
        .or_else(lost)
        .unwrap_or(wanted.own.clone());
    let services = Service::ALL.into_iter().filter(|service| wanted.runs(*service)).map(Service::daemon);
    for daemon in services.chain(["agent"]) {
        let file = files::config(layout, daemon);
        if !file.exists() {
            continue;
        }
        let old = config::read(&file)?;
        let new = wanted.put_into(&old, daemon, &former).with_context(|| file.display().to_string())?;
        if new != old && (daemon == "agent" || former != wanted.own) {
            applied.restarts.insert(daemon.to_owned());
            applied.write(layout)?;
        }
        files::write(&file, &new, PUBLIC, None)?;
    }
    applied.addresses = Some(wanted);
    Ok(())
}

async fn follow_host_names(host: &Daemon, record: &Record, applied: &mut Applied) -> anyhow::Result<()> {
    for (name, member) in &record.members {
        let Some(ip) = member.resolved.filter(|ip| applied.resolved.get(name) != Some(ip)) else { continue };
        if let Ok(here) = address::resolve(&record.host(name)?, 0).await {
            ensure!(
                here.ip() == ip,
                "{} resolves to {} there, not to {ip}; correct the name, or repeat csnap cluster set-address",
                member.address,
                here.ip()
            );
        }
        let own = Service::ALL.into_iter().filter(|service| *name == host.node && member.runs(*service));
        applied.restarts.extend(own.map(Service::daemon).chain(["agent"]).map(str::to_owned));
        applied.resolved.insert(name.clone(), ip);
    }
    Ok(())
}

async fn check_is_no_member(host: &Daemon, record: &Record, service: Service) -> anyhow::Result<()> {
    let group = groups::look(&host.tls, record).await.remove(&service);
    ensure!(
        group.is_some_and(|group| !group.seats.contains_key(&host.node)),
        "no leader confirms that its old {service} is no longer needed"
    );
    Ok(())
}

/// Checks that this host can take on a service. For lockd, returns the public key that needs a certificate.
pub(super) fn prepare(host: &Daemon, service: Service) -> anyhow::Result<Option<Vec<u8>>> {
    let (record, file) = (host.record()?, files::config(&host.layout, service.daemon()));
    ensure!(record.services().contains(&service), "the pool is not replicated");
    ensure!(!files::is_customised(&host.layout), "its agent.toml has other ports than the standard ones");
    if file.exists() {
        fail!(Exists, "it has {}; stop that daemon, and remove the file", file.display());
    }
    let dir = host.manager.dir_of(service, record.replica_dir.as_deref());
    if replica_dir::entries(&dir).next().is_some() && !Applied::read(&host.layout).obsolete.contains(&service)
    {
        fail!(Exists, "{} is not empty; remove everything in it, hidden files too", dir.display());
    }
    if service == Service::Store {
        return replica_dir::check_is_own(&dir).and(replica_dir::check_prepared(&file, &dir)).map(|()| None);
    }
    let key = files::credential(&host.layout.config, Role::Lockd, &host.node, "key");
    files::write_unless_present(
        &key,
        &new_key().map_err(anyhow::Error::msg)?,
        DAEMONS,
        host.manager.account()?.map(|(_, gid)| gid),
    )?;
    public_key(&files::text(&key)).map(Some).map_err(anyhow::Error::msg)
}

async fn take_on(
    host: &Daemon,
    record: &Record,
    service: Service,
    applied: &mut Applied,
) -> anyhow::Result<()> {
    let (layout, dir) = (&host.layout, host.manager.dir_of(service, record.replica_dir.as_deref()));
    if applied.obsolete.contains(&service) {
        check_is_no_member(host, record, service).await?;
        if service == Service::Store && replica_dir::has_replica(&dir) {
            let otherwise = format!(
                "move everything out of {} to keep it, or delete the damaged volume with --now",
                dir.display()
            );
            last_copy::check(host, record, &host.node, &otherwise).await?;
        }
        let old = dir.clone();
        tokio::task::spawn_blocking(move || empty(&old))
            .await?
            .with_context(|| format!("cannot empty {}", dir.display()))?;
        applied.obsolete.remove(&service);
    }
    applied.restarts.insert(service.daemon().to_owned());
    // If the change is given up before this round ends, the next round must retire the daemon.
    if let Some(before) = &mut applied.addresses {
        let hosts = if service == Service::Lockd { &mut before.lockds } else { &mut before.replicas };
        *hosts = vec![before.own.clone()];
    }
    applied.write(layout)?;
    let template =
        Template { layout, addresses: &Addresses::of(record, &host.node)?, settings: &record.settings };
    host.manager.set_up(service, &dir, &template).await
}

/// The daemons' user could have put a link in the directory's place.
fn empty(dir: &Path) -> anyhow::Result<()> {
    ensure!(
        !dir.is_symlink() || replica_dir::entries(dir).next().is_none(),
        "it is a symbolic link; empty it by hand"
    );
    for entry in replica_dir::entries(dir) {
        if entry.is_dir() { std::fs::remove_dir_all(entry) } else { std::fs::remove_file(entry) }?;
    }
    Ok(())
}

/// Another machine, with keys of its own, may have taken the name since.
fn was_removed(host: &Daemon, record: &Record) -> bool {
    let own = host.certificates();
    let is_foreign = |listed: &Certificate| own.iter().all(|own| own.public_key != listed.public_key);
    let is_another = |member: &Member| {
        member.token.is_some() && !own.is_empty() && member.certificates.iter().all(is_foreign)
    };
    record.removed.contains(&host.node) && record.members.get(&host.node).is_none_or(is_another)
}

/// For a former authority that was removed while it was cut off, and that has renewed its own certificates meanwhile.
async fn leave_late(host: &Daemon, record: &Record) -> anyhow::Result<()> {
    let (layout, mut applied) = (&host.layout, Applied::read(&host.layout));
    for &service in
        record.services().iter().filter(|service| files::config(layout, service.daemon()).exists())
    {
        if !record.members.contains_key(&host.node) {
            check_is_no_member(host, record, service).await?;
            applied.obsolete.insert(service);
        }
    }
    applied.write(layout)?;
    leave(host).await?;
    ROLES.into_iter().try_for_each(|role| {
        files::set_aside(&files::credential(&layout.config, role, &host.node, "key"), "retired")
    })?;
    host.manager.retire("host").await
}

async fn leave(host: &Daemon) -> anyhow::Result<()> {
    if let Some(client) = agents::status(&host.layout.run.join("agent.sock"))
        .await
        .ok()
        .and_then(|mut status| status.clients.pop())
    {
        fail!(Busy, "{} is attached there; stop or migrate its guest", client.target);
    }
    for daemon in ["agent", "lockd", "store"] {
        host.manager.retire(daemon).await?;
    }
    Ok(())
}
