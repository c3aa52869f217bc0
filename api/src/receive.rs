//! Turns a stream into a new volume, or into the next snapshot of an existing one.
//!
//! The data is [staged](crate::staging), so the volume is as it was until the stream has ended properly.

mod retention;

use std::io::Read;

use anyhow::{Context, bail};
use csnap_admin::pool;
use csnap_backup::core::Retention;
use csnap_proto::limits::VOLUME_BYTES_MAX;
use csnap_proto::message::label::{DRAFT, DRAFT_OF};
use csnap_proto::message::volume::Head;
use csnap_proto::{Name, Target};
use tokio::sync::mpsc;

use crate::cluster::Cluster;
use crate::copy::PIECES_AT_ONCE;
use crate::create::VolumeOptions;
use crate::error::{Code, Result, code_of, fail, unless_missing};
use crate::event::Progress;
use crate::keys::{self, Keying};
use crate::session::Session;
use crate::staging::increment::{self, RECEIVING};
use crate::staging::{Draft, Incoming, Room, Shape, Writer};
use crate::stream::{Header, Identity, Item, Reader, What};
use crate::volume::Layout;
use crate::{diff, label};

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
    /// If a stream is damaged, cancelled or too large for the pool, the volume stays as it was. The exception is an in-place volume whose
    /// final copy is interrupted: receive the stream again, or [roll back](Self::rollback).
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
        let mut session = self.session().await?;
        let snapshot = Target { volume: name.clone(), snapshot: Some(header.snapshot.name.clone()) };
        let deleted = async {
            Box::pin(receive(self, &mut session, name, &header, options, Incoming::new(queue))).await?;
            self.discard_drafts_of(&mut session, name).await?;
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

    /// The interrupted streams of a volume are of no use once another stream has arrived, or the volume is deleted.
    pub(crate) async fn discard_drafts_of(&self, session: &mut Session, name: &Name) -> anyhow::Result<()> {
        let mut labels = label::list(session, false).await?;
        labels.retain(|_, labels| labels.contains_key(DRAFT));
        for draft in if labels.is_empty() { Vec::new() } else { session.volumes().await? } {
            let Some(labels) = labels.get(&(draft.id, None)) else { continue };
            let is_for_it = match &draft.head {
                Head::Thin { clone_of: Some(base), .. } => base.volume == *name,
                _ => labels.get(DRAFT_OF).is_some_and(|of| of == name.as_str()),
            };
            if is_for_it && draft.name.as_str().starts_with(RECEIVING) && draft.attached.is_empty() {
                Box::pin(self.discard(&draft.name)).await?;
            }
        }
        Ok(())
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
    cluster: &Cluster,
    session: &mut Session,
    name: &Name,
    header: &Header,
    options: &ReceiveOptions,
    mut stream: Incoming,
) -> anyhow::Result<()> {
    pool::check_size(session.pool_toml().await?.shared, header.size_bytes)?;
    if !(1..=VOLUME_BYTES_MAX).contains(&header.size_bytes) {
        fail!(Damaged, "the stream is damaged: invalid volume size of {} bytes", header.size_bytes);
    }
    match &header.since {
        Some(_) if has(session, name, &header.snapshot).await? => stream.skip().await,
        Some(since) => increment::receive((cluster, session), (name, since), header, &mut stream).await,
        None => receive_new(cluster, session, name, header, options, &mut stream).await,
    }
}

async fn receive_new(
    cluster: &Cluster,
    session: &mut Session,
    name: &Name,
    header: &Header,
    ReceiveOptions { layout, resumable, .. }: &ReceiveOptions,
    stream: &mut Incoming,
) -> anyhow::Result<()> {
    let options = VolumeOptions::new().layout(layout.unwrap_or_default()).chunk_bytes(header.chunk.bytes());
    let shape = Shape {
        size_bytes: header.size_bytes,
        options: options.sector_bytes(header.sector_bytes).keying(header.key.as_deref().cloned()),
        parent: None,
    };
    if unless_missing(session.volume(name).await, true)?.is_some() {
        fail!(Exists, "volume {name} exists; choose another name, or delete it first");
    }
    if header.key.is_none() && Keying::Usual.encrypts(&keys::open_pool(session).await?).await? {
        session.events.notice(&format!(
            "warning: the stream is not encrypted, so {name} is not either; see csnap volume encrypt"
        ));
    }
    let mut draft = if *resumable {
        let mut draft = Draft::open(
            (cluster, session),
            &Draft::name_for(RECEIVING, name, header.snapshot.token.0),
            name,
            shape,
        )
        .await?;
        draft.keep(session).await?;
        draft
    } else {
        Draft::temporary(session, name, shape).await?
    };
    match fill(session, &mut draft, header, stream).await {
        Ok(()) => draft.publish(session).await,
        Err(error) if *resumable && code_of(&error) != Code::NoSpace => {
            let cure =
                format!("{}, or run csnap volume delete {} --recursive --now", stream.cure(), draft.name);
            Err(error.context(format!("volume {name} was not created; {cure}")))
        }
        Err(error) => {
            if *resumable {
                cluster.discard(&draft.name).await?;
            }
            Err(error.context(format!("volume {name} was not created")))
        }
    }
}

async fn fill(
    session: &mut Session,
    draft: &mut Draft,
    header: &Header,
    stream: &mut Incoming,
) -> anyhow::Result<()> {
    if draft.is_resumed && has(session, &draft.name, &header.snapshot).await? {
        return stream.skip().await;
    }
    let room = Room::measure(session).await?;
    let writer =
        Writer::open(session, &draft.name, header.size_bytes, &room).await?.comparing(draft.is_resumed);
    let written = session.during(stream.write_to(&writer, std::future::pending())).await;
    writer.close(written).await?;
    draft.snapshot(session, &header.snapshot, header.created).await
}

/// Whether the volume has the snapshot already. Fails if another snapshot has its name.
async fn has(session: &mut Session, name: &Name, wanted: &Identity) -> anyhow::Result<bool> {
    let target = Target { volume: name.clone(), snapshot: Some(wanted.name.clone()) };
    let token = unless_missing(diff::token_of(session, &target).await, true)?;
    if token.is_some_and(|token| token != wanted.token) {
        bail!("{target} already exists and differs from the snapshot in the stream; rename it first");
    }
    Ok(token.is_some())
}
