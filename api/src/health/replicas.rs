//! Judges the stores of a replicated pool.

use csnap_admin::stores::Survey;
use csnap_admin::{Cure, text};
use csnap_control::store::{Replica, Role};
use csnap_storage::replicated::protocol::REPLICAS_MAX;

use super::{FREE_BYTES_MIN, Finding, Severity, warning};
use crate::observation::Observation;

impl Observation {
    /// Without its stores, or on a read-only file system, nothing in a pool works. So the other checks leave out what follows from that.
    pub(super) fn has_store_outage(&self) -> bool {
        self.status.daemons.stores.as_ref().is_some_and(|survey| survey.outage().is_some())
            || self.file_system.as_ref().is_some_and(|it| it.is_read_only)
    }
}

pub(super) fn replicas(seen: &Observation) -> Vec<Finding> {
    let Some(survey) = &seen.status.daemons.stores else { return Vec::new() };
    let recover = if seen.has_members() { "cluster recover" } else { "store recover" };
    let outage = survey
        .outage()
        .map(|why| (Severity::Down, format!("{why}; guests wait"), survey.outage_cure(recover)));
    let mut found =
        Vec::from_iter(outage.into_iter().chain(counts(seen, survey)).chain(quorum_settings(survey)));
    if survey.lacks_failover() && !seen.lacks_lock_quorum() {
        found.push(warning(
            "lockd does not know both replicas to be complete, so the loss of one can stop all guests",
            "if this lasts, check that both stores reach the lockds, and see their logs",
        ));
    }
    // A replica that is away limits the pool's free space too.
    let known = survey.members().iter().filter_map(|member| member.replica.as_ref());
    for Replica { node, free_bytes, .. } in
        known.filter(|replica| replica.failure.is_none() && replica.free_bytes < FREE_BYTES_MIN)
    {
        found.push(warning(
            format!("the disk of {node}'s replica is nearly full: {} free", text::size(*free_bytes)),
            "free space on that file system, or enlarge it",
        ));
    }
    for member in survey.members().iter().filter(|member| !seen.is_lost(&member.node)) {
        let node = &member.node;
        found.extend(survey.diagnose(member).map(|diagnosis| {
            let detail = diagnosis.detail.map(|detail| format!(": {detail}")).unwrap_or_default();
            let cure = match seen.has_members() && survey.is_stopped_or_hung(member) {
                true => Cure::program(
                    format!("on {node}, run"),
                    format!("systemctl restart {}", seen.unit("store")),
                ),
                false => diagnosis.cure,
            };
            warning(format!("the replica of {node} is {}{detail}", member.role), cure)
        }));
        found.extend(survey.slow_disk_micros(member).map(|micros| {
            warning(
                format!("the disk of {node}'s replica is slow: a write takes {}", text::latency(micros)),
                Cure::csnap(
                    format!("check that disk and its other users; to replace it on {node}, see"),
                    "store move-disk --help",
                ),
            )
        }));
        if member.replica.as_ref().is_some_and(|replica| replica.lost_blocks > 0) {
            found.push(warning(
                format!("the replica of {node} has found blocks that no replica has intact"),
                Cure::csnap("run", "store scrub"),
            ));
        }
    }
    found
}

/// Too few replicas for the hosts, or too few lockds for the replicas.
fn counts(seen: &Observation, survey: &Survey) -> Option<Finding> {
    let replicas = survey.members().len();
    if (1..3).contains(&replicas) && seen.status.nodes.len() >= 3 && !survey.has_witness() {
        let cure = match seen.has_members() {
            true => Cure::csnap("mount a disk on further hosts, and run", "cluster set-replicas 3"),
            false => Cure::csnap("add one; see", "store add --help"),
        };
        let is_reported =
            seen.status.daemons.hosts.problems.iter().any(|(_, other)| other.has_command_of(&cure));
        return (!is_reported)
            .then(|| warning("with fewer than 3 replicas, the loss of one can stop all guests", cure));
    }
    let lockds = seen.status.daemons.lockds.as_ref()?.voters().1;
    let cure = match seen.has_members() {
        true => Cure::csnap("run", "cluster set-replicas 5"),
        false => Cure::csnap("add more; see", "lockd add --help"),
    };
    let message = format!("{replicas} replicas survive the loss of two hosts, but {lockds} lockds do not");
    (replicas >= 5 && (1..5).contains(&lockds)).then(|| warning(message, cure))
}

fn quorum_settings(survey: &Survey) -> Option<Finding> {
    let running = survey.members().iter().filter(|member| member.role != Role::Away);
    let running: Vec<_> = running.filter_map(|member| member.replica.as_ref()).collect();
    let setting = |replica: &&Replica| match replica.quorum {
        1 => format!("{} majority", replica.node),
        REPLICAS_MAX => format!("{} all", replica.node),
        count => format!("{} {count}", replica.node),
    };
    running.iter().any(|replica| replica.quorum != running[0].quorum).then(|| {
        let settings = running.iter().map(setting).collect::<Vec<_>>().join(", ");
        warning(
            format!(
                "the stores have different `quorum` settings ({settings}), and only the leader's applies"
            ),
            "set the same value in every store.toml, and restart the stores one at a time",
        )
    })
}
