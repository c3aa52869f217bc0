//! The daemon around the core: `csnap lockd`.
//!
//! One thread. It waits for one event, steps the core, carries out the outputs in order. Writes gather while a batch is
//! being made durable and go out together as the next: that is the group commit. A write or sync that fails ends the
//! process; whoever starts it again finds everything that was answered.
//!
//! What it is not: a judge. Which connections may stay, and what is answered when, the core decides.

mod calls;
mod config;
mod connection;
mod door;
#[cfg(test)]
mod group_tests;
mod hello;
mod introduction;
mod lateness;
mod peers;
mod places;
#[cfg(test)]
mod space_tests;
mod start;
#[cfg(test)]
mod tests;
#[cfg(test)]
mod tls_tests;

use csnap_control::lockd::{greeting, socket};
use csnap_transport::os::{draw, now};
use std::collections::BTreeMap;
use std::future::Future;
use std::net::SocketAddr;
use std::pin::Pin;
use std::rc::Rc;
use std::time::Duration;

use anyhow::Context;
use csnap_proto::message::lock::ToLockd;
use csnap_proto::{Frame, Time};
use csnap_storage::posix::PosixStorage;
use csnap_transport::Tls;
use tokio::sync::mpsc;
use tracing::{info, warn};

use self::calls::Calls;
pub use self::config::LockdConfig;
use self::connection::{Connection, Sockets};
use self::door::{Door, Guest};
use self::hello::Hello;
use self::lateness::Lateness;
use self::peers::{Own, Peer, Peers, Seats};
use crate::core::ConnectionId;
use crate::replica::{
    Base, ClusterId, Forming, Heard, Members, PeerMessage, ReplicaConfig, ReplicaId, ReplicaLog, Saved,
    Write, Wrote,
};
use crate::replicated::{Contact, Input, Output, Replicated};
use crate::store::StoreError;

/// Events that wait for the main loop; a connection that finds it full waits.
const EVENTS_MAX: usize = 256;

/// What a task reports.
enum Event {
    Accepted(Guest),
    Received(ConnectionId, Frame<ToLockd>),
    Closed(ConnectionId, Option<String>),
    /// A replica is reached at an address, or no more.
    Peer(SocketAddr, Option<Peer>),
    /// A replica has connected, and listens at this address.
    Announced(ReplicaId, SocketAddr),
    /// A replica said something.
    Said(PeerMessage),
    /// A call to another group, and what became of it or was heard on it.
    Called(Input),
}

type Events = mpsc::Sender<Event>;

/// Runs until `shutdown`. It fails if the directory is in use, damaged or of another version, an address is taken, or a write fails.
///
/// The future is boxed so that it is compiled here, with this crate's optimisation, and not in the crate that awaits it.
#[must_use]
pub fn run(
    config: LockdConfig,
    shutdown: Pin<Box<dyn Future<Output = ()>>>,
) -> Pin<Box<dyn Future<Output = anyhow::Result<()>>>> {
    let local = tokio::task::LocalSet::new();
    let all = async move {
        let mut daemon = Daemon::start(&config).await?;
        tokio::select! {
            result = daemon.serve() => result,
            () = shutdown => {
                info!("stopped");
                Ok(())
            }
        }
    };
    Box::pin(async move { local.run_until(all).await })
}

type Log = ReplicaLog<PosixStorage>;

/// Writes on their way to the disk. They have the log, and give it back.
type Commit = Pin<Box<dyn Future<Output = (Log, Result<Wrote, StoreError>)>>>;

