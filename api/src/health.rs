//! Judges a cluster: what is wrong, and the cure for each problem.

mod exporters;
mod hosts;
mod keys;
mod limits;
mod merging;
mod mirrors;
mod pools;
mod replicas;
mod space;

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::path::PathBuf;
use std::time::Duration;

use csnap_admin::exporters::FAILURE_SECONDS;
use csnap_admin::installed::command_for;
use csnap_admin::{Cure, text};
use csnap_proto::Name;
use csnap_proto::message::label::{DRAFT, DRAFT_OF, RESTORED};

use self::exporters::{exporter, guests};
use crate::cluster::Cluster;
use crate::error::{Code, code_of, one_line};
use crate::observation::{Observation, Site};
use crate::relocate::is_in_transit;
use crate::repo::{self, LastBackup, LastVerification};
use crate::schedule::Schedule;
use crate::status::{Agent, NodeState};
use crate::volume::Volume;

/// A cluster without a server gets this long to finish a failover before it counts as down.
const FAILOVER_WITHIN: Duration = Duration::from_secs(3);
const LOOK_AGAIN: Duration = Duration::from_millis(200);

/// A pool or a replica's disk is nearly full with fewer than this many bytes free.
const FREE_BYTES_MIN: u64 = 1 << 30;

/// How bad a problem is. The number is the exit status of `csnap health`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, strum::IntoStaticStr)]
#[non_exhaustive]
#[strum(serialize_all = "lowercase")]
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
        self.into()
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
    /// The command that the cure ends with, for a shell. Read the cure first: it may say on which host to run it. A command that gives up
    /// a host, a replica or data is only in the cure's text.
    pub command: Option<String>,
    /// In the [health of all pools](Cluster::health_of_all_pools): the pool that has the problem, unless that is the first.
    pub pool: Option<String>,
    /// The problem is that this host is lost, and the host holds no volume of the pool. A further pool need not repeat that.
    idle_host: Option<Name>,
}

impl Problem {
    /// `csnap` is how a command for the problem's pool begins.
    fn new(check: &'static str, (severity, message, cure): Finding, csnap: &str) -> Self {
        let (cure, command) = cure.render(csnap);
        Self { check, severity, message, cure, command, pool: None, idle_host: None }
    }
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
    lost_hosts: Vec<Name>,
    volumes: Vec<Name>,
}

impl Health {
    /// For a cluster of which no daemon could be asked.
    fn unreached(finding: Finding, csnap: &str) -> Self {
        let problem = Problem::new("server", finding, csnap);
        let (backups, verifications, lost_hosts, volumes) = Default::default();
        Self { problems: vec![problem], survivable_losses: 0, backups, verifications, lost_hosts, volumes }
    }

    /// The severity of the worst problem.
    #[must_use]
    pub fn severity(&self) -> Severity {
        self.problems.iter().map(|problem| problem.severity).max().unwrap_or(Severity::Ok)
    }

    /// The volumes that were checked.
    #[doc(hidden)]
    pub fn volumes(&self) -> impl Iterator<Item = &Name> {
        self.volumes.iter()
    }

    /// The names of all checks. None is ever renamed.
    pub fn checks() -> impl Iterator<Item = &'static str> {
        CHECKS.into_iter().map(|(name, _)| name)
    }
}

/// What a check finds: the severity, what is wrong, and the cure.
type Finding = (Severity, String, Cure);

type Check = fn(&Observation) -> Vec<Finding>;

const CHECKS: [(&str, Check); 24] = [
    // First, because an expired certificate is the cause of whatever else is down.
    ("certificates", hosts::certificates),
    ("links", hosts::links),
    ("replicas", replicas::replicas),
    ("server", server),
    ("standby", hosts::standby),
    ("quorum", hosts::quorum),
    ("nodes", hosts::nodes),
    ("exporter", exporter),
    ("writers", writers),
    ("space", space::space),
    ("damage", damage),
    ("schedules", schedules),
    ("versions", versions),
    ("members", hosts::members),
    ("clocks", hosts::clocks),
    ("freeze", freeze),
    ("devices", devices),
    ("backups", backups),
    ("guests", guests),
    ("merging", merging::merging),
    ("limits", limits::limits),
    ("unfinished", unfinished),
    ("mirrors", mirrors::mirrors),
    ("keys", keys::keys),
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
            Err(error) => {
                let csnap = command_for(self.dir());
                let finding = match code_of(&error) {
                    Code::Denied => denied(one_line(&error), &csnap),
                    _ => down(one_line(&error), "start the agent"),
                };
                return Health::unreached(finding, &csnap);
            }
        };
        site.observe_after_failover().await.health()
    }
}

