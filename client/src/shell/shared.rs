//! The core of one attachment behind its mutex, and carrying out what the core says.
//!
//! A caller with an event takes the lock, steps the core, and carries out the outputs in order. I/O starts after the lock is released.
//! It is polled once on the spot, which is enough for the page cache, and otherwise gets a task. Its result is the next event.

use std::collections::{BTreeMap, VecDeque};
use std::ops::Range;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::task::{Context, Poll, Waker};

use bytes::{Bytes, BytesMut};
use csnap_proto::message::volume::{Base, Geometry};
use csnap_proto::{ChunkRange, Layer, Target, Term, Time, frame};
use csnap_storage::pool::PoolStorage;
use csnap_transport::os;
use parking_lot::{Mutex, MutexGuard};
use tokio::runtime::Handle;
use tokio::sync::{Notify, oneshot};

use super::answer::Answer;
use super::base::BaseReader;
use super::config::{ClientConfig, Reactor, Sharing};
use super::fast::FastPath;
use super::mark::Mark;
use super::redo::Redo;
use super::room::{self, Room};
use super::status::Lookahead;
use crate::core::{
    ClientCore, ConnId, Input, IoFailure, IoId, IoOp, Op, Output, Request, RequestError, RequestKey,
};
use crate::files::{BlockRun, Files, Found, Host, Job, merge_reads};

/// What one attachment's tasks and callers share.
pub(super) struct Shared {
    pub(super) target: Target,
    pub(super) runtime: Handle,
    pub(super) room: Room,
    /// As the core knows it.
    pub(super) size_bytes: AtomicU64,
    /// The fields of the volume's `Limit`, which every request reads.
    pub(super) limit: [AtomicU64; 2],
    /// It is one of several writers.
    pub(super) is_multi: bool,
    /// No write can go into a cache: the pool is shared.
    pub(super) is_direct: bool,
    pub(super) reads_from_cache: bool,
    pub(super) files: Files<PoolStorage>,
    base: BaseReader,
    pub(super) redo: Redo,
    state: Mutex<State>,
    /// The driver has something to send, to ask for, or a new deadline.
    pub(super) wake: Notify,
    /// Attached, grown, wanted, ended or released.
    changed: Notify,
}

pub(super) struct State {
    pub(super) core: ClientCore,
    /// Of the core, not carried out yet.
    outputs: Vec<Output>,
    waiters: BTreeMap<RequestKey, Waiter>,
    last_key: RequestKey,
    pub(super) fast: FastPath,
    pub(super) lookahead: Lookahead,
    pub(super) mark: Option<Mark>,
    /// The connection that counts, with what is to be sent on it.
    pub(super) conn: Option<(ConnId, BytesMut)>,
    /// A server is needed; not this one.
    pub(super) wanted: Option<Term>,
    pub(super) attached: Option<Geometry>,
    pub(super) ended: Option<RequestError>,
    /// Another client waits for the volume.
    pub(super) is_wanted: bool,
    pub(super) release_begun: bool,
    pub(super) released: bool,
    last_conn: ConnId,
    /// When the driver next wakes by itself.
    pub(super) deadline: Option<Time>,
    /// When the core was last stepped. `None` in a single-host pool, where a file lock keeps a successor out, and on storage that
    /// fences, whose refusal also ends the process.
    last_step: Option<Time>,
}

/// The caller's side of a request.
struct Waiter {
    /// The bytes that the request changes.
    changes: Option<Range<u64>>,
    data: Bytes,
    answer: Answer,
    done: oneshot::Sender<Done>,
    /// None for a release, which must not wait.
    _place: Option<room::Place>,
}

/// How a request ended.
type Done = Result<Answer, RequestError>;

/// An I/O that the core has started.
type Io = (IoId, Job<PoolStorage>);

