//! Judges a cluster: what is wrong, and the cure for each problem.

mod exporters;
mod limits;
mod merging;
mod pools;
mod space;

use std::collections::BTreeSet;
use std::fmt;
use std::net::SocketAddr;
use std::path::PathBuf;
use std::time::Duration;

use csnap_proto::Name;
use csnap_storage::replicated::protocol::REPLICAS_MAX;
use csnap_store::message::{Replica, Role};

use self::exporters::{exporter, guests};
use crate::cluster::Cluster;
use crate::error::{Code, code_of, one_line};
use crate::internal::exporters::{FAILURE_SECONDS, is_fenced};
use crate::internal::{stores, text};
use crate::observation::{Observation, Site};
use crate::repo::{self, LastBackup, LastVerification};
use crate::schedule::Schedule;
use crate::status::{Agent, Node};
use crate::volume::Volume;

/// A cluster without a server gets this long to finish a failover before it counts as down.
const FAILOVER_WITHIN: Duration = Duration::from_secs(3);
const LOOK_AGAIN: Duration = Duration::from_millis(200);

/// A pool or a replica's disk is nearly full with fewer than this many bytes free.
const FREE_BYTES_MIN: u64 = 1 << 30;

/// Clocks may differ by this much. They date snapshots and certificates.
const CLOCK_SECONDS_MAX: i64 = 5;

const DAY_SECONDS: i64 = 86_400;
const CERTIFICATE_DAYS_MIN: i64 = 30;

const UNKNOWN_CURE: &str = "run sudo csnap health";
const FENCED_CURE: &str = "stop that node's guests, and send its exporter SIGTERM";

/// How bad a problem is. The number is the exit status of `csnap health`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
#[non_exhaustive]
pub enum Severity {
    /// Nothing is wrong.
    Ok = 0,
    /// Guests are served, but something needs attention.
    Warning = 1,
    /// Guests are not served.
    Down = 2,
    /// This user may not ask the daemons, so nothing was checked.
    Unknown = 3,
}

impl Severity {
    /// `ok`, `warning`, `down` or `unknown`.
    #[must_use]
    pub fn as_str(self) -> &'static str {
        match self {
            Self::Ok => "ok",
            Self::Warning => "warning",
            Self::Down => "down",
            Self::Unknown => "unknown",
        }
    }
}

/// One thing that is wrong. It is displayed on one line, without the cure.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Problem {
    /// The check that found it: one of [`Health::checks`].
    pub check: &'static str,
    /// How bad it is.
    pub severity: Severity,
    /// What is wrong.
    pub message: String,
    /// What to do.
    pub cure: String,
    /// In the [health of all pools](Cluster::health_of_all_pools): the pool that has the problem, unless that is the first.
    pub pool: Option<String>,
}

impl fmt::Display for Problem {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        let (severity, message) =
            (self.severity.as_str().to_uppercase(), self.message.replace(char::is_control, " "));
        write!(formatter, "{severity} {}: {message}", self.check)
    }
}

/// The result of [`Cluster::health`].
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Health {
    /// The worst first.
    pub problems: Vec<Problem>,
    /// The last good backup of each volume that has one.
    pub backups: Vec<LastBackup>,
    /// The last verification of each repository that a schedule uses.
    pub verifications: Vec<LastVerification>,
    /// See [`Status::survivable_losses`](crate::Status::survivable_losses). Of several pools, the least.
    pub survivable_losses: usize,
}

impl Health {
    /// For a cluster of which no daemon could be asked.
    fn unreached(severity: Severity, message: String, cure: &str) -> Self {
        let problem = Problem { check: "server", severity, message, cure: cure.to_owned(), pool: None };
        Self { problems: vec![problem], survivable_losses: 0, backups: Vec::new(), verifications: Vec::new() }
    }

    /// The severity of the worst problem.
    #[must_use]
    pub fn severity(&self) -> Severity {
        self.problems.iter().map(|problem| problem.severity).max().unwrap_or(Severity::Ok)
    }

    /// The names of all checks. None is ever renamed.
    pub fn checks() -> impl Iterator<Item = &'static str> {
        CHECKS.into_iter().map(|(name, _)| name)
    }
}

/// What a check finds: the severity, what is wrong, and the cure.
type Finding = (Severity, String, String);

type Check = fn(&Observation) -> Vec<Finding>;