#[doc(hidden)]
impl Site {
    /// Gives a failover time to finish, so that a pause is not taken for an outage.
    pub async fn observe_after_failover(&self) -> Observation {
        let until = tokio::time::Instant::now() + FAILOVER_WITHIN;
        loop {
            let seen = self.observe().await;
            let is_serving = seen.status.pool.is_some()
                && seen.status.daemons.stores.as_ref().is_none_or(|stores| stores.outage().is_none())
                && seen.local.iter().all(|node| !node.is_exporter_silent);
            if is_serving || seen.local.is_empty() || tokio::time::Instant::now() >= until {
                return seen;
            }
            tokio::time::sleep(LOOK_AGAIN).await;
        }
    }
}

#[doc(hidden)]
impl Observation {
    /// What is wrong with the scheduled backups of each volume.
    pub fn backup_troubles(&self) -> BTreeMap<Name, String> {
        let volumes = self.status.volumes.as_deref().unwrap_or_default();
        repo::health::by_volume(&self.schedules, volumes, self.status.daemons.hosts.repositories.as_ref())
    }

    pub fn health(&self) -> Health {
        if let Some(denial) = &self.status.daemons.denial {
            return Health::unreached(denied(denial.clone(), &self.csnap), &self.csnap);
        }
        let found = CHECKS.into_iter().flat_map(|(check, find)| {
            find(self).into_iter().map(move |finding| Problem::new(check, finding, &self.csnap))
        });
        let lost = self.lost_hosts().map(|host| {
            let (finding, is_idle) = hosts::lost_host(self, host);
            Problem {
                idle_host: is_idle.then(|| host.clone()),
                ..Problem::new("nodes", finding, &self.csnap)
            }
        });
        let mut problems: Vec<Problem> = lost.chain(found).collect();
        problems.sort_by_key(|problem| std::cmp::Reverse(problem.severity));
        Health {
            problems,
            lost_hosts: self.lost_hosts().cloned().collect(),
            volumes: self.status.volumes.iter().flatten().map(|it| it.name.clone()).collect(),
            survivable_losses: self.status.survivable_losses(),
            backups: self.status.volumes.iter().flatten().flat_map(Volume::last_backups).collect(),
            verifications: repo::health::verifications(
                &self.schedules,
                self.status.volumes.as_deref().unwrap_or_default(),
            ),
        }
    }
}

impl Observation {
    fn agent_of(&self, name: &Name) -> Option<&Agent> {
        self.status
            .nodes
            .iter()
            .find(|node| node.name == *name && node.state == NodeState::Up)?
            .agent
            .as_ref()
    }

    /// The systemd unit of one of this pool's daemons.
    fn unit(&self, daemon: &str) -> String {
        let instance = if self.pool_name.is_first() { String::new() } else { format!("@{}", self.pool_name) };
        format!("csnap-{daemon}{instance}")
    }
}

fn warning(message: impl Into<String>, cure: impl Into<Cure>) -> Finding {
    (Severity::Warning, message.into(), cure.into())
}

fn down(message: impl Into<String>, cure: impl Into<Cure>) -> Finding {
    (Severity::Down, message.into(), cure.into())
}

fn denied(message: String, csnap: &str) -> Finding {
    (Severity::Unknown, message, Cure::program("run", format!("sudo {csnap} health")))
}

fn server(seen: &Observation) -> Vec<Finding> {
    Vec::from_iter(match (&seen.status.server.reason, seen.status.standbys().next()) {
        _ if seen.has_store_outage() && !seen.local.is_empty() => None,
        (Some(_), _) if seen.local.is_empty() && seen.has_members() => Some(down(
            "this host's agent does not answer, so nothing is known of the cluster",
            Cure::program("run", format!("systemctl restart {}", seen.unit("agent"))),
        )),
        (Some(why), _) => Some(down(format!("no server: {why}"), "see the agents' logs")),
        (None, _) if seen.status.pool.is_some() => None,
        (None, Some(standby)) => Some(down(
            "the server does not answer",
            Cure::csnap("check its node's storage, or run", format!("server move {standby}")),
        )),
        (None, None) => Some(down("the server does not answer", "check its node's storage")),
    })
}

fn freeze(seen: &Observation) -> Vec<Finding> {
    let finding = |(volume, file): &(String, PathBuf)| {
        warning(
            format!("the hook failed to thaw the guest of {volume}, which may still be frozen"),
            Cure::program("thaw it, and run", format!("rm {}", text::quoted(&file.to_string_lossy()))),
        )
    };
    seen.local.iter().flat_map(|node| &node.failed_thaws).map(finding).collect()
}

