//! The server's decisions, as a pure state machine.
//!
//! [`ServerCore::step`] takes one event, and appends outputs in the order in which they must be carried out. The core knows no socket,
//! file, clock or runtime. The shell or the simulation performs the outputs, and reports their results as new events. It calls
//! [`ServerCore::end_turn`] when no further event is ready.
//!
//! The core has six parts, each with private fields and its invariants at the top of its module. A method receives the lower parts that
//! it touches as arguments:
//!
//! | part | owns | may call |
//! |---|---|---|
//! | [`policy`] | schedules, freezes, holds, labels, the trash | all below |
//! | [`operations`] | operators' requests; changes to volumes and snapshots | all below |
//! | [`space`] | dead data, merges, checksums, the full pool | all below |
//! | [`data`] | grants, copy-outs, snapshot reads, claims | all below; it only reads `access` |
//! | [`access`] | connections, sessions, owners, fencing | `turn` |
//! | [`turn`] | the state, the open batch, the time | nothing |
//!
//! A part never calls upwards. It returns a value or announces [`News`], and this file routes that.

mod access;
pub mod canary;
mod closing;
mod config;
mod data;
mod io;
mod operations;
mod policy;
mod space;
mod ticks;
mod turn;

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;

use csnap_proto::message::operate::{OperatorReply, OperatorRequest, Refusal, RefusalKind};
use csnap_proto::message::policy::{Actor, PolicyRequest};
use csnap_proto::message::volume::{FromServer, Identify, ToServer};
use csnap_proto::{Epoch, Frame, Layer, Name, RequestId, Target, Term, Time, VolumeId, WallMillis};
use csnap_storage::Capabilities;

use self::access::Access;
pub use self::access::{LayerNotes, run_of};
use self::canary::Canary;
pub use self::closing::CloseReason;
pub use self::config::{Config, OnFull};
pub use self::data::COPIES_IN_FLIGHT_MAX;
use self::data::{Call, CopyRound, Data};
pub use self::io::{
    Adopt, BatchId, ConnId, CopyError, CopyId, CopyOut, Exit, Input, Output, TakenOrigin, Task, TaskDone,
    TaskId,
};
use self::operations::{Envelope, Operations};
use self::policy::Policy;
pub use self::policy::TRANSIT_PREFIX;
pub(crate) use self::space::GENTLE_PUNCH_BYTES;
pub use self::space::Piece;
use self::space::{Space, Victim};
use self::ticks::Ticks;
pub use self::turn::{CatalogueChanges, TASKS_AT_ONCE};
use self::turn::{News, Purpose, RequestKey, Turn, Work};
use crate::merge::{MergeFailure, MergeJob};
use crate::state::{Attached, Burial, Record, State, Wanted};

/// The server. See the [module](self).
pub struct ServerCore {
    lower: Lower,
    operations: Operations,
    policy: Policy,
    ticks: Ticks,
    /// Deletes that wait for a measurement of the free space, because the trash of a low pool keeps nothing.
    deletes: Vec<(RequestKey, PolicyRequest)>,
}

/// The parts below `operations` and `policy`, whose methods often need several of them.
struct Lower {
    turn: Turn,
    access: Access,
    data: Data,
    space: Space,
}

/// What a request, or a step of one, ends with.
type Outcome<T = OperatorReply> = Result<T, Refusal>;

type ByVolume<T> = BTreeMap<VolumeId, T>;

impl ServerCore {
    /// A server of `term` with the state that it took over. Its first batch records the start of the term.
    #[must_use]
    pub fn new(term: Term, config: Config, state: State, now: Time, wall: WallMillis) -> Self {
        let turn = Turn::new(term, config, state, now, wall);
        let (access, data, policy) = (Access::new(&turn), Data::new(&turn), Policy::new(&turn));
        let lower = Lower { space: Space::new(&turn), turn, access, data };
        Self { lower, operations: Operations::default(), policy, ticks: Ticks::new(now), deletes: Vec::new() }
    }

    /// Tells the core what the pool's storage can do. Until then it assumes everything.
    pub fn set_capabilities(&mut self, capabilities: Capabilities) {
        self.lower.turn.set_capabilities(capabilities);
    }

    /// Tells the core which nodes it can have [powered off](Task::PowerOff).
    pub fn set_fence_agents(&mut self, nodes: BTreeSet<Name>) {
        self.lower.access.set_fence_agents(nodes);
    }

