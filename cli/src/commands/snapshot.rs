//! `csnap snapshot …` and `csnap scrub`.

use std::time::Duration;

use csnap::{
    Cluster, Code, DeleteOptions, Labels, Selector, Snapshot, SnapshotDetails, SnapshotOptions, Target,
    Verdict, Verifier,
};
use csnap_admin::fail;
use csnap_admin::text::{exact_size, exact_utc, names, size};
use serde_json::{Value, json};

use super::difference::Differences;
use super::label;
use super::volume::{attached_to, attachments_json, deleted_json};
use crate::{args, output};

pub(crate) async fn run(cluster: &Cluster, json: bool, command: args::Snapshot) -> anyhow::Result<()> {
    match command {
        args::Snapshot::Create { targets, if_not_exists, freeze, labels, consent } => {
            let options = SnapshotOptions::new().freeze(freeze).consent(consent.into());
            create(cluster, json, &targets, if_not_exists, options, &labels.to_map()).await
        }
        args::Snapshot::List { volume, filter } => {
            let mut snapshots = cluster.snapshots(volume.as_ref()).await?;
            snapshots.retain(|snapshot| filter.matches(&snapshot.labels));
            list(json, &snapshots)
        }
        args::Snapshot::Label { target, changes } => {
            label::run(cluster, json, &cluster.resolve(&target).await?, &changes).await
        }
        args::Snapshot::Show { target } => {
            show(json, &cluster.snapshot_details(&cluster.resolve(&target).await?).await?)
        }
        args::Snapshot::Delete { targets, force, dry_run, if_exists } => {
            let options =
                DeleteOptions::new().consent(args::consent::of(force, dry_run)).if_exists(if_exists);
            let losses = match cluster.delete_snapshots(&targets, &options).await {
                Ok(deleted) => return output::done(json, &deleted_json(&deleted)),
                Err(error) => output::losses_of_dry_run(error.into())?,
            };
            let bytes = cluster.reclaimable_bytes(&targets, &options).await?;
            if json {
                return output::json(&json!({ "freed_bytes": bytes, "losses": losses }));
            }
            output::print(&format!("{}\n{}", size(bytes), output::would(&losses)))
        }
        args::Snapshot::Hold { targets, owner } => {
            let targets = resolve_all(cluster, &targets).await?;
            cluster.hold_as(&targets, &owner.name).await?;
            output::done(json, &json!({ "held": names_of(&targets) }))
        }
        args::Snapshot::Release { targets, owner } => {
            let targets = resolve_all(cluster, &targets).await?;
            cluster.release_hold_as(&targets, &owner.name).await?;
            output::done(json, &json!({ "released": names_of(&targets) }))
        }
        args::Snapshot::Verify { targets } => {
            verify(json, cluster.verify(&resolve_all(cluster, &targets).await?).await?).await
        }
        args::Snapshot::Rollback { target, no_undo, consent } => {
            let target = cluster.resolve(&target).await?;
            let options = csnap::RollbackOptions::new().no_undo(no_undo).consent(consent.into());
            let undo = cluster.rollback_with(&target, &options).await?.undo;
            match undo.map(|undo| undo.to_string()) {
                undo if json => output::json(
                    &json!({ "volume": target.volume, "rolled_back_to": target.to_string(), "undo": undo }),
                ),
                Some(undo) => {
                    output::print(&format!("rolled back to {target}; the previous contents are in {undo}\n"))
                }
                None => Ok(()),
            }
        }
        args::Snapshot::Rename { target, to } => {
            let target = cluster.resolve(&target).await?;
            cluster.rename_snapshot(&target, &to).await?;
            output::done(
                json,
                &json!({ "renamed": target.to_string(), "to": format!("{}@{to}", target.volume) }),
            )
        }
        args::Snapshot::Priority { target, priority } => {
            let target = cluster.resolve(&target).await?;
            cluster.set_snapshot_priority(&target, priority).await?;
            output::done(json, &json!({ "name": target.to_string(), "priority": priority }))
        }
    }
}

async fn resolve_all(cluster: &Cluster, selectors: &[Selector]) -> anyhow::Result<Vec<Target>> {
    let mut targets = Vec::new();
    for selector in selectors {
        targets.push(cluster.resolve(selector).await?);
    }
    Ok(targets)
}

fn names_of(targets: &[Target]) -> Value {
    targets.iter().map(Target::to_string).collect()
}

