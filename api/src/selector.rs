//! The ways in which people name snapshots: by name, by time, and as a range.

use std::str::FromStr;
use std::time::SystemTime;

use anyhow::Context;
use csnap_admin::text::{exact_utc, system_time};
use csnap_client::Moment;
use csnap_proto::message::operate::SnapshotInfo;
use csnap_proto::{Name, Target, WallMillis};
use time::OffsetDateTime;
use time::format_description::well_known::Iso8601;

use crate::cluster::Cluster;
use crate::error::{Code, Error, Result, fail};
use crate::event::Events;
use crate::session::{Session, expect_snapshot, live};

/// What follows the `@`.
#[derive(Clone, Debug, PartialEq, Eq)]
enum Which {
    Called(Name),
    /// The newest snapshot taken by then, with the text that the user wrote.
    By(Moment, String),
    /// A name that is also a date. It stands for the end of that day in UTC, unless the volume has snapshots with such names.
    Date(Name, Moment),
}

/// The end of the day in UTC, if `name` is a date such as `2027-01-06`.
fn end_of_day(name: &Name) -> Option<Moment> {
    (name.as_str().len() == "2027-01-06".len()).then(|| format!("{name}T23:59:59Z").parse().ok()).flatten()
}

impl FromStr for Which {
    type Err = Error;

    fn from_str(text: &str) -> Result<Self> {
        if Moment::is_meant_by(text) {
            Ok(Self::By(text.parse().map_err(|why| Error::new(Code::Invalid, why))?, text.to_owned()))
        } else {
            let name: Name = text.parse()?;
            Ok(end_of_day(&name)
                .map_or_else(|| Self::Called(name.clone()), |end| Self::Date(name.clone(), end)))
        }
    }
}

impl Which {
    /// Decides whether a date is a name or a time, by the names of the volume's snapshots.
    fn among<'a>(&self, names: impl IntoIterator<Item = &'a Name>) -> Self {
        match self {
            Self::Date(name, _) if names.into_iter().any(|name| end_of_day(name).is_some()) => {
                Self::Called(name.clone())
            }
            Self::Date(name, end) => Self::By(*end, name.to_string()),
            other => other.clone(),
        }
    }

    fn of(&self, snapshots: &[SnapshotInfo]) -> Self {
        self.among(snapshots.iter().filter_map(|snapshot| snapshot.target.snapshot.as_ref()))
    }

    fn find<'a>(&self, snapshots: &'a [SnapshotInfo]) -> Option<&'a SnapshotInfo> {
        let name = match self.of(snapshots) {
            Self::Called(name) | Self::Date(name, _) => Some(name),
            Self::By(moment, _) => moment.newest_of(snapshots.iter().cloned())?.target.snapshot,
        };
        snapshots.iter().find(|snapshot| snapshot.target.snapshot == name)
    }

    /// The same, with an error if there is none. The user is told which snapshot a time means.
    fn expect(&self, volume: &Name, snapshots: &[SnapshotInfo], events: &Events) -> anyhow::Result<Target> {
        match (self.find(snapshots), self.of(snapshots)) {
            (Some(found), Self::By(moment, text)) => {
                let is_twin =
                    |other: &&SnapshotInfo| other.created == found.created && other.epoch != found.epoch;
                if let Some(twin) =
                    snapshots.iter().find(is_twin).filter(|_| moment == Moment::At(found.created))
                {
                    fail!(
                        Invalid,
                        "{} and {} were both taken at {text}; give the name",
                        twin.target,
                        found.target
                    );
                }
                events.notice(&format!("{volume}@{text} is {}", found.target));
                Ok(found.target.clone())
            }
            (Some(found), _) => Ok(found.target.clone()),
            (None, Self::Called(name) | Self::Date(name, _)) => {
                Err(Error::no_such_snapshot(format!("{volume}@{name}")).into())
            }
            (None, Self::By(_, text)) => {
                let oldest = snapshots.iter().map(|snapshot| snapshot.created).min();
                let oldest = oldest
                    .map(|created| format!("; its oldest was taken at {}", exact_utc(system_time(created))));
                fail!(NotFound, "{volume} has no snapshot as old as {text}{}", oldest.unwrap_or_default())
            }
        }
    }
}

