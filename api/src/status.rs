//! What the agents and the server know of the cluster, also when some or all of them are down.

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::time::Duration;

use anyhow::Context;
use csnap_admin::agents::{self, AgentSocket};
use csnap_admin::installed::HostSummary;
use csnap_admin::stores::{Stores, Survey, is_overfilled};
use csnap_admin::{group, lockds};
use csnap_control::store::Role;
use csnap_proto::Name;
use csnap_proto::message::local::{self, AgentStatus, ClientReport, LockdInfo, NodeInfo, ServerAddress};
use csnap_proto::message::operate::CreateTimes;
use csnap_storage::FREE_BYTES_UNKNOWN;
use futures_util::future::join_all;

use crate::cluster::Cluster;
use crate::error::Result;
use crate::event::Events;
use crate::session::Session;
use crate::volume::Volume;

/// The state of a cluster.
#[derive(Debug)]
#[non_exhaustive]
pub struct Status {
    /// The active server.
    pub server: Server,
    /// Every node that is up, is a member of the cluster, or has a directory on this host. n2 comes before n10.
    pub nodes: Vec<Node>,
    /// `None` if the server did not answer.
    pub pool: Option<PoolSpace>,
    /// `None` if the server did not answer.
    pub volumes: Option<Vec<Volume>>,
    #[doc(hidden)]
    pub daemons: Daemons,
}

/// The daemons' own reports, which only the `csnap` binary shows.
#[doc(hidden)]
#[derive(Debug, Default)]
#[non_exhaustive]
pub struct Daemons {
    /// What an agent knows of lockd.
    pub lockd: Option<LockdInfo>,
    /// What the lockds themselves say.
    pub lockds: Option<group::Gathered>,
    pub stores: Option<Survey>,
    pub hosts: HostSummary,
    /// The agents that answered, with their sockets.
    pub agents: Vec<(Name, PathBuf)>,
    /// Why this user may ask no agent. Then nothing is known of the nodes.
    pub denial: Option<String>,
    pub clients: Vec<(Name, ClientReport)>,
    pub creates: Option<CreateTimes>,
    /// The nodes that have a directory on this host.
    local: Vec<Name>,
}

/// Whether a server answers.
#[derive(Clone, Copy, Debug, PartialEq, Eq, strum::IntoStaticStr)]
#[non_exhaustive]
#[strum(serialize_all = "lowercase")]
pub enum ServerState {
    /// It answers.
    Serving,
    /// It is taking over.
    Starting,
    /// No node has been elected.
    Vacant,
}

impl ServerState {
    /// `serving`, `starting` or `vacant`.
    #[must_use]
    pub fn as_str(self) -> &'static str {
        self.into()
    }
}

/// The active server. The optional fields before `reason` are `None` during a vacancy.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct Server {
    /// Whether it answers.
    pub state: ServerState,
    /// Where it runs.
    pub node: Option<Name>,
    /// Its process.
    pub pid: Option<u32>,
    /// Grows with each takeover.
    pub term: Option<u64>,
    /// `HOST:PORT`.
    pub address: Option<String>,
    /// Why no server is serving, if none is.
    pub reason: Option<String>,
}

/// A host of the cluster.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct Node {
    /// Its name.
    pub name: Name,
    /// Whether its agent runs.
    pub state: NodeState,
    /// What its agent has last reported. `None` while the node is down.
    pub agent: Option<Agent>,
}

/// Whether the agent of a node runs.
#[derive(Clone, Copy, Debug, PartialEq, Eq, strum::IntoStaticStr)]
#[non_exhaustive]
#[strum(serialize_all = "lowercase")]
pub enum NodeState {
    /// It answers, or the lock service has its lease.
    Up,
    /// It does not answer, or its lease has expired.
    Down,
    /// It is on another host, and this host has no lock service to ask.
    Unknown,
}

impl NodeState {
    /// `up`, `down` or `unknown`.
    #[must_use]
    pub fn as_str(self) -> &'static str {
        self.into()
    }
}

/// The agent of a node that is up.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct Agent {
    /// Its process.
    pub pid: u32,
    /// The process of its server, which is active or a standby.
    pub server_pid: Option<u32>,
    /// The process of its exporter.
    pub exporter_pid: Option<u32>,
    /// Where the exporter listens.
    pub nbd_uris: Vec<String>,
    /// The current priority in the election of the server.
    pub priority: u32,
    /// Whether the priority follows the load.
    pub is_priority_auto: bool,
    /// Whether its standby server could take over now.
    pub is_standby_ready: bool,
    /// Why its storage is refused, or how its server failed recently.
    pub trouble: Option<String>,
}

