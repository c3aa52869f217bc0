//! Creates a volume from an image, a snapshot or an existing device.
//!
//! A copy stays hidden until it is complete and flushed. If the session or the process ends before that, the server removes it.

use std::fs::File;
use std::os::fd::AsRawFd;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use anyhow::{Context, bail};
use csnap_admin::pool;
use csnap_client::{ClientConfig, Volume as Attached};
use csnap_proto::message::label::SECTOR_BYTES_DEFAULT;
use csnap_proto::message::operate::{self, OperatorRequest, VolumeInfo};
use csnap_proto::{Name, Target};
use futures_util::{StreamExt, TryStreamExt, stream};
use tokio::sync::mpsc;

use crate::backup;
use crate::cluster::Cluster;
use crate::copy::{Before, attach, copy, on_thread, release};
use crate::create::{VolumeOptions, create, warn_if_unaligned};
use crate::error::{Result, fail};
use crate::event::Progress;
use crate::image::{self, Batch, Content, Format, Raw, Secrecy};
use crate::keys::{self, Keying, attach_unlocked};
use crate::resize::resize_detached;
use crate::session::{Session, expect_snapshot, live};
use crate::volume::{Layout, Volume};
use crate::{label, sector, sparse};

/// The parts of an image may be as small as a block.
const WRITES_AT_ONCE: usize = 32;

/// The contents of a new volume.
#[derive(Debug)]
#[non_exhaustive]
pub enum Source {
    /// A copy of the disk image in this file, device or named pipe. It may be compressed with gzip, xz, zstd, bzip2 or lz4. Formats
    /// other than raw need `qemu-img`.
    Image(PathBuf),
    /// The same, from an open file or pipe.
    OpenImage {
        /// Read from its current position.
        file: File,
        /// What messages call it.
        name: String,
    },
    /// A copy of a snapshot. Unlike a clone, it does not depend on the snapshot.
    Snapshot(Target),
    /// This block device or raw image itself, adopted without a copy. The path must be outside the pool and the same on every node.
    /// The layout must be in-place.
    Origin(PathBuf),
}

impl Cluster {
    /// Creates a volume with the contents of `source`, completely or not at all.
    ///
    /// ```no_run
    /// use csnap::{Layout, Source, VolumeOptions};
    ///
    /// # async fn run(cluster: csnap::Cluster) -> csnap::Result<()> {
    /// let image = Source::Image("debian-13.qcow2".into());
    /// cluster.create_volume_from(&"debian".parse()?, image, &VolumeOptions::new().layout(Layout::Thin)).await?;
    /// # Ok(()) }
    /// ```
    pub async fn create_volume_from(
        &self,
        name: &Name,
        source: Source,
        options: &VolumeOptions,
    ) -> Result<Volume> {
        let created = match source {
            Source::Origin(path) => self.adopt(name, &path, options).await?,
            Source::Snapshot(target) => Box::pin(self.import_snapshot(name, &target, options)).await?,
            Source::Image(path) => Box::pin(self.import_image(name, None, &path, options)).await?,
            Source::OpenImage { file, name: label } => {
                Box::pin(self.import_image(name, Some(file), Path::new(&label), options)).await?
            }
        };
        warn_if_unaligned(&self.events, created.size_bytes);
        let mut session = self.session().await?;
        let created = Volume::with_labels(&mut session, Ok(created)).await;
        session.finish(created).await
    }

    async fn import_snapshot(
        &self,
        name: &Name,
        target: &Target,
        options: &VolumeOptions,
    ) -> Result<VolumeInfo> {
        expect_snapshot(target)?;
        let mut session = self.session().await?;
        let imported = async {
            let sector_bytes = options.sector_bytes.or(sector::of(&mut session, target).await?);
            let mut options = options.clone().sector_bytes(sector_bytes.unwrap_or(SECTOR_BYTES_DEFAULT));
            let source = session.volume(&target.volume).await?.id;
            if matches!(options.keying, Keying::Usual)
                && keys::label_of(&mut session, source).await?.is_some()
            {
                options.keying = Keying::New;
            }
            let mut import = Import::begin(&mut session, name, &options).await?;
            let copied = import.copy_snapshot(target).await;
            import.publish(copied).await
        };
        let imported = imported.await;
        Ok(session.finish(imported).await?.1)
    }

