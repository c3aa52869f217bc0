//! The decisions of one attachment: a writer of a volume, or a reader of a snapshot.
//!
//! A state machine: [`ClientCore::step`] takes one [`Input`] and appends [`Output`]s, which the caller carries out in
//! order; [`ClientCore::next_deadline`] says when to call with [`Input::Tick`] at the latest. No I/O, clock, randomness or
//! task in here; the shell and the simulation drive the same code.
//!
//! - `session`: connections, identification, liveness (failover is a pause: requests wait, they do not fail);
//! - `writes`: which write may be issued, asking for grants; `gather`: when to ask; `unique`: the cache that makes rewrites
//!   cost nothing;
//! - `layers`: the same for a thin volume, where chunks lie in several files; `ahead`: copying ahead of a log;
//! - `drain`: stopping for a snapshot create; `presync`, `brake`: what keeps that stop short; `syncs`: flushes;
//! - `reads`: the four-message read; `locks`: the three-message read; `known`: places that are kept; `forget`: store locations
//!   that are about to be reused; `merges`: chunks that move to another layer;
//! - `survey`: block status of long unwritten ranges;
//! - `release`: the orderly end.
//!
//! *Architecture Invariants*: a write is issued only to chunks that are unique in the current epoch, and never between an
//! AdviceOk and its Resume; data of a snapshot read from the origin is complete only after message 4 on the connection and
//! term of message 2, or while it is locked; every request completes exactly once; a flush completes only after a sync that
//! began after it came.

use std::collections::BTreeMap;
use std::time::Duration;

use csnap_proto::limits::MULTI_BLOCK_BYTES;
use csnap_proto::message::owner::Access;
use csnap_proto::message::volume::{Attach, FromServer, Geometry, NO_TERM, Place, ToServer};
use csnap_proto::{ChunkRange, Epoch, Frame, RequestId, RequestToken, Term, Time};

mod ahead;
mod api;
mod backoff;
mod brake;
mod canary;
mod drain;
mod forget;
mod gather;
mod known;
mod layers;
mod locks;
mod merges;
mod presync;
mod reads;
mod release;
mod session;
mod stall;
mod survey;
mod syncs;
#[cfg(test)]
mod tests;
mod unique;
mod writeback;
mod writes;

pub use api::*;
pub use canary::{Canaries, Canary};
pub use layers::ChunksAhead;
pub use unique::UniqueCache;

use ahead::Logs;
pub(crate) use backoff::Backoff;
use drain::{Advice, Stop};
use forget::Forgets;
use layers::{Layers, Located};
use presync::PreSync;
use reads::{PieceIo, Reads};
use release::Releasing;
use session::{FirstRequest, Link, Renewal};
use survey::{Survey, Surveys};
use syncs::{SyncFor, Syncs};
use writeback::Writeback;
use writes::{Grant, Write, Writes};

/// Most queries of a kind that are unanswered at a time; what comes meanwhile is gathered into the next message. A few,
/// so that nothing is serialised behind a slow answer; not many, so that batches form under load.
const QUERIES_IN_FLIGHT_MAX: usize = 4;

/// Pause before queries go on when the server put one off (busy, timed out).
const PUT_OFF: Duration = Duration::from_millis(100);