/// The space of the pool.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct PoolSpace {
    /// Identifies the pool.
    pub id: String,
    /// Taken by volumes and snapshots.
    pub used_bytes: u64,
    /// `None` if the storage does not report it.
    pub free_bytes: Option<u64>,
    /// Freed, but not yet reusable.
    pub held_bytes: u64,
    /// The reasons for `held_bytes`.
    pub held_because: Vec<String>,
}

impl Cluster {
    /// Asks the agents, the lock service, the stores and the server. Does not wait for a failover.
    pub async fn status(&self) -> Result<Status> {
        let lockds = async { group::gather_any(&lockds::from_environment(self.dir()).ok()?).await };
        let stores = async { Some(Stores::under(self.dir())?.survey().await) };
        let (status, lockds, stores) = tokio::join!(self.node_status(), lockds, stores);
        let mut status = status?;
        status.add_groups(lockds, stores);
        if status.server.state == ServerState::Serving {
            let asking = async { status.ask_server().await?.finish(Ok(())).await };
            // Without an answer, the pool stays unknown.
            let _ = tokio::time::timeout(Status::SERVER_WITHIN, asking).await;
        }
        status.doubt_silent_server();
        Ok(status)
    }

    /// As [`Self::status`], but asks only the agents. So the pool and the volumes are `None`.
    pub async fn node_status(&self) -> Result<Status> {
        let mut status = Status::of_agents(&agents::find(self.dir())?).await;
        if let Some((_, socket)) = status.daemons.agents.first() {
            for (name, _, details) in agents::details(socket, agents::ANSWER_WITHIN)
                .await
                .into_iter()
                .flat_map(|details| details.nodes)
            {
                let node = status.nodes.iter_mut().find(|node| node.name == name);
                node.and_then(|node| node.agent.as_mut())
                    .into_iter()
                    .for_each(|agent| agent.is_priority_auto = details.is_priority_auto);
            }
        }
        Ok(status)
    }
}

impl Status {
    /// How long [`Cluster::status`] waits for the server's answer.
    pub const SERVER_WITHIN: Duration = Duration::from_secs(2);

    /// The nodes whose server could take over now.
    pub fn standbys(&self) -> impl Iterator<Item = &Name> {
        let is_ready = |node: &&Node| {
            node.state == NodeState::Up
                && node.agent.as_ref().is_some_and(|agent| agent.is_standby_ready && agent.priority > 0)
        };
        self.nodes
            .iter()
            .filter(is_ready)
            .map(|node| &node.name)
            .filter(|name| Some(*name) != self.server.node.as_ref())
    }

    /// The hosts that run no agent, but only a lockd that breaks the tie between two servers.
    pub fn witnesses(&self) -> impl Iterator<Item = (&Name, NodeState)> {
        let Daemons { hosts, lockds, .. } = &self.daemons;
        hosts.witnesses.iter().map(move |name| {
            let own =
                lockds.iter().flat_map(group::Gathered::replicas).find(|it| it.node.as_ref() == Some(name));
            let is_up =
                own.map_or_else(|| hosts.silent.iter().all(|(silent, _)| silent != name), |it| it.reached);
            (name, if is_up { NodeState::Up } else { NodeState::Down })
        })
    }

    /// How many more hosts can fail, whichever they are, before the guests of the others stop or no server can take over.
    #[must_use]
    pub fn survivable_losses(&self) -> usize {
        let of_lockds = self.daemons.lockds.as_ref().map(|lockds| {
            let (up, all) = lockds.voters();
            up.saturating_sub(all / 2 + 1)
        });
        let of_stores = self.daemons.stores.as_ref().map(|stores| {
            let current =
                stores.members().iter().filter(|it| matches!(it.role, Role::Leader | Role::Follower));
            // Without a witness, one of two replicas has the only vote.
            let needed = stores.0.as_ref().map_or(usize::MAX, |view| view.quorum.max(2));
            let needed = if stores.has_failover() { 1 } else { needed };
            current.filter(|it| !is_overfilled(it)).count().saturating_sub(needed)
        });
        of_lockds.into_iter().chain(of_stores).fold(self.standbys().count(), usize::min)
    }

