//! `csnap du`: how much space snapshots hold, and which of them.

use std::cmp::Reverse;
use std::path::Path;

use csnap_proto::message::operate::{HELD_ROWS_MAX, HeldPage, HeldSpace, OperatorReply, OperatorRequest};
use csnap_proto::{Epoch, Name};
use serde_json::json;

use crate::operator::{Session, unexpected};
use crate::{output, size};

pub(crate) async fn run(dir: &Path, json: bool, only: Option<Name>, why: bool) -> anyhow::Result<()> {
    let mut session = Session::open(dir).await?;
    if let Some(name) = &only {
        session.request(OperatorRequest::VolumeShow { name: name.clone() }).await?;
    }
    let volumes = session.volumes().await?.into_iter();
    let mut all = Vec::new();
    for volume in volumes.filter(|volume| only.as_ref().is_none_or(|only| volume.name == *only)) {
        let held = if why { held(&mut session, &volume.name, None).await?.rows } else { Vec::new() };
        all.push((volume, held));
    }
    session.close().await;
    if json {
        let of = |held: &HeldSpace| {
            let HeldSpace { oldest, youngest, snapshots, bytes } = held;
            json!({ "oldest": oldest, "youngest": youngest, "snapshots": snapshots, "bytes": bytes })
        };
        let rows = all.iter().map(|(volume, held)| {
            let mut row = json!({
                "volume": volume.name,
                "snapshots": volume.snapshots,
                "held_bytes": volume.store_bytes,
            });
            if why {
                row["held_by"] = held.iter().map(of).collect();
            }
            row
        });
        return output::json(&rows.collect());
    }
    let mut rows = Vec::new();
    for (volume, held) in &all {
        let count = volume.snapshots.to_string();
        rows.push(vec![volume.name.to_string(), size::show(volume.store_bytes), count]);
        let by = |held: &HeldSpace| vec![String::new(), size::show(held.bytes), who(held)];
        rows.extend(held.iter().map(by));
    }
    output::print(&output::table(&["VOLUME", "HELD", "SNAPSHOTS"], &rows))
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
