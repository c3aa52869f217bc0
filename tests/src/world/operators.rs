//! People: they make snapshots and delete them, rename, list, look, move the server, change priorities, and fence what is
//! lost for good. Each errand is a process of its own, which may be killed half-way; then nobody knows what came of it.

use std::collections::BTreeSet;

use csnap_proto::message::local::ToAgent;
use csnap_proto::message::operate::{
    Fenced, OperatorReply, OperatorRequest, Refusal, RefusalKind, Source, VolumeInfo,
};
use csnap_proto::message::volume::{Base, Head};
use csnap_proto::{ChunkSize, Name, RequestToken, SessionId, Target};

use super::content::{current_content, snapshot_content};
use super::{Guest, Script, World};
use crate::model::{Life, Volume};
use crate::process::Process;
use crate::process::operator::Answer;
use crate::sim::{Ask, Event, HostId, POOL, ProcId, Spawn, node_name};

/// Operators look round so often, microseconds.
const LOOK_AGAIN: u64 = 20_000;

/// Snapshots of a volume beyond which one is deleted before another is made.
const SNAPSHOTS_MAX: usize = 6;

/// All volumes are snapshotted together with this probability.
const TOGETHER: f64 = 0.2;

/// An operator is killed half-way with this probability.
const KILLED: f64 = 0.05;

/// What an operator is for.
#[derive(Clone, Debug)]
pub enum Errand {
    /// Makes a volume.
    CreateVolume(usize),
    /// Makes snapshots of these volumes, of one instant.
    Create { volumes: Vec<usize>, token: RequestToken },
    /// Deletes one.
    Delete { volume: usize, token: RequestToken },
    /// Renames one.
    Rename { volume: usize, token: RequestToken, to: Name },
    /// Makes a clone of one.
    Clone { volume: usize, token: RequestToken },
    /// Rolls the volume back to a snapshot, with another one of what it held.
    RollBack { volume: usize, kept: RequestToken },
    /// Lists those of a volume.
    List { volume: usize },
    /// Looks who has a volume, to fence whoever is dead.
    FindDead { volume: usize },
    /// Says to the server what a guest does to the volume that it has, by this attachment.
    Keep { guest: usize, held: (ProcId, u64), asked: OperatorRequest },
    /// Anything that the model does not follow.
    Other,
}

#[derive(Debug)]
struct Running {
    proc: ProcId,
    errand: Errand,
    asked: u64,
    dies: Option<u64>,
}

/// See the module.
#[derive(Debug, Default)]
pub struct Operators {
    running: Vec<Running>,
    next_create: u64,
    next_other: u64,
    next_rollback: u64,
    names: u64,
    /// What the last list of each volume said, for the ending.
    pub(super) listed: Vec<BTreeSet<Name>>,
    clones: usize,
    /// Clones that were made, and whose content nobody looked at yet; each with what it is a clone of.
    new_clones: Vec<(VolumeInfo, usize, RequestToken)>,
}

impl Operators {
    /// Nobody is on an errand.
    #[must_use]
    pub fn are_idle(&self) -> bool {
        self.running.is_empty()
    }

    /// Somebody tells the server what is done to this volume.
    pub(super) fn is_being_changed(&self, volume: usize, guests: &[Guest]) -> bool {
        self.running
            .iter()
            .any(|run| matches!(run.errand, Errand::Keep { guest, .. } if guests[guest].volume == volume))
    }
}

impl World {
    /// Makes the volumes of the plan.
    pub fn make_volumes(&mut self) {
        let volumes = self.sim.plan.work.volumes.clone();
        for (index, (chunk, blocks)) in volumes.into_iter().enumerate() {
            let name = Name::new(format!("v{index}")).expect("a valid name");
            let size_bytes = blocks * 4096;
            let thin = self.sim.plan.work.thin.contains(&index);
            let mut model = Volume::new(0, index as u64 + 1, name.clone(), size_bytes);
            model.thin = thin;
            self.sim.model.volumes.push(model);
            self.operators.listed.push(BTreeSet::new());
            let chunk = ChunkSize::from_bytes(chunk).expect("plans have valid chunk sizes");
            let source = if thin { Source::Thin } else { Source::Empty };
            let request = OperatorRequest::VolumeCreate { name, size_bytes, chunk, source };
            self.send_operator(Errand::CreateVolume(index), request);
        }
        self.script_later(0, Script::Operators);
        let until = self.sim.now() + 20_000_000;
        let done = self.run_until(until, |world| world.operators.are_idle());
        if !done {
            self.sim.violation("the volumes are not made within 20 s of a quiet start");
        }
    }

