//! `csnap snapshot …`

use std::path::Path;

use anyhow::{Context, bail};
use csnap_proto::limits::{SNAPSHOTS_PER_CREATE_MAX, SNAPSHOTS_PER_DELETE_MAX};
use csnap_proto::message::operate::{OperatorReply, OperatorRequest, SnapshotInfo};
use csnap_proto::{Name, RequestToken, Target, WallMillis};
use serde_json::{Value, json};
use time::OffsetDateTime;

use super::volume::{self, attached_to, attachment_json};
use super::{du, rollback, verify};
use crate::args::Snapshot;
use crate::names::Span;
use crate::operator::{Session, draw, unexpected};
use crate::{output, size};

pub(crate) async fn run(dir: &Path, json: bool, command: Snapshot) -> anyhow::Result<()> {
    let request = match command {
        Snapshot::Create { targets } => return create(dir, json, targets).await,
        Snapshot::List { volume } => return list(dir, json, volume).await,
        Snapshot::Show { target } => return show(dir, json, target.resolve(dir).await?).await,
        Snapshot::Delete { targets, dry_run: true, .. } => return weigh(dir, json, targets).await,
        Snapshot::Delete { targets, force, .. } => return delete(dir, targets, force).await,
        Snapshot::Verify { targets } => return verify::run(dir, json, targets).await,
        Snapshot::Rename { target, to } => {
            check_new_name(&to)?;
            OperatorRequest::SnapshotRename { target: target.resolve(dir).await?, to }
        }
        Snapshot::Rollback { target } => return rollback::run(dir, target.resolve(dir).await?).await,
        Snapshot::Priority { target, priority } => {
            OperatorRequest::SnapshotPriority { target: target.resolve(dir).await?, priority: Some(priority) }
        }
    };
    let mut session = Session::open(dir).await?;
    session.done(request).await?;
    session.close().await;
    Ok(())
}

/// A delete that is repeated would take a name with two dots for all snapshots from one to another.
fn check_new_name(name: &Name) -> anyhow::Result<()> {
    if name.as_str().contains("..") {
        bail!("{name} is not a valid snapshot name: two dots denote a range, as in OLDER..SNAP");
    }
    Ok(())
}

/// All of one instant, or none.
async fn create(dir: &Path, json: bool, targets: Vec<Target>) -> anyhow::Result<()> {
    targets.iter().filter_map(|target| target.snapshot.as_ref()).try_for_each(check_new_name)?;
    if targets.len() > SNAPSHOTS_PER_CREATE_MAX {
        bail!("one command can create at most {SNAPSHOTS_PER_CREATE_MAX} snapshots, not {}", targets.len());
    }
    let mut session = Session::open(dir).await?;
    let token = RequestToken(draw()?);
    let request = match &targets[..] {
        [target] => OperatorRequest::SnapshotCreate { target: target.clone(), token },
        _ => OperatorRequest::SnapshotsCreate { targets: targets.clone(), token },
    };
    let took_us = u64::try_from(session.timed(request).await?.as_micros())?;
    for target in targets.into_iter().filter(|_| json) {
        let reply = session.request(OperatorRequest::SnapshotShow { target }).await?;
        let OperatorReply::Snapshot(snapshot) = reply else { return Err(unexpected(&reply)) };
        let mut made = as_json(&snapshot);
        made["took_us"] = took_us.into();
        output::json(&made)?;
    }
    session.close().await;
    Ok(())
}

/// One after another; the first that is refused ends it, and those before it are gone.
async fn delete(dir: &Path, spans: Vec<Span>, force: bool) -> anyhow::Result<()> {
    let mut session = Session::open(dir).await?;
    let all = all_of(&mut session, spans).await?;
    let mut left = &all[..];
    while !left.is_empty() {
        let targets = &left[..left.len().min(SNAPSHOTS_PER_DELETE_MAX)];
        let request = match targets {
            // A server that is still to be upgraded knows no other.
            [target] => OperatorRequest::SnapshotDelete { target: target.clone(), force },
            _ => OperatorRequest::SnapshotsDelete { targets: targets.to_vec(), force },
        };
        let (done, renamed) = match session.request(request).await? {
            OperatorReply::Done => (1, Vec::new()),
            OperatorReply::Snapshot(doomed) => (1, vec![(targets[0].clone(), doomed.target)]),
            OperatorReply::Renamed(renamed) => (targets.len(), renamed),
            OperatorReply::Partly { done, renamed } if (1..targets.len()).contains(&(done as usize)) => {
                (done as usize, renamed)
            }
            other => return Err(unexpected(&other)),
        };
        left = &left[done..];
        for (target, now) in renamed {
            volume::tell_doomed(&target, "has clones, or its volume was rolled back to it", &now);
        }
    }
    session.close().await;
    Ok(())
}

