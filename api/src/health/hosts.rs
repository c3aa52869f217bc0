//! Judges the hosts. A lost host is one problem, so the other checks leave out what follows from it.

use std::path::PathBuf;

use csnap_admin::{Cure, group, text};
use csnap_control::store::Role;
use csnap_proto::Name;

use super::{Finding, Severity, warning};
use crate::observation::Observation;
use crate::status::{Node, NodeState};
use crate::volume::Volume;

/// Clocks may differ by this much. They date snapshots and certificates.
const CLOCK_SECONDS_MAX: i64 = 5;

const DAY_SECONDS: i64 = 86_400;
const CERTIFICATE_DAYS_MIN: i64 = 30;

impl Observation {
    /// Whether the host's lockd and its replica answer, each if it has one.
    fn services_of(&self, host: &Name) -> Vec<(&'static str, bool)> {
        let daemons = &self.status.daemons;
        let lockds = daemons.lockds.iter().flat_map(group::Gathered::replicas);
        let lockd = lockds.filter(|it| it.node.as_ref() == Some(host)).map(|it| ("lockd", it.reached));
        let replica = daemons.stores.as_ref().and_then(|survey| {
            survey.member(host).map(|member| ("replica", member.role != Role::Away || survey.answers(member)))
        });
        lockd.chain(replica).collect()
    }

    /// Whether the host's agent is down, and nothing else there is known to answer.
    pub(super) fn is_lost(&self, host: &Name) -> bool {
        let services = self.services_of(host);
        let is_silent = self.status.daemons.hosts.silent.iter().any(|(silent, _)| silent == host);
        self.status.nodes.iter().any(|node| node.name == *host && node.state == NodeState::Down)
            && !self.local.is_empty()
            && services.iter().all(|(_, answers)| !answers)
            && (is_silent || !services.is_empty())
    }

    pub(super) fn lost_hosts(&self) -> impl Iterator<Item = &Name> {
        self.status.nodes.iter().map(|node| &node.name).filter(|host| self.is_lost(host))
    }

    pub(super) fn has_members(&self) -> bool {
        self.status.daemons.hosts.authority.is_some()
    }

    pub(super) fn lacks_lock_quorum(&self) -> bool {
        match &self.status.daemons.lockds {
            Some(lockds) => lockds.leader().is_none() || 2 * lockds.voters().0 <= lockds.voters().1,
            None => self.status.daemons.lockd.is_none() && !self.local.is_empty(),
        }
    }
}

pub(super) fn nodes(seen: &Observation) -> Vec<Finding> {
    let finding = |Node { name, state, agent }: &Node| match state {
        NodeState::Down if seen.is_lost(name) => None,
        NodeState::Down if seen.has_members() => Some(warning(
            format!("node {name} is down"),
            Cure::program(format!("on {name}, run"), format!("systemctl restart {}", seen.unit("agent"))),
        )),
        NodeState::Down => Some(warning(format!("node {name} is down"), "start its agent")),
        NodeState::Up if !seen.has_store_outage() => Some(warning(
            format!("node {name}: {}", agent.as_ref()?.trouble.as_ref()?),
            "see its agent's log",
        )),
        _ => None,
    };
    seen.status.nodes.iter().filter(|_| !seen.local.is_empty()).filter_map(finding).collect()
}

/// Also returns whether the host holds no volume.
pub(super) fn lost_host(seen: &Observation, host: &Name) -> (Finding, bool) {
    let services =
        Vec::from_iter(seen.services_of(host).into_iter().map(|(service, _)| format!("its {service}")));
    let holds = |volume: &&Volume| volume.writers().any(|writer| writer.node == *host && !writer.is_present);
    let held =
        Vec::from_iter(seen.status.volumes.iter().flatten().filter(holds).map(|volume| volume.name.clone()));
    let mut message = format!("node {host} is down");
    if !services.is_empty() {
        message += &format!(", with {}", services.join(" and "));
    }
    if !held.is_empty() {
        message += &format!(", and still holds {}, which can get no snapshot", text::names(&held));
    }
    let storage_fences = seen.is_on_ceph || seen.status.daemons.stores.is_some();
    let cure = if !held.is_empty() && !storage_fences {
        Cure::last_resort("start the host, or power it off and run", format!("node fence {host} --fenced"))
    } else if seen.has_members() && !seen.lacks_lock_quorum() && !seen.has_store_outage() {
        Cure::last_resort("start the host; if it is lost for good, run", format!("cluster remove {host}"))
    } else {
        "start the host".into()
    };
    (warning(message, cure), held.is_empty())
}

