//! Admits an operator's change into the record, or refuses it with the reason. Asking again for a change that was admitted does nothing.

use std::net::IpAddr;

use csnap_admin::{PoolName, fail};
use csnap_proto::Name;
use csnap_transport::certificate::Certificate;
use serde::{Deserialize, Serialize};

use super::host::Host;
use super::record::{Duty, Member, Phase, Pool, Record, State};
use super::service::Service;
use super::steps::Seen;
use super::{pools, sizing};

const TOKENS_MAX: usize = 256;
const HOST_NAME_BYTES_MAX: usize = 253;

#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) enum Change {
    /// Accept the token with this hash for so many seconds.
    Invite {
        host: Host,
        hash: String,
        seconds: i64,
        #[serde(default)]
        is_witness: bool,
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
    /// Give the host a replica of this pool, if that has too few.
    FillPool(PoolName, Name),
    SetReplicas {
        pool: PoolName,
        count: usize,
        hosts: Vec<Name>,
    },
    AddPool {
        name: PoolName,
        pool: Pool,
        hosts: Vec<Name>,
    },
    /// With `is_forced`, also if the pool cannot say whether it has volumes.
    RemovePool {
        name: PoolName,
        is_forced: bool,
    },
    /// The host has moved its replica of the pool to this directory.
    MoveReplica(Name, PoolName, String),
}

impl Change {
    pub(crate) fn apply(&self, record: &mut Record, seen: &Seen, now: i64) -> anyhow::Result<()> {
        if !matches!(self, Self::RemovePool { .. }) {
            if record.recovery_in_progress().is_some() {
                fail!(Busy, "a recovery is in progress; watch it with csnap cluster recover");
            }
            record.recovery = None;
        }
        self.put_into(record, seen, now)?;
        if let Some(witness) =
            record.hosts(|it| it.is_witness && it.services().any(|service| service != Service::Lockd)).pop()
        {
            fail!(Invalid, "{} is a witness, which holds no replica; name a server", witness.name);
        }
        pools::check_replicas_are_apart(record)
    }

    fn put_into(&self, record: &mut Record, seen: &Seen, now: i64) -> anyhow::Result<()> {
        match self {
            Self::Invite { host, hash, seconds, is_witness } => {
                check_may_join(record, host, seen.up.contains(&host.name))?;
                check_keeps_role(record, &host.name, *is_witness)?;
                if record.members.get(&host.name).is_some_and(|old| old.keeps(Service::Lockd)) {
                    let cure = "if a majority of them is lost, run csnap cluster recover first";
                    seen.group(Service::Lockd).map_err(|error| error.context(cure))?;
                }
                record.tokens.retain(|_, (other, expiry)| *expiry > now && other.name != host.name);
                if record.tokens.len() >= TOKENS_MAX {
                    fail!(Busy, "{TOKENS_MAX} tokens are unused; wait until some have expired");
                }
                record.tokens.insert(hash.clone(), (host.clone(), now.saturating_add(*seconds)));
                let is_invited = |name: &Name| record.tokens.values().any(|(other, _)| other.name == *name);
                record.invited_witnesses.retain(|name| *name != host.name && is_invited(name));
                record.invited_witnesses.extend(is_witness.then(|| host.name.clone()));
                Ok(())
            }
            Self::Replace { old, new }
                if !record.members.contains_key(old) && record.removed.contains(old) =>
            {
                fill(record, seen, new)
            }
            Self::Replace { old, new } => replace(record, seen, old, new),
            Self::Fill(new) => fill(record, seen, new),
            Self::Remove(name) if !record.members.contains_key(name) && record.removed.contains(name) => {
                Ok(())
            }
            Self::Remove(name) => remove(record, seen, name),
            Self::SetAddress(host, resolved) => set_address(record, seen, host, *resolved),
            Self::FillPool(pool, new) => {
                check_stays(record, new)?;
                sizing::fill(record, seen, Service::Store(*pool), new)
            }
            Self::SetReplicas { pool, count, hosts } => {
                sizing::set_replicas(record, seen, *pool, *count, hosts)
            }
            Self::AddPool { name, pool, hosts } => pools::add(record, seen, *name, pool, hosts),
            Self::RemovePool { name, .. } => {
                record.members.values_mut().for_each(|member| drop(member.replica_dirs.remove(name)));
                pools::remove(record, *name)
            }
            Self::MoveReplica(name, pool, dir) => {
                record.member_mut(name)?.replica_dirs.insert(*pool, dir.clone());
                Ok(())
            }
        }
    }

