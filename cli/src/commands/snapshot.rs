//! `csnap snapshot …`

use std::collections::BTreeSet;
use std::path::Path;

use csnap_proto::limits::{SNAPSHOTS_PER_CREATE_MAX, SNAPSHOTS_PER_DELETE_MAX};
use csnap_proto::message::operate::{OperatorReply, OperatorRequest, SnapshotInfo};
use csnap_proto::message::policy::PolicyRequest;
use csnap_proto::{Name, RequestToken, Target, WallMillis};
use serde_json::{Value, json};
use time::OffsetDateTime;

use super::volume::{self, attached_to, attachment_json};
use super::{du, rollback, verify};
use crate::args::Snapshot;
use crate::failure::{Code, Failure, code_of, fail, tolerate};
use crate::names::{Named, Span};
use crate::operator::{self, Session, draw, unexpected};
use crate::{output, size};

pub(crate) async fn run(dir: &Path, json: bool, command: Snapshot) -> anyhow::Result<()> {
    let (request, done) = match command {
        Snapshot::Create { targets, if_not_exists } => {
            return create(dir, json, targets, if_not_exists).await;
        }
        Snapshot::List { volume } => return list(dir, json, volume).await,
        Snapshot::Show { target } => return show(dir, json, target.resolve(dir).await?).await,
        Snapshot::Delete { targets, dry_run: true, if_exists, .. } => {
            return weigh(dir, json, targets, if_exists).await;
        }
        Snapshot::Delete { targets, force, if_exists, .. } => {
            return delete(dir, json, targets, force, if_exists).await;
        }
        Snapshot::Hold { targets } => return hold(dir, json, targets, true).await,
        Snapshot::Release { targets } => return hold(dir, json, targets, false).await,
        Snapshot::Verify { targets } => return verify::run(dir, json, targets).await,
        Snapshot::Rollback { target } => {
            let target = target.resolve(dir).await?;
            let undo = rollback::run(dir, target.clone()).await?.map(|undo| undo.to_string());
            return match undo {
                _ if json => output::json(
                    &json!({ "volume": target.volume, "rolled_back_to": target.to_string(), "undo": undo }),
                ),
                Some(undo) => {
                    output::print(&format!("rolled back to {target}; the previous contents are in {undo}\n"))
                }
                None => Ok(()),
            };
        }
        Snapshot::Rename { target, to } => {
            check_new_name(&to)?;
            let target = target.resolve(dir).await?;
            let done = json!({ "renamed": target.to_string(), "to": format!("{}@{to}", target.volume) });
            (OperatorRequest::SnapshotRename { target, to }, done)
        }
        Snapshot::Priority { target, priority } => {
            let target = target.resolve(dir).await?;
            let done = json!({ "name": target.to_string(), "priority": priority });
            (OperatorRequest::SnapshotPriority { target, priority: Some(priority) }, done)
        }
    };
    operator::done(dir, request).await?;
    output::done(json, &done)
}

/// Changes nothing unless all of them exist.
async fn hold(dir: &Path, json: bool, names: Vec<Named>, is_held: bool) -> anyhow::Result<()> {
    let (mut session, mut targets) = (Session::open(dir).await?, Vec::new());
    for name in names {
        targets.push(session.snapshot(name.resolve(dir).await?).await?.target);
    }
    for target in targets.clone() {
        session.policy(PolicyRequest::Hold { target, is_held }).await?;
    }
    session.close().await;
    output::done(json, &json!({ if is_held { "held" } else { "released" }: names_of(&targets) }))
}

fn names_of(targets: &[Target]) -> Vec<String> {
    targets.iter().map(Target::to_string).collect()
}

/// A delete that is repeated would take a name with two dots for all snapshots from one to another.
fn check_new_name(name: &Name) -> anyhow::Result<()> {
    if name.as_str().contains("..") {
        fail!(Invalid, "{name} is not a valid snapshot name: two dots denote a range, as in OLDER..SNAP");
    }
    Ok(())
}

