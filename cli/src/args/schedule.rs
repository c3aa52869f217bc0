//! The command line of `csnap schedule`.

use std::time::Duration;

use clap::{Args, Subcommand};
use csnap::{ScheduleChange, TimeOfDay, Zone};
use csnap_proto::message::policy::{EVERY_MS, is_pattern};
use csnap_proto::{Name, quantity};

use super::consent::Consent;
use super::value::count;

#[derive(Debug, Subcommand)]
pub(crate) enum Schedule {
    /// Snapshot volumes at an interval, and delete the old snapshots.
    ///
    /// The volumes are snapshotted at one instant, as VOL@auto-DATE-TIME. A volume has at most one schedule. This command changes only
    /// the settings that it is given; a new schedule needs --every and --keep. It needs --force if the new settings would delete snapshots
    /// or backups that the old ones keep, would end backups, or would split the volumes of one schedule.
    ///
    /// Intervals, days, weeks and months are those of --zone, and weeks begin on Monday. A snapshot stays while any count covers it, and
    /// while it is attached, cloned or held.
    Set {
        /// Volumes to snapshot together; at most 1024. Or one pattern with * or ?, in quotes: each volume that matches, now or later, is then
        /// snapshotted by itself. The longest pattern applies, unless a schedule names the volume.
        #[arg(required = true, value_parser = parse_volume)]
        volumes: Vec<String>,
        #[command(flatten)]
        settings: Box<Settings>,
        #[command(flatten)]
        consent: Consent,
    },
    /// List schedules, with their last and next runs.
    #[command(visible_alias = "ls")]
    List,
    /// Take volumes out of their schedules.
    ///
    /// Their snapshots stay, and no later schedule deletes them. A volume that matches another pattern follows that one, which needs --force
    /// if it would delete backups.
    #[command(visible_alias = "rm")]
    Remove {
        /// Volumes to stop snapshotting, or one pattern as it was set.
        #[arg(required = true, value_parser = parse_volume)]
        volumes: Vec<String>,
        /// Skip a volume that has no schedule.
        #[arg(long)]
        if_exists: bool,
        #[command(flatten)]
        consent: Consent,
    },
}

#[derive(Debug, Args)]
pub(crate) struct Settings {
    /// The interval, such as 15min, 1h or daily; from 1s to 366d.
    #[arg(long, value_name = "DURATION", value_parser = parse_every)]
    every: Option<Duration>,
    /// Keep the newest N snapshots; 1 to 10000.
    #[arg(long, value_name = "N", value_parser = count(1))]
    keep: Option<u32>,
    /// Also keep the first snapshot of each of the last N days.
    #[arg(long, value_name = "N", value_parser = count(0))]
    keep_daily: Option<u32>,
    /// Also keep the first snapshot of each of the last N weeks.
    #[arg(long, value_name = "N", value_parser = count(0))]
    keep_weekly: Option<u32>,
    /// Also keep the first snapshot of each of the last N months.
    #[arg(long, value_name = "N", value_parser = count(0))]
    keep_monthly: Option<u32>,
    /// Align the runs to this time of day, such as 02:30 or 2:30pm. A new schedule has midnight.
    #[arg(long, value_name = "TIME", value_parser = TimeOfDay::parse)]
    at: Option<((u8, u8), Option<Zone>)>,
    /// The time zone, such as Europe/Berlin. A new schedule has UTC.
    #[arg(long)]
    zone: Option<Zone>,
    /// Freeze the guests for each run, as `snapshot create --freeze` does. If that fails, the run takes its snapshots all the same,
    /// and `csnap health` warns.
    #[arg(long)]
    freeze: bool,
    /// Stop freezing the guests.
    #[arg(long, conflicts_with = "freeze")]
    no_freeze: bool,
    /// Back the snapshots up to this repository. One of the nodes that have it does that.
    #[arg(long, value_name = "NAME")]
    backup_to: Option<Name>,
    /// End the backups. Those that exist stay.
    #[arg(long, conflicts_with = "backup_to")]
    no_backup: bool,
    /// Back up only the first run in each such period, such as 1d. With 0, as in a new schedule, every run is backed up.
    #[arg(long, value_name = "DURATION", value_parser = parse_backup_every)]
    backup_every: Option<Duration>,
    /// Keep only the newest N backups, and those that the next options keep. If all four counts are 0, as in a new schedule, all backups
    /// are kept.
    #[arg(long, value_name = "N", value_parser = count(0))]
    backup_keep: Option<u32>,
    /// Keep the first backup of each of the last N days that have one.
    #[arg(long, value_name = "N", value_parser = count(0))]
    backup_keep_daily: Option<u32>,
    /// Keep the first backup of each of the last N weeks that have one.
    #[arg(long, value_name = "N", value_parser = count(0))]
    backup_keep_weekly: Option<u32>,
    /// Keep the first backup of each of the last N months that have one.
    #[arg(long, value_name = "N", value_parser = count(0))]
    backup_keep_monthly: Option<u32>,
}

impl From<Settings> for ScheduleChange {
    fn from(it: Settings) -> Self {
        let mut change = Self::default();
        let (time, zone) = it.at.unzip();
        (change.every, change.time, change.zone) = (it.every, time, it.zone.or(zone.flatten()));
        change.keep = [it.keep, it.keep_daily, it.keep_weekly, it.keep_monthly];
        change.freeze = (it.freeze || it.no_freeze).then_some(it.freeze);
        change.backup_to = (it.backup_to.is_some() || it.no_backup).then_some(it.backup_to);
        change.backup_every = it.backup_every;
        change.backup_keep =
            [it.backup_keep, it.backup_keep_daily, it.backup_keep_weekly, it.backup_keep_monthly];
        change
    }
}

fn parse_volume(text: &str) -> Result<String, csnap::NameError> {
    if is_pattern(text) { Ok(text.to_owned()) } else { Name::new(text).map(|name| name.to_string()) }
}

pub(super) fn parse_every(text: &str) -> Result<Duration, String> {
    let is_allowed =
        |every: &Duration| u64::try_from(every.as_millis()).is_ok_and(|millis| EVERY_MS.contains(&millis));
    Some(quantity::duration(text)?)
        .filter(is_allowed)
        .ok_or_else(|| "the interval must be from 1s to 366d".to_owned())
}

fn parse_backup_every(text: &str) -> Result<Duration, String> {
    if text == "0" { Ok(Duration::ZERO) } else { parse_every(text) }
}
