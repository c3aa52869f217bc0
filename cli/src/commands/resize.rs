//! `csnap volume resize`: a volume grows whoever has it; to shrink it, this process is its one writer.

use std::path::Path;
use std::sync::Arc;

use csnap_client::{ClientConfig, SpareHead, Volume};
use csnap_proto::blob::is_zero;
use csnap_proto::limits::{CHUNK_BYTES_MIN, VOLUME_BYTES_MAX};
use csnap_proto::message::local::ToAgent;
use csnap_proto::message::operate::{OperatorRequest, VolumeInfo};
use csnap_proto::{Name, Target};

use super::content::{client_config, pieces};
use crate::args::NewSize;
use crate::failure::fail;
use crate::operator::Session;
use crate::{agents, pool, size};

/// Zeroed at once, bytes: old content may have to be kept for a snapshot first.
const CUT_BYTES: u64 = 1 << 30;

/// Looked at for data at once, bytes.
const LOOK_BYTES: u64 = 1 << 40;

/// Returns the old and the new size.
pub(crate) async fn run(dir: &Path, name: Name, size: NewSize, force: bool) -> anyhow::Result<(u64, u64)> {
    let mut session = Session::open(dir).await?;
    // Before anything is attached that our death would leave behind.
    agents::wish(&session.agent, ToAgent::WriterHello { instance: session.instance }).await?;
    let config = client_config(&session).await?;
    let volume = session.volume(&name).await?;
    let size_bytes = match size {
        NewSize::To(size_bytes) => Some(size_bytes),
        NewSize::Plus(by) => volume.size_bytes.checked_add(by),
        NewSize::Minus(by) => volume.size_bytes.checked_sub(by),
    };
    let Some(size_bytes) = size_bytes.filter(|size| (1..=VOLUME_BYTES_MAX).contains(size)) else {
        fail!(
            Invalid,
            "{name} has {}, and the new size must be between 1 and {VOLUME_BYTES_MAX} bytes",
            size::show(volume.size_bytes)
        );
    };
    pool::check_size(config.shared, size_bytes)?;
    let resized = if size_bytes >= volume.size_bytes {
        grow(&mut session, &config, &volume, size_bytes).await
    } else {
        resize(&mut session, &config, name, size_bytes, force).await
    };
    session.close().await;
    resized?;
    size::warn_if_unaligned(size_bytes);
    Ok((volume.size_bytes, size_bytes))
}

async fn grow(
    session: &mut Session,
    config: &ClientConfig,
    volume: &VolumeInfo,
    size_bytes: u64,
) -> anyhow::Result<()> {
    let name = &volume.name;
    let writer = volume.attached.iter().find(|attachment| attachment.snapshot.is_none());
    // Its writer's direct I/O may be in whole blocks.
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
        eprintln!(
            "csnap: {name} is attached on node {}: devices from csnap attach pick up the new size \
             automatically; for QEMU, see csnap qemu {name} --grown",
            writer.node
        );
    }
    Ok(())
}

/// Gives a volume that nobody else has another size. What is cut off is zeroed first, so that it does not come back.
pub(crate) async fn resize(
    session: &mut Session,
    config: &ClientConfig,
    name: Name,
    size_bytes: u64,
    force: bool,
) -> anyhow::Result<()> {
    let volume = Volume::open(config.clone(), Target { volume: name.clone(), snapshot: None }).await?;
    let old = volume.geometry().size_bytes;
    let resized = async {
        // Also one that is to be smaller: where somebody cut an adopted origin off already, snapshots lost what they had there.
        volume.extend(size_bytes.max(old)).await?;
        if size_bytes < old {
            session.during(cut(&volume, size_bytes, force)).await?;
        }
        session.done(OperatorRequest::VolumeResize { name, size_bytes }).await
    };
    let resized = resized.await;
    let released = volume.release().await;
    resized.and(released.map_err(Into::into))
}

/// Zeroes what takes space beyond `size_bytes`. Holes stay: a snapshot reads them as zeros where they are, and each chunk that is
/// written costs the server a place in its map.
async fn cut(volume: &Arc<Volume>, size_bytes: u64, force: bool) -> anyhow::Result<()> {
    let data = data_between(volume, size_bytes, volume.geometry().size_bytes).await?;
    let bytes: u64 = data.iter().map(|(_, length)| length).sum();
    if !force && !are_zeros(volume, &data).await? {
        let name = &volume.target().volume;
        fail!(
            Invalid,
            "shrinking would discard {} of data in {name}; take a snapshot if you need the data, then use \
             --force",
            size::show(bytes)
        );
    }
    for (offset, length) in data {
        for skip in (0..length).step_by(usize::try_from(CUT_BYTES)?) {
            volume.write_zeroes(offset + skip, CUT_BYTES.min(length - skip), false, true).await?;
        }
    }
    Ok(volume.flush().await?)
}

/// What takes space need not hold anything: the last block of a volume that grew does not.
async fn are_zeros(volume: &Volume, ranges: &[(u64, u64)]) -> anyhow::Result<bool> {
    for (offset, length) in ranges.iter().flat_map(|&(offset, length)| pieces(offset, length)) {
        if !is_zero(&volume.read(offset, usize::try_from(length)?).await?) {
            return Ok(false);
        }
    }
    Ok(true)
}

/// Offset and length of what is not known to be zeros between two offsets, bytes.
pub(super) async fn data_between(volume: &Volume, from: u64, to: u64) -> anyhow::Result<Vec<(u64, u64)>> {
    let (mut at, mut data) = (from, Vec::new());
    while at < to {
        for run in volume.block_status(at, LOOK_BYTES.min(to - at), usize::MAX).await? {
            if !run.zero {
                data.push((at, run.len));
            }
            at += run.len;
        }
    }
    Ok(data)
}
