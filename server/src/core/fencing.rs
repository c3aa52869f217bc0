//! Ends the sessions of processes that cannot end them themselves: dead ones, and those of lost nodes.
//!
//! A session whose lease has expired keeps its volume until somebody asks for that. Then its process is fenced by the storage, or its node
//! is powered off, if either is possible. The lease only decides when to try. What ends a session is the confirmation. Earlier servers
//! are fenced unasked, where the storage can do so.
//!
//! Invariant: on storage that can fence, no session with I/O and no older term ends, other than by a release, before its process is
//! fenced and this server has learnt of that. Even a dead process has writes on their way there.

mod leases;
mod lost;

use std::collections::BTreeSet;

use csnap_proto::message::operate::{FENCING, Fenced, OperatorReply, Refusal, RefusalKind};
use csnap_proto::message::policy::Actor;
use csnap_proto::{InstanceId, Layer, Name, SessionId, Term, Time, VolumeId};
use csnap_storage::{Fate, Run};

pub(super) use self::leases::Leases;
pub(super) use self::lost::LostNodes;
use super::canary::Canary;
use super::operate::{Purpose, RequestKey};
use super::{ServerCore, Task, TaskDone};
use crate::state::{Attached, Record, Session, Volume};

/// What a server registers as with the storage.
#[must_use]
pub fn run_of(term: Term) -> Run {
    (u128::from(u64::from_be_bytes(*b"termterm")) << 64 | u128::from(term.0)).to_be_bytes()
}

/// Who is being fenced, and for whom.
#[derive(Debug)]
pub(super) struct Fence {
    processes: BTreeSet<InstanceId>,
    terms: Vec<Term>,
    fate: Fate,
    causes: Vec<Cause>,
    /// The files on which the storage has enforced it.
    layers: Vec<Layer>,
}

impl Fence {
    /// Whether it reads from volumes' files, and so hangs with their storage.
    pub(super) fn touches_volumes(&self) -> bool {
        !self.layers.is_empty()
    }
}

#[derive(Debug)]
enum Cause {
    Request(RequestKey),
    /// An operator has declared this node fenced.
    Declared(RequestKey, Name),
    /// These volumes of this node are wanted.
    Lost(Name, BTreeSet<VolumeId>),
    /// Earlier servers keep space from being reclaimed.
    EarlierServers,
}

impl ServerCore {
    /// Tells the core which nodes it can have [powered off](Task::PowerOff).
    pub fn set_fence_agents(&mut self, nodes: BTreeSet<Name>) {
        self.lost_nodes.set_fence_agents(nodes);
    }

    /// Called before each step.
    pub(super) fn watch_for_stall(&mut self, now: Time) {
        if self.pipeline.is_idle() {
            self.leases.on_progress(self.now);
        }
        if !self.config.broken.breaks(Canary::ExpireDuringStall) {
            self.leases.restart_if_stalled(now);
        }
    }

    fn has_expired(&self, session: &Session) -> bool {
        self.connections.of_session(session.id).is_none() && self.leases.has_expired(session.id, self.now)
    }

    fn terms_on(&self, node: &Name) -> Vec<Term> {
        self.state.older_servers().filter(|(_, at)| *at == node).map(|(term, _)| term).collect()
    }

    /// Somebody on the node `asker`, or else this server, wants a volume. Begins to fence whoever keeps it and is lost.
    pub(super) fn fence_lost_holders(&mut self, volume: VolumeId, asker: Option<&Name>) {
        if !self.capabilities.fence && !self.lost_nodes.has_fence_agents() {
            return;
        }
        let lost = self.lost_holders(volume);
        for cause in self.operations.fences().flat_map(|running| &mut running.causes) {
            if let Cause::Lost(node, wanted) = cause
                && lost.contains(node)
            {
                wanted.insert(volume);
            }
        }
        for node in lost {
            if self.lost_nodes.may_begin(&node, self.now) {
                self.fence_lost(node, volume, asker);
            }
        }
    }

    /// At each tick. An earlier server holds back all reclaiming until it is known to be unable to write. If its agent has not reported
    /// its end within a lease, the storage is told to refuse it. A server serves no guest's data, so that stops no guest.
    pub(super) fn fence_earlier_servers(&mut self) {
        if !self.capabilities.fence || self.draining || self.now < self.began.after(self.config.client_lease)
        {
            return;
        }
        let terms = Vec::from_iter(self.state.older_terms());
        if !terms.is_empty() && self.lost_nodes.may_fence_servers(self.now) {
            let (processes, causes) = (BTreeSet::new(), vec![Cause::EarlierServers]);
            self.fence_by_storage(Fence { processes, terms, fate: Fate::Lost, causes, layers: Vec::new() });
        }
    }

