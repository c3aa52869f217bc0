//! Ends the sessions of processes that cannot end them themselves: dead ones, and those of lost nodes.
//!
//! A session whose lease has expired keeps its volume until somebody asks for that. Then its process is fenced by the storage, or its node
//! is powered off, if either is possible. The lease only decides when to try. What ends a session is the confirmation. Earlier servers
//! are fenced unasked, where the storage can do so.
//!
//! Invariant: on storage that can fence, no session with I/O and no older term ends, other than by a release, before its process is
//! fenced and this server has learnt of that. Even a dead process has writes on their way there.

use std::collections::BTreeSet;

use csnap_proto::message::operate::{FENCING, Fenced, OperatorReply, Refusal, RefusalKind};
use csnap_proto::{InstanceId, Layer, Name, Term, Time, VolumeId};
use csnap_storage::{Fate, Run};

use super::Access;
use super::expulsion::Step;
use super::notes::{Adoption, layers_noted_by};
use crate::core::turn::{Purpose, RequestKey, Turn};
use crate::core::{Canary, Outcome, Task, TaskDone, TaskId};
use crate::state::{Attached, Session, Volume};

/// What a server registers as with the storage.
#[must_use]
pub fn run_of(term: Term) -> Run {
    (u128::from(u64::from_be_bytes(*b"termterm")) << 64 | u128::from(term.0)).to_be_bytes()
}

/// The processes and servers that one fence covers, and the reasons for it.
#[derive(Debug)]
pub(crate) struct Fence {
    processes: BTreeSet<InstanceId>,
    terms: Vec<Term>,
    fate: Fate,
    causes: Vec<Cause>,
    /// The files on which the storage has enforced it.
    layers: Vec<Layer>,
    /// The layers whose notes it has read.
    noted: Vec<Layer>,
    pub(super) adoption: Adoption,
}

impl Fence {
    fn new(processes: BTreeSet<InstanceId>, terms: Vec<Term>, fate: Fate, cause: Cause) -> Self {
        Self {
            processes,
            terms,
            fate,
            causes: vec![cause],
            layers: Vec::new(),
            noted: Vec::new(),
            adoption: Adoption::default(),
        }
    }

    pub(super) fn processes(&self) -> &BTreeSet<InstanceId> {
        &self.processes
    }

    pub(super) fn has_cause(&self) -> bool {
        !self.causes.is_empty()
    }
}

#[derive(Debug)]
pub(super) enum Cause {
    Request(RequestKey),
    /// An operator has declared this node fenced.
    Declared(RequestKey, Name),
    /// These volumes of this node are wanted.
    Lost(Name, BTreeSet<VolumeId>),
    /// Earlier servers keep space from being reclaimed.
    EarlierServers,
}

impl Access {
    /// Tells the core which nodes it can have [powered off](Task::PowerOff).
    pub(crate) fn set_fence_agents(&mut self, nodes: BTreeSet<Name>) {
        self.lost_nodes.set_fence_agents(nodes);
    }

    /// Called before each step.
    pub(crate) fn watch_for_stall(&mut self, turn: &Turn, now: Time) {
        if turn.is_committed() {
            self.leases.on_progress(turn.now());
        }
        if !turn.breaks(Canary::ExpireDuringStall) {
            self.leases.restart_if_stalled(now);
        }
    }

    fn has_expired(&self, turn: &Turn, session: &Session) -> bool {
        self.connection_of(session.id).is_none() && self.leases.has_expired(session.id, turn.now())
    }

    /// Begins to fence the lost holders of a volume that a client on the node `asker`, or this server, wants.
    pub(crate) fn fence_lost_holders(&mut self, turn: &mut Turn, volume: VolumeId, asker: Option<&Name>) {
        if !turn.capabilities().fence && !self.lost_nodes.has_fence_agents() {
            return;
        }
        let lost = self.lost_holders(turn, volume);
        for cause in self.fences.values_mut().flat_map(|running| &mut running.causes) {
            if let Cause::Lost(node, wanted) = cause
                && lost.contains(node)
            {
                wanted.insert(volume);
            }
        }
        for node in lost {
            if self.lost_nodes.may_begin(&node, turn.now()) {
                self.fence_lost(turn, node, volume, asker);
            }
        }
    }

    /// At each tick. An earlier server holds back all reclaiming until it is known to be unable to write. If its agent has not reported
    /// its end within a lease, the storage is told to refuse it. A server serves no guest's data, so that stops no guest.
    pub(crate) fn fence_earlier_servers(&mut self, turn: &mut Turn) {
        if !turn.capabilities().fence
            || turn.is_draining()
            || turn.now() < turn.began().after(turn.config().client_lease)
        {
            return;
        }
        let terms = Vec::from_iter(turn.state().older_terms());
        if !terms.is_empty() && self.lost_nodes.may_fence_servers(turn.now()) {
            self.fence_by_storage(
                turn,
                Fence::new(BTreeSet::new(), terms, Fate::Lost, Cause::EarlierServers),
            );
        }
    }

