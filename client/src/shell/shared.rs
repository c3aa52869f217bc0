//! The core behind its mutex. Whoever has an event takes the lock, steps, and carries the outputs out in order before
//! letting go: nothing in that blocks. I/O goes to threads that may block and comes back as an event; frames go to a buffer
//! that the driver sends.

mod start;

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use bytes::{Bytes, BytesMut};
use csnap_proto::message::volume::{Geometry, Head, Place};
use csnap_proto::{Layer, Target, Term, Time, frame};
use tokio::runtime::Handle;
use tokio::sync::{Notify, oneshot};

use self::start::Started;
use super::base::BaseReader;
use super::clock;
use super::gate::Gate;
use super::heads::Heads;
use super::redo::Redo;
use super::room::{self, Room};
use super::threads::{DISK_THREADS_MAX, Threads};
use super::volume::{ClientConfig, Sharing, start_release};
use crate::core::{ClientCore, ConnId, Input, IoId, IoOp, Op, Output, Request, RequestError, RequestKey};
use crate::head::{BlockRun, HeadFile};

/// What one attachment's tasks and callers share.
#[derive(Debug)]
pub(super) struct Shared {
    pub(super) target: Target,
    pub(super) runtime: Handle,
    /// For whatever may wait for the disk.
    pub(super) threads: Arc<Threads>,
    /// But for writes into the page cache, which have one: file systems take them one at a time, each in less than it takes to wake
    /// a thread.
    writer: Arc<Threads>,
    pub(super) room: Room,
    pub(super) gate: Gate,
    pub(super) written_bytes: AtomicU64,
    /// As the core knows it.
    pub(super) size_bytes: AtomicU64,
    /// It writes a thin volume.
    is_thin: AtomicBool,
    /// It is one of several writers.
    pub(super) is_multi: bool,
    pub(super) heads: Heads,
    pub(super) base: BaseReader,
    pub(super) redo: Redo,
    state: Mutex<State>,
    /// The driver has something to send, to ask for, or a new deadline.
    pub(super) wake: Notify,
    /// Attached, ended or released.
    changed: Notify,
}

#[derive(Debug)]
pub(super) struct State {
    core: ClientCore,
    outputs: Vec<Output>,
    waiters: BTreeMap<RequestKey, Waiter>,
    last_key: RequestKey,
    /// The caller of this request is here, and its thread may do what needs no waiting.
    begins: Option<RequestKey>,
    /// That, if there is any.
    at_once: Option<(Arc<HeadFile>, Started)>,
    /// I/O that waits for the head to be opened and locked. So does the sync of a drain, though nothing was written yet: who
    /// has the lock may still write, and who had it and died has left data that no snapshot may rely on before it is synced.
    held: Vec<(IoId, IoOp)>,
    /// The head could not be opened: I/O on it fails with this.
    no_head: Option<RequestError>,
    /// What is written is this layer beside the head.
    layer: Option<Layer>,
    /// It is being made.
    makes_layer: bool,
    stop_fast: Option<IoId>,
    /// The connection that counts, with what is to be sent on it.
    pub(super) conn: Option<(ConnId, BytesMut)>,
    /// A server is needed; not this one.
    pub(super) wanted: Option<Term>,
    pub(super) attached: Option<Geometry>,
    pub(super) ended: Option<RequestError>,
    /// Another one waits for the volume.
    pub(super) is_wanted: bool,
    pub(super) release_begun: bool,
    pub(super) released: bool,
    last_conn: ConnId,
    /// When the driver next wakes by itself.
    pub(super) deadline: Option<Time>,
}

/// The caller's side of a request.
#[derive(Debug)]
struct Waiter {
    data: Bytes,
    answer: Answer,
    done: oneshot::Sender<Done>,
    /// None for a release, which must not wait.
    place: Option<room::Place>,
}

/// What a request brought.
#[derive(Debug, Default)]
pub(super) struct Answer {
    /// What was read, by position in its buffer.
    pub(super) parts: Vec<(u64, Bytes)>,
    /// What of a range takes space, by offset: of each its length, and its runs, which may end earlier.
    pub(super) runs: BTreeMap<u64, (u64, Vec<BlockRun>)>,
}

impl Waiter {
    /// Takes in what was read; a read that was started over brings the same bytes again, perhaps cut otherwise.
    fn add_part(&mut self, at: u64, bytes: Bytes) {
        let end = at + bytes.len() as u64;
        let parts = &mut self.answer.parts;
        parts.retain(|(other, old)| *other >= end || other + old.len() as u64 <= at);
        parts.push((at, bytes));
    }

    /// The same for what takes space.
    fn add_runs(&mut self, at: u64, len: u64, found: Vec<BlockRun>) {
        let runs = &mut self.answer.runs;
        let before = runs.range(..at + len).rev().take_while(|(other, (old, _))| *other + old > at);
        for other in before.map(|(other, _)| *other).collect::<Vec<_>>() {
            runs.remove(&other);
        }
        runs.insert(at, (len, found));
    }
}

