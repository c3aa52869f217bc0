//! Schedules, holds, limits, damage marks and the history: what operators ask about them, and what the server answers.

use jiff::Timestamp;
use jiff::tz::TimeZone;
use serde::{Deserialize, Serialize};

use super::label::{self, Creation, Labels, ObjectId};
use crate::ids::{Epoch, Name, RequestToken, Target, Term, VolumeId};
use crate::limits::{NAME_BYTES_MAX, SNAPSHOTS_PER_CREATE_MAX};
use crate::units::WallMillis;

/// The shortest and the longest interval of a schedule, in milliseconds.
pub const EVERY_MS: std::ops::RangeInclusive<u64> = 1000..=366 * 86_400_000;

/// The most snapshots that one count of a [`Rule`] keeps.
pub const KEEP_MAX: u32 = 10_000;

/// The longest [`Event::object`], in bytes: a rename of one snapshot, with room to spare.
pub const OBJECT_BYTES_MAX: usize = 512;

/// When a schedule takes snapshots, and how many it keeps. Days, weeks and months are those of the schedule's time zone, and weeks begin on Monday.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Rule {
    /// The interval, within [`EVERY_MS`].
    pub every_ms: u64,
    /// The newest snapshots; at least 1.
    pub keep: u32,
    /// The first snapshot of each of this many days.
    pub keep_daily: u32,
    /// The first snapshot of each of this many weeks.
    pub keep_weekly: u32,
    /// The first snapshot of each of this many months.
    pub keep_monthly: u32,
}

impl Rule {
    /// Whether every field is within its limits.
    #[must_use]
    pub fn is_valid(&self) -> bool {
        let counts = [self.keep, self.keep_daily, self.keep_weekly, self.keep_monthly];
        EVERY_MS.contains(&self.every_ms) && self.keep > 0 && counts.iter().all(|count| *count <= KEEP_MAX)
    }
}

/// The longest [`TimeOfDay::zone`] and [`TimeOfDay::zone_rule`], and the longest reason why a freeze hook failed, in bytes.
pub const TEXT_BYTES_MAX: usize = 256;

/// The most owners that hold one volume or snapshot.
pub const OWNERS_MAX: usize = 32;

/// A node's hook gets this long to freeze its guests.
pub const FREEZE_SECONDS_MAX: u64 = 20;

/// A node thaws its guests by itself this long after their freeze has succeeded.
pub const FROZEN_SECONDS_MAX: u64 = 30;

/// The local time to which the runs of a schedule are aligned.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct TimeOfDay {
    /// Minutes after midnight.
    pub minute: u16,
    /// The zone's name, for people.
    pub zone: String,
    /// The zone's offsets, as a POSIX `TZ` string. With it, all servers agree without a time zone database.
    pub zone_rule: String,
}

/// What the clocks in the zone of `at` show at the time `wall`, written as if that were UTC. This tells the local day, week and month.
#[must_use]
pub fn local_time(at: Option<&TimeOfDay>, wall: WallMillis) -> WallMillis {
    let shifted = || {
        let time = Timestamp::from_millisecond(wall.0.try_into().ok()?).ok()?;
        let offset = TimeZone::posix(&at?.zone_rule).ok()?.to_offset(time);
        wall.0.checked_add_signed(i64::from(offset.seconds()) * 1000)
    };
    shifted().map_or(wall, WallMillis)
}

/// The settings of a schedule beside its [`Rule`].
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(from = "(Option<TimeOfDay>, Extras)", into = "(Option<TimeOfDay>, Extras)")]
pub struct ScheduleOptions {
    /// `None` is midnight in UTC.
    pub at: Option<TimeOfDay>,
    /// Guests are frozen for each run.
    pub freeze: bool,
    /// The server only keeps this. Nodes make the backups.
    pub backup: Option<BackupPlan>,
}

/// Where the snapshots of a schedule are backed up.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct BackupPlan {
    /// The name that the repository has on the nodes.
    pub repository: Name,
    /// One run in each such period is backed up. 0 means every run.
    pub every_ms: u64,
    /// The counts of a [`Rule`], for the backups. If all are 0, none is forgotten.
    pub keep: [u32; 4],
}

