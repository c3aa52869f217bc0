//! `csnap send`: a snapshot as a stream, whole or as what changed since an older one.

use std::io::IsTerminal;
use std::path::Path;
use std::time::Duration;

use anyhow::{Context, bail, ensure};
use csnap_client::Volume;
use csnap_proto::blob::is_zero;
use csnap_proto::message::local::ToAgent;
use csnap_proto::message::operate::{OperatorReply, OperatorRequest};
use futures_util::{StreamExt, stream};
use tokio::sync::mpsc;
use tokio::time::Instant;

use super::content::{PIECES_AT_ONCE, client_config, pieces, progress};
use super::diff;
use super::resize::data_between;
use super::stream::{Header, Identity, Item, What, Writer};
use crate::agents;
use crate::names::Span;
use crate::operator::{Session, unexpected};

pub(crate) async fn run(
    dir: &Path,
    what: Span,
    rate: Option<u64>,
    resume: Option<u64>,
) -> anyhow::Result<()> {
    if std::io::stdout().is_terminal() {
        bail!("refusing to write a stream to a terminal; redirect it to a file, or pipe it to csnap receive");
    }
    let mut session = Session::open(dir).await?;
    agents::wish(&session.agent, ToAgent::WriterHello { instance: session.instance }).await?;
    let config = client_config(&session).await?;
    let (older, newer) = what.resolve(&mut session).await?;
    // Open all the while, so that nobody deletes it.
    let snapshot = Volume::open(config, newer.clone()).await?;
    let since = older.as_ref().unwrap_or(&newer);
    let changed = diff::between(&mut session, since, &newer).await?;
    changed.check_to(snapshot.geometry())?;
    let identity = |target: &csnap_proto::Target, token| {
        let name = target.snapshot.clone().context("a snapshot has a name")?;
        anyhow::Ok(Identity { name, token })
    };
    let geometry = snapshot.geometry();
    let reply = session.request(OperatorRequest::SnapshotShow { target: newer.clone() }).await?;
    let OperatorReply::Snapshot(shown) = reply else { return Err(unexpected(&reply)) };
    ensure!(
        (shown.volume, Some(shown.epoch)) == (geometry.volume, geometry.snapshot),
        "{newer} was renamed during the command; try again"
    );
    let header = Header {
        snapshot: identity(&newer, changed.of.to_token.unwrap_or(changed.of.from_token))?,
        since: older.as_ref().map(|since| identity(since, changed.of.from_token)).transpose()?,
        size_bytes: geometry.size_bytes,
        chunk: geometry.chunk,
        created: Some(shown.created),
    };
    let ranges = match header.since {
        Some(_) => changed.ranges,
        None => session.during(data_between(&snapshot, 0, geometry.size_bytes)).await?,
    };
    let (items, queue) = mpsc::channel(PIECES_AT_ONCE);
    let writer = tokio::task::spawn_blocking(move || write(queue));
    let sent = session.during(send(&snapshot, header, &ranges, rate, resume.unwrap_or(0), &items)).await;
    // Whoever does not take it any more says why; one that merely waits for its reader must not keep our own error back.
    if sent.is_ok() || items.is_closed() {
        drop(items);
        writer.await?.context("writing the stream")?;
    }
    sent?;
    snapshot.release().await?;
    session.close().await;
    Ok(())
}

fn write(mut queue: mpsc::Receiver<Item>) -> std::io::Result<()> {
    let mut writer = Writer::new(std::io::stdout().lock())?;
    while let Some(item) = queue.blocking_recv() {
        writer.put(&item)?;
    }
    Ok(())
}

async fn send(
    snapshot: &Volume,
    header: Header,
    ranges: &[(u64, u64)],
    rate: Option<u64>,
    resume: u64,
    items: &mpsc::Sender<Item>,
) -> anyhow::Result<()> {
    let is_whole = header.since.is_none();
    let bar = progress(ranges.iter().map(|(_, length)| length).sum());
    items.send(What::Header(header).into()).await.context("the stream's output is closed")?;
    let read = async |(offset, length): (u64, u64)| {
        let content = snapshot.read(offset, usize::try_from(length).expect("a piece is small")).await;
        (offset, length, content)
    };
    let all = ranges.iter().flat_map(|&(offset, length)| pieces(offset, length));
    let mut read = std::pin::pin!(stream::iter(all).map(read).buffered(PIECES_AT_ONCE));
    let (began, mut sent) = (Instant::now(), 0);
    while let Some((offset, length, content)) = read.next().await {
        let content = content?;
        let item = match is_zero(&content) {
            true if is_whole => None,
            true => Some(What::Zeros { offset, length }.into()),
            false if offset + length <= resume => {
                Some(What::Known { offset, length, hash: blake3::hash(&content).into() }.into())
            }
            false => Some(Item { what: What::Data { offset }, content }),
        };
        if let Some(item) = item {
            sent += item.content.len() as u64;
            items.send(item).await.context("the stream's output is closed")?;
        }
        if let Some(rate) = rate {
            #[allow(clippy::cast_precision_loss, reason = "a pause need not be exact")]
            let due = Duration::from_secs_f64(sent as f64 / rate.max(1) as f64);
            tokio::time::sleep_until(began + due).await;
        }
        bar.inc(length);
    }
    items.send(What::End.into()).await.context("the stream's output is closed")?;
    bar.finish_and_clear();
    Ok(())
}
