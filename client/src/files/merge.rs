//! Merges the reads of one request that lie close together in one file.
//!
//! Scattered writes cut a long run of an older layer into many short ones. One read across the gaps is cheaper than one for each
//! run. The gaps hold data that the request takes from elsewhere, or none, so they are neither used nor verified.
//! Block status likewise asks each layer once, across gaps of any length.

use std::ops::Range;
use std::sync::Arc;

use bytes::Bytes;
use csnap_proto::Layer;
use csnap_proto::message::volume::Place;
use csnap_storage::VolumeStorage;
use tokio::sync::OnceCell;

use super::closed::ClosedFile;
use super::{BlockRun, DataFile, Job, RUNS_MAX, RunList, as_len};
use crate::core::{IoFailure, IoOp, RequestKey};

/// Reading a gap of this length costs about as much as one more I/O.
const GAP_BYTES_MAX: u64 = 32 << 10;

/// As many runs as the longest step of block status has chunks.
const SPAN_RUNS_MAX: usize = 2 * RUNS_MAX;

/// Bytes of a file that several jobs take their data from. The first of them reads all.
pub(super) struct Span {
    bytes: Range<u64>,
    /// `None` if the read failed, perhaps in a gap.
    data: OnceCell<Option<Bytes>>,
    /// The same for block status.
    runs: OnceCell<Option<RunList>>,
}

/// Lets those of `jobs` share a read that can. Call it with the jobs of one step of the core, before any of them is performed.
pub fn merge_reads<'a, S: VolumeStorage>(jobs: impl Iterator<Item = &'a mut Job<S>>) {
    let mut reads: Vec<_> =
        jobs.filter(|job| job.span.is_none()).filter_map(|job| Some((source_of(job.op())?, job))).collect();
    reads.sort_unstable_by_key(|((request, layer, bytes), _)| (*request, *layer, bytes.start));
    let are_close = |a: &Source, b: &Source, op: IoOp| {
        let gap_max = if matches!(op, IoOp::Runs { .. }) { u64::MAX } else { GAP_BYTES_MAX };
        (a.0, a.1) == (b.0, b.1) && b.2.start.checked_sub(a.2.end).is_some_and(|gap| gap <= gap_max)
    };
    for group in reads.chunk_by_mut(|(a, job), (b, _)| are_close(a, b, job.op())) {
        if let [((.., first), _), .., ((.., last), _)] = group {
            let span =
                Arc::new(Span { bytes: first.start..last.end, data: OnceCell::new(), runs: OnceCell::new() });
            group.iter_mut().for_each(|(_, job)| job.span = Some(span.clone()));
        }
    }
}

/// A read's request, its closed layer if it does not read the file that is written, and its bytes there.
type Source = (RequestKey, Option<Layer>, Range<u64>);

fn source_of(op: IoOp) -> Option<Source> {
    match op {
        IoOp::HeadRead { request, offset, len, .. } => Some((request, None, offset..offset + len)),
        IoOp::LayerRead { request, layer, offset, len, .. }
        | IoOp::Runs { request, place: Place::Layer(layer), offset, len } => {
            Some((request, Some(layer), offset..offset + len))
        }
        _ => None,
    }
}

/// Reads `len` bytes at `offset`, from `span` if that has them.
pub(super) async fn read<S: VolumeStorage>(
    file: &DataFile<S>,
    span: Option<&Span>,
    offset: u64,
    len: usize,
) -> Result<Bytes, IoFailure> {
    match from_span(file, span, offset, len).await {
        Some(data) => Ok(data),
        None => file.read(offset, len).await,
    }
}

/// The block status of `bytes`, from `span` if that has it.
pub(super) async fn runs<S: VolumeStorage>(
    file: &ClosedFile<S>,
    span: Option<&Span>,
    bytes: Range<u64>,
) -> Result<Vec<BlockRun>, IoFailure> {
    if let Some(Span { bytes: all, runs, .. }) = span {
        let search =
            || async { Some(RunList::new(all.start, file.runs(all.clone(), SPAN_RUNS_MAX).await.ok()?)) };
        let found = runs.get_or_init(search).await.as_ref();
        if let Some(runs) = found.and_then(|found| found.get(bytes.clone(), RUNS_MAX, u64::MAX)) {
            return Ok(runs);
        }
    }
    file.runs(bytes, RUNS_MAX).await
}

/// `None` if `span` does not have these bytes.
pub(super) async fn from_span<S: VolumeStorage>(
    file: &DataFile<S>,
    span: Option<&Span>,
    offset: u64,
    len: usize,
) -> Option<Bytes> {
    let Span { bytes, data, .. } =
        span.filter(|span| span.bytes.start <= offset && offset + len as u64 <= span.bytes.end)?;
    let read = || async { file.read(bytes.start, as_len(bytes.end - bytes.start)).await.ok() };
    let at = as_len(offset - bytes.start);
    Some(Box::pin(data.get_or_init(read)).await.as_ref()?.slice(at..at + len))
}