    /// Takes one event. `wall` is shown to people, and decides when schedules run.
    pub fn step(&mut self, now: Time, wall: WallMillis, input: Input, out: &mut Vec<Output>) {
        self.lower.access.watch_for_stall(&self.lower.turn, now);
        self.lower.turn.set_time(now, wall);
        if let Input::Frame { conn, .. } = &input {
            self.lower.access.on_heard(&self.lower.turn, *conn);
        }
        let _no_blocking = self.lower.turn.state().forbid_blocking();
        self.take_in(input, Wanted::default(), out);
    }

    /// Starts the work that has gathered since the last turn, and the next batch.
    pub fn end_turn(&mut self, out: &mut Vec<Output>) {
        if self.lower.turn.is_exiting() {
            return;
        }
        let _no_blocking = self.lower.turn.state().forbid_blocking();
        self.resume_suspended(out);
        self.lower.turn.tidy_state();
        // A busy server gets no tick from its shell.
        if self.lower.turn.now() >= self.ticks.next() {
            self.lower.turn.split_batch();
            self.on_tick(out);
        }
        self.copy_out(out);
        self.lower.space.compact(&mut self.lower.turn, &mut self.lower.data, out);
        self.work_in_background(out);
        self.lower.turn.start_queued_tasks(out);
        self.lower.turn.pages().end_turn(out);
        // Grants are not waited for: space may never return, a copy-out may hang, and nothing refers to its data yet.
        if self.lower.turn.is_draining() && self.lower.turn.is_committed() && !self.lower.turn.has_tasks() {
            self.lower.turn.exit(Exit::Drained, out);
        } else {
            self.lower.turn.start_batch(out);
        }
        if self.lower.turn.state().damage().is_some() {
            // Any decision of this turn may rest on the page that could not be read.
            out.clear();
            self.lower.turn.exit(Exit::Damaged, out);
        }
    }

    /// When the core next needs [`Input::Tick`].
    #[must_use]
    pub fn next_deadline(&self) -> Time {
        [self.lower.access.next_silence(&self.lower.turn), self.operations.next_create_deadline()]
            .into_iter()
            .flatten()
            .fold(self.ticks.next(), Time::min)
    }

    /// The state in memory, which is ahead of the journal by the batches in flight.
    #[must_use]
    pub fn state(&self) -> &State {
        self.lower.turn.state()
    }

    /// The term that this server serves.
    #[must_use]
    pub fn term(&self) -> Term {
        self.lower.turn.term()
    }

    /// Counts the records that concern the catalogue.
    #[must_use]
    pub fn catalogue_changes(&self) -> CatalogueChanges {
        self.lower.turn.catalogue_changes()
    }

    /// The batch with the newest record. Once it [is settled](Self::is_settled), every later term has what [`Self::state`] has now.
    #[must_use]
    pub fn newest_batch(&self) -> BatchId {
        self.lower.turn.newest_batch()
    }

    /// Whether a batch is durable, and the gate was then read as open.
    #[must_use]
    pub fn is_settled(&self, batch: BatchId) -> bool {
        self.lower.turn.is_settled(batch)
    }

    /// Lets the core merge layers. The caller must then call [`Self::take_merge`] after every turn.
    pub fn enable_merging(&mut self) {
        self.lower.space.enable_merging(&mut self.lower.turn, &self.lower.access);
    }

    /// Lets the core examine the versions that an earlier server may have left counted as data. Until then it does so only on request.
    pub fn enable_sweeps(&mut self) {
        self.lower.space.sweep_unasked();
    }

    /// Whether every version has been examined, so that the figures of held space are exact.
    #[must_use]
    pub fn is_all_examined(&self) -> bool {
        self.lower.space.is_all_examined()
    }

    /// The copy to start now with [`Workbench::merge`](crate::work::Workbench::merge), if any.
    pub fn take_merge(&mut self) -> Option<MergeJob> {
        self.lower.space.take_merge(&self.lower.turn)
    }

    /// Takes the result of that copy. A turn must follow.
    pub fn on_merge_copied(&mut self, now: Time, result: Result<(), MergeFailure>) {
        self.lower.space.on_merge_copied(now, result);
    }

    /// Whether no layer is being merged or waits to be.
    #[must_use]
    pub fn is_all_merged(&self) -> bool {
        self.lower.space.is_all_merged()
    }

