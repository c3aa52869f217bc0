//! `csnap trash …`

use csnap::{Cluster, TrashEntry};
use csnap_admin::fail;
use csnap_admin::text::{exact_size, size, utc};
use serde_json::{Value, json};

use crate::{args, output};

pub(crate) async fn run(cluster: &Cluster, json: bool, command: args::Trash) -> anyhow::Result<()> {
    match command {
        args::Trash::List if json => output::json(&cluster.trash().await?.iter().map(as_json).collect()),
        args::Trash::List => {
            let row = |entry: TrashEntry| {
                let used = entry.used_bytes.map_or_else(|| "-".to_owned(), size);
                vec![
                    entry.name.to_string(),
                    entry.id,
                    exact_size(entry.size_bytes),
                    used,
                    entry.snapshots.to_string(),
                    utc(entry.deleted),
                    utc(entry.expires),
                ]
            };
            let rows: Vec<_> = cluster.trash().await?.into_iter().map(row).collect();
            output::print(&output::table(
                &["NAME", "ID", "SIZE", "USED", "SNAPSHOTS", "DELETED", "EXPIRES"],
                &rows,
            ))
        }
        args::Trash::Empty { volumes } => {
            let all = cluster.trash().await?;
            let named: Vec<_> = volumes.iter().map(|volume| find(&all, volume)).collect::<Result<_, _>>()?;
            let entries = if volumes.is_empty() { all } else { named };
            cluster.purge(&entries).await?;
            output::done(json, &json!({ "purged": entries.iter().map(as_json).collect::<Value>() }))
        }
        args::Trash::Keep { period } => match cluster.trash_period(period).await? {
            period if json => output::json(&json!({ "keep_ms": period.as_millis() })),
            period if period.is_zero() => output::print("the trash is off\n"),
            period => output::print(&format!("deleted volumes are kept for {}\n", output::interval(period))),
        },
    }
}

/// The one entry with this name or ID.
pub(super) fn find(all: &[TrashEntry], volume: &str) -> anyhow::Result<TrashEntry> {
    match all
        .iter()
        .filter(|entry| volume.rsplit(".deleted-").next() == Some(&entry.id) || entry.name.as_str() == volume)
        .collect::<Vec<_>>()[..]
    {
        [only] => Ok(only.clone()),
        [] => fail!(NotFound, "{} is not in the trash; see csnap trash list", output::quoted(volume)),
        ref several => fail!(
            Invalid,
            "the trash has {} volumes named {volume}; give an ID from csnap trash list",
            several.len()
        ),
    }
}

pub(super) fn as_json(entry: &TrashEntry) -> Value {
    json!({
        "id": entry.id,
        "name": entry.name,
        "size_bytes": entry.size_bytes,
        "used_bytes": entry.used_bytes,
        "snapshots": entry.snapshots,
        "deleted_ms": output::millis(entry.deleted),
        "expires_ms": output::millis(entry.expires),
    })
}
