//! The exporter's counters, by export. They outlive a detach, so that a short job shows in the next scrape.
//!
//! The exporter hears of no rename and no delete. A reader of the counters looks the exports up, and tells it with [`relabel`](csnap_control::exporter::relabel).

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;

use csnap_proto::Target;
use parking_lot::Mutex;
use tokio::time::Instant;

pub(super) use csnap_control::exporter::{ExportId, ExportStats, ExporterStats};
use csnap_nbd::meter::Meter;
use csnap_proto::requests::Stall;

/// Counters of detached exports that are kept; the newest stay.
const DETACHED_MAX: usize = 256;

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
        let mut all = self.0.in_progress.lock();
        if let Ok(index) = all.binary_search(&self.1) {
            all.remove(index);
        }
    }
}

impl Tally {
    pub(super) fn begin_request(&self) -> InProgress<'_> {
        // The time is read under the lock, which keeps the list sorted.
        let mut all = self.in_progress.lock();
        let now = Instant::now();
        all.push_back(now);
        InProgress(self, now)
    }

    pub(super) fn on_failure(&self, reason: &str) {
        *self.last_failure.lock() = Some((Instant::now(), reason.to_owned()));
    }
}

#[derive(Debug)]
struct Entry {
    id: ExportId,
    target: Target,
    tally: Arc<Tally>,
}

impl Entry {
    fn is_attached(&self) -> bool {
        Arc::strong_count(&self.tally) > 1
    }
}

/// By the time of the last attach.
#[derive(Debug, Default)]
pub(super) struct Tallies(Mutex<VecDeque<Entry>>);

impl Tallies {
    /// The export counts as attached while the caller holds the result.
    pub(super) fn of(&self, id: ExportId, target: &Target) -> Arc<Tally> {
        let mut all = self.0.lock();
        let known = all.iter().position(|entry| entry.id == id).and_then(|index| all.remove(index));
        let tally = known.map(|entry| entry.tally).unwrap_or_default();
        while all.iter().filter(|entry| !entry.is_attached()).count() > DETACHED_MAX {
            let oldest = all.iter().position(|entry| !entry.is_attached());
            oldest.and_then(|index| all.remove(index));
        }
        all.push_back(Entry { id, target: target.clone(), tally: Arc::clone(&tally) });
        tally
    }

    /// An attached export keeps its counters even if no list shows it, like a writable view.
    pub(super) fn relabel(&self, changes: Vec<(ExportId, Option<Target>)>) -> Vec<(ExportId, Target)> {
        let (mut all, mut changes) = (self.0.lock(), BTreeMap::from_iter(changes));
        all.retain_mut(|entry| match changes.remove(&entry.id) {
            Some(Some(target)) => {
                entry.target = target;
                true
            }
            Some(None) => entry.is_attached(),
            None => true,
        });
        all.iter().map(|entry| (entry.id, entry.target.clone())).collect()
    }

    pub(super) fn longest_waits(&self) -> Vec<(Target, u64)> {
        let longest = |Entry { target, tally, .. }: &Entry| {
            let began = *tally.in_progress.lock().front()?;
            Some((target.clone(), began.elapsed().as_secs()))
        };
        self.0.lock().iter().filter_map(longest).collect()
    }

    pub(super) fn stalls(&self) -> Vec<(Target, Stall)> {
        self.0
            .lock()
            .iter()
            .flat_map(|entry| std::iter::repeat(entry.target.clone()).zip(entry.tally.meter.stalls.list()))
            .collect()
    }

    /// Of exports with the same name, only the newest is shown.
    pub(super) fn read(&self) -> ExporterStats {
        let read = |entry: &Entry| {
            let failure = entry.tally.last_failure.lock().clone();
            ExportStats {
                target: entry.target.clone(),
                is_attached: entry.is_attached(),
                counts: entry.tally.meter.read(),
                last_failure: failure.map(|(at, reason)| (at.elapsed().as_secs(), reason)),
            }
        };
        let by_name: BTreeMap<_, _> =
            self.0.lock().iter().map(|entry| (entry.target.clone(), read(entry))).collect();
        ExporterStats {
            version: env!("CARGO_PKG_VERSION").to_owned(),
            exports: by_name.into_values().collect(),
        }
    }
}
