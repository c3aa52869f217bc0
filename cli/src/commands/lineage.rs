//! `csnap volume tree`: volumes, their snapshots, and the clones of those.

use std::collections::BTreeMap;

use csnap::{Cluster, Name, Snapshot, Target};
use csnap_admin::text::{exact_utc, size};
use serde_json::json;

use crate::output;

/// A volume or snapshot, with what the tree says of it.
type Entry = (Target, String);

pub(crate) async fn run(cluster: &Cluster, json: bool, root: Option<Name>) -> anyhow::Result<()> {
    if let Some(name) = &root {
        cluster.volume(name).await?;
    }
    let (volumes, mut snapshots) = (cluster.volumes().await?, BTreeMap::<Name, Vec<Snapshot>>::new());
    for snapshot in cluster.snapshots(None).await? {
        snapshots.entry(snapshot.target.volume.clone()).or_default().push(snapshot);
    }
    let with_choice =
        snapshots.iter().filter(|(_, all)| all.len() > 1 && !json).map(|(name, _)| name.clone());
    let bases = cluster.bases(&Vec::from_iter(with_choice)).await?;

    let mut children: BTreeMap<Option<Target>, Vec<Entry>> = BTreeMap::new();
    for volume in &volumes {
        let parent = volume.clone_of.clone();
        let is_root = root.as_ref().map_or(parent.is_none(), |root| *root == volume.name);
        if is_root || parent.is_some() {
            let entry = (
                Target { volume: volume.name.clone(), snapshot: None },
                format!("{} {}", size(volume.size_bytes), volume.layout.as_str()),
            );
            children.entry(parent.filter(|_| !is_root)).or_default().push(entry);
        }
        let own = snapshots.remove(&volume.name).unwrap_or_default();
        let newest = own.iter().map(|snapshot| snapshot.epoch).max();
        let base = bases.get(&volume.name).copied().filter(|base| Some(*base) != newest);
        let entries = own.into_iter().map(|Snapshot { target, created, epoch, .. }| {
            let mark = if Some(epoch) == base { "  (the volume continues from here)" } else { "" };
            (target, format!("{}{mark}", exact_utc(created)))
        });
        children.insert(Some(Target { volume: volume.name.clone(), snapshot: None }), entries.collect());
    }

    let lines = walk(&children);
    if json {
        return output::json(&lines.map(|line| json!({ "name": line.entry.0.to_string(), "parent": line.parent.map(Target::to_string), "depth": line.depth })).collect());
    }
    lines.into_iter().try_for_each(|Line { entry: (target, about), branches, .. }| {
        let name =
            target.snapshot.as_ref().map_or_else(|| target.to_string(), |snapshot| format!("@{snapshot}"));
        output::print(&format!("{branches}{name}  {about}\n"))
    })
}

struct Line<'a> {
    entry: &'a Entry,
    parent: Option<&'a Target>,
    depth: usize,
    /// What is drawn before the name.
    branches: String,
}

/// Depth first. Clones nest to any depth, so there is no recursion, and the JSON is flat.
fn walk(children: &BTreeMap<Option<Target>, Vec<Entry>>) -> impl Iterator<Item = Line<'_>> {
    let below =
        |parent: Option<&Target>| children.get(&parent.cloned()).map_or(&[][..], Vec::as_slice).iter();
    let mut path = vec![(None, below(None))];
    std::iter::from_fn(move || {
        loop {
            let (parent, siblings) = path.last_mut()?;
            let (parent, Some(entry)) = (*parent, siblings.next()) else {
                path.pop();
                continue;
            };
            let depth = path.len() - 1;
            let branch = |level: usize| match (level == depth, path[level].1.len() > 0) {
                (true, true) => "├─ ",
                (true, false) => "└─ ",
                (false, true) => "│  ",
                (false, false) => "   ",
            };
            let branches = (1..=depth).map(branch).collect();
            path.push((Some(&entry.0), below(Some(&entry.0))));
            return Some(Line { entry, parent, depth, branches });
        }
    })
}
