//! A process's connection to a replicated pool: the driver's real session and link, on the simulated network.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use csnap_storage::pool::PoolStorage;
use csnap_storage::replicated::protocol::{Answer, Call, Reply, Request, SessionId};
use csnap_storage::replicated::{Action, Link, ReplicatedStorage, Session};
use csnap_storage::sim::SimStorage;
use csnap_storage::sim::executor::Task;
use csnap_storage::{Run, Storage};

use super::lent::LentFiles;
use crate::model::stores::address_of;
use crate::net::{NetConn, Payload};
use crate::plan::Stores;
use crate::sim::{Event, HostId, ProcId, Sim};

/// What a process has of the pool: the shared disk, or the driver of the stores.
pub type SimPool = PoolStorage<SimStorage>;

/// Each link has so many tags for its timer and its connects. Those of the link to the leader begin at this number.
const TAGS: u64 = 1 << 62;

pub(super) fn payload_of(message: &impl serde::Serialize) -> Payload {
    Payload { bytes: postcard::to_stdvec(message).expect("it has an encoding").into(), socket: None }
}

pub(super) fn decode<M: serde::de::DeserializeOwned>(bytes: &Bytes) -> M {
    postcard::from_bytes(bytes).expect("processes send valid messages")
}

/// See the module.
pub struct PoolLink {
    session: Arc<Session>,
    /// To the leader, and perhaps to the replica on the same host.
    carriers: Vec<Carrier>,
    /// The process begins once it is registered. Its events wait until then.
    registering: Option<(Task<'static, ()>, Vec<Event>)>,
}

/// The I/O of one link.
struct Carrier {
    host: HostId,
    id: SessionId,
    link: Link,
    /// The tag of its timer, and that of the connect that counts.
    timer: u64,
    attempt: u64,
    conn: Option<NetConn>,
    all_conns: BTreeSet<NetConn>,
    timer_at: Option<u64>,
    /// Of the link to the replica on the same host.
    lent: Option<LentFiles>,
}

impl PoolLink {
    /// A new session.
    #[must_use]
    pub fn new(host: HostId, id: SessionId, stores: &Stores) -> Self {
        let session = Arc::new(Session::new(id));
        let to_leader = Link::new(Arc::clone(&session), (0..stores.hosts.len()).map(address_of).collect());
        let seat = stores.hosts.iter().position(|its| *its == host).filter(|_| stores.has_local_reads);
        let to_local = seat.map(|seat| Link::new(Arc::clone(session.local()), vec![address_of(seat)]));
        let carrier = |(link, timer)| Carrier {
            host,
            id,
            link,
            timer,
            attempt: timer,
            conn: None,
            all_conns: BTreeSet::new(),
            timer_at: None,
            lent: seat.filter(|_| timer != TAGS).map(|seat| LentFiles::new(seat, 3 * TAGS)),
        };
        let carriers =
            std::iter::once(to_leader).chain(to_local).zip([TAGS, 2 * TAGS]).map(carrier).collect();
        Self { session, carriers, registering: None }
    }

    /// The driver.
    #[must_use]
    pub fn storage(&self) -> SimPool {
        PoolStorage::Replicated(ReplicatedStorage::of(Arc::clone(&self.session)))
    }

    /// Of its session.
    #[must_use]
    pub fn session_id(&self) -> SessionId {
        self.session.id()
    }

    /// Holds the process back until the stores know it as `run`.
    pub fn register(&mut self, run: Run) {
        let storage = self.storage();
        self.registering = Some((
            Task::new(async move { storage.register(run).await.expect("it is not fenced") }),
            Vec::new(),
        ));
    }

    /// Takes the link's own events, and returns those that the process is to get now.
    pub fn filter(&mut self, sim: &mut Sim, proc: ProcId, event: Event) -> Vec<Event> {
        let mut events = Vec::new();
        let event =
            self.carriers.iter_mut().try_fold(event, |event, carrier| carrier.filter(sim, proc, event));
        self.registering.as_mut().map_or(&mut events, |(_, held)| held).extend(event);
        self.registering.take_if(|(task, _)| task.poll()).map_or(events, |(_, held)| held)
    }

