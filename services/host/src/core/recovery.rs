//! Decides how a cluster goes on after it has lost the majority of its lockds, or of a pool's replicas, for good.
//!
//! Invariant: a group that has a leader, or could elect one, is never begun again.

use std::collections::{BTreeMap, BTreeSet};

use csnap_admin::{PoolName, fail};
use csnap_proto::Name;

use super::record::{Duty, Member, Record, Recovery, State};
use super::service::Service;
use super::sizing;
use super::steps::Seen;

/// The daemons of each service that run and are complete.
pub(crate) type Survivors = BTreeMap<Service, BTreeMap<Name, Survivor>>;

#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Survivor {
    /// The term and the index of its last entry.
    pub(crate) last: (u64, u64),
    /// The members that a store knows. The record lacks those that an earlier recovery has removed without the group.
    pub(crate) seats: usize,
    /// Only one of those votes.
    pub(crate) has_sole_voter: bool,
    /// Its disk is too full for a server to start.
    pub(crate) is_full: bool,
}

/// The recovery that the host `node` would begin. Without a need for a new one, it is the last one, if that is still on record.
pub(crate) fn plan(
    record: &Record,
    node: &Name,
    seen: &Seen,
    survivors: &Survivors,
) -> anyhow::Result<Recovery> {
    if record.is_witness(node) {
        fail!(Invalid, "{node} is a witness, which cannot carry the cluster; run the command on a server");
    }
    let is_expected = |member: &Member| member.state != State::Absent || member.services().next().is_some();
    let lost: BTreeSet<_> = record
        .hosts(is_expected)
        .into_iter()
        .map(|host| host.name)
        .filter(|name| !seen.up.contains(name))
        .collect();
    let unfinished = record.recovery_in_progress();
    if let Some(recovery) = unfinished.filter(|recovery| lost.is_subset(&recovery.lost)) {
        return Ok(recovery.clone());
    }
    let mut plan = Recovery { id: record.version.epoch + 1, lost, ..Recovery::default() };
    for service in record.services() {
        // Some hosts have not done their part of an unfinished recovery yet.
        let earlier = unfinished.and_then(|recovery| recovery.from.get(&service));
        if let Some(host) = earlier.filter(|host| !plan.lost.contains(*host)) {
            plan.from.insert(service, host.clone());
        } else if !seen.groups.contains_key(&service) {
            let mut running = survivors.get(&service).cloned().unwrap_or_default();
            running.retain(|name, _| seen.up.contains(name));
            match choose(record, node, service, &running, earlier.is_some())? {
                Some(host) => _ = plan.from.insert(service, host),
                None => _ = plan.abandoned.insert(service.pool()),
            }
        }
    }
    // Unlike the others, the first pool cannot be removed with its lost replicas.
    let keepers = record.keepers(Service::STORE);
    let is_first_lost = plan.abandoned.contains(&PoolName::FIRST)
        && !keepers.is_empty()
        && keepers.iter().all(|host| plan.lost.contains(host));
    match (plan.abandoned.first(), &record.recovery) {
        (Some(_), _) if plan.abandoned.len() == record.live_pools().len() => fail!(
            Unavailable,
            "no host that answers has a replica that runs and is complete; start its store, or, if it is damaged, see csnap store recover --help"
        ),
        _ if !plan.from.is_empty() || is_first_lost => Ok(plan),
        (_, Some(last)) if plan.lost.is_subset(&last.lost) && plan.abandoned.is_subset(&last.abandoned) => {
            Ok(last.clone())
        }
        (Some(pool), _) => fail!(
            Unavailable,
            "the pool {pool} has no replica that runs and is complete; start one, or see csnap help pool remove"
        ),
        (None, _) => fail!(
            Busy,
            "lockd and every pool have a majority, so nothing needs a recovery; take a lost host out with csnap cluster remove"
        ),
    }
}

/// The host from which a service without a leader begins again. lockd begins empty, so it needs no survivor.
fn choose(
    record: &Record,
    node: &Name,
    service: Service,
    running: &BTreeMap<Name, Survivor>,
    has_begun: bool,
) -> anyhow::Result<Option<Name>> {
    let voters = record.hosts(|member| matches!(member.duty(service), Some(Duty::Active | Duty::Removing)));
    let count = voters.iter().filter(|voter| running.contains_key(&voter.name)).count();
    let seats = running.values().map(|survivor| survivor.seats).fold(voters.len(), usize::max);
    let best = running.iter().max_by_key(|(name, it)| (it.last, !it.is_full, *name == node));
    // A sole voter that runs leads, so it must be among the missing.
    let needed = if best.is_some_and(|(_, it)| it.has_sole_voter) { seats } else { seats / 2 + 1 };
    if count >= needed && !has_begun {
        fail!(
            Busy,
            "{count} of {seats} {service}s answer, which is a majority; if they elect no leader, see csnap health"
        );
    }
    Ok(if service == Service::Lockd { Some(node.clone()) } else { best.map(|(name, _)| name.clone()) })
}

/// Puts a plan into the record. The caller revokes the certificates of the lost hosts.
pub(crate) fn begin(record: &mut Record, plan: &Recovery) {
    for (name, member) in &mut record.members {
        let is_lost = plan.lost.contains(name);
        // A replacement that a lost host had a part in is given up.
        if member.successor.take_if(|heir| is_lost || plan.lost.contains(heir)).is_some() {
            member
                .duties
                .values_mut()
                .filter(|duty| **duty == Duty::Removing)
                .for_each(|duty| *duty = Duty::Active);
        }
        for service in Vec::from_iter(member.services()) {
            let duty = match plan.from.get(&service) {
                // The new group of lockds has no other seats.
                Some(_) if service == Service::Lockd => Duty::Retired,
                Some(_) => Duty::Removing,
                None if !is_lost => continue,
                None if service != Service::Lockd && plan.abandoned.contains(&service.pool()) => {
                    Duty::Retired
                }
                None => Duty::Removing,
            };
            member.duties.insert(service, duty);
        }
        for (service, _) in plan.from.iter().filter(|(_, host)| *host == name) {
            member.duties.insert(*service, Duty::Active);
            (member.state, member.successor) = (State::Joined, None);
        }
        if is_lost {
            member.state = State::Leaving;
        }
    }
    for (pool, _) in record.live_pools().into_iter().filter(|(_, pool)| pool.needs_fencing()) {
        record.unfenced.extend(plan.lost.iter().map(|name| (pool, name.clone())));
    }
    record.recovery = Some(plan.clone());
    assert!(
        plan.from.iter().all(|(service, host)| record.keepers(*service) == [host.clone()]),
        "one host begins each"
    );
}

/// Notes that every survivor has done its part.
pub(crate) fn end(record: &mut Record) -> anyhow::Result<()> {
    record.recovery.iter_mut().for_each(|recovery| recovery.is_done = true);
    sizing::keep_one_lockd_of_two(record)
}
