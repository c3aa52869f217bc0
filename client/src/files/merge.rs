//! Merges the reads of one request that lie close together in one file.
//!
//! Scattered writes cut a long run of an older layer into many short ones. One read across the gaps is cheaper than one for each
//! run. The gaps hold data that the request takes from elsewhere, or none, so they are neither used nor verified.

use std::ops::Range;
use std::sync::Arc;

use bytes::Bytes;
use csnap_proto::Layer;
use csnap_storage::VolumeStorage;
use tokio::sync::OnceCell;

use super::{DataFile, Job, as_len};
use crate::core::{IoFailure, IoOp, RequestKey};

/// Reading a gap of this length costs about as much as one more I/O.
const GAP_BYTES_MAX: u64 = 32 << 10;

/// Bytes of a file that several jobs take their data from. The first of them reads all.
pub(super) struct Span {
    bytes: Range<u64>,
    /// `None` if the read failed, perhaps in a gap.
    data: OnceCell<Option<Bytes>>,
}

/// Lets those of `jobs` share a read that can. Call it with the jobs of one step of the core, before any of them is performed.
pub fn merge_reads<'a, S: VolumeStorage>(jobs: impl Iterator<Item = &'a mut Job<S>>) {
    let mut reads: Vec<_> =
        jobs.filter(|job| job.span.is_none()).filter_map(|job| Some((source_of(job.op())?, job))).collect();
    reads.sort_unstable_by_key(|((request, layer, bytes), _)| (*request, *layer, bytes.start));
    let are_close = |a: &Source, b: &Source| {
        (a.0, a.1) == (b.0, b.1) && (a.2.end..=a.2.end + GAP_BYTES_MAX).contains(&b.2.start)
    };
    for group in reads.chunk_by_mut(|(a, _), (b, _)| are_close(a, b)) {
        if let [((.., first), _), .., ((.., last), _)] = group {
            let span = Arc::new(Span { bytes: first.start..last.end, data: OnceCell::new() });
            group.iter_mut().for_each(|(_, job)| job.span = Some(span.clone()));
        }
    }
}

/// A read's request, its closed layer if it does not read the file that is written, and its bytes there.
type Source = (RequestKey, Option<Layer>, Range<u64>);

fn source_of(op: IoOp) -> Option<Source> {
    match op {
        IoOp::HeadRead { request, offset, len, .. } => Some((request, None, offset..offset + len)),
        IoOp::LayerRead { request, layer, offset, len, .. } => {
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

/// `None` if `span` does not have these bytes.
pub(super) async fn from_span<S: VolumeStorage>(
    file: &DataFile<S>,
    span: Option<&Span>,
    offset: u64,
    len: usize,
) -> Option<Bytes> {
    let Span { bytes, data } =
        span.filter(|span| span.bytes.start <= offset && offset + len as u64 <= span.bytes.end)?;
    let read = || async { file.read(bytes.start, as_len(bytes.end - bytes.start)).await.ok() };
    let at = as_len(offset - bytes.start);
    Some(Box::pin(data.get_or_init(read)).await.as_ref()?.slice(at..at + len))
}
