//! Admits an operator's change into the record, or refuses it with the reason. Asking again for a change that was admitted does nothing.

use std::net::IpAddr;

use csnap::internal::fail;
use csnap_proto::Name;
use serde::{Deserialize, Serialize};

use super::host::Host;
use super::record::{Duty, Member, Record, Service, State, VOTERS};
use super::steps::{Group, Groups};

const TOKENS_MAX: usize = 256;
const HOST_NAME_BYTES_MAX: usize = 253;

#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) enum Change {
    /// Accept the token with this hash for so many seconds.
    Invite {
        host: Host,
        hash: String,
        seconds: i64,
    },
    Replace {
        old: Name,
        new: Name,
    },
    /// Give the host a lockd and a replica, if the cluster has too few.
    Fill(Name),
    Remove(Name),
    /// For a host name, with what it now resolves to.
    SetAddress(Host, Option<IpAddr>),
}

impl Change {
    pub(crate) fn apply(&self, record: &mut Record, groups: &Groups, now: i64) -> anyhow::Result<()> {
        match self {
            Self::Invite { host, hash, seconds } => {
                check_new(&record.hosts(|_| true), host)?;
                record.tokens.retain(|_, (other, expiry)| *expiry > now && other.name != host.name);
                if record.tokens.len() >= TOKENS_MAX {
                    fail!(Busy, "{TOKENS_MAX} tokens are unused; wait until some have expired");
                }
                record.tokens.insert(hash.clone(), (host.clone(), now.saturating_add(*seconds)));
                Ok(())
            }
            Self::Replace { old, new }
                if !record.members.contains_key(old) && record.removed.contains(old) =>
            {
                fill(record, new)
            }
            Self::Replace { old, new } => replace(record, groups, old, new),
            Self::Fill(new) => fill(record, new),
            Self::Remove(name) if !record.members.contains_key(name) && record.removed.contains(name) => {
                Ok(())
            }
            Self::Remove(name) => remove(record, groups, name),
            Self::SetAddress(host, resolved) => set_address(record, groups, host, *resolved),
        }
    }

    /// The hosts that it is about.
    pub(crate) fn hosts(&self) -> Vec<&Name> {
        match self {
            Self::Invite { .. } => Vec::new(),
            Self::Replace { old, new } => vec![old, new],
            Self::Fill(name) | Self::Remove(name) | Self::SetAddress(Host { name, .. }, _) => vec![name],
        }
    }
}

pub(crate) fn check_new(known: &[Host], new: &Host) -> anyhow::Result<()> {
    if new.address.contains('_') || new.address.len() > HOST_NAME_BYTES_MAX {
        fail!(
            Invalid,
            "a certificate cannot name {}; use an IP address, or a host name of letters, digits, hyphens and dots",
            new.address
        );
    }
    match known.iter().find(|host| host.name == new.name || host.address == new.address) {
        Some(host) => {
            fail!(Exists, "{new} conflicts with {host}; every host needs a name and an address of its own")
        }
        None => Ok(()),
    }
}

/// Uses a token up, and returns its host. The host that has used it may ask again, with the same key.
pub(crate) fn redeem(record: &mut Record, hash: &str, public_key: &[u8], now: i64) -> anyhow::Result<Host> {
    let is_repeated = |member: &Member| {
        member.token.as_deref() == Some(hash)
            && member.state != State::Leaving
            && member.certificates.iter().any(|certificate| certificate.public_key == public_key)
    };
    if let Some(host) = record.hosts(is_repeated).pop() {
        return Ok(host);
    }
    let Some((host, _)) = record.tokens.remove(hash).filter(|(_, expiry)| *expiry > now) else {
        fail!(
            Denied,
            "the token was used, has expired, or was replaced by a newer one; get another with csnap cluster token"
        );
    };
    check_new(&record.hosts(|_| true), &host)?;
    record.members.insert(
        host.name.clone(),
        Member { token: Some(hash.to_owned()), ..Member::at(host.address.clone()) },
    );
    Ok(host)
}

fn group(groups: &Groups, service: Service) -> anyhow::Result<&Group> {
    match groups.get(&service) {
        Some(group) => Ok(group),
        None => fail!(
            Unavailable,
            "the {service}s have no leader, so their members cannot change; see csnap health"
        ),
    }
}

fn check_stays(record: &Record, name: &Name) -> anyhow::Result<()> {
    if record.member(name)?.state == State::Leaving {
        fail!(Busy, "{name} is being removed");
    }
    Ok(())
}