    pub(super) fn send_operator(&mut self, errand: Errand, request: OperatorRequest) {
        let host = self.any_node();
        self.send_from(host, errand, Ask::Operate(Box::new(request)));
    }

    /// As above, on a host, and as this request.
    pub(super) fn send_from(&mut self, host: HostId, errand: Errand, ask: Ask) {
        let proc = self.sim.spawn(host, Spawn::Operator);
        self.sim.tell(20_000, proc, Event::Ask(ask));
        let asked = self.sim.instant();
        let lasts = matches!(errand, Errand::CreateVolume(_) | Errand::RollBack { .. } | Errand::Keep { .. });
        let mortal = !self.calm && !lasts && self.sim.rng.chance(KILLED);
        let dies = mortal.then(|| self.sim.now() + 20_000 + self.sim.rng.below(1_000_000));
        self.operators.running.push(Running { proc, errand, asked, dies });
    }

    fn ask_agent(&mut self, message: ToAgent) {
        let nodes = self.sim.plan.nodes;
        let host = HostId(self.sim.rng.index(nodes));
        let proc = self.sim.spawn(host, Spawn::Operator);
        self.sim.tell(20_000, proc, Event::Ask(Ask::AskAgent(Box::new(message))));
        let dies = Some(self.sim.now() + 15_000_000);
        let asked = self.sim.instant();
        self.operators.running.push(Running { proc, errand: Errand::Other, asked, dies });
    }

    pub(super) fn on_operators(&mut self) {
        self.script_later(LOOK_AGAIN, Script::Operators);
        self.take_answers();
        self.go_on_sending();
        if !self.calm && !self.operators.new_clones.is_empty() {
            self.settle_clones();
        }
        if self.calm || self.sim.plan.work.create_every == 0 || self.guests_not_begun() {
            return;
        }
        if self.sim.now() >= self.operators.next_create {
            let wait = self.about(self.sim.plan.work.create_every);
            self.operators.next_create = self.sim.now() + wait;
            self.begin_snapshot();
        }
        if self.sim.now() >= self.operators.next_rollback && self.sim.plan.work.rollback_every > 0 {
            let wait = self.about(self.sim.plan.work.rollback_every);
            self.operators.next_rollback = self.sim.now() + wait;
            self.begin_rollback();
        }
        if self.sim.now() >= self.operators.next_other && self.sim.plan.work.operate_every > 0 {
            let wait = self.about(self.sim.plan.work.operate_every);
            self.operators.next_other = self.sim.now() + wait;
            self.begin_other();
        }
    }

    fn guests_not_begun(&self) -> bool {
        self.guests.is_empty()
    }

    fn take_answers(&mut self) {
        let mut running = std::mem::take(&mut self.operators.running);
        running.retain(|run| {
            let operator = match self.procs.get_mut(&run.proc).map(|slot| &mut slot.process) {
                Some(Some(Process::Operator(operator))) => operator,
                // Not started yet, or gone with its host.
                _ => {
                    let waits = self.sim.is_alive(run.proc);
                    if !waits {
                        self.forget(run);
                    }
                    return waits;
                }
            };
            let answers = std::mem::take(&mut operator.answers);
            let heard = !operator.agent_answers.is_empty();
            if let Some((_, answer)) = answers.into_iter().next() {
                self.on_answer(run, answer);
                self.sim.kill(run.proc);
                return false;
            }
            let dies = run.dies.is_some_and(|at| at <= self.sim.now());
            if dies && !heard {
                self.forget(run);
            }
            if dies || heard {
                self.sim.kill(run.proc);
            }
            !(dies || heard)
        });
        running.append(&mut self.operators.running);
        self.operators.running = running;
        self.settle();
    }

    /// An operator is gone without an answer.
    fn forget(&mut self, run: &Running) {
        let now = self.sim.instant();
        match run.errand {
            Errand::CreateVolume(index) => {
                self.sim.violation(format!("nobody knows whether volume {index} was made"));
            }
            Errand::Create { ref volumes, token } => {
                for &volume in volumes {
                    self.sim.model.volumes[volume].set_life(now, token, Life::Unknown);
                }
            }
            Errand::Delete { volume, token } | Errand::RollBack { volume, kept: token } => {
                self.sim.model.volumes[volume].set_life(now, token, Life::Unknown);
            }
            // Both names stay possible.
            Errand::Rename { .. }
            | Errand::Clone { .. }
            | Errand::List { .. }
            | Errand::FindDead { .. }
            | Errand::Keep { .. }
            | Errand::Other => {}
        }
    }