/// All of one instant, or none.
async fn create(dir: &Path, json: bool, targets: Vec<Target>, if_not_exists: bool) -> anyhow::Result<()> {
    targets.iter().filter_map(|target| target.snapshot.as_ref()).try_for_each(check_new_name)?;
    if targets.len() > SNAPSHOTS_PER_CREATE_MAX {
        fail!(
            Invalid,
            "one command can create at most {SNAPSHOTS_PER_CREATE_MAX} snapshots, not {}",
            targets.len()
        );
    }
    let mut session = Session::open(dir).await?;
    let token = RequestToken(draw()?);
    let request = match &targets[..] {
        [target] => OperatorRequest::SnapshotCreate { target: target.clone(), token },
        _ => OperatorRequest::SnapshotsCreate { targets: targets.clone(), token },
    };
    let took = session.timed(request).await;
    let is_present = if_not_exists
        && took.as_ref().is_err_and(|error| code_of(error) == Code::Exists)
        && all_exist(&mut session, &targets).await?;
    let is_partly =
        if_not_exists && !is_present && took.as_ref().is_err_and(|error| code_of(error) == Code::Exists);
    if is_partly {
        fail!(
            Exists,
            "only some of the snapshots exist, and the others cannot capture the same instant; choose another name"
        );
    }
    let took_us = if is_present { 0 } else { u64::try_from(took?.as_micros())? };
    for target in targets.into_iter().filter(|_| json) {
        let mut made = as_json(&session.snapshot(target).await?);
        (made["took_us"], made["changed"]) = (took_us.into(), (!is_present).into());
        output::json(&made)?;
    }
    session.close().await;
    Ok(())
}

async fn all_exist(session: &mut Session, targets: &[Target]) -> anyhow::Result<bool> {
    for target in targets {
        if tolerate(session.snapshot(target.clone()).await, Code::NotFound, true)?.is_none() {
            return Ok(false);
        }
    }
    Ok(true)
}

/// One after another; the first that is refused ends it, and those before it are gone.
async fn delete(
    dir: &Path,
    json: bool,
    spans: Vec<Span>,
    force: bool,
    if_exists: bool,
) -> anyhow::Result<()> {
    let mut session = Session::open(dir).await?;
    let all = all_of(&mut session, spans, if_exists).await?;
    let (mut left, mut deleted, mut deferred) = (&all[..], Vec::new(), serde_json::Map::new());
    while !left.is_empty() {
        let targets = &left[..left.len().min(SNAPSHOTS_PER_DELETE_MAX)];
        let request = match targets {
            // A server that is still to be upgraded knows no other.
            [target] => OperatorRequest::SnapshotDelete { target: target.clone(), force },
            _ => OperatorRequest::SnapshotsDelete { targets: targets.to_vec(), force },
        };
        let (done, renamed) = match tolerate(session.request(request).await, Code::NotFound, if_exists)? {
            // A refusal is about the first, which somebody else has just deleted.
            None => {
                left = &left[1..];
                continue;
            }
            Some(OperatorReply::Done) => (1, Vec::new()),
            Some(OperatorReply::Snapshot(doomed)) => (1, vec![(targets[0].clone(), doomed.target)]),
            Some(OperatorReply::Renamed(renamed)) => (targets.len(), renamed),
            Some(OperatorReply::Partly { done, renamed })
                if (1..targets.len()).contains(&(done as usize)) =>
            {
                (done as usize, renamed)
            }
            Some(other) => return Err(unexpected(&other)),
        };
        deleted.extend(names_of(&left[..done]));
        left = &left[done..];
        for (target, now) in renamed {
            volume::tell_doomed(&target, "has clones, or its volume was rolled back to it", &now);
            deferred.insert(target.to_string(), now.to_string().into());
        }
    }
    session.close().await;
    output::done(json, &json!({ "deleted": deleted, "deferred": deferred }))
}

/// What deleting would free.
async fn weigh(dir: &Path, json: bool, spans: Vec<Span>, if_exists: bool) -> anyhow::Result<()> {
    let mut session = Session::open(dir).await?;
    let targets = all_of(&mut session, spans, if_exists).await?;
    if targets.len() > SNAPSHOTS_PER_CREATE_MAX {
        fail!(Invalid, "--dry-run takes at most {SNAPSHOTS_PER_CREATE_MAX} snapshots, not {}", targets.len());
    }
    let reply = if targets.is_empty() {
        OperatorReply::Bytes(0)
    } else {
        session.request(OperatorRequest::SnapshotsWeigh { targets }).await?
    };
    session.close().await;
    let OperatorReply::Bytes(bytes) = reply else { return Err(unexpected(&reply)) };
    if json {
        output::json(&json!({ "freed_bytes": bytes }))
    } else {
        output::print(&format!("{}\n", size::show(bytes)))
    }
}

