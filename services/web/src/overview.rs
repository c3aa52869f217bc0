//! The data of the first page. `page/types.d.ts` describes it.

use csnap::{Health, Name, Node, Problem, Status};
use csnap_admin::PoolName;
use serde_json::{Value, json};

use crate::now_ms;
use crate::watch::{Content, Pool, Watch};

pub(crate) fn of(watch: &Watch) -> Value {
    let known = watch.known();
    let current = || known.pools.iter().filter(|(_, pool)| watch.is_current(pool));
    // The first pool has the problems of the hosts. Another pool's `ok` is not that of the cluster until all have been seen.
    let has_first = current().next().is_some_and(|(name, _)| *name == watch.cluster.pools()[0].own_pool());
    let health = has_first
        .then(|| watch.cluster.combine_health(current().map(|(name, pool)| (*name, pool.health.clone()))))
        .filter(|health| !health.problems.is_empty() || current().count() == watch.cluster.pools().len());
    json!({
        "now_ms": now_ms(),
        "health": health.as_ref().map(health_json),
        "pools": known.pools.iter().map(|(name, pool)| pool_json(*name, pool, watch.is_current(pool))).collect::<Value>(),
        "history": known.rates.history,
        "asked": known.rates.asked,
    })
}

fn health_json(health: &Health) -> Value {
    let problem = |Problem { severity, message, cure, command, .. }: &Problem| {
        let advice = command.as_deref().and_then(|command| cure.strip_suffix(command)).unwrap_or(cure);
        json!({ "severity": severity.as_str(), "message": message, "advice": advice.trim_end(), "command": command })
    };
    json!({
        "severity": health.severity().as_str(),
        "problems": health.problems.iter().map(problem).collect::<Value>(),
        "survivable_losses": health.survivable_losses,
    })
}

fn pool_json(name: PoolName, pool: &Pool, is_current: bool) -> Value {
    let Pool { command, looked_ms, health, seen, content, .. } = pool;
    let status = seen.as_ref().map(|seen| &seen.status);
    let hosts = status
        .into_iter()
        .flat_map(|status| status.nodes.iter().map(|node| host(status, node, content.as_ref())));
    json!({
        "name": name,
        "command": command,
        "looked_ms": looked_ms,
        "is_current": is_current,
        "severity": health.severity().as_str(),
        "hosts": hosts.collect::<Value>(),
        "witnesses": status.map(witnesses).unwrap_or_default(),
        "replicas": status.map(replicas).unwrap_or_default(),
        "mirrors": seen.iter().flat_map(|seen| &seen.mirrors).map(mirror).collect::<Value>(),
        "has_agent": seen.as_ref().is_some_and(|seen| !seen.local.is_empty()),
        "is_answering": pool.is_answering(),
        "content": content.as_ref().map(content_json),
    })
}

fn host(status: &Status, Node { name, state, agent, .. }: &Node, content: Option<&Content>) -> Value {
    let server = match agent.as_ref().filter(|_| *state == csnap::NodeState::Up) {
        Some(_) if status.server.node.as_ref() == Some(name) => Some(status.server.state.as_str()),
        Some(agent) if agent.is_standby_ready => Some("standby"),
        _ => None,
    };
    let volumes = content.into_iter().flat_map(|content| content.volumes.values());
    json!({
        "name": name,
        "state": state.as_str(),
        "server": server,
        "lockd": lockd_of(status, name),
        "has_authority": status.daemons.hosts.authority.as_ref().is_some_and(|(host, _)| host == name),
        "attached": volumes.filter(|volume| volume.writers().any(|writer| writer.node == *name)).count(),
    })
}

fn mirror(mirror: &csnap::Mirror) -> Value {
    let volume = |it: &csnap::MirroredVolume| {
        json!({
            "name": it.name, "role": <&str>::from(it.role), "state": <&str>::from(it.state),
            "lag_seconds": it.lag.map(|lag| lag.as_secs()),
            "progress": it.progress.map(|(done_bytes, total_bytes)| json!({ "done_bytes": done_bytes, "total_bytes": total_bytes })),
        })
    };
    json!({ "name": mirror.name, "volumes": mirror.volumes.iter().map(volume).collect::<Value>() })
}

fn lockd_of(status: &Status, host: &Name) -> Option<&'static str> {
    let lockds = status.daemons.lockds.as_ref()?;
    lockds.replicas().iter().find(|lockd| lockd.node.as_ref() == Some(host)).map(|lockd| lockds.state(lockd))
}

fn witnesses(status: &Status) -> Vec<Value> {
    let witness = |(name, state): (&Name, csnap::NodeState)| json!({ "name": name, "state": state.as_str(), "lockd": lockd_of(status, name) });
    status.witnesses().map(witness).collect()
}

fn replicas(status: &Status) -> Vec<Value> {
    let Some(survey) = &status.daemons.stores else { return Vec::new() };
    let members = survey.members().iter().map(|member| {
        let resync = member.replica.as_ref().and_then(|replica| replica.resync);
        json!({
            "node": member.node,
            "state": member.role.to_string(),
            "detail": survey.detail(member),
            "disk_micros": survey.disk_micros(member),
            "refill": resync.map(|resync| json!({ "done_bytes": resync.done_bytes, "total_bytes": resync.total_bytes })),
        })
    });
    members.collect()
}

fn content_json(Content { known_ms, space, volumes, unmerged_layers, .. }: &Content) -> Value {
    let backups = volumes.values().filter_map(|volume| {
        let running = volume.running_backup()?;
        Some(json!({ "id": volume.id, "name": volume.name, "done_bytes": running.done_bytes, "total_bytes": running.total_bytes }))
    });
    json!({
        "known_ms": known_ms,
        "used_bytes": space.used_bytes,
        "free_bytes": space.free_bytes,
        "volumes": volumes.len(),
        "snapshots": volumes.values().map(|volume| volume.snapshots).sum::<u64>(),
        "provisioned_bytes": volumes.values().map(|volume| volume.size_bytes).fold(0, u64::saturating_add),
        "unmerged_layers": unmerged_layers,
        "backups": backups.collect::<Value>(),
    })
}
