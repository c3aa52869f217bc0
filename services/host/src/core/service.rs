//! The replicated services of a cluster, and the names of its daemons.

use std::fmt;

use csnap_admin::PoolName;
use serde::{Deserialize, Serialize};

/// A service of which some hosts run a part. It is stored as the name of its daemon.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(try_from = "String", into = "String")]
pub(crate) enum Service {
    Lockd,
    Store(PoolName),
}

impl Service {
    /// The stores of the first pool.
    pub(crate) const STORE: Self = Self::Store(PoolName::FIRST);

    pub(crate) fn daemon(self) -> String {
        match self {
            Self::Lockd => "lockd".to_owned(),
            Self::Store(pool) => daemon_of("store", pool),
        }
    }

    /// The pool in whose directory its files lie.
    pub(crate) fn pool(self) -> PoolName {
        if let Self::Store(pool) = self { pool } else { PoolName::FIRST }
    }
}

/// `agent` for the first pool, and `agent@ssd` for a further one. With `csnap-` before it, that is the daemon's unit.
pub(crate) fn daemon_of(kind: &str, pool: PoolName) -> String {
    if pool.is_first() { kind.to_owned() } else { format!("{kind}@{pool}") }
}

/// The inverse of [`daemon_of`].
pub(crate) fn split_daemon(daemon: &str) -> (&str, PoolName) {
    let split = daemon.split_once('@').and_then(|(kind, pool)| Some((kind, pool.parse().ok()?)));
    split.unwrap_or((daemon, PoolName::FIRST))
}

impl fmt::Display for Service {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Lockd => formatter.write_str("lockd"),
            Self::Store(pool) if pool.is_first() => formatter.write_str("replica"),
            Self::Store(pool) => write!(formatter, "'{pool}' replica"),
        }
    }
}

impl TryFrom<String> for Service {
    type Error = String;

    fn try_from(text: String) -> Result<Self, String> {
        match split_daemon(&text) {
            _ if text == "lockd" => Ok(Self::Lockd),
            ("store", pool) => Ok(Self::Store(pool)),
            _ => Err(format!("{text:?} is no service")),
        }
    }
}

impl From<Service> for String {
    fn from(service: Service) -> Self {
        service.daemon()
    }
}
