//! `csnap send | csnap receive`, in the commands' steps: a snapshot becomes a new volume, which then follows its source by what
//! changed. A receive of changes that breaks off is given the same stream again. In the end every snapshot that was received must be on
//! the medium, and is judged as a read of its source; so is one of a copy that is deleted on the way, before it goes.
//!
//! Left to tests of the commands: the stream's bytes, copies that change their size, and copies that somebody else writes.

use std::collections::VecDeque;

use csnap_client::Diff;
use csnap_client::core::Op;
use csnap_proto::message::operate::{OperatorReply, OperatorRequest, SnapshotInfo, Source};
use csnap_proto::message::staging::StagingRequest;
use csnap_proto::{ChunkSize, Name, RequestToken, Target};
use csnap_server::state::State;
use csnap_storage::sim::SimDisk;

use super::World;
use super::content::snapshot_content;
use crate::process::Process;
use crate::process::exporter::{Attach, Stage};
use crate::sim::{Ask, Event, HostId, POOL, ProcId, Spawn};

/// Copies that a world begins at most.
const COPIES_MAX: usize = 4;

/// So often one stream is given.
const ATTEMPTS_MAX: u32 = 4;

/// Between two runs of the commands, microseconds.
const PAUSE: u64 = 1_000_000;

/// The commands are killed before a step with this probability, beside what the storm does to them.
const KILLED: f64 = 0.01;

/// A copy that follows its source no more is deleted with this probability.
const DELETED: f64 = 0.5;

/// See the module.
#[derive(Debug, Default)]
pub(super) struct Sender {
    copies: Vec<Name>,
    received: Vec<Received>,
    /// The last of those is what its copy holds.
    follows: bool,
    run: Option<Run>,
    broken_off: Option<Stream>,
    next: u64,
}

/// A snapshot of a copy, and which one of the model it is.
#[derive(Clone, Debug)]
struct Received {
    volume: usize,
    token: RequestToken,
    snapshot: SnapshotInfo,
}

#[derive(Debug)]
struct Stream {
    volume: usize,
    token: RequestToken,
    since: Option<Received>,
    size_bytes: u64,
    pieces: Vec<(u64, Vec<u8>)>,
    /// How often it was given to a receive.
    attempts: u32,
}

/// The commands: one process to the server, made of an exporter's attachments and an operator's session.
#[derive(Debug)]
struct Run {
    exporter: ProcId,
    operator: ProcId,
    attachment: u64,
    stream: Stream,
    under_way: Option<Step>,
    steps: VecDeque<Step>,
}

#[derive(Debug)]
enum Step {
    Attach(Target),
    Ask(OperatorRequest),
    Io(Op, u64, u64),
    Put(u64, Vec<u8>),
}

impl Sender {
    pub(super) fn is_copy(&self, name: &Name) -> bool {
        self.copies.contains(name)
    }
}

impl World {
    pub(super) fn go_on_sending(&mut self) {
        let Some(mut run) = self.sender.run.take().or_else(|| self.begin_run()) else { return };
        let lives = !self.calm && self.sim.is_alive(run.exporter) && self.sim.is_alive(run.operator);
        if lives && self.advance(&mut run).is_some() {
            self.sender.run = Some(run);
            return;
        }
        self.begin_step(&mut run, &Step::Io(Op::Release, 0, 0));
        self.sim.kill(run.operator);
        self.sender.next = self.sim.now() + PAUSE;
        let is_half_done = !self.sender.follows && run.stream.since.is_some();
        self.sender.broken_off =
            Some(run.stream).filter(|stream| is_half_done && (1..ATTEMPTS_MAX).contains(&stream.attempts));
    }

    fn begin_run(&mut self) -> Option<Run> {
        if self.calm || !self.sim.plan.work.sends || self.sim.now() < self.sender.next {
            return None;
        }
        let host = HostId(0);
        let exporter = self.sim.find(host, "exporter")?;
        let mut stream = self.sender.broken_off.take().or_else(|| self.choose_stream())?;
        let steps = if stream.attempts > 0 {
            self.steps_to_receive(&mut stream)
        } else {
            let to = self.target_of(stream.volume, stream.token);
            let from = stream
                .since
                .as_ref()
                .map_or_else(|| to.clone(), |since| self.target_of(since.volume, since.token));
            let deletes = if stream.since.is_none() { self.steps_to_delete() } else { None };
            let sends = [Step::Attach(to.clone()), Step::Ask(Diff::new(from, to).request())];
            deletes.into_iter().flatten().chain(sends).collect()
        };
        let operator = self.sim.spawn(host, Spawn::Operator);
        self.settle();
        Some(Run { exporter, operator, attachment: 0, stream, under_way: None, steps })
    }

