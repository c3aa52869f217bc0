//! How many hosts run lockd and each pool's stores, and which.
//!
//! The number of lockds is kept odd: an even one survives no more losses than the one below it, and has more hosts that can fail.

use csnap_admin::{PoolName, fail};
use csnap_proto::Name;

use super::pools::in_the_way;
use super::record::{Duty, Member, Record, State};
use super::service::Service;
use super::steps::Seen;

/// A new replica needs consent if it leaves its pool less than this share of the free space.
pub(crate) const FREE_PERCENT_KEPT_MIN: u64 = 75;

pub(crate) fn wanted(record: &Record, service: Service) -> usize {
    let pools = record.live_pools();
    let counted = pools.iter().filter(|(name, _)| service == Service::Lockd || **name == service.pool());
    counted.map(|(_, pool)| pool.replicas).max().unwrap_or(0)
}

/// The hosts that could take a service on. Those with a replica come first, so that few hosts have any duty.
fn spares(record: &Record, service: Service) -> Vec<Name> {
    let is_spare = |(name, member): &(&Name, &Member)| {
        let can_run = member.is_server() || member.state == State::Joined && service == Service::Lockd;
        can_run && !member.runs(service) && in_the_way(record, name, service).is_none()
    };
    let mut spares = Vec::from_iter(record.members.iter().filter(is_spare));
    spares.sort_by_key(|(_, member)| {
        (!member.keeps(Service::STORE), member.services().next().is_none(), !member.is_witness)
    });
    spares.into_iter().map(|(name, _)| name.clone()).collect()
}

fn assign(record: &mut Record, service: Service, hosts: &[Name], duty: Duty) -> anyhow::Result<()> {
    for name in hosts {
        let member = record.member_mut(name)?;
        member.duties.insert(service, duty);
        member.successor.take_if(|_| duty == Duty::Removing);
    }
    Ok(())
}

/// Gives a host the service, if that has too few. A pool without any replica stays so, because a new one would be empty.
pub(super) fn fill(record: &mut Record, seen: &Seen, service: Service, new: &Name) -> anyhow::Result<()> {
    let count = record.keepers(service).len();
    if record.member(new)?.runs(service)
        || service != Service::Lockd && record.is_witness(new)
        || in_the_way(record, new, service).is_some()
        || !(1..wanted(record, service)).contains(&count)
    {
        return Ok(());
    }
    let mut chosen = vec![new.clone()];
    if service == Service::Lockd && count % 2 == 1 {
        let Some(other) =
            spares(record, service).into_iter().find(|other| other != new && seen.up.contains(other))
        else {
            return Ok(());
        };
        chosen.push(other);
    }
    assign(record, service, &chosen, Duty::Adding)
}

/// If `hosts` are named, only they gain or lose a replica.
pub(super) fn set_replicas(
    record: &mut Record,
    seen: &Seen,
    pool: PoolName,
    count: usize,
    hosts: &[Name],
) -> anyhow::Result<()> {
    if ![3, 5].contains(&count) {
        fail!(Invalid, "the number of replicas must be 3 or 5");
    }
    let is_replicated = record.live_pool(pool)?.replica_dir.is_some();
    check_are_members(record, hosts)?;
    match record.pools.get_mut(&pool) {
        Some(further) => further.replicas = count,
        None => record.replicas = Some(count),
    }
    if is_replicated {
        resize(record, seen, Service::Store(pool), hosts)?;
    }
    resize(record, seen, Service::Lockd, if is_replicated { &[] } else { hosts })?;
    let service = if is_replicated { Service::Store(pool) } else { Service::Lockd };
    for service in [service, Service::Lockd] {
        check_is_not_shrinking(record, service)?;
    }
    // Only a host that joins would make up for it, not one that comes back.
    let mut silent = spares(record, service).into_iter().filter(|name| !seen.up.contains(name));
    match silent.next().filter(|_| hosts.is_empty() && record.keepers(service).len() < count) {
        Some(name) => {
            fail!(Unavailable, "{name} does not answer; start it, or name other hosts with --hosts")
        }
        None => Ok(()),
    }
}

/// A removal cannot be called off, because the group may have it already.
fn check_is_not_shrinking(record: &Record, service: Service) -> anyhow::Result<()> {
    let gives_up = |member: &Member| {
        member.state == State::Joined
            && member.successor.is_none()
            && member.duty(service) == Some(Duty::Removing)
    };
    match record.hosts(gives_up).first().filter(|_| record.keepers(service).len() < wanted(record, service)) {
        Some(host) => fail!(
            Busy,
            "{} is still giving up its {service}; try again when csnap cluster show has no change in progress",
            host.name
        ),
        None => Ok(()),
    }
}

pub(super) fn check_are_members(record: &Record, hosts: &[Name]) -> anyhow::Result<()> {
    for (nth, name) in hosts.iter().enumerate() {
        if record.member(name)?.state == State::Leaving {
            fail!(Busy, "{name} is being removed");
        } else if hosts[..nth].contains(name) {
            fail!(Invalid, "{name} is named twice");
        }
    }
    Ok(())
}

/// Comes as near to the wanted number as the hosts allow.
pub(super) fn resize(
    record: &mut Record,
    seen: &Seen,
    service: Service,
    named: &[Name],
) -> anyhow::Result<()> {
    let (mut keepers, wanted) = (record.keepers(service), wanted(record, service));
    let mut spares = if named.is_empty() { spares(record, service) } else { named.to_vec() };
    spares
        .retain(|name| !record.members[name].runs(service) && (!named.is_empty() || seen.up.contains(name)));
    let mut target = wanted.min(keepers.len() + spares.len());
    if service == Service::Lockd && target % 2 == 0 && target > keepers.len() {
        target -= 1;
    }
    if target == keepers.len() {
        return Ok(());
    }
    let group = seen.group(service)?;
    if let Some(more) = target.checked_sub(keepers.len()) {
        return assign(record, service, &spares[..more], Duty::Adding);
    }
    let surplus = keepers.len() - target;
    keepers.retain(|name| named.is_empty() || named.contains(name));
    keepers.reverse();
    keepers.sort_by_key(|name| {
        let member = &record.members[name];
        (group.is_ready(name), member.keeps(Service::STORE), *name == record.authority)
    });
    keepers.truncate(surplus);
    let staying = Vec::from_iter(record.keepers(service).into_iter().filter(|name| !keepers.contains(name)));
    let ready = staying.iter().filter(|name| group.is_ready(name)).count();
    if !named.is_empty() && 2 * ready <= staying.len() {
        fail!(
            Busy,
            "only {ready} of the {} {service}s that stay are up and complete, which is no majority; start the others, or name other hosts",
            staying.len()
        );
    }
    assign(record, service, &keepers, Duty::Removing)
}

/// A cluster that is down to two hosts keeps one lockd, so that the other host may fail.
pub(super) fn keep_one_lockd_of_two(record: &mut Record) -> anyhow::Result<()> {
    let staying = record.hosts(|member| member.state != State::Leaving);
    let mut lockds = record.hosts(|member| member.duty(Service::Lockd) == Some(Duty::Active));
    if staying.len() != 2 || lockds != staying {
        return Ok(());
    }
    lockds.sort_by_key(|host| (!record.is_witness(&host.name), host.name == record.authority));
    assign(record, Service::Lockd, &[lockds.swap_remove(0).name], Duty::Removing)
}
