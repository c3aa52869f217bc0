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

use csnap_proto::message::operate::OperatorRequest;
use csnap_proto::message::policy::{Actor, PolicyRequest};
use csnap_proto::message::volume::{FromServer, Identify, ToServer};
use csnap_proto::{Epoch, Frame, Layer, Name, RequestId, Term, Time, VolumeId, WallMillis};
use csnap_storage::Capabilities;

use self::access::Access;
pub use self::access::run_of;
pub use self::closing::CloseReason;
pub use self::config::{Config, OnFull};
pub use self::data::COPIES_IN_FLIGHT_MAX;
use self::data::{CopyRound, Data};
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
    turn: Turn,
    access: Access,
    data: Data,
    space: Space,
    operations: Operations,
    policy: Policy,
    ticks: Ticks,
}

type ByVolume<T> = BTreeMap<VolumeId, T>;

impl ServerCore {
    /// A server of `term` with the state that it took over. Its first batch records the start of the term.
    #[must_use]
    pub fn new(term: Term, config: Config, state: State, now: Time, wall: WallMillis) -> Self {
        let turn = Turn::new(term, config, state, now, wall);
        Self {
            access: Access::new(&turn),
            data: Data::new(&turn),
            space: Space::default(),
            operations: Operations::default(),
            policy: Policy::new(&turn),
            ticks: Ticks::new(now),
            turn,
        }
    }

    /// Tells the core what the pool's storage can do. Until then it assumes everything.
    pub fn set_capabilities(&mut self, capabilities: Capabilities) {
        self.turn.set_capabilities(capabilities);
    }

    /// Tells the core which nodes it can have [powered off](Task::PowerOff).
    pub fn set_fence_agents(&mut self, nodes: BTreeSet<Name>) {
        self.access.set_fence_agents(nodes);
    }

    /// Takes one event. `wall` is shown to people, and decides when schedules run.
    pub fn step(&mut self, now: Time, wall: WallMillis, input: Input, out: &mut Vec<Output>) {
        self.access.watch_for_stall(&self.turn, now);
        self.turn.set_time(now, wall);
        if let Input::Frame { conn, .. } = &input {
            self.access.on_heard(&self.turn, *conn);
        }
        let _no_blocking = self.turn.state().forbid_blocking();
        self.take_in(input, Wanted::default(), out);
    }

    /// Starts the work that has gathered since the last turn, and the next batch.
    pub fn end_turn(&mut self, out: &mut Vec<Output>) {
        if self.turn.is_exiting() {
            return;
        }
        let _no_blocking = self.turn.state().forbid_blocking();
        self.resume_suspended(out);
        self.turn.tidy_state();
        // A busy server gets no tick from its shell.
        if self.turn.now() >= self.ticks.next() {
            self.turn.split_batch();
            self.on_tick(out);
        }
        self.copy_out(out);
        self.space.compact(&mut self.turn, &mut self.data, out);
        self.work_in_background(out);
        self.turn.start_queued_tasks(out);
        self.turn.pages().end_turn(out);
        // Grants are not waited for: space may never return, a copy-out may hang, and nothing refers to its data yet.
        if self.turn.is_draining() && self.turn.is_committed() && !self.turn.has_tasks() {
            self.turn.exit(Exit::Drained, out);
        } else {
            self.turn.start_batch(out);
        }
        if self.turn.state().damage().is_some() {
            // Any decision of this turn may rest on the page that could not be read.
            out.clear();
            self.turn.exit(Exit::Damaged, out);
        }
    }

    /// When the core next needs [`Input::Tick`].
    #[must_use]
    pub fn next_deadline(&self) -> Time {
        [self.access.next_silence(&self.turn), self.operations.next_create_deadline()]
            .into_iter()
            .flatten()
            .fold(self.ticks.next(), Time::min)
    }

    /// The state in memory, which is ahead of the journal by the batches in flight.
    #[must_use]
    pub fn state(&self) -> &State {
        self.turn.state()
    }

    /// The term that this server serves.
    #[must_use]
    pub fn term(&self) -> Term {
        self.turn.term()
    }

    /// Whether the server is about to hand over.
    #[must_use]
    pub fn is_draining(&self) -> bool {
        self.turn.is_draining()
    }

    /// Counts the records that concern the catalogue.
    #[must_use]
    pub fn catalogue_changes(&self) -> CatalogueChanges {
        self.turn.catalogue_changes()
    }

    /// The batch with the newest record. Once it [is settled](Self::is_settled), every later term has what [`Self::state`] has now.
    #[must_use]
    pub fn newest_batch(&self) -> BatchId {
        self.turn.newest_batch()
    }