    /// The next snapshot for the last copy, or any for a new one.
    fn choose_stream(&mut self) -> Option<Stream> {
        let since = self.sender.received.last().filter(|_| self.sender.follows).cloned();
        let volume = match &since {
            Some(since) => since.volume,
            None if self.sender.copies.len() == COPIES_MAX => return None,
            None => self.sim.rng.index(self.sim.model.volumes.len()),
        };
        let token = self.live_snapshot(volume)?;
        let made = |token| self.sim.model.volumes[volume].snapshots[&token].instants().bounds();
        let is_younger = since.as_ref().is_none_or(|since| made(since.token) < made(token));
        is_younger.then_some(Stream { volume, token, since, size_bytes: 0, pieces: Vec::new(), attempts: 0 })
    }

    fn target_of(&self, volume: usize, token: RequestToken) -> Target {
        let of = &self.sim.model.volumes[volume];
        Target { volume: of.name.clone(), snapshot: Some(of.snapshots[&token].name.clone()) }
    }

    /// Those that delete the last copy with its snapshots, if it is to go.
    fn steps_to_delete(&mut self) -> Option<Vec<Step>> {
        let name = self.sender.received.last()?.snapshot.target.volume.clone();
        let state = self.live_state()?.clone();
        if !self.sim.rng.chance(DELETED) {
            return None;
        }
        let verdict = self.check_copies(&self.sim.disks[POOL].clone(), &state);
        self.sim.judge(verdict);
        let its = self.sender.received.extract_if(.., |received| received.snapshot.target.volume == name);
        let delete =
            |its: Received| OperatorRequest::SnapshotDelete { target: its.snapshot.target, force: true };
        let snapshots: Vec<_> = its.map(delete).collect();
        Some(snapshots.into_iter().chain([OperatorRequest::VolumeDelete { name }]).map(Step::Ask).collect())
    }

    fn steps_to_receive(&mut self, stream: &mut Stream) -> VecDeque<Step> {
        stream.attempts += 1;
        self.sender.follows = false;
        let (name, begin) = match &stream.since {
            Some(Received { snapshot, .. }) => {
                let (base, identity) = (snapshot.target.clone(), (snapshot.volume, snapshot.epoch));
                (
                    base.volume.clone(),
                    OperatorRequest::Staging(StagingRequest::Begin { base, identity, in_place: true }),
                )
            }
            None => {
                let (name, size_bytes, chunk) = (self.new_name(), stream.size_bytes, ChunkSize::THIN);
                self.sender.copies.push(name.clone());
                let source = if self.sim.rng.chance(0.5) { Source::ImportThin } else { Source::Import };
                (name.clone(), OperatorRequest::VolumeCreate { name, size_bytes, chunk, source })
            }
        };
        let mut steps =
            VecDeque::from([Step::Ask(begin), Step::Attach(Target { volume: name.clone(), snapshot: None })]);
        steps.extend(stream.pieces.iter().map(|(offset, content)| Step::Put(*offset, content.clone())));
        let target = Target { volume: name, snapshot: Some(self.new_name()) };
        let end = OperatorRequest::VolumeReceived { target, token: stream.token, forget: true };
        steps.extend([Step::Io(Op::Flush, 0, 0), Step::Io(Op::Release, 0, 0), Step::Ask(end)]);
        steps
    }

    /// Begins the next step if the last one is over; `None` when the run is, well or not.
    fn advance(&mut self, run: &mut Run) -> Option<()> {
        if !self.is_step_over(run)? {
            return Some(());
        }
        if run.steps.is_empty() && run.stream.attempts == 0 {
            run.steps = self.steps_to_receive(&mut run.stream);
        }
        let step = run.steps.pop_front().filter(|_| !self.sim.rng.chance(KILLED))?;
        self.begin_step(run, &step)?;
        run.under_way = Some(step);
        Some(())
    }