/// The first two variants have the encoding of a `bool`, which is what pools without backups hold here.
#[derive(Serialize, Deserialize)]
enum Extras {
    None,
    Freeze,
    Backup(bool, BackupPlan),
}

impl From<(Option<TimeOfDay>, Extras)> for ScheduleOptions {
    fn from((at, extras): (Option<TimeOfDay>, Extras)) -> Self {
        match extras {
            Extras::Backup(freeze, plan) => Self { at, freeze, backup: Some(plan) },
            extras => Self { at, freeze: matches!(extras, Extras::Freeze), backup: None },
        }
    }
}

impl From<ScheduleOptions> for (Option<TimeOfDay>, Extras) {
    fn from(ScheduleOptions { at, freeze, backup }: ScheduleOptions) -> Self {
        match backup {
            Some(plan) => (at, Extras::Backup(freeze, plan)),
            None => (at, if freeze { Extras::Freeze } else { Extras::None }),
        }
    }
}

impl ScheduleOptions {
    /// Whether every field is within its limits.
    #[must_use]
    pub fn is_valid(&self) -> bool {
        self.at
            .as_ref()
            .is_none_or(|at| at.minute < 24 * 60 && at.zone.len().max(at.zone_rule.len()) <= TEXT_BYTES_MAX)
    }
}

/// Whether `text` is a volume's name with `*` or `?` in it.
#[must_use]
pub fn is_pattern(text: &str) -> bool {
    text.contains(['*', '?']) && Name::new(text.replace(['*', '?'], "x")).is_ok()
}

/// The volumes that a schedule is for.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Scope {
    /// 1 to [`SNAPSHOTS_PER_CREATE_MAX`] volumes, which are snapshotted at one instant.
    Volumes(Vec<Name>),
    /// Each volume that matches this [pattern](is_pattern), now or later, unless a longer pattern matches or a schedule names it.
    Pattern(String),
}

impl Scope {
    fn is_valid(&self) -> bool {
        match self {
            Self::Volumes(names) => (1..=SNAPSHOTS_PER_CREATE_MAX).contains(&names.len()),
            Self::Pattern(pattern) => is_pattern(pattern),
        }
    }
}

/// The most that one exporter serves of a volume in a second. 0 means no limit.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Limit {
    /// Reads, writes, trims and zeroings.
    pub iops: u64,
    /// Bytes read and written.
    pub bytes_per_second: u64,
}

impl Limit {
    /// No limit.
    pub const NONE: Self = Self { iops: 0, bytes_per_second: 0 };
}

/// What has been noted about a snapshot.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Marks {
    /// Nothing may delete the snapshot.
    pub is_held: bool,
    /// The last verification found wrong data, or could not read it.
    pub is_damaged: bool,
}

/// The owner of a hold for which no other is named.
pub const DEFAULT_OWNER: &str = "default";

