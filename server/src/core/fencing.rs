//! Ends the sessions of processes that cannot end them themselves: dead ones, and those of lost nodes.
//!
//! A session whose lease has expired keeps its volume until somebody asks for that. Then its process is fenced by the storage, or its node
//! is powered off, if either is possible. The lease only decides when to try. What ends a session is the confirmation (law 2).
//!
//! Clients leave a server that does not answer, and every answer waits for the pool. So after a stall of the pool or of this process, all
//! leases begin again. Otherwise an outage of the storage would end with healthy nodes fenced.
//!
//! Invariant: on storage that can fence, no session with I/O and no older term ends, other than by a release, before its process is
//! fenced and this server has learnt of that. Even a dead process has writes on their way there.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use csnap_proto::message::operate::{FENCING, Fenced, OperatorReply, Refusal, RefusalKind};
use csnap_proto::message::policy::Actor;
use csnap_proto::{InstanceId, Layer, Name, SessionId, Term, Time, VolumeId};
use csnap_storage::{Fate, Run};

use super::background::TICK;
use super::canary::Canary;
use super::operate::{Purpose, RequestKey};
use super::{ServerCore, Task, TaskDone};
use crate::state::{Attached, Record, Session, Volume};

/// After a failure, a node is left alone for this long.
const RETRY_AFTER: Duration = Duration::from_secs(5);

/// What a server registers as with the storage.
#[must_use]
pub fn run_of(term: Term) -> Run {
    (u128::from(u64::from_be_bytes(*b"termterm")) << 64 | u128::from(term.0)).to_be_bytes()
}

#[derive(Debug, Default)]
pub(super) struct Fencing {
    /// Nodes that have a fence agent.
    can_power_off: BTreeSet<Name>,
    /// When each absent session was last heard of, if that was in this term.
    pub(super) last_heard: BTreeMap<SessionId, Time>,
    /// The last time at which a batch settled, or none was waiting.
    pub(super) last_progress: Time,
    stalled_until: Time,
    under_way: BTreeSet<Name>,
    /// Why the last attempt failed, and when the next may begin.
    failed: BTreeMap<Name, (String, Time)>,
}

/// Who is being fenced, and for whom.
#[derive(Debug)]
pub(super) struct Fence {
    processes: BTreeSet<InstanceId>,
    terms: Vec<Term>,
    fate: Fate,
    cause: Cause,
    /// The files on which the storage has enforced it.
    layers: Vec<Layer>,
}

#[derive(Debug)]
enum Cause {
    Request(RequestKey),
    /// A volume of this node is wanted.
    Lost(Name),
}

impl ServerCore {
    /// Tells the core which nodes it can have [powered off](Task::PowerOff).
    pub fn set_fence_agents(&mut self, nodes: BTreeSet<Name>) {
        self.fencing.can_power_off = nodes;
    }

    /// Called before each step. A client waits half a lease for a renewal, whose answer may wait for two batches.
    pub(super) fn watch_for_stall(&mut self, now: Time) {
        if self.pipeline.is_idle() {
            self.fencing.last_progress = self.now;
        }
        if now > self.fencing.last_progress.after(TICK + self.config.client_lease / 4)
            && !self.config.broken.breaks(Canary::ExpireDuringStall)
        {
            self.fencing.stalled_until = now;
        }
    }

    fn has_expired(&self, session: &Session) -> bool {
        let heard = self.fencing.last_heard.get(&session.id).unwrap_or(&self.began);
        let heard = self.fencing.stalled_until.max(*heard);
        self.connections.of_session(session.id).is_none() && heard.after(self.config.client_lease) <= self.now
    }

    fn terms_on(&self, node: &Name) -> Vec<Term> {
        self.state.older_servers().filter(|(_, at)| *at == node).map(|(term, _)| term).collect()
    }

    /// Somebody on the node `asker`, or else this server, wants a volume. Begins to fence whoever keeps it and is lost.
    pub(super) fn fence_lost_holders(&mut self, volume: VolumeId, asker: Option<&Name>) {
        if !self.capabilities.fence && self.fencing.can_power_off.is_empty() {
            return;
        }
        let holds = |session: &&Session| {
            session.attached.writes() == Some(volume) || session.attached == Attached::Lender(volume)
        };
        let lost: BTreeSet<Name> = self
            .state
            .sessions()
            .filter(holds)
            .filter(|session| self.has_expired(session))
            .map(|session| session.node.clone())
            .collect();
        for node in lost {
            let is_too_soon =
                self.fencing.failed.get(&node).is_some_and(|(_, retry_at)| self.now < *retry_at);
            if !is_too_soon && !self.fencing.under_way.contains(&node) {
                self.fence_lost(node, asker);
            }
        }
    }