    /// A name that was never used.
    pub(super) fn new_name(&mut self) -> Name {
        self.operators.names += 1;
        Name::new(format!("s{}", self.operators.names)).expect("a valid name")
    }

    fn begin_snapshot(&mut self) {
        let volume = self.sim.rng.index(self.sim.model.volumes.len());
        let there = |life: Life| !matches!(life, Life::Gone);
        let count = self.sim.model.volumes[volume].snapshots.values().filter(|s| there(s.life)).count();
        if count >= SNAPSHOTS_MAX {
            return self.begin_delete(volume);
        }
        if self.sim.rng.chance(TOGETHER) {
            self.create_snapshots((0..self.sim.model.volumes.len()).collect());
        } else {
            self.create_snapshot(volume);
        }
    }

    /// Asks for a snapshot; its token.
    pub fn create_snapshot(&mut self, volume: usize) -> RequestToken {
        self.create_snapshots(vec![volume])
    }

    /// Asks for snapshots of one instant; the token of all.
    fn create_snapshots(&mut self, volumes: Vec<usize>) -> RequestToken {
        let token = RequestToken(self.sim.draw());
        let now = self.sim.instant();
        let mut targets = Vec::new();
        for &volume in &volumes {
            let name = self.new_name();
            let model = &mut self.sim.model.volumes[volume];
            model.snapshot_asked(now, token, name.clone());
            targets.push(Target { volume: model.name.clone(), snapshot: Some(name) });
        }
        let request = OperatorRequest::SnapshotsCreate { targets, token };
        self.send_operator(Errand::Create { volumes, token }, request);
        self.settle();
        token
    }

    /// Any of the volume's snapshots that nobody renamed or deletes.
    pub(super) fn live_snapshot(&mut self, volume: usize) -> Option<RequestToken> {
        let snapshots = &self.sim.model.volumes[volume].snapshots;
        let live: Vec<RequestToken> = snapshots
            .iter()
            .filter(|(_, s)| s.life == Life::Live && s.renamed.is_none())
            .map(|(token, _)| *token)
            .collect();
        if live.is_empty() { None } else { Some(live[self.sim.rng.index(live.len())]) }
    }

    fn begin_delete(&mut self, volume: usize) {
        let force = self.sim.rng.chance(self.sim.plan.work.forced);
        if let Some(token) = self.live_snapshot(volume) {
            self.delete_snapshot(volume, token, force);
        }
    }

    /// Asks for the end of a snapshot.
    pub fn delete_snapshot(&mut self, volume: usize, token: RequestToken, force: bool) {
        let now = self.sim.instant();
        let model = &mut self.sim.model.volumes[volume];
        model.set_life(now, token, Life::Ending);
        let of = model.name.clone();
        let snapshot = model.snapshots.get_mut(&token).expect("callers chose one");
        snapshot.forced |= force;
        let target = Target { volume: of, snapshot: Some(snapshot.name.clone()) };
        self.send_operator(
            Errand::Delete { volume, token },
            OperatorRequest::SnapshotDelete { target, force },
        );
        self.settle();
    }

    fn begin_other(&mut self) {
        let volume = self.sim.rng.index(self.sim.model.volumes.len());
        if self.operators.clones < self.sim.plan.work.clones && self.begin_clone(volume) {
            return;
        }
        let of = self.sim.model.volumes[volume].name.clone();
        let nodes = self.sim.plan.nodes;
        let node = node_name(HostId(self.sim.rng.index(nodes)));
        match self.sim.rng.below(10) {
            0 | 1 => self.begin_delete(volume),
            2 => self.begin_rename(volume),
            3 | 4 => self.list_snapshots(volume),
            5 => self.send_operator(Errand::Other, OperatorRequest::Status),
            6 => self.send_operator(Errand::Other, OperatorRequest::VolumeShow { name: of }),
            7 | 8 => self.ask_agent(ToAgent::MoveServer { node }),
            _ => {
                let priority = [100, 50, 10, 120][self.sim.rng.index(4)];
                self.ask_agent(ToAgent::SetPriority { node, priority });
            }
        }
    }

    /// Asks for a clone of a snapshot; false if the volume has none.
    fn begin_clone(&mut self, volume: usize) -> bool {
        let token = self
            .live_snapshot(volume)
            .filter(|_| self.sim.plan.work.bases || self.sim.model.volumes[volume].thin);
        let Some(token) = token else { return false };
        self.operators.clones += 1;
        let name = Name::new(format!("c{}", self.operators.clones)).expect("a valid name");
        let model = &self.sim.model.volumes[volume];
        let snapshot = Some(model.snapshots[&token].name.clone());
        let source = Source::Clone { of: Target { volume: model.name.clone(), snapshot } };
        let request = OperatorRequest::VolumeCreate { name, size_bytes: 0, chunk: ChunkSize::THIN, source };
        self.send_operator(Errand::Clone { volume, token }, request);
        true
    }

