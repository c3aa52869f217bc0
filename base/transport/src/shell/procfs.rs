//! What `/proc` says of a process.

use std::io;

use rustix::io::Errno;

use crate::whole;

/// The fields of `proc_pid_stat(5)` that csnap uses.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Stat {
    /// The name of the program.
    pub program: String,
    /// When the process started, in clock ticks since the boot. Together with the pid, this identifies the process.
    pub started: u64,
    /// The processor time that it has used, in clock ticks.
    pub ticks: u64,
    /// Every thread has exited. A process shows as a zombie once its first thread has, although others may still have I/O in flight.
    pub has_ended: bool,
}

impl Stat {
    /// `None` if there is no such process.
    ///
    /// # Errors
    /// The file cannot be read for another reason.
    pub fn of(pid: u32) -> io::Result<Option<Self>> {
        match whole::file(format!("/proc/{pid}/stat")) {
            Ok(stat) => Ok(Self::parse(&String::from_utf8_lossy(&stat))),
            Err(error) if matches!(Errno::from_io_error(&error), Some(Errno::NOENT | Errno::SRCH)) => {
                Ok(None)
            }
            Err(error) => Err(error),
        }
    }

    fn parse(stat: &str) -> Option<Self> {
        // The program's name is in parentheses, and may itself contain any character.
        let (program, rest) = stat.split_once('(')?.1.rsplit_once(')')?;
        let fields: Vec<&str> = rest.split_ascii_whitespace().collect();
        let number = |field: usize| fields.get(field - 3)?.parse::<u64>().ok();
        let has_ended = matches!(*fields.first()?, "Z" | "X") && number(20)? <= 1;
        Some(Self {
            program: program.to_owned(),
            started: number(22)?,
            ticks: number(14)? + number(15)?,
            has_ended,
        })
    }
}

/// A bit mask of this process from `proc_pid_status(5)`, such as `CapEff` or `SigIgn`.
#[must_use]
pub fn own_mask(name: &str) -> Option<u64> {
    let status = whole::text("/proc/self/status").ok()?;
    status
        .lines()
        .find_map(|line| u64::from_str_radix(line.strip_prefix(name)?.strip_prefix(':')?.trim(), 16).ok())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_process_has_ended_only_when_its_last_thread_has() {
        for (program, state, threads, has_ended) in [
            ("csnap", "D", 1, false),
            ("csnap", "Z", 2, false),
            ("csnap", "Z", 1, true),
            ("csnap", "X", 0, true),
            ("a) Z 1 (b", "R", 1, false),
        ] {
            let stat = format!(
                "7 ({program}) {state} 1 7 7 0 -1 4194560 9 0 0 0 1 2 0 0 20 0 {threads} 0 4242 0 0\n"
            );
            assert_eq!(
                Stat::parse(&stat),
                Some(Stat { program: program.into(), started: 4242, ticks: 3, has_ended })
            );
        }
        assert_eq!(Stat::parse("7 (csnap) S 1"), None);
    }
}
