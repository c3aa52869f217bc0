//! Compares the record with the groups of lockd and of the stores, and finds the next steps. Every step can be repeated.

use std::collections::BTreeMap;

use csnap_proto::Name;

use super::record::{Duty, Member, Record, Service, State};

/// The groups that have a leader.
pub(crate) type Groups = BTreeMap<Service, Group>;

/// A group as its leader sees it.
#[derive(Clone, Debug)]
pub(crate) struct Group {
    pub(crate) seats: BTreeMap<Name, Seat>,
    /// How many members a write needs.
    pub(crate) quorum: usize,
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
    Away,
}

impl Group {
    pub(crate) fn is_ready(&self, name: &Name) -> bool {
        self.seats.get(name).is_some_and(|seat| seat.condition == Condition::Ready)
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
}

/// Notes what has become of the groups, also by `csnap lockd` and `csnap store`.
pub(crate) fn follow(record: &mut Record, groups: &Groups, answers: impl Fn(&Name) -> bool) {
    for (&service, group) in groups {
        for (name, seat) in &group.seats {
            record.members.entry(name.clone()).or_insert_with(|| Member::at(seat.address.clone()));
        }
        for (name, member) in &mut record.members {
            let next = match (member.duty(service), group.seats.contains_key(name)) {
                (Some(Duty::Adding), true) if group.is_ready(name) => Duty::Active,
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
                Some(Duty::Removing) if may_leave(name, member, group) => {
                    steps.push(Step::Remove(service, name.clone()))
                }
                _ => {}
            }
        }
        steps.extend(member.is_dismissed().then(|| Step::Revoke(name.clone())));
    }
    steps.sort_by_key(|step| !matches!(step, Step::Remove(..)));
    steps
}

/// A host leaves a group after its successor has caught up, unless guests wait for that very host, as they do under `quorum = "all"`.
fn may_leave(name: &Name, member: &Member, group: &Group) -> bool {
    let is_away = |seat: &Seat| seat.condition == Condition::Away;
    let is_in_the_way = group.seats.get(name).is_some_and(is_away)
        && 2 * group.quorum > group.seats.len() + 2
        && group.ready().count() < group.quorum;
    is_in_the_way || member.successor.as_ref().is_none_or(|successor| group.is_ready(successor))
}