    /// A clone that was made gets a guest, as soon as a server serves that can say what it holds.
    fn settle_clones(&mut self) {
        let Some(state) = self.live_state() else { return };
        let (mut found, mut bases) = (Vec::new(), Vec::new());
        for (info, parent, token) in &self.operators.new_clones {
            let Some(clone) = state.volume(info.id) else { return };
            let disk = &self.sim.disks[POOL];
            if let Some((volume, epoch)) = clone.parent() {
                bases.extend(
                    snapshot_content(disk, state, volume, epoch)
                        .map(|content| (Base { volume, epoch }, content)),
                );
            }
            found.push((info.clone(), *parent, *token, current_content(disk, state, clone)));
        }
        self.operators.new_clones.clear();
        self.sim.model.bases.extend(bases);
        for (info, parent, token, content) in found {
            let content = match content {
                Ok(content) => content,
                Err(what) => return self.sim.violation(format!("a clone: {what}")),
            };
            let verdict = self.sim.model.read_snapshot(parent, token, 0, &content);
            self.sim.judge(verdict);
            let (now, tag) = (self.sim.instant(), self.sim.model.volumes.len() as u64 + 1);
            let mut clone = Volume::clone_with(now, tag, info.name, &content);
            clone.id = Some(info.id);
            self.sim.model.volumes.push(clone);
            self.operators.listed.push(BTreeSet::new());
            self.sim.plan.work.volumes.push((info.chunk.bytes(), info.size_bytes / 4096));
            self.sim.tally.reached("a clone was made, and written");
            let guest = self.add_writers(self.sim.model.volumes.len() - 1);
            self.guests[guest].has_clone = true;
        }
    }

    fn begin_rename(&mut self, volume: usize) {
        let Some(token) = self.live_snapshot(volume) else { return };
        let to = self.new_name();
        let model = &mut self.sim.model.volumes[volume];
        let of = model.name.clone();
        let snapshot = model.snapshots.get_mut(&token).expect("chosen just now");
        snapshot.renamed = Some(to.clone());
        let target = Target { volume: of, snapshot: Some(snapshot.name.clone()) };
        let request = OperatorRequest::SnapshotRename { target, to: to.clone() };
        self.send_operator(Errand::Rename { volume, token, to }, request);
    }

    /// Asks for the snapshots of a volume.
    pub(super) fn list_snapshots(&mut self, volume: usize) {
        let name = self.sim.model.volumes[volume].name.clone();
        let request = OperatorRequest::SnapshotList { volume: Some(name), after: None };
        self.send_operator(Errand::List { volume }, request);
    }

    /// Someone cannot have a volume: whoever holds it is looked at, and fenced if it is dead.
    pub(super) fn wish_fence(&mut self, volume: usize) {
        let name = self.sim.model.volumes[volume].name.clone();
        self.send_operator(Errand::FindDead { volume }, OperatorRequest::VolumeShow { name });
    }

