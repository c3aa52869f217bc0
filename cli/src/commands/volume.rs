//! `csnap volume …` and `csnap clone`.

use std::io::IsTerminal;
use std::os::fd::AsFd;
use std::path::Path;

use anyhow::{Context, ensure};
use csnap::{
    Attachment, Cluster, Code, DeleteOptions, Deleted, Labels, Layout, Limits, Name, Selector, Source,
    Target, Volume, VolumeOptions,
};
use csnap_admin::text::{self, exact_size, size};
use serde_json::{Value, json};

use super::difference::Differences;
use super::{label, lineage, trash};
use crate::args::{self, VolumeCreate, value};
use crate::output;

pub(crate) async fn run(cluster: &Cluster, json: bool, command: args::Volume) -> anyhow::Result<()> {
    match command {
        args::Volume::Create(new) => {
            let compare = async |existing: &Volume| differences(existing, &new);
            create_unless_present(cluster, json, &new.name, new.if_not_exists, create(cluster, &new), compare)
                .await
        }
        args::Volume::List(filter) => {
            let mut volumes = cluster.volumes_with_usage().await?;
            volumes.retain(|volume| filter.matches(&volume.labels));
            list(json, &volumes)
        }
        args::Volume::Label { name, changes } => label::run(cluster, json, &live(&name), &changes).await,
        args::Volume::Tree { name } => lineage::run(cluster, json, name).await,
        args::Volume::Show { name } => show_in_full(cluster, json, &name).await,
        args::Volume::Rename { from, to, consent } => {
            cluster.rename_volume_with(&from, &to, consent.into()).await?;
            output::done(json, &json!({ "renamed": from, "to": to }))
        }
        args::Volume::Move { name, to } => {
            cluster.move_volume(&name, &cluster.pool(&to)?).await?;
            output::note(format_args!("{name} is in the pool {to}; commands find it with --pool-name {to}"));
            output::done(json, &json!({ "moved": name, "to": to }))
        }
        args::Volume::Encrypt { name } => {
            cluster.encrypt_volume(&name).await?;
            output::done(json, &json!({ "encrypted": name }))
        }
        args::Volume::Delete { name, if_exists, recursive, now, dry_run, keep_snapshots } => {
            let options = DeleteOptions::new()
                .consent(args::consent::of(false, dry_run))
                .if_exists(if_exists)
                .recursive(recursive)
                .now(now)
                .keep_snapshots(keep_snapshots);
            let deleted = cluster.delete_volume(&name, &options).await?;
            if let Some(entry) = deleted.trashed.as_ref().filter(|_| !json && std::io::stderr().is_terminal())
            {
                output::note(format_args!(
                    "{name} is in the trash until {}, or until the pool runs low",
                    text::utc(entry.expires)
                ));
            }
            let mut shown = deleted_json(&deleted);
            shown["trashed"] = deleted.trashed.as_ref().map(trash::as_json).into();
            output::done(json, &shown)
        }
        args::Volume::Undelete { volume, new_name, consent } => {
            let entry = trash::find(&cluster.trash().await?, &volume)?;
            show(
                json,
                &cluster
                    .undelete_with(&entry, new_name.as_ref().unwrap_or(&entry.name), consent.into())
                    .await?,
            )
        }
        args::Volume::Hold { names, owner } => {
            cluster.hold_as(&names.iter().map(live).collect::<Vec<_>>(), &owner.name).await?;
            output::done(json, &json!({ "held": names }))
        }
        args::Volume::Release { names, owner } => {
            cluster.release_hold_as(&names.iter().map(live).collect::<Vec<_>>(), &owner.name).await?;
            output::done(json, &json!({ "released": names }))
        }
        args::Volume::Limit { name, iops, bandwidth } => match cluster.limit(&name, iops, bandwidth).await? {
            Limits { iops, bytes_per_second, .. } if json => {
                output::json(&json!({ "name": name, "iops": iops, "bytes_per_second": bytes_per_second }))
            }
            limits => output::properties(&limit_rows(limits)),
        },
        args::Volume::Resize { name, size, consent } => {
            let csnap::Resized { old_size_bytes, size_bytes, .. } =
                cluster.resize(&name, size, consent).await?;
            output::done(
                json,
                &json!({ "name": name, "size_bytes": size_bytes, "old_size_bytes": old_size_bytes }),
            )
        }
        args::Volume::Disown { name } => {
            let guests = cluster.disown(&name).await?;
            output::done(json, &json!({ "disowned": name, "guests": guests }))
        }
        args::Volume::Flatten { name } => {
            cluster.flatten(&name).await?;
            output::done(json, &json!({ "flattened": name }))
        }
        args::Volume::Readopt { name, origin } => {
            show(json, &cluster.readopt(&name, origin.as_deref()).await?)
        }
    }
}

