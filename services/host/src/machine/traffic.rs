//! The counters of an exporter on this host.

use std::collections::BTreeMap;
use std::path::Path;

use csnap_admin::agents::ANSWER_WITHIN;
use csnap_control::exporter::{longest_waits, relabel, stats};
use serde::{Deserialize, Serialize};
use tokio::time::timeout;

/// Of one volume or snapshot, since the exporter first attached it.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct Traffic {
    /// The id of its volume.
    pub volume: String,
    /// Its present name.
    pub export: String,
    pub is_attached: bool,
    pub errors: u64,
    pub reads: u64,
    pub writes: u64,
    pub read_bytes: u64,
    pub written_bytes: u64,
    /// Of all kinds, and the time that they took.
    pub requests: u64,
    pub micros: u64,
    /// The age of the oldest unanswered request.
    pub waiting_seconds: u64,
}

/// The keys survive a rename.
pub type ByExport = BTreeMap<String, Traffic>;

pub(crate) async fn of_exporter(agent_sock: &Path) -> Option<ByExport> {
    // The ids come last, so that they include every export that has counters.
    let asking = async {
        let (counted, waits) = (stats(agent_sock).await?, longest_waits(agent_sock).await?);
        std::io::Result::Ok((counted, BTreeMap::from_iter(waits), relabel(agent_sock, Vec::new()).await?))
    };
    let (counted, waits, ids) = timeout(ANSWER_WITHIN, asking).await.ok()?.ok()?;
    let (ids, mut all) =
        (BTreeMap::from_iter(ids.into_iter().map(|(id, target)| (target, id))), ByExport::new());
    for export in counted.exports {
        let (volume, snapshot) = ids.get(&export.target)?;
        let (volume, waiting_seconds) = (volume.file_name(), waits.get(&export.target).copied().unwrap_or(0));
        let key = format!("{volume}.{}", snapshot.map_or(0, |epoch| epoch.0));
        let mut sum = Traffic {
            volume,
            export: export.target.to_string(),
            is_attached: export.is_attached,
            waiting_seconds,
            ..Traffic::default()
        };
        for counts in export.counts {
            (sum.requests, sum.micros) = (sum.requests + counts.requests, sum.micros + counts.micros);
            sum.errors += counts.errors;
            match counts.operation.as_str() {
                "read" => (sum.reads, sum.read_bytes) = (counts.requests, counts.bytes),
                "write" => (sum.writes, sum.written_bytes) = (counts.requests, counts.bytes),
                _ => {}
            }
        }
        all.insert(key, sum);
    }
    Some(all)
}