/// How a request ended.
type Done = Result<Answer, RequestError>;

impl Shared {
    pub(super) fn new(core: ClientCore, target: Target, config: &ClientConfig) -> Self {
        let state = State {
            core,
            outputs: Vec::new(),
            waiters: BTreeMap::new(),
            last_key: RequestKey(0),
            begins: None,
            at_once: None,
            held: Vec::new(),
            no_head: None,
            layer: None,
            makes_layer: false,
            stop_fast: None,
            conn: None,
            wanted: None,
            attached: None,
            ended: None,
            is_wanted: false,
            release_begun: false,
            released: false,
            last_conn: ConnId(0),
            deadline: None,
        };
        let runtime = Handle::current();
        Self {
            is_multi: config.sharing == Sharing::Multi && target.snapshot.is_none(),
            target,
            threads: Arc::new(Threads::new(runtime.clone(), DISK_THREADS_MAX - 1)),
            writer: Arc::new(Threads::new(runtime.clone(), 1)),
            runtime,
            room: Room::new(),
            gate: Gate::default(),
            written_bytes: AtomicU64::new(0),
            size_bytes: AtomicU64::new(0),
            is_thin: AtomicBool::new(false),
            heads: Heads::new(config.data()),
            base: BaseReader::new(config.clone()),
            redo: Redo::default(),
            state: Mutex::new(state),
            wake: Notify::new(),
            changed: Notify::new(),
        }
    }

    pub(super) fn lock(&self) -> MutexGuard<'_, State> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Whether chunks may lie elsewhere than on the head.
    pub(super) fn is_thin(&self) -> bool {
        self.is_thin.load(Ordering::Relaxed)
    }

    /// Takes an event in.
    pub(super) fn drive(self: &Arc<Self>, input: Input) {
        self.drive_locked(&mut self.lock(), input);
    }

    fn drive_locked(self: &Arc<Self>, state: &mut State, input: Input) {
        let State { core, outputs, .. } = state;
        core.step(clock::now(), input, outputs);
        while !state.outputs.is_empty() {
            for output in std::mem::take(&mut state.outputs) {
                self.carry_out(state, output);
            }
        }
        let next = state.core.next_deadline();
        if next.is_some_and(|next| state.deadline.is_none_or(|known| next < known)) {
            self.wake.notify_one();
        }
    }