    /// Asks the agents, all at once.
    pub(crate) async fn of_agents(sockets: &[AgentSocket]) -> Self {
        let (mut daemons, mut statuses, mut silence) = (Daemons::default(), Vec::new(), None);
        let asked: Vec<_> = sockets.iter().map(|socket| agents::status(&socket.path)).collect();
        let answers = join_all(asked).await;
        for (socket, answer) in sockets.iter().zip(answers) {
            match answer.map_err(|error| (agents::cure_for(&error), error)) {
                Ok(status) => {
                    daemons.agents.push((status.node.clone(), socket.path.clone()));
                    daemons
                        .clients
                        .extend(status.clients.iter().map(|client| (status.node.clone(), client.clone())));
                    statuses.push(status);
                }
                Err((cure @ agents::WHO_MAY, error)) => {
                    daemons.denial = Some(format!("cannot ask the agent: {error:#}; {cure}"))
                }
                Err((cure, error)) => silence = Some(format!("no agent is responding: {error:#}; {cure}")),
            }
        }
        daemons.denial.take_if(|_| !statuses.is_empty());
        daemons.lockd = statuses.iter().find_map(|status| status.lockd.clone());
        let vacancy = statuses.iter().find_map(|status| status.vacancy.clone());
        let vacancy = vacancy.or(daemons.denial.clone()).or(silence.filter(|_| statuses.is_empty()));
        daemons.hosts =
            sockets.iter().find_map(|socket| HostSummary::read(socket.path.parent()?)).unwrap_or_default();
        let nodes = nodes(sockets, &daemons.hosts.members, &statuses);
        daemons.local = sockets.iter().filter_map(|socket| socket.node.clone()).collect();
        let server = server(newest_server(&statuses), &nodes, vacancy);
        let mut status = Self { server, nodes, pool: None, volumes: None, daemons };
        if status.daemons.lockd.is_none() {
            status.doubt_other_hosts();
        }
        status
    }

    pub(crate) fn add_groups(&mut self, lockds: Option<group::Gathered>, stores: Option<Survey>) {
        if lockds.as_ref().is_some_and(|lockds| 2 * lockds.voters().0 <= lockds.voters().1) {
            self.doubt_other_hosts();
        }
        (self.daemons.lockds, self.daemons.stores) = (lockds, stores);
    }

    /// Without the lock service, an agent's list of nodes is old. Only the nodes that were asked directly are known.
    fn doubt_other_hosts(&mut self) {
        let Daemons { agents, local, hosts, denial, .. } = &self.daemons;
        for node in self.nodes.iter_mut().filter(|node| agents.iter().all(|(name, _)| *name != node.name)) {
            let is_silent =
                local.contains(&node.name) || hosts.silent.iter().any(|(name, _)| *name == node.name);
            node.state = if is_silent && denial.is_none() { NodeState::Down } else { NodeState::Unknown };
            node.agent.take_if(|_| is_silent);
        }
    }

    /// A server that has not answered counts as serving only while its agent is known to run.
    pub(crate) fn doubt_silent_server(&mut self) {
        let is_up =
            |name: &Name| self.nodes.iter().any(|node| node.name == *name && node.state == NodeState::Up);
        if self.server.state == ServerState::Serving
            && self.pool.is_none()
            && let Some(node) = self.server.node.as_ref().filter(|node| !is_up(node))
        {
            let why = format!("the server on {node} does not answer, and no other has been elected");
            self.server = server(None, &[], Some(why));
        }
    }

    /// Fills in the pool and the volumes. Returns the session, for further questions.
    pub(crate) async fn ask_server(&mut self) -> anyhow::Result<Session> {
        let (node, agent) = self.daemons.agents.first().context("no agent is responding")?.clone();
        let all = self.daemons.agents.iter().map(|(_, socket)| socket.clone()).collect();
        let mut session = Session::new(all, agent, node, Events::default())?;
        let (pool, volumes) = (session.status().await?, Volume::all(&mut session).await?);
        self.volumes = Some(volumes);
        self.daemons.creates = Some(pool.creates);
        self.pool = Some(PoolSpace {
            id: pool.pool.to_string(),
            used_bytes: pool.used_bytes,
            free_bytes: Some(pool.free_bytes).filter(|bytes| *bytes != FREE_BYTES_UNKNOWN),
            held_bytes: pool.held_bytes,
            held_because: pool.held_because,
        });
        Ok(session)
    }
}

