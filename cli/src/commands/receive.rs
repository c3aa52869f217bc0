//! `csnap receive`: a stream becomes a new volume, or the next snapshot of one that has the snapshot before.
//!
//! Until the stream has ended well nobody else can have the volume. A new one is made whole or not at all. Of one that was there
//! half may be changed when the stream breaks off: it stays blocked until the stream was given again, or it was rolled back.
//!
//! Nothing is remembered of how far a stream came. One that is resumed has hashes in the place of what came before, and they are
//! compared with what the volume holds. A new volume that is to be resumable goes on from a snapshot of its empty self.

use std::fs::Metadata;
use std::path::Path;

use anyhow::{Context, bail};
use csnap_client::{ClientConfig, Volume};
use csnap_proto::limits::VOLUME_BYTES_MAX;
use csnap_proto::message::local::ToAgent;
use csnap_proto::message::operate::{OperatorReply, OperatorRequest, SnapshotInfo, Source};
use csnap_proto::{Name, RequestToken, Target, WallMillis};
use futures_util::{StreamExt, TryStreamExt, stream};
use indicatif::ProgressBar;
use serde_json::json;
use tokio::sync::mpsc;

use super::content::{
    Before, PIECE_BYTES, PIECES_AT_ONCE, clear, client_config, copy, differs, progress, put, without,
};
use super::diff;
use super::resize::{data_between, resize};
use super::rollback::{Blocked, block};
use super::stream::{Header, Identity, Item, Reader, What};
use crate::args::Layout;
use crate::failure::fail;
use crate::operator::{Session, unexpected};
use crate::{agents, output, pool};

/// What the reading of standard input brings, and how it ended.
type Items = mpsc::Receiver<anyhow::Result<Item>>;

pub(crate) async fn run(
    dir: &Path,
    json: bool,
    name: Name,
    layout: Layout,
    resumable: bool,
) -> anyhow::Result<()> {
    let (items, mut queue) = mpsc::channel(PIECES_AT_ONCE);
    tokio::task::spawn_blocking(move || read(&items));
    let Some(What::Header(header)) = queue.recv().await.transpose()?.map(|item| item.what) else {
        fail!(Damaged, "the stream is damaged: the header is missing");
    };
    let mut session = Session::open(dir).await?;
    // Before anything exists that our death would leave behind.
    agents::wish(&session.agent, ToAgent::WriterHello { instance: session.instance }).await?;
    let config = client_config(&session).await?;
    pool::check_size(config.shared, header.size_bytes)?;
    if !(1..=VOLUME_BYTES_MAX).contains(&header.size_bytes) {
        fail!(Damaged, "the stream is damaged: invalid volume size of {} bytes", header.size_bytes);
    }
    let received = match &header.since {
        None if resumable => receive_resumably(&mut session, &config, &name, &header, layout, queue).await,
        None => receive_new(&mut session, &config, &name, &header, layout, queue).await,
        Some(since) => receive_next(&mut session, &config, &name, &header, since, queue).await,
    };
    session.close().await;
    received?;
    output::done(
        json,
        &json!({ "received": format!("{name}@{}", header.snapshot.name), "incremental": header.since.is_some() }),
    )
}

fn read(items: &mpsc::Sender<anyhow::Result<Item>>) {
    // Whoever writes to a pipe knows how much is to come, and shows it.
    let file = std::fs::metadata("/dev/stdin").ok().filter(Metadata::is_file);
    let bar = file.map_or_else(ProgressBar::hidden, |file| progress(file.len()));
    let read = || {
        let mut reader = Reader::new(bar.wrap_read(std::io::stdin().lock()))?;
        loop {
            let item = reader.next()?;
            let ended = item.what == What::End;
            if ended {
                reader.check_over()?;
                bar.finish_and_clear();
            }
            if items.blocking_send(Ok(item)).is_err() || ended {
                return anyhow::Ok(());
            }
        }
    };
    if let Err(error) = read() {
        bar.finish_and_clear();
        // Whoever does not listen any more failed before, and says so.
        let _ = items.blocking_send(Err(error.context("the stream")));
    }
}

/// A hidden volume, which goes with the session unless it is finished.
async fn create(session: &mut Session, name: &Name, header: &Header, layout: Layout) -> anyhow::Result<()> {
    let Header { size_bytes, chunk, .. } = *header;
    let source = match layout {
        Layout::InPlace => Source::Import,
        Layout::Thin => Source::ImportThin,
    };
    session
        .request(OperatorRequest::VolumeCreate { name: name.clone(), size_bytes, chunk, source })
        .await
        .map(drop)
}

