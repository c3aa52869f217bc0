//! Creates empty volumes and clones.

use anyhow::Context;
use csnap_admin::pool;
use csnap_proto::message::label::Creation;
use csnap_proto::message::operate::{Source, VolumeInfo};
use csnap_proto::message::volume::Head;
use csnap_proto::{ChunkSize, Name, Target};

use crate::cluster::Cluster;
use crate::error::{Result, fail};
use crate::event::Events;
use crate::image::Format;
use crate::keys::{self, Keying};
use crate::label::{self, Labels};
use crate::sector;
use crate::session::{Session, expect_snapshot};
use crate::volume::{Layout, Volume};

/// The settings of a new volume.
///
/// ```
/// use csnap::{Layout, VolumeOptions};
///
/// let options = VolumeOptions::new().layout(Layout::Thin).chunk_bytes(64 << 10);
/// ```
#[derive(Clone, Debug, Default)]
#[non_exhaustive]
#[must_use]
pub struct VolumeOptions {
    pub(crate) layout: Option<Layout>,
    chunk_bytes: Option<u64>,
    pub(crate) sector_bytes: Option<u32>,
    pub(crate) size_bytes: Option<u64>,
    pub(crate) format: Option<Format>,
    pub(crate) labels: Labels,
    pub(crate) keying: Keying,
}

impl VolumeOptions {
    /// The defaults.
    pub fn new() -> Self {
        Self::default()
    }

    /// The default is [`Layout::Thin`], except for an [adopted origin](crate::Source::Origin).
    pub fn layout(self, layout: Layout) -> Self {
        Self { layout: Some(layout), ..self }
    }

    /// The unit of copy-on-write: a power of two from 4 KiB to 4 MiB. The default is 4 KiB for a thin volume, and otherwise the pool's.
    pub fn chunk_bytes(self, bytes: impl Into<Option<u64>>) -> Self {
        Self { chunk_bytes: bytes.into(), ..self }
    }

    /// The logical sector size for guests: 512 or 4096 bytes. The default is that of the source, by its partition table if it is an
    /// image, and otherwise 512.
    pub fn sector_bytes(self, bytes: impl Into<Option<u32>>) -> Self {
        Self { sector_bytes: bytes.into(), ..self }
    }

    /// Whether the volume is encrypted. The default is [that of the pool](Cluster::encrypt_by_default), but a copy of an encrypted snapshot
    /// is encrypted too. A clone is always like its snapshot, and is refused if that is not what was asked for.
    pub fn encrypted(self, is_encrypted: impl Into<Option<bool>>) -> Self {
        self.keying(
            is_encrypted.into().map_or(Keying::Usual, |is_on| if is_on { Keying::New } else { Keying::None }),
        )
    }

    pub(crate) fn keying(self, keying: impl Into<Keying>) -> Self {
        Self { keying: keying.into(), ..self }
    }

    /// The volume has these labels from its first instant.
    pub fn labels(self, labels: Labels) -> Self {
        Self { labels, ..self }
    }

    /// For [`Cluster::create_volume_from`] and [`Cluster::clone_snapshot_with`]: the volume's size, instead of the source's.
    pub fn size_bytes(self, bytes: impl Into<Option<u64>>) -> Self {
        Self { size_bytes: bytes.into(), ..self }
    }

    /// For [`Cluster::create_volume_from`]: the format of the image, instead of detecting it. Always give [`Format::Raw`] for a disk
    /// that an untrusted guest has written.
    pub fn format(self, format: impl Into<Option<Format>>) -> Self {
        Self { format: format.into(), ..self }
    }
}

impl Cluster {
    /// Creates a volume that reads as zeros. In a shared pool, the size must be a multiple of 512 bytes.
    pub async fn create_volume(
        &self,
        name: &Name,
        size_bytes: u64,
        options: &VolumeOptions,
    ) -> Result<Volume> {
        let mut session = self.session().await?;
        let source = |layout| if layout == Layout::Thin { Source::Thin } else { Source::Empty };
        let created = create(&mut session, name, size_bytes, source, options).await;
        let created = Volume::with_labels(&mut session, created).await;
        session.finish(created).await.inspect(|_| warn_if_unaligned(&self.events, size_bytes))
    }

    /// Creates a writable, thin clone of a snapshot. No data is copied.
    ///
    /// An in-place parent becomes thin if it is detached, and unchanged since the snapshot.
    pub async fn clone_snapshot(&self, snapshot: &Target, name: &Name) -> Result<Volume> {
        self.clone_snapshot_with(snapshot, name, &VolumeOptions::new()).await
    }