/// `VOL`, `VOL@SNAP` or `VOL@TIME`. A time stands for the newest snapshot taken by then. So does a date, which includes its whole day in
/// UTC, unless the volume has snapshots that are named by dates.
///
/// ```no_run
/// # async fn run(cluster: csnap::Cluster) -> csnap::Result<()> {
/// let yesterday = cluster.resolve(&"vm1@-24h".parse()?).await?;
/// let november = cluster.resolve(&"vm1@2026-11-20T10:00Z".parse()?).await?;
/// # Ok(()) }
/// ```
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Selector {
    volume: Name,
    snapshot: Option<Which>,
}

impl FromStr for Selector {
    type Err = Error;

    fn from_str(text: &str) -> Result<Self> {
        let (volume, snapshot) =
            text.split_once('@').map_or((text, None), |(volume, which)| (volume, Some(which)));
        Ok(Self { volume: volume.parse()?, snapshot: snapshot.map(str::parse).transpose()? })
    }
}

impl Selector {
    /// Whether it names a snapshot, and not a volume.
    #[must_use]
    pub fn is_snapshot(&self) -> bool {
        self.snapshot.is_some()
    }

    pub(crate) fn is_of(&self, volume: &Name) -> bool {
        self.volume == *volume
    }

    /// Decides whether a date is a name or a time, by the names of the volume's snapshots.
    pub(crate) fn among<'a>(self, names: impl IntoIterator<Item = &'a Name>) -> Self {
        Self { snapshot: self.snapshot.map(|which| which.among(names)), ..self }
    }

    /// Whether it can mean this snapshot. A volume's name admits each of its snapshots.
    pub(crate) fn admits(&self, snapshot: &Target, created: WallMillis) -> bool {
        let admits = |which: &Which| match which {
            Which::Called(name) | Which::Date(name, _) => snapshot.snapshot.as_ref() == Some(name),
            Which::By(moment, _) => created <= moment.resolve(),
        };
        self.volume == snapshot.volume && self.snapshot.as_ref().is_none_or(admits)
    }
}

impl Cluster {
    /// The volume or snapshot that a selector means now. Only a time or a date is looked up; a name need not exist.
    pub async fn resolve(&self, selector: &Selector) -> Result<Target> {
        let volume = &selector.volume;
        match &selector.snapshot {
            None => Ok(live(volume)),
            Some(Which::Called(name)) => Ok(Target { volume: volume.clone(), snapshot: Some(name.clone()) }),
            Some(by_time) => {
                let mut session = self.session().await?;
                let snapshots = session.snapshots(Some(volume)).await;
                Ok(by_time.expect(volume, &session.finish(snapshots).await?, &self.events)?)
            }
        }
    }
}

/// `VOL@SNAP` or `VOL@OLDER..SNAP`. Each snapshot may be given as a time, as in a [`Selector`].
///
/// ```
/// use csnap::SnapshotRange;
///
/// # fn main() -> csnap::Result<()> {
/// let week: SnapshotRange = "vm1@-7d..friday".parse()?;
/// let one = SnapshotRange::single(&"vm1@friday".parse()?)?;
/// assert!("vm1".parse::<SnapshotRange>().is_err());
/// # Ok(()) }
/// ```
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct SnapshotRange {
    volume: Name,
    /// A name may end in a dot, and one that an older release created may contain two. So a text can have several readings, and the
    /// first whose snapshots exist is meant. There is at least one.
    readings: Vec<(Option<Which>, Which)>,
}

impl FromStr for SnapshotRange {
    type Err = Error;

