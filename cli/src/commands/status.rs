//! `csnap status`, and the parts of it that other commands show.

use std::io::IsTerminal;
use std::time::Duration;

use csnap::{Agent, Cluster, Name, Node, NodeState, Server, Status, Volume};
use csnap_admin::text::size;
use csnap_proto::message::local::ClientReport;
use serde_json::{Value, json};

use super::{lockd, volume};
use crate::{output, stores};

/// Between two looks of `--watch`.
const WATCH_EVERY: Duration = Duration::from_secs(1);

pub(crate) async fn run(cluster: &Cluster, json: bool, watch: bool) -> anyhow::Result<()> {
    loop {
        let status = cluster.status().await?;
        if json {
            output::json(&as_json(&status))?;
        } else {
            // A terminal shows the newest look alone, a pipe all of them.
            let clear = if watch && std::io::stdout().is_terminal() { "\x1b[H\x1b[2J" } else { "" };
            output::print(&format!("{clear}{}", as_text(&status)))?;
        }
        if !watch {
            return Ok(());
        }
        tokio::time::sleep(WATCH_EVERY).await;
    }
}

fn as_json(status: &Status) -> Value {
    let daemons = &status.daemons;
    let pool = status.pool.as_ref().map(|pool| {
        json!({
            "id": pool.id,
            "used_bytes": pool.used_bytes,
            "free_bytes": pool.free_bytes,
            "held_bytes": pool.held_bytes,
            "held_because": pool.held_because,
        })
    });
    let mut server = server_json(&status.server);
    server["snapshot_creates"] = daemons.creates.as_ref().map_or(Value::Null, |creates| {
        json!({
            "count": creates.count,
            "recent": creates.recent,
            "total_p50_us": creates.total_p50_micros,
            "total_max_us": creates.total_max_micros,
            "own_p50_us": creates.own_p50_micros,
            "own_max_us": creates.own_max_micros,
        })
    });
    // An agent sees only the lockd that it talks to, so the lockds' own reports come first.
    let lockd = daemons.lockds.as_ref().map(lockd::as_json).or_else(|| {
        let lockd = daemons.lockd.as_ref()?;
        let members: Value =
            lockd.members.iter().map(|(node, pid)| json!({ "node": node, "pid": pid })).collect();
        Some(json!({ "leader": lockd.leader, "members": members }))
    });
    json!({
        "lockd": lockd,
        "stores": daemons.stores.as_ref().map(stores::as_json),
        "nodes": nodes_json(status),
        "witnesses": status.witnesses().map(|(name, state)| json!({ "id": name, "state": state.as_str() })).collect::<Value>(),
        "server": server,
        "pool": pool,
        "survivable_host_losses": status.survivable_losses(),
        "volumes": status.volumes.as_ref().map(|volumes| volumes.iter().map(volume::as_json).collect::<Value>()),
        "clients": daemons.clients.iter().map(client_json).collect::<Value>(),
    })
}

pub(crate) fn nodes_json(status: &Status) -> Value {
    let node = |node: &Node| {
        let agent = node.agent.as_ref();
        json!({
            "id": node.name,
            "state": node.state.as_str(),
            "priority": agent.map(|agent| agent.priority),
            "priority_auto": agent.is_some_and(|agent| agent.is_priority_auto),
            "standby_ready": agent.map(|agent| agent.is_standby_ready),
            "trouble": agent.and_then(|agent| agent.trouble.as_ref()),
            "agent_pid": agent.map(|agent| agent.pid),
            "server_pid": agent.and_then(|agent| agent.server_pid),
            "export_pid": agent.and_then(|agent| agent.exporter_pid),
            "nbd": agent.map(|agent| agent.nbd_uris.clone()).unwrap_or_default(),
        })
    };
    status.nodes.iter().map(node).collect()
}

pub(crate) fn server_json(Server { state, node, pid, term, address, reason, .. }: &Server) -> Value {
    json!({ "node": node, "pid": pid, "term": term, "address": address, "state": state.as_str(), "reason": reason })
}

fn client_json((node, client): &(Name, ClientReport)) -> Value {
    json!({
        "node": node,
        // The export's name.
        "volume": client.target.to_string(),
        "snapshot": client.target.snapshot,
        "connections": client.connections,
        "messages": client.messages,
        "waiting": client.waiting,
    })
}

