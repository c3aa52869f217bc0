//! Measures how busy the processors are that the agent may run on, from `proc_stat(5)`.

use csnap_transport::whole;
use rustix::thread::{CpuSet, sched_getaffinity};

use crate::core::Process;

/// Clock ticks since boot.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
struct Ticks {
    busy: u64,
    all: u64,
}

/// Remembers the last reading.
#[derive(Debug, Default)]
pub(super) struct LoadMeter {
    last: Option<(Ticks, Option<Process>, u64)>,
}

impl LoadMeter {
    /// The percentage since the last call, less what the process `without` used. `None` if the two readings cannot be compared.
    pub(super) fn measure(&mut self, without: Option<Process>) -> Option<u8> {
        let allowed = sched_getaffinity(None).ok()?;
        let now =
            host_ticks(&whole::text("/proc/stat").ok()?, |cpu| cpu < CpuSet::MAX_CPU && allowed.is_set(cpu));
        let own = without.and_then(|process| process_ticks(process.pid)).unwrap_or(0);
        let (before, _, own_before) =
            self.last.replace((now, without, own)).filter(|(_, process, _)| *process == without)?;
        let busy = now.busy.checked_sub(before.busy)?.saturating_sub(own.saturating_sub(own_before));
        u8::try_from((100 * busy).checked_div(now.all.checked_sub(before.all)?)?.min(100)).ok()
    }
}

/// Work at a lowered priority gives way to the server, and so counts as idle.
fn host_ticks(stat: &str, is_allowed: impl Fn(usize) -> bool) -> Ticks {
    let mut sum = Ticks::default();
    for line in stat.lines().filter_map(|line| line.strip_prefix("cpu")).filter(|line| !line.starts_with(' '))
    {
        let fields: Vec<u64> = line.split(' ').map_while(|field| field.parse().ok()).collect();
        if let [cpu, user, nice, system, idle, iowait, irq, softirq, steal, ..] = fields[..]
            && usize::try_from(cpu).is_ok_and(&is_allowed)
        {
            let busy = user + system + irq + softirq + steal;
            sum = Ticks { busy: sum.busy + busy, all: sum.all + busy + nice + idle + iowait };
        }
    }
    sum
}

fn process_ticks(pid: u32) -> Option<u64> {
    Some(csnap_transport::procfs::Stat::of(pid).ok()??.ticks)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_allowed_processors_count_and_nice_work_is_idle() {
        let stat =
            "cpu  9 9 9 9 9 9 9 9 0 0\ncpu0 7 7 7 7 7 7 7 7 0 0\ncpu1 1 20 2 300 40 3 4 5 0 0\nintr 1 2 3\n";
        assert_eq!(host_ticks(stat, |cpu| cpu == 1), Ticks { busy: 15, all: 375 });
    }
}
