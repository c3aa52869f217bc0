//! `csnap volume flatten`: a clone gets for itself what it shares with its parent, and needs that no more.
//!
//! What the clone or any snapshot of it has of the parent is copied to its own head, while its guest goes on; only when all of it is durable there does the
//! server know it. A run that is interrupted has changed nothing that anybody reads.

use std::path::Path;

use anyhow::bail;
use csnap_client::{Changed, ClientConfig, SpareHead, Volume};
use csnap_proto::blob::is_zero;
use csnap_proto::message::local::ToAgent;
use csnap_proto::message::operate::{OperatorRequest, VolumeInfo};
use csnap_proto::message::volume::Head;
use csnap_proto::{Name, Target};
use futures_util::{StreamExt, TryStreamExt, stream};

use super::content::{PIECES_AT_ONCE, client_config, pieces, progress, without};
use super::{diff, resize, rollback};
use crate::failure::fail;
use crate::operator::Session;
use crate::{agents, size};

pub(crate) async fn run(dir: &Path, name: Name) -> anyhow::Result<()> {
    let mut session = Session::open(dir).await?;
    // Before anything is attached that our death would leave behind.
    agents::wish(&session.agent, ToAgent::WriterHello { instance: session.instance }).await?;
    let config = client_config(&session).await?;
    let flattened = flatten(&mut session, &config, &name).await;
    session.close().await;
    flattened
}

async fn flatten(session: &mut Session, config: &ClientConfig, name: &Name) -> anyhow::Result<()> {
    let clone = session.volume(name).await?;
    session.done(request(&clone, false)).await?;
    let Head::Thin { clone_of: Some(parent), .. } = &clone.head else {
        bail!("{name} is no longer a clone");
    };
    let head = SpareHead::open(config, &clone).await?;
    let parent = Volume::open(config.clone(), parent.clone()).await?;
    let copied = async {
        let shared = shared(session, &parent, &clone).await?;
        check_space(session, &head, &shared).await?;
        session.during(copy(&parent, &head, &shared)).await?;
        // What the guest has overwritten since this run began, or an earlier one, was copied for nothing.
        head.punch(written(session, &parent, &clone).await?.ranges).await?;
        anyhow::Ok(())
    };
    let copied = copied.await;
    let released = parent.release().await;
    if copied.is_err() {
        // If somebody else was quicker, that is the reason.
        session.done(request(&clone, false)).await?;
    }
    copied.and(released.map_err(Into::into))?;
    session.done(request(&clone, true)).await
}

fn request(clone: &VolumeInfo, is_copied: bool) -> OperatorRequest {
    OperatorRequest::VolumeFlatten { volume: clone.id, is_copied }
}

/// What neither a clone nor a snapshot of it will ever have of its parent again: what was written up to its oldest snapshot, from which
/// all others go on; or up to now, if it has none.
async fn written(session: &mut Session, parent: &Volume, clone: &VolumeInfo) -> anyhow::Result<Changed> {
    let name = &clone.name;
    let written = loop {
        let before = session.volume(name).await?;
        let oldest = session.snapshots(Some(name)).await?.into_iter().next();
        let (to, epoch) = match oldest {
            Some(oldest) if oldest.volume == clone.id => (oldest.target, Some(oldest.epoch)),
            _ => (Target { volume: name.clone(), snapshot: None }, None),
        };
        let written = diff::between(session, parent.target(), &to).await?;
        let after = session.volume(name).await?;
        if [before.id, written.of.volume, after.id] != [clone.id; 3] || written.of.to != epoch {
            bail!("{to} was renamed during the command; try again");
        }
        // A snapshot from before some of those writes would need what they replaced.
        if epoch.is_some() || (after.snapshots, after.epoch) == (0, before.epoch) {
            break written;
        }
    };
    // Names may have gone to others: what is open must be the snapshot that it is a clone of.
    let open = diff::between(session, parent.target(), parent.target()).await?;
    open.check_from(parent.geometry())?;
    if open.of.from_token != written.of.from_token {
        bail!("{} was renamed during the command; try again", parent.target());
    }
    Ok(written)
}

/// Offset and length of the data that a clone has of its parent.
async fn shared(
    session: &mut Session,
    parent: &Volume,
    clone: &VolumeInfo,
) -> anyhow::Result<Vec<(u64, u64)>> {
    let written = written(session, parent, clone).await?;
    // What lies beyond its size of then was zeroed before it was cut off.
    let data = resize::data_between(parent, 0, written.of.size_bytes.min(parent.size_bytes())).await?;
    Ok(without(&data, &written.ranges))
}

/// What an interrupted run has copied stays, since another one may rely on it, and is written to the same place again.
async fn check_space(session: &mut Session, head: &SpareHead, shared: &[(u64, u64)]) -> anyhow::Result<()> {
    let all: u64 = shared.iter().map(|(_, length)| length).sum();
    let needed = all.saturating_sub(head.allocated_bytes().await?);
    let free = rollback::free_bytes(session).await?;
    if needed > free {
        fail!(
            NoSpace,
            "flattening needs {}, but the pool has only {} free; add space",
            size::show(needed),
            size::show(free)
        );
    }
    Ok(())
}

/// Puts `ranges` (offset and length, bytes) of the parent on the clone's own head, durably. Zeros are there already.
async fn copy(parent: &Volume, head: &SpareHead, ranges: &[(u64, u64)]) -> anyhow::Result<()> {
    let progress = progress(ranges.iter().map(|(_, length)| length).sum());
    let one = async |(offset, length): (u64, u64)| {
        let content = parent.read(offset, usize::try_from(length)?).await?;
        if !is_zero(&content) {
            head.fill(offset, content).await?;
        }
        progress.inc(length);
        anyhow::Ok(())
    };
    let all = ranges.iter().flat_map(|&(offset, length)| pieces(offset, length));
    stream::iter(all).map(one).buffer_unordered(PIECES_AT_ONCE).try_collect::<()>().await?;
    head.sync().await?;
    progress.finish_and_clear();
    Ok(())
}