/// One attachment.
#[derive(Debug)]
pub struct ClientCore {
    /// Every server that can take over adopts notes. Otherwise each copy-up is committed before it is answered.
    are_notes_adopted: bool,
    config: CoreConfig,
    link: Link,
    renewal: Renewal,
    first_request: FirstRequest,
    backoff: Backoff,
    /// Newest term that this client identified with; frames of older ones are dropped.
    term: Term,
    attached: Option<Attached>,
    /// Set once: every request but a release fails with it.
    end: Option<RequestError>,
    requests: BTreeMap<RequestKey, Pending>,
    ios: BTreeMap<IoId, IoFor>,
    unique: UniqueCache,
    all_unique: bool,
    /// This connection has brought a limit.
    has_limit: bool,
    fast: Fast,
    writes: Writes,
    logs: Logs,
    /// Of the writer of a thin volume.
    layers: Option<Layers>,
    stop: Stop,
    /// The server and the create of the last connection that broke while a drain was put off.
    hung_up: Option<(Term, RequestToken)>,
    syncs: Syncs,
    writeback: Writeback,
    reads: Reads,
    forgets: Forgets,
    merges: merges::Merges,
    surveys: Surveys,
    release: Releasing,
    /// The server put a query off: none is sent until then.
    put_off_until: Option<Time>,
    /// Set from a stall until a server has confirmed the session: the requests that have arrived since.
    held_after_stall: Option<Vec<Request>>,
    /// Advice answered last.
    answered: Option<RequestToken>,
    messages: BTreeMap<&'static str, u64>,
    last_io: IoId,
    last_frame: RequestId,
}

#[derive(Debug)]
struct Attached {
    geometry: Geometry,
    epoch: Epoch,
    lease: Duration,
}

/// A request that is not complete.
#[derive(Debug)]
enum Pending {
    /// Of the head: one I/O.
    HeadRead,
    /// Of a thin volume, or what takes space there.
    Located(Located),
    SnapshotRead {
        pieces_left: usize,
        failed: Option<RequestError>,
    },
    Survey(Survey),
    Write(Write),
    /// A flush, or a write with FUA that is on the head.
    Flush,
    Release,
}

/// Whom an I/O that returned belongs to.
#[derive(Clone, Copy, Debug)]
enum IoFor {
    HeadRead(RequestKey),
    /// Began when this was the last raise.
    Located(RequestKey, u64),
    /// Of these chunks.
    Raise(RequestKey, ChunkRange),
    Piece(PieceIo),
    Survey(RequestKey),
    Write(RequestKey),
    Sync(SyncFor),
    Writeback,
    DropNotes,
    StopFast,
}

/// Whether the shell may write without stepping this core.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Fast {
    Closed,
    Open {
        all_unique: bool,
    },
    /// Told to close; some may be in flight.
    Closing,
}

impl ClientCore {
    /// A core that is not attached; its first step asks for a server.
    #[must_use]
    pub fn new(config: CoreConfig) -> Self {
        let unique = UniqueCache::new(config.unique_cache_bytes);
        let writeback = Writeback::new(config.writeback_bytes);
        let locks = matches!(config.attach, Attach::LockingSnapshot(_));
        let reads = Reads::new(locks, config.unique_cache_bytes);
        Self {
            are_notes_adopted: false,
            config,
            link: Link::New,
            renewal: Renewal::default(),
            first_request: FirstRequest::Unsent,
            backoff: Backoff::default(),
            term: Term(0),
            attached: None,
            end: None,
            requests: BTreeMap::new(),
            ios: BTreeMap::new(),
            unique,
            all_unique: false,
            has_limit: false,
            fast: Fast::Closed,
            writes: Writes::default(),
            logs: Logs::default(),
            layers: None,
            stop: Stop::NotAttached,
            hung_up: None,
            syncs: Syncs::default(),
            writeback,
            reads,
            forgets: Forgets::default(),
            merges: merges::Merges::default(),
            surveys: Surveys::default(),
            release: Releasing::No,
            put_off_until: None,
            held_after_stall: None,
            answered: None,
            messages: BTreeMap::new(),
            last_io: IoId(0),
            last_frame: RequestId(0),
        }
    }