    fn fence_lost(&mut self, node: Name, asker: Option<&Name>) {
        let on_node = || self.state.sessions().filter(|session| session.node == node);
        let present: BTreeSet<InstanceId> =
            on_node().filter(|session| !self.has_expired(session)).map(|session| session.instance).collect();
        let processes: BTreeSet<InstanceId> =
            on_node().map(|session| session.instance).filter(|process| !present.contains(process)).collect();
        let may_power_off = self.fencing.can_power_off.contains(&node)
            && present.is_empty()
            && node != self.config.node
            && asker != Some(&node);
        if processes.is_empty() || !(self.capabilities.fence || may_power_off) {
            return;
        }
        self.fencing.under_way.insert(node.clone());
        let fence = Fence {
            processes,
            terms: self.terms_on(&node),
            fate: Fate::Lost,
            cause: Cause::Lost(node.clone()),
            layers: Vec::new(),
        };
        if self.capabilities.fence {
            self.fence_by_storage(fence)
        } else {
            self.start_task(Purpose::Fence(fence), Task::PowerOff { node })
        }
    }

    /// What the operator can do about a lost holder on this node, or why there is nothing to do.
    pub(super) fn cure_for_lost(&self, node: &Name) -> String {
        let by_hand = format!(
            "start that node's agent, or power the node off and run csnap node fence {node} --fenced"
        );
        match self.fencing.failed.get(node) {
            _ if self.fencing.under_way.contains(node) => FENCING.to_owned(),
            Some((why, _)) => format!("{by_hand} (fencing it failed: {why})"),
            None if self.capabilities.fence || self.fencing.can_power_off.contains(node) => {
                format!("try again after client_lease_ms, when it can be fenced; or {by_hand}")
            }
            None => by_hand,
        }
    }

    /// The operator's word: whoever is named cannot write any more. Of a node, neither can the servers that ran there.
    pub(super) fn on_fence(&mut self, key: RequestKey, whom: &Fenced) {
        let (sessions, terms): (Vec<&Session>, _) = match whom {
            Fenced::Session(session) => (self.state.session(*session).into_iter().collect(), Vec::new()),
            Fenced::Node(node) => {
                (self.state.sessions().filter(|session| session.node == *node).collect(), self.terms_on(node))
            }
        };
        if sessions.is_empty() && terms.is_empty() {
            let reason = "nothing to fence: the node has no attachments, and none of its servers holds space; see csnap status";
            return self.answer(key, Err(Refusal::new(RefusalKind::NotFound, reason)));
        }
        let (ids, processes): (Vec<_>, _) =
            sessions.iter().map(|session| (session.id, session.instance)).unzip();
        if let Fenced::Node(node) = whom
            && let Err(refusal) = self.check_lost(node)
        {
            return self.answer(key, Err(refusal));
        }
        if self.capabilities.fence {
            return self.fence_by_storage(Fence {
                processes,
                terms,
                fate: Fate::Lost,
                cause: Cause::Request(key),
                layers: Vec::new(),
            });
        }
        ids.into_iter().for_each(|session| self.expel(session));
        self.end_terms(terms);
        self.answer(key, Ok(OperatorReply::Done));
    }

    /// A node that is heard of is not fenced: the operator means another one. Soon after a takeover nobody has been heard
    /// of yet.
    fn check_lost(&self, node: &Name) -> Result<(), Refusal> {
        let is_connected = |s: &&Session| s.node == *node && self.connections.of_session(s.id).is_some();
        if let Some(session) = self.state.sessions().find(is_connected) {
            let reason = format!(
                "cannot fence node {node}: it is still connected (pid {}); check the name in csnap status, or power the node off",
                session.pid
            );
            return Err(Refusal::new(RefusalKind::Busy, reason));
        }
        if self.now < self.began.after(self.config.client_lease) {
            let reason = format!(
                "the server has just started, and node {node} may still reconnect; try again after the client lease (client_lease_ms, 15 s by default)"
            );
            return Err(Refusal::new(RefusalKind::Busy, reason));
        }
        Ok(())
    }