    /// Whether the authority has yet to take a step for it.
    pub(crate) fn is_pending(&self, record: &Record) -> bool {
        let is_changing = |name: &Name| record.members.get(name).is_some_and(Member::is_changing);
        let has_changing = |service: Service| {
            record.members.values().any(|it| matches!(it.duty(service), Some(Duty::Adding | Duty::Removing)))
        };
        match self {
            Self::Invite { .. } | Self::RemovePool { .. } | Self::MoveReplica(..) => false,
            Self::Replace { old, new } => is_changing(old) || is_changing(new),
            Self::Fill(name) | Self::Remove(name) => is_changing(name) || has_changing(Service::Lockd),
            Self::FillPool(_, name) | Self::SetAddress(Host { name, .. }, _) => is_changing(name),
            Self::SetReplicas { pool, .. } | Self::AddPool { name: pool, .. } => {
                has_changing(Service::Lockd)
                    || has_changing(Service::Store(*pool))
                    || record.live_pool(*pool).is_ok_and(|pool| pool.phase == Phase::Adding)
            }
        }
    }

    /// The host without whose answer the change is not complete.
    pub(crate) fn needs_answer_of(&self) -> Option<&Name> {
        match self {
            Self::Fill(name) | Self::SetAddress(Host { name, .. }, _) => Some(name),
            _ => None,
        }
    }
}

/// A host may take the name of a member that does not answer, as it does after it was reinstalled.
fn check_may_join(record: &Record, host: &Host, answers: bool) -> anyhow::Result<()> {
    let name = &host.name;
    if record.members.contains_key(name) {
        check_stays(record, name)?;
        if answers {
            fail!(Exists, "{name} is a member, and is running; a new host needs a name of its own");
        }
    }
    check_new(&Vec::from_iter(record.hosts(|_| true).into_iter().filter(|other| other.name != *name)), host)
}