/// See the module.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum PolicyRequest {
    /// Names the user behind this connection, for the history. The server does not verify the name. → `Done`.
    Introduce {
        /// At most [`NAME_BYTES_MAX`] bytes.
        user: String,
    },
    /// Keeps the number of a request that no supported release sends.
    RetiredScheduleSet(super::Never),
    /// Takes a volume out of its schedule. Its snapshots become ordinary ones. → `Done`.
    ScheduleRemove {
        /// Which.
        volume: Name,
    },
    /// Keeps the number of a request that no supported release sends.
    RetiredScheduleList(super::Never),
    /// As [`Self::HoldAs`] for [`DEFAULT_OWNER`]. Only 0.5 sends this.
    Hold {
        /// The snapshot.
        target: Target,
        /// From now on.
        is_held: bool,
    },
    /// Reports the result of a verification. → `Done`.
    Verified {
        /// The snapshot's volume.
        volume: VolumeId,
        /// The snapshot.
        epoch: Epoch,
        /// See [`Marks::is_damaged`].
        is_damaged: bool,
    },
    /// Snapshots that have marks. → [`PolicyReply::Marked`].
    MarkedList {
        /// Continue after this snapshot.
        after: Option<(VolumeId, Epoch)>,
    },
    /// Changes those parts of a volume's limit that are given. → [`PolicyReply::Limit`].
    Limit {
        /// Which.
        volume: Name,
        /// See [`Limit::iops`].
        iops: Option<u64>,
        /// See [`Limit::bytes_per_second`].
        bytes_per_second: Option<u64>,
    },
    /// The space of each volume as the last `Status` measured it, and its limit. → [`PolicyReply::Usage`].
    UsageList {
        /// Continue after this volume.
        after: Option<VolumeId>,
    },
    /// → [`PolicyReply::History`].
    History {
        /// Continue after this number; 0 at first.
        after: u64,
    },
    /// Puts volumes into one new schedule and takes them out of any other, or sets a pattern. → `Done`.
    ScheduleSetWith {
        /// For which volumes.
        scope: Scope,
        /// Must be valid.
        rule: Rule,
        /// Must be valid.
        options: ScheduleOptions,
    },
    /// The snapshots that the counts of a new rule would not cover. → [`PolicyReply::Snapshots`].
    SchedulePreview {
        /// For which volumes.
        scope: Scope,
        /// Must be valid.
        rule: Rule,
        /// Continue after this snapshot.
        after: Option<(VolumeId, Epoch)>,
    },
    /// As [`Self::ScheduleListAll`], without the volumes that are not primary in a mirror. Only 0.5 sends this.
    ScheduleListWith {
        /// Continue after this number; 0 at first.
        after: u64,
    },
    /// Removes a pattern, and the schedules that it made. → `Done`.
    PatternRemove(String),
    /// The patterns after this one. → [`PolicyReply::Patterns`].
    PatternList(String),
    /// Places or releases one owner's hold. → `Done`.
    HoldAs {
        /// A volume or a snapshot.
        target: Target,
        /// Whose hold.
        owner: Name,
        /// From now on.
        is_held: bool,
    },
    /// The holds of [`Self::HoldAs`]. → [`PolicyReply::Holds`].
    HoldList {
        /// Continue after this volume or snapshot.
        after: Option<(VolumeId, Option<Epoch>)>,
    },
    /// Checks that a volume can be deleted, and moves it to the trash if it belongs there. → [`PolicyReply::Trash`] with the new entry;
    /// or with none, and then the asker deletes the volume. Refused as `NoSpace` if the pool is so low that the trash would not keep it.
    Trash {
        /// Which.
        volume: Name,
        /// It may have snapshots.
        recursive: bool,
        /// Only check.
        bypass: bool,
    },
    /// Takes a volume out of the trash. → `Volume`.
    Undelete {
        /// Which.
        volume: VolumeId,
        /// Its name from now on.
        name: Name,
    },
    /// Has a volume in the trash deleted for good, in the background. → `Done`.
    Purge(VolumeId),
    /// → [`PolicyReply::Trash`].
    TrashList {
        /// Continue after this volume.
        after: Option<VolumeId>,
    },
    /// Sets for how many milliseconds volumes that are deleted from now on are kept, or only asks. → [`PolicyReply::TrashPeriod`].
    TrashPeriod(Option<u64>),
    /// Creates snapshots at one instant, while the nodes that write the volumes have their guests frozen. Answered like a plain create.
    CreateFrozen {
        /// 1 to [`SNAPSHOTS_PER_CREATE_MAX`].
        targets: Vec<Target>,
        /// Makes a repetition harmless.
        token: RequestToken,
    },
    /// From a node that has a freeze hook, with the job that it holds and the hook's result. → [`PolicyReply::Freeze`], when the node has
    /// another job than that, or after some seconds.
    AwaitFreeze(Option<(FreezeId, Result<(), String>)>),
    /// Creates a volume or snapshots, with labels from their first instant. Answered like the plain request.
    CreateLabelled(Creation, Labels),
    /// Changes labels, or only asks for them. → [`PolicyReply::Labels`] with one row.
    Label {
        /// Whose labels.
        of: ObjectId,
        /// Keys with their new values. `None` removes a label.
        changes: Vec<(String, Option<String>)>,
        /// Changes nothing unless this key has this value, or none.
        only_if: Option<(String, Option<String>)>,
    },
    /// The labels of all volumes outside the trash, or of their snapshots. → [`PolicyReply::Labels`].
    LabelList {
        /// Which of the two.
        of_snapshots: bool,
        /// Continue after this volume or snapshot.
        after: Option<ObjectId>,
    },
    /// Deletes a volume and keeps its snapshots. Answered like a plain delete that is deferred.
    DeleteKeepingSnapshots(Name),
    /// Takes or renews, for a client's lease, the turn to make the scheduled backups to a repository. → `Done`, or refused as busy.
    BackupTurn {
        /// Which.
        repository: Name,
        /// Identifies the asking process, across its sessions.
        runner: RequestToken,
        /// It has had the turn until now, perhaps from an earlier server.
        renews: bool,
    },
    /// The snapshots that belong to a volume's schedule, including those that something keeps from being pruned now.
    /// → [`PolicyReply::Snapshots`].
    ScheduledList {
        /// Which.
        volume: VolumeId,
        /// Continue after this snapshot.
        after: Option<Epoch>,
    },
    /// Changes nothing, and is refused whenever [`Self::Trash`] without `bypass` would be. → `Done`.
    TrashPreview {
        /// Which.
        volume: Name,
        /// It may have snapshots.
        recursive: bool,
    },
    /// The schedules, also with the volumes that they skip because these are not primary. → [`PolicyReply::SchedulesWith`].
    ScheduleListAll {
        /// Continue after this number; 0 at first.
        after: u64,
    },
}

