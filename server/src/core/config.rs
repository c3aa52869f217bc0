//! The settings of a server's core.

use std::time::Duration;

pub use csnap_control::node::OnFull;
use csnap_proto::Name;

use super::canary::Broken;

/// The default of [`Config::low_bytes`].
const LOW_BYTES: u64 = 1 << 30;

/// The default of [`Config::reap_slice_versions`]: about a millisecond of work, and a record of about 20 KiB.
const REAP_SLICE_VERSIONS: usize = 2048;

/// The core's settings.
#[derive(Clone, Debug)]
pub struct Config {
    /// The node on which this server runs.
    pub node: Name,
    /// The connection of a client that is silent for this long is closed. Its session stays, because it may be alive.
    pub client_lease: Duration,
    /// A snapshot fails if a writer has not drained within this time.
    pub drain_timeout: Duration,
    /// What to do when the pool is full.
    pub on_full: OnFull,
    /// Below this much free space the server warns, and may delete snapshots.
    pub low_bytes: u64,
    /// How many versions of deleted snapshots one slice of background work reclaims.
    pub reap_slice_versions: usize,
    /// How often the server looks for arenas that are worth compacting.
    pub compact_every: Duration,
    /// The rule that a test breaks.
    pub broken: Broken,
}

impl Config {
    /// The defaults for a server on this node.
    #[must_use]
    pub fn of(node: Name) -> Self {
        Self {
            node,
            client_lease: Duration::from_secs(15),
            drain_timeout: Duration::from_secs(5),
            on_full: OnFull::default(),
            low_bytes: LOW_BYTES,
            reap_slice_versions: REAP_SLICE_VERSIONS,
            compact_every: Duration::from_secs(10),
            broken: Broken::default(),
        }
    }
}
