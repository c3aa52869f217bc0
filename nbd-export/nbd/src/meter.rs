//! Counts an export's requests, and how long they took.

use std::sync::atomic::AtomicU64;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;

use csnap_proto::requests::Counts;

/// The upper bounds of the latency buckets, in microseconds. One more bucket takes the rest.
const BOUNDS_MICROS: [u64; 11] =
    [100, 250, 500, 1_000, 2_500, 10_000, 25_000, 100_000, 500_000, 2_500_000, 10_000_000];

/// The kinds of request that are counted apart.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[cfg_attr(not(feature = "shell"), allow(dead_code, reason = "connections count"))]
pub enum Operation {
    /// Reads.
    Read,
    /// Writes.
    Write,
    /// Flushes.
    Flush,
    /// Trims and zeroings.
    Discard,
    /// Block status, cache hints, and invalid requests.
    Other,
}

/// In the order of [`Operation`].
const NAMES: [&str; 5] = ["read", "write", "flush", "discard", "other"];

/// The counters of one export, shared by its connections.
#[derive(Debug, Default)]
pub struct Meter {
    counters: [Counters; NAMES.len()],
    /// Why requests get no answer at present.
    #[cfg(feature = "shell")]
    pub stalls: crate::stall::Stalls,
}

#[derive(Debug, Default)]
struct Counters {
    bytes: AtomicU64,
    errors: AtomicU64,
    micros: AtomicU64,
    buckets: [AtomicU64; BOUNDS_MICROS.len() + 1],
}

impl Meter {
    /// `bytes` is `None` for a request that failed.
    #[cfg_attr(not(feature = "shell"), allow(dead_code, reason = "connections count"))]
    pub fn count(&self, operation: Operation, bytes: Option<u64>, latency: Duration) {
        let counters = &self.counters[operation as usize];
        let micros = u64::try_from((latency.as_nanos() + 500) / 1000).unwrap_or(u64::MAX);
        bytes.map_or_else(
            || counters.errors.fetch_add(1, Relaxed),
            |bytes| counters.bytes.fetch_add(bytes, Relaxed),
        );
        counters.micros.fetch_add(micros, Relaxed);
        counters.buckets[BOUNDS_MICROS.iter().take_while(|bound| **bound < micros).count()]
            .fetch_add(1, Relaxed);
    }

    /// The counts so far, for every kind of request.
    #[must_use]
    pub fn read(&self) -> Vec<Counts> {
        let read = |(name, counters): (&str, &Counters)| {
            let mut requests = 0;
            let sums = counters.buckets.each_ref().map(|bucket| {
                requests += bucket.load(Relaxed);
                requests
            });
            Counts {
                operation: name.to_owned(),
                requests,
                errors: counters.errors.load(Relaxed),
                bytes: counters.bytes.load(Relaxed),
                micros: counters.micros.load(Relaxed),
                within: BOUNDS_MICROS.into_iter().zip(sums).collect(),
            }
        };
        NAMES.into_iter().zip(&self.counters).map(read).collect()
    }
}