async fn receive_new(
    session: &mut Session,
    config: &ClientConfig,
    name: &Name,
    header: &Header,
    layout: Layout,
    items: Items,
) -> anyhow::Result<()> {
    create(session, name, header, layout).await?;
    let fill = async |volume: &Volume| apply(volume, items, Before::Zeros, &mut Vec::new()).await;
    session
        .during(writing(config, name, fill))
        .await
        .with_context(|| format!("volume {name} was not created"))?;
    finish(session, name, &header.snapshot, header.created).await
}

async fn receive_resumably(
    session: &mut Session,
    config: &ClientConfig,
    name: &Name,
    header: &Header,
    layout: Layout,
    items: Items,
) -> anyhow::Result<()> {
    // No other stream goes on from it.
    let token = RequestToken(header.snapshot.token.0.map(|byte| !byte));
    let empty = Identity { name: Name::new("before-receive")?, token };
    if session.volumes().await?.iter().all(|volume| volume.name != *name) {
        create(session, name, header, layout).await?;
        finish(session, name, &empty, None).await?;
    }
    if !has(session, name, &empty).await? {
        fail!(
            Exists,
            "volume {name} already exists and has no interrupted receive to resume; choose another name"
        );
    }
    receive_next(session, config, name, header, &empty, items).await?;
    let target = Target { volume: name.clone(), snapshot: Some(empty.name) };
    session.request(OperatorRequest::SnapshotDelete { target, force: true }).await.map(drop)
}

async fn receive_next(
    session: &mut Session,
    config: &ClientConfig,
    name: &Name,
    header: &Header,
    since: &Identity,
    items: Items,
) -> anyhow::Result<()> {
    if has(session, name, &header.snapshot).await? {
        // Whoever sends it is to see it taken.
        let mut items = items;
        while items.recv().await.transpose()?.is_some_and(|item| item.what != What::End) {}
        return Ok(());
    }
    let target = Target { volume: name.clone(), snapshot: Some(since.name.clone()) };
    let base = Volume::open(config.clone(), target.clone()).await?;
    let known = diff::between(session, &target, &target).await?;
    known.check_from(base.geometry())?;
    if known.of.from_token != since.token {
        bail!(
            "{target} is not the snapshot that this incremental stream is based on, although the name \
             matches"
        );
    }
    let Blocked { kept, resumed } = block(session, &base, false).await?;
    if let Some(kept) = &kept
        && is_written(session, config, &base, kept).await?
    {
        if resumed {
            bail!(
                "a rollback of {name} is unfinished (the previous contents are in {}); run csnap snapshot \
                 rollback {target} first",
                kept.target
            );
        }
        // Nothing was changed yet.
        session.done(OperatorRequest::VolumeRestored { name: name.clone(), forget: true }).await?;
        bail!("{name} was modified since {target}; roll it back first: csnap snapshot rollback {target}");
    }
    let mut brought = Vec::new();
    let received = go_on_from(session, config, &base, header, items, &mut brought).await;
    base.release().await?;
    received.with_context(|| {
        let again = format!("send the stream again, or resume it (csnap send --resume {})", end_of(&brought));
        format!("{name} is partially received; {again}, or undo it with csnap snapshot rollback {target}")
    })
}

/// Makes a volume that is blocked its snapshot `base` with the stream on top, whatever it holds.
async fn go_on_from(
    session: &mut Session,
    config: &ClientConfig,
    base: &Volume,
    header: &Header,
    items: Items,
    brought: &mut Vec<(u64, u64)>,
) -> anyhow::Result<()> {
    let (name, size) = (&base.target().volume, header.size_bytes);
    if session.volume(name).await?.size_bytes != size {
        resize(session, config, name.clone(), size, true).await?;
    }
    // Whatever was interrupted: half of it may lie where the stream brings nothing.
    let stray =
        diff::between(session, base.target(), &Target { volume: name.clone(), snapshot: None }).await?;
    stray.check_from(base.geometry())?;
    let common = base.geometry().size_bytes.min(size);
    let stray = without(&stray.ranges, &[(common, VOLUME_BYTES_MAX)]);
    let change = async |volume: &Volume| {
        volume.drop_cache().await?;
        // Beyond its old size an adopted origin may have anything.
        let beyond = data_between(volume, common, size).await?;
        apply(volume, items, Before::Anything, brought).await?;
        clear(volume, &without(&beyond, brought)).await?;
        copy(base, volume, &without(&stray, brought), Before::Anything).await
    };
    session.during(writing(config, name, change)).await?;
    finish(session, name, &header.snapshot, header.created).await
}