    async fn import_image(
        &self,
        name: &Name,
        file: Option<File>,
        path: &Path,
        options: &VolumeOptions,
    ) -> Result<VolumeInfo> {
        let mut session = self.session().await?;
        let imported = async {
            let options = match keys::of_image(path).with_context(|| path.display().to_string())? {
                Some(_) if matches!(options.keying, Keying::None) => {
                    fail!(Invalid, "{} is encrypted, and stays so", path.display())
                }
                Some(key) => {
                    if options.sector_bytes.is_none() {
                        keys::check_opens(&session, &key)
                            .await
                            .context("cannot detect the sector size, so give --sector-size")?;
                    }
                    options.clone().keying(Some(key)).format(Format::Raw)
                }
                None => options.clone(),
            };
            let mut import = Import::begin(&mut session, name, &options).await?;
            let copied = import.copy_image(file, path).await.with_context(|| path.display().to_string());
            import.publish(copied).await
        };
        let imported = imported.await;
        let (description, volume) = session.finish(imported).await?;
        self.events.notice(&format!("imported {} as {description}", path.display()));
        Ok(volume)
    }
}

/// A hidden volume that is being filled.
struct Import<'a> {
    session: &'a mut Session,
    config: ClientConfig,
    name: &'a Name,
    options: &'a VolumeOptions,
    /// The sector size that the record of an image backup states.
    recorded_sector_bytes: Option<u32>,
    is_encrypted: bool,
}

impl<'a> Import<'a> {
    async fn begin(
        session: &'a mut Session,
        name: &'a Name,
        options: &'a VolumeOptions,
    ) -> anyhow::Result<Self> {
        // Before a pipe is read to its end in vain.
        if session.volumes().await?.iter().any(|volume| volume.name == *name) {
            fail!(Exists, "volume {name} exists; choose another name, or delete it first");
        }
        Ok(Self {
            config: session.attach_config().await?,
            is_encrypted: options.keying.encrypts(&keys::open_pool(session).await?).await?,
            session,
            name,
            options,
            recorded_sector_bytes: None,
        })
    }

    async fn publish<T>(mut self, copied: anyhow::Result<T>) -> anyhow::Result<(T, VolumeInfo)> {
        let copied = copied.with_context(|| format!("volume {} was not created", self.name))?;
        self.detect_sector_size().await.with_context(|| format!("volume {} was not created", self.name))?;
        self.session.done(OperatorRequest::VolumePublish { name: self.name.clone() }).await?;
        Ok((copied, self.session.volume(self.name).await?))
    }

    /// Gives the volume the sector size of its partition table, unless the options state one.
    async fn detect_sector_size(&mut self) -> anyhow::Result<()> {
        if self.options.sector_bytes.is_some() {
            return Ok(());
        }
        let volume = attach_unlocked(self.session, &self.config, &live(self.name)).await?;
        let (id, size_bytes) = (volume.geometry().volume, volume.size_bytes());
        let start = volume.read(0, sector::DETECT_BYTES.min(size_bytes.try_into()?)).await;
        let start = release(&volume, start.map_err(Into::into)).await?;
        for (key, value) in
            sector::label_for(self.recorded_sector_bytes.or(sector::detect(&start)), size_bytes)?
        {
            self.session
                .events
                .notice(&format!("{} gets sectors of {value} bytes, as its source has", self.name));
            label::set(self.session, (id, None), key, Some(value)).await?;
        }
        Ok(())
    }

    async fn copy_snapshot(&mut self, target: &Target) -> anyhow::Result<()> {
        // Opened first, because another snapshot may get its name.
        // This copy is the way to rescue a snapshot whose checksums are lost.
        let config = ClientConfig { demands_checksums: false, ..self.config.clone() };
        let from = attach_unlocked(self.session, &config, target).await?;
        let (length, events) = (from.geometry().size_bytes, self.session.events.clone());
        let copied = async {
            let data = sparse::data_from(self.session, &from, 0).await?;
            let volume = self.create_hidden(length).await?;
            let copying = copy(&from, &volume, &data, Before::Zeros, &events);
            release(&volume, self.session.during(copying).await).await
        };
        release(&from, copied.await).await
    }