    fn carry_out(self: &Arc<Self>, state: &mut State, output: Output) {
        match output {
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
                let is_thin = self.target.snapshot.is_none() && matches!(geometry.head, Head::Thin { .. });
                self.is_thin.store(is_thin, Ordering::Relaxed);
                tracing::debug!(target = %self.target, volume = %geometry.volume, "the server has the session");
                state.layer = geometry.layer(epoch).filter(|_| is_thin);
                self.size_bytes.store(geometry.size_bytes, Ordering::Release);
                state.attached = Some(geometry);
                self.changed.notify_waiters();
            }
            Output::Ended(error) => {
                match &error {
                    // Whoever asked is told, and may ask again soon.
                    RequestError::Refused(_) => {
                        tracing::debug!(target = %self.target, %error, "not attached")
                    }
                    _ => tracing::warn!(target = %self.target, %error, "the attachment ended"),
                }
                state.ended = Some(error);
                self.heads.end();
                // The space of a snapshot that is gone waits for its readers' sessions, and an idle guest may never leave.
                if self.target.snapshot.is_some() && state.attached.is_some() {
                    let shared = self.clone();
                    self.runtime.spawn(async move { start_release(&shared) });
                }
                self.changed.notify_waiters();
            }
            Output::NewLayer { layer } => {
                state.layer = Some(layer);
                self.heads.set_written(None);
            }
            Output::Grown { size_bytes } => {
                self.size_bytes.store(size_bytes, Ordering::Release);
                self.changed.notify_waiters();
            }
            Output::PlacesForgotten => self.close_places(),
            Output::Wanted => {
                state.is_wanted = true;
                self.changed.notify_waiters();
            }
            Output::OpenFast { all_unique } => self.gate.open(all_unique),
            Output::StartIo { io, op: IoOp::StopFast } => {
                state.stop_fast = Some(io);
                self.gate.close();
                self.check_stopped(state);
            }
            Output::StartIo { io, op } => self.start_io(state, io, op),
            Output::Complete { request, result } => self.complete(state, request, result),
        }
    }

    /// What is still needed is opened again.
    fn close_places(self: &Arc<Self>) {
        let shared = self.clone();
        self.runtime.spawn(async move {
            drop(shared.base.take().await);
            shared.threads.clone().run(move || shared.heads.layers.close());
        });
    }

    fn complete(&self, state: &mut State, request: RequestKey, result: Result<(), RequestError>) {
        let waiter = state.waiters.remove(&request).expect("a request waits until it completes");
        drop((waiter.data, waiter.place));
        // Nobody listens when the caller gave up; what was done stays done.
        let _ = waiter.done.send(result.map(|()| waiter.answer));
    }

    /// Reports that no fast write is in flight, if that was asked for and is so.
    fn check_stopped(self: &Arc<Self>, state: &mut State) {
        if self.gate.is_quiet()
            && let Some(io) = state.stop_fast.take()
        {
            let State { core, outputs, .. } = state;
            core.step(clock::now(), Input::IoDone { io, result: Ok(()) }, outputs);
        }
    }

    /// What is written beside the head, if that is a layer.
    pub(super) fn layer(&self) -> Option<Layer> {
        self.lock().layer
    }

    /// The head is open, and so is `layer`, if somebody wrote there before: what waited for it begins. `false` if another layer is
    /// to be written by now.
    pub(super) fn set_head(
        self: &Arc<Self>,
        head: &Arc<HeadFile>,
        layer: Option<Layer>,
        written: Option<Arc<HeadFile>>,
    ) -> bool {
        let mut state = self.lock();
        if state.layer != layer {
            return false;
        }
        self.heads.set_written(if layer.is_none() { Some(head.clone()) } else { written });
        self.heads.set_first(head.clone());
        for (io, op) in std::mem::take(&mut state.held) {
            self.start_io(&mut state, io, op);
        }
        self.drive_locked(&mut state, Input::Tick);
        true
    }

    /// The head cannot be opened: I/O on it fails.
    pub(super) fn set_no_head(self: &Arc<Self>, error: RequestError) {
        let mut state = self.lock();
        state.no_head = Some(error);
        for (io, op) in std::mem::take(&mut state.held) {
            self.start_io(&mut state, io, op);
        }
        self.drive_locked(&mut state, Input::Tick);
    }

    /// The session is given back. The head closes; its lock goes when the last I/O through it has returned. Closing a block
    /// device writes out what is left in its cache.
    pub(super) fn on_released(self: &Arc<Self>) {
        let shared = self.clone();
        self.threads.run(move || {
            shared.heads.close();
            shared.redo.remove();
            shared.lock().released = true;
            shared.wake.notify_one();
            shared.changed.notify_waiters();
        });
    }

    /// Waits until `found` finds something in the state; looked at when the attachment begins, grows, is wanted, ends or is released.
    pub(super) async fn wait_for<T>(&self, found: impl Fn(&State) -> Option<T>) -> T {
        loop {
            let changed = self.changed.notified();
            tokio::pin!(changed);
            changed.as_mut().enable();
            if let Some(it) = found(&self.lock()) {
                return it;
            }
            changed.await;
        }
    }

    /// Hands a request to the core once there is room, and waits for its end.
    pub(super) async fn request(self: &Arc<Self>, op: Op, offset: u64, len: u64, data: Bytes) -> Done {
        let place = self.room.enter(op, data.len()).await;
        let done = self.begin(op, offset, len, data, Some(place));
        let done = done.await.expect("the core completes every request");
        if let Err(RequestError::Media(_)) = done {
            self.redo.forget_loss();
        }
        done
    }

    /// Hands the release to the core.
    pub(super) fn begin_release(self: &Arc<Self>) -> oneshot::Receiver<Done> {
        self.begin(Op::Release, 0, 0, Bytes::new(), None)
    }

    fn begin(
        self: &Arc<Self>,
        op: Op,
        offset: u64,
        len: u64,
        data: Bytes,
        place: Option<room::Place>,
    ) -> oneshot::Receiver<Done> {
        let (done, receiver) = oneshot::channel();
        let mut state = self.lock();
        let key = RequestKey(state.last_key.0 + 1);
        state.last_key = key;
        state.waiters.insert(key, Waiter { data, answer: Answer::default(), done, place });
        state.begins = Some(key);
        self.drive_locked(&mut state, Input::Request(Request { key, op, offset, len }));
        state.begins = None;
        let at_once = state.at_once.take();
        drop(state);
        if let Some((head, started)) = at_once {
            self.raise_here(head, started);
        }
        receiver
    }

    /// A fast read or write was the last to leave the closed gate.
    pub(super) fn on_gate_left(self: &Arc<Self>) {
        let mut state = self.lock();
        self.check_stopped(&mut state);
        self.drive_locked(&mut state, Input::Tick);
    }
}

impl State {
    pub(super) fn core(&self) -> &ClientCore {
        &self.core
    }

    /// See [`ClientCore::known_unique`]. Whoever holds the lock holds it for a step, or while memory is copied.
    pub(super) fn knows_unique(&mut self, offset: u64, len: u64) -> bool {
        self.core.known_unique(offset, len)
    }

    /// See [`ClientCore::find`].
    pub(super) fn find(&mut self, offset: u64, len: u64) -> Option<(u64, Place)> {
        self.core.find(offset, len)
    }

    /// What is written, if it is a layer.
    pub(super) fn written_layer(&self) -> Option<Layer> {
        self.layer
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
