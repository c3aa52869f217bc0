//! The attempts to fence lost nodes. Invariant: a node has at most one attempt under way.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use csnap_proto::{InstanceId, Name, Time};

/// After a failure, a node is left alone for this long.
const RETRY_AFTER: Duration = Duration::from_secs(5);

#[derive(Debug, Default)]
pub(super) struct LostNodes {
    /// Nodes that have a fence agent.
    can_power_off: BTreeSet<Name>,
    under_way: BTreeSet<Name>,
    /// Why the last attempt failed, and when the next may begin.
    failed: BTreeMap<Name, (String, Time)>,
    /// When each node first asked for a volume of a lost process of its own.
    back: BTreeMap<Name, BTreeMap<InstanceId, Time>>,
    is_fencing_servers: bool,
    /// When earlier servers may next be fenced.
    servers_retry_at: Time,
}

impl LostNodes {
    pub(super) fn set_fence_agents(&mut self, nodes: BTreeSet<Name>) {
        self.can_power_off = nodes;
    }

    pub(super) fn has_fence_agents(&self) -> bool {
        !self.can_power_off.is_empty()
    }

    pub(super) fn can_power_off(&self, node: &Name) -> bool {
        self.can_power_off.contains(node)
    }

    pub(super) fn is_under_way(&self, node: &Name) -> bool {
        self.under_way.contains(node)
    }

    pub(super) fn last_failure(&self, node: &Name) -> Option<&str> {
        self.failed.get(node).map(|(why, _)| why.as_str())
    }

    pub(super) fn back_since(&mut self, node: &Name, lost: InstanceId, now: Time) -> Time {
        *self.back.entry(node.clone()).or_default().entry(lost).or_insert(now)
    }

    pub(super) fn may_begin(&self, node: &Name, now: Time) -> bool {
        !self.is_under_way(node) && self.failed.get(node).is_none_or(|(_, retry_at)| *retry_at <= now)
    }

    /// If so, the attempt counts as begun.
    pub(super) fn may_fence_servers(&mut self, now: Time) -> bool {
        self.servers_retry_at <= now && !std::mem::replace(&mut self.is_fencing_servers, true)
    }

    pub(super) fn on_servers_tried(&mut self, now: Time) {
        (self.is_fencing_servers, self.servers_retry_at) = (false, now.after(RETRY_AFTER));
    }

    pub(super) fn begin(&mut self, node: Name) {
        assert!(self.under_way.insert(node), "a node is fenced by one attempt at a time");
    }

    pub(super) fn end(&mut self, node: &Name, failure: Option<String>, now: Time) {
        assert!(self.under_way.remove(node), "only an attempt that has begun can end");
        match failure {
            Some(why) => self.failed.insert(node.clone(), (why, now.after(RETRY_AFTER))),
            None => {
                self.back.remove(node);
                self.failed.remove(node)
            }
        };
    }
}
