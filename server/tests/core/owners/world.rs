//! The server, the operator, and the faults.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use csnap_proto::message::operate::{OperatorReply, OperatorRequest, Refusal, RefusalKind, Source};
use csnap_proto::message::owner::{Access, Consent, Owner, OwnerReply, OwnerRequest, Ownership};
use csnap_proto::message::policy::{PolicyRequest, Rule, ScheduleOptions, Scope};
use csnap_proto::message::volume::{Attach, FromServer, Identify, ToServer};
use csnap_proto::{
    Frame, Generation, InstanceId, Name, PoolId, RequestId, RequestToken, Secret, Sequence, SessionId, Term,
    Time, VolumeId,
};
use csnap_server::core::canary::Broken;
use csnap_server::core::{Config, ConnId, Input, Output, Task, TaskDone};
use csnap_server::state::{Loader, PolicyRecord, Record, State};
use csnap_storage::sim::Rng;
use csnap_storage::{Capabilities, Fate};

use super::guest::Guest;
use super::judge::Change;
use super::node::Node;
use super::tool::Tool;
use crate::desk::Desk;
use crate::words::{name, newcomer, target, volume_from};

/// The seeds from this one on also have guests whose processes no node can see.
pub(super) const REMOTE_FROM: u64 = 1 << 32;

/// From this seed on, most guests are kernel devices instead.
pub(super) const DEVICES_FROM: u64 = 2 << 32;

const STEPS: usize = 400;
const LEASE_SECONDS: u32 = 4;
const VOLUMES: [&str; 2] = ["a", "b"];

/// The exporters' clocks run this much faster than the server's, so that their timeout of a minute is reached.
const EXPORTER_CLOCK_RATE: u64 = 5;

/// The rules that are broken.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Flaws {
    pub(super) server: Broken,
    #[cfg(feature = "canary")]
    pub(super) exporter: Option<csnap_exporter::guests::Flaw>,
}

pub(super) struct World {
    pub(super) desk: Desk,
    pub(super) rng: Rng,
    pub(super) nodes: Vec<Node>,
    pub(super) guests: Vec<Guest>,
    pub(super) has_remote_guests: bool,
    pub(super) has_many_devices: bool,
    pub(super) tool: Option<Tool>,
    pub(super) reached: BTreeSet<&'static str>,
    pub(super) violation: Option<String>,
    pub(super) flaws: Flaws,
    seconds: u64,
    answers: BTreeMap<(ConnId, RequestId), FromServer>,
    /// The processes that the storage refuses.
    pub(super) fenced: BTreeSet<InstanceId>,
    last_number: u64,
    /// The fences in the journal. Repeated ones would push others out of the server's memory.
    pub(super) fence_records: BTreeMap<(InstanceId, VolumeId), Generation>,
    pub(super) ownerships: BTreeMap<VolumeId, Ownership>,
}