    /// Sends what the process has asked for since.
    pub fn pump(&mut self, sim: &mut Sim, proc: ProcId) {
        self.carriers.iter_mut().for_each(|carrier| carrier.pump(sim, proc));
    }
}

impl Carrier {
    /// Returns the event if it is not for this link.
    fn filter(&mut self, sim: &mut Sim, proc: ProcId, event: Event) -> Option<Event> {
        let now = Duration::from_micros(sim.now());
        match event {
            Event::Timer(tag) if tag == self.timer => {
                self.timer_at = self.timer_at.filter(|at| *at > sim.now())
            }
            Event::Timer(tag) if self.lent.as_mut().is_some_and(|lent| lent.on_timer(sim, tag)) => {}
            Event::Connected { tag, conn } if tag / TAGS == self.timer / TAGS => {
                self.all_conns.extend(conn);
                match conn {
                    Some(conn) if tag != self.attempt => sim.close(proc, conn),
                    Some(conn) => {
                        sim.net.send(conn, proc, payload_of(&self.id), &mut sim.queue);
                        if sim.plan.stores.has_local_reads {
                            let first = vec![Request { id: 0, call: Call::WantPositions }];
                            sim.net.send(conn, proc, payload_of(&first), &mut sim.queue);
                        }
                        self.conn = Some(conn);
                        if let Some(lent) = &mut self.lent {
                            lent.board = sim.stores.boards.get(&lent.seat).cloned();
                        }
                        self.link.on_connected(self.lent.is_some());
                    }
                    None if tag == self.attempt => self.link.on_closed(now),
                    None => {}
                }
            }
            Event::Received { conn, payload } if self.conn == Some(conn) => {
                let reply = decode(&payload.bytes);
                if let Some(lent) = &self.lent {
                    match &reply {
                        Reply::OutcomeAt(id, Ok(Answer::Permit(permit)), _) => {
                            self.link.on_lent(*id, permit, lent.lend(permit.file))
                        }
                        Reply::OutcomeAt(_, Ok(_), _) => sim.tally.reached("a read was answered locally"),
                        Reply::Redirect(_) => sim.tally.reached("a local replica gave a read up"),
                        _ => {}
                    }
                }
                self.link.on_reply(now, reply);
            }
            // A thread that reads directly may be slow to notice the end of the connection.
            Event::Closed { conn }
                if self.conn == Some(conn) && self.lent.is_some() && sim.rng.chance(0.5) => {}
            Event::Closed { conn } if self.conn == Some(conn) => {
                self.conn = None;
                sim.close(proc, conn);
                self.link.on_closed(now);
            }
            Event::Received { conn, .. } | Event::Closed { conn } if self.all_conns.contains(&conn) => {}
            event => return Some(event),
        }
        None
    }

    fn pump(&mut self, sim: &mut Sim, proc: ProcId) {
        self.lent.iter_mut().for_each(|lent| lent.begin_reads(sim, proc));
        while let Some(action) = self.link.poll(Duration::from_micros(sim.now())) {
            match action {
                Action::Connect(address) => {
                    sim.connect(proc, self.host, &address.to_string(), self.next_attempt())
                }
                Action::Send(requests) => self
                    .conn
                    .into_iter()
                    .for_each(|conn| sim.net.send(conn, proc, payload_of(&requests), &mut sim.queue)),
                Action::Close => {
                    self.next_attempt();
                    self.conn.take().into_iter().for_each(|conn| sim.close(proc, conn));
                }
            }
        }
        let deadline = self
            .link
            .deadline()
            .map(|deadline| u64::try_from(deadline.as_micros()).expect("worlds are short"));
        if let Some(at) = deadline.filter(|at| self.timer_at.is_none_or(|known| *at < known)) {
            self.timer_at = Some(at);
            sim.tell(at - sim.now(), proc, Event::Timer(self.timer));
        }
    }

    fn next_attempt(&mut self) -> u64 {
        self.attempt += 1;
        self.attempt
    }
}
