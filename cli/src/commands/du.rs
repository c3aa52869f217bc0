//! `csnap du`: how much space snapshots hold, and which of them.

use std::cmp::Reverse;
use std::path::Path;

use csnap_proto::message::operate::{HELD_ROWS_MAX, HeldPage, HeldSpace, OperatorReply, OperatorRequest};
use csnap_proto::{Epoch, Name};
use serde_json::json;

use super::content::client_config;
use crate::operator::{Session, unexpected};
use crate::{output, size};

pub(crate) async fn run(dir: &Path, json: bool, only: Option<Name>, why: bool) -> anyhow::Result<()> {
    let mut session = Session::open(dir).await?;
    if let Some(name) = &only {
        session.request(OperatorRequest::VolumeShow { name: name.clone() }).await?;
    }
    let volumes = session.volumes().await?.into_iter();
    // Only then is the server asked: it may be of a release that does not know the request.
    let lacks_punch =
        client_config(&session).await.is_ok_and(|config| config.capabilities().is_ok_and(|can| !can.punch));
    if lacks_punch {
        session.request(OperatorRequest::Status).await?;
    }
    let mut all = Vec::new();
    for volume in volumes.filter(|volume| only.as_ref().is_none_or(|only| volume.name == *only)) {
        let held = if why { held(&mut session, &volume.name, None).await?.rows } else { Vec::new() };
        let stays = if lacks_punch { unreclaimable(&mut session, &volume.name).await? } else { 0 };
        all.push((volume, held, stays));
    }
    session.close().await;
    if json {
        let of = |held: &HeldSpace| {
            let HeldSpace { oldest, youngest, snapshots, bytes } = held;
            json!({ "oldest": oldest, "youngest": youngest, "snapshots": snapshots, "bytes": bytes })
        };
        let rows = all.iter().map(|(volume, held, stays)| {
            let mut row = json!({
                "volume": volume.name,
                "snapshots": volume.snapshots,
                "held_bytes": volume.store_bytes,
                "unreclaimable_bytes": stays,
            });
            if why {
                row["held_by"] = held.iter().map(of).collect();
            }
            row
        });
        return output::json(&rows.collect());
    }
    let mut rows = Vec::new();
    for (volume, held, stays) in &all {
        let count = volume.snapshots.to_string();
        rows.push(vec![volume.name.to_string(), size::show(volume.store_bytes), count, size::show(*stays)]);
        let by = |held: &HeldSpace| vec![String::new(), size::show(held.bytes), who(held), String::new()];
        rows.extend(held.iter().map(by));
    }
    let headings = ["VOLUME", "HELD", "SNAPSHOTS", "NOT RECLAIMABLE"];
    output::print(&output::table(&headings[..3 + usize::from(lacks_punch)], &rows))
}

/// Bytes that stay allocated when all snapshots of the volume are deleted.
async fn unreclaimable(session: &mut Session, name: &Name) -> anyhow::Result<u64> {
    match session.request(OperatorRequest::SpaceUnreclaimable { name: name.clone() }).await? {
        OperatorReply::Bytes(bytes) => Ok(bytes),
        other => Err(unexpected(&other)),
    }
}

/// All pages as one. What a snapshot held that is deleted meanwhile may be in two.
pub(super) async fn held(
    session: &mut Session,
    name: &Name,
    with: Option<Epoch>,
) -> anyhow::Result<HeldPage> {
    let mut all = HeldPage { rows: Vec::new(), bytes: 0, next: Some(Epoch::FIRST) };
    while let Some(from) = all.next {
        let reply =
            session.request(OperatorRequest::SpaceHeldFrom { name: name.clone(), from, with }).await?;
        let OperatorReply::HeldPage(page) = reply else { return Err(unexpected(&reply)) };
        all.rows.extend(page.rows);
        all.rows.sort_by_key(|held| Reverse(held.bytes));
        all.rows.truncate(HELD_ROWS_MAX);
        all.bytes += page.bytes;
        all.next = page.next.filter(|next| *next > from);
    }
    Ok(all)
}

/// As `snapshot delete` takes them.
fn who(held: &HeldSpace) -> String {
    match held.snapshots {
        1 => format!("@{}", held.oldest),
        count => format!("@{}..{} ({count})", held.oldest, held.youngest),
    }
}
