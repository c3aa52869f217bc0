//! `csnap du`: how much space snapshots hold, and which of them.

use std::path::Path;

use csnap_proto::Name;
use csnap_proto::message::operate::{HeldSpace, OperatorReply, OperatorRequest};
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
        let held = if why { held(&mut session, &volume.name).await? } else { Vec::new() };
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

pub(super) async fn held(session: &mut Session, name: &Name) -> anyhow::Result<Vec<HeldSpace>> {
    match session.request(OperatorRequest::SpaceHeld { name: name.clone() }).await? {
        OperatorReply::Held(held) => Ok(held),
        other => Err(unexpected(&other)),
    }
}

/// As `snapshot delete` takes them.
fn who(held: &HeldSpace) -> String {
    match held.snapshots {
        1 => format!("@{}", held.oldest),
        count => format!("@{}..{} ({count})", held.oldest, held.youngest),
    }
}