/// Every snapshot that is meant, each once; of a span the oldest first.
async fn all_of(session: &mut Session, spans: Vec<Span>, if_exists: bool) -> anyhow::Result<Vec<Target>> {
    let mut all: Vec<Target> = Vec::new();
    for span in spans {
        let targets = tolerate(of_span(session, &span).await, Code::NotFound, if_exists)?.unwrap_or_default();
        if !if_exists || targets.len() > 1 || all_exist(session, &targets).await? {
            all.extend(targets);
        }
    }
    let mut seen = BTreeSet::new();
    all.retain(|target| seen.insert(target.clone()));
    Ok(all)
}

async fn of_span(session: &mut Session, span: &Span) -> anyhow::Result<Vec<Target>> {
    let (oldest, snapshot) = span.resolve(session).await?;
    let Some(oldest) = oldest else { return Ok(vec![snapshot]) };
    let of_volume = session.snapshots(Some(&snapshot.volume)).await?;
    let place = |target: &Target| {
        let found = of_volume.iter().position(|s| s.target == *target);
        found.ok_or_else(|| {
            Failure(Code::NotFound, format!("{target} does not exist; see csnap snapshot list"))
        })
    };
    let (first, last) = (place(&oldest)?, place(&snapshot)?);
    if last < first {
        fail!(Invalid, "{oldest} is newer than {snapshot}; give the older one first");
    }
    // Those that were deleted, and go with their clones, count only if they are named.
    let counts = |s: &&SnapshotInfo| !s.is_deleted() || s.target == oldest || s.target == snapshot;
    Ok(of_volume[first..=last].iter().filter(counts).map(|s| s.target.clone()).collect())
}

async fn held(session: &mut Session) -> anyhow::Result<BTreeSet<Target>> {
    Ok(session
        .marked()
        .await?
        .into_iter()
        .filter(|marked| marked.marks.is_held)
        .map(|marked| marked.target)
        .collect())
}

async fn list(dir: &Path, json: bool, volume: Option<Name>) -> anyhow::Result<()> {
    let mut session = Session::open(dir).await?;
    let (all, held) = (session.snapshots(volume.as_ref()).await?, held(&mut session).await?);
    session.close().await;
    if json {
        let row = |snapshot: &SnapshotInfo| {
            let mut row = as_json(snapshot);
            row["held"] = held.contains(&snapshot.target).into();
            row
        };
        return output::json(&all.iter().map(row).collect());
    }
    let row = |s: &SnapshotInfo| {
        let hold = if held.contains(&s.target) { "held" } else { "-" };
        vec![
            s.target.to_string(),
            size::show(s.size_bytes),
            size::show(s.own_bytes),
            attached_to(&s.readers),
            utc(s.created),
            hold.to_owned(),
        ]
    };
    output::print(&output::table(
        &["NAME", "SIZE", "OWN", "READERS", "CREATED", "HOLD"],
        &all.iter().map(row).collect::<Vec<_>>(),
    ))
}

async fn show(dir: &Path, json: bool, target: Target) -> anyhow::Result<()> {
    let mut session = Session::open(dir).await?;
    let snapshot = session.snapshot(target.clone()).await?;
    let is_held = held(&mut session).await?.contains(&target);
    let request = OperatorRequest::SnapshotPriority { target, priority: None };
    let reply = session.request(request).await?;
    let OperatorReply::Priority(priority) = reply else { return Err(unexpected(&reply)) };
    let shared = du::held(&mut session, &snapshot.target.volume, Some(snapshot.epoch)).await?.bytes;
    session.close().await;
    if json {
        let mut shown = as_json(&snapshot);
        shown["priority"] = priority.into();
        shown["shared_bytes"] = shared.into();
        shown["held"] = is_held.into();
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
        ("held", if is_held { "yes" } else { "no" }.to_owned()),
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
