//! Installs the CAs and the certificates that the record has for this host.

use std::convert::Infallible;

use anyhow::ensure;
use csnap_proto::Role;
use csnap_transport::certificate::{Certificate, Roots, public_key};

use super::state::{Daemon, TICK};
use crate::ca;
use crate::core::record::{ROLES, Record, newest};
use crate::machine::files::{self, PUBLIC};

/// They have a loop of their own, because a restart of a daemon can take minutes.
pub(super) async fn run(host: &Daemon) -> Infallible {
    loop {
        if let Ok(record) = host.record() {
            host.note("install its certificates", apply(host, &record));
        }
        host.pause(host.version(), TICK).await;
    }
}

pub(super) fn apply(host: &Daemon, record: &Record) -> anyhow::Result<()> {
    let (file, offered) = (host.layout.config.join("ca.pem"), &record.member(&host.node)?.certificates);
    // The operator may have replaced the CA by hand, or the record may be a stale one.
    let roots = Roots::parse(&record.ca)
        .and_then(|roots| Roots::of(roots.authorities()))
        .map_err(anyhow::Error::msg)?;
    install(host, offered)?;
    ensure!(
        host.certificates().iter().all(|own| roots.accept(own) || own.principal.caller.role == Role::Lockd),
        "this host's certificates were issued by another CA than the authority's; run csnap cluster set-authority with the directory of the CA that issued them"
    );
    // What the operator has added to the file stays until the record's text changes.
    let (present, last) = (files::text(&file), file.with_added_extension("applied"));
    let is_complete = Roots::parse(&present).is_ok() && record.ca.lines().all(|line| present.contains(line));
    if !is_complete || files::text(&last) != record.ca {
        files::write(&file, &record.ca, PUBLIC, None)?;
        files::write(&last, &record.ca, PUBLIC, None)?;
    }
    install(host, offered)
}

/// Takes those of the offered certificates that fit this host's keys, CA and clock, and are newer than the ones that it has.
pub(super) fn install(host: &Daemon, offered: &[Certificate]) -> anyhow::Result<()> {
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
