//! Carries out the I/O that the core asks for.

use std::ops::Range;
use std::sync::Arc;

use bytes::Bytes;
use csnap_proto::message::volume::{Base, Place};
use csnap_proto::{ChunkRange, Layer};
use csnap_storage::{AlignedBuffer, VolumeStorage};
use futures_util::future::join_all;

use super::cache::FileId;
use super::layer::ActiveLayer;
use super::merge::{self, Span};
use super::{BlockRun, DataFile, Files, as_len, padded};
use crate::core::{Carry, ChunksAhead, Content, IoFailure, IoOp};

/// Runs that are looked for in one place: as many as one NBD reply has.
pub(crate) const RUNS_MAX: usize = 4096;

/// The reads that one copy-up has in flight.
const COPY_READS_MAX: usize = 16;

/// What I/O needs besides the pool: a clone's in-place parent, which is read through the server, and this host's redo file.
pub trait Host {
    /// Exactly these bytes of the parent snapshot; zeros past its end.
    fn read_base(&self, base: Base, bytes: Range<u64>) -> impl Future<Output = Result<Bytes, IoFailure>>;

    /// The block status of the parent snapshot, from the start of `bytes`.
    fn base_runs(
        &self,
        base: Base,
        bytes: Range<u64>,
    ) -> impl Future<Output = Result<Vec<BlockRun>, IoFailure>>;

    /// Records that these chunks are in `layer`, so that the agent can tell the server if this process dies.
    ///
    /// # Errors
    /// Nothing was recorded, and the write must fail.
    fn record_copy_up(&self, layer: Layer, chunks: ChunkRange) -> Result<(), IoFailure>;

    /// A sync failed, so the recorded chunks may be lost, and the agent's sync would not say so.
    fn discard_records(&self);
}

/// The result of an I/O.
#[derive(Debug)]
pub enum Found {
    /// It was a change or a sync.
    Nothing,
    /// It was a copy-up, which has got its note.
    Noted,
    /// As many bytes as it asked for.
    Data(Bytes),
    /// Block status from the start of its range; the runs may end before the range does.
    Runs(Vec<BlockRun>),
}

/// An I/O, bound to the layer that was active when the core started it.
pub struct Job<S: VolumeStorage> {
    op: IoOp,
    /// The buffer of its request, if it writes one.
    data: Bytes,
    /// What a copy-up copies after the places that `op` names.
    ahead: Vec<Carry>,
    /// What [`IoOp::DropNotes`] drops.
    notes: Vec<Range<u64>>,
    /// `None` if the head was not open yet.
    target: Option<Result<Target<S>, IoFailure>>,
    pub(super) span: Option<Arc<Span>>,
}

impl<S: VolumeStorage> Job<S> {
    /// What it does.
    pub fn op(&self) -> IoOp {
        self.op
    }

    /// Adds what [`ClientCore::take_chunks_ahead`](crate::core::ClientCore::take_chunks_ahead) has returned for this I/O.
    #[must_use]
    pub fn copying(mut self, ahead: ChunksAhead) -> Self {
        if let IoOp::Raise { range, .. } = &mut self.op {
            range.count += ahead.count;
        }
        Self { ahead: ahead.runs, ..self }
    }

    /// Adds what [`ClientCore::take_notes`](crate::core::ClientCore::take_notes) has returned for this I/O.
    #[must_use]
    pub fn dropping(self, notes: Vec<Range<u64>>) -> Self {
        Self { notes, ..self }
    }
}

/// The content of `around`, from parts and new data with their offsets.
fn joined(around: &Range<u64>, parts: Vec<(u64, Bytes)>, new: (u64, Bytes)) -> Bytes {
    if parts.is_empty() {
        return new.1;
    }
    let mut whole = AlignedBuffer::recycled(as_len(around.end - around.start));
    for (offset, part) in parts.into_iter().chain([new]) {
        whole.as_mut_slice()[as_len(offset - around.start)..][..part.len()].copy_from_slice(&part);
    }
    whole.freeze()
}

enum Target<S: VolumeStorage> {
    Head(Arc<DataFile<S>>),
    Layer(Arc<ActiveLayer<S>>),
}

impl<S: VolumeStorage> Files<S> {
    /// Call this in the order of the core's outputs, so that a later [`Self::set_layer`] does not affect the I/O.
    pub fn job(&self, op: IoOp, data: Bytes) -> Job<S> {
        Job { op, data, ahead: Vec::new(), notes: Vec::new(), target: self.target(), span: None }
    }

