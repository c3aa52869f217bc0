//! Makes a clone independent of its parent.
//!
//! The data that the clone or its snapshots inherit is copied to the clone's base image, beside the running guest. Nobody reads that
//! file until all of the data is durable and the server has been told. So an interrupted run changes nothing.

use anyhow::bail;
use csnap_admin::text;
use csnap_client::{Changed, SpareHead, Volume};
use csnap_proto::Name;
use csnap_proto::blob::is_zero;
use csnap_proto::message::operate::{OperatorRequest, VolumeInfo};
use csnap_proto::message::volume::Head;

use crate::cluster::Cluster;
use crate::copy::{attach, for_each_piece, release, total, without};
use crate::diff;
use crate::error::{Result, fail};
use crate::event::Events;
use crate::session::{Session, live};
use crate::sparse;
use crate::verify::snapshots_without_checksums;

impl Cluster {
    /// Copies the data that a clone shares with its parent, which it then no longer needs. The clone can stay attached, and keeps its
    /// snapshots. If this is cancelled, the volume remains a clone with the same contents.
    pub async fn flatten(&self, name: &Name) -> Result<()> {
        let mut session = self.session().await?;
        let flattened = flatten(&mut session, name).await;
        session.finish(flattened).await
    }
}

async fn flatten(session: &mut Session, name: &Name) -> anyhow::Result<()> {
    let config = session.attach_config().await?;
    let clone = session.volume(name).await?;
    let request = |is_copied| OperatorRequest::VolumeFlatten { volume: clone.id, is_copied };
    session.done(request(false)).await?;
    let Head::Thin { clone_of: Some(parent), .. } = &clone.head else { bail!("{name} is no longer a clone") };
    let of = session.snapshot(parent).await?;
    let lost =
        session.during(snapshots_without_checksums(config.pool.clone(), vec![(of.volume, of.epoch)])).await?;
    if let Some(layer) = lost.into_values().next() {
        let file = layer.sums_path();
        fail!(
            Damaged,
            "the checksum file {file} is lost or damaged, and flattening would hide any damage of {parent}; restore that file from a copy of the pool"
        );
    }
    let base = SpareHead::open(&config, &clone).await?;
    let parent = attach(&config, parent).await?;
    let copied = release(&parent, fill_base(session, &parent, &clone, &base).await).await;
    if copied.is_err() {
        // If somebody else has flattened the clone meanwhile, this refusal is the better error.
        session.done(request(false)).await?;
    }
    copied?;
    session.done(request(true)).await
}

async fn fill_base(
    session: &mut Session,
    parent: &Volume,
    clone: &VolumeInfo,
    base: &SpareHead,
) -> anyhow::Result<()> {
    let written = overwritten(session, parent, clone).await?;
    // Whatever lies beyond the clone's size of then was zeroed before it was cut off.
    let data =
        sparse::data_in(session, parent, &[(0, written.of.size_bytes.min(parent.size_bytes()))]).await?;
    let inherited = without(&data, &written.ranges);
    // The data of an interrupted run stays, because another run may rely on it. It is written to the same offsets again.
    let needed = total(&inherited).saturating_sub(base.allocated_bytes().await?);
    let free = session.status().await?.free_bytes;
    if needed > free {
        let (needed, free) = (text::size(needed), text::size(free));
        fail!(NoSpace, "flattening needs {needed}, but the pool has only {free} free; add space");
    }
    let events = session.events.clone();
    session.during(copy(parent, base, &inherited, &events)).await?;
    // What the guest has overwritten since this or an earlier run began was copied needlessly.
    Ok(base.punch(overwritten(session, parent, clone).await?.ranges).await?)
}

/// The ranges that neither the clone nor any snapshot of it inherits: those written before its oldest snapshot, or so far if it has none.
async fn overwritten(session: &mut Session, parent: &Volume, clone: &VolumeInfo) -> anyhow::Result<Changed> {
    let name = &clone.name;
    let written = loop {
        let before = session.volume(name).await?;
        let oldest = session.snapshots(Some(name)).await?.into_iter().next();
        let (to, epoch) = match oldest {
            Some(oldest) if oldest.volume == clone.id => (oldest.target, Some(oldest.epoch)),
            _ => (live(name), None),
        };
        let written = diff::between(session, parent.target(), &to).await?;
        let after = session.volume(name).await?;
        if [before.id, written.of.volume, after.id] != [clone.id; 3] || written.of.to != epoch {
            bail!("{to} was renamed during the command; try again");
        }
        // A snapshot taken meanwhile may precede some of those writes, and would need the data that they replaced.
        if epoch.is_some() || (after.snapshots, after.epoch) == (0, before.epoch) {
            break written;
        }
    };
    // After a rename, the open snapshot may not be the clone's parent.
    if diff::token_of_open(session, parent).await? != written.of.from_token {
        bail!("{} was renamed during the command; try again", parent.target());
    }
    Ok(written)
}

/// Durable when it returns. The base image reads as zeros already.
async fn copy(
    parent: &Volume,
    base: &SpareHead,
    ranges: &[(u64, u64)],
    events: &Events,
) -> anyhow::Result<()> {
    let one = |offset, len| async move {
        let content = parent.read(offset, len).await?;
        if !is_zero(&content) {
            base.fill(offset, content).await?;
        }
        Ok(())
    };
    for_each_piece(ranges, events, one).await?;
    Ok(base.sync().await?)
}
