//! Snapshots named by time: `VOL@-36h` and `VOL@2026-11-20T10:00Z` mean the newest snapshot taken by then. No snapshot can be called so.
//!
//! A time includes its own second and no more. So `10:00Z` means a snapshot that a schedule took a few milliseconds after the hour, and none
//! that was taken after a mistake at 10:00:30.

use std::str::FromStr;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use csnap_proto::message::operate::SnapshotInfo;
use csnap_proto::{WallMillis, quantity};
use time::OffsetDateTime;
use time::format_description::well_known::Iso8601;

/// A time, or how long ago.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Moment {
    /// This time.
    At(WallMillis),
    /// So long before it is looked up.
    Ago(Duration),
}

impl Moment {
    /// Whether the text after an `@` is meant as a moment rather than as a name.
    #[must_use]
    pub fn is_meant_by(text: &str) -> bool {
        text.starts_with('-') || text.contains(':')
    }

    /// The time that it means now.
    #[must_use]
    pub fn resolve(self) -> WallMillis {
        #[expect(clippy::disallowed_methods, reason = "snapshots are dated by the wall clock")]
        let now = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();
        match self {
            Self::At(moment) => moment,
            Self::Ago(ago) => {
                WallMillis(u64::try_from(now.saturating_sub(ago).as_millis()).unwrap_or(u64::MAX))
            }
        }
    }

    /// The newest of a volume's snapshots that was taken by this moment. A deleted one that clones still need counts only for
    /// its own exact time.
    pub fn newest_of(self, snapshots: impl IntoIterator<Item = SnapshotInfo>) -> Option<SnapshotInfo> {
        let by = self.resolve();
        let taken =
            snapshots.into_iter().filter(|it| it.created == by || it.created < by && !it.is_deleted());
        taken.max_by_key(|snapshot| (snapshot.created, snapshot.epoch))
    }
}

impl FromStr for Moment {
    type Err = &'static str;

    fn from_str(text: &str) -> Result<Self, &'static str> {
        if let Some(ago) = text.strip_prefix('-') {
            return quantity::duration(ago)
                .map(Self::Ago)
                .map_err(|_| "expected an age such as -15m, -12h or -7d");
        }
        let moment = OffsetDateTime::parse(text, &Iso8601::DEFAULT).ok();
        let millis = moment.and_then(|at| u64::try_from(at.unix_timestamp_nanos() / 1_000_000).ok());
        let rest_of_second_ms = if text.contains(['.', ',']) { 0 } else { 999 };
        millis
            .map(|at| Self::At(WallMillis(at + rest_of_second_ms)))
            .ok_or("expected a time with a zone, such as 2026-11-20T10:00Z")
    }
}
