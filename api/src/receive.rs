//! Turns a stream into a new volume, or into the next snapshot of an existing one.
//!
//! Nobody else can attach the volume until the stream has ended properly. A new volume is created completely or not at all. An existing
//! one stays blocked after a broken stream, until the stream is repeated or the volume is rolled back.
//!
//! No position is stored. A resumed stream has hashes in place of the data that came before, and they are compared with the volume. A
//! resumable new volume is received as an increment to a snapshot of its empty self.

mod retention;

use std::io::Read;

use anyhow::{Context, bail};
use csnap_backup::core::Retention;
use csnap_client::{ClientConfig, Volume};
use csnap_proto::limits::VOLUME_BYTES_MAX;
use csnap_proto::message::label::Creation;
use csnap_proto::message::operate::{OperatorRequest, SnapshotInfo};
use csnap_proto::{Name, RequestToken, Target, WallMillis};
use futures_util::{StreamExt, TryStreamExt, stream};
use tokio::sync::mpsc;

use crate::cluster::Cluster;
use crate::copy::{Before, PIECE_BYTES, PIECES_AT_ONCE, attach, clear, copy, differs, put, release, without};
use crate::diff;
use crate::error::{Result, fail};
use crate::event::Progress;
use crate::import::hidden;
use crate::internal::{agents, pool};
use crate::label::{self, Labels};
use crate::resize::{check_not_truncated, resize_detached};
use crate::rollback::{Blocked, block};
use crate::sector;
use crate::session::{Session, live};
use crate::sparse;
use crate::stream::{Header, Identity, Item, Reader, What};
use crate::volume::Layout;

/// The stream's items, up to its end or its first error.
type Items = mpsc::Receiver<anyhow::Result<Item>>;

/// The settings of [`Cluster::receive`].
#[derive(Clone, Debug, Default)]
#[non_exhaustive]
#[must_use]
pub struct ReceiveOptions {
    layout: Option<Layout>,
    resumable: bool,
    stream_bytes: Option<u64>,
    retention: Retention,
}

impl ReceiveOptions {
    /// The defaults.
    pub fn new() -> Self {
        Self::default()
    }

    /// The layout of a new volume. The default is the [pool's](crate::VolumeOptions::layout).
    pub fn layout(self, layout: Layout) -> Self {
        Self { layout: Some(layout), ..self }
    }

    /// Keeps a partially received new volume, so that a [resumed](crate::SendOptions::resume_at) stream can complete it. Set this
    /// again when resuming.
    pub fn resumable(self, resumable: bool) -> Self {
        Self { resumable, ..self }
    }

    /// Afterwards deletes the volume's received snapshots that this rule does not keep, unless they are held, open, cloned or a base.
    pub fn retention(self, retention: Retention) -> Self {
        Self { retention, ..self }
    }

    /// The length of the stream. Without it, no progress is reported.
    pub fn stream_bytes(self, bytes: impl Into<Option<u64>>) -> Self {
        Self { stream_bytes: bytes.into(), ..self }
    }
}

/// The result of [`Cluster::receive`].
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct Received {
    /// The snapshot that the volume has now.
    pub snapshot: Target,
    /// Whether the stream was incremental.
    pub is_incremental: bool,
    /// The snapshots that the [retention](ReceiveOptions::retention) has deleted.
    pub deleted: Vec<Target>,
}

impl Cluster {
    /// Reads a stream from [`Self::send`]. A full stream creates the volume `name`, completely or not at all. An incremental stream
    /// adds a snapshot to a volume that has the older snapshot, and has not been written since.
    ///
    /// If an incremental stream is damaged or cancelled, the volume stays blocked: receive the stream again, or [roll back](Self::rollback).
    /// `from` is read on a thread of its own, so it may block.
    pub async fn receive(
        &self,
        name: &Name,
        from: impl Read + Send + 'static,
        options: &ReceiveOptions,
    ) -> Result<Received> {
        let ((items, mut queue), from) = (mpsc::channel(PIECES_AT_ONCE), Box::new(from));
        let progress = options.stream_bytes.map(|bytes| self.events.progress(bytes));
        // Not a blocking task, which would keep the runtime from shutting down while `from` blocks.
        std::thread::spawn(move || {
            if let Err(error) = read(from, &items, progress) {
                // If the queue is closed, the writing has failed, and reports its own error.
                let _ = items.blocking_send(Err(error.context("the stream")));
            }
        });
        let Some(What::Header(header)) = queue.recv().await.transpose()?.map(|item| item.what) else {
            fail!(Damaged, "the stream is damaged: the header is missing");
        };
        if header.since.is_some() {
            self.check_unreserved(name).await?;
        }
        let mut session = self.session().await?;
        let snapshot = Target { volume: name.clone(), snapshot: Some(header.snapshot.name.clone()) };
        let deleted = async {
            Box::pin(receive(&mut session, name, &header, options, queue)).await?;
            let deleted = retention::apply(&mut session, &snapshot, options.retention).await;
            deleted.with_context(|| format!("{snapshot} was received, but older snapshots were not deleted"))
        };
        let deleted = deleted.await;
        Ok(Received {
            deleted: session.finish(deleted).await?,
            snapshot,
            is_incremental: header.since.is_some(),
        })
    }
}