pub(crate) async fn clone(
    cluster: &Cluster,
    json: bool,
    of: &Selector,
    name: &Name,
    if_not_exists: bool,
    labels: &Labels,
    is_encrypted: Option<bool>,
) -> anyhow::Result<()> {
    let options = VolumeOptions::new().labels(labels.clone()).encrypted(is_encrypted);
    let creating = async {
        let parent = match cluster.resolve(of).await? {
            Target { volume, snapshot: None } => super::mirror::snapshot_of_copy(cluster, &volume).await?,
            snapshot => snapshot,
        };
        Ok(cluster.clone_snapshot_with(&parent, name, &options).await?)
    };
    let compare = async |existing: &Volume| {
        let requested = cluster.resolve(of).await.ok().map(|parent| parent.to_string());
        Differences::default()
            .compare("clone_of", existing.clone_of.as_ref().map(Target::to_string), requested)
            .compare("encrypted", existing.is_encrypted, is_encrypted)
            .compare_labels(&existing.labels, labels)
    };
    create_unless_present(cluster, json, name, if_not_exists, creating, compare).await
}

fn differences(existing: &Volume, new: &VolumeCreate) -> Differences {
    let real = |path: &Path| path.canonicalize().unwrap_or_else(|_| path.to_owned()).display().to_string();
    Differences::default()
        .compare("size_bytes", existing.size_bytes, new.size)
        .compare("layout", existing.layout.as_str(), new.layout.map(|layout| Layout::from(layout).as_str()))
        .compare("chunk_bytes", existing.chunk_bytes, new.chunk)
        .compare("sector_bytes", existing.sector_bytes, new.sector_size)
        .compare("encrypted", existing.is_encrypted, new.encryption.wanted())
        .compare("origin", existing.origin.as_ref().map(Path::new).map(real), new.origin.as_deref().map(real))
        .compare_labels(&existing.labels, &new.labels.to_map())
}

/// Shows the volume that `creating` makes. With `if_not_exists`, an existing one will do, even if its source is gone.
async fn create_unless_present(
    cluster: &Cluster,
    json: bool,
    name: &Name,
    if_not_exists: bool,
    creating: impl Future<Output = anyhow::Result<Volume>>,
    compare: impl AsyncFnOnce(&Volume) -> Differences,
) -> anyhow::Result<()> {
    let (volume, is_new) = match if if_not_exists { Some(cluster.volume(name).await) } else { None } {
        Some(Ok(present)) => (present, false),
        Some(Err(error)) if error.code() != Code::NotFound => return Err(error.into()),
        _ => match creating.await {
            Err(error) if if_not_exists && csnap_admin::code_of(&error) == Code::Exists => {
                (cluster.volume(name).await?, false)
            }
            created => (created?, true),
        },
    };
    let differences = if is_new { Differences::default() } else { compare(&volume).await };
    if !json {
        if !is_new {
            output::note(format_args!("{name} exists already, and was not changed"));
        }
        differences.warn(name);
        return show(false, &volume);
    }
    let mut shown = as_json(&volume);
    (shown["changed"], shown["differs"]) = (is_new.into(), differences.to_json());
    output::json(&shown)
}

