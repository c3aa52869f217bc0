//! `csnap status`: everything that the agents and the server know, also when some or all of them are away.

use std::collections::{BTreeMap, BTreeSet};
use std::io::IsTerminal;
use std::path::{Path, PathBuf};
use std::time::Duration;

use csnap_proto::Name;
use csnap_proto::message::local::{
    AgentStatus, ClientReport, LockdInfo, NodeInfo, ServerAddress, ServerState,
};
use csnap_proto::message::operate::{OperatorReply, OperatorRequest, ServerStatus, VolumeInfo};
use csnap_storage::FREE_BYTES_UNKNOWN;
use serde_json::{Value, json};

use super::{lockd, volume};
use crate::operator::{Session, unexpected};
use crate::stores::{Stores, Survey};
use crate::{agents, group, lockds, output, size};

/// A server that serves answers within this; status does not wait for one that is being replaced.
const SERVER_WITHIN: Duration = Duration::from_secs(2);

/// Between two looks of `--watch`.
const WATCH_EVERY: Duration = Duration::from_secs(1);

/// What everybody said.
pub(crate) struct Gathered {
    /// What an agent knows of lockd.
    pub(crate) lockd: Option<LockdInfo>,
    /// What the lockds that are found say themselves.
    pub(crate) lockds: Option<group::Gathered>,
    /// Of a replicated pool.
    pub(crate) stores: Option<Survey>,
    /// Every node that is up or has a directory; none: down.
    pub(crate) nodes: BTreeMap<Name, Option<NodeInfo>>,
    /// The agents that answered, with their sockets.
    pub(crate) answered: Vec<(Name, PathBuf)>,
    /// Nodes whose priority follows their load.
    auto: BTreeSet<Name>,
    pub(crate) server: Option<ServerAddress>,
    vacancy: Option<String>,
    /// Why this user may ask no agent, if so. Then nothing is known of the nodes.
    denial: Option<String>,
    clients: Vec<(Name, ClientReport)>,
    pub(crate) pool: Option<ServerStatus>,
    pub(crate) volumes: Option<Vec<VolumeInfo>>,
}

pub(crate) async fn run(dir: &Path, json: bool, watch: bool) -> anyhow::Result<()> {
    loop {
        let stores = async { Some(Stores::under(dir)?.survey().await) };
        let (mut gathered, lockds, stores) = tokio::join!(gather(dir), ask_lockds(dir), stores);
        if let Ok(gathered) = &mut gathered {
            (gathered.lockds, gathered.stores) = (lockds, stores);
            gathered.ask_server().await;
        }
        let gathered = gathered?;
        if json {
            output::json(&gathered.json())?;
        } else {
            // A terminal shows the newest look alone, a pipe all of them.
            let clear = if watch && std::io::stdout().is_terminal() { "\x1b[H\x1b[2J" } else { "" };
            let text =
                gathered.denial.as_ref().map_or_else(|| gathered.text(), |why| format!("unknown: {why}\n"));
            output::print(&format!("{clear}{text}"))?;
        }
        if !watch {
            return Ok(());
        }
        tokio::time::sleep(WATCH_EVERY).await;
    }
}

/// What the lockds say, where any is found and answers.
async fn ask_lockds(dir: &Path) -> Option<group::Gathered> {
    let lockds = lockds::find(dir, &lockds::At::from_environment()).ok()?;
    let gathered = group::gather(&lockds).await;
    Some(gathered).filter(|gathered| !gathered.is_empty())
}

/// Asks every agent under `dir`, all at once. An agent knows itself best; of the others it says what lockd told it.
pub(crate) async fn gather(dir: &Path) -> anyhow::Result<Gathered> {
    let mut gathered = gather_from(agents::find(dir)?).await?;
    if let Some((_, socket)) = gathered.answered.first() {
        let nodes = agents::details(socket).await.into_iter().flat_map(|details| details.nodes);
        gathered.auto =
            nodes.filter(|(_, _, details)| details.is_priority_auto).map(|(node, ..)| node).collect();
    }
    Ok(gathered)
}

