//! The requests of a connection that have to wait. They run side by side on the connection's task.
//!
//! Invariant: their number and the bytes that they hold are counted here; the connection starts none when [`Work::has_room`] says no.

use std::collections::VecDeque;
use std::sync::Arc;
use std::task::{Context, Poll};

use bytes::{Bytes, BytesMut};
use futures_util::StreamExt;
use futures_util::future::BoxFuture;
use futures_util::stream::FuturesUnordered;
use tokio::task::JoinError;

use super::space::{SpaceWait, retry};
use crate::core::context::Context as About;
use crate::core::form::Tag;
use crate::core::limits::{
    CACHE_PIECE_BYTES, CHANGE_PART_BYTES, IN_FLIGHT_BYTES_MAX, IN_FLIGHT_REQUESTS_MAX, STATUS_EXTENTS_MAX,
    WAITING_PART_BYTES,
};
use crate::core::status::{Descriptor, Owned, describe};
use crate::export::{Attempt, BlockExtent, ErrorKind, Export, ExportError, Zeroing};

/// A large write of this connection, cut into parts.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct WriteId(pub u64);

/// A read that is answered piece by piece.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Reading {
    /// Of the request.
    pub tag: Tag,
    /// First byte that is still to be read.
    pub offset: u64,
    /// The byte after the last.
    pub end: u64,
}

/// What became of something that was handed over.
#[derive(Debug)]
pub enum Outcome {
    /// The first bytes of a reading.
    Read(Reading, Result<Bytes, ExportError>),
    /// A request without data.
    Done(Tag, Result<(), ExportError>),
    /// One part of a large write.
    Part(WriteId, Result<(), ExportError>),
    /// The extents of each context that was asked for, with its number.
    Status(Tag, Result<Vec<(u32, Vec<Descriptor>)>, ExportError>),
}

/// A change of a range without data, or a hint about it.
#[derive(Clone, Copy, Debug)]
pub enum Change {
    /// Forget the content.
    Trim,
    /// Zero it.
    Zero(Zeroing),
    /// Read it soon.
    Cache,
}

/// The requests. See the module.
pub struct Work<E> {
    export: Arc<E>,
    /// What BLOCK_STATUS tells.
    contexts: Arc<[About]>,
    running: FuturesUnordered<BoxFuture<'static, (usize, Outcome)>>,
    /// Not answered yet.
    over: VecDeque<(usize, Outcome)>,
    held_bytes: usize,
    /// Set if changes wait for space instead of failing.
    pub(super) space: Option<Arc<SpaceWait>>,
}

impl<E: Export> Work<E> {
    /// Nothing handed over yet.
    pub fn new(export: Arc<E>, contexts: Vec<About>) -> Self {
        Self {
            export,
            contexts: contexts.into(),
            running: FuturesUnordered::new(),
            over: VecDeque::new(),
            held_bytes: 0,
            space: None,
        }
    }

    /// Whether one more request that holds `bytes` may be handed over.
    pub fn has_room(&self, bytes: usize) -> bool {
        self.running.len() + self.over.len() < IN_FLIGHT_REQUESTS_MAX
            && self.held_bytes + bytes <= IN_FLIGHT_BYTES_MAX
    }

    /// Nothing is in flight.
    pub fn is_idle(&self) -> bool {
        self.running.is_empty() && self.over.is_empty()
    }

    /// Lets requests go on. Call it also while no outcome can be taken: a request that is left standing may hold up its volume.
    pub(super) fn advance(&mut self, cx: &mut Context<'_>) {
        while let Poll::Ready(Some(over)) = self.running.poll_next_unpin(cx) {
            self.over.push_back(over);
        }
    }

    /// The outcome of a request that is over.
    pub(super) fn take_outcome(&mut self) -> Option<Outcome> {
        let (bytes, outcome) = self.over.pop_front()?;
        self.held_bytes -= bytes;
        Some(outcome)
    }

    /// The next outcome. Ready with `None` when nothing is in flight; never an error.
    pub fn poll_next(&mut self, cx: &mut Context<'_>) -> Poll<Option<Result<Outcome, JoinError>>> {
        self.advance(cx);
        match self.take_outcome() {
            None if !self.is_idle() => Poll::Pending,
            next => Poll::Ready(next.map(Ok)),
        }
    }

    /// Drops whatever is in flight.
    pub async fn abort(&mut self) {
        self.running.clear();
        self.over.clear();
        self.held_bytes = 0;
    }

    /// `request` ends in the number of bytes that it holds, and its outcome.
    fn begin(&mut self, request: impl Future<Output = (usize, Outcome)> + Send + 'static) {
        self.running.push(Box::pin(request));
    }

    /// Reads the first `len` bytes of `reading`.
    pub fn read(&mut self, reading: Reading, len: usize) {
        self.read_after(async {}, reading, len);
    }

    /// The same, once it is `admitted`.
    pub fn read_after(
        &mut self,
        admitted: impl Future<Output = ()> + Send + 'static,
        reading: Reading,
        len: usize,
    ) {
        self.held_bytes += len;
        let export = Arc::clone(&self.export);
        self.begin(async move {
            admitted.await;
            (len, Outcome::Read(reading, read_in_parts(&*export, reading.offset, len).await))
        });
    }

    /// As [`Export::try_write`], but leaves a write that must wait for space to [`Self::write`].
    pub(super) fn try_write(&self, offset: u64, data: &[u8]) -> Attempt {
        match self.export.try_write(offset, data) {
            Attempt::Failed(error) if error.kind == ErrorKind::NoSpace && self.space.is_some() => {
                Attempt::WouldBlock
            }
            attempt => attempt,
        }
    }

