//! Turns the exporters' counters into rates.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::time::Duration;

use csnap::{Name, Volume};
use csnap_admin::PoolName;
use csnap_host::commands::traffic::{ByNode, Traffic};
use serde::Serialize;
use tokio::time::Instant;

/// Ten minutes.
const SAMPLES_MAX: usize = 300;

/// An exporter hides the counters of an export while another has its name, so they are remembered this long.
const REMEMBERED_FOR: Duration = Duration::from_secs(600);

/// In a second.
#[derive(Clone, Copy, Debug, Default, PartialEq, Serialize)]
pub(crate) struct Rate {
    pub(crate) reads: f64,
    pub(crate) writes: f64,
    pub(crate) read_bytes: f64,
    pub(crate) written_bytes: f64,
    /// With flushes and discards, and the time that they all took.
    requests: f64,
    micros: f64,
    /// The age of the oldest unanswered request.
    waiting_seconds: u64,
}

/// Of the whole cluster.
#[derive(Serialize)]
pub(crate) struct Sample {
    time_ms: u64,
    /// `None` if no exporter was measured.
    rate: Option<Rate>,
    /// The hosts whose guests the rate lacks.
    unmeasured: BTreeSet<Name>,
}

/// When an exporter has last answered, and the last counters of each of its exports.
type Counters = (Instant, BTreeMap<String, (Instant, Traffic)>);

#[derive(Default)]
pub(crate) struct Rates {
    counters: BTreeMap<(PoolName, Name), Counters>,
    /// The exporters that the last sample covers.
    measured: BTreeSet<(PoolName, Name)>,
    /// By the volume's id.
    by_volume: BTreeMap<PoolName, BTreeMap<String, Rate>>,
    /// The hosts that can be asked. For a user other than root, that is only this one.
    pub(crate) asked: BTreeSet<Name>,
    /// Oldest first.
    pub(crate) history: VecDeque<Sample>,
}

impl Rate {
    fn add(&mut self, old: &Traffic, new: &Traffic, during: Duration) {
        // The counters of a new exporter start at 0.
        let old = if new.requests < old.requests { &Traffic::default() } else { old };
        let seconds = during.as_secs_f64().max(0.001);
        let rate = |field: fn(&Traffic) -> u64| field(new).saturating_sub(field(old)) as f64 / seconds;
        self.reads += rate(|it| it.reads);
        self.writes += rate(|it| it.writes);
        self.read_bytes += rate(|it| it.read_bytes);
        self.written_bytes += rate(|it| it.written_bytes);
        self.requests += rate(|it| it.requests);
        self.micros += rate(|it| it.micros);
        self.waiting_seconds = self.waiting_seconds.max(new.waiting_seconds);
    }
}

impl Rates {
    pub(crate) fn add(&mut self, now: Instant, time_ms: u64, counts: BTreeMap<PoolName, ByNode>) {
        let mut sample = Sample { time_ms, rate: None, unmeasured: BTreeSet::new() };
        (self.measured, self.by_volume) = Default::default();
        self.asked = counts.values().flat_map(BTreeMap::keys).cloned().collect();
        for (pool, (node, exports)) in
            counts.into_iter().flat_map(|(pool, nodes)| std::iter::repeat(pool).zip(nodes))
        {
            let Some(exports) = exports else {
                sample.unmeasured.insert(node);
                continue;
            };
            let key = (pool, node);
            let (answered, mut last) = self.counters.remove(&key).unwrap_or((now, BTreeMap::new()));
            if answered < now {
                let total = sample.rate.get_or_insert_default();
                for (export, new) in &exports {
                    let (then, old) = last.remove(export).unwrap_or((answered, Traffic::default()));
                    total.add(&old, new, now - then);
                    let of_volume = self.by_volume.entry(pool).or_default().entry(new.volume.clone());
                    of_volume.or_default().add(&old, new, now - then);
                }
                self.measured.insert(key.clone());
            } else {
                sample.unmeasured.insert(key.1.clone());
            }
            last.retain(|_, (then, _)| now - *then < REMEMBERED_FOR);
            last.extend(exports.into_iter().map(|(export, new)| (export, (now, new))));
            self.counters.insert(key, (now, last));
        }
        if self.history.len() == SAMPLES_MAX {
            self.history.pop_front();
        }
        self.history.push_back(sample);
    }

    /// `None` if no host was measured, or not every host that has the volume attached.
    pub(crate) fn of(&self, pool: PoolName, volume: &Volume) -> Option<Rate> {
        let is_measured = self.measured.iter().any(|(of, _)| *of == pool)
            && volume.attachments.iter().all(|by| self.measured.contains(&(pool, by.node.clone())));
        is_measured.then(|| {
            self.by_volume.get(&pool).and_then(|all| all.get(&volume.id)).copied().unwrap_or_default()
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_new_export_counts_at_once_and_nothing_else_causes_a_peak() {
        let (mut rates, start) = (Rates::default(), Instant::now());
        let samples = [
            (Some(("a", 1000)), None, "the first answer"),
            (Some(("a", 1200)), Some(100.0), "a steady guest"),
            (Some(("a", 40)), Some(20.0), "a new exporter"),
            (Some(("b", 9000)), Some(4500.0), "a new volume"),
            (None, None, "a silent host"),
            (Some(("b", 9400)), Some(100.0), "its return"),
            (Some(("a", 120)), Some(10.0), "an export that was hidden"),
        ];
        for (nth, (counted, expected, case)) in (0..).zip(samples) {
            let exports = counted
                .map(|(key, requests)| [(key.to_owned(), Traffic { requests, ..Traffic::default() })].into());
            let nodes = [("n1".parse().unwrap(), exports)].into();
            rates.add(start + Duration::from_secs(2 * nth), 0, [(PoolName::FIRST, nodes)].into());
            let sample = rates.history.back().unwrap();
            assert_eq!(sample.rate.map(|rate| rate.requests), expected, "{case}");
            assert_eq!(sample.unmeasured.is_empty(), expected.is_some(), "{case}");
        }
    }
}
