//! Admits further pools into the record, and takes them out.

use std::path::Path;

use csnap_admin::{PoolName, fail};
use csnap_proto::Name;

use super::record::{Duty, Member, Phase, Pool, Record, VOTERS};
use super::service::Service;
use super::sizing;
use super::steps::Seen;

/// Each further pool takes one of lockd's 16 lockspaces.
const SLOTS: std::ops::RangeInclusive<u16> = 1..=15;

/// `new` has no slot yet. `hosts` get its replicas; without any, up to three hosts that answer do.
pub(super) fn add(
    record: &mut Record,
    seen: &Seen,
    name: PoolName,
    new: &Pool,
    hosts: &[Name],
) -> anyhow::Result<()> {
    let service = Service::Store(name);
    if record.pools.get(&name).is_some_and(|pool| pool.phase == Phase::Removing) {
        fail!(Busy, "an earlier pool named {name} is still being removed; see csnap cluster show");
    }
    if let Ok(old) = record.live_pool(name) {
        let (keepers, is_there) = (record.keepers(service), old.replica_dir == new.replica_dir);
        if name.is_first() && old.replica_dir.is_some() && keepers.is_empty() {
            return begin_first_again(record, seen, &old, is_there, hosts);
        }
        let is_same = is_there && (old.replica_dir.is_some() || old.location == new.location);
        if !is_same || !hosts.iter().all(|host| keepers.contains(host)) {
            fail!(Exists, "the cluster has another pool named {name}; see csnap pool list");
        }
        return Ok(());
    }
    sizing::check_are_members(record, hosts)?;
    seen.group(Service::Lockd)?;
    let Some(slot) = SLOTS.into_iter().find(|slot| record.pools.values().all(|pool| pool.slot != *slot))
    else {
        fail!(Busy, "a cluster has at most {} pools", SLOTS.end() + 1);
    };
    let hosts = if new.replica_dir.is_some() { replicas_for(record, seen, hosts)? } else { Vec::new() };
    check_is_apart(record, new, &hosts)?;
    let phase = if hosts.is_empty() { Phase::Active } else { Phase::Adding };
    let replicas = if hosts.len() > VOTERS { 5 } else { VOTERS };
    record.pools.insert(name, Pool { slot, phase, replicas, ..new.clone() });
    for host in &hosts {
        record.member_mut(host)?.duties.insert(service, Duty::Adding);
    }
    if replicas > VOTERS { sizing::resize(record, seen, Service::Lockd, &[]) } else { Ok(()) }
}

/// The first pool cannot be removed. So after a recovery has left it without any replica, it begins again empty.
fn begin_first_again(
    record: &mut Record,
    seen: &Seen,
    old: &Pool,
    is_there: bool,
    hosts: &[Name],
) -> anyhow::Result<()> {
    if !is_there {
        fail!(Invalid, "the first pool must stay in {}", old.replica_dir.as_deref().unwrap_or_default());
    }
    sizing::check_are_members(record, hosts)?;
    for host in replicas_for(record, seen, hosts)? {
        record.member_mut(&host)?.duties.insert(Service::STORE, Duty::Adding);
    }
    record.first_phase = Phase::Adding;
    Ok(())
}

/// The pool whose replica on a host lies where that of `service` would. Pools on different hosts may have the same directory.
pub(super) fn in_the_way(record: &Record, host: &Name, service: Service) -> Option<PoolName> {
    let dir_of = |service| {
        if let Service::Store(pool) = service { record.live_pool(pool).ok()?.replica_dir } else { None }
    };
    let (own, mut others) = (dir_of(service)?, record.members.get(host)?.services());
    others.find(|other| *other != service && dir_of(*other).as_ref() == Some(&own)).map(Service::pool)
}

pub(super) fn check_replicas_are_apart(record: &Record) -> anyhow::Result<()> {
    for (name, member) in &record.members {
        if let Some((service, pool)) =
            member.services().find_map(|it| Some((it, in_the_way(record, name, it)?)))
        {
            fail!(
                Exists,
                "{name} cannot have replicas of both {} and {pool}, because they have the same directory",
                service.pool()
            );
        }
    }
    Ok(())
}

fn replicas_for(record: &Record, seen: &Seen, named: &[Name]) -> anyhow::Result<Vec<Name>> {
    let members = Vec::from_iter(record.hosts(Member::is_server).into_iter().map(|host| host.name));
    if named.is_empty() && members.len() > VOTERS {
        fail!(Invalid, "the cluster has {} hosts; name those that get a replica with --hosts", members.len());
    } else if named.len() > 5 {
        fail!(Invalid, "--hosts takes at most 5 hosts");
    }
    let hosts = if named.is_empty() { members } else { named.to_vec() };
    match hosts.iter().find(|host| !seen.up.contains(*host)) {
        Some(down) => {
            fail!(Unavailable, "{down} does not answer; start it, or name other hosts with --hosts")
        }
        None => Ok(hosts),
    }
}

/// Two pools in one place would destroy each other.
fn check_is_apart(record: &Record, new: &Pool, hosts: &[Name]) -> anyhow::Result<()> {
    let place = |pool: &Pool| pool.replica_dir.clone().unwrap_or_else(|| pool.location.clone());
    for (name, old) in record.live_pools() {
        let (one, other) = (place(&old), place(new));
        let is_nested = Path::new(&one).starts_with(&other) || Path::new(&other).starts_with(&one);
        let are_on_other_hosts = old.replica_dir.is_some()
            && !hosts.is_empty()
            && hosts.iter().all(|host| !record.members[host].duties.contains_key(&Service::Store(name)));
        if is_nested && !(are_on_other_hosts && one == other) || !new.id.is_empty() && old.id == new.id {
            fail!(Exists, "the pool {name} is at {one}; choose a place outside it");
        }
    }
    Ok(())
}

pub(super) fn remove(record: &mut Record, name: PoolName) -> anyhow::Result<()> {
    if name.is_first() {
        fail!(
            Invalid,
            "the first pool cannot be removed; if all its replicas are lost, run csnap cluster recover, and then csnap pool add default"
        );
    }
    let (service, Some(pool)) = (Service::Store(name), record.pools.get_mut(&name)) else { return Ok(()) };
    pool.phase = Phase::Removing;
    record.members.values_mut().for_each(|member| _ = member.duties.remove(&service));
    record.unfenced.retain(|(pool, _)| *pool != name);
    record.recovery.iter_mut().for_each(|recovery| _ = recovery.from.remove(&service));
    Ok(())
}