    /// The epochs of a volume whose chunks a merge is moving.
    #[must_use]
    pub fn group_in_flux(&self, volume: VolumeId) -> Option<Range<Epoch>> {
        self.lower.space.group_in_flux(volume)
    }

    /// Whether a failure to checksum a layer matters.
    #[must_use]
    pub fn needs_checksums(&self, layer: Layer) -> bool {
        self.lower.space.needs_checksums(&self.lower.turn, layer)
    }

    /// Handles an input, or suspends it before it has any effect if it needs a page of the map. To the parts it then merely arrives late.
    fn take_in(&mut self, input: Input, mut wanted: Wanted, out: &mut Vec<Output>) {
        if self.lower.turn.can_handle(&input, &mut wanted, || self.rehearse(&input)) {
            self.lower.turn.split_batch();
            self.handle(input, out);
            self.route();
        } else {
            self.lower.turn.pages().suspend(input, wanted);
        }
    }

    /// Continues with the inputs and snapshots whose pages have arrived.
    fn resume_suspended(&mut self, out: &mut Vec<Output>) {
        let Some(suspended) = self.lower.turn.pages().take_suspended() else { return };
        for (input, wanted) in suspended {
            self.take_in(input, wanted, out);
        }
        for key in self.lower.turn.pages().ready_snapshots() {
            self.lower.turn.split_batch();
            self.operations.record_if_at_rest(&mut self.lower, key);
            self.route();
            // The request may have failed meanwhile, or be draining again.
            self.lower.turn.pages().forget_if_ready(Work::Snapshot(key));
        }
    }

    /// Touches the pages that handling `input` would need.
    fn rehearse(&self, input: &Input) {
        let Lower { turn, access, data, space } = &self.lower;
        match input {
            Input::Frame {
                conn,
                frame: Frame { message: ToServer::Operate { request, sequence, .. }, .. },
            } => {
                if let Some(peer) = access.peer(*conn).filter(|peer| peer.attached == Attached::Operator) {
                    self.operations.rehearse_request(&self.lower, request);
                    if let OperatorRequest::Policy(request) = request {
                        drop(self.policy.list_policies(&self.lower, request));
                    } else if let OperatorRequest::Mirror(request) = request {
                        let key = RequestKey { session: peer.session, sequence: *sequence };
                        self.policy.rehearse_mirror(&self.lower, &self.operations, key, request);
                    }
                }
            }
            Input::Frame { conn, frame } => data.rehearse_frame(turn, access, *conn, &frame.message),
            Input::CopiedOut { copy, result: Ok(zeros) } => data.rehearse_copied_out(turn, *copy, zeros),
            Input::Moved { .. } => space.rehearse_moved(turn),
            Input::TaskEnded { task, done } => match turn.purpose_of(*task) {
                Purpose::FindHoles => turn.state().rehearse(&space.records_of_holes(turn, done)),
                Purpose::Operation => self.operations.rehearse_new_volume(&self.lower, *task),
                Purpose::Fence => access.rehearse_fenced(turn, *task, done),
                Purpose::WatchSpace => {}
            },
            Input::Buried { burial: Burial::Remove { layer }, .. } => {
                turn.state().rehearse(&[Record::LayerRemoved { layer: *layer }])
            }
            _ => {}
        }
    }

    fn handle(&mut self, input: Input, out: &mut Vec<Output>) {
        let Lower { turn, access, data, space } = &mut self.lower;
        match input {
            _ if turn.is_exiting() => {}
            Input::PageRead => turn.pages().on_page_read(),
            Input::Accepted { conn } => access.on_accepted(turn, conn, out),
            Input::Closed { conn } => self.on_closed(conn),
            Input::Frame { conn, frame } => self.on_frame(conn, frame, out),
            Input::Appended { batch } => turn.on_appended(batch, out),
            Input::Gate { batch, open: true } => {
                turn.on_gate_open(batch, out);
                access.on_batch_settled(turn);
                self.operations.time_creates(turn, batch);
            }
            Input::Gate { open: false, .. } => turn.exit(Exit::Deposed, out),
            Input::CopiedOut { copy, result } => data.on_copied_out(turn, copy, result),
            Input::Moved { failed } => space.on_moved(turn, failed),
            Input::ArenaGrown { extent, grown } => {
                data.on_arena_grown(turn, extent, grown);
                if !grown {
                    space.on_growth_failed(turn);
                }
            }
            Input::TaskEnded { task, done } => match turn.end_task(task) {
                Purpose::Fence => access.on_fenced(turn, task, done),
                Purpose::Operation => self.operations.on_task_ended(&mut self.lower, task, done),
                Purpose::FindHoles => space.on_holes_found(turn, &done),
                Purpose::WatchSpace => {
                    if space.on_space_seen(turn, access, &done) {
                        self.make_space(None);
                    }
                    self.carry_out_deletes();
                }
            },
            Input::Punched { extents } => space.on_punched(turn, data, extents),
            Input::NotPunched { extents, reason } => space.on_not_punched(turn, data, &extents, &reason),
            Input::HeadRemoved { volume } => space.on_head_removed(turn, data, volume),
            Input::HeadNotRemoved { volume, reason } => space.on_head_not_removed(turn, volume, &reason),
            Input::Buried { burial, failed } => space.on_buried(turn, data, burial, failed),
            Input::Summed { layer, failed } => space.on_checksummed(turn, layer, failed),
            Input::TermsDead { terms } => access.end_terms(turn, terms),
            Input::CheckpointDue => turn.on_checkpoint_due(),
            Input::Drain => {
                turn.begin_draining();
                space.stop_merging(turn);
            }
            Input::Tick => self.on_tick(out),
        }
    }

