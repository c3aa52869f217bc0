//! Creates snapshots while their guests are frozen.
//!
//! Each node that has a freeze hook keeps a request open, and is answered when it is to freeze or to thaw. Nothing here is durable: a new
//! server knows no job, so all nodes thaw, and a request that is sent again freezes anew. A node also thaws by itself after
//! [`FROZEN_SECONDS_MAX`], or when its agent dies.
//!
//! Invariant: a node has one job at a time. Two volumes may belong to one guest, which the first thaw would release.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use csnap_proto::message::operate::{OperatorReply, Refusal, RefusalKind};
use csnap_proto::message::policy::{FREEZE_SECONDS_MAX, FROZEN_SECONDS_MAX, FreezeId, PolicyReply};
use csnap_proto::{Name, RequestToken, SessionId, Target, Time, VolumeId};

use super::Policy;
use super::schedules::SCHEDULER;
use crate::core::operations::{Operations, Then};
use crate::core::turn::{RequestKey, Turn};
use crate::core::{Access, Canary, Lower, Outcome};

/// After a takeover, a node that has a hook connects within this.
const CONNECTS_WITHIN: Duration = Duration::from_secs(3);

/// The hook's own timeout comes first, and gives the better reason.
const FREEZES_WITHIN: Duration = Duration::from_secs(FREEZE_SECONDS_MAX + 3);

/// A command waits this long for its turn, so that it has an answer before its own timeout. A schedule waits without a limit.
const BEGINS_WITHIN: Duration = Duration::from_secs(25);

/// An open request is answered after this, even if nothing has changed.
const ANSWER_EVERY: Duration = Duration::from_secs(20);

#[derive(Debug, Default)]
pub(super) struct Freezes {
    /// In the order of their requests.
    jobs: Vec<Job>,
    last_number: u64,
    hooks: BTreeMap<Name, Hook>,
}

#[derive(Debug)]
struct Job {
    key: RequestKey,
    id: FreezeId,
    targets: Vec<Target>,
    token: RequestToken,
    volumes: Vec<VolumeId>,
    /// The volumes that each node wrote when the job began. Empty before that.
    nodes: BTreeMap<Name, Vec<Name>>,
    asked: Time,
    began: Option<Time>,
    is_creating: bool,
}

/// A node that has a hook.
#[derive(Debug)]
struct Hook {
    session: SessionId,
    /// The job that the node holds, with the hook's result.
    held: Option<(FreezeId, Result<(), String>)>,
    /// The open request, and when to answer it at the latest.
    waiting: Option<(RequestKey, Time)>,
}

impl Freezes {
    pub(super) fn check_invariants(&self) {
        let mut frozen = BTreeSet::new();
        for job in &self.jobs {
            assert!(job.began.is_some() || job.nodes.is_empty(), "a job has no nodes before it begins");
            assert!(job.nodes.keys().all(|node| frozen.insert(node)), "a node has one job at a time");
        }
    }
}

impl Policy {
    pub(crate) fn create_frozen(
        &mut self,
        lower: &mut Lower,
        operations: &mut Operations,
        key: RequestKey,
        targets: Vec<Target>,
        token: RequestToken,
    ) {
        let volumes = match operations.names_to_create(&lower.turn, &targets, token, Then::Nothing) {
            Ok(names) if !names.is_empty() => names.into_iter().map(|(volume, _)| volume).collect(),
            Ok(_) if key.session != SCHEDULER && !targets.is_empty() => {
                let reason =
                    "the snapshots were created, but may be only crash-consistent: the server failed over";
                return lower.turn.answer(key, Err(Refusal::new(RefusalKind::TimedOut, reason)));
            }
            // The request is refused or already done, so no guest needs to pause.
            _ => return operations.create_snapshots(lower, key, &targets, token, Then::Nothing),
        };
        self.freezes.last_number += 1;
        let id = (lower.turn.term(), self.freezes.last_number);
        self.freezes.jobs.push(Job {
            key,
            id,
            targets,
            token,
            volumes,
            nodes: BTreeMap::new(),
            asked: lower.turn.now(),
            began: None,
            is_creating: false,
        });
    }