fn devices(seen: &Observation) -> Vec<Finding> {
    let cure = Cure::program("see", format!("systemctl status {}", seen.unit("devices")));
    seen.local
        .iter()
        .flat_map(|node| &node.device_troubles)
        .map(|trouble| down(trouble, cure.clone()))
        .collect()
}

/// One problem for each node, however many volumes it holds.
fn writers(seen: &Observation) -> Vec<Finding> {
    let mut held = BTreeMap::<(&Name, bool), Vec<Name>>::new();
    for volume in seen.status.volumes.iter().flatten() {
        if let Some(lost) = volume.writers().find(|writer| !writer.is_present && !seen.is_lost(&writer.node))
        {
            let is_running =
                seen.agent_of(&lost.node).is_some_and(|agent| agent.exporter_pid == Some(lost.pid));
            held.entry((&lost.node, is_running)).or_default().push(volume.name.clone());
        }
    }
    let finding = |((node, is_running), volumes): ((&Name, bool), Vec<Name>)| {
        let first = if is_running {
            "its exporter still runs, so check the volume's disk if this lasts for a minute"
        } else {
            "start that node's agent"
        };
        let cure = match seen.status.daemons.hosts.links_down.iter().find(|ends| ends.contains(node)) {
            Some([one, other]) => {
                format!("that host still runs, so repair the link between {one} and {other}").into()
            }
            None => Cure::last_resort(
                format!("{first}, or power the node off and run"),
                format!("node fence {node} --fenced"),
            ),
        };
        warning(format!("the writer of {} on node {node} is lost", text::names(&volumes)), cure)
    };
    held.into_iter().map(finding).collect()
}

/// The drafts that no command fills any more. They take space until somebody finishes or deletes them.
fn unfinished(seen: &Observation) -> Vec<Finding> {
    let finding = |Volume { name, labels, attachments, .. }: &Volume| {
        if is_in_transit(name) && !labels.contains_key(DRAFT) && attachments.is_empty() {
            return Some(warning(
                format!("an unfinished move has left the volume {name}"),
                "repeat the move",
            ));
        }
        let wanted = labels.get(DRAFT_OF).filter(|_| labels.contains_key(DRAFT) && attachments.is_empty())?;
        let (what, again) = match labels.get(RESTORED).and_then(|it| repo::source_of(it)) {
            Some((id, _)) => (
                format!("restore of {wanted} from the backup {id}"),
                "restore that backup in the same way again",
            ),
            None if is_in_transit(name) => (format!("move of {wanted} to this pool"), "repeat the move"),
            None => (format!("receive of {wanted}"), "send or resume the stream"),
        };
        // A move may have renamed its source, and only the move gives that its name back.
        let cure = match is_in_transit(name) {
            true => again.into(),
            false => Cure::last_resort(
                format!("{again}, or run"),
                format!("volume delete {name} --recursive --now"),
            ),
        };
        Some(warning(format!("the {what} is unfinished"), cure))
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
            if let Some((seconds, why)) =
                export.last_failure.as_ref().filter(|(seconds, _)| *seconds < FAILURE_SECONDS)
            {
                found.push(warning(
                    format!(
                        "a request to {} on node {} failed {seconds} s ago: {why}",
                        export.target, node.name
                    ),
                    Cure::csnap("check the storage, and run", "scrub"),
                ));
            }
        }
    }
    found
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
    let waits_for_lost_host = |of: &&Schedule| {
        let volumes = seen.status.volumes.iter().flatten().filter(|volume| of.volumes.contains(&volume.name));
        volumes.flat_map(Volume::writers).any(|writer| seen.is_lost(&writer.node))
    };
    let schedules =
        seen.schedules.iter().filter(|of| of.missed_because.is_none() || !waits_for_lost_host(of));
    schedules.filter_map(|of| finding(of).or_else(|| unfrozen(of))).collect()
}

fn backups(seen: &Observation) -> Vec<Finding> {
    let volumes = seen.status.volumes.as_deref().unwrap_or_default();
    let known = seen.status.daemons.hosts.repositories.as_ref();
    let troubles = repo::health::troubles(&seen.schedules, volumes, known).into_iter();
    troubles.map(|(message, cure)| warning(message, cure)).collect()
}

fn versions(seen: &Observation) -> Vec<Finding> {
    let mut found = BTreeSet::new();
    let finish = "install the same version everywhere, and restart the agents";
    for node in &seen.local {
        let Some([(_, own_features, own), others @ ..]) =
            node.details.as_ref().map(|details| &details.nodes[..])
        else {
            let message = format!("the agent of {} has not told its version in time", node.name);
            found.insert(warning(message, "check the load of its host"));
            continue;
        };
        let restart = |node| Cure::csnap("run", format!("node restart-exporter {node}"));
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
        let agent = seen.agent_of(&node.name);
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
