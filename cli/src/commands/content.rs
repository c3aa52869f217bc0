//! Content on its way from a snapshot to an attached volume, in pieces, several at once.

use std::io::IsTerminal;

use bytes::Bytes;
use csnap_client::{ClientConfig, ServerSource, Volume};
use csnap_proto::blob::is_zero;
use futures_util::{StreamExt, TryStreamExt, stream};
use indicatif::{ProgressBar, ProgressStyle};

use crate::operator::Session;
use crate::pool;

/// Bytes of a piece: large enough for any disk, small enough that progress moves.
pub(crate) const PIECE_BYTES: u64 = 1 << 20;

/// Pieces under way at once.
pub(crate) const PIECES_AT_ONCE: usize = 8;

/// What the volume holds where content comes to.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Before {
    /// Zeros: it is new.
    Zeros,
    /// Anything, and often the same: it is read first, for a write may have to keep the old content for a snapshot.
    Anything,
}

/// How this process attaches volumes: as the one that asks the server for changes to them.
pub(crate) async fn client_config(session: &Session) -> anyhow::Result<ClientConfig> {
    // Whoever reads a thin volume keeps its layers open.
    crate::daemon::raise_descriptors();
    let path = pool::path_of(&session.agent).await?;
    let shared = pool::open(&path).await?.toml.shared;
    let servers = ServerSource::Agents(vec![session.agent.clone()]);
    let config = ClientConfig::new(servers, path, session.node.clone(), session.instance);
    Ok(ClientConfig { shared, serves: session.serves.clone(), ..config })
}

/// Copies `ranges` (offset and length, bytes) of a snapshot to the same places of a volume; durable when it returns.
pub(crate) async fn copy(
    from: &Volume,
    to: &Volume,
    ranges: &[(u64, u64)],
    before: Before,
) -> anyhow::Result<()> {
    let progress = progress(ranges.iter().map(|(_, length)| length).sum());
    let pieces = ranges.iter().flat_map(|&(offset, length)| pieces(offset, length));
    let one = async |(offset, length): (u64, u64)| {
        let len = usize::try_from(length).expect("a piece is small");
        let content = from.read(offset, len).await?;
        put(to, offset, content, before).await?;
        progress.inc(length);
        anyhow::Ok(())
    };
    if before == Before::Anything {
        to.drop_cache().await?;
    }
    stream::iter(pieces).map(one).buffer_unordered(PIECES_AT_ONCE).try_collect::<()>().await?;
    to.flush().await?;
    progress.finish_and_clear();
    Ok(())
}

/// Whether a volume holds something else than a snapshot in any of the `ranges`.
pub(crate) async fn differs(from: &Volume, to: &Volume, ranges: &[(u64, u64)]) -> anyhow::Result<bool> {
    let all = ranges.iter().flat_map(|&(offset, length)| pieces(offset, length));
    let one = async |(offset, length): (u64, u64)| {
        let len = usize::try_from(length).expect("a piece is small");
        anyhow::Ok(from.read(offset, len).await? != to.read(offset, len).await?)
    };
    let mut found = std::pin::pin!(stream::iter(all).map(one).buffer_unordered(PIECES_AT_ONCE));
    while let Some(differs) = found.next().await {
        if differs? {
            return Ok(true);
        }
    }
    Ok(false)
}

/// Zeroes these ranges, but what reads as zeros already.
pub(crate) async fn clear(volume: &Volume, ranges: &[(u64, u64)]) -> anyhow::Result<()> {
    let zeros = Bytes::from(vec![0; usize::try_from(PIECE_BYTES)?]);
    for (offset, length) in ranges.iter().flat_map(|&(offset, length)| pieces(offset, length)) {
        put(volume, offset, zeros.slice(..usize::try_from(length)?), Before::Anything).await?;
    }
    Ok(())
}

/// Puts content there, if it is not there yet.
pub(crate) async fn put(to: &Volume, offset: u64, content: Bytes, before: Before) -> anyhow::Result<()> {
    let length = content.len() as u64;
    let is_there = match before {
        Before::Zeros => is_zero(&content),
        Before::Anything => to.read(offset, content.len()).await? == content,
    };
    if is_there {
        return Ok(());
    }
    if is_zero(&content) {
        to.write_zeroes(offset, length, false, true).await?;
    } else {
        to.write(offset, content, false).await?;
    }
    Ok(())
}

/// A range in pieces that begin at multiples of [`PIECE_BYTES`].
pub(crate) fn pieces(offset: u64, length: u64) -> impl Iterator<Item = (u64, u64)> {
    let end = offset + length;
    let next = move |at: u64| (at / PIECE_BYTES + 1) * PIECE_BYTES;
    let starts = std::iter::successors(Some(offset), move |at| Some(next(*at)));
    starts.take_while(move |at| *at < end).map(move |at| (at, next(at).min(end) - at))
}

/// What of `ranges` is in none of `others`, which are in order and apart.
pub(crate) fn without(ranges: &[(u64, u64)], others: &[(u64, u64)]) -> Vec<(u64, u64)> {
    ranges.iter().flat_map(|&(offset, length)| gaps(others, offset, offset + length)).collect()
}

/// What lies between `ranges`, which are in order and apart, from `at` up to `end`.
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

/// On a terminal only.
pub(crate) fn progress(length: u64) -> ProgressBar {
    if !std::io::stderr().is_terminal() {
        return ProgressBar::hidden();
    }
    let style = ProgressStyle::with_template("{bar:40} {bytes}/{total_bytes} {bytes_per_sec} {eta}");
    ProgressBar::new(length).with_style(style.unwrap_or_else(|_| ProgressStyle::default_bar()))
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
        let cut = |offset, length| pieces(offset, length).collect::<Vec<_>>();
        assert_eq!(cut(0, PIECE_BYTES), [(0, PIECE_BYTES)]);
        assert_eq!(cut(PIECE_BYTES - 4096, 8192), [(PIECE_BYTES - 4096, 4096), (PIECE_BYTES, 4096)]);
        assert_eq!(cut(5, 1), [(5, 1)]);
        assert_eq!(cut(5, 0), []);
    }
}