    /// Passes all news to the parts that it concerns, and runs the steps of confirmed fences.
    fn route(&mut self) {
        self.route_news();
        while self.lower.access.continue_expulsion(&mut self.lower.turn) {
            self.route_news();
        }
    }

    /// The consequences of each item are routed before the next item, so the effects keep the order of their causes.
    fn route_news(&mut self) {
        for news in self.lower.turn.take_news() {
            match news {
                News::Answer(key, result) => {
                    if let Some(result) =
                        self.policy.on_answered(&mut self.lower, &mut self.operations, key, result)
                    {
                        self.operations.finish_request(&mut self.lower, key, result);
                    }
                }
                News::Disconnect(conn, reason) => {
                    self.on_closed(conn);
                    self.lower.turn.after_commit(Output::Close { conn, reason });
                }
                News::SessionEnded(session, attached) => {
                    self.lower.space.excuse_from_recalls(session);
                    self.lower.data.forget_session(
                        &mut self.lower.turn,
                        &self.lower.access,
                        session,
                        attached,
                    );
                    if let Some(volume) = attached.writes() {
                        self.operations.on_writer_left(&mut self.lower, volume);
                    }
                }
                News::TermEnded => self.lower.data.on_space_freed(),
                News::CopiedUp(volume, epoch, ranges) => {
                    self.lower.space.on_copied_up(volume, epoch, &ranges)
                }
                News::Mergeable(volume, group) => self.lower.space.queue_group(volume, group),
                News::VolumeDeleted(volume) => {
                    self.lower.space.on_volume_deleted(&mut self.lower.turn, volume)
                }
            }
            self.route_news();
        }
    }

    fn on_frame(&mut self, conn: ConnId, frame: Frame<ToServer>, out: &mut Vec<Output>) {
        let Lower { turn, access, data, space } = &mut self.lower;
        if !access.accepts(turn, conn, &frame) {
            return;
        }
        let id = frame.id;
        let call = Call { turn, access, conn, id };
        match frame.message {
            ToServer::Identify(identify) => self.on_identify(conn, id, identify, out),
            ToServer::Renew { forgotten } => {
                let all_unique = data.writes_without_asking(turn, access, conn);
                access.on_renew(turn, conn, id, forgotten, all_unique);
            }
            ToServer::Release => {
                let session = access.peer(conn).expect("it has identified").session;
                access.end_session(turn, session);
                self.route();
                self.lower.turn.send(conn, id, FromServer::Released);
                self.lower.turn.disconnect(conn, None);
            }
            ToServer::QueryWrite { ranges } => data.on_query_write(call, ranges),
            ToServer::QueryMap { ranges } => data.on_query_map(call, &ranges),
            ToServer::QueryUnmapped { range } => data.on_query_unmapped(call, range),
            ToServer::Commit { epoch, raised } => data.on_commit(call, epoch, raised),
            ToServer::QuerySnapshotRead { read, ranges } => data.on_query_snapshot_read(call, read, &ranges),
            ToServer::FinishSnapshotRead { read } => data.on_finish_snapshot_read(call, read),
            ToServer::EndSnapshotRead { read } => data.on_end_snapshot_read(call, read),
            ToServer::UploadReadLock { read, ranges } => data.on_upload(call, read, ranges),
            ToServer::UploadDone => data.on_upload_done(call),
            ToServer::Claim(claim, mode) => data.on_claim(call, claim, mode),
            ToServer::Unclaim(claim) => data.on_unclaim(call, claim),
            ToServer::Reclaim(claims) => data.on_reclaim(call, claims),
            ToServer::MergeFollowed(volume) => space.on_merge_followed(access, conn, volume),
            ToServer::SnapshotAdviceOk { advice } => {
                self.operations.on_drained(&mut self.lower, conn, id, advice)
            }
            ToServer::Presyncing { advice } => {
                self.operations.on_presyncing(&mut self.lower, conn, id, advice)
            }
            ToServer::Presynced { advice } => self.operations.on_presynced(&mut self.lower, conn, id, advice),
            ToServer::Operate { sequence, lowest_unanswered, request } => {
                if let Some((key, request)) = self.operations.accept(
                    &mut self.lower,
                    Envelope { conn, id, sequence, lowest_unanswered },
                    request,
                ) {
                    self.route();
                    self.on_request(key, request);
                }
            }
        }
    }

