//! `csnap pool`

use std::path::Path;

use anyhow::{Context, bail};
use csnap::{Cluster, PoolUpgrade};
use csnap_admin::pool;
use csnap_admin::text::size;
use csnap_host::commands::pools;
use csnap_storage::posix::probe::{Mount, Report, Row, Verdict};
use serde_json::json;

use crate::args::Pool;
use crate::output;

pub(crate) async fn run(cluster: &Cluster, json: bool, command: Pool) -> anyhow::Result<()> {
    match command {
        Pool::Add { name, pool, replicated, hosts } => {
            let (is_replicated, place) = (replicated.is_some(), pool.or(replicated).unwrap_or_default());
            let replicas = pools::add(cluster.dir(), name, &place, is_replicated, hosts).await?;
            if let Err(error) = async { cluster.pool(name.as_str())?.prepare_for_encryption().await }.await {
                output::note(format_args!(
                    "warning: create the pool's first encrypted volume with the command line: {error}"
                ));
            }
            if json {
                return output::json(&json!({ "added": name, "replicas": replicas }));
            }
            output::print(&format!(
                "the pool {name} serves; use it with csnap{}, or CSNAP_POOL_NAME={name}\n",
                name.option()
            ))
        }
        Pool::List => list(&pools::list(cluster.dir()).await, json),
        Pool::Remove { name, consent } => {
            pools::remove(cluster.dir(), name, consent.into()).await?;
            output::done(json, &json!({ "removed": name }))
        }
        Pool::Create { path, shared, if_not_exists } => {
            let present = if if_not_exists { pool::open(&path).await.ok() } else { None };
            let (id, shared) = match &present {
                Some(pool) => (pool.id(), pool.toml.shared),
                None => pool::create_at(&path, shared).await?,
            };
            output::done(
                json,
                &json!({ "id": id.to_string(), "shared": shared, "changed": present.is_none() }),
            )
        }
        Pool::Probe { path } => probe(&path, json).await,
        Pool::Upgrade => upgrade(cluster, json).await,
    }
}

fn list(rows: &[pools::Row], json: bool) -> anyhow::Result<()> {
    if json {
        return output::json(&json!(rows));
    }
    let cells = |row: &pools::Row| {
        let cells = [
            Some(row.name.to_string()),
            Some(row.state.to_owned()),
            row.volumes.map(|count| count.to_string()),
            row.used_bytes.map(size),
            row.free_bytes.map(size),
            row.survivable_losses.map(|count| count.to_string()),
            Some(output::list(&row.replicas).replace(' ', "")).filter(|list| !list.is_empty()),
            row.location.clone(),
        ];
        cells.map(|cell| cell.unwrap_or("-".to_owned())).to_vec()
    };
    let headings = ["NAME", "STATE", "VOLUMES", "USED", "FREE", "SURVIVES", "REPLICAS", "LOCATION"];
    output::print(&output::table(&headings, &Vec::from_iter(rows.iter().map(cells))))
}

/// The JSON has the first pool's result at the top.
async fn upgrade(cluster: &Cluster, json: bool) -> anyhow::Result<()> {
    let mut object = json!({});
    for pool in cluster.pools() {
        let (name, upgraded) = (pool.own_pool(), pool.upgrade_pool().await.map_err(anyhow::Error::from));
        let PoolUpgrade { enabled, features, .. } =
            if name.is_first() { upgraded? } else { upgraded.with_context(|| format!("pool {name}"))? };
        let prefix = if name.is_first() { String::new() } else { format!("{name}: ") };
        match &enabled[..] {
            _ if json && name.is_first() => object = json!({ "enabled": enabled, "features": features }),
            _ if json => object["pools"][name.as_str()] = json!({ "enabled": enabled, "features": features }),
            [] => output::print(&format!("{prefix}the pool has all features already\n"))?,
            _ => output::print(&format!("{prefix}enabled: {}\n", enabled.join(", ")))?,
        }
    }
    if json { output::json(&object) } else { Ok(()) }
}

async fn probe(path: &Path, json: bool) -> anyhow::Result<()> {
    let shared = match pool::open(path).await {
        Ok(pool) => pool.toml.shared,
        Err(_) => Mount::of(path).is_ok_and(|mount| mount.is_networked()),
    };
    let report = pool::probe(path, shared).await?;
    if json {
        output::json(&as_json(&report))?
    } else {
        output::print(&as_text(&report))?
    }
    match report.refusal() {
        Some(why) => bail!("{} cannot hold a pool: {why}", path.display()),
        None => Ok(()),
    }
}

/// The result in one word, and what follows from it.
fn words(row: &Row) -> (&'static str, Option<&str>) {
    match &row.verdict {
        Verdict::Works => ("works", None),
        Verdict::Missing(instead) => ("missing", Some(instead)),
        Verdict::Fatal(cure) => ("fatal", Some(cure)),
        Verdict::Untested(why) => ("untested", Some(why)),
    }
}

fn as_text(report: &Report) -> String {
    let cells = |row: &Row| {
        let (result, note) = words(row);
        [row.property, result, note.unwrap_or_default()].map(str::to_owned).to_vec()
    };
    let table =
        output::table(&["PROPERTY", "RESULT", "NOTE"], &report.rows.iter().map(cells).collect::<Vec<_>>());
    format!("file system: {}\n{table}", report.mount.kind)
}

fn as_json(report: &Report) -> serde_json::Value {
    let object = |row: &Row| {
        let (result, note) = words(row);
        json!({ "property": row.property, "result": result, "note": note })
    };
    json!({ "file_system": report.mount.kind, "properties": report.rows.iter().map(object).collect::<Vec<_>>() })
}
