//! Copies, compares and zeroes ranges of attached volumes, several pieces at once. A range is an offset and a length, in bytes.

use std::ops::Range;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use bytes::Bytes;
use csnap_client::{ClientConfig, Volume};
use csnap_proto::Target;
use csnap_proto::blob::is_zero;
use futures_util::{StreamExt, TryStreamExt, stream};

use crate::event::Events;

/// Large enough for any disk, and small enough that progress moves.
pub(crate) const PIECE_BYTES: u64 = 1 << 20;

pub(crate) const PIECES_AT_ONCE: usize = 8;

/// Zeroed in one request. The old content may have to be copied out for a snapshot first.
const ZERO_BYTES: u64 = 1 << 30;

/// Searched for data in one request.
const SEARCH_BYTES: u64 = 1 << 40;

/// After this, the release goes on in the background.
const RELEASE_AFTER_ERROR_WITHIN: Duration = Duration::from_secs(3);

/// What the destination holds before a copy.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Before {
    Zeros,
    /// Often the same as the source. It is read first, because a needless write may cost a copy-out.
    Anything,
}

pub(crate) async fn attach(config: &ClientConfig, target: &Target) -> anyhow::Result<Arc<Volume>> {
    Ok(Volume::open(config.clone(), target.clone()).await?)
}

/// Releases a volume, and passes on the result of the work on it. A release waits for a server, which must not hold an error back.
pub(crate) async fn release<T>(volume: &Volume, result: anyhow::Result<T>) -> anyhow::Result<T> {
    if result.is_ok() {
        volume.release().await?;
    } else {
        let _ = tokio::time::timeout(RELEASE_AFTER_ERROR_WITHIN, volume.release()).await;
    }
    result
}

pub(crate) use csnap_admin::process::on_thread;

/// Calls `work` with the offset and length of each piece, in any order, and reports the progress.
pub(crate) async fn for_each_piece<F: Future<Output = anyhow::Result<()>>>(
    ranges: &[(u64, u64)],
    events: &Events,
    work: impl Fn(u64, usize) -> F,
) -> anyhow::Result<()> {
    let (progress, work) = (&events.progress(total(ranges)), &work);
    let one = |(offset, len)| async move { work(offset, len).await.map(|()| progress.advance(len as u64)) };
    stream::iter(pieces(ranges)).map(one).buffer_unordered(PIECES_AT_ONCE).try_collect().await
}

/// Copies ranges to the same offsets of another volume, and flushes.
pub(crate) async fn copy(
    from: &Volume,
    to: &Volume,
    ranges: &[(u64, u64)],
    before: Before,
    events: &Events,
) -> anyhow::Result<()> {
    if before == Before::Anything {
        to.drop_cache().await?;
    }
    for_each_piece(ranges, events, |offset, len| async move {
        put(to, offset, from.read(offset, len).await?, before).await
    })
    .await?;
    Ok(to.sync().await?)
}

pub(crate) async fn differs(one: &Volume, other: &Volume, ranges: &[(u64, u64)]) -> anyhow::Result<bool> {
    let differs = &AtomicBool::new(false);
    let compare = |offset, len| async move {
        if !differs.load(Ordering::Relaxed) && one.read(offset, len).await? != other.read(offset, len).await?
        {
            differs.store(true, Ordering::Relaxed);
        }
        Ok(())
    };
    for_each_piece(ranges, &Events::default(), compare).await?;
    Ok(differs.load(Ordering::Relaxed))
}

/// Zeroes a range without reading it.
pub(crate) async fn zero(volume: &Volume, range: Range<u64>) -> anyhow::Result<()> {
    for offset in range.clone().step_by(usize::try_from(ZERO_BYTES)?) {
        volume.write_zeroes(offset, ZERO_BYTES.min(range.end - offset), false, true).await?;
    }
    Ok(())
}