fn check_keeps_role(record: &Record, name: &Name, is_witness: bool) -> anyhow::Result<()> {
    match record.members.get(name).filter(|member| member.is_witness != is_witness) {
        Some(_) if is_witness => {
            fail!(Exists, "{name} is a server; to make it a witness, first run csnap cluster remove {name}")
        }
        Some(_) => fail!(
            Exists,
            "{name} is a witness; add --witness, or to make it a server, first run csnap cluster remove {name}"
        ),
        None => Ok(()),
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

/// Uses a token up. The host that has used it may ask again, with the same key.
///
/// Returns the host, and the certificates to revoke if it takes the place of a member. It then takes that member's duties on again.
pub(crate) fn redeem(
    record: &mut Record,
    hash: &str,
    public_key: &[u8],
    answers: impl Fn(&Name) -> bool,
    now: i64,
) -> anyhow::Result<(Host, Vec<Certificate>)> {
    let is_repeated = |member: &Member| {
        member.token.as_deref() == Some(hash)
            && member.state != State::Leaving
            && member.certificates.iter().any(|certificate| certificate.public_key == public_key)
    };
    if let Some(host) = record.hosts(is_repeated).pop() {
        return Ok((host, Vec::new()));
    }
    let Some((host, _)) = record.tokens.remove(hash).filter(|(_, expiry)| *expiry > now) else {
        fail!(
            Denied,
            "the token was used, has expired, or was replaced by a newer one; get another with csnap cluster token"
        );
    };
    check_may_join(record, &host, answers(&host.name))?;
    let Member { mut duties, successor, certificates, replica_dirs, .. } =
        record.members.remove(&host.name).unwrap_or_default();
    duties.retain(|_, duty| *duty != Duty::Retired);
    duties.values_mut().filter(|duty| **duty == Duty::Active).for_each(|duty| *duty = Duty::Adding);
    let (token, is_witness) = (Some(hash.to_owned()), record.invited_witnesses.remove(&host.name));
    let member =
        Member { token, duties, successor, is_witness, replica_dirs, ..Member::at(host.address.clone()) };
    record.members.insert(host.name.clone(), member);
    record.unfenced.retain(|(_, lost)| *lost != host.name);
    Ok((host, certificates))
}

fn check_stays(record: &Record, name: &Name) -> anyhow::Result<()> {
    if record.member(name)?.state == State::Leaving {
        fail!(Busy, "{name} is being removed");
    }
    Ok(())
}

fn replace(record: &mut Record, seen: &Seen, old: &Name, new: &Name) -> anyhow::Result<()> {
    check_stays(record, new)?;
    let (leaver, heir) = (record.member(old)?.clone(), record.member(new)?.clone());
    let (shared, services): (Vec<_>, Vec<_>) = leaver.services().partition(|service| heir.runs(*service));
    match &leaver.successor {
        _ if old == new => {
            fail!(
                Invalid,
                "a host cannot replace itself; after a reinstallation, {old} only needs a new token"
            )
        }
        Some(successor) if successor == new && !services.iter().any(|service| leaver.keeps(*service)) => {
            return Ok(());
        }
        Some(other) if leaver.is_changing() => {
            fail!(Busy, "{other} is replacing {old}; to give that up, run csnap cluster remove {other}")
        }
        _ if !services.is_empty() => {}
        _ => match shared.first() {
            Some(service) => fail!(Exists, "{new} has a {service} already; choose a host without one"),
            None => return fill_or_explain(record, seen, old, new),
        },
    }
    for service in services {
        seen.group(service)?;
        if leaver.duty(service) == Some(Duty::Adding) {
            fail!(
                Busy,
                "the {service} of {old} is still being added; to give that up, run csnap cluster remove {old}"
            );
        }
        record.member_mut(old)?.duties.insert(service, Duty::Removing);
        if service == Service::Lockd || !heir.is_witness {
            record.member_mut(new)?.duties.insert(service, Duty::Adding);
        } else if record.keepers(service).iter().filter(|it| seen.groups[&service].is_ready(it)).count() < 2 {
            fail!(
                Busy,
                "{new} is a witness, which cannot take the {service} of {old}, and fewer than two others are up and complete; choose a server"
            );
        }
    }
    record.member_mut(old)?.successor = Some(new.clone());
    record.member_mut(new)?.successor = None;
    fill(record, seen, new)
}

/// A replacement that was given up halfway may have left `old` without its duties, and the cluster short of them.
fn fill_or_explain(record: &mut Record, seen: &Seen, old: &Name, new: &Name) -> anyhow::Result<()> {
    fill(record, seen, new)?;
    if !record.member(new)?.is_changing() {
        fail!(
            Invalid,
            "{old} has no lockd and no replica, so there is nothing to move; take it out with csnap cluster remove {old}"
        );
    }
    record.member_mut(old)?.successor = Some(new.clone());
    Ok(())
}

fn fill(record: &mut Record, seen: &Seen, new: &Name) -> anyhow::Result<()> {
    check_stays(record, new)?;
    [Service::STORE, Service::Lockd]
        .into_iter()
        .try_for_each(|service| sizing::fill(record, seen, service, new))
}

fn remove(record: &mut Record, seen: &Seen, name: &Name) -> anyhow::Result<()> {
    if record.authority == *name {
        fail!(Busy, "{name} has the authority; run csnap cluster set-authority on a host that stays");
    }
    // A host that this one was to replace stays, even if it was to be removed afterwards.
    for other in record.members.values_mut().filter(|other| other.successor.as_ref() == Some(name)) {
        other.successor = None;
        for duty in other.duties.values_mut().filter(|duty| **duty == Duty::Removing) {
            (*duty, other.state) = (Duty::Active, State::Joined);
        }
    }
    let member = record.member(name)?.clone();
    for service in member.services().filter(|service| member.keeps(*service)) {
        let group = seen.group(service)?;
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
            (ready, all) if 2 * ready <= all && group.is_complete(name) => {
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
    sizing::keep_one_lockd_of_two(record)
}

fn set_address(
    record: &mut Record,
    seen: &Seen,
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
    for (service, group) in seen.groups.iter().filter(|(_, group)| group.is_complete(name)) {
        let (ready, all) = (group.ready().count(), group.seats.len());
        let left = group.ready().filter(|other| *other != name).count();
        // A group that can spare no member even when it is whole has to pause.
        if ready < all && 2 * left <= all {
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