    /// An agent saw the process dead, and had the locks of these volumes' heads.
    pub(super) fn on_reaped(&mut self, key: RequestKey, process: InstanceId, looked_at: Vec<VolumeId>) {
        if let Err(refusal) = self.check_looked_at(process, looked_at) {
            return self.answer(key, Err(refusal));
        }
        // Its last Identify may still come, but it has written nothing without an answer.
        let writes = self
            .state
            .sessions()
            .any(|session| session.instance == process && session.attached.writes().is_some());
        let fate = if writes { Fate::Dead } else { Fate::Finished };
        self.end_dead(Fence {
            processes: [process].into(),
            terms: Vec::new(),
            fate,
            cause: Cause::Request(key),
            layers: Vec::new(),
        });
    }

    pub(super) fn on_server_reaped(&mut self, key: RequestKey, term: Term) {
        if term >= self.term {
            return self.answer(
                key,
                Err(Refusal::new(RefusalKind::Invalid, format!("term {term} is not an older one"))),
            );
        }
        self.end_dead(Fence {
            processes: BTreeSet::new(),
            terms: vec![term],
            fate: Fate::Dead,
            cause: Cause::Request(key),
            layers: Vec::new(),
        });
    }

    fn end_dead(&mut self, fence: Fence) {
        if self.capabilities.fence {
            self.fence_by_storage(fence)
        } else {
            self.on_fenced(fence, TaskDone::Done)
        }
    }

    /// The files that these processes write together with others. Those others stay attached, and so learn of no fence.
    fn layers_shared_by(&self, processes: &BTreeSet<InstanceId>) -> Vec<Layer> {
        let layer = |session: &Session| match session.attached {
            Attached::Multi(volume) => self.state.volume(volume).map(Volume::current_layer),
            _ => None,
        };
        self.state
            .sessions()
            .filter(|session| processes.contains(&session.instance))
            .filter_map(layer)
            .collect()
    }

    fn fence_by_storage(&mut self, mut fence: Fence) {
        let runs = fence
            .processes
            .iter()
            .map(|process| process.0)
            .chain(fence.terms.iter().copied().map(run_of))
            .collect();
        fence.layers = self.layers_shared_by(&fence.processes);
        let task = Task::Fence { runs, fate: fence.fate, layers: fence.layers.clone() };
        if self.config.broken.breaks(Canary::FreeBeforeFence) {
            self.expel_all(&fence.processes);
        }
        self.start_task(Purpose::Fence(fence), task);
    }

    pub(super) fn on_fenced(&mut self, fence: Fence, done: TaskDone) {
        let result =
            if let TaskDone::Failed(refusal) = done { Err(refusal) } else { Ok(OperatorReply::Done) };
        // A process may have returned during its fence, and attached another volume.
        let is_enforced =
            self.layers_shared_by(&fence.processes).iter().all(|layer| fence.layers.contains(layer));
        if result.is_ok() && self.capabilities.fence && !is_enforced {
            return self.fence_by_storage(fence);
        }
        let Fence { processes, terms, fate, cause, .. } = fence;
        if result.is_ok() {
            self.expel_all(&processes);
            processes.into_iter().filter(|_| fate != Fate::Lost).for_each(|process| self.over.died(process));
            self.end_terms(terms);
        }
        match (cause, result) {
            (Cause::Request(key), result) => self.answer(key, result),
            (Cause::Lost(node), result) => {
                self.fencing.under_way.remove(&node);
                self.fencing.failed.remove(&node);
                match result {
                    Ok(_) => self.log(Actor::Fencing, "node fence", node.to_string()),
                    Err(refusal) => {
                        _ = self.fencing.failed.insert(node, (refusal.reason, self.now.after(RETRY_AFTER)))
                    }
                }
            }
        }
    }

    fn expel_all(&mut self, processes: &BTreeSet<InstanceId>) {
        let sessions: Vec<SessionId> = self
            .state
            .sessions()
            .filter(|session| processes.contains(&session.instance))
            .map(|session| session.id)
            .collect();
        sessions.into_iter().for_each(|session| self.expel(session));
    }

    pub(super) fn end_terms(&mut self, terms: Vec<Term>) {
        for term in terms {
            if term < self.term && !self.state.is_term_dead(term) {
                self.record(Record::TermDead { term });
                self.grants.space_came_back();
            }
        }
    }
}