    fn on_identify(&mut self, conn: ConnId, id: RequestId, identify: Identify, out: &mut Vec<Output>) {
        let Some(client) = self.lower.access.identify(&mut self.lower.turn, conn, id, identify) else {
            return;
        };
        self.lower.data.on_admitted(&client);
        if let Some(older) = client.superseded {
            self.drop_connection(older, Some(CloseReason::Superseded), out);
        }
        let draining = client.attached.writes().filter(|volume| self.operations.is_being_drained(*volume));
        let all_unique = self.lower.data.writes_without_asking(&self.lower.turn, &self.lower.access, conn);
        self.lower.access.welcome(&mut self.lower.turn, conn, id, all_unique, draining.is_some());
        if let Some(volume) = draining {
            self.operations.drain_newcomer(&mut self.lower, volume, conn);
        }
        self.route();
        self.lower.space.repeat_recalls(&mut self.lower.turn, &self.lower.access, client.session);
    }

    fn on_request(&mut self, key: RequestKey, request: OperatorRequest) {
        let result = match request {
            OperatorRequest::Policy(PolicyRequest::CreateFrozen { targets, token }) => {
                return self.policy.create_frozen(&mut self.lower, &mut self.operations, key, targets, token);
            }
            OperatorRequest::Policy(PolicyRequest::AwaitFreeze(held)) => {
                self.policy.on_await_freeze(&mut self.lower, key, held);
                return self.advance_freezes();
            }
            OperatorRequest::Policy(
                request @ (PolicyRequest::Trash { bypass: false, .. } | PolicyRequest::TrashPreview { .. }),
            ) => {
                self.deletes.push((key, request));
                return self.lower.space.measure_now(&mut self.lower.turn);
            }
            OperatorRequest::SnapshotsWeigh { targets } if self.hurry_sweeps(&targets) => Err(Refusal::new(
                RefusalKind::Busy,
                "the server is still measuring these snapshots; try again",
            )),
            OperatorRequest::Policy(request) => {
                self.policy.on_policy(&mut self.lower, &mut self.operations, key, request)
            }
            OperatorRequest::Mirror(request) => {
                self.policy.on_mirror(&mut self.lower, &mut self.operations, key, &request)
            }
            OperatorRequest::VolumeRename { from, to } => {
                self.policy.rename_volume(&mut self.lower, &self.operations, &from, to)
            }
            OperatorRequest::SnapshotRename { target, to } => {
                self.policy.keep_renamed_snapshot(&mut self.lower.turn, &self.operations, &target, to)
            }
            request => {
                return self.operations.dispatch(&mut self.lower, key, request);
            }
        };
        self.lower.turn.answer(key, result);
    }

    fn carry_out_deletes(&mut self) {
        for (key, request) in std::mem::take(&mut self.deletes) {
            self.lower.turn.split_batch();
            let result = self.policy.on_policy(&mut self.lower, &mut self.operations, key, request);
            self.lower.turn.answer(key, result);
            self.route();
        }
    }

    /// Whether the figures of one of these snapshots may still count holes.
    fn hurry_sweeps(&mut self, targets: &[Target]) -> bool {
        let Lower { turn, space, .. } = &mut self.lower;
        let volumes = targets.iter().filter_map(|target| turn.volume_id(&target.volume).ok());
        volumes.filter(|volume| space.hurry_sweep(*volume)).count() > 0
    }