    /// The nodes that keep a volume with a session whose lease has expired.
    pub(super) fn lost_holders(&self, volume: VolumeId) -> BTreeSet<Name> {
        let holders = self.state.writers_of(volume).chain(self.state.lender_of(volume));
        holders.filter(|session| self.has_expired(session)).map(|session| session.node.clone()).collect()
    }

    /// A node is powered off only if none of its processes is heard, and never on its own request.
    pub(super) fn may_power_off(&self, node: &Name, asker: Option<&Name>) -> bool {
        self.lost_nodes.can_power_off(node)
            && *node != self.config.node
            && asker != Some(node)
            && self.state.sessions().all(|session| session.node != *node || self.has_expired(session))
    }

    /// A process on the node `asker` wants to write a volume.
    pub(super) fn take_from_lost_nodes(&mut self, volume: VolumeId, asker: &Name) {
        if !self.awaits_agent(volume, asker) {
            self.fence_lost_holders(volume, Some(asker));
        }
    }

    /// A new exporter on a lost writer's own node means that the agent is back. It gets a lease's time to report the writer dead, which
    /// keeps the unflushed writes that a fence would drop under a running guest.
    fn awaits_agent(&mut self, volume: VolumeId, asker: &Name) -> bool {
        let lost =
            self.state.writers_of(volume).find(|writer| writer.node == *asker && self.has_expired(writer));
        lost.is_some_and(|lost| {
            self.now
                < self.lost_nodes.back_since(asker, lost.instance, self.now).after(self.config.client_lease)
        })
    }

    pub(super) fn is_being_fenced(&self, holder: &Session) -> bool {
        self.lost_nodes.is_under_way(&holder.node) && self.connections.of_session(holder.id).is_none()
    }

