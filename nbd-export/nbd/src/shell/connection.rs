//! One attached connection: requests in, replies out.
//!
//! ```text
//! socket ─► input window ─► handle: try at once ──► output window ─► socket
//!                              └─ would wait ─► Work ───────────────┘
//! ```
//!
//! Everything that has arrived is handled before anything is sent. Large reads and writes are cut into pieces:
//! [`mod@read`] sends a structured read's as they are read, [`mod@write`] writes a write's as they arrive.
//!
//! Invariants: a request is handled only when its reply has room in the output and, should it have to wait, in [`Work`];
//! otherwise nothing more is read from the client. A cookie is answered once.

mod bodies;
mod credit;
mod growth;
mod pace;
mod pause;
mod read;
mod write;

use std::collections::{BTreeMap, VecDeque};
use std::future::poll_fn;
use std::io;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};

use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::sync::watch;
use tokio::time::timeout;

use self::bodies::Bodies;
use self::credit::Credit;
use self::pace::Pace;
pub use self::pause::Buffered;
use self::write::{Parts, Receiving};
use super::listen::Stream;
use super::space::SpaceWait;
use super::work::{Change, Outcome, Reading, Work, WriteId};
use super::{Stop, Stopped};
use crate::core::errno::{Problem, errno};
use crate::core::form::Tag;
use crate::core::limits::{
    DRAIN_TIME_MAX, INPUT_BYTES, OUTPUT_BYTES, OUTPUT_HIGH_BYTES, SHUTDOWN_DRAIN_TIME_MAX, STALL_TIME_MAX,
    WAITING_PART_BYTES,
};
use crate::core::reply;
use crate::core::request::{ChosenStatus, Command, Header, Request, Terms, Verdict, judge, turn_away};
use crate::core::window::Window;
use crate::export::{ErrorKind, Export, ExportError, Zeroing};

/// Free space that a read from the socket wants; less is not worth the call while the rest is being handled.
const ARRIVAL_BYTES: usize = 64 << 10;