struct Daemon {
    config: LockdConfig,
    replica_config: ReplicaConfig,
    core: Replicated,
    /// Absent while writes are under way.
    log: Option<Log>,
    /// What waits for those under way.
    waiting: Vec<Write>,
    /// Until the replica belongs to a group.
    forming: Option<(Forming, Saved)>,
    own: Own,
    tls: Option<Tls>,
    /// Of clients.
    door: Door,
    peers: Peers,
    /// Where each member last said that it listens. The group learns of a move only once it reaches the member there.
    announced: BTreeMap<ReplicaId, SocketAddr>,
    /// Places of connections from other replicas.
    seats: Seats,
    calls: Calls,
    lateness: Lateness,
    connections: BTreeMap<ConnectionId, Connection>,
    sockets: Sockets,
    /// As many as leave the log its files; the core's own limit is lower, unless the process may have few open.
    connections_max: usize,
    last_connection: u64,
    events: Events,
    inbox: mpsc::Receiver<Event>,
}

impl Daemon {
    fn meet_peers(&mut self) -> anyhow::Result<()> {
        let address = self.config.peer_listen.expect("checked with the configuration");
        let listener = csnap_transport::tcp::listen(address).with_context(|| {
            format!(
                "cannot listen on {address}; change `peer_listen`, or stop the process that uses the address"
            )
        })?;
        info!("replica {:016x} listens on {address}", self.core.replica().id().0);
        let (own, tls, seats) = (Rc::clone(&self.own), self.tls.clone(), Rc::clone(&self.seats));
        tokio::task::spawn_local(peers::accept(listener, own, tls, seats, self.events.clone()));
        self.keep_peers();
        self.turn(Input::Tick)
    }

    /// Where it is found, as far as others see it under the same address.
    fn introduce(&mut self, listens: &[SocketAddr]) {
        let clients = listens.iter().copied().filter(|address| !address.ip().is_unspecified()).collect();
        self.core.set_addresses(clients, self.config.peer_listen);
        self.own.presence.replace(self.core.presence().clone());
    }

    /// A way to every replica that the configuration or the group names.
    fn keep_peers(&mut self) {
        self.seats.borrow_mut().0.set_members(self.core.replica().members().keys().copied());
        let members = self.core.replica().members().values();
        let members = members.filter_map(|member| member.address.parse::<Contact>().ok());
        let all = members.map(|contact| contact.address).chain(self.config.peers.iter().copied());
        self.announced.retain(|id, _| self.core.replica().members().contains_key(id));
        let all = all.chain(self.announced.values().copied());
        let own = self.config.peer_listen;
        let others: Vec<SocketAddr> = all.filter(|address| Some(*address) != own).collect();
        if own.is_some() {
            self.peers.keep(others.into_iter());
        }
    }

    fn on_peer(&mut self, address: SocketAddr, peer: Option<Peer>) -> anyhow::Result<()> {
        if let Some((forming, _)) = &mut self.forming {
            match &peer {
                Some(peer) => forming.on_heard(address, peer.heard),
                None => forming.on_lost(address),
            }
        }
        let lost = self.peers.on_peer(address, peer.clone());
        match (peer, lost) {
            (Some(peer), _) => self.take_in(Input::Reached(peer.heard.id, peer.presence)),
            (None, Some(lost)) => self.take_in(Input::Unreachable(lost)),
            (None, None) => Ok(()),
        }
    }

    /// The founders by name: who is gone later can still be named.
    fn named(&self, mut members: Members) -> Members {
        for (id, member) in &mut members {
            let present = self.peers.present();
            let other = present.into_iter().find(|peer| peer.heard.id == *id);
            let node = other.map_or_else(|| self.config.node.clone(), |peer| peer.presence.node);
            if let Ok(address) = member.address.parse() {
                member.address = Contact { node: Some(node), address }.to_string();
            }
        }
        members
    }