    /// Takes one event in; what to do comes out, in order.
    pub fn step(&mut self, now: Time, input: Input, out: &mut Vec<Output>) {
        match input {
            Input::Connected { conn, term, .. } => self.on_connected(now, conn, term, out),
            Input::Disconnected { conn } => self.on_disconnected(now, conn, out),
            Input::ServerServes { term } => self.on_server_serves(term, out),
            Input::Frame { conn, frame } => self.on_frame(now, conn, frame, out),
            Input::Request(request) => self.on_request(request, out),
            Input::IoDone { io, result } => self.on_io_done(now, io, result, out),
            Input::Noted { io } => return self.on_noted(io),
            Input::Written { bytes } => {
                self.writeback.on_written(bytes);
                self.stop.charge(bytes);
            }
            Input::Stalled => self.on_stalled(now, out),
            Input::Tick => {}
        }
        self.on_time(now, out);
        self.end_stall(out);
        self.go_on(now, out);
    }

    /// When to call with [`Input::Tick`] at the latest.
    #[must_use]
    pub fn next_deadline(&self) -> Option<Time> {
        let put_off = self.put_off_until.filter(|_| self.link.ready().is_some());
        let query = self.writes_deadline().map(|at| self.put_off_until.map_or(at, |until| until.max(at)));
        let presync = self.stop.presync().and_then(PreSync::deadline);
        [self.link_deadline(), put_off, query, presync, self.commit_deadline()].into_iter().flatten().min()
    }

