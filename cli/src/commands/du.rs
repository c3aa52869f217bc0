//! `csnap du`: how much space volumes and their snapshots take.

use std::cmp::Reverse;
use std::collections::BTreeMap;

use csnap::{Cluster, HeldBy, Name, SnapshotSpace, Volume};
use csnap_admin::text::size;
use serde_json::{Value, json};

use crate::output;

pub(crate) async fn run(cluster: &Cluster, json: bool, only: Option<Name>, why: bool) -> anyhow::Result<()> {
    let spaces = cluster.snapshot_space(only.as_ref(), why).await?;
    let mut volumes: BTreeMap<_, _> =
        cluster.volumes_with_usage().await?.into_iter().map(|volume| (volume.name.clone(), volume)).collect();
    let mut all: Vec<_> =
        spaces.into_iter().filter_map(|space| Some((volumes.remove(&space.volume)?, space))).collect();
    if json {
        return output::json(&all.iter().map(|(volume, space)| as_json(volume, space, why)).collect());
    }
    all.sort_by_key(|(volume, space)| Reverse((volume.used_bytes, space.held_bytes)));
    output::print(&table(&all))?;
    if only.is_some() {
        return Ok(());
    }
    let provisioned = all.iter().fold(0, |sum: u64, (volume, _)| sum.saturating_add(volume.size_bytes));
    let in_trash = cluster.trash().await?.iter().filter_map(|entry| entry.used_bytes).sum();
    let pool = cluster.status().await?.pool;
    let [used, free] =
        [pool.as_ref().map(|pool| pool.used_bytes), pool.and_then(|pool| pool.free_bytes)].map(known);
    output::print(&format!(
        "\nprovisioned {}, used {used} ({} in the trash), free {free}\n",
        size(provisioned),
        size(in_trash)
    ))
}

fn known(bytes: Option<u64>) -> String {
    bytes.map_or_else(|| "-".to_owned(), size)
}

fn table(all: &[(Volume, SnapshotSpace)]) -> String {
    let mut headings = vec!["VOLUME", "HELD", "SNAPSHOTS"];
    headings.extend(
        all.iter().any(|(_, space)| space.unreclaimable_bytes.is_some()).then_some("NOT RECLAIMABLE"),
    );
    headings.extend(["USED", "SIZE"]);
    let has_backlog = all.iter().any(|(_, space)| space.unmerged_layers > 0);
    headings.extend(has_backlog.then_some("LAYERS TO MERGE"));
    let mut rows = Vec::new();
    for (volume, space) in all {
        let mut row = vec![space.volume.to_string(), size(space.held_bytes), space.snapshots.to_string()];
        row.extend(space.unreclaimable_bytes.map(size));
        row.extend([known(volume.used_bytes), size(volume.size_bytes)]);
        row.extend(has_backlog.then(|| space.unmerged_layers.to_string()));
        rows.push(row);
        rows.extend(space.held_by.iter().map(|held| vec![String::new(), size(held.bytes), range(held)]));
    }
    rows.iter_mut().for_each(|row| row.resize(headings.len(), String::new()));
    output::table(&headings, &rows)
}

fn as_json(volume: &Volume, space: &SnapshotSpace, why: bool) -> Value {
    let held_by = |HeldBy { oldest, newest, snapshots, bytes, .. }: &HeldBy| json!({ "oldest": oldest, "youngest": newest, "snapshots": snapshots, "bytes": bytes });
    let mut row = json!({
        "volume": space.volume,
        "size_bytes": volume.size_bytes,
        "used_bytes": volume.used_bytes,
        "snapshots": space.snapshots,
        "held_bytes": space.held_bytes,
        "unreclaimable_bytes": space.unreclaimable_bytes.unwrap_or(0),
        "unmerged_layers": space.unmerged_layers,
    });
    if why {
        row["held_by"] = space.held_by.iter().map(held_by).collect();
    }
    row
}

/// As `snapshot delete` takes it.
fn range(held: &HeldBy) -> String {
    match held.snapshots {
        1 => format!("@{}", held.oldest),
        count => format!("@{}..{} ({count})", held.oldest, held.newest),
    }
}
