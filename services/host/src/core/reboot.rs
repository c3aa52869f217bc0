//! Whether the other hosts go on serving while one is down.

use csnap_proto::Name;

use super::record::{Record, State};
use super::steps::{Condition, Groups};

/// What would stop the guests of the other hosts.
pub(crate) fn hazards(record: &Record, groups: &Groups, node: &Name) -> Vec<String> {
    if record.hosts(|member| member.state == State::Joined).iter().all(|host| host.name == *node) {
        return Vec::new();
    }
    let of_service = |service| match groups.get(&service) {
        None => record.members.get(node)?.runs(service).then(|| format!("the {service}s have no leader")),
        // Handing the lead over would leave it with one of two votes.
        Some(group) if group.leader == *node && group.quorum == 1 && group.seats.len() > 2 => {
            Some(format!("its {service} has the only vote until three are complete, or only two are members"))
        }
        Some(group) => {
            let left = group.ready().filter(|other| *other != node).count();
            (!group.goes_on_without(node)).then(|| {
                let full = group.seats.iter().filter(|(_, seat)| seat.condition == Condition::Overfilled);
                format!(
                    "{left} of {} {service}s would be up and complete, and {} must be{}",
                    group.seats.len(),
                    group.quorum,
                    full.map(|(name, _)| format!("; the disk of {name} is full"))
                        .collect::<Vec<_>>()
                        .concat()
                )
            })
        }
    };
    let change = record.is_changing().then(|| "a change of the members is in progress".to_owned());
    record.services().into_iter().filter_map(of_service).chain(change).collect()
}
