//! Carries connections between two other hosts while their link is down. [`csnap_transport::relay`] has the protocol.
//!
//! The relay has the client's host probe the link. It reports a link that fails, and closes the tunnels once the link is stable again.

use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;
use std::rc::Rc;

use anyhow::Context;
use csnap_proto::{Caller, Name};
use csnap_transport::Stream;
use csnap_transport::relay::{Heartbeat, Tunnel};
use tokio::runtime::{Builder, Handle};
use tokio::task::{JoinSet, spawn_local};

use super::state::{Daemon, TICK};
use crate::core::detour::{Detour, Probe, permitted_host};
use crate::machine::files;
use crate::wire::Request;

#[derive(Clone, PartialEq, Eq, PartialOrd, Ord)]
struct Route {
    from: Name,
    to: Name,
    target: SocketAddr,
}

/// Dropping the set closes its tunnels.
type Tunnels = JoinSet<std::io::Result<()>>;

pub(super) struct Relay {
    /// The tunnels have their own thread, because the daemon's main thread waits for the disk.
    runtime: Handle,
    routes: RefCell<BTreeMap<Route, (Detour, Tunnels)>>,
}

impl Relay {
    pub(super) fn start() -> std::io::Result<Self> {
        let runtime = Builder::new_current_thread().enable_all().build()?;
        let relay = Self { runtime: runtime.handle().clone(), routes: RefCell::default() };
        let thread = std::thread::Builder::new().name("csnap-relay".into());
        thread.spawn(move || runtime.block_on(std::future::pending::<()>())).map(|_| relay)
    }

    /// The two ends of each link are in alphabetical order.
    pub(super) fn links_down(&self) -> BTreeSet<[Name; 2]> {
        let routes = self.routes.borrow();
        let down = routes.iter().filter(|(_, (detour, _))| detour.is_link_down);
        down.map(|(Route { from, to, .. }, _)| [from.min(to).clone(), from.max(to).clone()]).collect()
    }

    /// Returns whether the route is still needed.
    fn on_probe(&self, route: &Route, probe: Probe) -> bool {
        let mut routes = self.routes.borrow_mut();
        let (detour, tunnels) = routes.get_mut(route).expect("only its own task removes a route");
        while tunnels.try_join_next().is_some() {}
        let is_needed = detour.on_probe(probe, !tunnels.is_empty());
        if !is_needed {
            routes.remove(route);
        }
        is_needed
    }
}

fn check(host: &Daemon, caller: &Caller, target: SocketAddr) -> anyhow::Result<Name> {
    let mut ports = files::ports(&host.layout);
    ports.extend(host.record().iter().flat_map(|record| files::ports_of(record)));
    permitted_host(caller.role, target, &host.addresses.borrow(), &ports)
        .cloned()
        .with_context(|| format!("{caller} may not be relayed to {target}"))
}

/// Answers [`Request::Reaches`].
pub(super) async fn reaches(host: &Daemon, target: SocketAddr) -> anyhow::Result<bool> {
    check(host, &host.tls.own().caller, target)?;
    Ok(csnap_transport::relay::reaches_directly(target).await)
}

/// Answers [`Request::Relay`].
pub(super) async fn open(
    host: &Rc<Daemon>,
    client: Stream,
    caller: Caller,
    target: SocketAddr,
) -> anyhow::Result<()> {
    let route = Route { to: check(host, &caller, target)?, from: caller.name, target };
    let tunnel = Tunnel::open(client, target).await?;
    let mut routes = host.relay.routes.borrow_mut();
    let (_, tunnels) = routes.entry(route.clone()).or_insert_with(|| {
        spawn_local(watch(Rc::clone(host), route));
        Default::default()
    });
    tunnels.spawn_on(tunnel.carry(), &host.relay.runtime);
    Ok(())
}

/// Answers [`Request::Heartbeat`].
pub(super) async fn echo(host: &Daemon, client: Stream) -> anyhow::Result<()> {
    host.relay.runtime.spawn(Heartbeat::open(client).await?.echo());
    Ok(())
}

async fn watch(host: Rc<Daemon>, route: Route) {
    loop {
        let probe = probe(&host, &route).await.unwrap_or(Probe::Unknown);
        let before = host.relay.links_down();
        let is_needed = host.relay.on_probe(&route, probe);
        if host.relay.links_down() != before {
            let verb = if probe == Probe::Failed { "relaying" } else { "no longer relaying" };
            tracing::warn!("{verb} between {} and {}", route.from, route.to);
            announce(&host);
        }
        if !is_needed {
            return;
        }
        tokio::time::sleep(TICK).await;
    }
}

async fn probe(host: &Daemon, route: &Route) -> Option<Probe> {
    let from = host.record().ok()?.host(&route.from).ok()?;
    if host.ask(&from, &Request::Reaches(route.target)).await.ok()? {
        return Some(Probe::Passed);
    }
    host.answers(&route.to).then_some(Probe::Failed)
}

/// A host that misses this learns of the change in its next round of gossip.
fn announce(host: &Rc<Daemon>) {
    let Ok(record) = host.record() else { return };
    for other in record.hosts(|_| true).into_iter().filter(|other| other.name != host.node) {
        let host = Rc::clone(host);
        spawn_local(async move { host.ask::<()>(&other, &Request::Refresh(host.node.clone())).await });
    }
}
