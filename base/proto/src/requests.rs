//! What an exporter reports about the requests of an export.

use serde::{Deserialize, Serialize};

/// The counters of one kind of request.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Counts {
    /// `read`, `write`, `flush`, `discard` or `other`.
    pub operation: String,
    /// Requests that were answered.
    pub requests: u64,
    /// Those that failed.
    pub errors: u64,
    /// The lengths of those that succeeded.
    pub bytes: u64,
    /// The sum of all latencies, each from reading the request until its reply was ready.
    pub micros: u64,
    /// Latencies in microseconds, each with the number of requests that took at most that long.
    pub within: Vec<(u64, u64)>,
}

/// Why requests get no answer.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum Stall {
    /// Writes wait for free space.
    NoSpace,
    /// A vhost-user queue has failed, for this reason.
    FailedQueue(String),
}