    /// The nodes that keep a volume with a session whose lease has expired.
    pub(super) fn lost_holders(&self, turn: &Turn, volume: VolumeId) -> BTreeSet<Name> {
        let holders = turn.state().writers_of(volume).chain(turn.state().lender_of(volume));
        holders
            .filter(|session| self.has_expired(turn, session))
            .map(|session| session.node.clone())
            .collect()
    }

    /// A node is powered off only if none of its processes is heard, and never on its own request.
    pub(super) fn may_power_off(&self, turn: &Turn, node: &Name, asker: Option<&Name>) -> bool {
        self.lost_nodes.can_power_off(node)
            && *node != turn.config().node
            && asker != Some(node)
            && turn.state().sessions().all(|session| session.node != *node || self.has_expired(turn, session))
    }

    /// A process on the node `asker` wants to write a volume.
    pub(super) fn take_from_lost_nodes(&mut self, turn: &mut Turn, volume: VolumeId, asker: &Name) {
        if !self.awaits_agent(turn, volume, asker) {
            self.fence_lost_holders(turn, volume, Some(asker));
        }
    }

    /// A new exporter on a lost writer's own node means that the agent is back. It gets a lease's time to report the writer dead, which
    /// keeps the unflushed writes that a fence would drop under a running guest.
    fn awaits_agent(&mut self, turn: &Turn, volume: VolumeId, asker: &Name) -> bool {
        let lost = turn
            .state()
            .writers_of(volume)
            .find(|writer| writer.node == *asker && self.has_expired(turn, writer));
        lost.is_some_and(|lost| {
            turn.now()
                < self
                    .lost_nodes
                    .back_since(asker, lost.instance, turn.now())
                    .after(turn.config().client_lease)
        })
    }

    pub(super) fn is_being_fenced(&self, holder: &Session) -> bool {
        self.lost_nodes.is_under_way(&holder.node) && self.connection_of(holder.id).is_none()
    }

    fn fence_lost(&mut self, turn: &mut Turn, node: Name, wanted: VolumeId, asker: Option<&Name>) {
        let on_node = || turn.state().sessions().filter(|session| session.node == node);
        let present: BTreeSet<InstanceId> = on_node()
            .filter(|session| !self.has_expired(turn, session))
            .map(|session| session.instance)
            .collect();
        let processes: BTreeSet<InstanceId> =
            on_node().map(|session| session.instance).filter(|process| !present.contains(process)).collect();
        if processes.is_empty() || !(turn.capabilities().fence || self.may_power_off(turn, &node, asker)) {
            return;
        }
        assert!(
            turn.capabilities().fence || node != turn.config().node,
            "a server never powers off its own node"
        );
        self.lost_nodes.begin(node.clone());
        let fence = Fence::new(
            processes,
            terms_on(turn, &node),
            Fate::Lost,
            Cause::Lost(node.clone(), [wanted].into()),
        );
        if turn.capabilities().fence {
            self.fence_by_storage(turn, fence)
        } else {
            self.start_fence(turn, fence, Task::PowerOff { node })
        }
    }

    /// What the operator can do about a lost holder on this node, or why there is nothing to do.
    pub(crate) fn cure_for_lost(&self, turn: &Turn, node: &Name) -> String {
        let by_hand = format!(
            "start that node's agent, or power the node off and run csnap node fence {node} --fenced"
        );
        match self.lost_nodes.last_failure(node) {
            _ if self.lost_nodes.is_under_way(node) => FENCING.to_owned(),
            Some(why) => format!("{by_hand} (fencing it failed: {why})"),
            None if turn.capabilities().fence || self.lost_nodes.can_power_off(node) => {
                format!("try again after client_lease_ms, when it can be fenced; or {by_hand}")
            }
            None => by_hand,
        }
    }