impl World {
    /// Returns the states that were reached, or the first violation.
    pub(super) fn run(seed: u64, flaws: Flaws) -> Result<BTreeSet<&'static str>, String> {
        let mut world = Self {
            desk: serve(Term(1), State::new(PoolId([7; 16])), flaws.server),
            rng: Rng::new(seed),
            nodes: ["n1", "n2", "n3"].map(|node| Node::new(name(node))).into(),
            guests: Vec::new(),
            has_remote_guests: (REMOTE_FROM..DEVICES_FROM).contains(&seed),
            has_many_devices: seed >= DEVICES_FROM,
            tool: None,
            reached: BTreeSet::new(),
            violation: None,
            flaws,
            seconds: 0,
            answers: BTreeMap::new(),
            fenced: BTreeSet::new(),
            last_number: 0,
            fence_records: BTreeMap::new(),
            ownerships: BTreeMap::new(),
        };
        world.create("a");
        (0..3).for_each(|node| world.repair(node));
        if world.has_many_devices && seed.is_multiple_of(4) {
            world.abandon_a_migration();
        }
        let movable = [0.0, 0.5, 1.0][world.rng.index(3)];
        for _ in 0..STEPS {
            world.step(movable);
            world.violation.take().map_or(Ok(()), Err)?;
        }
        world.desk.check();
        world.expect_every_volume_freed().map(|()| world.reached)
    }

    /// A destination reads, and is evicted. Its source writes on and stops, and then the destination returns. Random steps hardly get here.
    fn abandon_a_migration(&mut self) {
        let act = |world: &mut Self, node: usize, action: fn(&mut Self, usize), times: u32| {
            for _ in 0..times {
                world
                    .guests
                    .iter()
                    .position(|guest| guest.node == node)
                    .into_iter()
                    .for_each(|guest| action(world, guest));
            }
        };
        for (node, uses) in [(0, 6), (1, 2)] {
            self.start_guest(node, "a", Access::Movable);
            act(self, node, Self::use_disk, uses);
        }
        act(self, 0, Self::use_disk, 2);
        self.cut_off(1);
        self.pass_seconds(2 * LEASE_SECONDS);
        self.start_guest(2, "a", Access::Movable);
        act(self, 0, Self::use_disk, 4);
        act(self, 0, Self::stop_guest, 1);
        act(self, 2, Self::stop_guest, 1);
        self.repair(1);
        act(self, 1, Self::use_disk, 3);
    }

    fn step(&mut self, movable: f64) {
        let (node, volume) = (self.rng.index(3), VOLUMES[usize::from(self.rng.chance(0.2))]);
        let guest = (!self.guests.is_empty()).then(|| self.rng.index(self.guests.len()));
        let access = if self.rng.chance(movable) { Access::Movable } else { Access::Exclusive };
        match (self.rng.below(108), guest) {
            (100..102, Some(guest)) => self.start_twin(guest),
            (100..104, _) => self.id_of(volume).into_iter().for_each(|volume| self.disown(node, volume)),
            (104..106, _) => self.snapshot(volume),
            (0..36, Some(guest)) => self.use_disk(guest),
            (36..38, Some(guest)) => self.stop_guest(guest),
            (38..40, Some(guest)) => self.drop_connection(guest),
            (0..46, _) => self.start_guest(node, volume, access),
            (46..50 | 106.., _) => self.run_tool(node, volume, access),
            (50..52, _) => self.finish_tool(),
            (52..54, _) => self.crash_exporter(node),
            (54, _) => self.stop_exporter(node),
            (55..60, _) => self.cut_off(node),
            (60..74, _) => self.repair(node),
            (74..77, _) => self.reap(node),
            (77..79, _) => self.declare_fenced(node),
            (79..81, _) => self.create(volume),
            (81, _) => drop(self.operate(OperatorRequest::VolumeRename { from: name("a"), to: name("b") })),
            (82, _) => self.delete(volume),
            (83..86, _) => self.roll_back(volume),
            (86, _) => self.fail_over(),
            (87..93, _) => self.pass_seconds(5),
            _ => self.pass_seconds(1),
        }
    }

    /// Once all guests have exited and all nodes are back, nothing is owned.
    fn expect_every_volume_freed(&mut self) -> Result<(), String> {
        (0..self.guests.len()).rev().for_each(|guest| self.stop_guest(guest));
        (0..3).for_each(|node| self.repair(node));
        // No node can see that a remote guest has exited.
        for volume in Vec::from_iter(self.ownerships.keys().copied()) {
            (0..3).for_each(|node| self.disown(node, volume));
        }
        self.pass_seconds(1);
        match self.operate(OperatorRequest::Owner(OwnerRequest::List { of: None, after: None })) {
            Ok(OperatorReply::Owner(OwnerReply::Disks(disks))) if disks.is_empty() => Ok(()),
            other => Err(format!("no guest runs, but the server lists {other:?}")),
        }
    }

    fn create(&mut self, volume: &str) {
        if self.operate(volume_from(Source::Thin, volume, 1 << 20)).is_ok() {
            let (target, token) = (target(&format!("{volume}@first")), RequestToken(self.unique()));
            self.operate(OperatorRequest::SnapshotCreate { target, token }).expect("nobody has it");
            let rule = Rule { every_ms: 20_000, keep: 1, keep_daily: 0, keep_weekly: 0, keep_monthly: 0 };
            self.operate(OperatorRequest::Policy(PolicyRequest::ScheduleSetWith {
                scope: Scope::Volumes(vec![name(volume)]),
                options: ScheduleOptions::default(),
                rule,
            }))
            .expect("it exists");
        }
    }

    /// The judge learns of the rollback from the journal, because it may wait for a lost node.
    fn roll_back(&mut self, volume: &str) {
        let Some(id) = self.id_of(volume) else { return };
        let (consent, before) = (self.any_consent(), self.holdings(id, None));
        let epoch = self.desk.core.state().snapshot_by_name(id, &name("first")).expect("it was made").epoch;
        let keep = name(&format!("{consent:?}-{}", self.number()));
        let (target, token) = (target(&format!("{volume}@first")), RequestToken(self.unique()));
        self.operate_with(
            consent,
            OperatorRequest::VolumeRollback { target, identity: (id, epoch), keep, token },
        );
        if consent != Consent::Given {
            self.judge_untouched(id, None, &before, "a rollback without consent");
        }
    }

    fn snapshot(&mut self, volume: &str) {
        let Some(id) = self.id_of(volume) else { return };
        let (consent, before) = (self.any_consent(), self.holdings(id, None));
        let (target, token) = (target(&format!("{volume}@s{}", self.number())), RequestToken(self.unique()));
        self.operate_with(consent, OperatorRequest::SnapshotCreate { target, token });
        if consent != Consent::Given {
            self.judge_untouched(id, None, &before, "a snapshot without consent");
        }
    }

    fn delete(&mut self, volume: &str) {
        let before = self.id_of(volume).map(|id| (id, self.holdings(id, None)));
        let _ = self.operate(OperatorRequest::Policy(PolicyRequest::DeleteKeepingSnapshots(name(volume))));
        before.into_iter().for_each(|(id, before)| self.judge_untouched(id, None, &before, "a delete"));
    }

    fn any_consent(&mut self) -> Consent {
        if self.rng.chance(0.5) { Consent::Given } else { Consent::Withheld }
    }

    fn operate_with(&mut self, consent: Consent, request: OperatorRequest) {
        let identify = self.new_session(name("office"), Attach::Operator);
        let answer =
            self.operate_as(identify, [OperatorRequest::Owner(OwnerRequest::Consent(consent)), request]);
        let is_withheld = matches!(answer, Ok(OperatorReply::Owner(OwnerReply::Losses(_))));
        self.reached.extend(is_withheld.then_some("spared for lack of consent"));
    }

    fn follow_journal(&mut self) {
        let mut is_forced = false;
        for record in std::mem::take(&mut self.desk.journal) {
            match record {
                Record::Policy(PolicyRecord::Fenced(process, volume, generation)) => {
                    let earlier = self.fence_records.insert((process, volume), generation);
                    assert_eq!(earlier, None, "a fence is recorded twice");
                }
                Record::Policy(PolicyRecord::Owned(disk, ownership)) => {
                    drop(self.ownerships.insert(disk.0, ownership))
                }
                Record::SnapshotCreate { name, .. } => is_forced = name.as_str().starts_with("Given"),
                Record::VolumeRollback { volume, .. } => {
                    self.judge_change(volume, Change::Rollback { is_forced })
                }
                _ => {}
            }
        }
    }

    pub(super) fn owners_of(&self, volume: VolumeId) -> &[Owner] {
        self.ownerships.get(&volume).map_or(&[], |ownership| &ownership.owners)
    }

    pub(super) fn exporter_time(&self) -> Time {
        Time(self.seconds * EXPORTER_CLOCK_RATE * 1_000_000)
    }

    fn fail_over(&mut self) {
        let (wall, mut loader) = (self.desk.wall, Loader::new());
        self.desk.core.state().checkpoint().for_each(|piece| loader.push(&piece).expect("it is intact"));
        self.desk =
            serve(self.desk.core.term().next(), loader.finish().expect("it is whole"), self.flaws.server);
        self.desk.wall = wall;
        (0..3).for_each(|node| self.reconnect(node));
    }

    fn pass_seconds(&mut self, seconds: u32) {
        for _ in 0..seconds {
            let fenced = self.fenced.len();
            self.desk.wall.0 += 1000;
            self.seconds += 1;
            self.desk.pass(Duration::from_secs(1));
            self.settle();
            if self.fenced.len() > fenced {
                self.violation = Some("background work fenced a node".to_owned());
            }
            (0..3).for_each(|node| self.renew(node));
        }
    }

    pub(super) fn id_of(&self, volume: &str) -> Option<VolumeId> {
        self.desk.core.state().volume_by_name(&name(volume)).map(|volume| volume.id)
    }

    pub(super) fn number(&mut self) -> u64 {
        self.last_number += 1;
        self.last_number
    }

    pub(super) fn unique(&mut self) -> [u8; 16] {
        u128::from(self.number()).to_le_bytes()
    }

    pub(super) fn new_session(&mut self, node: Name, attach: Attach) -> Identify {
        let id = self.unique();
        Identify {
            session: SessionId(id),
            secret: Secret(id),
            instance: InstanceId(id),
            node,
            ..newcomer(0, attach)
        }
    }

    pub(super) fn connect(&mut self, identify: Identify) -> Result<ConnId, RefusalKind> {
        let conn = ConnId(self.number());
        self.desk.give(Input::Accepted { conn });
        match self.ask(conn, ToServer::Identify(identify)) {
            Some(FromServer::IdentifyOk(_)) => Ok(conn),
            Some(FromServer::Refused(refusal)) => Err(refusal.kind),
            other => panic!("{other:?}"),
        }
    }

    pub(super) fn operate(&mut self, request: OperatorRequest) -> Result<OperatorReply, Refusal> {
        let identify = self.new_session(name("office"), Attach::Operator);
        self.operate_as(identify, [request])
    }

    pub(super) fn ask_as_exporter(
        &mut self,
        node: usize,
        request: OwnerRequest,
    ) -> Result<OperatorReply, Refusal> {
        let instance = self.nodes[node].exporter.expect("the node is well");
        let identify =
            Identify { instance, ..self.new_session(self.nodes[node].name.clone(), Attach::Operator) };
        self.operate_as(identify, [OperatorRequest::Owner(request)])
    }

    /// Returns the answer to the last request.
    fn operate_as<const N: usize>(
        &mut self,
        identify: Identify,
        requests: [OperatorRequest; N],
    ) -> Result<OperatorReply, Refusal> {
        let conn = self.connect(identify).expect("operators are welcome");
        let mut answer = None;
        for (sequence, request) in (1..).map(Sequence).zip(requests) {
            answer = self.ask(conn, ToServer::Operate { sequence, lowest_unanswered: sequence, request });
        }
        self.ask(conn, ToServer::Release);
        match answer {
            Some(FromServer::Operated(reply)) => Ok(reply),
            Some(FromServer::Refused(refusal)) => Err(refusal),
            _ => Err(Refusal::new(RefusalKind::TimedOut, "no answer")),
        }
    }

    pub(super) fn ask(&mut self, conn: ConnId, message: ToServer) -> Option<FromServer> {
        let id = self.desk.say(conn, message);
        self.settle();
        self.answers.remove(&(conn, id))
    }

    /// Ends the server's tasks, and answers it for the exporters.
    fn settle(&mut self) {
        loop {
            let (tasks, sent) = (std::mem::take(&mut self.desk.waiting), std::mem::take(&mut self.desk.sent));
            if tasks.is_empty() && sent.is_empty() {
                return self.follow_journal();
            }
            tasks.into_iter().for_each(|task| self.end_task(task));
            for (conn, Frame { id, message, .. }) in sent {
                match message {
                    FromServer::SnapshotAdvice { advice } | FromServer::RollbackAdvice { advice } => {
                        let frame =
                            Frame { id, term: Term(0), message: ToServer::SnapshotAdviceOk { advice } };
                        self.desk.give(Input::Frame { conn, frame });
                    }
                    FromServer::Wanted => self.hand_over(conn),
                    answer => drop(self.answers.insert((conn, id), answer)),
                }
            }
        }
    }

    fn end_task(&mut self, output: Output) {
        let (had_session, mut is_lost) = (self.has_session_for_tool(), false);
        self.desk.held.tasks = false;
        let input = match output {
            Output::Start { task, what: Task::Fence { runs, fate, .. } } => {
                let servers =
                    Vec::from_iter(self.desk.core.state().older_terms().map(csnap_server::core::run_of));
                is_lost = fate == Fate::Lost;
                self.fenced
                    .extend(runs.into_iter().filter(|run| is_lost && !servers.contains(run)).map(InstanceId));
                Some(Input::TaskEnded { task, done: TaskDone::Done })
            }
            output => self.desk.carry_out(output),
        };
        self.desk.held.tasks = true;
        input.into_iter().for_each(|input| self.desk.give(input));
        if is_lost && had_session && !self.has_session_for_tool() {
            self.tool.as_mut().expect("it had a session").is_fenced = true;
        }
    }

    fn has_session_for_tool(&self) -> bool {
        let state = self.desk.core.state();
        self.tool.is_some_and(|tool| {
            state.volumes().any(|volume| {
                state.writers_of(volume.id).any(|writer| tool.uses(Some(writer.instance), volume.id))
            })
        })
    }
}

fn serve(term: Term, state: State, broken: Broken) -> Desk {
    let config = Config {
        broken,
        client_lease: Duration::from_secs(LEASE_SECONDS.into()),
        ..Config::of(name("office"))
    };
    let (mut desk, mut capabilities) = (Desk::with(config, term, state), Capabilities::ALL);
    capabilities.fence = true;
    desk.core.set_capabilities(capabilities);
    desk.held.tasks = true;
    desk
}