fn replace(record: &mut Record, groups: &Groups, old: &Name, new: &Name) -> anyhow::Result<()> {
    check_stays(record, new)?;
    let (leaver, heir) = (record.member(old)?.clone(), record.member(new)?.clone());
    let services: Vec<_> = Service::ALL.into_iter().filter(|service| leaver.runs(*service)).collect();
    match &leaver.successor {
        _ if old == new => fail!(
            Invalid,
            "a host cannot replace itself; to reinstall {old}, remove it and let it join again"
        ),
        Some(successor) if successor == new && !services.iter().any(|service| leaver.keeps(*service)) => {
            return Ok(());
        }
        Some(other) if leaver.is_changing() => {
            fail!(Busy, "{other} is replacing {old}; to give that up, run csnap cluster remove {other}")
        }
        _ if services.is_empty() => return fill_or_explain(record, old, new),
        _ => {}
    }
    for service in services {
        group(groups, service)?;
        if heir.runs(service) {
            fail!(Exists, "{new} has a {service} already; choose a host without one");
        }
        if leaver.duty(service) == Some(Duty::Adding) {
            fail!(
                Busy,
                "the {service} of {old} is still being added; to give that up, run csnap cluster remove {old}"
            );
        }
        record.member_mut(old)?.duties.insert(service, Duty::Removing);
        record.member_mut(new)?.duties.insert(service, Duty::Adding);
    }
    record.member_mut(old)?.successor = Some(new.clone());
    record.member_mut(new)?.successor = None;
    fill(record, new)
}

/// A replacement that was given up halfway may have left `old` without its duties, and the cluster short of them.
fn fill_or_explain(record: &mut Record, old: &Name, new: &Name) -> anyhow::Result<()> {
    fill(record, new)?;
    if !record.member(new)?.is_changing() {
        fail!(
            Invalid,
            "{old} has no lockd and no replica, so there is nothing to move; take it out with csnap cluster remove {old}"
        );
    }
    record.member_mut(old)?.successor = Some(new.clone());
    Ok(())
}

fn fill(record: &mut Record, new: &Name) -> anyhow::Result<()> {
    check_stays(record, new)?;
    for &service in record.services() {
        let spare = record.hosts(|member| member.state == State::Joined && !member.runs(service));
        let chosen =
            match (VOTERS.saturating_sub(record.hosts(|member| member.keeps(service)).len()), service) {
                _ if record.member(new)?.runs(service) => Vec::new(),
                (0, _) => Vec::new(),
                (1, _) | (_, Service::Store) => vec![new.clone()],
                // Two lockds are worse than one, so the second comes with the third.
                _ => spare
                    .into_iter()
                    .find(|other| other.name != *new)
                    .map_or_else(Vec::new, |other| vec![new.clone(), other.name]),
            };
        for name in chosen {
            record.member_mut(&name)?.duties.insert(service, Duty::Adding);
        }
    }
    Ok(())
}

fn remove(record: &mut Record, groups: &Groups, name: &Name) -> anyhow::Result<()> {
    if record.authority == *name {
        fail!(
            Busy,
            "{name} has the authority; copy {} to another host, and run csnap cluster set-authority there",
            record.authority_dir.display()
        );
    }
    // A host that this one was to replace stays, even if it was to be removed afterwards.
    for other in record.members.values_mut().filter(|other| other.successor.as_ref() == Some(name)) {
        other.successor = None;
        for duty in other.duties.values_mut().filter(|duty| **duty == Duty::Removing) {
            (*duty, other.state) = (Duty::Active, State::Joined);
        }
    }
    let member = record.member(name)?.clone();
    for service in Service::ALL.into_iter().filter(|service| member.keeps(*service)) {
        let group = group(groups, service)?;
        let stays = |other: &&Name| {
            *other != name
                && record
                    .members
                    .get(*other)
                    .is_none_or(|other| other.keeps(service) || other.successor.is_some())
        };
        match (group.ready().filter(stays).count(), group.seats.keys().filter(stays).count()) {
            _ if !group.seats.contains_key(name) => {}
            (_, 0) => fail!(
                Busy,
                "{name} has the last {service}; move it with csnap cluster replace {name} --with OTHER"
            ),
            (ready, all) if 2 * ready <= all && group.is_ready(name) => {
                fail!(
                    Busy,
                    "without {name}, only {ready} of {all} {service}s would be up and complete, which is no majority; start or remove the others first"
                )
            }
            _ => {}
        }
        let member = record.member_mut(name)?;
        member.duties.insert(service, Duty::Removing);
        member.successor = None;
    }
    record.member_mut(name)?.state = State::Leaving;
    Ok(())
}

fn set_address(
    record: &mut Record,
    groups: &Groups,
    host: &Host,
    resolved: Option<IpAddr>,
) -> anyhow::Result<()> {
    let name = &host.name;
    let old = record.member(name)?;
    if (&old.address, old.resolved) == (&host.address, resolved) {
        return Ok(());
    }
    check_new(
        &record.hosts(|_| true).into_iter().filter(|other| other.name != *name).collect::<Vec<_>>(),
        host,
    )?;
    for (service, group) in groups.iter().filter(|(_, group)| group.is_ready(name)) {
        let (ready, all) = (group.ready().count(), group.seats.len());
        // A group that can spare no member even when it is whole has to pause.
        if ready < all && 2 * (ready - 1) <= all {
            fail!(
                Busy,
                "the {service} of {name} must restart, and only {ready} of {all} are up and complete; start or replace the others first"
            );
        }
    }
    let member = record.member_mut(name)?;
    (member.address, member.resolved) = (host.address.clone(), resolved);
    Ok(())
}
