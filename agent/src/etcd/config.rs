//! `[etcd]` of `agent.toml`.

// An address is a value; nothing is opened here.

use super::session::LEASE_S_MIN;

/// The lease that etcd is asked for where `lease_ms` is configured: whole seconds, and no fewer than it grants.
#[must_use]
pub fn lease_ms(lease_ms: u64) -> u64 {
    lease_ms.div_ceil(1000).max(u64::from(LEASE_S_MIN)) * 1000
}
