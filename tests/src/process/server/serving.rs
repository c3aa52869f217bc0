//! A server that serves: its turns, what they order, and what comes of it.

use csnap_proto::message::local::ToAgent;
use csnap_proto::message::volume::FromServer;
use csnap_proto::{Term, VolumeId, WallMillis};
use csnap_server::core::{BatchId, Exit, Input, Output, Task};
use csnap_server::merge::MergeFailure;
use csnap_server::term::{Fatal, Journal, Position, Prepared, names};
use csnap_server::work::Done;
use csnap_storage::Fate;

use super::{Ended, LOOK_EVERY, LOOK_FOR_DEAD, LOOK_ROUND, Phase, ServerProc, Serving};
use crate::net::NetConn;
use crate::process::pool_link::SimPool;
use crate::sim::{Event, POOL, ProcId, Sim};

impl ServerProc {
    pub(super) fn keep_segments(&mut self) {
        let Phase::Serving(serving) = &self.phase else { return };
        let journal = serving.bench.journal().clone();
        self.tasks.spawn(async move { Ended::Kept(keep(&journal).await) });
    }

    pub(super) fn turn(&mut self, sim: &mut Sim) {
        let now = sim.clock(self.host);
        let wall = WallMillis(sim.now() / 1000);
        let Phase::Serving(serving) = &mut self.phase else { return };
        serving.turn_is_due = false;
        let mut out = Vec::new();
        serving.core.set_capabilities(serving.bench.capabilities());
        while let Some(input) = serving.inbox.pop_front() {
            if let Input::Gate { batch, open } = input {
                let verdict = serving.on_gate(batch, open);
                if !open {
                    sim.tally.reached("a gate was found closed by its own server");
                    sim.tally.reached("a deposed server attempted an answer");
                }
                if let Some(Some(relied)) = sim.judge(verdict) {
                    let verdict = sim.model.terms.acts(serving.term, relied);
                    sim.judge(verdict);
                }
            }
            serving.core.step(now, wall, input, &mut out);
        }
        let wanted = serving.bench.journal().wants_checkpoint() || serving.core.state().wants_checkpoint();
        if wanted && !serving.checkpointing {
            serving.checkpointing = true;
            serving.core.step(now, wall, Input::CheckpointDue, &mut out);
        }
        let terms: Vec<Term> = serving.core.state().older_terms().collect();
        if !terms.is_empty() && sim.now() >= serving.next_look {
            serving.next_look = sim.now() + LOOK_FOR_DEAD;
            let bench = serving.bench.clone();
            self.tasks
                .spawn(async move { Ended::FoundDead(bench.find_dead(terms).await.unwrap_or_default()) });
        }
        serving.core.end_turn(&mut out);
        if let Some(job) = serving.core.take_merge() {
            sim.note(|| format!("term {} copies {:?}", serving.term, job.merge()));
            let bench = serving.bench.clone();
            self.tasks.spawn(async move { Ended::Merged(bench.merge(job).await) });
        }
        for output in out {
            self.carry_out(sim, output);
        }
    }

    fn carry_out(&mut self, sim: &mut Sim, output: Output) {
        let Phase::Serving(serving) = &mut self.phase else { return };
        match output {
            Output::Send { conn, frame }
                if sim.cut_answer && matches!(frame.message, FromServer::Operated(_)) =>
            {
                sim.cut_answer = false;
                self.sessions.remove(&NetConn(conn.0));
                sim.close(self.id, NetConn(conn.0));
                self.input(sim, Input::Closed { conn });
            }
            Output::Send { conn, frame } => sim.send(self.id, NetConn(conn.0), &frame),
            Output::Close { conn, .. } => {
                self.sessions.remove(&NetConn(conn.0));
                sim.close(self.id, NetConn(conn.0));
            }
            Output::Exit { reason: Exit::Damaged } => {
                let what = serving.core.state().damage().map(|damage| damage.to_string());
                self.fail(sim, &what.unwrap_or_default(), false);
            }
            Output::Exit { reason } => {
                if reason == Exit::Drained {
                    sim.tally.reached("a server was handed over by plan");
                    self.tell(sim, ToAgent::ServerDrained);
                }
                self.end(sim, if reason == Exit::Drained { "drained" } else { "deposed" });
            }
            output => {
                let open = gate_is_open(sim, serving.term);
                match &output {
                    Output::Append { .. } if !open => {
                        sim.tally.reached("a deposed server attempted an append");
                    }
                    Output::ReadGate { batch } => {
                        let relied = serving.appended.range(..=*batch).next_back().map_or(0, |(_, p)| *p);
                        serving.looks.insert(
                            *batch,
                            (relied, open || sim.stores.is_mirror_ahead_at(&names::gate(serving.term))),
                        );
                    }
                    Output::CopyOut { job, .. } => {
                        let (term, volume, moves) = (serving.term, job.volume, &job.moves);
                        sim.note(|| format!("term {term} copies of {volume}: {moves:?}"));
                        for (_, extent) in &job.moves {
                            sim.note_store_use(*extent);
                        }
                    }
                    Output::Move { moves, .. } => {
                        sim.note(|| format!("term {} moves {moves:?}", serving.term));
                        sim.tally.reached("versions were moved out of a sparse arena");
                    }
                    Output::Start { task, what: Task::Fence { runs, fate, .. } } => {
                        sim.note(|| {
                            format!("term {} fences {} processes: {fate:?}", serving.term, runs.len())
                        });
                        if *fate == Fate::Lost {
                            let sessions = serving
                                .core
                                .state()
                                .sessions()
                                .filter(|session| runs.contains(&session.instance.0));
                            serving.fencing.insert(
                                *task,
                                sessions.filter_map(|session| session.attached.writes()).collect(),
                            );
                        }
                    }
                    Output::RemoveArena { .. } => sim.tally.reached("an empty arena was unlinked"),
                    Output::Punch { extents } => {
                        let term = serving.term;
                        sim.note(|| format!("term {term} punches {extents:?}"));
                    }
                    Output::Bury { burial, .. } => {
                        let term = serving.term;
                        sim.note(|| format!("term {term} buries {burial:?}"));
                        sim.tally.reached("a layer was punched, or removed");
                    }
                    _ => {}
                }
                let bench = serving.bench.clone();
                self.tasks.spawn(async move {
                    let batch = matches!(output, Output::Append { .. });
                    let done = bench.carry_out(output).await;
                    let position = if batch { bench.journal().position() } else { Position(0) };
                    Ended::Carried(done, position)
                });
            }
        }
    }