async fn create(
    cluster: &Cluster,
    json: bool,
    targets: &[Target],
    if_not_exists: bool,
    options: SnapshotOptions,
    labels: &Labels,
) -> anyhow::Result<()> {
    let options = options.labels(labels.clone());
    let (snapshots, took) = match cluster.create_snapshots_with(targets, &options).await {
        Ok(created) => (created.snapshots, Some(created.took)),
        Err(error) if if_not_exists && error.code() == Code::Exists => {
            (existing(cluster, targets).await?, None)
        }
        Err(error) => return Err(error.into()),
    };
    let took_us = u64::try_from(took.as_ref().map_or(0, Duration::as_micros))?;
    snapshots.iter().try_for_each(|snapshot| {
        let mut shown = as_json(snapshot);
        (shown["took_us"], shown["changed"]) = (took_us.into(), took.is_some().into());
        let differences = Differences::default().compare_labels(&snapshot.labels, labels);
        shown["differs"] = differences.to_json();
        if !json {
            differences.warn(&snapshot.target);
        }
        output::done(json, &shown)
    })
}

async fn existing(cluster: &Cluster, targets: &[Target]) -> anyhow::Result<Vec<Snapshot>> {
    let mut snapshots = Vec::new();
    for target in targets {
        match cluster.snapshot(target).await {
            Err(error) if error.code() == Code::NotFound => fail!(
                Exists,
                "only some of the snapshots exist, and the others cannot capture the same instant; choose another name"
            ),
            found => snapshots.push(found?),
        }
    }
    Ok(snapshots)
}

/// Prints each result as it arrives.
pub(crate) async fn verify(json: bool, mut verifier: Verifier) -> anyhow::Result<()> {
    let (mut count, mut bad) = (0, 0);
    while let Some(csnap::Verification { target, verdict, blake3, read_bytes, .. }) = verifier.next().await? {
        (count, bad) = (count + 1, bad + usize::from(verdict.is_bad()));
        let text = match verdict {
            Verdict::Recorded => "read for the first time".to_owned(),
            Verdict::Intact => "as before".to_owned(),
            Verdict::Damaged { expected, .. } => format!("damaged: it was {expected}"),
            Verdict::Unreadable(error) => format!("cannot be read: {error}"),
            _ => "deleted or renamed meanwhile".to_owned(),
        };
        if json {
            output::json(
                &json!({ "snapshot": target.to_string(), "blake3": blake3, "verdict": text, "read_bytes": read_bytes }),
            )?;
        } else {
            output::print(&format!("{}  {target}  {text}\n", blake3.as_deref().unwrap_or("-")))?;
        }
    }
    if bad > 0 {
        fail!(
            Damaged,
            "{bad} of {count} snapshots are damaged or cannot be read; restore the ones that you need from a backup"
        );
    }
    Ok(())
}

fn list(json: bool, snapshots: &[Snapshot]) -> anyhow::Result<()> {
    if json {
        let row = |snapshot: &Snapshot| {
            let mut row = as_json(snapshot);
            (row["held"], row["held_by"]) = (json!(snapshot.is_held), json!(snapshot.held_by));
            row
        };
        return output::json(&snapshots.iter().map(row).collect());
    }
    let row = |snapshot: &Snapshot| {
        vec![
            snapshot.target.to_string(),
            exact_size(snapshot.size_bytes),
            size(snapshot.own_bytes),
            attached_to(&snapshot.readers),
            exact_utc(snapshot.created),
            if snapshot.is_held { "held" } else { "-" }.to_owned(),
        ]
    };
    let headings = ["NAME", "SIZE", "OWN", "READERS", "CREATED", "HOLD"];
    output::print(&output::table(&headings, &snapshots.iter().map(row).collect::<Vec<_>>()))
}

fn show(
    json: bool,
    SnapshotDetails { snapshot, priority, shared_bytes, .. }: &SnapshotDetails,
) -> anyhow::Result<()> {
    if json {
        let mut shown = as_json(snapshot);
        (shown["priority"], shown["shared_bytes"], shown["held"]) =
            (json!(priority), json!(shared_bytes), json!(snapshot.is_held));
        shown["held_by"] = json!(snapshot.held_by);
        return output::json(&shown);
    }
    let mut rows = vec![
        ("name", snapshot.target.to_string()),
        ("size", exact_size(snapshot.size_bytes)),
        ("created", exact_utc(snapshot.created)),
        ("own", size(snapshot.own_bytes)),
        ("shared", size(*shared_bytes)),
        ("priority", priority.to_string()),
        ("readers", attached_to(&snapshot.readers)),
        ("held", if snapshot.is_held { "yes" } else { "no" }.to_owned()),
        ("held by", if snapshot.is_held { names(&snapshot.held_by) } else { "-".to_owned() }),
    ];
    rows.extend(label::rows(&snapshot.labels));
    output::properties(&rows)
}

fn as_json(snapshot: &Snapshot) -> Value {
    json!({
        "name": snapshot.target.to_string(),
        "volume": snapshot.target.volume,
        "snapshot": snapshot.target.snapshot,
        "epoch": snapshot.epoch,
        "size_bytes": snapshot.size_bytes,
        "created_ms": output::millis(snapshot.created),
        "own_bytes": snapshot.own_bytes,
        "readers": attachments_json(&snapshot.readers),
        "labels": snapshot.labels,
    })
}