/// Identifies a freeze: the server's term, and a number within it.
pub type FreezeId = (Term, u64);

impl PolicyRequest {
    pub(crate) fn check(&self) -> Result<(), &'static str> {
        match self {
            Self::Introduce { user } if user.len() > NAME_BYTES_MAX => Err("length of a user's name"),
            Self::ScheduleSetWith { scope, rule, .. } | Self::SchedulePreview { scope, rule, .. }
                if !scope.is_valid() || !rule.is_valid() =>
            {
                Err("a schedule's volumes or rule")
            }
            Self::ScheduleSetWith { options, .. } if !options.is_valid() => Err("a schedule's options"),
            Self::PatternRemove(pattern) if !is_pattern(pattern) => Err("a pattern"),
            Self::TrashPeriod(Some(period_ms)) if period_ms > EVERY_MS.end() => Err("the trash's period"),
            Self::CreateFrozen { targets, .. }
                if !(1..=SNAPSHOTS_PER_CREATE_MAX).contains(&targets.len()) =>
            {
                Err("number of snapshots")
            }
            Self::AwaitFreeze(Some((_, Err(why)))) if why.len() > TEXT_BYTES_MAX => Err("length of a reason"),
            Self::CreateLabelled(creation, labels) => {
                label::check(labels, creation.objects()).and_then(|()| creation.clone().into_plain().check())
            }
            _ => Ok(()),
        }
    }

    /// Whether it changes durable state.
    #[must_use]
    pub fn is_mutating(&self) -> bool {
        match self {
            Self::ScheduleRemove { .. }
            | Self::Hold { .. }
            | Self::Verified { .. }
            | Self::ScheduleSetWith { .. }
            | Self::PatternRemove(_)
            | Self::HoldAs { .. }
            | Self::Trash { .. }
            | Self::Undelete { .. }
            | Self::Purge(_)
            | Self::TrashPeriod(Some(_))
            | Self::CreateFrozen { .. }
            | Self::CreateLabelled(..)
            | Self::DeleteKeepingSnapshots(_) => true,
            Self::Label { changes, .. } => !changes.is_empty(),
            Self::Limit { iops, bytes_per_second, .. } => iops.is_some() || bytes_per_second.is_some(),
            _ => false,
        }
    }
}

