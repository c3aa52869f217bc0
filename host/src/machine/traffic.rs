//! The counters of an exporter on this host.

use std::collections::BTreeMap;
use std::path::Path;

use csnap::observation::exporter_stats;
use csnap_proto::Name;
use serde::{Deserialize, Serialize};

/// Since the exporter started, for a volume and its snapshots.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct Traffic {
    pub reads: u64,
    pub writes: u64,
    pub read_bytes: u64,
    pub written_bytes: u64,
    /// Of all kinds, and the time that they took.
    pub requests: u64,
    pub micros: u64,
}

pub type ByVolume = BTreeMap<Name, Traffic>;

pub(crate) async fn of_exporter(agent_sock: &Path) -> Option<ByVolume> {
    let mut all = ByVolume::new();
    for export in exporter_stats(agent_sock).await?.exports {
        let sum = all.entry(export.target.volume).or_default();
        for counts in export.counts {
            (sum.requests, sum.micros) = (sum.requests + counts.requests, sum.micros + counts.micros);
            match counts.operation.as_str() {
                "read" => {
                    (sum.reads, sum.read_bytes) = (sum.reads + counts.requests, sum.read_bytes + counts.bytes)
                }
                "write" => {
                    (sum.writes, sum.written_bytes) =
                        (sum.writes + counts.requests, sum.written_bytes + counts.bytes)
                }
                _ => {}
            }
        }
    }
    Some(all)
}
