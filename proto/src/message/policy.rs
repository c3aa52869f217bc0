//! Schedules, holds, limits, damage marks and the history: what operators ask about them, and what the server answers.
//!
//! A server accepts changes only in a pool with [`Feature::Policies`](crate::Feature::Policies). An older server closes the connection at
//! any of these requests.

use serde::{Deserialize, Serialize};

use crate::ids::{Epoch, Name, Target, VolumeId};
use crate::limits::{NAME_BYTES_MAX, SNAPSHOTS_PER_CREATE_MAX};
use crate::units::WallMillis;

/// The shortest and the longest interval of a schedule, in milliseconds.
pub const EVERY_MS: std::ops::RangeInclusive<u64> = 1000..=366 * 86_400_000;

/// The most snapshots that one count of a [`Rule`] keeps.
pub const KEEP_MAX: u32 = 10_000;

/// The longest [`Event::object`], in bytes: a rename of one snapshot, with room to spare.
pub const OBJECT_BYTES_MAX: usize = 512;

/// When a schedule takes snapshots, and how many it keeps. Days, weeks and months are in UTC, and weeks begin on Monday.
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

/// See the module.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum PolicyRequest {
    /// Names the user behind this connection, for the history. The server does not verify the name. → `Done`.
    Introduce {
        /// At most [`NAME_BYTES_MAX`] bytes.
        user: String,
    },
    /// Puts volumes into one new schedule, and takes them out of any other. → `Done`.
    ScheduleSet {
        /// 1 to [`SNAPSHOTS_PER_CREATE_MAX`].
        volumes: Vec<Name>,
        /// Must be valid.
        rule: Rule,
    },
    /// Takes a volume out of its schedule. Its snapshots become ordinary ones. → `Done`.
    ScheduleRemove {
        /// Which.
        volume: Name,
    },
    /// → [`PolicyReply::Schedules`].
    ScheduleList {
        /// Continue after this number; 0 at first.
        after: u64,
    },
    /// Places or releases a hold. → `Done`.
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
}

impl PolicyRequest {
    pub(crate) fn check(&self) -> Result<(), &'static str> {
        match self {
            Self::Introduce { user } if user.len() > NAME_BYTES_MAX => Err("length of a user's name"),
            Self::ScheduleSet { volumes, .. } if !(1..=SNAPSHOTS_PER_CREATE_MAX).contains(&volumes.len()) => {
                Err("number of volumes")
            }
            Self::ScheduleSet { rule, .. } if !rule.is_valid() => Err("a schedule's rule"),
            _ => Ok(()),
        }
    }

    /// Whether it changes durable state.
    #[must_use]
    pub fn is_mutating(&self) -> bool {
        match self {
            Self::ScheduleSet { .. }
            | Self::ScheduleRemove { .. }
            | Self::Hold { .. }
            | Self::Verified { .. } => true,
            Self::Limit { iops, bytes_per_second, .. } => iops.is_some() || bytes_per_second.is_some(),
            _ => false,
        }
    }
}

/// A list is one page, in order. The asker continues after its last row, until a page is empty.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum PolicyReply {
    /// By number.
    Schedules(Vec<ScheduleInfo>),
    /// By volume id and epoch.
    Marked(Vec<Marked>),
    /// The volume's limit from now on.
    Limit(Limit),
    /// By volume id.
    Usage(Vec<Usage>),
    /// Oldest first.
    History(Vec<Event>),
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