    /// Whether a batch is durable, and the gate was then read as open.
    #[must_use]
    pub fn is_settled(&self, batch: BatchId) -> bool {
        self.turn.is_settled(batch)
    }

    /// Lets the core merge layers. The caller must then call [`Self::take_merge`] after every turn.
    pub fn enable_merging(&mut self) {
        self.space.enable_merging(&mut self.turn, &self.access);
    }

    /// The copy to start now with [`Workbench::merge`](crate::work::Workbench::merge), if any.
    pub fn take_merge(&mut self) -> Option<MergeJob> {
        self.space.take_merge(&self.turn)
    }

    /// Takes the result of that copy. A turn must follow.
    pub fn on_merge_copied(&mut self, now: Time, result: Result<(), MergeFailure>) {
        self.space.on_merge_copied(now, result);
    }

    /// Whether no layer is being merged or waits to be.
    #[must_use]
    pub fn is_all_merged(&self) -> bool {
        self.space.is_all_merged()
    }

    /// The epochs of a volume whose chunks a merge is moving.
    #[must_use]
    pub fn group_in_flux(&self, volume: VolumeId) -> Option<Range<Epoch>> {
        self.space.group_in_flux(volume)
    }

    /// Whether a failure to checksum a layer matters.
    #[must_use]
    pub fn needs_checksums(&self, layer: Layer) -> bool {
        self.space.needs_checksums(&self.turn, layer)
    }

    /// Handles an input, or suspends it before it has any effect if it needs a page of the map. To the parts it then merely arrives late.
    fn take_in(&mut self, input: Input, mut wanted: Wanted, out: &mut Vec<Output>) {
        if self.turn.can_handle(&input, &mut wanted, || self.rehearse(&input)) {
            self.turn.split_batch();
            self.handle(input, out);
            self.route();
        } else {
            self.turn.pages().suspend(input, wanted);
        }
    }

    /// Continues with the inputs and snapshots whose pages have arrived.
    fn resume_suspended(&mut self, out: &mut Vec<Output>) {
        let Some(suspended) = self.turn.pages().take_suspended() else { return };
        for (input, wanted) in suspended {
            self.take_in(input, wanted, out);
        }
        for key in self.turn.pages().ready_snapshots() {
            self.turn.split_batch();
            self.operations.record_if_at_rest(&mut self.turn, &mut self.access, &mut self.data, key);
            self.route();
            // The request may have failed meanwhile, or be draining again.
            self.turn.pages().forget_if_ready(Work::Snapshot(key));
        }
    }

    /// Touches the pages that handling `input` would need.
    fn rehearse(&self, input: &Input) {
        match input {
            Input::Frame { conn, frame: Frame { message: ToServer::Operate { request, .. }, .. } } => {
                let is_operator =
                    self.access.peer(*conn).is_some_and(|peer| peer.attached == Attached::Operator);
                if is_operator {
                    self.operations.rehearse_request(
                        &self.turn,
                        &self.access,
                        &self.data,
                        &self.space,
                        request,
                    );
                    if let OperatorRequest::Policy(request) = request {
                        drop(self.policy.list_policies(&self.turn, &self.space, request));
                    }
                }
            }
            Input::Frame { conn, frame } => {
                self.data.rehearse_frame(&self.turn, &self.access, *conn, &frame.message)
            }
            Input::CopiedOut { copy, result: Ok(zeros) } => {
                self.data.rehearse_copied_out(&self.turn, *copy, zeros)
            }
            Input::Moved { .. } => self.space.rehearse_moved(&self.turn),
            Input::TaskEnded { task, done } => match self.turn.purpose_of(*task) {
                Purpose::FindHoles => {
                    self.turn.state().rehearse(&self.space.records_of_holes(&self.turn, done))
                }
                Purpose::Operation => self.operations.rehearse_new_volume(&self.turn, &self.data, *task),
                Purpose::Fence | Purpose::WatchSpace => {}
            },
            Input::Buried { burial: Burial::Remove { layer }, .. } => {
                self.turn.state().rehearse(&[Record::LayerRemoved { layer: *layer }])
            }
            _ => {}
        }
    }

