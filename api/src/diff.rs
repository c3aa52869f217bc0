//! The ranges that were written between two snapshots, or since one.

use std::collections::BTreeMap;
use std::ops::Range;

use anyhow::ensure;
use csnap_admin::pool;
use csnap_client::{Changed, Diff, Volume};
use csnap_proto::message::operate::{OperatorReply, VolumeInfo};
use csnap_proto::message::volume::Head;
use csnap_proto::notes::whole_chunks;
use csnap_proto::{ChunkRange, Epoch, Layer, Name, RequestToken, Target};
use csnap_storage::{Access, Storage, StorageError};

use crate::cluster::Cluster;
use crate::error::{Result, unless_missing};
use crate::session::{Session, expect_snapshot, live, unexpected};

/// The result of [`Cluster::diff`].
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct Changes {
    /// The size of the newer snapshot or volume.
    pub size_bytes: u64,
    /// The written bytes, rounded to whole chunks, and up to 1 MiB after the end of each log. Sorted, disjoint, and within the size.
    pub ranges: Vec<Range<u64>>,
    /// `false` if the newer side is an attached thin volume on a file system, so that writes which its guest has not flushed may be missing.
    pub is_complete: bool,
}

impl Changes {
    /// The total length of the ranges.
    #[must_use]
    pub fn changed_bytes(&self) -> u64 {
        self.ranges.iter().map(|range| range.end - range.start).sum()
    }
}

impl Cluster {
    /// What was written between the snapshot `from` and `to`: a newer snapshot, the volume itself, or a descendant through any number
    /// of clones. The cost is proportional to the amount of change. For an attached thin volume on a file system, unflushed writes may be
    /// missing.
    ///
    /// ```no_run
    /// # async fn run(cluster: csnap::Cluster) -> csnap::Result<()> {
    /// let changes = cluster.diff(&"vm1@monday".parse()?, &"vm1@tuesday".parse()?).await?;
    /// println!("{} bytes in {} ranges", changes.changed_bytes(), changes.ranges.len());
    /// # Ok(()) }
    /// ```
    pub async fn diff(&self, from: &Target, to: &Target) -> Result<Changes> {
        expect_snapshot(from)?;
        let mut session = self.session().await?;
        let changed = async {
            // A note is dropped only after the server has recorded it, so the notes are read first.
            let unrecorded = if to.snapshot.is_some() {
                Some(Vec::new())
            } else {
                unrecorded(&mut session, &to.volume).await?
            };
            let is_complete = unrecorded.is_some();
            let changed = across_clones(&mut session, from, to).await?.with(unrecorded.unwrap_or_default());
            if !is_complete {
                self.events.notice(&format!(
                    "{to} is attached, so unflushed writes may be missing from this list; compare with a snapshot for an exact result"
                ));
            }
            Ok((changed, is_complete))
        };
        let changed = changed.await;
        let (Changed { of, ranges }, is_complete) = session.finish(changed).await?;
        let ranges = ranges.into_iter().map(|(offset, length)| offset..offset + length).collect();
        Ok(Changes { size_bytes: of.size_bytes, ranges, is_complete })
    }

    /// For each of these volumes, the [epoch](crate::Snapshot::epoch) of the snapshot that its present content continues from. That is
    /// the newest snapshot, unless a thin volume was rolled back since. A volume without such a snapshot is left out.
    pub async fn bases(&self, volumes: &[Name]) -> Result<BTreeMap<Name, u64>> {
        let mut session = self.session().await?;
        let bases = async {
            let mut bases = BTreeMap::new();
            for volume in volumes {
                let reply = session.request(Diff::new(live(volume), live(volume)).request()).await;
                if let Some(OperatorReply::Changes(page)) = unless_missing(reply, true)? {
                    bases.extend((page.from != Epoch::BEFORE_ALL).then(|| (volume.clone(), page.from.0)));
                }
            }
            Ok(bases)
        };
        let bases = bases.await;
        session.finish(bases).await
    }
}