pub(crate) async fn gather_from(sockets: Vec<agents::AgentSocket>) -> anyhow::Result<Gathered> {
    let mut nodes: BTreeMap<_, _> =
        sockets.iter().filter_map(|socket| Some((socket.node.clone()?, None))).collect();
    let asked: Vec<_> = sockets
        .into_iter()
        .map(|socket| {
            tokio::spawn(async move { anyhow::Ok((agents::status(&socket.path).await?, socket.path)) })
        })
        .collect();
    let (mut statuses, mut answered, mut silence, mut denial) = (Vec::new(), Vec::new(), None, None);
    for answer in asked {
        match answer.await? {
            Ok((status, socket)) => {
                answered.push((status.node.clone(), socket));
                statuses.push(status);
            }
            Err(error) if agents::cure_for(&error) == agents::WHO_MAY => {
                denial = Some(format!("cannot ask the agent: {error:#}; {}", agents::WHO_MAY));
            }
            Err(error) => {
                silence = Some(format!("no agent is responding: {error:#}; {}", agents::cure_for(&error)))
            }
        }
    }
    for status in &statuses {
        for other in status.nodes.iter().filter(|other| other.node != status.node) {
            nodes.insert(other.node.clone(), Some(other.info.clone()));
        }
    }
    for status in &statuses {
        let own = status.nodes.iter().find(|node| node.node == status.node);
        nodes.insert(status.node.clone(), own.map(|own| own.info.clone()));
    }
    let denial = denial.filter(|_| statuses.is_empty());
    Ok(Gathered {
        lockd: statuses.iter().find_map(|status| status.lockd.clone()),
        lockds: None,
        stores: None,
        nodes,
        answered,
        auto: BTreeSet::new(),
        server: newest_server(&statuses),
        vacancy: statuses
            .iter()
            .find_map(|status| status.vacancy.clone())
            .or(denial.clone())
            .or(silence.filter(|_| statuses.is_empty())),
        denial,
        clients: statuses
            .into_iter()
            .flat_map(|status| status.clients.into_iter().map(move |client| (status.node.clone(), client)))
            .collect(),
        pool: None,
        volumes: None,
    })
}

/// Of the newest term that anybody knows; one that serves before one that starts. Others may not have heard yet that a server is
/// gone: where its own agent answers, that one has to know it too.
fn newest_server(statuses: &[AgentStatus]) -> Option<ServerAddress> {
    let servers = statuses.iter().filter_map(|status| status.server.clone());
    let lives = |server: &ServerAddress| {
        let at_home = statuses.iter().find(|status| status.node == server.node);
        let known = |status: &AgentStatus| {
            status.server.as_ref().is_some_and(|own| (&own.node, own.term) == (&server.node, server.term))
        };
        matches!(server.state, ServerState::Starting | ServerState::Ready) && at_home.is_none_or(known)
    };
    servers.filter(lives).max_by_key(|server| (server.term, server.state == ServerState::Ready))
}

impl Gathered {
    async fn ask_server(&mut self) {
        if self.server.as_ref().is_none_or(|server| server.state != ServerState::Ready) {
            return;
        }
        let asking = async {
            let mut session = Session::through_any(&self.answered)?;
            self.ask_through(&mut session).await?;
            session.close().await;
            anyhow::Ok(())
        };
        // Without an answer the pool is shown as unknown.
        let _ = tokio::time::timeout(SERVER_WITHIN, asking).await;
    }

    /// Asks the server for the pool and the volumes.
    pub(crate) async fn ask_through(&mut self, session: &mut Session) -> anyhow::Result<()> {
        let reply = session.request(OperatorRequest::Status).await?;
        let OperatorReply::Status(status) = reply else { return Err(unexpected(&reply)) };
        (self.volumes, self.pool) = (Some(session.volumes().await?), Some(*status));
        Ok(())
    }

    fn json(&self) -> Value {
        let pool = self.pool.as_ref().map(|pool| {
            json!({
                "id": pool.pool.to_string(),
                "used_bytes": pool.used_bytes,
                "free_bytes": free_bytes(pool),
                "held_bytes": pool.held_bytes,
                "held_because": pool.held_because,
            })
        });
        let volumes =
            self.volumes.as_ref().map(|volumes| volumes.iter().map(volume::as_json).collect::<Vec<_>>());
        json!({
            "lockd": self.lockd_json(),
            "stores": self.stores.as_ref().map(Survey::json),
            "nodes": self.nodes_json(),
            "server": self.server_with_times(),
            "pool": pool,
            "volumes": volumes,
            "clients": self.clients.iter().map(client_json).collect::<Vec<_>>(),
        })
    }