    fn handle(&mut self, input: Input, out: &mut Vec<Output>) {
        match input {
            _ if self.turn.is_exiting() => {}
            Input::PageRead => self.turn.pages().on_page_read(),
            Input::Accepted { conn } => self.access.on_accepted(&self.turn, conn, out),
            Input::Closed { conn } => self.on_closed(conn),
            Input::Frame { conn, frame } => self.on_frame(conn, frame, out),
            Input::Appended { batch } => self.turn.on_appended(batch, out),
            Input::Gate { batch, open: true } => {
                self.turn.on_gate_open(batch, out);
                self.access.on_batch_settled(&self.turn);
                self.operations.time_creates(&self.turn, batch);
            }
            Input::Gate { open: false, .. } => self.turn.exit(Exit::Deposed, out),
            Input::CopiedOut { copy, result } => self.data.on_copied_out(&mut self.turn, copy, result),
            Input::Moved { failed } => self.space.on_moved(&mut self.turn, failed),
            Input::ArenaGrown { extent, grown } => {
                self.data.on_arena_grown(&mut self.turn, extent, grown);
                if !grown {
                    self.space.on_growth_failed(&mut self.turn);
                }
            }
            Input::TaskEnded { task, done } => match self.turn.end_task(task) {
                Purpose::Fence => self.access.on_fenced(&mut self.turn, task, done),
                Purpose::Operation => self.operations.on_task_ended(
                    &mut self.turn,
                    &mut self.access,
                    &mut self.data,
                    &mut self.space,
                    task,
                    done,
                ),
                Purpose::FindHoles => self.space.on_holes_found(&mut self.turn, &done),
                Purpose::WatchSpace => {
                    if self.space.on_space_seen(&mut self.turn, &self.access, &done) {
                        self.make_space(None);
                    }
                }
            },
            Input::Punched { extents } => self.space.on_punched(&mut self.turn, &mut self.data, extents),
            Input::NotPunched { extents, reason } => {
                self.space.on_not_punched(&mut self.turn, &mut self.data, &extents, &reason)
            }
            Input::HeadRemoved { volume } => {
                self.space.on_head_removed(&mut self.turn, &mut self.data, volume)
            }
            Input::HeadNotRemoved { volume, reason } => {
                self.space.on_head_not_removed(&self.turn, volume, &reason)
            }
            Input::Buried { burial, failed } => {
                self.space.on_buried(&mut self.turn, &mut self.data, burial, failed)
            }
            Input::Summed { layer, failed } => self.space.on_checksummed(&mut self.turn, layer, failed),
            Input::TermsDead { terms } => self.access.end_terms(&mut self.turn, terms),
            Input::CheckpointDue => self.turn.on_checkpoint_due(),
            Input::Drain => {
                self.turn.begin_draining();
                self.space.stop_merging(&mut self.turn);
            }
            Input::Tick => self.on_tick(out),
        }
    }

    /// Passes all news to the parts that it concerns, and runs the steps of confirmed fences.
    fn route(&mut self) {
        self.route_news();
        while self.access.continue_expulsion(&mut self.turn) {
            self.route_news();
        }
    }

    /// The consequences of each item are routed before the next item, so the effects keep the order of their causes.
    fn route_news(&mut self) {
        for news in self.turn.take_news() {
            match news {
                News::Answer(key, result) => {
                    if let Some(result) = self.policy.on_answered(
                        &mut self.turn,
                        &self.access,
                        &mut self.operations,
                        key,
                        result,
                    ) {
                        self.operations.finish_request(&mut self.turn, &self.access, key, result);
                    }
                }
                News::Disconnect(conn, reason) => {
                    self.on_closed(conn);
                    self.turn.after_commit(Output::Close { conn, reason });
                }
                News::SessionEnded(session, attached) => {
                    self.space.excuse_from_recalls(session);
                    self.data.forget_session(&mut self.turn, &self.access, session, attached);
                    if let Some(volume) = attached.writes() {
                        self.operations.on_writer_left(
                            &mut self.turn,
                            &mut self.access,
                            &mut self.data,
                            volume,
                        );
                    }
                }
                News::TermEnded => self.data.on_space_freed(),
                News::CopiedUp(volume, epoch, ranges) => self.space.on_copied_up(volume, epoch, &ranges),
                News::Mergeable(volume, group) => self.space.queue_group(volume, group),
                News::VolumeDeleted(volume) => self.space.on_volume_deleted(&mut self.turn, volume),
            }
            self.route_news();
        }
    }