    /// As [`Self::clone_snapshot`], with the labels and the size of `options`. A clone is never smaller than its snapshot.
    pub async fn clone_snapshot_with(
        &self,
        snapshot: &Target,
        name: &Name,
        options: &VolumeOptions,
    ) -> Result<Volume> {
        expect_snapshot(snapshot)?;
        let mut session = self.session().await?;
        let cloned = clone(&mut session, snapshot, name, options).await;
        let cloned = Volume::with_labels(&mut session, cloned).await;
        session.finish(cloned).await
    }
}

pub(crate) async fn create(
    session: &mut Session,
    name: &Name,
    size_bytes: u64,
    source: impl FnOnce(Layout) -> Source,
    options: &VolumeOptions,
) -> anyhow::Result<VolumeInfo> {
    let (opened, source) = (keys::open_pool(session).await?, source(options.layout.unwrap_or_default()));
    let pool = &opened.toml;
    let layout =
        if matches!(source, Source::Thin | Source::ImportThin) { Layout::Thin } else { Layout::InPlace };
    pool::check_size(pool.shared, size_bytes)?;
    let chunk = match (options.chunk_bytes.map(ChunkSize::from_bytes), layout) {
        (Some(None), _) => fail!(Invalid, "the chunk size must be a power of two from 4K to 4M"),
        (Some(Some(chunk)), _) => chunk,
        (None, Layout::Thin) => ChunkSize::THIN,
        (None, Layout::InPlace) => {
            ChunkSize::from_bytes(pool.chunk_bytes).context("pool.toml has an invalid chunk_bytes")?
        }
    };
    if matches!(source, Source::Import | Source::ImportThin | Source::Scratch { .. }) {
        // A hidden volume ends with this session. The server learns of a killed process at once only if the agent watches it.
        session.attach_config().await?;
    }
    let mut own = sector::label_for(options.sector_bytes, size_bytes)?;
    match source {
        // The server gives a clone the key of its parent.
        Source::Scratch { .. } => {}
        Source::Adopt { .. } if options.keying.encrypts(&opened).await? => {
            fail!(Invalid, "an adopted origin cannot be encrypted; copy it with --from, or add --no-encrypt")
        }
        _ => own.extend(Box::pin(options.keying.label(session, &opened, size_bytes)).await?),
    }
    let creation = Creation::Volume { name: name.clone(), size_bytes, chunk, source };
    let request = label::request_with(creation, &options.labels, own)?;
    session.request_volume(request).await
}

async fn clone(
    session: &mut Session,
    snapshot: &Target,
    name: &Name,
    options: &VolumeOptions,
) -> anyhow::Result<VolumeInfo> {
    let (parent, source) = (&snapshot.volume, Source::Clone { of: snapshot.clone() });
    let (of, opened) = (session.volume(parent).await?, keys::open_pool(session).await?);
    let (was_in_place, size_bytes) = (of.head == Head::Pool, options.size_bytes.unwrap_or(0));
    if size_bytes > 0 {
        pool::check_size(opened.toml.shared, size_bytes)?;
    }
    match (keys::label_of(session, of.id).await?, &options.keying) {
        (Some(_), Keying::None) => fail!(
            Invalid,
            "{parent} is encrypted, and so are its clones; copy it with csnap volume create --from"
        ),
        (Some(_), _) => keys::check_size(size_bytes)?,
        (None, keying) if keying.encrypts(&opened).await? => fail!(
            Invalid,
            "{name} is to be encrypted, but a clone of {parent} cannot be; run csnap volume encrypt {parent} first, make a full copy, or add --no-encrypt"
        ),
        (None, _) => {}
    }
    // The server ignores this chunk size, and takes the snapshot's.
    let creation = Creation::Volume { name: name.clone(), size_bytes, chunk: ChunkSize::THIN, source };
    let own = sector::label_for(options.sector_bytes.or(sector::of(session, snapshot).await?), size_bytes)?;
    let request = label::request_with(creation, &options.labels, own)?;
    let clone = session.request_volume(request).await?;
    if was_in_place && session.volume(parent).await.is_ok_and(|now| now.head != Head::Pool) {
        session.events.notice(&format!(
            "converted {parent} from in-place to thin, to share its data; it is no longer a single raw image"
        ));
    }
    Ok(clone)
}

pub(crate) fn warn_if_unaligned(events: &Events, bytes: u64) {
    if let rest @ 1.. = bytes % 512 {
        events.notice(&format!(
            "warning: {bytes} bytes is not a multiple of 512, so guests cannot use the last {rest}"
        ));
    }
}
