//! Free space, from the monitors' answers to `ceph df detail` and `ceph osd pool get-quota`.
//!
//! Invariant: a caller never waits long for the monitors. The server needs the figure for `status`, which must work without them.

use std::time::Duration;

use miniserde::Deserialize;
use parking_lot::Mutex;
use tokio::sync::Notify;
use tokio::time::Instant;

use super::clock;
use super::connection::Connection;
use super::file::OBJECT_BYTES;

/// Ceph's own figure is some seconds old anyway.
const ASK_AGAIN_AFTER: Duration = Duration::from_secs(1);

/// Well within the 2 s that `csnap status` gives the server.
const ANSWER_WITHIN: Duration = Duration::from_millis(500);

/// How long the last answer stands in for one that is late. The server asks every 5 s.
const VALID_FOR: Duration = Duration::from_secs(15);

/// What one connection knows of the free space.
#[derive(Default)]
pub(super) struct Space {
    state: Mutex<State>,
    answered: Notify,
}

#[derive(Default)]
struct State {
    /// When the open question was asked.
    asked: Option<Instant>,
    /// When the last question ended, and its result.
    last: Option<(Instant, Option<u64>)>,
}

#[derive(Deserialize)]
struct Status {
    mgrmap: Managers,
}

#[derive(Deserialize)]
struct Managers {
    available: bool,
}

#[derive(Deserialize)]
struct PoolFlags {
    pool_name: String,
    flags_names: String,
}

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
    max_avail: u64,
    quota_bytes: u64,
    quota_objects: u64,
}

/// The figures that Ceph compares with the quotas. The bytes are the lengths of the objects, with their holes.
#[derive(Deserialize)]
struct QuotaUsage {
    current_num_bytes: u64,
    current_num_objects: u64,
}

impl Connection {
    /// What the pool can still take, within its quotas. `None` while the monitors or the manager do not answer.
    pub(super) async fn free_bytes(&'static self) -> Option<u64> {
        let answered = self.space.answered.notified();
        if let Some(asked) = self.ask_if_due() {
            tokio::select! {
                biased;
                () = answered => {}
                () = clock::sleep_until(asked + ANSWER_WITHIN) => {}
            }
        }
        self.space.state.lock().last.filter(|(at, _)| at.elapsed() < VALID_FOR)?.1
    }

    /// Returns when the open question was asked, if there is one.
    fn ask_if_due(&'static self) -> Option<Instant> {
        let mut state = self.space.state.lock();
        if state.asked.is_none() && state.last.is_none_or(|(at, _)| at.elapsed() >= ASK_AGAIN_AFTER) {
            state.asked = Some(Instant::now());
            self.spawn(|| {
                let bytes = self.ask_free_bytes();
                *self.space.state.lock() = State { asked: None, last: Some((Instant::now(), bytes)) };
                self.space.answered.notify_waiters();
            });
        }
        state.asked
    }

    fn ask_free_bytes(&self) -> Option<u64> {
        let name = &self.address.ceph_pool;
        // Without a manager, the monitors repeat its last figures.
        self.ask_json(r#""prefix": "status""#).filter(|status: &Status| status.mgrmap.available)?;
        let usage: Usage = self.ask_json(r#""prefix": "df", "detail": "detail""#)?;
        // Before a manager's first report, every figure is 0.
        let pool =
            usage.pools.into_iter().find(|pool| pool.name == *name && usage.stats.total_bytes > 0)?.stats;
        // So is the space under a CRUSH rule that the manager has not reported on yet.
        if pool.max_avail == 0 && !self.is_marked_full()? {
            return None;
        }
        if (pool.quota_bytes, pool.quota_objects) == (0, 0) {
            return Some(pool.max_avail);
        }
        let used: QuotaUsage =
            self.ask_json(&format!(r#""prefix": "osd pool get-quota", "pool": "{name}""#))?;
        let left = |quota: u64, used| if quota == 0 { u64::MAX } else { quota.saturating_sub(used) };
        let in_objects = left(pool.quota_objects, used.current_num_objects).saturating_mul(OBJECT_BYTES);
        Some(pool.max_avail.min(left(pool.quota_bytes, used.current_num_bytes)).min(in_objects))
    }

    fn is_marked_full(&self) -> Option<bool> {
        let pools: Vec<PoolFlags> = self.ask_json(r#""prefix": "osd pool ls", "detail": "detail""#)?;
        let pool = pools.into_iter().find(|pool| pool.pool_name == self.address.ceph_pool)?;
        Some(pool.flags_names.split(',').any(|flag| flag == "full"))
    }

    fn ask_json<T: Deserialize>(&self, fields: &str) -> Option<T> {
        miniserde::json::from_str(&self.ask_monitors(&format!(r#"{{{fields}, "format": "json"}}"#)).ok()?)
            .ok()
    }
}
