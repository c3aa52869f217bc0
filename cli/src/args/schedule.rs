//! The command line of `csnap schedule`.

use std::time::Duration;

use clap::{Args, Subcommand};
use csnap::{BackupPlan, Retention};
use csnap_proto::message::policy::{EVERY_MS, is_pattern};
use csnap_proto::{Name, quantity};

use super::value::count;

#[derive(Debug, Subcommand)]
pub(crate) enum Schedule {
    /// Snapshot volumes at an interval, and delete the old snapshots.
    ///
    /// The volumes are snapshotted at one instant, as VOL@auto-DATE-TIME. A volume has at most one schedule: this command
    /// replaces an earlier one, and applies the new counts to the snapshots that it took. Intervals, days, weeks and months
    /// are aligned to UTC, and weeks begin on Monday. A snapshot stays while any count covers it, and while it is attached,
    /// cloned or held.
    Set {
        /// Volumes to snapshot together; at most 1024. Or one pattern with * or ?, in quotes: each volume that matches, now or later, is then
        /// snapshotted by itself. The longest pattern applies, unless a schedule names the volume.
        #[arg(required = true, value_parser = parse_volume)]
        volumes: Vec<String>,
        /// The interval, such as 15m, 1h or 1d; from 1s to 366d.
        #[arg(long, value_name = "DURATION", value_parser = parse_every)]
        every: u64,
        /// Keep the newest N snapshots; 1 to 10000.
        #[arg(long, value_name = "N", value_parser = count(1))]
        keep: u32,
        /// Also keep the first snapshot of each of the last N days.
        #[arg(long, value_name = "N", default_value_t = 0, value_parser = count(0))]
        keep_daily: u32,
        /// Also keep the first snapshot of each of the last N weeks.
        #[arg(long, value_name = "N", default_value_t = 0, value_parser = count(0))]
        keep_weekly: u32,
        /// Also keep the first snapshot of each of the last N months.
        #[arg(long, value_name = "N", default_value_t = 0, value_parser = count(0))]
        keep_monthly: u32,
        /// Align the runs to this time of day, instead of midnight.
        #[arg(long, value_name = "HH:MM", value_parser = parse_time)]
        at: Option<(u8, u8)>,
        /// The time zone of --at, such as Europe/Berlin.
        #[arg(long, default_value = "UTC", requires = "at")]
        zone: String,
        /// Freeze the guests for each run, as `snapshot create --freeze` does. If that fails, the run takes its snapshots all the same,
        /// and `csnap health` warns.
        #[arg(long)]
        freeze: bool,
        #[command(flatten)]
        backups: Backups,
        /// Change nothing; list the existing snapshots that the new counts would delete.
        #[arg(long)]
        dry_run: bool,
    },
    /// List schedules, with their last and next runs.
    #[command(visible_alias = "ls")]
    List,
    /// Take volumes out of their schedules.
    ///
    /// Their snapshots stay, and no later schedule deletes them.
    #[command(visible_alias = "rm")]
    Remove {
        /// Volumes to stop snapshotting, or one pattern as it was set.
        #[arg(required = true, value_parser = parse_volume)]
        volumes: Vec<String>,
        /// Skip a volume that has no schedule.
        #[arg(long)]
        if_exists: bool,
    },
}

#[derive(Debug, Args)]
pub(crate) struct Backups {
    /// Back the snapshots up to this repository. One of the nodes that have it does that.
    #[arg(long, value_name = "NAME")]
    backup_to: Option<Name>,
    /// Back up only the first run in each such period, such as 1d, instead of every run.
    #[arg(long, value_name = "DURATION", value_parser = parse_every, requires = "backup_to")]
    backup_every: Option<u64>,
    /// Keep only the newest N backups, and those that the next options keep. By default, all are kept.
    #[arg(long, value_name = "N", value_parser = count(1), requires = "backup_to")]
    backup_keep: Option<u32>,
    /// Keep the first backup of each of the last N days that have one.
    #[arg(long, value_name = "N", value_parser = count(0), requires = "backup_to")]
    backup_keep_daily: Option<u32>,
    /// Keep the first backup of each of the last N weeks that have one.
    #[arg(long, value_name = "N", value_parser = count(0), requires = "backup_to")]
    backup_keep_weekly: Option<u32>,
    /// Keep the first backup of each of the last N months that have one.
    #[arg(long, value_name = "N", value_parser = count(0), requires = "backup_to")]
    backup_keep_monthly: Option<u32>,
}

impl Backups {
    pub(crate) fn plan(self) -> Option<BackupPlan> {
        let counts =
            [self.backup_keep, self.backup_keep_daily, self.backup_keep_weekly, self.backup_keep_monthly];
        let mut plan = BackupPlan::new(self.backup_to?);
        plan.every = self.backup_every.map(Duration::from_millis);
        plan.retention = Retention::new(counts.map(Option::unwrap_or_default));
        Some(plan)
    }
}

fn parse_volume(text: &str) -> Result<String, csnap::NameError> {
    if is_pattern(text) { Ok(text.to_owned()) } else { Name::new(text).map(|name| name.to_string()) }
}

fn parse_time(text: &str) -> Result<(u8, u8), &'static str> {
    let time =
        text.trim().split_once(':').and_then(|(hour, minute)| hour.parse().ok().zip(minute.parse().ok()));
    time.ok_or("expected HH:MM, such as 02:30; give the time zone with --zone")
}

/// Milliseconds.
fn parse_every(text: &str) -> Result<u64, String> {
    let millis = u64::try_from(quantity::duration(text)?.as_millis()).ok();
    millis
        .filter(|millis| EVERY_MS.contains(millis))
        .ok_or_else(|| "the interval must be from 1s to 366d".to_owned())
}
