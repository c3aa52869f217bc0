//! `csnap volume create --from`: an image or a snapshot becomes a volume, whole or not at all.
//!
//! The volume is hidden until everything is written and flushed. If this process dies, its agent notices and declares
//! it dead, and the server takes the hidden volume away.

use std::path::Path;
use std::sync::Arc;

use anyhow::{Context, bail, ensure};
use csnap_client::{ClientConfig, Volume};
use csnap_proto::message::local::ToAgent;
use csnap_proto::message::operate::{OperatorRequest, Source, VolumeInfo};
use csnap_proto::{Name, Target};
use indicatif::ProgressBar;
use tokio::sync::mpsc;
use tokio::task::spawn_blocking;

use super::content::{Before, client_config, copy, progress};
use super::resize::{data_between, resize};
use crate::args::{Layout, VolumeCreate};
use crate::image::{self, Batch, Content, Format, Raw};
use crate::names::Named;
use crate::operator::Session;
use crate::{agents, output, pool};

/// A hidden volume that is being filled.
struct Import<'a> {
    session: Session,
    config: ClientConfig,
    create: &'a VolumeCreate,
}

pub(crate) async fn run(dir: &Path, create: &VolumeCreate, from: &Path) -> anyhow::Result<VolumeInfo> {
    // A file of such a name is a file all the same.
    let snapshot = from.to_str().and_then(|text| Named::snapshot(text).ok());
    let snapshot =
        snapshot.filter(|_| create.format.is_none() && from.try_exists().is_ok_and(|exists| !exists));
    let mut session = Session::open(dir).await?;
    // Before a pipe is read to its end for nothing.
    let name = &create.name;
    ensure!(
        session.volumes().await?.iter().all(|volume| volume.name != *name),
        "volume {name} exists; choose another name, or delete it first"
    );
    // Before anything exists that our death would leave behind.
    agents::wish(&session.agent, ToAgent::WriterHello { instance: session.instance }).await?;
    let mut import = Import { config: client_config(&session).await?, session, create };
    let shown = if from == Path::new("-") { "standard input".to_owned() } else { from.display().to_string() };
    let filled = match snapshot {
        Some(snapshot) => {
            async { import.copy_snapshot(snapshot.resolve(dir).await?).await.map(|()| None) }.await
        }
        None => import.copy_image(from).await.map(Some).context(shown.clone()),
    };
    let mut session = import.session;
    let published = async {
        let taken = filled.with_context(|| format!("volume {name} was not created"))?;
        session.done(OperatorRequest::VolumePublish { name: name.clone() }).await?;
        taken.into_iter().for_each(|taken| output::note(format_args!("imported {shown} as {taken}")));
        session.volume(name).await
    };
    let published = published.await;
    session.close().await;
    published
}