    fn fence_lost(&mut self, node: Name, wanted: VolumeId, asker: Option<&Name>) {
        let on_node = || self.state.sessions().filter(|session| session.node == node);
        let present: BTreeSet<InstanceId> =
            on_node().filter(|session| !self.has_expired(session)).map(|session| session.instance).collect();
        let processes: BTreeSet<InstanceId> =
            on_node().map(|session| session.instance).filter(|process| !present.contains(process)).collect();
        if processes.is_empty() || !(self.capabilities.fence || self.may_power_off(&node, asker)) {
            return;
        }
        self.lost_nodes.begin(node.clone());
        let fence = Fence {
            processes,
            terms: self.terms_on(&node),
            fate: Fate::Lost,
            causes: vec![Cause::Lost(node.clone(), [wanted].into())],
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
        match self.lost_nodes.last_failure(node) {
            _ if self.lost_nodes.is_under_way(node) => FENCING.to_owned(),
            Some(why) => format!("{by_hand} (fencing it failed: {why})"),
            None if self.capabilities.fence || self.lost_nodes.can_power_off(node) => {
                format!("try again after client_lease_ms, when it can be fenced; or {by_hand}")
            }
            None => by_hand,
        }
    }

    /// The operator's word: whoever is named cannot write any more. Of a node, neither can the servers that ran there.
    pub(super) fn on_fence(&mut self, key: RequestKey, whom: &Fenced) {
        if let Fenced::NodeWithoutVolumes(node) = whom
            && let Err(refusal) = self.check_holds_nothing(node)
        {
            return self.answer(key, Err(refusal));
        }
        let (sessions, node): (Vec<&Session>, _) = match whom {
            Fenced::Session(session) => (self.state.session(*session).into_iter().collect(), None),
            Fenced::Node(node) | Fenced::NodeWithoutVolumes(node) => {
                (self.state.sessions().filter(|session| session.node == *node).collect(), Some(node))
            }
        };
        let terms = node.map(|node| self.terms_on(node)).unwrap_or_default();
        let has_guests = node.is_some_and(|node| !self.disks_owned_on(node).is_empty());
        if sessions.is_empty() && terms.is_empty() && !has_guests {
            let reason = "nothing to fence: the node has no attachments, and none of its servers holds space; see csnap status";
            return self.answer(key, Err(Refusal::new(RefusalKind::NotFound, reason)));
        }
        let (ids, processes): (Vec<_>, _) =
            sessions.iter().map(|session| (session.id, session.instance)).unzip();
        if let Some(node) = node
            && let Err(refusal) = self.check_lost(node)
        {
            return self.answer(key, Err(refusal));
        }
        let cause = node.map_or(Cause::Request(key), |node| Cause::Declared(key, node.clone()));
        if self.capabilities.fence {
            return self.fence_by_storage(Fence {
                processes,
                terms,
                fate: Fate::Lost,
                causes: vec![cause],
                layers: Vec::new(),
            });
        }
        ids.into_iter().for_each(|session| self.expel_as(session, Fate::Lost));
        self.end_terms(terms);
        self.conclude(cause, Ok(OperatorReply::Done));
    }

    /// Refuses a node that has a volume attached, or whose guest owns one. A fence ends only earlier servers, so also this server's node.
    fn check_holds_nothing(&self, node: &Name) -> Result<(), Refusal> {
        let holds = |of: &&Volume| {
            let mut holders = self.state.writers_of(of.id).chain(self.state.lender_of(of.id));
            holders.any(|holder| holder.node == *node) || self.has_owner_on((of.id, None), node)
        };
        if let Some(volume) = self.state.volumes().find(holds) {
            return Err(Refusal::new(RefusalKind::Exists, format!("{node} still holds {}", volume.name)));
        }
        if *node == self.config.node {
            return Err(Refusal::new(RefusalKind::Busy, format!("{node} still runs the server")));
        }
        Ok(())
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
            causes: vec![Cause::Request(key)],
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
            causes: vec![Cause::Request(key)],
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
        // An agent repeats its report every few seconds. While the storage hangs, a task for each would use up the server's I/O.
        let is_same = |other: &&mut Fence| {
            (&other.processes, &other.terms, other.fate) == (&fence.processes, &fence.terms, fence.fate)
        };
        if let Some(running) = self.operations.fences().find(is_same) {
            return running.causes.append(&mut fence.causes);
        }
        let runs = fence
            .processes
            .iter()
            .map(|process| process.0)
            .chain(fence.terms.iter().copied().map(run_of))
            .collect();
        fence.layers = self.layers_shared_by(&fence.processes);
        let task = Task::Fence { runs, fate: fence.fate, layers: fence.layers.clone() };
        if self.config.broken.breaks(Canary::FreeBeforeFence) {
            self.expel_all(&fence.processes, fence.fate, &fence.causes);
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
        let Fence { processes, terms, fate, causes, .. } = fence;
        if result.is_ok() {
            self.expel_all(&processes, fate, &causes);
            processes.into_iter().filter(|_| fate != Fate::Lost).for_each(|process| self.over.died(process));
            self.end_terms(terms);
        }
        causes.into_iter().for_each(|cause| self.conclude(cause, result.clone()));
    }

    fn conclude(&mut self, cause: Cause, result: Result<OperatorReply, Refusal>) {
        match (cause, result) {
            (Cause::Declared(key, node), Ok(done)) => {
                for disk in self.disks_owned_on(&node) {
                    self.pipeline.part();
                    self.evict_owners(disk, &node);
                }
                self.answer(key, Ok(done));
            }
            (Cause::Request(key) | Cause::Declared(key, _), result) => self.answer(key, result),
            (Cause::EarlierServers, _) => self.lost_nodes.on_servers_tried(self.now),
            (Cause::Lost(node, _), Ok(_)) => {
                self.lost_nodes.end(&node, None, self.now);
                self.log(Actor::Fencing, "node fence", node.to_string());
            }
            (Cause::Lost(node, _), Err(refusal)) => {
                self.lost_nodes.end(&node, Some(refusal.reason), self.now)
            }
        }
    }

    /// A fence for one volume leaves the other guests of the process their sessions. If the node returns, its agent recovers their
    /// unflushed writes, as after a crash.
    fn is_spared(&self, session: &Session, causes: &[Cause]) -> bool {
        let Attached::Writer(volume) = session.attached else { return false };
        self.capabilities.fence
            && self.has_owner_on((volume, None), &session.node)
            && causes.iter().all(|cause| matches!(cause, Cause::Lost(_, wanted) if !wanted.contains(&volume)))
    }

    fn expel_all(&mut self, processes: &BTreeSet<InstanceId>, fate: Fate, causes: &[Cause]) {
        let sessions: Vec<(SessionId, bool)> = self
            .state
            .sessions()
            .filter(|session| processes.contains(&session.instance))
            .map(|session| (session.id, self.is_spared(session, causes)))
            .collect();
        for (session, is_spared) in sessions {
            if is_spared { self.record_fence(session) } else { self.expel_as(session, fate) }
        }
    }

    /// The unflushed writes of a lost writer may be gone, whereas an agent recovers those of a dead one.
    fn expel_as(&mut self, session: SessionId, fate: Fate) {
        let lost = self
            .state
            .session(session)
            .filter(|_| fate == Fate::Lost)
            .map(|lost| (lost.attached, lost.node.clone()));
        let Some((Attached::Writer(volume) | Attached::Multi(volume) | Attached::Lender(volume), node)) =
            lost
        else {
            return self.expel(session);
        };
        self.end_reservation(volume, Some(&node));
        self.record_fence(session);
        self.expel(session);
        self.evict_owners((volume, None), &node);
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
