//! How much space snapshots hold, and which of them.

use std::cmp::Reverse;

use csnap_proto::message::operate::{HELD_ROWS_MAX, HeldPage, HeldSpace, OperatorReply, OperatorRequest};
use csnap_proto::{Epoch, Name};

use crate::cluster::Cluster;
use crate::error::{Result, unless_missing};
use crate::session::{Session, unexpected};

/// The space that the snapshots of one volume hold.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct SnapshotSpace {
    /// The volume.
    pub volume: Name,
    /// The number of snapshots.
    pub snapshots: u64,
    /// Space that only the snapshots hold.
    pub held_bytes: u64,
    /// Space that stays allocated when all snapshots are deleted. `None` if the storage can punch holes, and so frees everything.
    pub unreclaimable_bytes: Option<u64>,
    /// The largest shares of `held_bytes`, if they were asked for.
    pub held_by: Vec<HeldBy>,
    /// Layers of deleted snapshots that wait to be merged.
    pub unmerged_layers: u64,
}

/// Space that is freed when all of some adjacent snapshots are deleted.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct HeldBy {
    /// The first of the snapshots.
    pub oldest: Name,
    /// The last of the snapshots.
    pub newest: Name,
    /// Their number.
    pub snapshots: u32,
    /// The space.
    pub bytes: u64,
}

impl Cluster {
    /// The space that the snapshots of one volume, or of each, hold. `breakdown` fills in [`SnapshotSpace::held_by`].
    pub async fn snapshot_space(&self, volume: Option<&Name>, breakdown: bool) -> Result<Vec<SnapshotSpace>> {
        let mut session = self.session().await?;
        let space = snapshot_space(&mut session, volume, breakdown).await;
        session.finish(space).await
    }
}

async fn snapshot_space(
    session: &mut Session,
    only: Option<&Name>,
    breakdown: bool,
) -> anyhow::Result<Vec<SnapshotSpace>> {
    let volumes = match only {
        Some(name) => vec![session.volume(name).await?],
        None => session.volumes().await?,
    };
    let lacks_punch =
        session.pool_config().await.is_ok_and(|config| config.capabilities().is_ok_and(|can| !can.punch));
    if lacks_punch {
        session.status().await?;
    }
    let held_by = |HeldSpace { oldest, youngest, snapshots, bytes }| HeldBy {
        oldest,
        newest: youngest,
        snapshots,
        bytes,
    };
    let backlog = crate::merging::backlog(session).await?;
    let mut all = Vec::new();
    for volume in volumes {
        let measured = async {
            let rows = if breakdown { held(session, &volume.name, None).await?.rows } else { Vec::new() };
            Ok((rows, if lacks_punch { Some(unreclaimable(session, &volume.name).await?) } else { None }))
        };
        let Some((rows, unreclaimable_bytes)) = unless_missing(measured.await, only.is_none())? else {
            continue;
        };
        all.push(SnapshotSpace {
            unreclaimable_bytes,
            unmerged_layers: backlog.get(&volume.id.file_name()).map_or(0, |row| row.layers),
            volume: volume.name,
            snapshots: volume.snapshots,
            held_bytes: volume.store_bytes,
            held_by: rows.into_iter().map(held_by).collect(),
        });
    }
    Ok(all)
}

async fn unreclaimable(session: &mut Session, name: &Name) -> anyhow::Result<u64> {
    match session.request(OperatorRequest::SpaceUnreclaimable { name: name.clone() }).await? {
        OperatorReply::Bytes(bytes) => Ok(bytes),
        _ => Err(unexpected()),
    }
}

/// Merges the server's pages. The space of a snapshot that is deleted meanwhile may be counted twice.
pub(crate) async fn held(
    session: &mut Session,
    name: &Name,
    with: Option<Epoch>,
) -> anyhow::Result<HeldPage> {
    let mut all = HeldPage { rows: Vec::new(), bytes: 0, next: Some(Epoch::FIRST) };
    while let Some(from) = all.next {
        let reply =
            session.request(OperatorRequest::SpaceHeldFrom { name: name.clone(), from, with }).await?;
        let OperatorReply::HeldPage(page) = reply else { return Err(unexpected()) };
        all.rows.extend(page.rows);
        all.rows.sort_by_key(|held| Reverse(held.bytes));
        all.rows.truncate(HELD_ROWS_MAX);
        all.bytes += page.bytes;
        all.next = page.next.filter(|next| *next > from);
    }
    Ok(all)
}