    /// Writes, and with `fua` makes durable.
    pub fn write(&mut self, tag: Tag, data: Bytes, fua: bool) {
        let len = data.len();
        self.held_bytes += len;
        let (export, space) = (Arc::clone(&self.export), self.space.clone());
        self.begin(async move {
            let write =
                || async { durable(&*export, export.write(tag.offset, data.clone()).await, fua).await };
            (len, Outcome::Done(tag, retry(space.as_deref(), &*export, write).await))
        });
    }

    /// Writes one part of a large write.
    pub fn write_part(&mut self, write: WriteId, offset: u64, data: Bytes) {
        let len = data.len();
        self.held_bytes += len;
        let (export, space) = (Arc::clone(&self.export), self.space.clone());
        self.begin(async move {
            let written = retry(space.as_deref(), &*export, || export.write(offset, data.clone())).await;
            (len, Outcome::Part(write, written))
        });
    }

    /// Makes durable what was written.
    pub fn flush(&mut self, tag: Tag) {
        let (export, space) = (Arc::clone(&self.export), self.space.clone());
        self.begin(async move {
            (0, Outcome::Done(tag, retry(space.as_deref(), &*export, || export.flush()).await))
        });
    }

    /// Changes a range, and with `fua` makes that durable.
    pub fn change(&mut self, tag: Tag, change: Change, len: u64, fua: bool) {
        let (export, space) = (Arc::clone(&self.export), self.space.clone());
        let held = if matches!(change, Change::Cache) { CACHE_PIECE_BYTES } else { 0 };
        self.held_bytes += held;
        self.begin(async move {
            let changed = match change {
                Change::Cache => export.cache(tag.offset, len).await,
                _ => change_in_parts(&*export, space.as_deref(), change, tag.offset, len).await,
            };
            (held, Outcome::Done(tag, durable(&*export, changed, fua).await))
        });
    }

    /// Asks for what contexts say of a range, which are given by their numbers: from 1 on, as they were selected.
    pub fn status(&mut self, tag: Tag, len: u64, one: bool, numbers: Vec<u32>) {
        let (export, contexts) = (Arc::clone(&self.export), Arc::clone(&self.contexts));
        let held = numbers.len() * extents_max(one) * size_of::<BlockExtent>();
        self.held_bytes += held;
        self.begin(async move {
            let asked = (1..).zip(&*contexts).filter(|(number, _)| numbers.contains(number)).collect();
            let told = status(&*export, asked, tag.offset, len, one).await;
            (held, Outcome::Status(tag, told))
        });
    }
}

fn extents_max(one: bool) -> usize {
    if one { 1 } else { STATUS_EXTENTS_MAX }
}

/// All of a range, or the error that it met. For a client that goes meanwhile the rest is not read.
async fn read_in_parts<E: Export>(export: &E, offset: u64, len: usize) -> Result<Bytes, ExportError> {
    if len <= WAITING_PART_BYTES {
        return export.read(offset, len).await;
    }
    let mut data = BytesMut::with_capacity(len);
    while data.len() < len {
        let part = WAITING_PART_BYTES.min(len - data.len());
        data.extend_from_slice(&export.read(offset + data.len() as u64, part).await?);
    }
    Ok(data.freeze())
}

/// What each context says of a range; something in any case.
async fn status<E: Export>(
    export: &E,
    contexts: Vec<(u32, &About)>,
    offset: u64,
    len: u64,
    one: bool,
) -> Result<Vec<(u32, Vec<Descriptor>)>, ExportError> {
    let most = extents_max(one);
    let mut told = Vec::with_capacity(contexts.len());
    for (number, context) in contexts {
        let extents = match context {
            About::Allocation => describe(&export.block_status(offset, len, most).await?, len, one),
            About::Depth | About::Shared => {
                let blocks = export.block_status(offset, len, most).await?;
                let owned = Owned::of(&blocks, &export.changed_last(offset, len, most).await?);
                let one_of = if *context == About::Depth { Owned::depth } else { Owned::shared };
                describe(&owned.iter().map(one_of).collect::<Vec<_>>(), len, one)
            }
            About::Changed(bitmap) => describe(&export.changed(bitmap, offset, len, most).await?, len, one),
        };
        if extents.is_empty() {
            let what = format!("the export does not know its {}", context.name());
            return Err(ExportError::new(ErrorKind::Io, what));
        }
        told.push((number, extents));
    }
    Ok(told)
}

/// Trims or zeroes a range; at the first failure the rest is left.
pub async fn change_in_parts<E: Export>(
    export: &E,
    space: Option<&SpaceWait>,
    change: Change,
    offset: u64,
    len: u64,
) -> Result<(), ExportError> {
    let (mut at, end) = (offset, offset + len);
    while at < end {
        let next = (at + 1).next_multiple_of(CHANGE_PART_BYTES).min(end);
        match change {
            Change::Trim => retry(space, export, || export.trim(at, next - at)).await?,
            Change::Zero(how) => retry(space, export, || export.write_zeroes(at, next - at, how)).await?,
            Change::Cache => unreachable!("a hint changes nothing"),
        }
        at = next;
    }
    Ok(())
}

/// `done`, followed by a flush if that is wanted and there is something to make durable.
async fn durable<E: Export>(export: &E, done: Result<(), ExportError>, fua: bool) -> Result<(), ExportError> {
    match done {
        Ok(()) if fua => export.flush().await,
        done => done,
    }
}