    /// Founds the group once it is this replica's to do.
    async fn found(&mut self) -> anyhow::Result<()> {
        if self.core.replica().cluster().is_some() {
            self.forming = None;
        }
        let members = self.forming.as_ref().and_then(|(forming, _)| forming.group());
        let (Some(members), true) = (members, self.log.is_some() && self.waiting.is_empty()) else {
            return Ok(());
        };
        let (_, saved) = self.forming.take().expect("it has a group");
        let named = self.named(members);
        let (log, cluster) = (self.log.as_mut().expect("looked at above"), draw());
        info!("creating a group of {} replicas", named.len());
        let base = Base::founding(ClusterId(cluster), named, Replicated::first_state());
        let saved = log.found(&saved, base).await.context("cannot create the group")?;
        let presence = self.core.presence().clone();
        self.core = Replicated::new(now(), self.replica_config, presence.node, presence.pid, saved)?;
        self.core.set_addresses(presence.clients, presence.peer);
        // Clients that were turned away know nothing of the one before.
        self.connections.clear();
        for peer in self.peers.present() {
            self.turn(Input::Reached(peer.heard.id, peer.presence))?;
        }
        self.turn(Input::Tick)
    }

    /// Alone, a lockd leads as soon as its disk says so: before anybody can ask it for something.
    async fn elect(&mut self) -> anyhow::Result<()> {
        self.turn(Input::Tick)?;
        while let Some(commit) = self.next_commit()? {
            self.committed(commit.await)?;
        }
        Ok(())
    }

    async fn serve(&mut self) -> anyhow::Result<()> {
        let mut commit: Option<Commit> = None;
        loop {
            if self.forming.is_some() {
                self.found().await?;
            }
            if commit.is_none() && !self.waiting.is_empty() {
                self.look_once_more().await?;
            }
            if let Some(next) = self.next_commit()? {
                commit = Some(next);
            }
            let deadline = self.core.next_deadline().unwrap_or(Time(u64::MAX));
            let wait = deadline.since(now()).min(Duration::from_secs(3600));
            let done = async {
                match commit.as_mut() {
                    Some(commit) => commit.await,
                    None => std::future::pending().await,
                }
            };
            tokio::select! {
                biased;
                done = done => {
                    commit = None;
                    self.committed(done)?;
                }
                event = self.inbox.recv() => self.on_events(event.expect("we hold a sender"))?,
                // Last, so that renewals that were received are seen before a lease is judged.
                () = tokio::time::sleep(wait) => self.turn(Input::Tick)?,
            }
        }
    }

    /// What came while the last events were taken in belongs into the same write: the next one is a whole sync later. Takes
    /// no time where nothing came.
    async fn look_once_more(&mut self) -> anyhow::Result<()> {
        tokio::task::yield_now().await;
        match self.inbox.try_recv() {
            Ok(event) => self.on_events(event),
            Err(_) => Ok(()),
        }
    }

    /// Everything that waits, if the log is at rest; with it a new base when it is time.
    fn next_commit(&mut self) -> anyhow::Result<Option<Commit>> {
        let Some(log) = self.log.as_ref().filter(|_| !self.waiting.is_empty()) else { return Ok(None) };
        if log.wants_base(&self.waiting) {
            self.turn(Input::WantsBase)?;
        }
        let mut log = self.log.take().expect("looked at above");
        let writes = std::mem::take(&mut self.waiting);
        Ok(Some(Box::pin(async move {
            let result = log.write(writes).await;
            (log, result)
        })))
    }

    fn committed(&mut self, (log, result): (Log, Result<Wrote, StoreError>)) -> anyhow::Result<()> {
        let wrote = result.context("lockd is stopping because it cannot write its log")?;
        self.log = Some(log);
        if let Some(error) = wrote.no_space {
            warn!("cannot start a new log; using the old one until it is full: {error}");
        }
        wrote.number.map_or(Ok(()), |number| self.turn(Input::Durable { number }))
    }

    /// This event and those that came with it: what they lead to is written and said together.
    fn on_events(&mut self, first: Event) -> anyhow::Result<()> {
        self.on_event(first)?;
        for _ in 1..EVENTS_MAX {
            let Ok(event) = self.inbox.try_recv() else { break };
            self.on_event(event)?;
        }
        let mut outputs = Vec::new();
        self.core.settle(now(), &mut outputs)?;
        self.carry_out(outputs);
        Ok(())
    }

