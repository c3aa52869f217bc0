//! `priority auto`: an overloaded node lowers its own priority, and the ordinary failback then moves the server. No takeover waits for this.
//!
//! A steady load moves the server at most once. The load leaves out the server's own work, so it does not follow the server. A standby
//! counts as overloaded well before a serving node does, so the node that gets the server keeps it. And recovery needs a minute of far
//! less load.

use std::collections::VecDeque;
use std::time::Duration;

use csnap_proto::Time;

use super::{AgentCore, Output};

const SAMPLE_EVERY: Duration = Duration::from_secs(1);

/// A node is overloaded when the mean of this many samples reaches the percentage for its role.
const OVERLOAD_SAMPLES: usize = 10;
const SERVING_PERCENT: usize = 90;
const STANDBY_PERCENT: usize = 70;

/// It recovers when the mean of this many samples is below the percentage.
const RECOVERY_SAMPLES: usize = 60;
const RECOVERY_PERCENT: usize = 50;

/// An overloaded node divides its priority by this.
const OVERLOAD_DIVISOR: u32 = 10;

/// Exists while the priority is automatic.
#[derive(Debug, Default)]
pub(super) struct Load {
    /// Percentages since the last change of `is_overloaded`, newest first.
    samples: VecDeque<u8>,
    is_overloaded: bool,
    pub(super) next_sample: Time,
}

impl Load {
    fn on_sample(&mut self, percent: u8, is_serving: bool) {
        self.samples.push_front(percent);
        self.samples.truncate(RECOVERY_SAMPLES);
        let mean = |count: usize| {
            (self.samples.len() >= count).then(|| {
                self.samples.iter().take(count).map(|percent| usize::from(*percent)).sum::<usize>() / count
            })
        };
        let changes = if self.is_overloaded {
            mean(RECOVERY_SAMPLES).is_some_and(|mean| mean < RECOVERY_PERCENT)
        } else {
            mean(OVERLOAD_SAMPLES) >= Some(if is_serving { SERVING_PERCENT } else { STANDBY_PERCENT })
        };
        if changes {
            self.is_overloaded = !self.is_overloaded;
            self.samples.clear();
        }
    }

    /// Never 0 unless `configured` is: an overloaded server is better than none.
    fn priority(&self, configured: u32) -> u32 {
        if self.is_overloaded { configured.div_ceil(OVERLOAD_DIVISOR) } else { configured }
    }
}

impl AgentCore {
    pub(super) fn sample_load(&mut self, now: Time, out: &mut Vec<Output>) {
        if let Some(load) = self.load.as_mut().filter(|load| load.next_sample <= now) {
            load.next_sample = now.after(SAMPLE_EVERY);
            out.push(Output::MeasureLoad { without: self.child.process().map(|(process, _)| process) });
        }
    }

    pub(super) fn on_load(&mut self, percent: u8, out: &mut Vec<Output>) {
        let Some(load) = &mut self.load else { return };
        load.on_sample(percent, self.child.serving_term().is_some());
        let priority = load.priority(self.config.priority);
        if std::mem::replace(&mut self.priority, priority) != priority {
            let state = if load.is_overloaded { "is overloaded" } else { "is not overloaded" };
            out.push(Output::Note(format!("the node {state}: its priority is now {priority}")));
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// How often the server moves in an hour, from the first of three nodes whose loads swing by 8% around these means.
    fn moves(means: [u8; 3], configured: [u32; 3]) -> usize {
        let (mut loads, mut server, mut moves, mut better_for) = (<[Load; 3]>::default(), 0, 0, 0);
        for second in 0..3600 {
            for (node, load) in loads.iter_mut().enumerate() {
                let swing = [0, 8, 16, 8][(second / (7 + 9 * node)) % 4];
                load.on_sample((means[node] + swing).saturating_sub(8).min(100), node == server);
            }
            let priority = |node: &usize| loads[*node].priority(configured[*node]);
            let best = (0..3).max_by_key(priority).filter(|best| priority(best) > priority(&server));
            better_for = best.map_or(0, |_| better_for + 1);
            if let Some(best) = best.filter(|_| better_for > 5) {
                (server, moves) = (best, moves + 1);
            }
        }
        moves
    }

    #[test]
    fn no_steady_load_moves_the_server_twice() {
        let levels = [0, 50, 62, 70, 85, 100];
        for means in
            levels.into_iter().flat_map(|a| levels.into_iter().flat_map(move |b| levels.map(|c| [a, b, c])))
        {
            let moves = moves(means, [100; 3]);
            assert!(moves <= usize::from(means[0] > 80), "{moves} moves at {means:?}");
            assert!(moves == 1 || means[0] < 100 || means[1].min(means[2]) > 50, "it stayed at {means:?}");
        }
    }

    #[test]
    fn a_short_peak_changes_nothing_and_recovery_takes_a_minute() {
        let mut load = Load::default();
        let mut after = |seconds, percent| {
            (0..seconds).for_each(|_| load.on_sample(percent, true));
            load.priority(5)
        };
        assert_eq!([after(20, 10), after(8, 100), after(20, 10), after(9, 100)], [5, 5, 5, 1]);
        assert_eq!([after(59, 0), after(1, 0)], [1, 5]);
    }
}