fn read(
    from: Box<dyn Read + Send>,
    items: &mpsc::Sender<anyhow::Result<Item>>,
    progress: Option<Progress>,
) -> anyhow::Result<()> {
    let mut reader = Reader::new(from)?;
    loop {
        let item = reader.next()?;
        if item.what == What::End {
            reader.check_over()?;
            drop(progress);
            let _ = items.blocking_send(Ok(item));
            return Ok(());
        }
        progress.as_ref().inspect(|progress| progress.advance(item.content.len() as u64));
        if items.blocking_send(Ok(item)).is_err() {
            return Ok(());
        }
    }
}

async fn receive(
    session: &mut Session,
    name: &Name,
    header: &Header,
    options: &ReceiveOptions,
    items: Items,
) -> anyhow::Result<()> {
    let config = &session.attach_config().await?;
    pool::check_size(config.shared, header.size_bytes)?;
    if !(1..=VOLUME_BYTES_MAX).contains(&header.size_bytes) {
        fail!(Damaged, "the stream is damaged: invalid volume size of {} bytes", header.size_bytes);
    }
    let layout = options.layout.unwrap_or_default();
    match &header.since {
        None if options.resumable => receive_resumably(session, config, name, header, layout, items).await,
        None => receive_new(session, config, name, header, layout, items).await,
        Some(since) => receive_next(session, config, name, header, since, items).await,
    }
}

/// Creates a hidden volume. The server removes it if the session ends before [`finish`].
async fn create(session: &mut Session, name: &Name, header: &Header, layout: Layout) -> anyhow::Result<()> {
    let Header { size_bytes, chunk, sector_bytes, .. } = *header;
    let creation = Creation::Volume { name: name.clone(), size_bytes, chunk, source: hidden(layout) };
    let own = sector::label_for(sector_bytes, size_bytes)?;
    let request = label::request_with(session, creation, &Labels::new(), own).await?;
    session.request(request).await.map(drop)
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
    let fill = async {
        let volume = attach(config, &live(name)).await?;
        let applied = apply(&volume, items, Before::Zeros, &mut Vec::new()).await;
        flush_and_release(&volume, applied).await
    };
    session.during(fill).await.with_context(|| format!("volume {name} was not created"))?;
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
    // No other stream has this token as its base.
    let token = RequestToken(header.snapshot.token.0.map(|byte| !byte));
    let empty = Identity { name: Name::new("before-receive")?, token };
    if session.volumes().await?.iter().all(|volume| volume.name != *name) {
        create(session, name, header, layout).await?;
        finish(session, name, &empty, None).await?;
    }
    let target = Target { volume: name.clone(), snapshot: Some(empty.name.clone()) };
    if diff::token_of(session, &target).await.is_ok_and(|found| found != token) {
        bail!(
            "volume {name} holds an interrupted receive of another snapshot; resume that, or choose another name"
        );
    }
    if !has(session, name, &empty).await? {
        fail!(
            Exists,
            "volume {name} already exists and has no interrupted receive to resume; choose another name"
        );
    }
    receive_next(session, config, name, header, &empty, items).await?;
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
        // The stream is read to its end, so that the sender succeeds.
        let mut items = items;
        while items.recv().await.transpose()?.is_some_and(|item| item.what != What::End) {}
        return Ok(());
    }
    let target = Target { volume: name.clone(), snapshot: Some(since.name.clone()) };
    let base = attach(config, &target).await?;
    release(&base, receive_onto(session, config, &base, header, since, items).await).await
}