    fn begin_step(&mut self, run: &mut Run, step: &Step) -> Option<()> {
        let attachment = run.attachment;
        let (to, ask) = match step {
            Step::Attach(target) => {
                run.attachment = self.next_attachment();
                let (volume, snapshot) =
                    (run.stream.volume, target.snapshot.as_ref().map(|_| run.stream.token));
                (
                    run.exporter,
                    Ask::Attach(Attach { number: run.attachment, volume, target: target.clone(), snapshot }),
                )
            }
            Step::Ask(request) => {
                (run.operator, Ask::OperateAs(self.instance_of(run.exporter)?, Box::new(request.clone())))
            }
            &Step::Io(op, offset, len) => {
                (run.exporter, Ask::Io { attachment, op, offset, len, fast: false })
            }
            Step::Put(offset, content) => {
                (run.exporter, Ask::Put { attachment, offset: *offset, content: content.clone() })
            }
        };
        self.sim.tell(0, to, Event::Ask(ask));
        Some(())
    }

    /// `None` if it failed.
    fn is_step_over(&mut self, run: &mut Run) -> Option<bool> {
        let awaited = match &run.under_way {
            None => return Some(true),
            Some(Step::Ask(_)) => return self.is_answered(run),
            Some(Step::Attach(_)) => None,
            Some(Step::Io(op, offset, len)) => Some((*op, *offset, *len)),
            Some(Step::Put(offset, content)) => {
                Some((Op::Write { fua: false }, *offset, content.len() as u64))
            }
        };
        let Some(attachment) = self.attachment(run.exporter, run.attachment) else { return Some(false) };
        if attachment.has_failed() || attachment.stage == Stage::Failed {
            return None;
        }
        let is_over = attachment.stage != Stage::Attaching && attachment.last_done() == awaited;
        if let (true, Some((Op::Read, offset, _))) = (is_over, awaited) {
            run.stream.pieces.push((offset, attachment.last_read.clone()));
        }
        Some(is_over)
    }

    fn is_answered(&mut self, run: &mut Run) -> Option<bool> {
        let Process::Operator(operator) = self.procs.get_mut(&run.operator)?.process.as_mut()? else {
            return None;
        };
        let Some(answered) = operator.answers.pop() else { return Some(false) };
        let stream = &mut run.stream;
        match answered {
            (OperatorRequest::Diff { from, to, .. }, Ok(OperatorReply::Changes(page))) => {
                stream.size_bytes = page.size_bytes;
                stream.since.take_if(|since| since.snapshot.size_bytes != page.size_bytes);
                let mut changed = Diff::new(from, to).take(page).ok()??.ranges;
                if self.sim.plan.canaries.send_too_little {
                    changed.pop();
                }
                let ranges = if stream.since.is_some() { changed } else { vec![(0, stream.size_bytes)] };
                run.steps.extend(ranges.into_iter().map(|(offset, len)| Step::Io(Op::Read, offset, len)));
                run.steps.push_back(Step::Io(Op::Release, 0, 0));
            }
            (OperatorRequest::VolumeReceived { .. }, Ok(OperatorReply::Snapshot(snapshot))) => {
                self.sim.tally.reached(match (&stream.since, stream.attempts) {
                    (None, _) => "a snapshot was sent and received",
                    (Some(_), 1) => "what changed was sent and received",
                    (Some(_), _) => "a receive that broke off was resumed",
                });
                self.sender.received.push(Received { volume: stream.volume, token: stream.token, snapshot });
                self.sender.follows = true;
            }
            (OperatorRequest::VolumeDelete { .. }, Ok(_)) => self.sim.tally.reached("a volume was deleted"),
            (_, Ok(reply)) if reply != OperatorReply::Written => {}
            _ => {
                self.sender.follows = false;
                return None;
            }
        }
        Some(true)
    }

    /// Every snapshot that was received holds what its source did.
    pub(super) fn check_copies(&mut self, disk: &SimDisk, state: &State) -> Result<(), String> {
        self.sender.received.iter().try_for_each(|Received { volume, token, snapshot }| {
            let content = snapshot_content(disk, state, snapshot.volume, snapshot.epoch)?;
            let verdict = self.sim.model.read_snapshot(*volume, *token, 0, &content);
            verdict.map_err(|what| format!("the copy {}: {what}", snapshot.target))
        })
    }
}