    pub(crate) fn on_await_freeze(
        &mut self,
        lower: &mut Lower,
        key: RequestKey,
        held: Option<(FreezeId, Result<(), String>)>,
    ) {
        let Lower { turn, access, .. } = lower;
        let peer = access.connection_of(key.session).and_then(|conn| access.peer(conn));
        let Some(node) = peer.map(|peer| peer.node.clone()) else { return };
        let hook = Hook { session: key.session, held, waiting: Some((key, turn.now().after(ANSWER_EVERY))) };
        if let Some((older, _)) = self.freezes.hooks.insert(node, hook).and_then(|old| old.waiting) {
            turn.answer(
                older,
                Err(Refusal::new(RefusalKind::Busy, "another process runs this node's freeze hook")),
            );
        }
    }

    /// At each tick, and when a node reports.
    pub(crate) fn advance_freeze_jobs(&mut self, lower: &mut Lower, operations: &mut Operations) {
        self.begin_freezes(&lower.turn, &lower.access);
        let outcome = |(index, job): (usize, &Job)| {
            Some((index, self.outcome_of(&lower.turn, &lower.access, job).filter(|_| !job.is_creating)?))
        };
        if let Some((index, outcome)) = self.freezes.jobs.iter().enumerate().find_map(outcome) {
            lower.turn.split_batch();
            self.create_after_freeze(lower, operations, index, outcome);
        }
    }

    /// Answers each hook that is to freeze or thaw, or has waited for long.
    pub(crate) fn instruct_hooks(&mut self, turn: &mut Turn) {
        let Freezes { jobs, hooks, .. } = &mut self.freezes;
        let mut answers = Vec::new();
        for (node, Hook { held, waiting, .. }) in hooks {
            let wanted = jobs.iter().find_map(|job| Some((job.id, job.nodes.get(node)?)));
            let is_changed = wanted.map(|(id, _)| id) != held.as_ref().map(|(id, _)| *id);
            if let Some((key, _)) = waiting.take_if(|(_, until)| is_changed || turn.now() >= *until) {
                answers.push((key, wanted.map(|(id, volumes)| (id, volumes.clone()))));
            }
        }
        for (key, job) in answers {
            turn.answer(key, Ok(OperatorReply::Policy(PolicyReply::Freeze(job))));
        }
    }

    /// Begins each job whose nodes no other job has or waits for.
    fn begin_freezes(&mut self, turn: &Turn, access: &Access) {
        let mut taken: Vec<Name> =
            self.freezes.jobs.iter().flat_map(|job| job.nodes.keys().cloned()).collect();
        for index in 0..self.freezes.jobs.len() {
            let job = &self.freezes.jobs[index];
            if job.began.is_some() || job.volumes.iter().any(|volume| access.is_between_nodes(turn, *volume))
            {
                continue;
            }
            let nodes = writing_nodes(turn, &self.freezes.jobs[index].volumes);
            let free: Vec<Name> = nodes.keys().filter(|node| !taken.contains(node)).cloned().collect();
            if free.len() == nodes.len() {
                let job = &mut self.freezes.jobs[index];
                (job.nodes, job.began) = (nodes, Some(turn.now()));
            }
            taken.extend(free);
        }
    }