async fn create(cluster: &Cluster, new: &VolumeCreate) -> anyhow::Result<Volume> {
    let options = new
        .layout
        .map_or_else(VolumeOptions::new, |layout| VolumeOptions::new().layout(layout.into()))
        .chunk_bytes(new.chunk)
        .sector_bytes(new.sector_size)
        .encrypted(new.encryption.wanted())
        .size_bytes(new.size)
        .format(new.format)
        .labels(new.labels.to_map());
    let source = match (&new.origin, &new.from) {
        (Some(origin), _) => Source::Origin(origin.clone()),
        (None, Some(from)) if from == Path::new("-") => {
            ensure!(!std::io::stdin().is_terminal(), "standard input is a terminal; pipe an image to it");
            Source::OpenImage {
                file: std::io::stdin().as_fd().try_clone_to_owned()?.into(),
                name: "standard input".to_owned(),
            }
        }
        (None, Some(from)) => {
            // A file whose name looks like a snapshot's is still a file.
            let is_file = new.format.is_some() || !from.try_exists().is_ok_and(|exists| !exists);
            match from.to_str().and_then(|text| value::snapshot(text).ok()).filter(|_| !is_file) {
                Some(snapshot) => Source::Snapshot(cluster.resolve(&snapshot).await?),
                None => Source::Image(from.clone()),
            }
        }
        (None, None) => {
            return Ok(cluster
                .create_volume(&new.name, new.size.context("clap requires --size here")?, &options)
                .await?);
        }
    };
    Ok(cluster.create_volume_from(&new.name, source, &options).await?)
}

fn list(json: bool, volumes: &[Volume]) -> anyhow::Result<()> {
    if json {
        let row = |volume: &Volume| {
            let mut row = as_json(volume);
            row["used_bytes"] = volume.used_bytes.into();
            row
        };
        return output::json(&volumes.iter().map(row).collect());
    }
    let row = |volume: &Volume| {
        vec![
            volume.name.to_string(),
            exact_size(volume.size_bytes),
            size(volume.chunk_bytes),
            volume.snapshots.to_string(),
            size(volume.snapshot_bytes),
            attached_to(&volume.attachments),
            volume.layout.as_str().to_owned(),
            volume.clone_of.as_ref().map_or_else(|| "-".to_owned(), Target::to_string),
            volume.used_bytes.map_or_else(|| "-".to_owned(), size),
        ]
    };
    let headings = ["NAME", "SIZE", "CHUNK", "SNAPSHOTS", "STORE", "ATTACHED", "LAYOUT", "PARENT", "USED"];
    output::print(&output::table(&headings, &volumes.iter().map(row).collect::<Vec<_>>()))
}

fn live(name: &Name) -> Target {
    Target { volume: name.clone(), snapshot: None }
}

async fn show_in_full(cluster: &Cluster, json: bool, name: &Name) -> anyhow::Result<()> {
    let volume = cluster.volume_with_usage(name).await?;
    let owners = cluster.holds().await?.remove(&live(name)).unwrap_or_default();
    if json {
        let mut shown = as_json(&volume);
        (shown["used_bytes"], shown["held_by"]) = (json!(volume.used_bytes), json!(owners));
        shown["iops"] = json!(volume.limits.and_then(|limits| limits.iops));
        shown["bytes_per_second"] = json!(volume.limits.and_then(|limits| limits.bytes_per_second));
        return output::json(&shown);
    }
    let mut rows = properties(&volume);
    rows.extend(volume.used_bytes.map(|bytes| ("used", size(bytes))));
    rows.extend(volume.limits.into_iter().flat_map(limit_rows));
    rows.extend((!owners.is_empty()).then(|| ("held by", text::names(&owners))));
    output::properties(&rows)
}

