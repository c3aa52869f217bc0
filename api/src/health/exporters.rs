//! Judges the exporters, and the guests that they serve.

use std::collections::BTreeSet;

use csnap_admin::Cure;
use csnap_admin::exporters::WAIT_SECONDS_MAX;
use csnap_control::exporter::Stall;
use csnap_proto::Name;
use csnap_proto::message::local::ExporterTrouble;

use super::{Finding, Severity, down, warning};
use crate::observation::Observation;

const UNRESPONSIVE_CURE: &str =
    "its agent replaces a frozen exporter after 20 s; if this lasts, check that node's storage and load";

pub(super) fn exporter(seen: &Observation) -> Vec<Finding> {
    let up: Vec<_> =
        seen.status.nodes.iter().filter_map(|node| Some((&node.name, seen.agent_of(&node.name)?))).collect();
    let without: Vec<_> = up.iter().filter(|(_, agent)| agent.nbd_uris.is_empty()).collect();
    let severity = if without.len() == up.len() { Severity::Down } else { Severity::Warning };
    without
        .iter()
        .map(|(node, _)| (severity, format!("node {node} has no exporter"), "see its agent's log".into()))
        .chain(
            seen.local.iter().filter(|node| node.is_exporter_silent).map(|node| {
                down(format!("the exporter of {} does not answer", node.name), UNRESPONSIVE_CURE)
            }),
        )
        .chain(hung_requests(seen))
        .chain(stalls(seen))
        .chain(reported_exporters(seen))
        .collect()
}

/// What the agents report of their exporters, unless this host has seen it directly.
fn reported_exporters(seen: &Observation) -> BTreeSet<Finding> {
    let finding = |(node, trouble): &(Name, ExporterTrouble)| {
        let local = seen.local.iter().find(|local| local.name == *node);
        seen.agent_of(node)?;
        Some(match trouble {
            ExporterTrouble::Unresponsive if local.is_none_or(|local| !local.is_exporter_silent) => {
                warning(format!("the exporter of {node} does not answer"), UNRESPONSIVE_CURE)
            }

            ExporterTrouble::RequestHangs(target) if local.is_none() && !seen.has_store_outage() => warning(
                format!(
                    "a request to {target} on node {node} has been waiting for over {WAIT_SECONDS_MAX} s"
                ),
                Cure::csnap(format!("on {node}, run"), "health"),
            ),
            _ => return None,
        })
    };
    seen.local.iter().flat_map(|node| &node.exporter_troubles).filter_map(finding).collect()
}

fn hung_requests(seen: &Observation) -> Vec<Finding> {
    let cure = match seen.is_on_ceph {
        true => Cure::program("run", "ceph health detail"),
        false => Cure::csnap("check the storage, and see", "status"),
    };
    let mut found = Vec::new();
    for node in seen.local.iter().filter(|_| !seen.has_store_outage()) {
        for (target, seconds) in node.longest_waits.iter().filter(|(_, seconds)| *seconds >= WAIT_SECONDS_MAX)
        {
            found.push(warning(
                format!("a request to {target} on node {} has been waiting for {seconds} s", node.name),
                cure.clone(),
            ));
        }
    }
    found
}

pub(super) fn guests(seen: &Observation) -> Vec<Finding> {
    let refused = seen.local.iter().flat_map(|node| &node.refused_guests);
    refused.map(|why| warning(why, Cure::csnap("see", "history"))).collect()
}

/// The guests of this host whose requests get no answer for a known reason.
fn stalls(seen: &Observation) -> impl Iterator<Item = Finding> {
    let all = seen.local.iter().flat_map(|node| node.stalls.iter().map(|stall| (&node.name, stall)));
    all.map(|(node, (target, stall))| match stall {
        Stall::NoSpace => {
            down(format!("writes to {target} on node {node} wait for free space"), super::space::make_space())
        }
        // Only a warning, because one guest can cause this by itself.
        Stall::FailedQueue(why) => warning(
            format!("a vhost-user queue of {target} on node {node} has stopped: {why}"),
            "check that the guest's memory is shared, and restart the guest",
        ),
    })
}
