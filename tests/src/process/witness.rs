//! A store's line to lockd. Unlike the daemon, it keeps a request going after the core has given it up, so that swaps arrive late.

use std::collections::{BTreeMap, BTreeSet};

use csnap_lockd::client::{ClientEvent, Ticket};
use csnap_proto::Time;
use csnap_proto::message::lock::{KeyOp, LockOp, LockReply};
use csnap_store::core::Input;

use super::session::Session;
use crate::sim::{Event, HostId, ProcId, Sim};

const LEASE_MS: u64 = 1500;

/// With more unanswered requests, the session is given up.
const ASKED_MAX: usize = 4;

pub(super) struct WitnessLine {
    session: Session,
    /// The core's id of each request.
    asked: BTreeMap<Ticket, u64>,
    /// Every connection that it has made. A stopped process still gets the frames of those that it has closed.
    conns: BTreeSet<u64>,
}

impl WitnessLine {
    pub(super) fn new(sim: &mut Sim, id: ProcId, host: HostId) -> Self {
        Self {
            session: Session::new(sim, id, host, LEASE_MS),
            asked: BTreeMap::new(),
            conns: BTreeSet::new(),
        }
    }

    pub(super) fn deadline(&self) -> Option<Time> {
        self.session.deadline()
    }

    pub(super) fn ask(&mut self, sim: &mut Sim, id: u64, op: KeyOp) {
        if self.asked.len() >= ASKED_MAX {
            self.restart(sim);
        }
        self.asked.insert(self.session.operate(sim, LockOp::Key(op)), id);
    }

    fn restart(&mut self, sim: &mut Sim) {
        self.asked.clear();
        self.session.restart(sim);
    }

    /// The answers for the core. `None` if the event is not this session's.
    pub(super) fn on_event(&mut self, sim: &mut Sim, event: &Event) -> Option<Vec<Input>> {
        if let Event::Connected { conn: Some(conn), .. } = event {
            self.conns.insert(conn.0);
        }
        if !self.session.on_event(sim, event) {
            let is_own = matches!(event, Event::Received { conn, .. } | Event::Closed { conn } if self.conns.contains(&conn.0));
            return is_own.then(Vec::new);
        }
        let mut inputs = Vec::new();
        for event in self.session.take_events() {
            match event {
                ClientEvent::Answer { ticket, op, reply: LockReply::Key(reply) } => {
                    sim.stores.on_key(&op, &reply);
                    inputs
                        .extend(self.asked.remove(&ticket).map(|id| Input::Lockd { id, reply: Some(reply) }));
                }
                ClientEvent::SessionLost { .. } => {
                    inputs.extend(self.asked.values().map(|id| Input::Lockd { id: *id, reply: None }));
                    self.restart(sim);
                }
                _ => {}
            }
        }
        Some(inputs)
    }
}
