//! Free space, from the monitors' answer to `ceph df detail`.

use miniserde::Deserialize;

use super::connection::Connection;

#[derive(Deserialize)]
struct Usage {
    stats: Totals,
    pools: Vec<Pool>,
}

#[derive(Deserialize)]
struct Totals {
    total_bytes: u64,
}

#[derive(Deserialize)]
struct Pool {
    name: String,
    stats: PoolUsage,
}

/// Bytes before replication. A quota of 0 is none.
#[derive(Deserialize)]
struct PoolUsage {
    stored: u64,
    max_avail: u64,
    quota_bytes: u64,
}

impl Connection {
    /// What the pool can still take, within its quota.
    pub(super) async fn free_bytes(&'static self) -> Option<u64> {
        let answer =
            self.ask_monitors(cr#"{"prefix": "df", "detail": "detail", "format": "json"}"#).await.ok()?;
        let usage: Usage = miniserde::json::from_str(str::from_utf8(&answer).ok()?).ok()?;
        let pool = usage.pools.into_iter().find(|pool| pool.name == self.address.ceph_pool)?.stats;
        let quota = if pool.quota_bytes == 0 { u64::MAX } else { pool.quota_bytes };
        // Without a manager, every figure is 0.
        (usage.stats.total_bytes > 0).then(|| pool.max_avail.min(quota.saturating_sub(pool.stored)))
    }
}