    fn on_frame(&mut self, conn: ConnId, frame: Frame<ToServer>, out: &mut Vec<Output>) {
        if !self.access.accepts(&mut self.turn, conn, &frame) {
            return;
        }
        let id = frame.id;
        match frame.message {
            ToServer::Identify(identify) => self.on_identify(conn, id, identify, out),
            ToServer::Renew { forgotten } => {
                let all_unique = self.data.writes_without_asking(&self.turn, &self.access, conn);
                self.access.on_renew(&mut self.turn, conn, id, forgotten, all_unique);
            }
            ToServer::Release => {
                let session = self.access.peer(conn).expect("it has identified").session;
                self.access.end_session(&mut self.turn, session);
                self.route();
                self.turn.send(conn, id, FromServer::Released);
                self.turn.disconnect(conn, None);
            }
            ToServer::QueryWrite { ranges } => {
                self.data.on_query_write(&mut self.turn, &self.access, conn, id, ranges)
            }
            ToServer::QueryMap { ranges } => {
                self.data.on_query_map(&mut self.turn, &self.access, conn, id, &ranges)
            }
            ToServer::QueryUnmapped { range } => {
                self.data.on_query_unmapped(&mut self.turn, &self.access, conn, id, range)
            }
            ToServer::Commit { epoch, raised } => {
                self.data.on_commit(&mut self.turn, &self.access, conn, id, epoch, raised)
            }
            ToServer::QuerySnapshotRead { read, ranges } => {
                self.data.on_query_snapshot_read(&mut self.turn, &self.access, conn, id, read, &ranges)
            }
            ToServer::FinishSnapshotRead { read } => {
                self.data.on_finish_snapshot_read(&mut self.turn, &self.access, conn, id, read)
            }
            ToServer::EndSnapshotRead { read } => {
                self.data.on_end_snapshot_read(&mut self.turn, &self.access, conn, id, read)
            }
            ToServer::UploadReadLock { read, ranges } => {
                self.data.on_upload(&mut self.turn, &self.access, conn, id, read, ranges)
            }
            ToServer::UploadDone => self.data.on_upload_done(&mut self.turn, &self.access, conn, id),
            ToServer::Claim(claim, mode) => {
                self.data.on_claim(&mut self.turn, &self.access, conn, claim, mode)
            }
            ToServer::Unclaim(claim) => self.data.on_unclaim(&mut self.turn, &self.access, conn, claim),
            ToServer::Reclaim(claims) => self.data.on_reclaim(&mut self.turn, &self.access, conn, claims),
            ToServer::MergeFollowed(volume) => self.space.on_merge_followed(&self.access, conn, volume),
            ToServer::SnapshotAdviceOk { advice } => {
                self.operations.on_drained(&mut self.turn, &mut self.access, &mut self.data, conn, id, advice)
            }
            ToServer::Presyncing { advice } => {
                self.operations.on_presyncing(&mut self.turn, &self.access, &self.data, conn, id, advice)
            }
            ToServer::Presynced { advice } => {
                self.operations.on_presynced(&mut self.turn, &self.access, &self.data, conn, id, advice)
            }
            ToServer::Operate { sequence, lowest_unanswered, request } => {
                if let Some((key, request)) = self.operations.accept(
                    &mut self.turn,
                    &mut self.access,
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
        let Some(client) = self.access.identify(&mut self.turn, conn, id, identify) else { return };
        self.data.on_admitted(&client);
        if let Some(older) = client.superseded {
            self.drop_connection(older, Some(CloseReason::Superseded), out);
        }
        let draining = client.attached.writes().filter(|volume| self.operations.is_being_drained(*volume));
        let all_unique = self.data.writes_without_asking(&self.turn, &self.access, conn);
        self.access.welcome(&mut self.turn, conn, id, all_unique, draining.is_some());
        if let Some(volume) = draining {
            self.operations.drain_newcomer(&mut self.turn, &mut self.access, &mut self.data, volume, conn);
        }
        self.route();
        self.space.repeat_recalls(&mut self.turn, &self.access, client.session);
    }

    fn on_request(&mut self, key: RequestKey, request: OperatorRequest) {
        let result = match request {
            OperatorRequest::Policy(PolicyRequest::CreateFrozen { targets, token }) => {
                return self.policy.create_frozen(
                    &mut self.turn,
                    &mut self.access,
                    &mut self.data,
                    &mut self.operations,
                    key,
                    targets,
                    token,
                );
            }
            OperatorRequest::Policy(PolicyRequest::AwaitFreeze(held)) => {
                self.policy.on_await_freeze(&mut self.turn, &self.access, key, held);
                return self.advance_freezes();
            }
            OperatorRequest::Policy(request) => self.policy.on_policy(
                &mut self.turn,
                &mut self.access,
                &self.data,
                &self.space,
                &mut self.operations,
                key,
                request,
            ),
            OperatorRequest::VolumeRename { from, to } => {
                self.policy.rename_volume(&mut self.turn, &self.access, &self.operations, &from, to)
            }
            OperatorRequest::SnapshotRename { target, to } => {
                self.policy.keep_renamed_snapshot(&mut self.turn, &self.operations, &target, to)
            }
            request => {
                return self.operations.dispatch(
                    &mut self.turn,
                    &mut self.access,
                    &mut self.data,
                    &mut self.space,
                    key,
                    request,
                );
            }
        };
        self.turn.answer(key, result);
    }

    fn on_closed(&mut self, conn: ConnId) {
        let Some(peer) = self.access.remove_connection(&self.turn, conn) else { return };
        self.data.forget_connection(conn);
        if let Some(volume) = peer.attached.writes() {
            self.operations.on_writer_disconnected(
                &mut self.turn,
                &self.access,
                &self.data,
                volume,
                peer.session,
            );
            self.data.cancel_claims(&mut self.turn, &self.access, volume, peer.session);
        }
    }

    /// Closes a connection at once, without waiting for the open batch.
    fn drop_connection(&mut self, conn: ConnId, reason: Option<CloseReason>, out: &mut Vec<Output>) {
        self.on_closed(conn);
        out.push(Output::Close { conn, reason });
    }

    fn on_tick(&mut self, out: &mut Vec<Output>) {
        for (conn, reason) in self.access.silent_connections(&self.turn) {
            self.drop_connection(conn, reason, out);
        }
        self.operations.expire_creates(&mut self.turn, &mut self.access, &mut self.data);
        self.route();
        self.policy.keep_clock(&mut self.turn);
        self.policy.follow_patterns_when_due(&mut self.turn);
        for (number, volumes) in self.policy.due_runs(&self.turn) {
            self.turn.split_batch();
            self.policy.begin_run(
                &mut self.turn,
                &mut self.access,
                &mut self.data,
                &mut self.operations,
                number,
                volumes,
            );
            self.route();
        }
        self.advance_freezes();
        self.policy.expire_trash(&mut self.turn);
        self.access.fence_earlier_servers(&mut self.turn);
        self.space.on_tick(&mut self.turn);
        let is_sweep_due = self.ticks.tick(self.turn.now());
        if is_sweep_due {
            self.access.sweep_operators(&mut self.turn);
            self.turn.pages().sweep();
            self.data.on_space_freed();
        }
        self.route();
        if is_sweep_due {
            self.check_invariants();
        }
    }

    fn advance_freezes(&mut self) {
        self.route();
        self.policy.advance_freeze_jobs(
            &mut self.turn,
            &mut self.access,
            &mut self.data,
            &mut self.operations,
        );
        self.route();
        self.policy.instruct_hooks(&mut self.turn);
        self.route();
    }

    fn copy_out(&mut self, out: &mut Vec<Output>) {
        let mut round = CopyRound::default();
        while let Some(volume) = self.data.start_copies(&mut self.turn, &mut round, out) {
            let space_is_coming =
                self.space.space_may_come_back(&self.turn, &self.access) || self.make_space(Some(volume));
            if !self.data.resolve_shortage(&mut self.turn, &mut round, space_is_coming) {
                break;
            }
        }
    }

    /// Gives up a trashed volume or a snapshot, if the settings allow it. Returns whether space is on its way.
    fn make_space(&mut self, asking: Option<VolumeId>) -> bool {
        match self.space.choose_victim(&self.turn, &self.access, asking) {
            None => return false,
            Some(Victim::NotYet) => {}
            Some(Victim::Trashed(volume)) => {
                self.policy.purge_unasked(&mut self.turn, volume, Actor::FullPool)
            }
            Some(Victim::Snapshot(volume, epoch)) => {
                self.operations.drop_snapshot(&mut self.turn, &self.access, &mut self.data, volume, epoch)
            }
        }
        self.route();
        true
    }

    /// Does one slice if no batch is in flight or a tick has passed, so background work never delays a request for long.
    fn work_in_background(&mut self, out: &mut Vec<Output>) {
        if self.turn.is_draining() || !(self.ticks.is_slice_due() || self.turn.is_committed()) {
            return;
        }
        self.operations.tidy_staging(&mut self.turn, &self.access, &self.space);
        self.operations.remove_deferred(&mut self.turn, &self.access, &mut self.data);
        self.policy.purge_slice(&mut self.turn, &self.access, &mut self.data, &self.space, &self.operations);
        self.policy.prune_slice(&mut self.turn, &self.access, &mut self.data, &self.operations);
        self.route();
        let is_finished = self.space.work_slice(&mut self.turn, &self.access, &mut self.data, out);
        self.ticks.on_slice(is_finished);
        self.route();
    }

    /// The checks that walk a whole table run once a second.
    fn check_invariants(&self) {
        self.access.check_invariants();
        self.data.check_invariants();
        self.space.check_invariants();
        self.operations.check_invariants();
        self.policy.check_invariants();
    }
}
