//! A volume's tree: its ancestors, its snapshots, their clones, and the snapshots of those.

use std::collections::{BTreeMap, BTreeSet};

use anyhow::ensure;
use csnap::{Cluster, Name, Snapshot, Target, Volume};
use serde_json::{Value, json};

use crate::millis;
use crate::volumes::users_labels;
use crate::watch::Content;

/// The page names the command that lists the rest.
const RELATIVES_SHOWN: usize = 200;

/// Each of these volumes costs the server a request. The others show only the snapshots that were cloned.
pub(crate) const LISTED_MAX: usize = 20;

/// Of each volume, unless the viewer asks for all.
const SNAPSHOTS_SHOWN: usize = 50;

pub(crate) struct Snapshots {
    /// Oldest first.
    all: Vec<Snapshot>,
    /// The epoch of the one that the volume continues from.
    base: Option<u64>,
}

impl Snapshots {
    pub(crate) async fn fetch(cluster: &Cluster, volume: &Volume) -> anyhow::Result<Self> {
        let all = cluster.snapshots(Some(&volume.name)).await?;
        let base = cluster.bases(std::slice::from_ref(&volume.name)).await?.remove(&volume.name);
        ensure!(cluster.volume(&volume.name).await?.id == volume.id, "the volume was renamed");
        Ok(Self { all, base })
    }

    /// Old snapshots are left out, unless they are held, cloned, or the base.
    pub(crate) fn to_json(&self, known_ms: u64, family: &[Volume], shows_all: bool) -> Value {
        let cloned = BTreeSet::from_iter(family.iter().filter_map(|volume| volume.clone_of.as_ref()));
        let is_shown = |(nth, it): &(usize, &Snapshot)| {
            shows_all
                || nth + SNAPSHOTS_SHOWN >= self.all.len()
                || it.is_held
                || cloned.contains(&it.target)
                || Some(it.epoch) == self.base
        };
        let row = |(_, it): (usize, &Snapshot)| {
            json!({
                "name": it.target.snapshot,
                "created_ms": millis(it.created),
                "own_bytes": it.own_bytes,
                "held_by": it.held_by,
                "is_deleted": it.is_deleted,
                "is_base": Some(it.epoch) == self.base,
                "labels": users_labels(&it.labels),
            })
        };
        let rows = Vec::from_iter(self.all.iter().enumerate().filter(is_shown).map(row));
        json!({ "known_ms": known_ms, "left_out": self.all.len() - rows.len(), "rows": rows })
    }
}

/// The nearest first.
pub(crate) fn ancestors(volume: &Volume, content: &Content) -> Value {
    let parent_of = |target: &&Target| content.volumes.get(&target.volume)?.clone_of.as_ref();
    let row = |Target { volume, snapshot }: &Target| json!({ "id": content.volumes.get(volume).map(|it| &it.id), "name": volume, "snapshot": snapshot });
    std::iter::successors(volume.clone_of.as_ref(), parent_of).take(RELATIVES_SHOWN).map(row).collect()
}

/// The volume and its descendants, the nearest first. Also returns how many are left out.
pub(crate) fn members(volume: &Volume, content: &Content) -> (Vec<Volume>, usize) {
    let mut children = BTreeMap::<&Name, Vec<&Volume>>::new();
    for clone in content.volumes.values() {
        clone.clone_of.iter().for_each(|parent| children.entry(&parent.volume).or_default().push(clone));
    }
    let (mut family, mut next) = (vec![volume], 0);
    while next < family.len() {
        family.extend(children.remove(&family[next].name).unwrap_or_default());
        next += 1;
    }
    let left_out = family.len().saturating_sub(RELATIVES_SHOWN);
    (family.into_iter().take(RELATIVES_SHOWN).cloned().collect(), left_out)
}

/// `failure` says why the last request for the snapshots has failed.
pub(crate) fn member_json(volume: &Volume, list: Option<&Value>, failure: Option<&str>) -> Value {
    json!({
        "id": volume.id,
        "name": volume.name,
        "parent": volume.clone_of.as_ref().map(|it| json!({ "name": it.volume, "snapshot": it.snapshot })),
        "used_bytes": volume.used_bytes,
        "snapshots": volume.snapshots,
        "list": list,
        "failure": failure,
    })
}