pub(super) fn standby(seen: &Observation) -> Vec<Finding> {
    let (Some(node), Some(address)) = (&seen.status.server.node, &seen.status.server.address) else {
        return Vec::new();
    };
    // A cluster of one host, or one node whose server no other host can reach, was never meant to have a standby.
    let is_alone = seen.status.nodes.len() == 1
        && (seen.status.daemons.hosts.members.len() == 1
            || address.parse::<std::net::SocketAddr>().is_ok_and(|at| at.ip().is_loopback()));
    let mut others = seen.status.nodes.iter().filter(|other| other.name != *node).peekable();
    let is_explained = seen.has_store_outage()
        || others.peek().is_some()
            && others.all(|other| other.state == NodeState::Unknown || seen.is_lost(&other.name));
    let cure = "start another node's agent, and give it a priority above 0";
    let is_lacking = !is_alone && !is_explained && seen.status.standbys().next().is_none();
    Vec::from_iter(is_lacking.then(|| warning(format!("no standby can take over from {node}"), cure)))
}

pub(super) fn quorum(seen: &Observation) -> Vec<Finding> {
    let lockds = seen.status.daemons.lockds.as_ref();
    if seen.lacks_lock_quorum() {
        let summary = lockds.map(|lockds| format!(": {}", lockds.summary())).unwrap_or_default();
        let start = "start a majority of the lockds, or all of them in a new cluster";
        let cure = match seen.has_members() {
            true => Cure::last_resort(
                format!("{start}; if their hosts are lost for good, run"),
                "cluster recover",
            ),
            false => Cure::csnap(format!("{start}; see"), "lockd show"),
        };
        return vec![warning(format!("lockd has no quorum, so no server can take over{summary}"), cure)];
    }
    let Some(lockds) = lockds else { return Vec::new() };
    let mut away = lockds.replicas();
    away.retain(|it| it.voter && !it.reached && lockds.is_member(it.replica));
    away.retain(|it| it.node.as_ref().is_none_or(|node| !seen.is_lost(node)));
    let hosts = &seen.status.daemons.hosts;
    let finding = |name: String| {
        let is_named = |host: &Name| host.as_str() == name;
        if hosts.witnesses.iter().any(is_named) && hosts.silent.iter().any(|(host, _)| is_named(host)) {
            return warning(
                format!("the witness {name} is down, so the loss of a server would stop all guests"),
                Cure::csnap("start it; to replace it, see", "cluster token --help"),
            );
        }
        let is_wiped = lockds
            .replicas()
            .iter()
            .any(|it| it.reached && group::name(it) == name && !lockds.is_member(it.replica));
        let cure = match seen.has_members() {
            _ if is_wiped => Cure::csnap("it has lost its directory, so run", format!("lockd add {name}")),
            true => Cure::program(format!("on {name}, run"), "systemctl restart csnap-lockd"),
            false => Cure::last_resort("start it, or run", format!("lockd remove {name}")),
        };
        warning(format!("a lockd is down: {}", lockds.summary()), cure)
    };
    away.iter().map(group::name).map(finding).collect()
}

pub(super) fn links(seen: &Observation) -> Vec<Finding> {
    let finding = |[one, other]: &[Name; 2]| {
        warning(
            format!("the link between {one} and {other} is down, and another host relays their traffic"),
            "repair the network between the two hosts",
        )
    };
    seen.status.daemons.hosts.links_down.iter().map(finding).collect()
}

pub(super) fn members(seen: &Observation) -> Vec<Finding> {
    let hosts = &seen.status.daemons.hosts;
    let runs = |name: &Name| {
        let has_lockd = || seen.services_of(name).iter().any(|(_, answers)| *answers);
        seen.agent_of(name).is_some() || hosts.witnesses.contains(name) && has_lockd()
    };
    let silent = hosts.silent.iter().filter(|(name, _)| runs(name)).map(|(name, why)| {
        warning(
            format!("the host daemon of {name} does not answer: {why}"),
            Cure::program(format!("open port 7004 on {name}, and there run"), "systemctl restart csnap-host"),
        )
    });
    silent.chain(hosts.problems.iter().map(|(message, cure)| warning(message, cure.clone()))).collect()
}

pub(super) fn clocks(seen: &Observation) -> Vec<Finding> {
    let finding = |(name, ahead): &(Name, i64)| {
        let direction = if *ahead > 0 { "ahead of" } else { "behind" };
        warning(
            format!("the clock of {name} is {} s {direction} this host's", ahead.abs()),
            "synchronise the clocks, with chrony for example",
        )
    };
    let clocks = seen.status.daemons.hosts.clocks.iter();
    clocks.filter(|(_, ahead)| ahead.abs() > CLOCK_SECONDS_MAX).map(finding).collect()
}

pub(super) fn certificates(seen: &Observation) -> Vec<Finding> {
    let authority = seen.status.daemons.hosts.authority.as_ref();
    let renew = match authority {
        Some((node, _)) => Cure::program(
            format!("check the clock; {node} renews the certificates, so there and here run"),
            "systemctl restart csnap-host",
        ),
        None => Cure::csnap("renew it with --renew, and copy it here; see", "cert --help"),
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
                renew.clone(),
            ))
        }
        Ok(left) if left < soon => {
            Some(warning(format!("{} expires in {} days", file.display(), left / DAY_SECONDS), renew.clone()))
        }
        Ok(_) => None,
    };
    seen.certificates.iter().filter_map(finding).collect()
}
