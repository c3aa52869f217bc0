//! Reads from `/proc` what the threads of a process are doing.

use std::fs::{DirEntry, read_dir};

use csnap_transport::whole;

use crate::core::{Activity, Process};

/// Parts of the names of kernel functions that wait for storage interruptibly, in state `S` rather than `D`.
const STORAGE_WAITS: [&str; 6] = ["request_wait_answer", "fuse", "nfs", "rpc", "ceph", "io_cqring"];

/// A process or thread that cannot be examined counts as busy.
pub(super) fn of(process: Process) -> Activity {
    let of_entry = |thread: DirEntry| {
        let read = |name| whole::text(thread.path().join(name)).unwrap_or_default();
        of_thread(&read("stat"), &read("wchan"))
    };
    let threads = read_dir(format!("/proc/{}/task", process.pid)).into_iter().flatten().flatten();
    threads.map(of_entry).max().unwrap_or(Activity::Busy)
}

/// Whether the main thread runs, or waits for a processor.
pub(super) fn is_running(process: Process) -> bool {
    whole::text(format!("/proc/{}/stat", process.pid)).is_ok_and(|stat| state_in(&stat) == Some('R'))
}

fn state_in(stat: &str) -> Option<char> {
    stat.rsplit_once(") ")?.1.chars().next()
}

fn of_thread(stat: &str, wchan: &str) -> Activity {
    match state_in(stat) {
        Some('T') => Activity::Stopped,
        // The kernel shows 0 if it withholds the name.
        Some('S') if wchan.len() > 1 && !STORAGE_WAITS.iter().any(|part| wchan.contains(part)) => {
            Activity::Asleep
        }
        _ => Activity::Busy,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_thread_that_waits_for_storage_or_a_cpu_is_busy() {
        for (state, wchan, expected) in [
            ('T', "do_signal_stop", Activity::Stopped),
            ('S', "futex_wait_queue", Activity::Asleep),
            ('S', "request_wait_answer", Activity::Busy),
            ('S', "0", Activity::Busy),
            ('D', "percpu_rwsem_wait", Activity::Busy),
            ('R', "0", Activity::Busy),
            ('t', "ptrace_stop", Activity::Busy),
        ] {
            assert_eq!(of_thread(&format!("7 (a) T (b) {state} 1 7"), wchan), expected, "{state} {wchan}");
        }
    }
}
