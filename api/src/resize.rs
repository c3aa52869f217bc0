//! Resizes a volume. It can grow beside its writer. To shrink it, this process becomes its only writer.

use std::sync::Arc;

use csnap_admin::{pool, text};
use csnap_client::{ClientConfig, SpareHead, Volume};
use csnap_proto::Name;
use csnap_proto::limits::{CHUNK_BYTES_MIN, VOLUME_BYTES_MAX};

use csnap_proto::message::operate::{OperatorRequest, VolumeInfo};

use crate::cluster::Cluster;
use crate::consent::{Consent, Loss};
use crate::copy::{attach, release, zero};
use crate::create::warn_if_unaligned;
use crate::error::{Result, fail};
use crate::session::{Session, live};
use crate::{sector, sparse};

/// The size that a volume is to have, in bytes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum NewSize {
    /// Exactly this.
    To(u64),
    /// Larger by this.
    Plus(u64),
    /// Smaller by this.
    Minus(u64),
    /// This, unless the volume is larger already.
    AtLeast(u64),
}

/// The result of [`Cluster::resize`].
#[derive(Clone, Copy, Debug)]
#[non_exhaustive]
pub struct Resized {
    /// The size before.
    pub old_size_bytes: u64,
    /// The size now.
    pub size_bytes: u64,
}

impl Cluster {
    /// Grows a volume, also while it is attached, or shrinks a detached one. Every shrink needs `consent`, which can be a `bool`: a file
    /// system needs its end even if that holds only zeros.
    ///
    /// A relative size counts from the size at the start of the call, so two calls at once do not add up. A cancelled shrink may leave the old size, with part of the end zeroed.
    pub async fn resize(&self, name: &Name, size: NewSize, consent: impl Into<Consent>) -> Result<Resized> {
        let consent = consent.into();
        let mut session = self.session().await?;
        let resized = resize(&mut session, name, size, consent).await;
        session.finish(resized).await
    }
}

async fn resize(
    session: &mut Session,
    name: &Name,
    size: NewSize,
    consent: Consent,
) -> anyhow::Result<Resized> {
    let config = session.attach_config().await?;
    let volume = session.volume(name).await?;
    let size_bytes = match size {
        NewSize::To(size_bytes) => Some(size_bytes),
        NewSize::AtLeast(size_bytes) => Some(size_bytes.max(volume.size_bytes)),
        NewSize::Plus(by) => volume.size_bytes.checked_add(by),
        NewSize::Minus(by) => volume.size_bytes.checked_sub(by),
    };
    let Some(size_bytes) = size_bytes.filter(|size| (1..=VOLUME_BYTES_MAX).contains(size)) else {
        let size = text::size(volume.size_bytes);
        fail!(Invalid, "{name} has {size}, and the new size must be between 1 and {VOLUME_BYTES_MAX} bytes");
    };
    pool::check_size(config.shared, size_bytes)?;
    sector::check_size(sector::of_object(session, (volume.id, None)).await?, size_bytes)?;
    if crate::keys::label_of(session, volume.id).await?.is_some() {
        crate::keys::check_size(size_bytes)?;
    }
    let cut = volume.size_bytes.checked_sub(size_bytes).filter(|bytes| *bytes > 0);
    consent.check(Vec::from_iter(cut.map(|bytes| Loss::Bytes { volume: name.clone(), bytes })))?;
    if cut.is_none() {
        grow(session, &config, &volume, size_bytes).await?;
    } else {
        resize_detached(session, &config, name, size_bytes).await?;
    }
    warn_if_unaligned(&session.events, size_bytes);
    Ok(Resized { old_size_bytes: volume.size_bytes, size_bytes })
}

async fn grow(
    session: &mut Session,
    config: &ClientConfig,
    volume: &VolumeInfo,
    size_bytes: u64,
) -> anyhow::Result<()> {
    let name = &volume.name;
    let writer = volume.attached.iter().find(|attachment| attachment.snapshot.is_none());
    // The writer's direct I/O may be in whole blocks.
    if writer.is_some() && config.shared && !size_bytes.is_multiple_of(CHUNK_BYTES_MIN) {
        fail!(
            Invalid,
            "{name} is attached and in a shared pool, so its size must be a multiple of 4K; choose such a \
             size, or detach it first"
        );
    }
    SpareHead::open(config, volume).await?.extend(size_bytes).await?;
    session.done(OperatorRequest::VolumeGrow { volume: volume.id, size_bytes }).await?;
    if let Some(writer) = writer {
        session.events.notice(&format!(
            "{name} is attached on node {}: devices from csnap attach pick up the new size automatically; \
             for QEMU over NBD, send block_resize, or see csnap qemu {name} --grown",
            writer.node
        ));
    }
    Ok(())
}

/// Fails if the head file of a volume has lost its end. A write there would put zeros into the volume's snapshots.
pub(crate) async fn check_not_truncated(config: &ClientConfig, volume: &VolumeInfo) -> anyhow::Result<()> {
    Ok(SpareHead::open(config, volume).await.map(drop)?)
}

/// Zeroes what is cut off, so that it does not reappear when the volume grows.
pub(crate) async fn resize_detached(
    session: &mut Session,
    config: &ClientConfig,
    name: &Name,
    size_bytes: u64,
) -> anyhow::Result<()> {
    resize_and_release(session, attach(config, &live(name)).await?, size_bytes).await
}

pub(crate) async fn resize_and_release(
    session: &mut Session,
    volume: Arc<Volume>,
    size_bytes: u64,
) -> anyhow::Result<()> {
    let (name, old) = (&volume.target().volume.clone(), volume.geometry().size_bytes);
    let resized = async {
        // Also before a shrink: this refuses a head that is truncated already, whose snapshots have lost data.
        volume.extend(size_bytes.max(old)).await?;
        if size_bytes < old {
            // The server refuses a held or owned volume, and shuts former guests out, before any data changes.
            session.done(OperatorRequest::VolumeResize { name: name.clone(), size_bytes: old }).await?;
            let data = sparse::data_from(session, &volume, size_bytes).await?;
            session.during(cut(&volume, data)).await?;
        }
        session.done(OperatorRequest::VolumeResize { name: name.clone(), size_bytes }).await
    };
    release(&volume, resized.await).await
}

/// Zeroes the data that a shrink cuts off. Holes are skipped, because each written chunk costs an entry in the server's map.
async fn cut(volume: &Volume, data: Vec<(u64, u64)>) -> anyhow::Result<()> {
    for (offset, length) in data {
        zero(volume, offset..offset + length).await?;
    }
    Ok(volume.sync().await?)
}