const CHECKS: [(&str, Check); 21] = [
    // First, because an expired certificate is the cause of whatever else is down.
    ("certificates", certificates),
    ("links", links),
    ("replicas", replicas),
    ("server", server),
    ("standby", standby),
    ("quorum", quorum),
    ("nodes", nodes),
    ("exporter", exporter),
    ("writers", writers),
    ("space", space::space),
    ("damage", damage),
    ("schedules", schedules),
    ("versions", versions),
    ("members", members),
    ("clocks", clocks),
    ("freeze", freeze),
    ("devices", devices),
    ("backups", backups),
    ("guests", guests),
    ("merging", merging::merging),
    ("limits", limits::limits),
];

impl Cluster {
    /// Checks the cluster with this handle's pool, and this host's exporters and certificates. Waits up to 3 s for a failover to finish. A cluster that cannot
    /// be reached is [`Severity::Down`].
    ///
    /// ```
    /// # #[tokio::main] async fn main() {
    /// let health = csnap::Cluster::new("/nowhere").health().await;
    /// assert_eq!(health.severity(), csnap::Severity::Down);
    /// for problem in health.problems {
    ///     println!("{problem}; {}", problem.cure);
    /// }
    /// # }
    /// ```
    pub async fn health(&self) -> Health {
        let site = match Site::under(self.dir()) {
            Ok(site) => site,
            Err(error) if code_of(&error) == Code::Denied => {
                return Health::unreached(Severity::Unknown, one_line(&error), UNKNOWN_CURE);
            }
            Err(error) => return Health::unreached(Severity::Down, one_line(&error), "start the agent"),
        };
        let until = tokio::time::Instant::now() + FAILOVER_WITHIN;
        loop {
            let seen = site.observe().await;
            let has_stores =
                seen.status.daemons.stores.as_ref().is_none_or(|stores| stores.outage().is_none());
            if (seen.status.pool.is_some()
                && has_stores
                && seen.local.iter().all(|node| !node.is_exporter_silent))
                || seen.local.is_empty()
                || tokio::time::Instant::now() >= until
            {
                return seen.health();
            }
            tokio::time::sleep(LOOK_AGAIN).await;
        }
    }
}

#[doc(hidden)]
impl Observation {
    pub fn health(&self) -> Health {
        if let Some(denial) = &self.status.daemons.denial {
            return Health::unreached(Severity::Unknown, denial.clone(), UNKNOWN_CURE);
        }
        let found = CHECKS.into_iter().flat_map(|(check, find)| {
            find(self).into_iter().map(move |(severity, message, cure)| Problem {
                check,
                severity,
                message,
                cure,
                pool: None,
            })
        });
        let mut problems: Vec<Problem> = found.collect();
        problems.sort_by_key(|problem| std::cmp::Reverse(problem.severity));
        Health {
            problems,
            survivable_losses: self.status.survivable_losses(),
            backups: self.status.volumes.iter().flatten().flat_map(Volume::last_backups).collect(),
            verifications: repo::health::verifications(
                &self.schedules,
                self.status.volumes.as_deref().unwrap_or_default(),
            ),
        }
    }
}

fn warning(message: impl Into<String>, cure: impl Into<String>) -> Finding {
    (Severity::Warning, message.into(), cure.into())
}

fn server(seen: &Observation) -> Vec<Finding> {
    let (message, cure) = match &seen.status.server.reason {
        Some(why) => (format!("no server: {why}"), "see the agents' logs"),
        None if seen.status.pool.is_none() => (
            "the server does not answer".to_owned(),
            "check its node's storage, or run csnap server move NODE",
        ),
        None => return Vec::new(),
    };
    vec![(Severity::Down, message, cure.to_owned())]
}

fn links(seen: &Observation) -> Vec<Finding> {
    let finding = |[one, other]: &[Name; 2]| {
        warning(
            format!("the link between {one} and {other} is down, and another host relays their traffic"),
            "repair the network between the two hosts",
        )
    };
    seen.status.daemons.hosts.links_down.iter().map(finding).collect()
}

fn standby(seen: &Observation) -> Vec<Finding> {
    let (Some(node), Some(address)) = (&seen.status.server.node, &seen.status.server.address) else {
        return Vec::new();
    };
    // A cluster of one host, or one node whose server no other host can reach, was never meant to have a standby.
    let is_alone = seen.status.nodes.len() == 1
        && (seen.status.daemons.hosts.members.len() == 1
            || address.parse::<SocketAddr>().is_ok_and(|at| at.ip().is_loopback()));
    let cure = "start another node's agent, and give it a priority above 0";
    let is_lacking = !is_alone && seen.status.standbys().next().is_none();
    Vec::from_iter(is_lacking.then(|| warning(format!("no standby can take over from {node}"), cure)))
}