/// The bytes of a volume that were written, although the server may not know. `None` if only its writer knows them.
async fn unrecorded(session: &mut Session, name: &Name) -> anyhow::Result<Option<Vec<Range<u64>>>> {
    let VolumeInfo { id, epoch, chunk, size_bytes, head, attached, .. } = session.volume(name).await?;
    if !matches!(head, Head::Thin { .. }) || attached.iter().all(|by| by.snapshot.is_some()) {
        return Ok(Some(Vec::new()));
    }
    let path = pool::path_of(&session.agent).await?;
    if csnap_storage::pool::is_directory(&path) {
        return Ok(None);
    }
    let storage = pool::open(&path).await?.storage;
    let notes = match storage.open(&Layer { volume: id, epoch }.path(), Access::Read).await {
        Err(StorageError::NotFound { .. }) => Vec::new(),
        file => storage.notes(&file?).await?,
    };
    let bytes = |run: ChunkRange| chunk.offset_of(run.first)..chunk.offset_of(run.end());
    Ok(Some(whole_chunks(&notes, chunk, size_bytes).into_iter().map(bytes).collect()))
}

/// Within one volume, or from a snapshot to a direct clone of it.
pub(crate) async fn between(session: &mut Session, from: &Target, to: &Target) -> anyhow::Result<Changed> {
    let mut diff = Diff::new(from.clone(), to.clone());
    loop {
        let OperatorReply::Changes(page) = session.request(diff.request()).await? else {
            return Err(unexpected());
        };
        if let Some(changed) = diff.take(page)? {
            return Ok(changed);
        }
    }
}

/// The token that identifies a snapshot under any name, and in any pool that has received it.
pub(crate) async fn token_of(session: &mut Session, snapshot: &Target) -> anyhow::Result<RequestToken> {
    Ok(between(session, snapshot, snapshot).await?.of.from_token)
}

/// The same for an open snapshot. Fails if another snapshot has its name now.
pub(crate) async fn token_of_open(session: &mut Session, snapshot: &Volume) -> anyhow::Result<RequestToken> {
    let itself = between(session, snapshot.target(), snapshot.target()).await?;
    itself.check_from(snapshot.geometry())?;
    Ok(itself.of.from_token)
}

/// The union of the changes on each step of the lineage.
async fn across_clones(session: &mut Session, from: &Target, to: &Target) -> anyhow::Result<Changed> {
    let Some(lineage) = lineage(session, from, to).await? else { return between(session, from, to).await };
    let start = between(session, from, from).await?;
    let fork = &lineage[0];
    let is_older = between(session, fork, fork).await?.of.from < start.of.from;
    ensure!(!is_older, "{to} was cloned from {fork}, which is older than {from}");
    let (mut older, mut parts) = (from, Vec::new());
    for newer in &lineage {
        let part = between(session, older, newer).await?;
        let before = parts.last().unwrap_or(&start);
        ensure!(
            before.of.to_token == Some(part.of.from_token),
            "{older} was renamed during the command; try again"
        );
        parts.push(part);
        older = newer;
    }
    Ok(start.followed_by(parts))
}

/// The cloned snapshots that lead from the volume of `from` to `to`, and then `to`. `None` unless `to` descends from that volume.
async fn lineage(session: &mut Session, from: &Target, to: &Target) -> anyhow::Result<Option<Vec<Target>>> {
    if from.volume == to.volume {
        return Ok(None);
    }
    let (mut lineage, mut at) = (Vec::new(), to.clone());
    while at.volume != from.volume {
        let Head::Thin { clone_of: Some(parent), .. } = session.volume(&at.volume).await?.head else {
            return Ok(None);
        };
        lineage.push(std::mem::replace(&mut at, parent));
    }
    lineage.push(at);
    lineage.reverse();
    Ok(Some(lineage))
}