    pub(super) fn on_carried(&mut self, sim: &mut Sim, done: Option<Done>, position: Position) {
        let Phase::Serving(serving) = &mut self.phase else { return };
        let Some(Done { input, checkpoint }) = done else { return };
        if let Input::Appended { batch } = input {
            serving.appended.insert(batch, position.0);
        }
        if let Input::TaskEnded { task, .. } = &input
            && let Some(volumes) = serving.fencing.remove(task)
        {
            sim.tally.reached("a lost node was fenced by the storage");
            // Nobody waits for an agent that could tell what its redo files say.
            let is_thin = |id: &VolumeId| {
                volumes.contains(id)
                    && serving.core.state().volume(*id).is_some_and(|volume| volume.is_layered())
            };
            let now = sim.instant();
            sim.model
                .volumes
                .iter_mut()
                .filter(|volume| volume.id.as_ref().is_some_and(is_thin))
                .for_each(|volume| volume.power_lost(now));
        }
        if let Some((position, state)) = checkpoint {
            let bench = serving.bench.clone();
            self.tasks.spawn(async move {
                let written = bench.checkpoint(position, &state).await;
                let done = match written {
                    Ok(true) => bench.journal().reclaim(async || {}).await.map(|()| true),
                    written => written,
                };
                Ended::Checkpointed(done)
            });
        }
        self.input(sim, input);
    }

    pub(super) fn on_merged(&mut self, sim: &mut Sim, result: Result<(), MergeFailure>) {
        let Phase::Serving(serving) = &mut self.phase else { return };
        sim.note(|| format!("term {} has copied: {result:?}", serving.term));
        sim.tally.did("merge rounds", u64::from(result.is_ok()));
        // Too rare for a state that every campaign must reach.
        sim.tally.did("merge rounds of a deposed server", u64::from(!gate_is_open(sim, serving.term)));
        serving.core.on_merge_copied(sim.clock(self.host), result);
        self.input(sim, Input::Tick);
    }

    pub(crate) fn is_all_merged(&self) -> bool {
        matches!(&self.phase, Phase::Serving(serving) if serving.core.is_all_merged())
    }

    pub(crate) fn enable_sweeps(&mut self) {
        if let Phase::Serving(serving) = &mut self.phase {
            serving.core.enable_sweeps();
        }
    }

    pub(crate) fn is_all_examined(&self) -> bool {
        matches!(&self.phase, Phase::Serving(serving) if serving.core.is_all_examined())
    }

    pub(super) fn look_round(&mut self, sim: &mut Sim) {
        sim.tell(LOOK_EVERY, self.id, Event::Timer(LOOK_ROUND));
        let Phase::Serving(serving) = &mut self.phase else { return };
        let state = serving.core.state();
        let absent = |pid: u32| !sim.is_alive(ProcId(pid)) || sim.is_paused(ProcId(pid));
        let mut sessions = state.sessions();
        if sessions.any(|s| state.unconfirmed_frees(s.id).next().is_some() && absent(s.pid)) {
            sim.tally.reached("freed space was held for an absent session");
        }
        // Old enough for nobody to ask about.
        while serving.appended.len() > 64 {
            serving.appended.pop_first();
        }
        while serving.looks.len() > 64 {
            serving.looks.pop_first();
        }
    }
}

impl Serving {
    /// The gate was read: what the batches behind it rely on, if they are acted upon now.
    fn on_gate(&mut self, batch: BatchId, open: bool) -> Result<Option<u64>, String> {
        match self.looks.remove(&batch) {
            Some((_, false)) if open => {
                Err(format!("term {} acts, though its gate was closed before it looked", self.term))
            }
            Some((relied, _)) => Ok(open.then_some(relied)),
            None => Ok(None),
        }
    }
}

async fn keep(journal: &Journal<SimPool>) -> Result<Prepared, Fatal> {
    if journal.prepare_segment(async || {}).await? == Prepared::NoSpace
        || journal.set_aside().await? == Prepared::NoSpace
    {
        return Ok(Prepared::NoSpace);
    }
    journal.segment_taken().await;
    Ok(Prepared::Ready)
}

/// Whether the gate of a term is open, as somebody sees who sees the disk itself.
pub(super) fn gate_is_open(sim: &Sim, term: Term) -> bool {
    let gate = sim.disks[POOL].peek(&names::gate(term));
    gate.is_some_and(|block| !block.is_empty() && block.iter().all(|byte| *byte == 0))
}
