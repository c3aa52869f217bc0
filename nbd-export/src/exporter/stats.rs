//! The exporter's counters, by export. They outlive a detach, so that a short job shows in the next scrape.

use std::collections::VecDeque;
use std::io;
use std::path::Path;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use csnap_proto::Target;
use serde::{Deserialize, Serialize};
use tokio::time::Instant;

use super::control::{Line, Request};
use crate::meter::{Counts, Meter};

/// Counters of detached exports that are kept; the newest stay.
const DETACHED_MAX: usize = 256;

/// What an exporter has counted since it started.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct ExporterStats {
    /// The version of its binary.
    pub version: String,
    /// Its exports, attached or not.
    pub exports: Vec<ExportStats>,
}

/// What it has counted for one volume or snapshot.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct ExportStats {
    /// By the name that it had when it was attached.
    pub target: Target,
    /// Whether it is attached now.
    pub is_attached: bool,
    /// For each kind of request.
    pub counts: Vec<Counts>,
    /// How many seconds ago the storage last failed a request, and why.
    pub last_failure: Option<(u64, String)>,
}

/// Asks the exporter of the node whose agent listens at `agent_sock`.
///
/// # Errors
/// No exporter runs, or it is of an older release.
pub async fn stats(agent_sock: &Path) -> io::Result<ExporterStats> {
    let mut line = Line::connect(agent_sock).await?;
    line.send(&Request::Stats).await?;
    line.receive().await
}

/// Asks the same exporter for the exports that have unanswered requests, each with the age of its oldest request in seconds.
///
/// # Errors
/// No exporter runs, or it is of an older release.
pub async fn longest_waits(agent_sock: &Path) -> io::Result<Vec<(Target, u64)>> {
    let mut line = Line::connect(agent_sock).await?;
    line.send(&Request::LongestWaits).await?;
    line.receive().await
}

/// The counters of one export.
#[derive(Debug, Default)]
pub(super) struct Tally {
    pub(super) meter: Meter,
    last_failure: Mutex<Option<(Instant, String)>>,
    /// When each request in progress began, oldest first.
    in_progress: Mutex<VecDeque<Instant>>,
}

/// Lists a request as in progress until it is dropped.
pub(super) struct InProgress<'a>(&'a Tally, Instant);

impl Drop for InProgress<'_> {
    fn drop(&mut self) {
        let mut all = self.0.in_progress();
        if let Ok(index) = all.binary_search(&self.1) {
            all.remove(index);
        }
    }
}

impl Tally {
    fn in_progress(&self) -> MutexGuard<'_, VecDeque<Instant>> {
        self.in_progress.lock().unwrap_or_else(PoisonError::into_inner)
    }

    pub(super) fn begin_request(&self) -> InProgress<'_> {
        // The time is read under the lock, which keeps the list sorted.
        let mut all = self.in_progress();
        let now = Instant::now();
        all.push_back(now);
        InProgress(self, now)
    }

    pub(super) fn on_failure(&self, reason: &str) {
        *self.last_failure.lock().unwrap_or_else(PoisonError::into_inner) =
            Some((Instant::now(), reason.to_owned()));
    }
}

/// By the time of the last attach. An export is attached while anything else holds its tally.
#[derive(Debug, Default)]
pub(super) struct Tallies(Mutex<VecDeque<(Target, Arc<Tally>)>>);

impl Tallies {
    pub(super) fn of(&self, target: &Target) -> Arc<Tally> {
        let mut all = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        let known = all.iter().position(|(name, _)| name == target).and_then(|index| all.remove(index));
        let (target, tally) = known.unwrap_or_else(|| (target.clone(), Arc::default()));
        let is_detached = |(_, tally): &(Target, Arc<Tally>)| Arc::strong_count(tally) == 1;
        while all.iter().filter(|entry| is_detached(entry)).count() > DETACHED_MAX {
            let oldest = all.iter().position(is_detached);
            oldest.and_then(|index| all.remove(index));
        }
        all.push_back((target, Arc::clone(&tally)));
        tally
    }

    pub(super) fn longest_waits(&self) -> Vec<(Target, u64)> {
        let longest = |(target, tally): &(Target, Arc<Tally>)| {
            let began = *tally.in_progress().front()?;
            Some((target.clone(), began.elapsed().as_secs()))
        };
        self.0.lock().unwrap_or_else(PoisonError::into_inner).iter().filter_map(longest).collect()
    }

    pub(super) fn read(&self) -> ExporterStats {
        let read = |(target, tally): &(Target, Arc<Tally>)| {
            let failure = tally.last_failure.lock().unwrap_or_else(PoisonError::into_inner).clone();
            ExportStats {
                target: target.clone(),
                is_attached: Arc::strong_count(tally) > 1,
                counts: tally.meter.read(),
                last_failure: failure.map(|(at, reason)| (at.elapsed().as_secs(), reason)),
            }
        };
        let exports = self.0.lock().unwrap_or_else(PoisonError::into_inner).iter().map(read).collect();
        ExporterStats { version: env!("CARGO_PKG_VERSION").to_owned(), exports }
    }
}