    fn target(&self) -> Option<Result<Target<S>, IoFailure>> {
        let state = self.state();
        Some(match (state.head.as_ref()?, &state.layer) {
            (Err(failure), _) => Err(failure.clone()),
            (Ok(_), Some(layer)) => Ok(Target::Layer(layer.clone())),
            (Ok(head), None) => Ok(Target::Head(head.clone())),
        })
    }

    async fn file<'a>(&self, target: &'a Target<S>) -> Result<&'a DataFile<S>, IoFailure> {
        match target {
            Target::Head(head) => Ok(head),
            Target::Layer(layer) => self.make_layer(layer).await,
        }
    }

    /// Does the I/O. The future must be polled to its end.
    ///
    /// # Errors
    /// The pool is full, the storage failed, or the data is damaged.
    pub async fn perform(&self, job: Job<S>, host: &impl Host) -> Result<Found, IoFailure> {
        let Job { op, data, ahead, notes, mut target, span } = job;
        let span = span.as_deref();
        if target.is_none() {
            self.is_settled.wait().await;
            target = self.target();
        }
        let target = &target.expect("the head is open, or has failed")?;
        // Rare and long operations are boxed, so that the future of a plain read or write stays small.
        Ok(match op {
            IoOp::HeadRead { offset, len, .. } => {
                Found::Data(merge::read(self.file(target).await?, span, offset, as_len(len)).await?)
            }
            IoOp::HeadWrite { offset, .. } => {
                self.file(target).await?.write(offset, data).await?;
                Found::Nothing
            }
            IoOp::ReadZeros { len, .. } => Found::Data(padded(Bytes::new(), as_len(len))),
            IoOp::LayerRead { layer, offset, len, .. } => {
                Found::Data(self.read_closed(FileId::Layer(layer), span, offset, len).await?)
            }
            IoOp::StoreRead { location, skip, len, .. } => {
                Found::Data(self.read_closed(location.into(), None, location.offset() + skip, len).await?)
            }
            IoOp::BaseRead { base, offset, len, .. } => {
                Found::Data(Box::pin(host.read_base(base, offset..offset + len)).await?)
            }
            IoOp::Runs { place, offset, len, .. } => {
                Found::Runs(Box::pin(self.runs(target, place, span, offset..offset + len, host)).await?)
            }
            IoOp::DropNotes => {
                Box::pin(self.file(target).await?.drop_notes(notes)).await?;
                Found::Nothing
            }
            IoOp::Raise { .. } => Box::pin(self.raise(target, op, data, ahead, host)).await?,
            _ => {
                Box::pin(self.change(target, op, host)).await?;
                Found::Nothing
            }
        })
    }

    async fn change(&self, target: &Target<S>, op: IoOp, host: &impl Host) -> Result<(), IoFailure> {
        match op {
            IoOp::HeadPunch { offset, len, .. } => {
                self.file(target).await?.discard(offset..offset + len).await
            }
            IoOp::HeadZero { offset, len, may_punch, .. } => {
                self.file(target).await?.zero(offset..offset + len, may_punch).await
            }
            IoOp::HeadSync { .. } | IoOp::Writeback => self.sync(target, op, host).await,
            _ => unreachable!("{op:?} changes no file"),
        }
    }

    async fn raise(
        &self,
        target: &Target<S>,
        op: IoOp,
        data: Bytes,
        ahead: Vec<Carry>,
        host: &impl Host,
    ) -> Result<Found, IoFailure> {
        let IoOp::Raise { layer, range, offset, len, buffer_at, content, before, after, wants_note, .. } = op
        else {
            unreachable!("{op:?} is no copy-up");
        };
        assert!(
            matches!(target, Target::Layer(active) if active.id == layer),
            "a copy-up goes to the active layer"
        );
        let (file, bytes) = (self.file(target).await?, offset..offset + len);
        let (around, parts) = self.read_rests(bytes.clone(), [before, after], ahead, host).await?;
        let mut found = Found::Nothing;
        if let Content::Zeros { may_punch } = content {
            for (offset, part) in parts {
                file.write(offset, part).await?;
            }
            Box::pin(file.zero(bytes, may_punch)).await?;
        } else {
            let whole =
                joined(&around, parts, (offset, data.slice(as_len(buffer_at)..as_len(buffer_at + len))));
            if !wants_note {
                file.write(around.start, whole).await?;
            } else if file.write_noted(around.start, whole).await? {
                found = Found::Noted;
            }
        }
        host.record_copy_up(layer, range).map(|()| found)
    }

    async fn read_closed(
        &self,
        id: FileId,
        span: Option<&Span>,
        offset: u64,
        len: u64,
    ) -> Result<Bytes, IoFailure> {
        self.closed.get(id).await?.read(span, offset, as_len(len)).await
    }

    /// Reads what a copy-up of `bytes` takes along: the rest of their first and last chunk, and chunks ahead. Returns the range of the
    /// whole copy-up, and each part with its offset.
    async fn read_rests(
        &self,
        bytes: Range<u64>,
        [before, after]: [Carry; 2],
        ahead: Vec<Carry>,
        host: &impl Host,
    ) -> Result<(Range<u64>, Vec<(u64, Bytes)>), IoFailure> {
        let start = bytes.start - before.len;
        let (mut rests, mut end) = (Vec::from_iter((before.len > 0).then_some((start, before))), bytes.end);
        for rest in [after].into_iter().chain(ahead).filter(|rest| rest.len > 0) {
            rests.push((end, rest));
            end += rest.len;
        }
        let mut parts = Vec::new();
        for rests in rests.chunks(COPY_READS_MAX) {
            let read =
                join_all(rests.iter().map(|(offset, rest)| self.read_rest(*rest, *offset, host))).await;
            for ((offset, rest), part) in rests.iter().zip(read) {
                parts.push((*offset, padded(part?, as_len(rest.len))));
            }
        }
        Ok((start..end, parts))
    }

    /// The caller pads the result with zeros.
    async fn read_rest(&self, rest: Carry, offset: u64, host: &impl Host) -> Result<Bytes, IoFailure> {
        match rest.place {
            Place::Layer(layer) => self.read_closed(FileId::Layer(layer), None, offset, rest.len).await,
            Place::Base(base) => host.read_base(base, offset..offset + rest.len).await,
            _ => Ok(Bytes::new()),
        }
    }

    async fn sync(&self, target: &Target<S>, op: IoOp, host: &impl Host) -> Result<(), IoFailure> {
        if let Some(failure) = self.inherited_failure.get() {
            host.discard_records();
            return Err(failure.clone());
        }
        let covers_other_writers = op != IoOp::Writeback && self.state().is_one_of_several;
        let file = match target {
            Target::Head(head) => Some(&**head),
            Target::Layer(layer) if covers_other_writers => self.find_layer(layer).await?,
            Target::Layer(layer) => layer.file.get().map(|file| &**file),
        };
        // Without a file, nothing was written in this epoch.
        let Some(file) = file else { return Ok(()) };
        let synced = match op {
            IoOp::HeadSync { in_pieces: false } => file.sync().await,
            IoOp::HeadSync { in_pieces: true } => file.sync_gently().await,
            _ => file.write_back().await,
        };
        if synced.is_err() {
            host.discard_records();
            file.forget_unwritten().await;
        }
        synced
    }

    async fn runs(
        &self,
        target: &Target<S>,
        place: Place,
        span: Option<&Span>,
        bytes: Range<u64>,
        host: &impl Host,
    ) -> Result<Vec<BlockRun>, IoFailure> {
        match place {
            Place::Zero | Place::Store(_) => {
                Ok(vec![BlockRun::new(bytes.end - bytes.start, place == Place::Zero)])
            }
            Place::Origin => self.file(target).await?.runs_of_unchanged(bytes, RUNS_MAX).await,
            Place::Layer(layer) => {
                merge::runs(&*self.closed.get(FileId::Layer(layer)).await?, span, bytes).await
            }
            Place::Base(base) => host.base_runs(base, bytes).await,
        }
    }

    /// Fills `out` from the cache with the bytes at `offset` of the volume, which lie in `place`; `false` if that would wait. Of the
    /// store, `place` names their chunk, which begins `skip` bytes before them.
    pub fn try_read(&self, place: Place, offset: u64, skip: u64, out: &mut [u8]) -> bool {
        let (id, offset) = match place {
            Place::Zero => {
                out.fill(0);
                return true;
            }
            Place::Layer(layer) if self.state().layer.as_ref().is_some_and(|active| active.id == layer) => {
                return self.written().is_some_and(|file| file.try_read(offset, out));
            }
            Place::Layer(layer) => (FileId::Layer(layer), offset),
            Place::Store(location) => (location.into(), location.offset() + skip),
            Place::Origin | Place::Base(_) => return false,
        };
        self.closed.if_open(id).is_some_and(|file| file.try_read(offset, out))
    }
}