    fn on_closed(&mut self, conn: ConnId) {
        let lower = &mut self.lower;
        let Some(peer) = lower.access.remove_connection(&lower.turn, conn) else { return };
        lower.data.forget_connection(conn);
        if let Some(volume) = peer.attached.writes() {
            self.operations.on_writer_disconnected(lower, volume, peer.session);
            lower.data.cancel_claims(&mut lower.turn, &lower.access, volume, peer.session);
        }
    }

    /// Closes a connection at once, without waiting for the open batch.
    fn drop_connection(&mut self, conn: ConnId, reason: Option<CloseReason>, out: &mut Vec<Output>) {
        self.on_closed(conn);
        out.push(Output::Close { conn, reason });
    }

    fn on_tick(&mut self, out: &mut Vec<Output>) {
        for (conn, reason) in self.lower.access.silent_connections(&self.lower.turn) {
            self.drop_connection(conn, reason, out);
        }
        self.operations.expire_creates(&mut self.lower);
        self.route();
        self.policy.keep_clock(&mut self.lower.turn);
        self.policy.follow_patterns_when_due(&mut self.lower.turn);
        for (number, volumes) in self.policy.due_runs(&self.lower.turn) {
            self.lower.turn.split_batch();
            self.policy.begin_run(&mut self.lower, &mut self.operations, number, volumes);
            self.route();
        }
        self.advance_freezes();
        self.policy.expire_trash(&mut self.lower.turn);
        self.lower.access.fence_earlier_servers(&mut self.lower.turn);
        self.lower.space.on_tick(&mut self.lower.turn);
        let is_sweep_due = self.ticks.tick(self.lower.turn.now());
        if is_sweep_due {
            self.lower.access.sweep_operators(&mut self.lower.turn);
            self.lower.turn.pages().sweep();
            self.lower.data.on_space_freed();
        }
        self.route();
        if is_sweep_due {
            self.check_invariants();
        }
    }

    fn advance_freezes(&mut self) {
        self.route();
        self.policy.advance_freeze_jobs(&mut self.lower, &mut self.operations);
        self.route();
        self.policy.instruct_hooks(&mut self.lower.turn);
        self.route();
    }

    fn copy_out(&mut self, out: &mut Vec<Output>) {
        let mut round = CopyRound::default();
        while let Some(volume) = self.lower.data.start_copies(&mut self.lower.turn, &mut round, out) {
            let space_is_coming = self.lower.space.space_may_come_back(&self.lower.turn, &self.lower.access)
                || self.make_space(Some(volume));
            if !self.lower.data.resolve_shortage(&mut self.lower.turn, &mut round, space_is_coming) {
                break;
            }
        }
    }

    /// Gives up a trashed volume or a snapshot, if the settings allow it. Returns whether space is on its way.
    fn make_space(&mut self, asking: Option<VolumeId>) -> bool {
        match self.lower.space.choose_victim(&self.lower.turn, &self.lower.access, asking) {
            None => return false,
            Some(Victim::NotYet) => {}
            Some(Victim::Trashed(volume)) => {
                self.policy.purge_unasked(&mut self.lower.turn, volume, Actor::FullPool)
            }
            Some(Victim::Snapshot(volume, epoch)) => {
                self.operations.drop_snapshot(&mut self.lower, volume, epoch)
            }
        }
        self.route();
        true
    }

    /// Does one slice if no batch is in flight or a tick has passed, so background work never delays a request for long.
    fn work_in_background(&mut self, out: &mut Vec<Output>) {
        if self.lower.turn.is_draining() || !(self.ticks.is_slice_due() || self.lower.turn.is_committed()) {
            return;
        }
        self.operations.tidy_staging(&mut self.lower);
        self.operations.remove_deferred(&mut self.lower);
        self.policy.purge_slice(&mut self.lower, &self.operations);
        self.policy.prune_slice(&mut self.lower, &self.operations);
        self.route();
        let is_finished =
            self.lower.space.work_slice(&mut self.lower.turn, &self.lower.access, &mut self.lower.data, out);
        self.ticks.on_slice(is_finished);
        self.route();
    }

    /// The checks that walk a whole table run once a second.
    fn check_invariants(&self) {
        self.lower.access.check_invariants();
        self.lower.data.check_invariants();
        self.lower.space.check_invariants();
        self.operations.check_invariants();
        self.policy.check_invariants();
    }
}
