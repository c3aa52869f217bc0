//! Compares the record with the groups of lockd and of the stores, and finds the next steps. Every step can be repeated.

use std::collections::{BTreeMap, BTreeSet};

use csnap_admin::{PoolName, fail};
use csnap_proto::Name;

use super::record::{Duty, Member, Phase, Record, State};
use super::service::Service;

/// The groups that have a leader.
pub(crate) type Groups = BTreeMap<Service, Group>;

/// What a decision knows besides the record.
#[derive(Clone, Debug, Default)]
pub(crate) struct Seen {
    pub(crate) groups: Groups,
    /// The hosts whose daemon answers.
    pub(crate) up: BTreeSet<Name>,
}

/// A group as its leader sees it.
#[derive(Clone, Debug)]
pub(crate) struct Group {
    pub(crate) seats: BTreeMap<Name, Seat>,
    pub(crate) leader: Name,
    /// How many members a write needs.
    pub(crate) quorum: usize,
    /// Either of its two voters can go on without the other.
    pub(crate) has_failover: bool,
}

#[derive(Clone, Debug)]
pub(crate) struct Seat {
    pub(crate) address: String,
    pub(crate) condition: Condition,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Condition {
    /// It votes, and has everything.
    Ready,
    /// With its progress, for people.
    CatchingUp(String),
    /// Other files have filled its disk. Writes would fail if a quorum needed it.
    Overfilled,
    Away,
}

impl Seen {
    pub(crate) fn group(&self, service: Service) -> anyhow::Result<&Group> {
        match self.groups.get(&service) {
            Some(group) => Ok(group),
            None => fail!(
                Unavailable,
                "the {service}s have no leader, so their members cannot change; see csnap health"
            ),
        }
    }
}

impl Group {
    pub(crate) fn is_ready(&self, name: &Name) -> bool {
        self.seats.get(name).is_some_and(|seat| seat.condition == Condition::Ready)
    }

    /// Whether it has all the data, though perhaps no room for more.
    pub(crate) fn is_complete(&self, name: &Name) -> bool {
        self.seats
            .get(name)
            .is_some_and(|seat| matches!(seat.condition, Condition::Ready | Condition::Overfilled))
    }

    /// Whether guests are served while this host is down.
    pub(crate) fn goes_on_without(&self, name: &Name) -> bool {
        let needed = if self.has_failover { 1 } else { self.quorum };
        !self.is_complete(name) || self.ready().filter(|other| *other != name).count() >= needed
    }

    pub(crate) fn ready(&self) -> impl Iterator<Item = &Name> {
        self.seats.keys().filter(|name| self.is_ready(name))
    }
}

#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Step {
    Add(Service, Name),
    Remove(Service, Name),
    /// Revoke the host's certificates, and forget it.
    Revoke(Name),
    /// Let this host's replica lead.
    Lead(PoolName, Name),
    /// Create a new pool's content on its stores.
    Found(PoolName),
    /// Drop a removed pool from the record, if every host has stopped its daemons.
    Forget(PoolName),
    /// Note that every surviving host has done its part, if it has.
    EndRecovery,
    /// Release the volumes of a lost host.
    Fence(PoolName, Name),
}

/// Notes what has become of the groups, also by `csnap lockd` and `csnap store`.
pub(crate) fn follow(record: &mut Record, groups: &Groups, answers: impl Fn(&Name) -> bool) {
    let services = record.services();
    for (&service, group) in groups.iter().filter(|(service, _)| services.contains(service)) {
        for (name, seat) in &group.seats {
            // A pool that a recovery had abandoned may come back with the seats of the lost hosts.
            let is_lost = record.removed.contains(name) && seat.condition == Condition::Away;
            let state = if is_lost { State::Leaving } else { State::Absent };
            record
                .members
                .entry(name.clone())
                .or_insert_with(|| Member { state, ..Member::at(seat.address.clone()) });
        }
        for (name, member) in &mut record.members {
            let next = match (member.duty(service), group.seats.contains_key(name)) {
                (Some(Duty::Adding), true) if group.is_complete(name) => Duty::Active,
                (Some(Duty::Removing), false) => Duty::Retired,
                (None | Some(Duty::Retired), true) if member.state == State::Leaving => Duty::Removing,
                (None | Some(Duty::Retired), true) => Duty::Active,
                // The operator may add it again, so its daemon is left alone.
                (Some(Duty::Active), false) => {
                    member.duties.remove(&service);
                    if member.duties.is_empty() && !answers(name) {
                        member.state = State::Absent;
                    }
                    continue;
                }
                _ => continue,
            };
            member.duties.insert(service, next);
        }
    }
}

/// The steps that are due, the most urgent first. A group may refuse any of them.
pub(crate) fn due(record: &Record, groups: &Groups) -> Vec<Step> {
    let mut steps = Vec::new();
    for (name, member) in &record.members {
        for (&service, group) in groups {
            match member.duty(service) {
                Some(Duty::Adding) => steps.push(Step::Add(service, name.clone())),
                Some(Duty::Removing) if may_leave(name, successor_in(record, member, service), group) => {
                    steps.push(Step::Remove(service, name.clone()))
                }
                _ => {}
            }
        }
        steps.extend(member.is_dismissed().then(|| Step::Revoke(name.clone())));
    }
    for (name, pool) in record.live_pools().into_iter().take(1).chain(record.pools.clone()) {
        match pool.phase {
            Phase::Adding if groups.contains_key(&Service::Store(name)) => steps.push(Step::Found(name)),
            Phase::Removing => steps.push(Step::Forget(name)),
            _ => {}
        }
    }
    steps.extend(record.recovery_in_progress().map(|_| Step::EndRecovery));
    steps.extend(groups.iter().filter_map(|(service, group)| lead_beside_lockd(record, *service, group)));
    steps.extend(record.unfenced.iter().map(|(pool, name)| Step::Fence(*pool, name.clone())));
    steps.sort_by_key(|step| !matches!(step, Step::Remove(..)));
    steps
}

/// Without a witness, only the leader of two replicas votes. If it runs beside the only lockd, the other host may fail.
pub(crate) fn fixed_leader(record: &Record, service: Service, group: &Group) -> Option<Name> {
    let [lockd] = &record.keepers(Service::Lockd)[..] else { return None };
    let is_pair = group.seats.len() == 2 && group.quorum == 1;
    (is_pair && group.is_ready(lockd) && record.members[lockd].keeps(service)).then(|| lockd.clone())
}

fn lead_beside_lockd(record: &Record, service: Service, group: &Group) -> Option<Step> {
    let Service::Store(pool) = service else { return None };
    let leader = fixed_leader(record, service, group).filter(|leader| *leader != group.leader)?;
    Some(Step::Lead(pool, leader))
}

/// A successor may take over only some of a host's duties.
fn successor_in<'a>(record: &Record, member: &'a Member, service: Service) -> Option<&'a Name> {
    member.successor.as_ref().filter(|name| record.members.get(*name).is_some_and(|heir| heir.keeps(service)))
}

/// A host leaves a group after its successor has caught up, unless guests wait for that very host, as they do under `quorum = "all"`.
fn may_leave(name: &Name, successor: Option<&Name>, group: &Group) -> bool {
    let is_away = |seat: &Seat| seat.condition == Condition::Away;
    let is_in_the_way = group.seats.get(name).is_some_and(is_away)
        && 2 * group.quorum > group.seats.len() + 2
        && group.ready().count() < group.quorum;
    is_in_the_way || successor.is_none_or(|successor| group.is_complete(successor))
}