impl Shared {
    pub(super) fn new(
        core: ClientCore,
        target: Target,
        config: &ClientConfig,
        reactor: &Reactor,
        files: Files<PoolStorage>,
    ) -> Self {
        let state = State {
            core,
            outputs: Vec::new(),
            waiters: BTreeMap::new(),
            last_key: RequestKey(0),
            fast: FastPath::default(),
            lookahead: Lookahead::default(),
            mark: None,
            conn: None,
            wanted: None,
            attached: None,
            ended: None,
            is_wanted: false,
            release_begun: false,
            released: false,
            last_conn: ConnId(0),
            deadline: None,
            last_step: (config.shared && csnap_storage::pool::is_directory(&config.pool)).then(os::now),
        };
        Self {
            is_multi: config.sharing == Sharing::Multi && target.snapshot.is_none(),
            is_direct: config.shared,
            reads_from_cache: config.reads_from_cache(),
            target,
            runtime: reactor.runtime.clone(),
            room: Room::new(),
            limit: Default::default(),
            size_bytes: AtomicU64::new(0),
            files,
            base: BaseReader::new(config.clone(), reactor.clone()),
            redo: Redo::default(),
            state: Mutex::new(state),
            wake: Notify::new(),
            changed: Notify::new(),
        }
    }

    pub(super) fn lock(&self) -> MutexGuard<'_, State> {
        self.state.lock()
    }

    /// Takes an event in.
    pub(super) fn drive(self: &Arc<Self>, input: Input) {
        let mut state = self.lock();
        state.step(input);
        self.proceed(state);
    }

    /// Carries out the core's outputs, and then whatever follows from I/O that completes at once.
    pub(super) fn proceed(self: &Arc<Self>, state: MutexGuard<'_, State>) {
        let mut started = VecDeque::new();
        self.carry_out_all(state, &mut started);
        while let Some((id, job)) = started.pop_front() {
            let (op, shared) = (job.op(), self.clone());
            let mut work = Box::pin(async move { shared.files.perform(job, &*shared).await });
            match work.as_mut().poll(&mut Context::from_waker(Waker::noop())) {
                Poll::Ready(result) => self.carry_out_all(self.finish(id, op, result), &mut started),
                Poll::Pending => {
                    let shared = self.clone();
                    self.runtime.spawn(async move {
                        let result = work.await;
                        shared.proceed(shared.finish(id, op, result));
                    });
                }
            }
        }
    }

    fn finish(&self, io: IoId, op: IoOp, result: Result<Found, IoFailure>) -> MutexGuard<'_, State> {
        let mut state = self.lock();
        if matches!(result, Ok(Found::Noted)) {
            state.step(Input::Noted { io });
        }
        let waiter = op.request().and_then(|request| state.waiters.get_mut(&request));
        let result = result.map(|found| waiter.map_or((), |waiter| waiter.answer.add(op, found)));
        state.step(Input::IoDone { io, result });
        state
    }

    fn carry_out_all(self: &Arc<Self>, mut state: MutexGuard<'_, State>, started: &mut VecDeque<Io>) {
        let earlier = started.len();
        state.update_mark(false);
        self.files.on_merged(&state.core.take_merged_layers());
        while !state.outputs.is_empty() {
            for output in std::mem::take(&mut state.outputs) {
                self.carry_out(&mut state, output, started);
            }
        }
        if started.len() > earlier + 1 {
            merge_reads(started.range_mut(earlier..).map(|(_, job)| job));
        }
        if state.core.next_deadline().is_some_and(|next| state.deadline.is_none_or(|known| next < known)) {
            self.wake.notify_one();
        }
    }

    fn carry_out(self: &Arc<Self>, state: &mut State, output: Output, started: &mut VecDeque<Io>) {
        match output {
            Output::OpenFast { all_unique } => state.fast.open(all_unique),
            Output::StartIo { io, op: IoOp::StopFast } => state.stop_fast(io),
            Output::StartIo { io, op } => started.extend(self.start(state, io, op)),
            Output::Complete { request, result } => {
                let waiter = state.waiters.remove(&request).expect("a request waits until it completes");
                state.update_mark(result.is_ok());
                waiter.changes.into_iter().for_each(|bytes| state.lookahead.on_changed(bytes));
                // The caller may have given up; what was done stays done.
                let _ = waiter.done.send(result.map(|()| waiter.answer));
            }
            Output::NewLayer { layer } => self.files.set_layer(layer),
            Output::NeedServer { suspect } => {
                state.wanted = Some(suspect);
                self.wake.notify_one();
            }
            Output::Send { conn, frame } => {
                if let Some((_, out)) = state.conn.as_mut().filter(|(mine, _)| *mine == conn) {
                    frame::encode(&frame, out);
                    self.wake.notify_one();
                }
            }
            Output::Disconnect { conn, why } => {
                state.conn.take_if(|(mine, _)| *mine == conn);
                if state.attached.is_some() {
                    tracing::info!(target = %self.target, why, "left the server");
                }
                self.wake.notify_one();
            }
            Output::Attached { geometry, epoch } => {
                tracing::debug!(target = %self.target, volume = %geometry.volume, "the server has the session");
                if let Some(layer) = geometry.layer(epoch).filter(|_| self.target.snapshot.is_none()) {
                    self.files.set_layer(layer);
                }
                self.set_size(geometry.size_bytes);
                state.attached = Some(geometry);
            }
            Output::Grown { size_bytes } => self.set_size(size_bytes),
            Output::Ended(error) => self.on_ended(state, error),
            Output::PlacesForgotten => {
                state.lookahead.forget();
                self.files.close_unwritten();
                let shared = self.clone();
                self.runtime.spawn(async move { drop(shared.base.take().await) });
            }
            Output::Limit(limit) => {
                self.limit[0].store(limit.iops, Ordering::Relaxed);
                self.limit[1].store(limit.bytes_per_second, Ordering::Relaxed);
            }
            Output::Wanted => {
                state.is_wanted = true;
                self.changed.notify_waiters();
            }
        }
    }

    /// `None` if the I/O is for a caller that has given up. A client that lost its connection repeats its writes over another, and
    /// then writes other data: the abandoned write must not begin after that.
    fn start(&self, state: &mut State, id: IoId, op: IoOp) -> Option<Io> {
        let waiter = op.request().map(|request| &state.waiters[&request]);
        if waiter.is_some_and(|waiter| waiter.done.is_closed()) {
            state.step(Input::IoDone {
                io: id,
                result: Err(IoFailure::Media("the caller gave up".to_owned())),
            });
            return None;
        }
        let job = self.files.job(op, waiter.map(|waiter| waiter.data.clone()).unwrap_or_default());
        Some((id, job.copying(state.core.take_chunks_ahead(id)).dropping(state.core.take_notes(id))))
    }

    fn set_size(&self, size_bytes: u64) {
        self.files.set_size(size_bytes);
        self.size_bytes.store(size_bytes, Ordering::Release);
        self.changed.notify_waiters();
    }

    fn on_ended(self: &Arc<Self>, state: &mut State, error: RequestError) {
        match &error {
            // The caller is told, and may ask again soon.
            RequestError::Refused(_) => tracing::debug!(target = %self.target, %error, "not attached"),
            _ => tracing::warn!(target = %self.target, %error, "the attachment ended"),
        }
        if matches!(error, RequestError::Lost(_)) && state.core.needs_no_server() {
            csnap_storage::fenced::on_session_ended();
        }
        state.ended = Some(error);
        // The space of a deleted snapshot waits for its readers' sessions, and an idle guest may never leave.
        if self.target.snapshot.is_some() && state.attached.is_some() {
            let shared = self.clone();
            self.runtime.spawn(async move { shared.start_release() });
        }
        self.changed.notify_waiters();
    }

    /// Waits until `found` finds something in the state; looked at when the attachment begins, grows, is wanted, ends or is released.
    pub(super) async fn wait_for<T>(&self, found: impl Fn(&State) -> Option<T>) -> T {
        loop {
            let changed = self.changed.notified();
            if let Some(it) = found(&self.lock()) {
                return it;
            }
            changed.await;
        }
    }

    /// Hands a request to the core once there is room, and waits for its end.
    pub(super) async fn request(self: &Arc<Self>, op: Op, offset: u64, len: u64, data: Bytes) -> Done {
        let is_durable = matches!(
            op,
            Op::Flush | Op::Write { fua: true } | Op::Trim { fua: true } | Op::WriteZeroes { fua: true, .. }
        );
        let reports_loss = is_durable && self.redo.has_loss();
        if reports_loss {
            self.files.fail_syncs("the storage lost writes made by the previous process");
        }
        let done = self.submit(op, offset, len, data).await;
        if reports_loss && matches!(done, Err(RequestError::Media(_))) {
            self.redo.forget_loss();
        }
        done
    }

    /// As [`Self::request`], but never reports what an earlier process lost.
    pub(super) async fn submit(self: &Arc<Self>, op: Op, offset: u64, len: u64, data: Bytes) -> Done {
        let place = self.room.enter(op, data.len()).await;
        self.begin((op, offset, len), data, Some(place)).await.expect("the core completes every request")
    }

    fn begin(
        self: &Arc<Self>,
        (op, offset, len): (Op, u64, u64),
        data: Bytes,
        place: Option<room::Place>,
    ) -> oneshot::Receiver<Done> {
        let (done, receiver) = oneshot::channel();
        let mut state = self.lock();
        let key = RequestKey(state.last_key.0 + 1);
        state.last_key = key;
        let is_change = matches!(op, Op::Write { .. } | Op::Trim { .. } | Op::WriteZeroes { .. });
        let changes = is_change.then(|| offset..offset.saturating_add(len));
        state.waiters.insert(key, Waiter { changes, data, answer: Answer::default(), done, _place: place });
        state.step(Input::Request(Request { key, op, offset, len }));
        self.proceed(state);
        receiver
    }

    /// Begins the release unless it has begun. The driver and a task of its own see it through.
    pub(super) fn start_release(self: &Arc<Self>) {
        if std::mem::replace(&mut self.lock().release_begun, true) {
            return;
        }
        let (done, shared) = (self.begin((Op::Release, 0, 0), Bytes::new(), None), self.clone());
        self.runtime.spawn(async move {
            let _ = done.await;
            if let Some(base) = shared.base.take().await {
                let _ = base.release().await; // Nothing was written through it.
            }
            shared.files.close().await;
            shared.redo.remove();
            if let Some(mark) = shared.lock().mark.take() {
                mark.close();
            }
            shared.lock().released = true;
            shared.wake.notify_one();
            shared.changed.notify_waiters();
        });
    }
}