impl Import<'_> {
    async fn copy_snapshot(&mut self, target: Target) -> anyhow::Result<()> {
        // Open from the start: another one may get its name.
        let from = Volume::open(self.config.clone(), target).await?;
        let length = from.geometry().size_bytes;
        let volume = self.create_volume(length).await?;
        let copied =
            async { copy(&from, &volume, &data_between(&from, 0, length).await?, Before::Zeros).await };
        release(&volume, self.session.during(copied).await).await
    }

    /// Returns what the image was taken for.
    async fn copy_image(&mut self, path: &Path) -> anyhow::Result<String> {
        let (path, format) = (path.to_owned(), self.create.format);
        let image = spawn_blocking(move || image::open(&path, format)).await??;
        let (format, snapshots) = match image.content {
            Content::Raw(raw) => (self.copy_raw(raw).await?, 0),
            Content::Container(container) => {
                let inspected = container.inspect().await?;
                let (snapshots, volume) =
                    (inspected.snapshots, self.create_volume(inspected.size_bytes).await?);
                let converted = self.session.during(container.convert(&volume, &self.config)).await;
                release(&volume, converted).await?;
                (container.format, snapshots)
            }
        };
        let unpacked: String =
            image.compression.iter().map(|program| format!(", unpacked with {program}")).collect();
        let left = match snapshots {
            0 => String::new(),
            1 => "; its internal snapshot stays behind".to_owned(),
            count => format!("; its {count} internal snapshots stay behind"),
        };
        Ok(format!("{format}{unpacked}{left}"))
    }

    /// The length of a stream is known only at its end, so the volume grows as the stream comes.
    async fn copy_raw(&mut self, mut raw: Raw) -> anyhow::Result<Format> {
        let length = raw.whole.map(|(length, _)| length);
        let bar = length.map_or_else(ProgressBar::hidden, progress);
        let mut volume = self.create_volume(length.unwrap_or(1)).await?;
        let (batches, mut queue) = mpsc::channel(1);
        let reader = spawn_blocking(move || {
            // If nobody takes a batch, the writing has failed, and says so itself.
            while raw.next_batch()?.is_some_and(|batch| batches.blocking_send(batch).is_ok()) {}
            raw.whole.map(|(_, format)| format).context("the image was not read to its end")
        });
        let mut pending = None;
        loop {
            let written = self.session.during(write_while_it_fits(&volume, pending, &mut queue, &bar)).await;
            pending = release(&volume, written).await?;
            let Some(Batch { end, .. }) = pending else { break };
            let size_bytes = self.size_for(end)?;
            resize(&mut self.session, &self.config, self.create.name.clone(), size_bytes, false).await?;
            volume = self.attach(self.create.name.clone()).await?;
        }
        bar.finish_and_clear();
        reader.await?
    }

    fn size_for(&self, length: u64) -> anyhow::Result<u64> {
        match self.create.size {
            Some(size_bytes) if size_bytes < length => {
                bail!(
                    "the source has at least {length} bytes, but --size is {size_bytes}; set --size to at least the source's size"
                )
            }
            size_bytes => Ok(size_bytes.unwrap_or(pool::size_for(self.config.shared, length))),
        }
    }

    /// Creates the hidden volume, for a source of `length` bytes, and attaches it.
    async fn create_volume(&mut self, length: u64) -> anyhow::Result<Arc<Volume>> {
        let VolumeCreate { name, chunk, layout, .. } = self.create;
        let size_bytes = self.size_for(length)?;
        let chunk = pool::chunk_for(&self.session.agent, *chunk, *layout, size_bytes).await?;
        let source = if *layout == Layout::Thin { Source::ImportThin } else { Source::Import };
        self.session
            .request(OperatorRequest::VolumeCreate { name: name.clone(), size_bytes, chunk, source })
            .await?;
        self.attach(name.clone()).await
    }

    async fn attach(&self, volume: Name) -> anyhow::Result<Arc<Volume>> {
        Ok(Volume::open(self.config.clone(), Target { volume, snapshot: None }).await?)
    }
}

/// Writes `first` and the batches after it, durably. Returns the first batch that reaches past the volume's end, if any.
async fn write_while_it_fits(
    volume: &Volume,
    mut first: Option<Batch>,
    queue: &mut mpsc::Receiver<Batch>,
    bar: &ProgressBar,
) -> anyhow::Result<Option<Batch>> {
    loop {
        let next = if first.is_some() { first.take() } else { queue.recv().await };
        match next {
            Some(batch) if batch.end <= volume.size_bytes() => {
                for (offset, piece) in batch.pieces {
                    volume.write(offset, piece, false).await?;
                }
                bar.set_position(batch.end);
            }
            beyond => return Ok(volume.flush().await.map(|()| beyond)?),
        }
    }
}

async fn release<T>(volume: &Volume, result: anyhow::Result<T>) -> anyhow::Result<T> {
    let released = volume.release().await;
    result.and_then(|value| Ok(released.map(|()| value)?))
}