    fn on_answer(&mut self, run: &Running, answer: Answer) {
        let now = self.sim.instant();
        self.sim.tally.did("operators' requests", 1);
        match (&run.errand, answer) {
            (Errand::CreateVolume(index), Ok(OperatorReply::Volume(info))) => {
                self.sim.model.volumes[*index].id = Some(info.id);
            }
            // Not while the medium may take back what the snapshot was made of.
            (Errand::Clone { volume, token }, Ok(OperatorReply::Volume(info))) if !self.may_fail() => {
                self.operators.new_clones.push((info, *volume, *token));
            }
            (Errand::Clone { .. }, _) => {}
            (Errand::Create { volumes, token }, answer) => self.on_created(volumes, *token, answer),
            (Errand::Delete { volume, token }, answer) => self.on_deleted(*volume, *token, answer),
            (Errand::RollBack { volume, kept }, answer) => self.on_rollback(*volume, *kept, answer),
            (Errand::Rename { volume, token, to }, answer) => {
                let snapshot =
                    self.sim.model.volumes[*volume].snapshots.get_mut(token).expect("it was there");
                (snapshot.renamed, snapshot.since) = (None, now);
                match answer {
                    Ok(_) => snapshot.former.push((std::mem::replace(&mut snapshot.name, to.clone()), now)),
                    // Somebody deleted it meanwhile.
                    Err(refusal) if refusal.kind == RefusalKind::NotFound && snapshot.life != Life::Live => {}
                    Err(refusal) => self.refused("a rename", &refusal),
                }
            }
            (Errand::List { volume }, Ok(OperatorReply::Snapshots { rows, more: false })) => {
                let listed: BTreeSet<Name> =
                    rows.iter().filter_map(|row| row.target.snapshot.clone()).collect();
                let verdict = self.sim.model.volumes[*volume].check_list(run.asked, &listed);
                self.sim.judge(verdict);
                let model = &mut self.sim.model.volumes[*volume];
                for name in &listed {
                    if let Some(token) = model.snapshot_named(name)
                        && model.snapshots[&token].life == Life::Unknown
                    {
                        model.snapshot_seen(now, token);
                    }
                }
                self.operators.listed[*volume] = listed;
            }
            (Errand::FindDead { .. }, Ok(OperatorReply::Volume(info))) => {
                let dead = info.attached.iter().find(|a| !self.sim.is_alive(ProcId(a.pid)));
                if let Some(session) = dead.map(|attachment| attachment.session) {
                    if let Some(volume) = self
                        .sim
                        .model
                        .volumes
                        .iter_mut()
                        .find(|known| matches!(info.head, Head::Thin { .. }) && known.id == Some(info.id))
                    {
                        // The operator does not wait for an agent that could tell what its redo file says.
                        volume.power_lost(now);
                    }
                    self.fence(session);
                }
            }
            (Errand::Keep { guest, held, asked }, answer) => self.on_kept(*guest, *held, asked, &answer),
            (Errand::Other, _) => {}
            (errand, answer) => self.sim.violation(format!("{errand:?} was answered {answer:?}")),
        }
    }

    fn fence(&mut self, session: SessionId) {
        self.sim.tally.did("sessions fenced", 1);
        self.send_operator(Errand::Other, OperatorRequest::Fence { whom: Fenced::Session(session) });
    }

    fn on_created(&mut self, volumes: &[usize], token: RequestToken, answer: Answer) {
        let now = self.sim.instant();
        match answer {
            Ok(_) => {
                self.sim.tally.did("snapshots made", volumes.len() as u64);
                if volumes.len() > 1 {
                    self.sim.tally.reached("snapshots of several volumes were made together");
                }
                for &volume in volumes {
                    self.sim.model.volumes[volume].snapshot_made(now, token);
                }
            }
            Err(refusal) => {
                match refusal.kind {
                    RefusalKind::TimedOut => {
                        self.sim.tally.reached("a create failed because the writer did not drain");
                    }
                    RefusalKind::Media | RefusalKind::NoSpace if self.may_fail() => {}
                    // It would fence the node of a guest, and these operators give no consent.
                    RefusalKind::Busy if self.sim.plan.has_owners && self.sim.plan.are_writes_durable() => {}
                    _ => self.refused("a create", &refusal),
                }
                for &volume in volumes {
                    self.sim.model.volumes[volume].set_life(now, token, Life::Gone);
                }
            }
        }
    }

    fn on_deleted(&mut self, volume: usize, token: RequestToken, answer: Answer) {
        let now = self.sim.instant();
        let life = match answer {
            // It has clones, and stays for them under another name.
            Ok(OperatorReply::Snapshot(_)) => Life::Unknown,
            Ok(_) => {
                self.sim.tally.did("snapshots deleted", 1);
                Life::Gone
            }
            Err(refusal) if refusal.kind == RefusalKind::Busy => Life::Live,
            // A rename that nobody heard the end of gave it another name.
            Err(refusal) if refusal.kind == RefusalKind::NotFound => {
                let snapshot = &self.sim.model.volumes[volume].snapshots[&token];
                // One that was deleted before goes by itself when nothing needs it.
                if snapshot.renamed.is_none() && !snapshot.name.as_str().contains(".deleted-") {
                    self.refused("a delete", &refusal);
                }
                Life::Unknown
            }
            Err(refusal) => {
                self.refused("a delete", &refusal);
                Life::Unknown
            }
        };
        self.sim.model.volumes[volume].set_life(now, token, life);
    }

    pub(super) fn may_fail(&self) -> bool {
        self.sim.disks[POOL].faults_struck() > 0 || self.sim.was_full
    }

    pub(super) fn refused(&mut self, what: &str, refusal: &Refusal) {
        self.sim.violation(format!("{what} was refused: {refusal}"));
    }
}