/// Why a connection ended.
#[derive(Debug, thiserror::Error)]
pub enum End {
    /// The client said DISC.
    #[error("disconnected")]
    Disconnected,
    /// The exporter ends.
    #[error("shut down")]
    ShutDown,
    /// The client went away; in this trade that is a normal way to leave.
    #[error("the client disconnected: {0}")]
    Gone(#[from] io::Error),
    /// The client broke the protocol.
    #[error("protocol violation: {0}")]
    Violation(&'static str),
    /// The client asked for large replies and does not take them.
    #[error("the client did not read its pending large replies for {STALL_TIME_MAX:?}")]
    Stalled,
    /// A task panicked.
    #[error("internal error in a request: {0}")]
    Inside(#[from] tokio::task::JoinError),
}

/// A refused request whose payload is being skipped.
struct Skipping {
    tag: Tag,
    problem: Problem,
    left: u64,
}

/// The connection. See the module.
pub struct Connection<E> {
    stream: Box<dyn Stream>,
    terms: Terms,
    export: Arc<E>,
    input: Window,
    output: Window,
    bodies: Bodies,
    /// Zeros that were read and not put into the output, since some of it was last sent. They count as if they were there: who
    /// reads holes must not keep a thread from others.
    spared: usize,
    skipping: Option<Skipping>,
    receiving: Option<Receiving>,
    readings: VecDeque<Reading>,
    writes: BTreeMap<WriteId, Parts>,
    next_write: u64,
    work: Work<E>,
    credit: Credit,
    pace: Pace,
    growth: Option<growth::Growth>,
    /// The next request has been started, and waits in the input for its payload.
    is_started: bool,
    /// No further request is taken.
    pausing: bool,
    /// The client may still say something.
    listening: bool,
    /// New requests get ESHUTDOWN.
    refusing: bool,
    /// Nothing that was sent is still in the stream, as it may be with TLS.
    flushed: bool,
}

impl<E: Export> Connection<E> {
    /// An attached connection; `arrived` is what came beyond the negotiation, at most [`HANDSHAKE_INPUT_BYTES`].
    ///
    /// [`HANDSHAKE_INPUT_BYTES`]: crate::core::limits::HANDSHAKE_INPUT_BYTES
    pub fn new(
        stream: Box<dyn Stream>,
        terms: Terms,
        contexts: Vec<crate::core::context::Context>,
        export: Arc<E>,
        arrived: &[u8],
    ) -> Self {
        let mut input = Window::new(INPUT_BYTES);
        input.put(arrived);
        Self {
            stream,
            terms,
            work: Work::new(Arc::clone(&export), contexts),
            export,
            input,
            output: Window::new(OUTPUT_BYTES),
            bodies: Bodies::default(),
            spared: 0,
            skipping: None,
            receiving: None,
            readings: VecDeque::new(),
            writes: BTreeMap::new(),
            next_write: 0,
            credit: Credit::default(),
            pace: Pace::default(),
            growth: None,
            is_started: false,
            pausing: false,
            listening: true,
            refusing: false,
            flushed: true,
        }
    }

    pub(super) fn wait_for_space(&mut self, space: SpaceWait) {
        self.work.space = Some(Arc::new(space));
    }

    /// Serves until the client leaves or `shutdown` says so. What was accepted by then is finished, except for a client
    /// that is not there any more.
    pub async fn run(self, shutdown: &mut Stopped) -> End {
        self.run_until_paused(shutdown, None).await.err().expect("it is never paused")
    }

    /// As [`Self::run`]. While `pause` is true no new request is taken. Once all others are answered, returns the stream, the terms, and the
    /// bytes that are left in both directions.
    pub(super) async fn run_until_paused(
        mut self,
        shutdown: &mut Stopped,
        pause: Option<watch::Receiver<bool>>,
    ) -> Result<(Box<dyn Stream>, Terms, Buffered), End> {
        let end = tokio::select! {
            biased;
            _ = shutdown.wait_for(Option::is_some) => Some(End::ShutDown),
            end = self.serve_until_paused(pause) => end,
        };
        let Some(end) = end else {
            let buffered = Buffered { input: self.input.filled().to_vec(), output: self.take_unsent() };
            return Ok((self.stream, self.terms, buffered));
        };
        self.pausing = false;
        let patience = match &end {
            End::Disconnected => Some(DRAIN_TIME_MAX),
            End::ShutDown => Some(SHUTDOWN_DRAIN_TIME_MAX),
            _ => None,
        };
        if let Some(patience) = patience {
            self.refusing = matches!(end, End::ShutDown) && *shutdown.borrow() == Some(Stop::Soft);
            // A client that does not read its last replies, or a request that cannot end, is left behind.
            let _ = timeout(patience, self.drain()).await;
        }
        self.work.abort().await;
        Err(end)
    }

    async fn serve_until_paused(&mut self, pause: Option<watch::Receiver<bool>>) -> Option<End> {
        let Some(mut pause) = pause else { return Some(self.serve().await) };
        loop {
            tokio::select! {
                biased;
                Ok(()) = async { pause.wait_for(|is_paused| *is_paused).await.map(drop) } => {}
                end = self.serve() => return Some(end),
            }
            self.pausing = true;
            tokio::select! {
                biased;
                _ = pause.wait_for(|is_paused| !is_paused) => {}
                settled = self.settle() => return settled.err(),
            }
            self.pausing = false;
        }
    }

    /// Every request that has arrived whole and was taken has its reply sent.
    fn is_answered(&self) -> bool {
        self.work.is_idle() && self.readings.is_empty() && self.unsent_bytes() == 0 && self.flushed
    }

    async fn serve(&mut self) -> End {
        loop {
            if let Err(end) = self.handle() {
                return end;
            }
            let moved = if self.must_decide_on_growth() {
                Box::pin(self.decide_on_growth()).await
            } else {
                poll_fn(|cx| self.poll_progress(cx)).await
            };
            if let Err(end) = moved {
                return end;
            }
        }
    }

    /// Finishes what was accepted; in a soft stop, once the client has said DISC.
    async fn drain(&mut self) -> Result<(), End> {
        if self.refusing {
            match self.serve().await {
                End::Disconnected => {}
                end => return Err(end),
            }
        }
        self.listening = false;
        loop {
            self.handle()?;
            if self.is_answered() {
                // A farewell, where there is one.
                return Ok(poll_fn(|cx| Pin::new(&mut self.stream).poll_shutdown(cx)).await?);
            }
            poll_fn(|cx| self.poll_progress(cx)).await?;
        }
    }

    /// Collects finished requests, sends, receives: whatever is possible now. Ready as soon as anything was.
    fn poll_progress(&mut self, cx: &mut Context<'_>) -> Poll<Result<(), End>> {
        let mut moved = self.pace.poll_due(cx);
        self.work.advance(cx);
        while self.may_reply()
            && let Some(outcome) = self.work.take_outcome()
        {
            self.on_outcome(outcome);
            moved = true;
        }
        while self.unsent_bytes() > 0 {
            let stream = Pin::new(&mut self.stream);
            let sent = match self.bodies.len() {
                0 => stream.poll_write(cx, self.output.filled()),
                _ => stream.poll_write_vectored(cx, &self.bodies.slices(&self.output)),
            };
            match sent {
                Poll::Ready(Ok(0)) => return Poll::Ready(Err(End::Gone(io::ErrorKind::WriteZero.into()))),
                Poll::Ready(Ok(count)) => {
                    self.bodies.consume(&mut self.output, count);
                    self.credit.on_sent(count);
                }
                Poll::Ready(Err(error)) => return Poll::Ready(Err(error.into())),
                Poll::Pending if self.credit.poll_stalled(cx).is_ready() => {
                    return Poll::Ready(Err(End::Stalled));
                }
                Poll::Pending => break,
            }
            (moved, self.flushed, self.spared) = (true, false, 0);
        }
        if !self.flushed && self.unsent_bytes() == 0 && Pin::new(&mut self.stream).poll_flush(cx)?.is_ready()
        {
            (moved, self.flushed) = (true, true);
        }
        if self.listening && self.input.room() > 0 {
            moved |= self.poll_arrival(cx)?.is_ready();
        }
        if moved { Poll::Ready(Ok(())) } else { Poll::Pending }
    }

    fn poll_arrival(&mut self, cx: &mut Context<'_>) -> Poll<Result<(), End>> {
        let wanted = ARRIVAL_BYTES.min(self.input.room());
        let mut part =
            self.receiving.as_mut().and_then(Receiving::unfilled_part).filter(|_| self.input.is_empty());
        let mut free = ReadBuf::new(match &mut part {
            Some(part) => part.free(),
            None => self.input.free_for_arrival(wanted),
        });
        ready!(Pin::new(&mut self.stream).poll_read(cx, &mut free))?;
        let count = free.filled().len();
        match part {
            Some(part) => part.commit(count),
            None => self.input.commit(count),
        }
        match count {
            // As libnbd does it: the last word, and no more of it. What came before is still to be done.
            0 if self.has_said_goodbye() => Poll::Ready(Err(End::Disconnected)),
            0 => Poll::Ready(Err(End::Gone(io::ErrorKind::UnexpectedEof.into()))),
            _ => Poll::Ready(Ok(())),
        }
    }

    /// What arrived last, and was not looked at yet, is a DISC.
    fn has_said_goodbye(&self) -> bool {
        let (arrived, form) = (self.input.filled(), self.terms.form);
        let last = arrived.len().checked_sub(form.request_bytes()).map(|at| &arrived[at..]);
        let last = last.and_then(|last| Header::decode(form, last));
        last.is_some_and(|header| matches!(judge(&header, &self.terms), Verdict::Disconnect))
    }

    /// The output takes one more reply, of any kind.
    fn may_reply(&self) -> bool {
        if self.pausing {
            return self.output.len() < OUTPUT_HIGH_BYTES && self.bodies.len() < pause::UNSENT_BYTES_MAX;
        }
        self.unsent_bytes() + self.spared < OUTPUT_HIGH_BYTES
    }

    fn unsent_bytes(&self) -> usize {
        self.output.len() + self.bodies.len()
    }

    /// Handles what has arrived, as far as there is room for the replies.
    fn handle(&mut self) -> Result<(), End> {
        self.terms.size_bytes = self.terms.size_bytes.max(self.export.size_bytes());
        while self.may_reply() {
            if !self.work.has_room(WAITING_PART_BYTES) {
                break;
            }
            if let Some(reading) = self.readings.pop_front() {
                self.read_piece(reading);
                continue;
            }
            let moved = if self.skipping.is_some() {
                self.skip_piece()
            } else if self.receiving.is_some() {
                self.receive_piece()
            } else {
                !self.pausing && self.take_request()?
            };
            if !moved {
                break;
            }
        }
        Ok(())
    }

    /// Takes the next request, once enough of it is there.
    fn take_request(&mut self) -> Result<bool, End> {
        let (form, header_bytes) = (self.terms.form, self.terms.form.request_bytes());
        let Some(bytes) = self.input.filled().get(..header_bytes) else { return Ok(false) };
        let Some(header) = Header::decode(form, bytes) else {
            return Err(End::Violation("a request without its magic"));
        };
        let verdict = if self.refusing { turn_away(&header, form) } else { judge(&header, &self.terms) };
        if self.is_held_for_growth(&verdict) {
            return Ok(false);
        }
        // A connection that is closing finishes its requests without regard to the limit.
        self.is_started = self.is_started || self.pace.start(&*self.export, &verdict, self.listening);
        let is_taken = self.is_started && self.take_judged(verdict)?;
        self.is_started &= !is_taken;
        Ok(is_taken)
    }

    fn take_judged(&mut self, verdict: Verdict) -> Result<bool, End> {
        let header_bytes = self.terms.form.request_bytes();
        match verdict {
            Verdict::Disconnect if self.listening => return Err(End::Disconnected),
            Verdict::Disconnect => return Ok(false),
            Verdict::Refuse { tag, problem, payload_bytes } => {
                self.input.consume(header_bytes);
                self.skipping = Some(Skipping { tag, problem, left: payload_bytes });
            }
            Verdict::Accept(request) if matches!(request.command, Command::Write) => {
                return Ok(self.take_write(&request));
            }
            Verdict::Accept(Request { tag, command: Command::ChosenStatus { one }, len, .. }) => {
                let payload = header_bytes..header_bytes + usize::try_from(len).expect("it was judged");
                let Some(payload) = self.input.filled().get(payload.clone()) else { return Ok(false) };
                let (end, chosen) =
                    (header_bytes + payload.len(), ChosenStatus::decode(payload, tag.offset, &self.terms));
                self.input.consume(end);
                match chosen {
                    Ok(chosen) => self.work.status(tag, chosen.len, one, chosen.contexts),
                    Err(problem) => self.skipping = Some(Skipping { tag, problem, left: 0 }),
                }
            }
            Verdict::Accept(request) => {
                self.input.consume(header_bytes);
                self.start(&request);
            }
        }
        Ok(true)
    }

    /// Starts a request without payload.
    fn start(&mut self, request: &Request) {
        let Request { tag, command, len, fua } = *request;
        let form = self.terms.form;
        match command {
            Command::Write | Command::ChosenStatus { .. } => unreachable!("they have a payload"),
            Command::Flush => self.work.flush(tag),
            Command::BlockStatus { one } => {
                self.work.status(tag, len, one, (1..=self.terms.contexts).collect());
            }
            Command::Read { .. } if len == 0 => {
                reply::no_data(&mut self.output, form, tag);
                self.finish(tag, false);
            }
            _ if len == 0 => self.confirm(tag),
            Command::Read { whole } => {
                let reading = Reading { tag, offset: tag.offset, end: tag.offset + len };
                if whole { self.read_whole(reading) } else { self.read_piece(reading) }
            }
            Command::Trim => self.work.change(tag, Change::Trim, len, fua),
            Command::Cache => self.work.change(tag, Change::Cache, len, fua),
            Command::WriteZeroes { no_hole, fast_only } => {
                let how = Zeroing { may_punch: !no_hole, fast_only };
                self.work.change(tag, Change::Zero(how), len, fua);
            }
        }
    }

    /// Skips what has arrived of a refused request's payload, and answers at its end.
    fn skip_piece(&mut self) -> bool {
        let Some(skipping) = &mut self.skipping else { return false };
        let skipped = self.input.len().min(usize::try_from(skipping.left).unwrap_or(usize::MAX));
        self.input.consume(skipped);
        skipping.left -= skipped as u64;
        if skipping.left > 0 {
            return false;
        }
        let (tag, problem) = (skipping.tag, skipping.problem);
        self.skipping = None;
        reply::error(&mut self.output, self.terms.form, tag, errno(problem), problem.message());
        self.finish(tag, true);
        true
    }

    /// Answers with success, and no data.
    fn confirm(&mut self, tag: Tag) {
        reply::done(&mut self.output, self.terms.form, tag);
        self.finish(tag, false);
    }

    /// To be called after the last reply to each request.
    fn finish(&mut self, tag: Tag, has_failed: bool) {
        self.pace.finish(&*self.export, tag.cookie, has_failed);
    }

    /// Answers with an export's failure.
    fn refuse(&mut self, tag: Tag, error: &ExportError) {
        let number = errno(Problem::Export(error.kind));
        reply::error(&mut self.output, self.terms.form, tag, number, &error.message);
        // A fast zero asks whether it can be done, and the client expects either answer.
        if error.kind == ErrorKind::NotSupported {
            self.pace.forget(tag.cookie);
        } else {
            self.finish(tag, true);
        }
    }

    fn on_outcome(&mut self, outcome: Outcome) {
        match outcome {
            Outcome::Read(reading, Ok(data)) => self.on_read(reading, data),
            Outcome::Read(Reading { tag, .. }, Err(error)) => self.refuse(tag, &error),
            Outcome::Done(tag, Ok(())) => self.confirm(tag),
            Outcome::Done(tag, Err(error)) => self.refuse(tag, &error),
            Outcome::Part(write, result) => self.on_part(write, result),
            Outcome::Status(tag, Ok(extents)) => {
                reply::block_status(&mut self.output, self.terms.form, tag, &extents);
                self.finish(tag, false);
            }
            Outcome::Status(tag, Err(error)) => self.refuse(tag, &error),
        }
    }
}