/// What deleting would free.
async fn weigh(dir: &Path, json: bool, spans: Vec<Span>) -> anyhow::Result<()> {
    let mut session = Session::open(dir).await?;
    let targets = all_of(&mut session, spans).await?;
    if targets.len() > SNAPSHOTS_PER_CREATE_MAX {
        bail!("--dry-run takes at most {SNAPSHOTS_PER_CREATE_MAX} snapshots, not {}", targets.len());
    }
    let reply = session.request(OperatorRequest::SnapshotsWeigh { targets }).await?;
    session.close().await;
    let OperatorReply::Bytes(bytes) = reply else { return Err(unexpected(&reply)) };
    if json {
        output::json(&json!({ "freed_bytes": bytes }))
    } else {
        output::print(&format!("{}\n", size::show(bytes)))
    }
}

/// Every snapshot that is meant, each once; of a span the oldest first.
async fn all_of(session: &mut Session, spans: Vec<Span>) -> anyhow::Result<Vec<Target>> {
    let mut all: Vec<Target> = Vec::new();
    for span in spans {
        let (oldest, snapshot) = span.resolve(session).await?;
        let Some(oldest) = oldest else {
            all.push(snapshot);
            continue;
        };
        let of_volume = session.snapshots(Some(&snapshot.volume)).await?;
        let place = |target: &Target| {
            let found = of_volume.iter().position(|s| s.target == *target);
            found.with_context(|| format!("{target} does not exist; see csnap snapshot list"))
        };
        let (first, last) = (place(&oldest)?, place(&snapshot)?);
        if last < first {
            bail!("{oldest} is newer than {snapshot}; give the older one first");
        }
        // Those that were deleted, and go with their clones, count only if they are named.
        let counts = |s: &&SnapshotInfo| !s.is_deleted() || s.target == oldest || s.target == snapshot;
        all.extend(of_volume[first..=last].iter().filter(counts).map(|s| s.target.clone()));
    }
    let mut seen = std::collections::BTreeSet::new();
    all.retain(|target| seen.insert(target.clone()));
    Ok(all)
}

async fn list(dir: &Path, json: bool, volume: Option<Name>) -> anyhow::Result<()> {
    let mut session = Session::open(dir).await?;
    let all = session.snapshots(volume.as_ref()).await?;
    session.close().await;
    if json {
        return output::json(&all.iter().map(as_json).collect());
    }
    let row = |s: &SnapshotInfo| {
        vec![s.target.to_string(), size::show(s.size_bytes), size::show(s.own_bytes), attached_to(&s.readers)]
    };
    output::print(&output::table(
        &["NAME", "SIZE", "OWN", "READERS"],
        &all.iter().map(row).collect::<Vec<_>>(),
    ))
}

async fn show(dir: &Path, json: bool, target: Target) -> anyhow::Result<()> {
    let mut session = Session::open(dir).await?;
    let reply = session.request(OperatorRequest::SnapshotShow { target: target.clone() }).await?;
    let OperatorReply::Snapshot(snapshot) = reply else { return Err(unexpected(&reply)) };
    let request = OperatorRequest::SnapshotPriority { target, priority: None };
    let reply = session.request(request).await?;
    let OperatorReply::Priority(priority) = reply else { return Err(unexpected(&reply)) };
    let shared = du::held(&mut session, &snapshot.target.volume, Some(snapshot.epoch)).await?.bytes;
    session.close().await;
    if json {
        let mut shown = as_json(&snapshot);
        shown["priority"] = priority.into();
        shown["shared_bytes"] = shared.into();
        return output::json(&shown);
    }
    let rows = [
        ("name", snapshot.target.to_string()),
        ("size", size::show(snapshot.size_bytes)),
        ("created", utc(snapshot.created)),
        ("own", size::show(snapshot.own_bytes)),
        ("shared", size::show(shared)),
        ("priority", priority.to_string()),
        ("readers", attached_to(&snapshot.readers)),
    ];
    output::print(&rows.map(|(key, value)| format!("{key:<10} {value}\n")).concat())
}

/// As it can be typed after the `@`, to the second.
pub(crate) fn utc(time: WallMillis) -> String {
    let at =
        OffsetDateTime::UNIX_EPOCH.saturating_add(time::Duration::seconds((time.0 / 1000).cast_signed()));
    format!("{}T{:02}:{:02}:{:02}Z", at.date(), at.hour(), at.minute(), at.second())
}

/// A snapshot as scripts see it.
fn as_json(snapshot: &SnapshotInfo) -> Value {
    json!({
        "name": snapshot.target.to_string(),
        "volume": snapshot.target.volume,
        "snapshot": snapshot.target.snapshot,
        "epoch": snapshot.epoch.0,
        "size_bytes": snapshot.size_bytes,
        "created_ms": snapshot.created.0,
        "own_bytes": snapshot.own_bytes,
        "readers": snapshot.readers.iter().map(attachment_json).collect::<Vec<_>>(),
    })
}