    /// Opens `path` unless `file` is given. Returns a description of the image's format.
    async fn copy_image(&mut self, file: Option<File>, path: &Path) -> anyhow::Result<String> {
        // csnap's own writers take none of QEMU's locks.
        let opened = file.as_ref().map_or_else(|| path.metadata(), File::metadata);
        for volume in self.session.volumes().await? {
            let is_origin = |origin: &str| match (&opened, Path::new(origin).metadata()) {
                (Ok(opened), Ok(origin)) => (opened.dev(), opened.ino()) == (origin.dev(), origin.ino()),
                _ => false,
            };
            if volume.attached.iter().any(|by| by.snapshot.is_none())
                && volume.head.adopted_path().is_some_and(is_origin)
            {
                fail!(
                    Busy,
                    "it is the origin of {0}, which is attached; take a snapshot, and give --from {0}@SNAP",
                    volume.name
                );
            }
        }
        let (path, format, events) = (path.to_owned(), self.options.format, self.session.events.clone());
        let secrecy = match self.options.keying {
            Keying::Same(_) => Secrecy::Ciphertext,
            _ if self.is_encrypted => Secrecy::Encrypted,
            _ => Secrecy::Plain,
        };
        if secrecy != Secrecy::Plain {
            csnap_keys::keep_out_of_core_dumps();
        }
        let open = move || {
            let opened =
                file.as_ref().map(|file| PathBuf::from(format!("/proc/self/fd/{}", file.as_raw_fd())));
            let source = opened.as_ref().unwrap_or(&path);
            let held = backup::hold(source, &events)?;
            let (format, unused) = (format.or(held.format), image::expect_unused(source)?);
            anyhow::Ok(((held, unused), image::open(file, &path, format, secrecy, events)?))
        };
        let ((held, _unused), image) = on_thread(open).await??;
        self.recorded_sector_bytes = held.sector_bytes;
        let (format, snapshots) = match image.content {
            Content::Raw(raw) => (self.copy_raw(raw).await?, 0),
            Content::Container(container) => {
                let inspected = container.inspect().await?;
                let volume = self.create_hidden(inspected.size_bytes).await?;
                release(&volume, self.session.during(container.convert(&volume)).await).await?;
                (container.format, inspected.snapshots)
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

    /// The length of a stream is known only at its end, so the volume grows as the data arrives.
    async fn copy_raw(&mut self, mut raw: Raw) -> anyhow::Result<Format> {
        let length = raw.whole.map(|(length, _)| length);
        let progress = length.map(|length| self.session.events.progress(length));
        let mut volume = self.create_hidden(length.unwrap_or(1)).await?;
        let (batches, mut queue) = mpsc::channel(1);
        let reader = on_thread(move || {
            // If the queue is closed, the writing has failed, and reports its own error.
            while raw.next_batch()?.is_some_and(|batch| batches.blocking_send(batch).is_ok()) {}
            raw.whole.map(|(_, format)| format).context("the image was not read to its end")
        });
        let mut pending = None;
        loop {
            let written = self
                .session
                .during(write_while_it_fits(&volume, pending, &mut queue, progress.as_ref()))
                .await;
            pending = release(&volume, written).await?;
            let Some(Batch { end, .. }) = pending else { break };
            let size_bytes = self.size_for(end)?;
            resize_detached(self.session, &self.config, self.name, size_bytes).await?;
            volume = self.attach().await?;
        }
        reader.await?
    }

    fn size_for(&self, length: u64) -> anyhow::Result<u64> {
        match self.options.size_bytes {
            Some(size_bytes) if size_bytes < length => bail!(
                "the source has at least {length} bytes, but --size is {size_bytes}; set --size to at least the source's size"
            ),
            size_bytes => Ok(size_bytes.unwrap_or_else(|| {
                let sector_bytes = self.options.sector_bytes.filter(|bytes| *bytes > SECTOR_BYTES_DEFAULT);
                pool::size_for(self.config.shared || self.is_encrypted, length)
                    .next_multiple_of(sector_bytes.map_or(1, u64::from))
            })),
        }
    }

    /// Creates and attaches the volume, for a source of `length` bytes.
    async fn create_hidden(&mut self, length: u64) -> anyhow::Result<Arc<Attached>> {
        let size_bytes = self.size_for(length)?;
        create(self.session, self.name, size_bytes, hidden, self.options).await?;
        self.attach().await
    }

    /// A salvaged image has ciphertext already.
    async fn attach(&mut self) -> anyhow::Result<Arc<Attached>> {
        match self.options.keying {
            Keying::Same(_) => attach(&self.config, &live(self.name)).await,
            _ => attach_unlocked(self.session, &self.config, &live(self.name)).await,
        }
    }
}

/// The source of a volume that stays hidden until it is published.
pub(crate) fn hidden(layout: Layout) -> operate::Source {
    match layout {
        Layout::InPlace => operate::Source::Import,
        Layout::Thin => operate::Source::ImportThin,
    }
}

/// Writes `first` and the batches after it, and flushes. Returns the first batch that reaches past the volume's end, if any.
async fn write_while_it_fits(
    volume: &Attached,
    mut first: Option<Batch>,
    queue: &mut mpsc::Receiver<Batch>,
    progress: Option<&Progress>,
) -> anyhow::Result<Option<Batch>> {
    loop {
        let next = if first.is_some() { first.take() } else { queue.recv().await };
        match next {
            Some(batch) if batch.end <= volume.size_bytes() => {
                let writes =
                    stream::iter(batch.pieces).map(|(offset, piece)| volume.write(offset, piece, false));
                writes.buffer_unordered(WRITES_AT_ONCE).try_collect::<()>().await?;
                progress.inspect(|progress| progress.advance_to(batch.end));
            }
            beyond => return Ok(volume.sync().await.map(|()| beyond)?),
        }
    }
}