fn quorum(seen: &Observation) -> Vec<Finding> {
    let lost = "lockd has no quorum, so no server can take over";
    let restore = if seen.status.daemons.hosts.authority.is_some() {
        "start a majority of the lockds, or all of them in a new cluster; if their hosts are lost for good, run csnap cluster recover"
    } else {
        "start a majority of the lockds, or all of them in a new cluster; see csnap lockd show"
    };
    Vec::from_iter(match &seen.status.daemons.lockds {
        Some(lockds) if lockds.leader().is_none() || 2 * lockds.voters().0 <= lockds.voters().1 => {
            Some(warning(format!("{lost}: {}", lockds.summary()), restore))
        }
        Some(lockds) if lockds.voters().0 < lockds.voters().1 => Some(warning(
            format!("a lockd is down: {}", lockds.summary()),
            if seen.status.daemons.hosts.authority.is_some() {
                "start it, or run csnap cluster replace NODE --with OTHER"
            } else {
                "start it, or run csnap lockd remove NODE"
            },
        )),
        None if seen.status.daemons.lockd.is_none() && !seen.local.is_empty() => Some(warning(lost, restore)),
        _ => None,
    })
}

fn replicas(seen: &Observation) -> Vec<Finding> {
    let Some(survey) = &seen.status.daemons.stores else { return Vec::new() };
    let recover =
        if seen.status.daemons.hosts.authority.is_some() { "cluster recover" } else { "store recover" };
    let outage = survey
        .outage()
        .map(|why| (Severity::Down, format!("{why}; guests wait"), survey.outage_cure(recover)));
    let mut found = Vec::from_iter(outage);
    if (1..3).contains(&survey.members().len()) && seen.status.nodes.len() >= 3 {
        found.push(warning(
            "with fewer than 3 replicas, the loss of one can stop all guests",
            if seen.status.daemons.hosts.authority.is_some() {
                "mount a disk on further hosts, and run csnap cluster set-replicas 3"
            } else {
                "add one with csnap store add"
            },
        ));
    }
    let (replicas, lockds) =
        (survey.members().len(), seen.status.daemons.lockds.as_ref().map(|it| it.voters().1));
    if let Some(lockds) = lockds.filter(|lockds| replicas >= 5 && (1..5).contains(lockds)) {
        found.push(warning(
            format!("{replicas} replicas survive the loss of two hosts, but {lockds} lockds do not"),
            if seen.status.daemons.hosts.authority.is_some() {
                "run csnap cluster set-replicas 5"
            } else {
                "add more with csnap lockd add"
            },
        ));
    }
    let running = survey.members().iter().filter(|member| member.role != Role::Away);
    let running: Vec<_> = running.filter_map(|member| member.replica.as_ref()).collect();
    if running.iter().any(|replica| replica.quorum != running[0].quorum) {
        let setting = |replica: &&Replica| match replica.quorum {
            1 => format!("{} majority", replica.node),
            REPLICAS_MAX => format!("{} all", replica.node),
            count => format!("{} {count}", replica.node),
        };
        let settings = running.iter().map(setting).collect::<Vec<_>>().join(", ");
        found.push(warning(
            format!(
                "the stores have different `quorum` settings ({settings}), and only the leader's applies"
            ),
            "set the same value in every store.toml, and restart the stores one at a time",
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
    for member in survey.members() {
        let node = &member.node;
        found.extend(survey.diagnose(member).map(|diagnosis| {
            let detail = diagnosis.detail.map(|detail| format!(": {detail}")).unwrap_or_default();
            warning(
                format!("the replica of {node} is {}{detail}", stores::word_for(member.role)),
                cure_of_lost_host(seen, node).filter(|_| member.role == Role::Away).unwrap_or(diagnosis.cure),
            )
        }));
        if member.replica.as_ref().is_some_and(|replica| replica.lost_blocks > 0) {
            found.push(warning(
                format!("the replica of {node} has found blocks that no replica has intact"),
                "run csnap store scrub",
            ));
        }
    }
    found
}

/// `None` unless neither the agent nor the host daemon answers.
fn cure_of_lost_host(seen: &Observation, name: &Name) -> Option<String> {
    let is_lost = seen.status.daemons.hosts.silent.iter().any(|(silent, _)| silent == name)
        && seen.status.nodes.iter().all(|node| node.name != *name || node.agent.is_none());
    is_lost.then(|| format!("start the host, or run csnap cluster remove {name}"))
}

fn nodes(seen: &Observation) -> Vec<Finding> {
    let finding = |Node { name, agent }: &Node| match agent {
        None => Some(warning(
            format!("node {name} is down"),
            cure_of_lost_host(seen, name).unwrap_or_else(|| "start its agent".to_owned()),
        )),
        Some(agent) => {
            Some(warning(format!("node {name}: {}", agent.trouble.as_ref()?), "see its agent's log"))
        }
    };
    seen.status.nodes.iter().filter(|_| !seen.local.is_empty()).filter_map(finding).collect()
}

fn members(seen: &Observation) -> Vec<Finding> {
    let hosts = &seen.status.daemons.hosts;
    let silent = hosts.silent.iter().filter(|(name, _)| agent_of(seen, name).is_some()).map(|(name, why)| {
        warning(
            format!("the host daemon of {name} does not answer: {why}"),
            "start csnap-host there, and open port 7004",
        )
    });
    silent.chain(hosts.warnings.iter().map(|(message, cure)| warning(message, cure))).collect()
}

fn clocks(seen: &Observation) -> Vec<Finding> {
    let finding = |(name, ahead): &(Name, i64)| {
        let direction = if *ahead > 0 { "ahead of" } else { "behind" };
        warning(
            format!("the clock of {name} is {} s {direction} this host's", ahead.abs()),
            "synchronise the clocks, with chrony for example",
        )
    };
    seen.status
        .daemons
        .hosts
        .clocks
        .iter()
        .filter(|(_, ahead)| ahead.abs() > CLOCK_SECONDS_MAX)
        .map(finding)
        .collect()
}

fn freeze(seen: &Observation) -> Vec<Finding> {
    let finding = |(volume, file): &(String, PathBuf)| {
        warning(
            format!("the hook failed to thaw the guest of {volume}, which may still be frozen"),
            format!("thaw it, and delete {}", file.display()),
        )
    };
    seen.local.iter().flat_map(|node| &node.failed_thaws).map(finding).collect()
}

fn devices(seen: &Observation) -> Vec<Finding> {
    let finding =
        |trouble: &String| (Severity::Down, trouble.clone(), "see systemctl status csnap-devices".to_owned());
    seen.local.iter().flat_map(|node| &node.device_troubles).map(finding).collect()
}

fn agent_of<'a>(seen: &'a Observation, name: &Name) -> Option<&'a Agent> {
    seen.status.nodes.iter().find(|node| node.name == *name)?.agent.as_ref()
}

fn writers(seen: &Observation) -> Vec<Finding> {
    let finding = |volume: &Volume| {
        let lost = volume.writers().find(|writer| !writer.is_present)?;
        let is_running = agent_of(seen, &lost.node).is_some_and(|agent| agent.exporter_pid == Some(lost.pid));
        let first = if is_running {
            "its exporter still runs, so check the volume's disk if this lasts for a minute"
        } else {
            "start that node's agent"
        };
        let cure = match seen.status.daemons.hosts.links_down.iter().find(|ends| ends.contains(&lost.node)) {
            Some([one, other]) => {
                format!("that host still runs, so repair the link between {one} and {other}")
            }
            None => format!("{first}, or power the node off and run csnap node fence {} --fenced", lost.node),
        };
        Some(warning(format!("the writer of {} on node {} is lost", volume.name, lost.node), cure))
    };
    seen.status.volumes.iter().flatten().filter_map(finding).collect()
}

fn damage(seen: &Observation) -> Vec<Finding> {
    let damaged = seen.marked.iter().filter(|marked| marked.marks.is_damaged);
    let mut found: Vec<_> = damaged
        .map(|marked| {
            warning(
                format!("{} is damaged", marked.target),
                "check the storage; restore the snapshot from a backup, or delete it",
            )
        })
        .collect();
    for node in &seen.local {
        for export in node.exporter.iter().flat_map(|exporter| &exporter.exports) {
            if let Some((seconds, why)) = export
                .last_failure
                .as_ref()
                .filter(|(seconds, _)| *seconds < FAILURE_SECONDS || is_fenced(export))
            {
                found.push(warning(
                    format!(
                        "a request to {} on node {} failed {seconds} s ago: {why}",
                        export.target, node.name
                    ),
                    if is_fenced(export) { FENCED_CURE } else { "check the storage, and run csnap scrub" },
                ));
            }
        }
    }
    found
}

fn certificates(seen: &Observation) -> Vec<Finding> {
    let authority = seen.status.daemons.hosts.authority.as_ref();
    let renew = match authority {
        Some((node, _)) => &format!(
            "check the clock, and start csnap-host here and on {node}, which renews the hosts' certificates"
        ),
        None => "renew it with csnap cert ROLE NAME --renew, and copy it here",
    };
    // The authority renews with a third of the lifetime left.
    let soon =
        authority.map_or(i64::MAX, |(_, lifetime)| lifetime / 6).min(CERTIFICATE_DAYS_MIN * DAY_SECONDS);
    let finding = |(file, expiry): (&PathBuf, &Result<i64, String>)| match expiry
        .as_ref()
        .map(|expiry| expiry - seen.now)
    {
        Err(why) => Some(warning(why, "restore the certificate")),
        Ok(..0) => {
            let severity = if seen.status.pool.is_none() { Severity::Down } else { Severity::Warning };
            Some((
                severity,
                format!("{} has expired, so new connections are refused", file.display()),
                renew.to_owned(),
            ))
        }
        Ok(left) if left < soon => {
            Some(warning(format!("{} expires in {} days", file.display(), left / DAY_SECONDS), renew))
        }
        Ok(_) => None,
    };
    seen.certificates.iter().filter_map(finding).collect()
}

fn schedules(seen: &Observation) -> Vec<Finding> {
    let finding = |of: &Schedule| {
        let why = of.missed_because.as_ref()?;
        Some(warning(
            format!("the schedule of {} has missed a run: {why}", text::names(&of.volumes)),
            "the run is then repeated",
        ))
    };
    let unfrozen = |of: &Schedule| {
        let why = of.unfrozen_because.as_ref()?;
        Some(warning(
            format!(
                "the last scheduled snapshot of {} is only crash-consistent: {why}",
                text::names(&of.volumes)
            ),
            "check the hook and the guest's agent",
        ))
    };
    seen.schedules.iter().filter_map(|of| finding(of).or_else(|| unfrozen(of))).collect()
}

fn backups(seen: &Observation) -> Vec<Finding> {
    let volumes = seen.status.volumes.as_deref().unwrap_or_default();
    let troubles = repo::health::troubles(&seen.schedules, volumes).into_iter();
    troubles.map(|(message, cure)| warning(message, cure)).collect()
}

fn versions(seen: &Observation) -> Vec<Finding> {
    let mut found = BTreeSet::new();
    let finish = "install the same version everywhere, and restart the agents";
    for node in &seen.local {
        let Some([(_, own_features, own), others @ ..]) =
            node.details.as_ref().map(|details| &details.nodes[..])
        else {
            found.insert(warning(format!("the agent of {} is of an older release", node.name), finish));
            continue;
        };
        let restart = |node| format!("run csnap node restart-exporter {node}");
        for (other, features, details) in others {
            if (features.agent, &details.version) != (own_features.agent, &own.version) {
                let (first, second) = (other.min(&node.name), other.max(&node.name));
                found.insert(warning(format!("nodes {first} and {second} run different versions"), finish));
            } else if features.exporter != features.agent {
                found.insert(warning(
                    format!("the exporter of {other} is of another version than its agent"),
                    restart(other),
                ));
            }
        }
        let agent = agent_of(seen, &node.name);
        if own_features.exporter != own_features.agent
            || node.exporter.as_ref().is_some_and(|exporter| exporter.version != own.version)
        {
            found.insert(warning(
                format!("the exporter of {} is of another version than its agent", node.name),
                restart(&node.name),
            ));
        } else if agent.and_then(|agent| agent.exporter_pid).is_some_and(runs_replaced_binary) {
            found.insert(warning(
                format!("the exporter of {} runs a binary that has been replaced", node.name),
                restart(&node.name),
            ));
        }
        if agent.is_some_and(|agent| runs_replaced_binary(agent.pid)) {
            found.insert(warning(
                format!("the agent of {} runs a binary that has been replaced", node.name),
                "restart the agent",
            ));
        }
    }
    found.into_iter().collect()
}

fn runs_replaced_binary(pid: u32) -> bool {
    std::fs::read_link(format!("/proc/{pid}/exe"))
        .is_ok_and(|path| path.as_os_str().as_encoded_bytes().ends_with(b" (deleted)"))
}