    /// Whether all guests of a job are frozen now. `None` while that is undecided.
    fn outcome_of(&self, turn: &Turn, access: &Access, job: &Job) -> Option<Result<(), String>> {
        if job.began.is_none() && job.key.session != SCHEDULER && turn.now() >= job.asked.after(BEGINS_WITHIN)
        {
            return Some(Err("other freezes are keeping the node busy; try again".to_owned()));
        }
        let (began, mut is_frozen) = (job.began?, true);
        for node in job.nodes.keys() {
            let hook =
                self.freezes.hooks.get(node).filter(|hook| access.connection_of(hook.session).is_some());
            let why = match hook.and_then(|hook| hook.held.as_ref()).filter(|(id, _)| *id == job.id) {
                Some((_, Ok(()))) => continue,
                Some((_, Err(why))) => format!("the freeze hook of node {node} failed: {why}"),
                None if hook.is_none() && turn.now() >= began.after(CONNECTS_WITHIN) => {
                    format!(
                        "node {node} has no file freeze-hook beside its agent.toml, or its agent is down, or is still busy with a freeze from before a failover"
                    )
                }
                None if turn.now() >= began.after(FREEZES_WITHIN) => {
                    format!("the freeze hook of node {node} did not answer in time")
                }
                None => {
                    is_frozen = false;
                    continue;
                }
            };
            return Some(Err(why));
        }
        is_frozen.then_some(Ok(()))
    }

    fn create_after_freeze(
        &mut self,
        lower: &mut Lower,
        operations: &mut Operations,
        index: usize,
        outcome: Result<(), String>,
    ) {
        let job = &mut self.freezes.jobs[index];
        job.is_creating = true;
        let (key, targets, token, volumes) = (job.key, job.targets.clone(), job.token, job.volumes.clone());
        if !targets
            .iter()
            .map(|target| lower.turn.volume_id(&target.volume).ok())
            .eq(volumes.into_iter().map(Some))
        {
            return lower.turn.answer(
                key,
                Err(Refusal::new(
                    RefusalKind::Busy,
                    "a volume was renamed or deleted during the freeze; try again",
                )),
            );
        }
        if let Err(why) = outcome {
            self.freezes.jobs.remove(index);
            if key.session != SCHEDULER {
                return lower.turn.answer(
                    key,
                    Err(Refusal::new(RefusalKind::Busy, format!("no snapshot was created: {why}"))),
                );
            }
            // A crash-consistent snapshot is better than none.
            self.scheduler.on_freeze_ended(key.sequence.0, Some(why));
        }
        operations.create_snapshots(lower, key, &targets, token, Then::Nothing);
    }

    /// Ends the job of a request that is being answered, if it has one. A success stands only if no guest can have been thawed yet.
    pub(super) fn end_freeze(
        &mut self,
        lower: &mut Lower,
        operations: &mut Operations,
        key: RequestKey,
        result: Outcome,
    ) -> Outcome {
        let Lower { turn, access, .. } = lower;
        let Some(index) = self.freezes.jobs.iter().position(|job| job.key == key) else { return result };
        let job = self.freezes.jobs.remove(index);
        let is_frozen = self.outcome_of(turn, access, &job) == Some(Ok(()))
            && job
                .began
                .is_some_and(|began| turn.now() < began.after(Duration::from_secs(FROZEN_SECONDS_MAX)))
            && writing_nodes(turn, &job.volumes).iter().all(|(node, volumes)| {
                job.nodes.get(node).is_some_and(|frozen| volumes.iter().all(|volume| frozen.contains(volume)))
            });
        let is_trusted = is_frozen || turn.breaks(Canary::TrustOldFreeze);
        let failure = (!is_trusted).then(|| "a guest was thawed or started before the snapshot".to_owned());
        match failure {
            _ if result.is_err() => result,
            _ if key.session == SCHEDULER => {
                self.scheduler.on_freeze_ended(key.sequence.0, failure);
                result
            }
            None => result,
            Some(why) => {
                operations.log_request(turn, key, usize::MAX);
                Err(Refusal::new(
                    RefusalKind::TimedOut,
                    format!("the snapshots were created, but are only crash-consistent: {why}"),
                ))
            }
        }
    }
}

fn writing_nodes(turn: &Turn, volumes: &[VolumeId]) -> BTreeMap<Name, Vec<Name>> {
    let mut nodes = BTreeMap::<Name, Vec<Name>>::new();
    for volume in volumes.iter().filter_map(|volume| turn.state().volume(*volume)) {
        for writer in turn.state().writers_of(volume.id) {
            nodes.entry(writer.node.clone()).or_default().push(volume.name.clone());
        }
    }
    nodes
}
