//! Reports the guests of this host whose requests get no answer for a known reason.

use csnap_nbd_export::exporter::Stall;

use super::{Finding, Severity, warning};
use crate::observation::Observation;

pub(super) fn findings(seen: &Observation) -> impl Iterator<Item = Finding> {
    let all = seen.local.iter().flat_map(|node| node.stalls.iter().map(|stall| (&node.name, stall)));
    all.filter_map(|(node, (target, stall))| match stall {
        Stall::NoSpace => Some((
            Severity::Down,
            format!("writes to {target} on node {node} wait for free space"),
            "add space, or delete volumes or snapshots; see csnap du --why".to_owned(),
        )),
        // Only a warning, because one guest can cause this by itself.
        Stall::FailedQueue(why) => Some(warning(
            format!("a vhost-user queue of {target} on node {node} has stopped: {why}"),
            "check that the guest's memory is shared, and restart the guest",
        )),
        _ => None,
    })
}