    /// An operator declares that a session or node can no longer write. For a node, that includes the servers that ran on it.
    pub(crate) fn on_fence(&mut self, turn: &mut Turn, key: RequestKey, whom: &Fenced) {
        if let Fenced::NodeWithoutVolumes(node) = whom
            && let Err(refusal) = self.check_holds_nothing(turn, node)
        {
            return turn.answer(key, Err(refusal));
        }
        let (sessions, node): (Vec<&Session>, _) = match whom {
            Fenced::Session(session) => (turn.state().session(*session).into_iter().collect(), None),
            Fenced::Node(node) | Fenced::NodeWithoutVolumes(node) => {
                (turn.state().sessions().filter(|session| session.node == *node).collect(), Some(node))
            }
        };
        let terms = node.map(|node| terms_on(turn, node)).unwrap_or_default();
        let has_guests = node.is_some_and(|node| !self.disks_owned_on(turn, node).is_empty());
        if sessions.is_empty() && terms.is_empty() && !has_guests {
            let reason = "nothing to fence: the node has no attachments, and none of its servers holds space; see csnap status";
            return turn.answer(key, Err(Refusal::new(RefusalKind::NotFound, reason)));
        }
        let (ids, processes): (Vec<_>, _) =
            sessions.iter().map(|session| (session.id, session.instance)).unzip();
        if let Some(node) = node
            && let Err(refusal) = self.check_lost(turn, node)
        {
            return turn.answer(key, Err(refusal));
        }
        let cause = node.map_or(Cause::Request(key), |node| Cause::Declared(key, node.clone()));
        if turn.capabilities().fence {
            return self.fence_by_storage(turn, Fence::new(processes, terms, Fate::Lost, cause));
        }
        self.expulsion.extend(ids.into_iter().map(|session| Step::Expel(session, Fate::Lost)));
        self.expulsion.extend([Step::EndTerms(terms), Step::Conclude(cause, Ok(OperatorReply::Done))]);
    }

    /// Refuses a node that has a volume attached, or whose guest owns one. A fence ends only earlier servers, so also this server's node.
    fn check_holds_nothing(&self, turn: &Turn, node: &Name) -> Outcome<()> {
        let holds = |of: &&Volume| {
            let mut holders = turn.state().writers_of(of.id).chain(turn.state().lender_of(of.id));
            holders.any(|holder| holder.node == *node) || self.has_owner_on(turn, (of.id, None), node)
        };
        if let Some(volume) = turn.state().volumes().find(holds) {
            return Err(Refusal::new(RefusalKind::Exists, format!("{node} still holds {}", volume.name)));
        }
        if *node == turn.config().node {
            return Err(Refusal::new(RefusalKind::Busy, format!("{node} still runs the server")));
        }
        Ok(())
    }

    /// Refuses a node that is still connected, because the operator must mean another one. Right after a takeover, no node has
    /// reconnected yet.
    fn check_lost(&self, turn: &Turn, node: &Name) -> Outcome<()> {
        let is_connected = |s: &&Session| s.node == *node && self.connection_of(s.id).is_some();
        if let Some(session) = turn.state().sessions().find(is_connected) {
            let reason = format!(
                "cannot fence node {node}: it is still connected (pid {}); check the name in csnap status, or power the node off",
                session.pid
            );
            return Err(Refusal::new(RefusalKind::Busy, reason));
        }
        if turn.now() < turn.began().after(turn.config().client_lease) {
            let reason = format!(
                "the server has just started, and node {node} may still reconnect; try again after the client lease (client_lease_ms, 15 s by default)"
            );
            return Err(Refusal::new(RefusalKind::Busy, reason));
        }
        Ok(())
    }

    /// An agent confirms that a process is dead, and that it obtained the file locks of the volumes `looked_at`.
    pub(crate) fn on_process_dead(
        &mut self,
        turn: &mut Turn,
        key: RequestKey,
        process: InstanceId,
        looked_at: Vec<VolumeId>,
    ) {
        if let Err(refusal) = check_looked_at(turn, process, looked_at) {
            return turn.answer(key, Err(refusal));
        }
        // Its last Identify may still come, but it has written nothing without an answer.
        let writes = turn
            .state()
            .sessions()
            .any(|session| session.instance == process && session.attached.writes().is_some());
        let fate = if writes { Fate::Dead } else { Fate::Finished };
        self.end_dead(turn, Fence::new([process].into(), Vec::new(), fate, Cause::Request(key)));
    }

    pub(crate) fn on_server_dead(&mut self, turn: &mut Turn, key: RequestKey, term: Term) {
        if term >= turn.term() {
            return turn.answer(
                key,
                Err(Refusal::new(RefusalKind::Invalid, format!("term {term} is not an older one"))),
            );
        }
        self.end_dead(turn, Fence::new(BTreeSet::new(), vec![term], Fate::Dead, Cause::Request(key)));
    }

    fn end_dead(&mut self, turn: &mut Turn, fence: Fence) {
        if turn.capabilities().fence {
            self.fence_by_storage(turn, fence)
        } else {
            self.conclude_fence(turn, fence, TaskDone::Done)
        }
    }