/// Whether the volume has the snapshot, from an earlier time. Another one of its name is in the way.
async fn has(session: &mut Session, name: &Name, wanted: &Identity) -> anyhow::Result<bool> {
    let mut after = None;
    loop {
        let request = OperatorRequest::SnapshotList { volume: Some(name.clone()), after };
        let reply = session.request(request).await?;
        let OperatorReply::Snapshots { rows, more } = reply else { return Err(unexpected(&reply)) };
        if let Some(row) = rows.iter().find(|row| row.target.snapshot.as_ref() == Some(&wanted.name)) {
            let known = diff::between(session, &row.target, &row.target).await?;
            if known.of.from_token == wanted.token {
                return Ok(true);
            }
            bail!(
                "{} already exists and differs from the snapshot in the stream; rename it first",
                row.target
            );
        }
        after = rows.last().filter(|_| more).map(|row| (name.clone(), row.epoch));
        if after.is_none() {
            return Ok(false);
        }
    }
}

/// Whether what a volume held, which `kept` has, is something else than its older snapshot `base`.
async fn is_written(
    session: &mut Session,
    config: &ClientConfig,
    base: &Volume,
    kept: &SnapshotInfo,
) -> anyhow::Result<bool> {
    if kept.size_bytes != base.geometry().size_bytes {
        return Ok(true);
    }
    let changed = diff::between(session, &base.geometry().target, &kept.target).await?;
    let kept = Volume::open(config.clone(), kept.target.clone()).await?;
    let differs = session.during(differs(base, &kept, &changed.ranges)).await;
    kept.release().await?;
    differs
}

/// Has the volume attached during `work`; what that wrote is durable when it returns.
async fn writing(
    config: &ClientConfig,
    name: &Name,
    work: impl AsyncFnOnce(&Volume) -> anyhow::Result<()>,
) -> anyhow::Result<()> {
    let volume = Volume::open(config.clone(), Target { volume: name.clone(), snapshot: None }).await?;
    let worked = work(&volume).await;
    let (flushed, released) = (volume.flush().await, volume.release().await);
    worked.and(flushed.and(released).map_err(Into::into))
}

/// Writes the content where it belongs, and adds to `brought` where that was: offsets and lengths, in order.
async fn apply(
    volume: &Volume,
    items: Items,
    before: Before,
    brought: &mut Vec<(u64, u64)>,
) -> anyhow::Result<()> {
    let next = |mut items: Items| async {
        let item = items.recv().await.transpose()?.context("the stream is truncated")?;
        anyhow::Ok((item.what != What::End).then_some((item, items)))
    };
    let applied = stream::try_unfold(items, next).map(async |item| apply_one(volume, item?, before).await);
    let mut applied = std::pin::pin!(applied.buffered(PIECES_AT_ONCE));
    while let Some((offset, length)) = applied.try_next().await? {
        let end = end_of(brought);
        match brought.last_mut() {
            _ if offset < end => fail!(Damaged, "the stream is damaged: records are out of order"),
            Some((_, last)) if offset == end => *last += length,
            _ => brought.push((offset, length)),
        }
    }
    Ok(())
}

async fn apply_one(volume: &Volume, item: Item, before: Before) -> anyhow::Result<(u64, u64)> {
    let (offset, length) = match item.what {
        What::Data { offset } => (offset, item.content.len() as u64),
        What::Zeros { offset, length } | What::Known { offset, length, .. } => (offset, length),
        What::Header(_) | What::End => fail!(Damaged, "the stream is damaged: it has a second header"),
    };
    if length > PIECE_BYTES || offset.saturating_add(length) > volume.size_bytes() {
        fail!(Damaged, "the stream is damaged: invalid record of {length} bytes at offset {offset}");
    }
    match item.what {
        What::Known { hash, .. } => {
            if blake3::hash(&volume.read(offset, usize::try_from(length)?).await?) != hash {
                bail!("the resumed stream skips data at offset {offset} that was never received");
            }
        }
        What::Zeros { .. } => volume.write_zeroes(offset, length, false, true).await?,
        _ => put(volume, offset, item.content, before).await?,
    }
    Ok((offset, length))
}

fn end_of(ranges: &[(u64, u64)]) -> u64 {
    ranges.last().map_or(0, |(offset, length)| offset + length)
}

/// The volume holds the snapshot: it gets it, and is everybody's.
async fn finish(
    session: &mut Session,
    name: &Name,
    snapshot: &Identity,
    created: Option<WallMillis>,
) -> anyhow::Result<()> {
    let Identity { name: snapshot, token } = snapshot.clone();
    let target = Target { volume: name.clone(), snapshot: Some(snapshot) };
    // During a rolling upgrade the server may be one that hangs up at the newer request.
    let is_upgrading = agents::supported(&session.agent)
        .await
        .is_ok_and(|nodes| nodes.iter().any(|(_, node)| node.agent.is_empty()));
    let request = match created.filter(|_| !is_upgrading) {
        Some(created) => OperatorRequest::VolumeReceivedAt { target, token, created },
        None => OperatorRequest::VolumeReceived { target, token, forget: true },
    };
    session.request(request).await.map(drop)
}