/// Writes the content, unless the volume has it already.
pub(crate) async fn put(to: &Volume, offset: u64, content: Bytes, before: Before) -> anyhow::Result<()> {
    let is_there = match before {
        Before::Zeros => is_zero(&content),
        Before::Anything => to.read(offset, content.len()).await? == content,
    };
    if is_there {
        return Ok(());
    }
    if is_zero(&content) {
        to.write_zeroes(offset, content.len() as u64, false, true).await?;
    } else {
        to.write(offset, content, false).await?;
    }
    Ok(())
}

/// The ranges between two offsets that are not known to be zeros.
pub(crate) async fn data_between(volume: &Volume, from: u64, to: u64) -> anyhow::Result<Vec<(u64, u64)>> {
    let (mut at, mut data) = (from, Vec::new());
    while at < to {
        for run in volume.block_status(at, SEARCH_BYTES.min(to - at), usize::MAX).await? {
            if !run.zero {
                data.push((at, run.len));
            }
            at += run.len;
        }
    }
    Ok(data)
}

pub(crate) fn total(ranges: &[(u64, u64)]) -> u64 {
    ranges.iter().map(|(_, length)| length).sum()
}

/// Splits ranges at the multiples of [`PIECE_BYTES`].
pub(crate) fn pieces(ranges: &[(u64, u64)]) -> impl Iterator<Item = (u64, usize)> + Send {
    let (mut ranges, mut left) = (ranges.iter(), 0..0);
    std::iter::from_fn(move || {
        while left.is_empty() {
            let (offset, length) = *ranges.next()?;
            left = offset..offset + length;
        }
        let start = left.start;
        left.start = ((start / PIECE_BYTES + 1) * PIECE_BYTES).min(left.end);
        Some((start, usize::try_from(left.start - start).expect("a piece is small")))
    })
}

/// The parts of `ranges` that are in none of `others`, which are sorted and disjoint.
pub(crate) fn without(ranges: &[(u64, u64)], others: &[(u64, u64)]) -> Vec<(u64, u64)> {
    ranges.iter().flat_map(|&(offset, length)| gaps(others, offset, offset + length)).collect()
}

/// The gaps between `ranges`, which are sorted and disjoint, from `at` up to `end`.
fn gaps(ranges: &[(u64, u64)], mut at: u64, end: u64) -> Vec<(u64, u64)> {
    let first = ranges.partition_point(|(offset, length)| offset + length <= at);
    let mut gaps = Vec::new();
    for &(offset, length) in ranges[first..].iter().take_while(|(offset, _)| *offset < end).chain([&(end, 0)])
    {
        let until = offset.min(end);
        if at < until {
            gaps.push((at, until - at));
        }
        at = at.max(offset + length);
    }
    gaps
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn gaps_are_what_was_not_written() {
        assert_eq!(gaps(&[], 0, 10), [(0, 10)]);
        assert_eq!(gaps(&[(0, 3), (5, 2)], 0, 10), [(3, 2), (7, 3)]);
        assert_eq!(gaps(&[(2, 2), (8, 4)], 0, 9), [(0, 2), (4, 4)]);
        assert_eq!(gaps(&[(0, 1), (2, 2), (6, 1), (30, 1)], 3, 9), [(4, 2), (7, 2)]);
        assert_eq!(gaps(&[(0, 20)], 0, 9), []);
    }

    #[test]
    fn pieces_cover_a_range_and_begin_at_their_multiples() {
        let cut = |offset, length| pieces(&[(offset, length)]).collect::<Vec<_>>();
        assert_eq!(cut(0, PIECE_BYTES), [(0, 1 << 20)]);
        assert_eq!(cut(PIECE_BYTES - 4096, 8192), [(PIECE_BYTES - 4096, 4096), (PIECE_BYTES, 4096)]);
        assert_eq!(cut(5, 1), [(5, 1)]);
        assert_eq!(cut(5, 0), []);
    }
}