    /// Messages sent and received since the start, by name.
    #[must_use]
    pub fn messages(&self) -> &BTreeMap<&'static str, u64> {
        &self.messages
    }

    /// What was attached, once it is.
    #[must_use]
    pub fn geometry(&self) -> Option<&Geometry> {
        self.attached.as_ref().map(|attached| &attached.geometry)
    }

    /// Whether a fast write may touch these bytes: every chunk of them is unique in the current epoch. To be asked only
    /// by a fast write that [`IoOp::StopFast`] would wait for. `offset + len` lies within the volume.
    pub fn known_unique(&mut self, offset: u64, len: u64) -> bool {
        let Some(attached) = &self.attached else { return false };
        len > 0 && self.is_unique(attached.geometry.chunk.covering(offset, len))
    }

    /// How many of these bytes, from the first on, lie in one place, and where, if that is known; of the store, where their first chunk
    /// does. It counts only as long as nothing steps this core: the place may be punched soon after. `len` is not 0.
    pub fn find(&mut self, offset: u64, len: u64) -> Option<(u64, Place)> {
        let chunk = self.attached.as_ref()?.geometry.chunk;
        let range = chunk.covering(offset, len);
        let run = if self.is_writer() { self.find_layer(range) } else { self.find_known(range) }?;
        Some((len.min(chunk.offset_of(run.range.end()) - offset), run.place))
    }

    /// Nothing is left to be said to any server.
    #[must_use]
    pub fn needs_no_server(&self) -> bool {
        self.link.is_closed()
    }

    /// Why requests wait, if they do, for people.
    #[must_use]
    pub fn waiting(&self) -> Option<String> {
        if let Some(end) = &self.end {
            return Some(end.to_string());
        }
        if matches!(self.link, Link::Pause { .. }) && self.backoff.is_waiting() {
            return Some(
                "several servers exited before they answered a request of this volume; retrying".to_owned(),
            );
        }
        if let Some(why) = self.link.waiting() {
            return Some(why.to_owned());
        }
        self.stop.waiting().or_else(|| self.waiting_for_claims()).map(str::to_owned)
    }

    fn is_writer(&self) -> bool {
        matches!(
            self.config.attach,
            Attach::Writer(_)
                | Attach::Lent(_)
                | Attach::InTurn(_)
                | Attach::Multi(_)
                | Attach::Owned { .. }
                | Attach::Tool { .. }
        )
    }

    fn is_multi(&self) -> bool {
        matches!(
            self.config.attach,
            Attach::Multi(_)
                | Attach::Owned { access: Access::Multi, .. }
                | Attach::Tool { access: Access::Multi, .. }
        )
    }

    fn epoch(&self) -> Option<Epoch> {
        self.attached.as_ref().map(|attached| attached.epoch)
    }

    /// Whether no snapshot shares a range of bytes, as far as this client knows. Changing such a range needs no message.
    pub fn is_known_unique(&mut self, offset: u64, len: u64) -> bool {
        let range = self.attached.as_ref().map(|attached| attached.geometry.chunk.covering(offset, len));
        range.is_some_and(|range| self.is_unique(range))
    }

    fn is_unique(&mut self, range: ChunkRange) -> bool {
        self.all_unique
            || match self.layer() {
                Some(layer) => self.owns(range, layer),
                None => self.unique.contains(range),
            }
    }

    fn on_request(&mut self, request: Request, out: &mut Vec<Output>) {
        let Request { key, op, .. } = request;
        assert!(!self.requests.contains_key(&key), "request keys are never reused");
        if let Err(error) = self.check(request) {
            out.push(Output::Complete { request: key, result: Err(error) });
            return;
        }
        if self.holds_after_stall(request, out) {
            return;
        }
        match op {
            Op::Read | Op::Status if self.layers.is_some() => self.begin_located(request, out),
            Op::Read | Op::Status if !self.is_writer() => self.read_snapshot(request, out),
            Op::Status => {
                let error = RequestError::Invalid("a head that is a file says itself what of it takes space");
                out.push(Output::Complete { request: key, result: Err(error) });
            }
            Op::Survey => self.begin_survey(request, out),
            Op::Read => self.read_head(request, out),
            Op::Write { .. } | Op::Trim { .. } | Op::WriteZeroes { .. } => self.begin_write(request, out),
            Op::Flush if self.is_writer() => self.begin_flush(key, out),
            Op::Flush => out.push(Output::Complete { request: key, result: Ok(()) }),
            Op::Release => self.begin_release(key, out),
        }
    }

    /// Refuses what cannot be done, whatever comes.
    fn check(&self, request: Request) -> Result<(), RequestError> {
        if self.release.begun() {
            return Err(self.end.clone().unwrap_or(RequestError::Released));
        }
        let changes = match request.op {
            Op::Release => return Ok(()),
            Op::Read | Op::Status | Op::Survey | Op::Flush => false,
            Op::Write { .. } | Op::Trim { .. } | Op::WriteZeroes { .. } => true,
        };
        if let Some(end) = &self.end {
            return Err(end.clone());
        }
        let Some(attached) = &self.attached else {
            return Err(RequestError::Invalid("a request before the volume is attached"));
        };
        if changes && !self.is_writer() {
            return Err(RequestError::ReadOnly);
        }
        if request.op == Op::Flush {
            return Ok(());
        }
        let end = request.offset.checked_add(request.len);
        if request.len == 0 || end.is_none_or(|end| end > attached.geometry.size_bytes) {
            return Err(RequestError::Invalid("the range is empty or extends beyond the end of the volume"));
        }
        if self.is_multi() && changes && !is_whole_blocks(request.offset, request.len) {
            return Err(RequestError::Invalid(
                "writes to a multi-writer volume must be whole blocks of 4 KiB",
            ));
        }
        if self.is_multi()
            && self.is_beyond_claims(attached.geometry.chunk.covering(request.offset, request.len))
        {
            return Err(RequestError::Invalid("the range is too long for a multi-writer volume"));
        }
        Ok(())
    }

    fn read_head(&mut self, request: Request, out: &mut Vec<Output>) {
        let Request { key, offset, len, .. } = request;
        self.requests.insert(key, Pending::HeadRead);
        let op = IoOp::HeadRead { request: key, offset, len, buffer_at: 0 };
        self.start_io(IoFor::HeadRead(key), op, out);
    }

    fn on_io_done(&mut self, now: Time, io: IoId, result: Result<(), IoFailure>, out: &mut Vec<Output>) {
        let Some(whose) = self.ios.remove(&io) else {
            debug_assert!(false, "an I/O returns once");
            return;
        };
        self.forgets.on_io_done(io);
        match whose {
            IoFor::HeadRead(key) => self.complete(key, result.map_err(RequestError::from), out),
            IoFor::Located(key, since) => self.on_located_done(key, since, result, out),
            IoFor::Raise(key, range) => self.on_raised(key, range, result, out),
            IoFor::Piece(piece) => self.on_piece_done(piece, result, out),
            IoFor::Survey(key) => self.on_surveyed(key, result, out),
            IoFor::Write(key) => self.on_write_done(key, result, out),
            IoFor::Sync(sync) => self.on_sync_done(now, io, sync, result, out),
            IoFor::Writeback => self.on_writeback_done(now, result, out),
            IoFor::DropNotes => self.on_notes_dropped(),
            IoFor::StopFast => self.fast = Fast::Closed,
        }
    }

    fn start_io(&mut self, whose: IoFor, op: IoOp, out: &mut Vec<Output>) -> IoId {
        self.last_io = IoId(self.last_io.0 + 1);
        if let IoOp::HeadSync { .. } = op {
            self.writeback.on_sync_begun();
            if let Some(layers) = &mut self.layers {
                layers.on_sync_begun(self.last_io, matches!(whose, IoFor::Sync(SyncFor::Flush)));
            }
        }
        self.ios.insert(self.last_io, whose);
        out.push(Output::StartIo { io: self.last_io, op });
        self.last_io
    }

    /// Does whatever the last event made possible.
    fn go_on(&mut self, now: Time, out: &mut Vec<Output>) {
        self.go_on_presyncing(now, out);
        self.go_on_fast(out);
        self.go_on_noting(now, out);
        self.go_on_layers(out);
        self.go_on_draining(out);
        self.go_on_writing(now, out);
        while self.wake_claimants() {
            self.go_on_layers(out);
            self.go_on_writing(now, out);
        }
        self.say_if_due(out);
        self.send_claims(out);
        self.ask_where(now, out);
        self.write_back(now, out);
        self.go_on_reading(now, out);
        self.confirm_merges(out);
        self.go_on_releasing(out);
        self.put_off_until = self.put_off_until.filter(|until| now < *until);
    }

    fn put_off(&mut self, now: Time) {
        self.put_off_until = Some(now.after(PUT_OFF));
    }

    fn is_put_off(&self, now: Time) -> bool {
        self.put_off_until.is_some_and(|until| now < until)
    }

    /// Opens or closes the fast path as the state wants it.
    fn go_on_fast(&mut self, out: &mut Vec<Output>) {
        let wanted = self.may_issue() && !self.release.begun();
        let all_unique = self.all_unique;
        match self.fast {
            Fast::Closed if wanted => {
                self.fast = Fast::Open { all_unique };
                out.push(Output::OpenFast { all_unique });
            }
            Fast::Open { all_unique: told } if wanted && told != all_unique => {
                self.fast = Fast::Open { all_unique };
                out.push(Output::OpenFast { all_unique });
            }
            Fast::Open { .. } if !wanted => {
                self.fast = Fast::Closing;
                self.start_io(IoFor::StopFast, IoOp::StopFast, out);
            }
            _ => {}
        }
    }

    fn complete(&mut self, key: RequestKey, result: Result<(), RequestError>, out: &mut Vec<Output>) {
        let pending = self.requests.remove(&key).expect("only pending requests are completed");
        self.unpin(key);
        let result = match (&self.end, pending) {
            (
                Some(end),
                Pending::HeadRead
                | Pending::Located(_)
                | Pending::SnapshotRead { .. }
                | Pending::Survey(_)
                | Pending::Write(_)
                | Pending::Flush,
            ) => Err(end.clone()),
            _ => result,
        };
        out.push(Output::Complete { request: key, result });
    }

    /// Ends the attachment: what has no I/O in flight fails now, the rest when its I/O returns.
    fn fail(&mut self, error: RequestError, out: &mut Vec<Output>) {
        if self.end.is_some() {
            return;
        }
        self.end = Some(error.clone());
        out.push(Output::Ended(error.clone()));
        let mut now_over: Vec<RequestKey> = std::mem::take(&mut self.syncs.waiting);
        now_over.extend(self.writes.take_unissued());
        for key in now_over {
            self.complete(key, Err(error.clone()), out);
        }
        self.fail_unread(&error, out);
        self.fail_located(&error, out);
        self.fail_surveys(out);
    }

    fn frame(&mut self, message: ToServer) -> Frame<ToServer> {
        self.last_frame = self.last_frame.next();
        *self.messages.entry(message.name()).or_default() += 1;
        Frame { id: self.last_frame, term: NO_TERM, message }
    }

    /// Sends on the identified connection; `None` when there is none.
    fn send(&mut self, message: ToServer, out: &mut Vec<Output>) -> Option<RequestId> {
        let (conn, _) = self.link.ready()?;
        let frame = self.frame(message);
        let id = frame.id;
        self.first_request.on_sent(&frame);
        out.push(Output::Send { conn, frame });
        Some(id)
    }

    /// Sends an answer to a frame of the server, with that frame's id.
    fn send_as(&mut self, id: RequestId, message: ToServer, out: &mut Vec<Output>) {
        if let Some((conn, _)) = self.link.ready() {
            *self.messages.entry(message.name()).or_default() += 1;
            out.push(Output::Send { conn, frame: Frame { id, term: NO_TERM, message } });
        }
    }

    fn on_message(&mut self, now: Time, frame: Frame<FromServer>, out: &mut Vec<Output>) {
        let id = frame.id;
        match frame.message {
            FromServer::WriteOk { epoch, no_space, all_unique, pages } => {
                let grant = Grant { epoch, no_space: &no_space, all_unique, pages: &pages };
                self.on_write_ok(now, id, &grant, out);
            }
            FromServer::SnapshotRead { read, extents } => self.on_snapshot_read(now, id, read, &extents, out),
            FromServer::FinishSnapshotReadOk { read } => self.on_finished(id, read, true, out),
            FromServer::Retry { read } => self.on_finished(id, read, false, out),
            FromServer::SnapshotAdvice { advice: token } => self.on_advice(now, Advice { token, id }, out),
            FromServer::RollbackAdvice { advice: token } => {
                self.expect_rollback();
                self.on_advice(now, Advice { token, id }, out);
            }
            FromServer::Resume { advice, epoch, all_unique } => {
                self.on_resume(advice, epoch, all_unique, out);
            }
            FromServer::Renewed { forget, all_unique, epoch } => {
                self.on_renewed(now, id, &forget, all_unique, epoch, out);
            }
            FromServer::Released => self.release.on_released(id),
            FromServer::Refused(refusal) => self.on_refused(now, id, refusal, out),
            FromServer::Map { extents } => {
                if !self.on_unmapped(id, extents.first().copied(), out) {
                    self.on_map(now, id, &extents, out);
                }
            }
            FromServer::AnswersUnmapped | FromServer::AdoptsNotes => {}
            FromServer::Committed => self.on_committed(id, out),
            FromServer::SnapshotGone => self.fail(session::snapshot_gone(), out),
            FromServer::Wanted => out.push(Output::Wanted),
            FromServer::Limit(limit) => {
                self.has_limit = true;
                out.push(Output::Limit(limit));
            }
            FromServer::Claimed(claim) => self.on_claimed(claim),
            FromServer::Merged(merge) => self.on_merged(&merge),
            FromServer::Recall(claim) => self.on_recall(claim),
            FromServer::IdentifyOk(_) | FromServer::Operated(_) | FromServer::Obstacle(_) => {
                self.break_off(now, "an answer that nobody asked for", out);
            }
        }
    }
}

/// Whether one of several writers may change these bytes: see [`MULTI_BLOCK_BYTES`].
pub(crate) fn is_whole_blocks(offset: u64, len: u64) -> bool {
    (offset | len).is_multiple_of(MULTI_BLOCK_BYTES.into())
}