fn as_text(status: &Status) -> String {
    if let Some(why) = &status.daemons.denial {
        return format!("unknown: {why}\n");
    }
    let waiting = |(node, client): &(Name, ClientReport)| {
        Some(format!("{} on {node} is waiting: {}\n", client.target, client.waiting.as_ref()?))
    };
    let waiting: String = status.daemons.clients.iter().filter_map(waiting).collect();
    let volumes = status.volumes.as_deref().map(volumes_table).unwrap_or_default();
    format!("{}\n{}\n{volumes}{waiting}", summary(status), nodes_text(status))
}

/// The lines about lockd, the stores, the server and the pool.
pub(crate) fn summary(status: &Status) -> String {
    let lockd = match (&status.daemons.lockds, &status.daemons.lockd) {
        (Some(lockds), _) => lockds.summary(),
        (None, Some(lockd)) => format!("leader {}", lockd.leader),
        (None, None) => "not responding".to_owned(),
    };
    let stores = status
        .daemons
        .stores
        .as_ref()
        .map(|survey| format!("stores  {}\n", csnap_admin::stores::summary(survey)));
    let pool = match &status.pool {
        Some(pool) => {
            let free = pool.free_bytes.map_or("free space unknown".to_owned(), |bytes| size(bytes) + " free");
            let reasons: String = pool.held_because.iter().map(|why| format!("\n        {why}")).collect();
            format!("{} used, {free}, {} held{reasons}", size(pool.used_bytes), size(pool.held_bytes))
        }
        None if status.server.reason.is_some() => "unknown (no server is responding)".to_owned(),
        None => format!("unknown (the server did not answer within {} s)", Status::SERVER_WITHIN.as_secs()),
    };
    let witnesses = status.witnesses().map(|(name, state)| format!("witness {name} {}\n", state.as_str()));
    let witnesses = String::from_iter(witnesses);
    format!(
        "lockd   {lockd}\n{witnesses}{}server  {}pool    {pool}\n",
        stores.unwrap_or_default(),
        server_line(&status.server)
    )
}

pub(crate) fn server_line(server: &Server) -> String {
    let state = server.state.as_str();
    match server {
        Server { node: Some(node), term: Some(term), address: Some(address), reason: None, .. } => {
            format!("{node} {state} term {term} at {address}\n")
        }
        Server { reason, .. } => format!("{state}: {}\n", reason.as_deref().unwrap_or_default()),
    }
}

/// The table of nodes, and a line for each node whose server keeps failing.
pub(crate) fn nodes_text(status: &Status) -> String {
    let row = |Node { name, state, agent, .. }: &Node| {
        let agent = agent.as_ref().filter(|_| *state == NodeState::Up).cloned();
        let number = |get: fn(&Agent) -> Option<u32>| {
            agent.as_ref().and_then(get).map_or("-".to_owned(), |number| number.to_string())
        };
        let server = match &agent {
            None => "-",
            Some(_) if status.server.node.as_ref() == Some(name) => status.server.state.as_str(),
            Some(agent) if agent.is_standby_ready => "standby",
            Some(_) => "not ready",
        };
        let is_auto = agent.as_ref().is_some_and(|agent| agent.is_priority_auto);
        vec![
            name.to_string(),
            state.as_str().to_owned(),
            number(|agent| Some(agent.priority)) + if is_auto { "(auto)" } else { "" },
            server.to_owned(),
            number(|agent| Some(agent.pid)),
            number(|agent| agent.server_pid),
            number(|agent| agent.exporter_pid),
            agent.as_ref().map(|agent| agent.nbd_uris.join(" ")).unwrap_or_default(),
        ]
    };
    let trouble = |node: &Node| Some(format!("{}: {}\n", node.name, node.agent.as_ref()?.trouble.as_ref()?));
    let headings = ["NODE", "STATE", "PRIORITY", "SERVER", "AGENT", "SERVER PID", "EXPORT", "NBD"];
    output::table(&headings, &status.nodes.iter().map(row).collect::<Vec<_>>())
        + &status.nodes.iter().filter_map(trouble).collect::<String>()
}

fn volumes_table(volumes: &[Volume]) -> String {
    let row = |one: &Volume| {
        vec![
            one.name.to_string(),
            size(one.size_bytes),
            one.snapshots.to_string(),
            size(one.snapshot_bytes),
            volume::attached_to(&one.attachments),
            if one.owners.is_empty() {
                "-".to_owned()
            } else {
                Vec::from_iter(one.owners.iter().map(ToString::to_string)).join(", ")
            },
            one.blocked.clone().unwrap_or_default(),
        ]
    };
    output::table(
        &["VOLUME", "SIZE", "SNAPSHOTS", "STORE", "ATTACHED", "OWNER", ""],
        &volumes.iter().map(row).collect::<Vec<_>>(),
    )
}