async fn receive_onto(
    session: &mut Session,
    config: &ClientConfig,
    base: &Volume,
    header: &Header,
    since: &Identity,
    items: Items,
) -> anyhow::Result<()> {
    let (target, name) = (base.target(), &base.target().volume);
    if diff::token_of_open(session, base).await? != since.token {
        bail!(
            "{target} is not the snapshot that this incremental stream is based on, although the name \
             matches"
        );
    }
    check_not_truncated(config, &session.volume(name).await?).await?;
    let Blocked { kept, resumed } = block(session, base, false).await?;
    if let Some(kept) = &kept
        && is_written(session, config, base, kept).await?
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
    let mut written = Vec::new();
    let received = rebuild(session, config, base, header, items, &mut written).await;
    received.with_context(|| {
        let again = format!("send the stream again, or resume it (csnap send --resume {})", end_of(&written));
        format!("{name} is partially received; {again}, or undo it with csnap snapshot rollback {target}")
    })
}

/// Makes the blocked volume equal to `base` plus the stream, whatever it holds now.
async fn rebuild(
    session: &mut Session,
    config: &ClientConfig,
    base: &Volume,
    header: &Header,
    items: Items,
    written: &mut Vec<(u64, u64)>,
) -> anyhow::Result<()> {
    let (name, size) = (&base.target().volume, header.size_bytes);
    if session.volume(name).await?.size_bytes != size {
        resize_detached(session, config, name, size).await?;
    }
    // An interrupted operation may have changed ranges that this stream does not write.
    let stray = diff::between(session, base.target(), &live(name)).await?;
    stray.check_from(base.geometry())?;
    let common = base.geometry().size_bytes.min(size);
    let stray = without(&stray.ranges, &[(common, VOLUME_BYTES_MAX)]);
    let (volume, events) = (&*attach(config, &live(name)).await?, session.events.clone());
    // An adopted origin may hold anything beyond its old size.
    let beyond = async {
        volume.drop_cache().await?;
        sparse::data_from(session, volume, common).await
    }
    .await;
    let change = async {
        let beyond = beyond?;
        apply(volume, items, Before::Anything, written).await?;
        clear(volume, &without(&beyond, written)).await?;
        copy(base, volume, &without(&stray, written), Before::Anything, &events).await
    };
    session.during(async { flush_and_release(volume, change.await).await }).await?;
    finish(session, name, &header.snapshot, header.created).await
}

/// Whether the volume has the snapshot already. Fails if another snapshot has its name.
async fn has(session: &mut Session, name: &Name, wanted: &Identity) -> anyhow::Result<bool> {
    let target = Target { volume: name.clone(), snapshot: Some(wanted.name.clone()) };
    if session.snapshots(Some(name)).await?.iter().all(|snapshot| snapshot.target != target) {
        return Ok(false);
    }
    if diff::token_of(session, &target).await? != wanted.token {
        bail!("{target} already exists and differs from the snapshot in the stream; rename it first");
    }
    Ok(true)
}

/// Whether the volume's contents, which `kept` preserves, differ from its older snapshot `base`.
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
    let kept = attach(config, &kept.target).await?;
    release(&kept, session.during(differs(base, &kept, &changed.ranges)).await).await
}

/// Also flushes after an error, so that a resumed stream finds what has arrived.
pub(crate) async fn flush_and_release(volume: &Volume, result: anyhow::Result<()>) -> anyhow::Result<()> {
    let flushed = volume.sync().await;
    release(volume, result.and(flushed.map_err(Into::into))).await
}

/// Writes the stream's content, and appends its ranges to `written`, in order.
async fn apply(
    volume: &Volume,
    items: Items,
    before: Before,
    written: &mut Vec<(u64, u64)>,
) -> anyhow::Result<()> {
    let next = |mut items: Items| async {
        let item = items.recv().await.transpose()?.context("the stream is truncated")?;
        anyhow::Ok((item.what != What::End).then_some((item, items)))
    };
    let applied =
        stream::try_unfold(items, next).map(|item| async move { apply_one(volume, item?, before).await });
    let mut applied = std::pin::pin!(applied.buffered(PIECES_AT_ONCE));
    while let Some((offset, length)) = applied.try_next().await? {
        let end = end_of(written);
        match written.last_mut() {
            _ if offset < end => fail!(Damaged, "the stream is damaged: records are out of order"),
            Some((_, last)) if offset == end => *last += length,
            _ => written.push((offset, length)),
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

/// Takes the received snapshot, and publishes or unblocks the volume.
pub(crate) async fn finish(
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