    /// From the lockds themselves where they are found; else what the agents know, who see only the one that they talk to.
    fn lockd_json(&self) -> Option<Value> {
        if let Some(lockds) = &self.lockds {
            return Some(lockd::as_json(lockds));
        }
        self.lockd.as_ref().map(|lockd| {
            let members: Vec<_> =
                lockd.members.iter().map(|(node, pid)| json!({ "node": node, "pid": pid })).collect();
            json!({ "leader": lockd.leader, "members": members })
        })
    }

    fn lockd_line(&self) -> String {
        match (&self.lockds, &self.lockd) {
            (Some(lockds), _) => format!("lockd   {}\n", lockd::summary(lockds)),
            (None, Some(lockd)) => format!("lockd   leader {}\n", lockd.leader),
            (None, None) => "lockd   not responding\n".to_owned(),
        }
    }

    pub(crate) fn nodes_json(&self) -> Value {
        let node = |(id, info): (&Name, &Option<NodeInfo>)| {
            let info = info.as_ref();
            json!({
                "id": id,
                "state": if info.is_some() { "up" } else { "down" },
                "priority": info.map(|info| info.priority),
                "priority_auto": self.auto.contains(id),
                "standby_ready": info.map(|info| info.standby_ready),
                "trouble": info.and_then(|info| info.trouble.as_ref()),
                "agent_pid": info.map(|info| info.agent_pid),
                "server_pid": info.and_then(|info| info.server_pid),
                "export_pid": info.and_then(|info| info.export_pid),
                "nbd": info.map(|info| info.nbd.clone()).unwrap_or_default(),
            })
        };
        self.in_order().map(node).collect()
    }

    /// Nodes as people count them: n2 before n10.
    fn in_order(&self) -> impl Iterator<Item = (&Name, &Option<NodeInfo>)> {
        let mut nodes: Vec<_> = self.nodes.iter().collect();
        nodes.sort_by_key(|(node, _)| (node.as_str().len(), node.as_str()));
        nodes.into_iter()
    }

    pub(crate) fn server_json(&self) -> Value {
        let server = self.server.as_ref();
        let pid = server.and_then(|server| self.nodes.get(&server.node)?.as_ref()?.server_pid);
        json!({
            "node": server.map(|server| &server.node),
            "pid": pid,
            "term": server.map(|server| server.term.0),
            "address": server.map(|server| &server.tcp),
            "state": self.server_state(),
            "reason": self.why_vacant(),
        })
    }

    /// Beside who serves, what only that server knows: how long its last snapshot creates took.
    fn server_with_times(&self) -> Value {
        let mut server = self.server_json();
        server["snapshot_creates"] = self.pool.as_ref().map_or(Value::Null, |pool| {
            let creates = &pool.creates;
            json!({
                "count": creates.count,
                "recent": creates.recent,
                "total_p50_us": creates.total_p50_micros,
                "total_max_us": creates.total_max_micros,
                "own_p50_us": creates.own_p50_micros,
                "own_max_us": creates.own_max_micros,
            })
        });
        server
    }