fn limit_rows(limits: Limits) -> [(&'static str, String); 2] {
    let unlimited = || "unlimited".to_owned();
    [
        ("iops", limits.iops.map_or_else(unlimited, |iops| iops.to_string())),
        ("bandwidth", limits.bytes_per_second.map_or_else(unlimited, |bytes| exact_size(bytes) + "/s")),
    ]
}

fn show(json: bool, volume: &Volume) -> anyhow::Result<()> {
    if json { output::json(&as_json(volume)) } else { output::properties(&properties(volume)) }
}

fn properties(volume: &Volume) -> Vec<(&'static str, String)> {
    let mut rows = vec![
        ("name", volume.name.to_string()),
        ("size", exact_size(volume.size_bytes)),
        ("layout", volume.layout.as_str().to_owned()),
        ("chunk", size(volume.chunk_bytes)),
        ("sector", volume.sector_bytes.to_string()),
        ("encrypted", if volume.is_encrypted { "yes" } else { "no" }.to_owned()),
        ("snapshots", volume.snapshots.to_string()),
        ("store", size(volume.snapshot_bytes)),
        ("attached", attached_to(&volume.attachments)),
        ("head", volume.origin.clone().unwrap_or_else(|| format!("head/{}", volume.id))),
    ];
    rows.extend(volume.owners.iter().map(|owner| ("owner", owner.to_string())));
    rows.extend(volume.clone_of.as_ref().map(|of| ("clone of", of.to_string())));
    rows.extend(volume.blocked.clone().map(|why| ("blocked", why)));
    rows.extend(label::rows(&volume.labels));
    rows
}

/// For a cell of a table.
pub(crate) fn attached_to(attachments: &[Attachment]) -> String {
    let one = |by: &Attachment| {
        let what = by.snapshot.as_ref().map(|snapshot| format!("@{snapshot} ")).unwrap_or_default();
        let lost = if by.is_present { "" } else { " (lost)" };
        format!("{what}{}:{}{lost}", by.node, by.pid)
    };
    if attachments.is_empty() {
        "-".to_owned()
    } else {
        attachments.iter().map(one).collect::<Vec<_>>().join(", ")
    }
}

pub(crate) fn as_json(volume: &Volume) -> Value {
    json!({
        "id": volume.id,
        "name": volume.name,
        "size_bytes": volume.size_bytes,
        "layout": volume.layout.as_str(),
        "clone_of": volume.clone_of.as_ref().map(Target::to_string),
        "chunk_bytes": volume.chunk_bytes,
        "sector_bytes": volume.sector_bytes,
        "encrypted": volume.is_encrypted,
        "origin": volume.origin,
        "created_ms": output::millis(volume.created),
        "snapshots": volume.snapshots,
        "epoch": volume.epoch,
        "store_bytes": volume.snapshot_bytes,
        "attached": attachments_json(&volume.attachments),
        "blocked": volume.blocked,
        "labels": volume.labels,
        "owners": volume.owners.iter().map(owner_json).collect::<Value>(),
    })
}

fn owner_json(owner: &csnap::Owner) -> Value {
    json!({ "node": owner.node(), "program": owner.program(), "pid": owner.pid(), "id": owner.id(), "device": owner.is_device() })
}

pub(crate) fn attachments_json(attachments: &[Attachment]) -> Value {
    let one = |by: &Attachment| json!({ "session": by.session, "node": by.node, "pid": by.pid, "snapshot": by.snapshot, "present": by.is_present });
    attachments.iter().map(one).collect()
}

pub(crate) fn deleted_json(deleted: &Deleted) -> Value {
    let deferred = deleted.deferred.iter().map(|(target, renamed)| (target.to_string(), renamed.to_string()));
    json!({ "deleted": deleted.targets.iter().map(Target::to_string).collect::<Value>(), "deferred": deferred.collect::<Value>() })
}