/// A list is one page, in order. The asker continues after its last row, until a page is empty.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum PolicyReply {
    /// Keeps the number of a reply that no supported release sends.
    Retired(super::Never),
    /// By volume id and epoch.
    Marked(Vec<Marked>),
    /// The volume's limit from now on.
    Limit(Limit),
    /// By volume id.
    Usage(Vec<Usage>),
    /// Oldest first.
    History(Vec<Event>),
    /// By volume id and epoch.
    Snapshots(Vec<((VolumeId, Epoch), Target)>),
    /// By number.
    SchedulesWith(Vec<(ScheduleInfo, ScheduleDetails)>),
    /// By pattern.
    Patterns(Vec<(String, Rule, ScheduleOptions)>),
    /// By volume id and epoch.
    Holds(Vec<Held>),
    /// By volume id.
    Trash(Vec<TrashInfo>),
    /// In milliseconds; 0 if the trash is off.
    TrashPeriod(u64),
    /// The job that the node is to hold, with the volumes whose guests it freezes. `None` thaws.
    Freeze(Option<(FreezeId, Vec<Name>)>),
    /// By volume id and epoch.
    Labels(Vec<(ObjectId, Labels)>),
}

/// What is shown of a schedule beside its [`ScheduleInfo`].
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ScheduleDetails {
    /// Its options.
    pub options: ScheduleOptions,
    /// The pattern that made it.
    pub pattern: Option<String>,
    /// Why the last run took its snapshots without the freeze.
    pub unfrozen_because: Option<String>,
}

/// A volume or snapshot with holds that have owners.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Held {
    /// Its identity.
    pub id: (VolumeId, Option<Epoch>),
    /// Its name.
    pub target: Target,
    /// 1 to [`OWNERS_MAX`], sorted.
    pub owners: Vec<Name>,
}

/// A volume in the trash.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct TrashInfo {
    /// Which.
    pub volume: VolumeId,
    /// The name that it had.
    pub name: Name,
    /// The name under which its clones list it, if it has any.
    pub parent_name: Option<Name>,
    /// Its size.
    pub size_bytes: u64,
    /// The number of its snapshots.
    pub snapshots: u64,
    /// When it was deleted.
    pub deleted: WallMillis,
    /// When it will be deleted for good, if a server runs until then.
    pub expires: WallMillis,
}

/// A schedule, as shown.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ScheduleInfo {
    /// Identifies it among those that exist.
    pub number: u64,
    /// Snapshotted at one instant.
    pub volumes: Vec<Name>,
    /// Its rule.
    pub rule: Rule,
    /// Its last successful run.
    pub last_run: Option<WallMillis>,
    /// In the past while a run is being missed.
    pub next_run: WallMillis,
    /// Why the run that is due has not succeeded.
    pub missed_because: Option<String>,
}

/// A snapshot with marks.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Marked {
    /// Its identity.
    pub snapshot: (VolumeId, Epoch),
    /// Its name.
    pub target: Target,
    /// At least one is set.
    pub marks: Marks,
}

/// What a volume takes, and may take.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Usage {
    /// Which.
    pub volume: VolumeId,
    /// Space in the pool, including that of its snapshots.
    pub used_bytes: u64,
    /// Its limit.
    pub limit: Limit,
}

/// One entry of the history.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Event {
    /// Grows by one with each entry.
    pub number: u64,
    /// By the server's clock.
    pub at: WallMillis,
    /// Who did it.
    pub actor: Actor,
    /// The command that does the same, such as `snapshot delete`; at most [`NAME_BYTES_MAX`] bytes.
    pub action: String,
    /// What it was done to, as that command's arguments; at most [`OBJECT_BYTES_MAX`] bytes.
    pub object: String,
}

impl Event {
    /// Whether its texts are within their limits.
    #[must_use]
    pub fn is_bounded(&self) -> bool {
        let user = if let Actor::Operator { user: Some(user), .. } = &self.actor { user.len() } else { 0 };
        user.max(self.action.len()) <= NAME_BYTES_MAX && self.object.len() <= OBJECT_BYTES_MAX
    }
}

/// Who caused an [`Event`].
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Actor {
    /// A command or another program.
    Operator {
        /// As it introduced itself, if it did.
        user: Option<String>,
        /// Its node.
        node: Name,
        /// Its process on that node.
        pid: u32,
    },
    /// A schedule.
    Schedule,
    /// The server, to free space in a full pool.
    FullPool,
    /// The server, because a volume of a lost node was wanted.
    Fencing,
}