impl Host for Shared {
    async fn read_base(&self, base: Base, bytes: Range<u64>) -> Result<Bytes, IoFailure> {
        self.base.read(base, bytes).await
    }

    async fn base_runs(&self, base: Base, bytes: Range<u64>) -> Result<Vec<BlockRun>, IoFailure> {
        self.base.runs(base, bytes).await
    }

    fn record_copy_up(&self, layer: Layer, chunks: ChunkRange) -> Result<(), IoFailure> {
        let noted = self.redo.note(layer.epoch, chunks);
        noted.map_err(|error| match error.kind() {
            std::io::ErrorKind::StorageFull => IoFailure::NoSpace,
            _ => IoFailure::Media(format!("cannot record copied-up chunks in the redo file: {error}")),
        })
    }

    fn discard_records(&self) {
        self.redo.remove();
    }
}

impl State {
    pub(super) fn update_mark(&mut self, is_acknowledging: bool) {
        if let (Some(mark), Some(has_uncommitted)) = (&mut self.mark, self.core.has_uncommitted()) {
            mark.update(has_uncommitted, is_acknowledging);
        }
    }

    /// Steps the core. [`Shared::proceed`] must follow.
    pub(super) fn step(&mut self, input: Input) {
        let now = os::now();
        if let Some(last_step) = &mut self.last_step
            && now.since(std::mem::replace(last_step, now)) >= self.core.stall_timeout()
        {
            self.core.step(now, Input::Stalled, &mut self.outputs);
        }
        self.core.step(now, input, &mut self.outputs);
    }

    /// When the driver must step the core at the latest. It also wakes without work, so that idleness is not taken for a stall.
    pub(super) fn next_wake(&self) -> Option<Time> {
        let heartbeat = self.last_step.map(|last_step| last_step.after(self.core.stall_timeout() / 2));
        self.core.next_deadline().into_iter().chain(heartbeat).min()
    }

    /// Nothing is left to be said to any server.
    pub(super) fn is_over(&self) -> bool {
        self.released || (self.conn.is_none() && self.core.needs_no_server())
    }

    /// A new connection takes the place of whatever there was.
    pub(super) fn add_conn(&mut self) -> ConnId {
        self.last_conn = ConnId(self.last_conn.0 + 1);
        self.conn = Some((self.last_conn, BytesMut::new()));
        self.wanted = None;
        self.last_conn
    }

    /// Moves what is to be sent on `conn` to `unsent`; `false` if that connection does not count any more.
    pub(super) fn take_unsent(&mut self, conn: ConnId, unsent: &mut BytesMut) -> bool {
        let Some((_, out)) = self.conn.as_mut().filter(|(mine, _)| *mine == conn) else { return false };
        unsent.unsplit(out.split());
        true
    }
}
