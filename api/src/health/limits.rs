//! Warns before a count that grows with the pool reaches its limit.

use csnap_admin::Cure;
use csnap_proto::limits::{CONNECTIONS_MAX, SESSIONS_MAX};

use super::{Finding, warning};
use crate::observation::Observation;

/// The rest leaves time to act.
const WARN_PERCENT: usize = 80;

pub(super) fn limits(seen: &Observation) -> Vec<Finding> {
    let upkeep = seen.status.daemons.stores.as_ref().and_then(|survey| survey.upkeep(survey.leader()?));
    let attachments = || seen.status.volumes.iter().flatten().flat_map(|volume| &volume.attachments);
    let connected = attachments().filter(|attachment| attachment.is_present).count();
    let counts = [
        (
            "files",
            upkeep.map(|upkeep| upkeep.files),
            "delete snapshots or volumes; at the limit, writes after a snapshot fail".into(),
        ),
        (
            "processes that use its stores",
            upkeep.map(|upkeep| upkeep.sessions),
            "stop programs that use the pool; at the limit, an idle one is fenced".into(),
        ),
        ("connected attachments", Some((connected, CONNECTIONS_MAX)), "detach volumes".into()),
        (
            "attachments",
            Some((attachments().count(), SESSIONS_MAX)),
            Cure::csnap("fence lost nodes; see", "status"),
        ),
    ];
    counts.into_iter().filter_map(|(what, count, cure)| if_near(what, count?, cure)).collect()
}

fn if_near(what: &str, (count, limit): (usize, usize), cure: Cure) -> Option<Finding> {
    (count.saturating_mul(100) >= limit.saturating_mul(WARN_PERCENT))
        .then(|| warning(format!("the pool has {count} {what}, and the limit is {limit}"), cure))
}

#[cfg(test)]
mod tests {
    #[test]
    fn the_warning_begins_at_four_fifths_and_names_the_limit() {
        let message =
            |count| super::if_near("files", (count, 200_000), "".into()).map(|(_, message, _)| message);
        assert_eq!(message(159_999), None);
        assert_eq!(message(160_000).unwrap(), "the pool has 160000 files, and the limit is 200000");
    }
}
