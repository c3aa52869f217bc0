//! The end of a host's set-up: it waits until the cluster serves, and names the ports that a firewall blocks.

use std::time::Duration;

use csnap::{Cluster, Severity};
use csnap_admin::process::notice;
use futures_util::future::join_all;
use tokio::time::{Instant, sleep};

use super::local::{LOOK_EVERY, Local};
use super::view;
use crate::core::host::Host;
use crate::core::record::State;
use crate::machine::address::listens;
use crate::machine::files::{self, Addresses, FIRST_PORTS, HOST_PORT, LOCKD_PORT};
use crate::wire::Request;

const SERVES_WITHIN: Duration = Duration::from_secs(30);

/// The standbys load the pool only after the server has.
const STANDBYS_WITHIN: Duration = Duration::from_secs(5);

/// Returns whether the cluster serves. It cannot while a host that founds it is not installed.
pub(super) async fn wait_for_cluster(local: &Local, founders: &Addresses) -> bool {
    let (mut others, own) = ([&founders.lockds[..], &founders.replicas].concat(), &founders.own);
    others.sort_by(|a, b| a.name.cmp(&b.name));
    others.dedup();
    others.retain(|other| other != own);
    let silent = tell_blocked_ports(local, own, &others).await;
    let cluster = Cluster::new(&local.layout.run);
    if silent.is_empty() && founders.is_witness {
        return wait_until_servers_serve(local).await;
    } else if silent.is_empty() {
        let is_serving = wait_until_serving(&cluster).await;
        if is_serving
            && forget_early_failures(local, &cluster, &[&others[..], std::slice::from_ref(own)].concat())
                .await
        {
            return wait_until_serving(&cluster).await;
        }
        return is_serving;
    }
    let is_serving =
        cluster.node_status().await.is_ok_and(|status| status.server.state == csnap::ServerState::Serving);
    if !is_serving {
        notice(format_args!(
            "no answer yet from {}; on a host that is installed already, open the TCP ports {LOCKD_PORT} to {HOST_PORT}",
            Vec::from_iter(silent.iter().map(|host| host.name.as_str())).join(", ")
        ));
    }
    is_serving
}

/// A witness has no agent, so it asks the servers.
async fn wait_until_servers_serve(local: &Local) -> bool {
    let until = Instant::now() + SERVES_WITHIN;
    loop {
        let health = view::ask_a_server(local, vec!["health".to_owned()]).await;
        let is_serving = health.is_ok_and(|health| health.status < Severity::Down as u8);
        if is_serving || Instant::now() > until {
            return is_serving;
        }
        sleep(LOOK_EVERY).await;
    }
}

/// Servers that started early have failed for want of the pool, and health would say so for minutes. Returns whether agents restart.
async fn forget_early_failures(local: &Local, cluster: &Cluster, hosts: &[Host]) -> bool {
    let status = Box::pin(cluster.status()).await.ok();
    let Some(status) = status.filter(|status| status.volumes.as_ref().is_some_and(Vec::is_empty)) else {
        return false;
    };
    let has_failed = |host: &&Host| {
        status.nodes.iter().any(|node| {
            node.name == host.name && node.agent.as_ref().is_some_and(|agent| agent.trouble.is_some())
        })
    };
    let restart = Request::Restart(None);
    join_all(hosts.iter().filter(has_failed).map(|host| local.client.ask::<()>(host, &restart)))
        .await
        .iter()
        .any(Result::is_ok)
}

/// Says why if it does not.
pub(super) async fn wait_until_serving(pool: &Cluster) -> bool {
    let (began, mut serving_since) = (Instant::now(), None);
    loop {
        let problems = Box::pin(pool.health()).await.problems;
        match problems.first() {
            Some(first) if first.severity == Severity::Down && began.elapsed() > SERVES_WITHIN => {
                notice(format_args!("the pool does not serve yet: {}; see csnap health", first.message));
                return false;
            }
            Some(first) if first.severity == Severity::Down => {}
            Some(_) if serving_since.get_or_insert_with(Instant::now).elapsed() < STANDBYS_WITHIN => {}
            _ => return true,
        }
        sleep(LOOK_EVERY).await;
    }
}

/// Between this host and the other members.
pub(super) async fn tell_blocked_ports_of_members(local: &Local) {
    let Ok(record) = local.record() else { return };
    let (own, others): (Vec<_>, Vec<_>) = record
        .hosts(|member| member.state != State::Leaving)
        .into_iter()
        .partition(|host| host.name == local.node);
    if let Some(own) = own.first() {
        tell_blocked_ports(local, own, &others).await;
    }
}

/// Returns the hosts on which no port answers.
async fn tell_blocked_ports<'a>(local: &Local, own: &Host, others: &'a [Host]) -> Vec<&'a Host> {
    let ports = local.record().map_or(FIRST_PORTS.into(), |record| files::ports_of(&record));
    let open_ports = async |host: &Host| {
        let each = ports.iter().map(async |port| listens(host, *port).await.then_some(*port));
        Vec::from_iter(join_all(each).await.into_iter().flatten())
    };
    let own_ports = &open_ports(own).await;
    let look = async |other: &'a Host| {
        let open = open_ports(other).await;
        let probe = async |target: &Host, port| {
            local.client.ask::<bool>(other, &Request::Probe(target.clone(), port)).await.ok()
        };
        if open.is_empty() {
            return Some(other);
        }
        // A daemon may start between two looks, so a port counts as blocked only if it is closed after it was seen to listen.
        let is_blocked_there = async |port: &u16| {
            let should_listen = *port == HOST_PORT || probe(other, *port).await == Some(true);
            (should_listen && !listens(other, *port).await).then_some(*port)
        };
        let is_blocked_here = async |port: &u16| {
            (probe(own, *port).await == Some(false) && listens(own, *port).await).then_some(*port)
        };
        let closed = ports.iter().filter(|port| !open.contains(port));
        let (there, here) = tokio::join!(
            join_all(closed.map(is_blocked_there)),
            join_all(own_ports.iter().map(is_blocked_here))
        );
        tell(own, other, &there);
        tell(other, own, &here);
        None
    };
    join_all(others.iter().map(look)).await.into_iter().flatten().collect()
}

fn tell(from: &Host, to: &Host, blocked: &[Option<u16>]) {
    let ports = Vec::from_iter(blocked.iter().flatten().map(u16::to_string));
    if !ports.is_empty() {
        notice(format_args!(
            "{} cannot reach TCP port {} of {}; open that in the firewall",
            from.name,
            ports.join(", "),
            to.name
        ));
    }
}