    fn server_state(&self) -> &'static str {
        match self.server.as_ref().map(|server| server.state) {
            Some(ServerState::Ready) => "serving",
            Some(ServerState::Starting) => "starting",
            Some(ServerState::Handover { .. }) | None => "vacant",
        }
    }

    /// An agent that is a moment behind says so although another one knows better.
    pub(crate) fn why_vacant(&self) -> Option<&str> {
        match self.server_state() {
            "serving" => None,
            // The server's own agent knows that it is gone, and the others do not yet.
            "vacant" => Some(
                self.vacancy
                    .as_deref()
                    .unwrap_or("the server has just stopped, and the next is being elected"),
            ),
            _ => Some(self.vacancy.as_deref().unwrap_or("the server is taking over")),
        }
    }

    pub(crate) fn server_line(&self) -> String {
        match (&self.server, self.why_vacant()) {
            (Some(server), None) => {
                format!("{} {} term {} at {}\n", server.node, self.server_state(), server.term, server.tcp)
            }
            (_, why) => format!("{}: {}\n", self.server_state(), why.unwrap_or_default()),
        }
    }

    pub(crate) fn nodes_table(&self) -> String {
        let row = |(id, info): (&Name, &Option<NodeInfo>)| {
            let pid = |pid: Option<u32>| pid.map_or("-".to_owned(), |pid| pid.to_string());
            let of = |get: fn(&NodeInfo) -> Option<u32>| pid(info.as_ref().and_then(get));
            let serves = self.server.as_ref().is_some_and(|server| server.node == *id);
            let server = match info {
                None => "-",
                Some(_) if serves => self.server_state(),
                Some(info) if info.standby_ready => "standby",
                Some(_) => "not ready",
            };
            vec![
                id.to_string(),
                if info.is_some() { "up" } else { "down" }.to_owned(),
                of(|info| Some(info.priority)) + if self.auto.contains(id) { "(auto)" } else { "" },
                server.to_owned(),
                of(|info| Some(info.agent_pid)),
                of(|info| info.server_pid),
                of(|info| info.export_pid),
                info.as_ref().map(|info| info.nbd.join(" ")).unwrap_or_default(),
            ]
        };
        let headings = ["NODE", "STATE", "PRIORITY", "SERVER", "AGENT", "SERVER PID", "EXPORT", "NBD"];
        output::table(&headings, &self.in_order().map(row).collect::<Vec<_>>())
    }

    /// The lines about lockd, the stores, the server and the pool.
    pub(crate) fn summary(&self) -> String {
        let lockd = self.lockd_line();
        let pool = match &self.pool {
            Some(pool) => {
                let held: Vec<_> = pool.held_because.iter().map(|why| format!("        {why}\n")).collect();
                format!(
                    "pool    {} used, {}, {} held\n{}",
                    size::show(pool.used_bytes),
                    free_bytes(pool).map_or("free space unknown".to_owned(), |bytes| format!(
                        "{} free",
                        size::show(bytes)
                    )),
                    size::show(pool.held_bytes),
                    held.concat()
                )
            }
            None if self.why_vacant().is_some() => "pool    unknown (no server is responding)\n".to_owned(),
            None => {
                format!("pool    unknown (the server did not answer within {} s)\n", SERVER_WITHIN.as_secs())
            }
        };
        let stores =
            self.stores.as_ref().map(|stores| format!("stores  {}\n", stores.summary())).unwrap_or_default();
        format!("{lockd}{stores}server  {}{pool}", self.server_line())
    }

    fn text(&self) -> String {
        format!(
            "{}\n{}{}\n{}{}",
            self.summary(),
            self.nodes_table(),
            self.troubles(),
            self.volumes_table(),
            self.waiting()
        )
    }

    /// Nodes whose servers keep failing, and how.
    pub(crate) fn troubles(&self) -> String {
        let line = |(id, info): (&Name, &Option<NodeInfo>)| {
            let trouble = info.as_ref()?.trouble.as_ref()?;
            Some(format!("{id}: {trouble}\n"))
        };
        self.in_order().filter_map(line).collect()
    }

    fn volumes_table(&self) -> String {
        let Some(volumes) = &self.volumes else { return String::new() };
        let row = |v: &VolumeInfo| {
            vec![
                v.name.to_string(),
                size::show(v.size_bytes),
                v.snapshots.to_string(),
                size::show(v.store_bytes),
                volume::attached_to(&v.attached),
                v.blocked.clone().unwrap_or_default(),
            ]
        };
        let headings = ["VOLUME", "SIZE", "SNAPSHOTS", "STORE", "ATTACHED", ""];
        output::table(&headings, &volumes.iter().map(row).collect::<Vec<_>>())
    }

    /// Attachments whose requests wait, and why.
    fn waiting(&self) -> String {
        let line = |(node, client): &(Name, ClientReport)| {
            let why = client.waiting.as_ref()?;
            Some(format!("{} on {node} is waiting: {why}\n", client.target))
        };
        self.clients.iter().filter_map(line).collect()
    }
}

pub(crate) fn free_bytes(pool: &ServerStatus) -> Option<u64> {
    Some(pool.free_bytes).filter(|bytes| *bytes != FREE_BYTES_UNKNOWN)
}

fn client_json((node, client): &(Name, ClientReport)) -> Value {
    json!({
        "node": node,
        // As its export is called.
        "volume": client.target.to_string(),
        "snapshot": client.target.snapshot,
        "connections": client.connections,
        "messages": client.messages,
        "waiting": client.waiting,
    })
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
            state: ServerState::Ready,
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
