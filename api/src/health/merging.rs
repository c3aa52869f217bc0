//! The check `merging`: layers that cannot be merged.

use std::collections::BTreeMap;

use csnap_admin::Cure;
use csnap_proto::message::merge::Stall;

use super::{Finding, Severity};
use crate::observation::Observation;

pub(super) fn merging(seen: &Observation) -> Vec<Finding> {
    // Merging waits for every lost host.
    if seen.lost_hosts().next().is_some() {
        return Vec::new();
    }
    let mut stalls: BTreeMap<&Stall, Vec<_>> = BTreeMap::new();
    for (id, row) in &seen.merge_backlog {
        row.stall.iter().for_each(|stall| stalls.entry(stall).or_default().push(id));
    }
    let name_of = |id: &String| {
        Some(seen.status.volumes.iter().flatten().find(|volume| volume.id == *id)?.name.to_string())
    };
    let finding = |(Stall { cause, cure }, volumes): (&Stall, Vec<_>)| {
        let whose = match volumes[..] {
            [one] => name_of(one).unwrap_or_else(|| "a deleted volume".to_owned()),
            _ => format!("{} volumes", volumes.len()),
        };
        (
            Severity::Warning,
            format!("the layers of {whose} are not being merged: {cause}"),
            Cure::of_server(cure),
        )
    };
    stalls.into_iter().map(finding).collect()
}
