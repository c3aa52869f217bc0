//! `csnap pool create`, `probe` and `upgrade`.

use std::path::Path;

use anyhow::bail;
use csnap::internal::pool;
use csnap::{Cluster, PoolUpgrade};
use csnap_storage::posix::probe::{Mount, Report, Row, Verdict};
use serde_json::json;

use crate::args::Pool;
use crate::output;

pub(crate) async fn run(cluster: &Cluster, json: bool, command: Pool) -> anyhow::Result<()> {
    match command {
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

async fn upgrade(cluster: &Cluster, json: bool) -> anyhow::Result<()> {
    let PoolUpgrade { enabled, features, .. } = cluster.upgrade_pool().await?;
    match &enabled[..] {
        _ if json => output::json(&json!({ "enabled": enabled, "features": features })),
        [] => output::print("the pool has all features already\n"),
        _ => output::print(&format!("enabled: {}\n", enabled.join(", "))),
    }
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