    fn from_str(text: &str) -> Result<Self> {
        let Some((volume, names)) = text.split_once('@') else {
            fail!(Invalid, "expected a snapshot name, VOL@SNAP")
        };
        let dots = (0..names.len()).filter(|at| names.as_bytes()[*at..].starts_with(b".."));
        let ranges = dots.map(|at| Ok((Some(names[..at].parse()?), names[at + 2..].parse()?)));
        let all: Vec<Result<_>> =
            std::iter::once(names.parse().map(|one| (None, one))).chain(ranges).collect();
        let readings: Vec<_> = all.iter().flatten().cloned().collect();
        match all.into_iter().next_back() {
            Some(Err(why)) if readings.is_empty() => Err(why),
            _ => Ok(Self { volume: volume.parse()?, readings }),
        }
    }
}

impl SnapshotRange {
    /// Exactly this snapshot, even if its name looks like a range.
    pub fn single(snapshot: &Target) -> Result<Self> {
        expect_snapshot(snapshot)?;
        let readings = snapshot.snapshot.iter().map(|name| (None, Which::Called(name.clone()))).collect();
        Ok(Self { volume: snapshot.volume.clone(), readings })
    }

    /// If this range begins at a time or a date: the snapshots from that instant on, up to the end of the range, oldest first.
    pub(crate) async fn since_time(&self, session: &mut Session) -> anyhow::Result<Option<Vec<Target>>> {
        let [(Some(older @ (Which::By(..) | Which::Date(..))), newer)] =
            &self.readings[self.readings.len() - 1..]
        else {
            return Ok(None);
        };
        let snapshots = session.snapshots(Some(&self.volume)).await?;
        let is_one_name =
            |(older, only): &(Option<Which>, Which)| older.is_none() && only.find(&snapshots).is_some();
        let Which::By(moment, text) = older.of(&snapshots) else { return Ok(None) };
        if self.readings.iter().any(is_one_name) {
            return Ok(None);
        }
        // A moment is the end of its second, and the text is the beginning.
        let typed = [text.clone(), format!("{text}T00:00Z")]
            .into_iter()
            .find_map(|text| OffsetDateTime::parse(&text, &Iso8601::DEFAULT).ok());
        let start = typed.map_or_else(|| system_time(moment.resolve()), SystemTime::from);
        let last = newer.expect(&self.volume, &snapshots, &session.events)?;
        let through = snapshots.iter().position(|it| it.target == last).map_or(0, |at| at + 1);
        let within =
            snapshots[..through].iter().filter(|it| system_time(it.created) >= start && !it.is_deleted());
        match Vec::from_iter(within.map(|it| it.target.clone())) {
            none if none.is_empty() => {
                fail!(NotFound, "{} has no snapshot from {text} up to {last}", self.volume)
            }
            within => Ok(Some(within)),
        }
    }

    /// The name that this is, if it is also a date.
    pub(crate) fn date(&self) -> Option<Target> {
        let [(None, Which::Date(name, _))] = &self.readings[..] else { return None };
        Some(Target { volume: self.volume.clone(), snapshot: Some(name.clone()) })
    }

    /// The older snapshot, if this is a range, and the newer one.
    pub(crate) async fn resolve(&self, session: &mut Session) -> anyhow::Result<(Option<Target>, Target)> {
        let volume = &self.volume;
        if let [(None, Which::Called(name))] = &self.readings[..] {
            return Ok((None, Target { volume: volume.clone(), snapshot: Some(name.clone()) }));
        }
        let snapshots = session.snapshots(Some(volume)).await?;
        let exists = |(older, newer): &&(Option<Which>, Which)| {
            older.iter().chain([newer]).all(|which| which.find(&snapshots).is_some())
        };
        let (older, newer) =
            self.readings.iter().find(exists).or(self.readings.last()).context("a range has a reading")?;
        let older =
            older.as_ref().map(|older| older.expect(volume, &snapshots, &session.events)).transpose()?;
        Ok((older, newer.expect(volume, &snapshots, &session.events)?))
    }
}