/// An agent's report on its own node overrides what the others have from lockd.
fn nodes(sockets: &[AgentSocket], members: &[Name], statuses: &[AgentStatus]) -> Vec<Node> {
    let mut all: BTreeMap<&Name, Option<&NodeInfo>> =
        sockets.iter().filter_map(|socket| Some((socket.node.as_ref()?, None))).collect();
    all.extend(members.iter().map(|name| (name, None)));
    all.extend(statuses.iter().flat_map(|status| &status.nodes).map(|node| (&node.node, Some(&node.info))));
    for status in statuses {
        all.insert(
            &status.node,
            status.nodes.iter().find(|node| node.node == status.node).map(|own| &own.info),
        );
    }
    let agent = |info: &NodeInfo| Agent {
        pid: info.agent_pid,
        server_pid: info.server_pid,
        exporter_pid: info.export_pid,
        nbd_uris: info.nbd.clone(),
        priority: info.priority,
        is_priority_auto: false,
        is_standby_ready: info.standby_ready,
        trouble: info.trouble.clone(),
    };
    let node = |(name, info): (&Name, Option<&NodeInfo>)| {
        let state = if info.is_some() { NodeState::Up } else { NodeState::Down };
        Node { name: name.clone(), state, agent: info.map(agent) }
    };
    let mut nodes: Vec<_> = all.into_iter().map(node).collect();
    nodes.sort_by_key(|node| node.name.as_str().len());
    nodes
}

fn server(address: Option<ServerAddress>, nodes: &[Node], vacancy: Option<String>) -> Server {
    let (state, reason) = match address.as_ref().map(|address| address.state) {
        // An agent that is a moment behind may still report a vacancy.
        Some(local::ServerState::Ready) => (ServerState::Serving, None),
        Some(_) => (ServerState::Starting, Some("the server is taking over")),
        None => (ServerState::Vacant, Some("the server has just stopped, and the next is being elected")),
    };
    let node = address.as_ref().map(|address| address.node.clone());
    Server {
        state,
        pid: nodes
            .iter()
            .find(|one| Some(&one.name) == node.as_ref())
            .and_then(|one| one.agent.as_ref()?.server_pid),
        node,
        term: address.as_ref().map(|address| address.term.0),
        address: address.map(|address| address.tcp),
        reason: reason.map(|otherwise| vacancy.unwrap_or_else(|| otherwise.to_owned())),
    }
}

/// The server of the newest term. Other agents may not have heard yet that a server is gone, so its own agent must agree if it answers.
fn newest_server(statuses: &[AgentStatus]) -> Option<ServerAddress> {
    use local::ServerState::{Ready, Starting};
    let servers = statuses.iter().filter_map(|status| status.server.clone());
    let lives = |server: &ServerAddress| {
        let own_agent = statuses.iter().find(|status| status.node == server.node);
        let agrees = |status: &AgentStatus| {
            status.server.as_ref().is_some_and(|own| (&own.node, own.term) == (&server.node, server.term))
        };
        matches!(server.state, Starting | Ready) && own_agent.is_none_or(agrees)
    };
    servers.filter(lives).max_by_key(|server| (server.term, server.state == Ready))
}

#[cfg(test)]
mod tests {
    use csnap_proto::Term;

    use super::*;

    fn status(node: &str, server: Option<(&str, u64)>) -> AgentStatus {
        let name = |name: &str| Name::new(name).expect("a name");
        let server = server.map(|(node, term)| ServerAddress {
            node: name(node),
            term: Term(term),
            tcp: "127.0.0.1:1".to_owned(),
            state: local::ServerState::Ready,
        });
        AgentStatus { node: name(node), server, lockd: None, vacancy: None, nodes: vec![], clients: vec![] }
    }

    #[test]
    fn a_server_that_its_own_agent_knows_gone_is_not_shown_on_the_word_of_others() {
        let term = |statuses: &[AgentStatus]| newest_server(statuses).map(|server| server.term.0);
        let behind = status("n2", Some(("n1", 4)));
        assert_eq!(term(&[status("n1", None), behind.clone()]), None);
        assert_eq!(term(&[status("n1", Some(("n1", 4))), behind.clone()]), Some(4));
        assert_eq!(term(&[status("n1", Some(("n3", 5))), behind.clone()]), Some(5));
        // Its agent does not answer: what the others know is all there is.
        assert_eq!(term(&[behind]), Some(4));
    }
}
