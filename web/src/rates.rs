//! Turns the exporters' counters into rates.

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use csnap::Name;
use csnap::internal::PoolName;
use csnap_host::commands::traffic::{ByNode, Traffic};
use serde::Serialize;
use tokio::time::Instant;

/// Ten minutes.
const SAMPLES_MAX: usize = 300;

/// In a second.
#[derive(Clone, Copy, Debug, Default, PartialEq, Serialize)]
pub(crate) struct Rate {
    pub(crate) reads: f64,
    pub(crate) writes: f64,
    pub(crate) read_bytes: f64,
    pub(crate) written_bytes: f64,
    /// With flushes and discards, and the time that they all took.
    pub(crate) requests: f64,
    pub(crate) micros: f64,
}

#[derive(Default)]
pub(crate) struct Rates {
    last: Option<(Instant, BTreeMap<PoolName, ByNode>)>,
    by_volume: BTreeMap<PoolName, BTreeMap<Name, Rate>>,
    /// Of the whole cluster, oldest first, each with its time since 1970. `None` while no exporter answered.
    pub(crate) history: VecDeque<(u64, Option<Rate>)>,
}

impl Rate {
    fn add(&mut self, old: &Traffic, new: &Traffic, seconds: f64) {
        // The counters of a new exporter start at 0.
        let old = if new.requests < old.requests { &Traffic::default() } else { old };
        let rate = |field: fn(&Traffic) -> u64| field(new).saturating_sub(field(old)) as f64 / seconds;
        self.reads += rate(|it| it.reads);
        self.writes += rate(|it| it.writes);
        self.read_bytes += rate(|it| it.read_bytes);
        self.written_bytes += rate(|it| it.written_bytes);
        self.requests += rate(|it| it.requests);
        self.micros += rate(|it| it.micros);
    }
}

impl Rates {
    pub(crate) fn add(&mut self, now: Instant, now_ms: u64, counts: BTreeMap<PoolName, ByNode>) {
        let Some((then, before)) = self.last.replace((now, counts.clone())) else { return };
        let (seconds, mut total) = ((now - then).as_secs_f64().max(0.001), None);
        self.by_volume.clear();
        for (pool, node, volumes) in
            counts.iter().flat_map(|(pool, nodes)| nodes.iter().map(move |(node, it)| (pool, node, it)))
        {
            let Some(earlier) = before.get(pool).and_then(|nodes| nodes.get(node)) else { continue };
            let total: &mut Rate = total.get_or_insert_default();
            // A name that is new may have the counters of a renamed volume.
            for (name, old, new) in
                volumes.iter().filter_map(|(name, new)| Some((name, earlier.get(name)?, new)))
            {
                total.add(old, new, seconds);
                self.by_volume
                    .entry(*pool)
                    .or_default()
                    .entry(name.clone())
                    .or_default()
                    .add(old, new, seconds);
            }
        }
        if self.history.len() == SAMPLES_MAX {
            self.history.pop_front();
        }
        self.history.push_back((now_ms, total));
    }

    pub(crate) fn of(&self, pool: PoolName, volume: &Name) -> Option<Rate> {
        self.by_volume.get(&pool)?.get(volume).copied()
    }

    /// The hosts whose exporters have answered last.
    pub(crate) fn nodes(&self) -> BTreeSet<&Name> {
        self.last.iter().flat_map(|(_, pools)| pools.values().flat_map(BTreeMap::keys)).collect()
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;

    #[test]
    fn a_new_exporter_a_new_name_and_a_silent_host_cause_no_spike() {
        let (mut rates, start) = (Rates::default(), Instant::now());
        let samples = [
            Some(("a", 1000)),
            Some(("a", 1200)),
            Some(("a", 40)),
            Some(("b", 9000)),
            None,
            Some(("b", 99000)),
        ];
        for (nth, sample) in (0..).zip(samples) {
            let nodes = sample.map(|(name, requests)| {
                (
                    "n1".parse().unwrap(),
                    [(name.parse().unwrap(), Traffic { requests, ..Traffic::default() })].into(),
                )
            });
            rates.add(
                start + Duration::from_secs(2 * nth),
                0,
                [(PoolName::FIRST, nodes.into_iter().collect())].into(),
            );
        }
        let shown = Vec::from_iter(rates.history.iter().map(|(_, rate)| rate.map(|rate| rate.requests)));
        assert_eq!(shown, [Some(100.0), Some(20.0), Some(0.0), None, None]);
    }
}