    fn fence_by_storage(&mut self, turn: &mut Turn, mut fence: Fence) {
        // An agent repeats its report every few seconds. While the storage hangs, a task for each would use up the server's I/O.
        let is_same = |other: &&mut Fence| {
            (&other.processes, &other.terms, other.fate) == (&fence.processes, &fence.terms, fence.fate)
        };
        if let Some(running) = self.fences.values_mut().find(is_same) {
            return running.causes.append(&mut fence.causes);
        }
        let runs = fence
            .processes
            .iter()
            .map(|process| process.0)
            .chain(fence.terms.iter().copied().map(run_of))
            .collect();
        assert!(turn.capabilities().fence, "only storage that can fence is asked to");
        assert!(fence.terms.iter().all(|term| *term < turn.term()), "a server fences only earlier servers");
        fence.layers = layers_shared_by(turn, &fence.processes);
        fence.noted = layers_noted_by(turn, &fence.processes);
        let task =
            Task::Fence { runs, fate: fence.fate, layers: fence.layers.clone(), noted: fence.noted.clone() };
        if turn.breaks(Canary::FreeBeforeFence) {
            self.expel_all(turn, &fence.processes, fence.fate, &fence.causes);
        }
        self.start_fence(turn, fence, task);
    }

    fn start_fence(&mut self, turn: &mut Turn, fence: Fence, what: Task) {
        let task = turn.start_task(Purpose::Fence, what);
        self.fences.insert(task, fence);
    }

    pub(crate) fn on_fenced(&mut self, turn: &mut Turn, task: TaskId, done: TaskDone) {
        let mut fence = self.fences.remove(&task).expect("only a fence that was started can end");
        let Some(drops) = fence.adoption.record_slice(turn, &fence.processes, &done) else {
            return self.conclude_fence(turn, fence, done);
        };
        let task = turn.start_task_after_commit(Purpose::Fence, Task::DropNotes(drops));
        self.fences.insert(task, fence);
    }

    fn conclude_fence(&mut self, turn: &mut Turn, fence: Fence, done: TaskDone) {
        let result =
            if let TaskDone::Failed(refusal) = done { Err(refusal) } else { Ok(OperatorReply::Done) };
        // A process may have returned during its fence, and attached another volume.
        let is_enforced =
            layers_shared_by(turn, &fence.processes).iter().all(|layer| fence.layers.contains(layer))
                && layers_noted_by(turn, &fence.processes).iter().all(|layer| fence.noted.contains(layer));
        if result.is_ok() && turn.capabilities().fence && !is_enforced {
            return self.fence_by_storage(turn, fence);
        }
        let Fence { processes, terms, fate, causes, .. } = fence;
        if result.is_ok() {
            self.expel_all(turn, &processes, fate, &causes);
            self.expulsion
                .extend(processes.into_iter().filter(|_| fate != Fate::Lost).map(Step::RememberDead));
            self.expulsion.push_back(Step::EndTerms(terms));
        }
        self.expulsion.extend(causes.into_iter().map(|cause| Step::Conclude(cause, result.clone())));
    }

    pub(crate) fn on_batch_settled(&mut self, turn: &Turn) {
        self.leases.on_progress(turn.now());
    }
}

fn terms_on(turn: &Turn, node: &Name) -> Vec<Term> {
    turn.state().older_servers().filter(|(_, at)| *at == node).map(|(term, _)| term).collect()
}

/// The files that these processes write together with others. Those others stay attached, and so learn of no fence.
fn layers_shared_by(turn: &Turn, processes: &BTreeSet<InstanceId>) -> Vec<Layer> {
    let layer = |session: &Session| match session.attached {
        Attached::Multi(volume) => turn.state().volume(volume).map(Volume::current_layer),
        _ => None,
    };
    turn.state()
        .sessions()
        .filter(|session| processes.contains(&session.instance))
        .filter_map(layer)
        .collect()
}

/// A file whose lock the agent has not obtained may still get I/O from the dead process.
fn check_looked_at(turn: &Turn, instance: InstanceId, looked_at: Vec<VolumeId>) -> Outcome<()> {
    let looked_at: BTreeSet<VolumeId> = looked_at.into_iter().collect();
    let mut written =
        turn.state().sessions().filter(|s| s.instance == instance).filter_map(|s| s.attached.writes());
    let unseen = written.find(|volume| !looked_at.contains(volume) && !goes_with_importer(turn, *volume));
    if let Some(volume) = unseen {
        let shown = turn.state().volume(volume).map_or_else(|| volume.to_string(), |v| v.name.to_string());
        let reason = format!(
            "the dead process also had {shown} open for writing, and that volume's data file was not \
             checked; try again"
        );
        return Err(Refusal::new(RefusalKind::Busy, reason));
    }
    Ok(())
}

/// A volume that is being imported is hidden, and is deleted with its importer's sessions. So no other writer will ever open
/// it.
fn goes_with_importer(turn: &Turn, volume: VolumeId) -> bool {
    let importing = turn.state().volume(volume).is_some_and(|v| v.importer.is_some());
    importing && turn.state().youngest_live_snapshot(volume).is_none()
}
