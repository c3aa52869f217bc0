//! Writes a snapshot as a stream: whole, or as the changes since an older one.

use std::io::Write;
use std::time::Duration;

use anyhow::{Context, ensure};
use csnap_client::Volume;
use csnap_proto::blob::is_zero;
use csnap_proto::{Name, Target};
use futures_util::{StreamExt, stream};
use tokio::sync::mpsc;
use tokio::time::Instant;

use crate::cluster::Cluster;
use crate::copy::{PIECES_AT_ONCE, attach, on_thread, pieces, release, total};
use crate::error::Result;
use crate::event::Events;
use crate::sector;
use crate::selector::SnapshotRange;
use crate::session::Session;
use crate::sparse;
use crate::stream::{Header, Identity, Item, What, Writer};
use crate::{base, diff};

/// The settings of [`Cluster::send`].
#[derive(Clone, Debug, Default)]
#[non_exhaustive]
#[must_use]
pub struct SendOptions {
    bytes_per_second: Option<u64>,
    resume_at: Option<u64>,
    keep_base: Option<Name>,
}

impl SendOptions {
    /// The defaults.
    pub fn new() -> Self {
        Self::default()
    }

    /// Limits the rate.
    pub fn bytes_per_second(self, rate: impl Into<Option<u64>>) -> Self {
        Self { bytes_per_second: rate.into(), ..self }
    }

    /// Keeps schedules from pruning the stream's snapshots, until a stream that gives this name begins at a newer one.
    pub fn keep_base(self, name: impl Into<Option<Name>>) -> Self {
        Self { keep_base: name.into(), ..self }
    }

    /// Resumes an interrupted stream. Data before this offset of the volume is sent as hashes only.
    pub fn resume_at(self, offset: impl Into<Option<u64>>) -> Self {
        Self { resume_at: offset.into(), ..self }
    }
}

impl Cluster {
    /// Writes a stream for [`Self::receive`]: a full one of `VOL@SNAP`, or an incremental one of `VOL@OLDER..SNAP`.
    ///
    /// `to` is written on a thread of its own, so it may block.
    ///
    /// ```no_run
    /// # async fn run(cluster: csnap::Cluster) -> Result<(), Box<dyn std::error::Error>> {
    /// let file = std::fs::File::create("tuesday.stream")?;
    /// cluster.send(&"vm1@monday..tuesday".parse()?, file, &csnap::SendOptions::new()).await?;
    /// # Ok(()) }
    /// ```
    pub async fn send(
        &self,
        range: &SnapshotRange,
        to: impl Write + Send + 'static,
        options: &SendOptions,
    ) -> Result<()> {
        let mut session = self.session().await?;
        let sent = async {
            let config = session.attach_config().await?;
            let (older, newer) = range.resolve(&mut session).await?;
            // An open snapshot cannot be deleted.
            let snapshot = attach(&config, &newer).await?;
            let sent = async {
                crate::verify::demand_checksum_files(&mut session, &config.pool, &snapshot).await?;
                send(&mut session, older.as_ref(), &snapshot, Box::new(to), options).await
            };
            release(&snapshot, sent.await).await
        };
        let sent = sent.await;
        session.finish(sent).await
    }
}

async fn send(
    session: &mut Session,
    older: Option<&Target>,
    snapshot: &Volume,
    to: Box<dyn Write + Send>,
    options: &SendOptions,
) -> anyhow::Result<()> {
    let (newer, geometry) = (snapshot.target(), snapshot.geometry());
    let changed = diff::between(session, older.unwrap_or(newer), newer).await?;
    changed.check_to(geometry)?;
    let info = session.snapshot(newer).await?;
    ensure!(
        (info.volume, Some(info.epoch)) == (geometry.volume, geometry.snapshot),
        "{newer} was renamed during the command; try again"
    );
    if let Some(name) = &options.keep_base {
        base::check_owner(name)?;
        // Both ends stay, because nothing tells the sender whether the stream arrives.
        let (owner, since) = (format!("send/{name}"), older.map(|_| (info.volume, changed.of.from)));
        base::keep(session, &owner, &[since.as_slice(), &[(info.volume, info.epoch)]].concat()).await?;
        base::release_before(session, &owner, since.as_slice()).await?;
    }
    let identity = |target: &Target, token| {
        anyhow::Ok(Identity { name: target.snapshot.clone().context("a snapshot has a name")?, token })
    };
    let header = Header {
        snapshot: identity(newer, changed.of.to_token.unwrap_or(changed.of.from_token))?,
        since: older.map(|since| identity(since, changed.of.from_token)).transpose()?,
        size_bytes: geometry.size_bytes,
        chunk: geometry.chunk,
        created: Some(info.created),
        sector_bytes: sector::of_object(session, (info.volume, Some(info.epoch))).await?,
        key: crate::keys::of(session, info.volume).await?.map(Box::new),
    };
    let ranges = match older {
        Some(_) => changed.ranges,
        None => sparse::data_from(session, snapshot, 0).await?,
    };
    let ((items, queue), events) = (mpsc::channel(PIECES_AT_ONCE), session.events.clone());
    let writer = on_thread(move || write(to, queue));
    let sent = session.during(read(snapshot, header, &ranges, options, &items, &events)).await;
    // A writer that has failed knows the cause. One that only waits for its reader must not delay this side's error.
    if sent.is_ok() || items.is_closed() {
        drop(items);
        writer.await?.context("writing the stream")?;
    }
    sent
}

fn write(to: Box<dyn Write + Send>, mut queue: mpsc::Receiver<Item>) -> std::io::Result<()> {
    let mut writer = Writer::new(to);
    while let Some(item) = queue.blocking_recv() {
        writer.put(&item)?;
    }
    Ok(())
}

async fn read(
    snapshot: &Volume,
    header: Header,
    ranges: &[(u64, u64)],
    options: &SendOptions,
    items: &mpsc::Sender<Item>,
    events: &Events,
) -> anyhow::Result<()> {
    const CLOSED: &str = "the stream's output is closed";
    let (is_full, progress) = (header.since.is_none(), events.progress(total(ranges)));
    items.send(What::Header(header).into()).await.context(CLOSED)?;
    let read = |(offset, len)| async move { (offset, snapshot.read(offset, len).await) };
    let mut read = std::pin::pin!(stream::iter(pieces(ranges)).map(read).buffered(PIECES_AT_ONCE));
    let (began, mut sent) = (Instant::now(), 0);
    while let Some((offset, content)) = read.next().await {
        let content = content?;
        let length = content.len() as u64;
        let item = match is_zero(&content) {
            true if is_full => None,
            true => Some(What::Zeros { offset, length }.into()),
            false if Some(offset + length) <= options.resume_at => {
                Some(What::Known { offset, length, hash: blake3::hash(&content).into() }.into())
            }
            false => Some(Item { what: What::Data { offset }, content }),
        };
        if let Some(item) = item {
            sent += item.content.len() as u64;
            items.send(item).await.context(CLOSED)?;
        }
        if let Some(rate) = options.bytes_per_second {
            tokio::time::sleep_until(began + Duration::from_secs_f64(sent as f64 / rate.max(1) as f64)).await;
        }
        progress.advance(length);
    }
    items.send(What::End.into()).await.context(CLOSED)
}