    fn on_event(&mut self, event: Event) -> anyhow::Result<()> {
        match event {
            Event::Accepted(guest) if self.sockets.count() >= self.connections_max => {
                let from = &guest.from;
                warn!(
                    "{from}: connection closed: there are too many connections for lockd's open file limit"
                );
                Ok(())
            }
            Event::Accepted(guest) => {
                self.last_connection += 1;
                let (id, caller) = (ConnectionId(self.last_connection), guest.caller.clone());
                self.connections
                    .insert(id, Connection::start(id, guest, self.sockets.clone(), self.events.clone()));
                self.take_in(Input::Opened(id, caller))
            }
            Event::Received(id, frame) => self.take_in(Input::Received(id, frame)),
            Event::Peer(address, heard) => self.on_peer(address, heard),
            Event::Announced(id, address) => {
                self.announced.insert(id, address);
                self.keep_peers();
                Ok(())
            }
            Event::Said(message) => self.take_in(Input::Peer(message)),
            Event::Called(input) => {
                if let Input::Lost(call, lost) = &input {
                    self.calls.lost(*call, lost);
                }
                self.take_in(input)
            }
            Event::Closed(id, why) => match self.connections.remove(&id) {
                Some(connection) => {
                    if let Some(why) = why {
                        warn!("{}: connection closed: {why}", connection.peer());
                    }
                    self.take_in(Input::Closed(id))
                }
                None => Ok(()),
            },
        }
    }

    /// One of several, settled after the last.
    fn take_in(&mut self, input: Input) -> anyhow::Result<()> {
        let mut outputs = Vec::new();
        self.core.take_in(now(), input, &mut outputs)?;
        self.carry_out(outputs);
        Ok(())
    }

    fn turn(&mut self, input: Input) -> anyhow::Result<()> {
        let mut outputs = Vec::new();
        self.core.step(now(), input, &mut outputs)?;
        self.carry_out(outputs);
        Ok(())
    }

    fn carry_out(&mut self, outputs: Vec<Output>) {
        for output in outputs {
            match output {
                Output::Write(write) => self.waiting.push(write),
                Output::Send(id, frame) => {
                    if let Some(connection) = self.connections.get(&id) {
                        connection.send(&frame);
                    }
                }
                Output::Close(id, why) => {
                    if let Some(connection) = self.connections.remove(&id)
                        && let Some(why) = why
                    {
                        // Mostly routine: the client is sent to the leader, or its session has ended.
                        info!("{}: connection closed: {why}", connection.peer());
                    }
                }
                Output::Denied(id, denied) => {
                    if let Some(connection) = self.connections.get(&id) {
                        self.door.complain(connection.peer(), &denied.to_string());
                    }
                }
                Output::Leads { term } => {
                    info!("leads the group in term {term}, because {}", self.core.replica().why_it_leads())
                }
                Output::Follows => {
                    info!("leads the group no more, because {}", self.core.replica().why_it_follows())
                }
                Output::Peer(message) => {
                    self.peers.send(&message);
                }
                Output::Members(members) => {
                    info!("the group has {} replicas", members.len());
                    self.keep_peers();
                }
                Output::Refused(why) => warn!("{why}"),
                Output::Overslept(overslept) => {
                    if let Some(line) = self.lateness.note(now(), overslept) {
                        warn!("{line}");
                    }
                }
                Output::Call(call, address) => self.calls.call(call, address),
                Output::Say(call, frame) => self.calls.say(call, &frame),
                Output::HangUp(call) => self.calls.hang_up(call),
            }
        }
        let cluster = self.core.replica().cluster();
        let hello = self.own.hello.get();
        if hello.heard.cluster != cluster {
            self.own.hello.set(Hello { heard: Heard { cluster, ..hello.heard }, ..hello });
        }
    }
}
