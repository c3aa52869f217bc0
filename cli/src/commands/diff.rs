//! `csnap diff VOL@A VOL[@B]`: which bytes were written between two snapshots, or since one; also to clones of clones.

use std::path::Path;

use anyhow::ensure;
use csnap_client::{Changed, Diff};
use csnap_proto::Target;
use csnap_proto::message::operate::{OperatorReply, VolumeInfo};
use csnap_proto::message::volume::Head;
use serde_json::json;

use crate::operator::{Session, unexpected};
use crate::output;

pub(crate) async fn run(dir: &Path, json: bool, from: Target, to: Target) -> anyhow::Result<()> {
    let mut session = Session::open(dir).await?;
    let changed = over_clones(&mut session, &from, &to).await?;
    if to.snapshot.is_none() && may_have_unflushed(&session.volume(&to.volume).await?) {
        eprintln!(
            "csnap: {to} is attached, so unflushed writes may be missing from this list; compare with a \
             snapshot for an exact result"
        );
    }
    session.close().await;
    if json {
        let ranges =
            changed.ranges.iter().map(|(offset, length)| json!({"offset": offset, "length": length}));
        return output::json(&json!({
            "from": from.to_string(),
            "to": to.to_string(),
            "size_bytes": changed.of.size_bytes,
            "changed_bytes": changed.bytes(),
            "ranges": ranges.collect::<Vec<_>>(),
        }));
    }
    let rows: Vec<_> = changed.ranges.iter().map(|(at, len)| vec![at.to_string(), len.to_string()]).collect();
    output::print(&output::table(&["OFFSET", "LENGTH"], &rows))
}

/// The server hears of writes to a thin volume only when they are durable.
fn may_have_unflushed(volume: &VolumeInfo) -> bool {
    matches!(volume.head, Head::Thin { .. }) && volume.attached.iter().any(|by| by.snapshot.is_none())
}

/// As [`Diff`] has it.
pub(crate) async fn between(session: &mut Session, from: &Target, to: &Target) -> anyhow::Result<Changed> {
    let mut diff = Diff::new(from.clone(), to.clone());
    loop {
        let reply = session.request(diff.request()).await?;
        let OperatorReply::Changes(page) = reply else { return Err(unexpected(&reply)) };
        if let Some(changed) = diff.take(page)? {
            return Ok(changed);
        }
    }
}

/// The same, however many clones lie between the two: what was written on any part of the way.
async fn over_clones(session: &mut Session, from: &Target, to: &Target) -> anyhow::Result<Changed> {
    let Some(way) = way_down(session, from, to).await? else { return between(session, from, to).await };
    let start = between(session, from, from).await?;
    let fork = &way[0];
    let is_older = between(session, fork, fork).await?.of.from < start.of.from;
    ensure!(!is_older, "{to} was cloned from {fork}, which is older than {from}");
    let (mut older, mut parts) = (from, Vec::new());
    for younger in &way {
        let part = between(session, older, younger).await?;
        let before = parts.last().unwrap_or(&start);
        ensure!(
            before.of.to_token == Some(part.of.from_token),
            "{older} was renamed during the command; try again"
        );
        parts.push(part);
        older = younger;
    }
    Ok(start.followed_by(parts))
}

/// The snapshot of the volume of `from` that `to` comes from, each snapshot between that has the next clone, and `to`. `None` unless
/// `from` is a snapshot, and `to` of such a clone.
async fn way_down(session: &mut Session, from: &Target, to: &Target) -> anyhow::Result<Option<Vec<Target>>> {
    if from.snapshot.is_none() || from.volume == to.volume {
        return Ok(None);
    }
    let (mut way, mut at) = (Vec::new(), to.clone());
    while at.volume != from.volume {
        let Head::Thin { clone_of: Some(parent), .. } = session.volume(&at.volume).await?.head else {
            return Ok(None);
        };
        way.push(std::mem::replace(&mut at, parent));
    }
    way.push(at);
    way.reverse();
    Ok(Some(way))
}
