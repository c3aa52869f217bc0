//! How a command names a volume, a snapshot or a range of snapshots, and what such a name means when the command runs.

use std::path::Path;
use std::str::FromStr;

use anyhow::Context;
use csnap_client::Moment;
use csnap_proto::message::operate::SnapshotInfo;
use csnap_proto::{Name, Target};

use crate::commands::snapshot::utc;
use crate::failure::fail;
use crate::operator::Session;
use crate::output;

/// What follows the `@`.
#[derive(Clone, Debug, PartialEq, Eq)]
enum Which {
    Called(Name),
    /// The newest that was taken by then, and how the user wrote that.
    By(Moment, String),
}

impl FromStr for Which {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        if Moment::is_meant_by(text) {
            Ok(Self::By(text.parse()?, text.to_owned()))
        } else {
            name(text).map(Self::Called)
        }
    }
}

impl Which {
    fn find(&self, snapshots: &[SnapshotInfo]) -> Option<Target> {
        let found = match self {
            Self::Called(name) => {
                snapshots.iter().find(|snapshot| snapshot.target.snapshot.as_ref() == Some(name)).cloned()
            }
            Self::By(moment, _) => moment.newest_of(snapshots.iter().cloned()),
        };
        found.map(|snapshot| snapshot.target)
    }

    /// The same, with an error if there is none. The user is told which snapshot a time means.
    fn expect(&self, volume: &Name, snapshots: &[SnapshotInfo]) -> anyhow::Result<Target> {
        match (self.find(snapshots), self) {
            (Some(target), Self::Called(_)) => Ok(target),
            (Some(target), Self::By(_, text)) => {
                output::note(format_args!("{volume}@{text} is {target}"));
                Ok(target)
            }
            (None, Self::Called(name)) => {
                fail!(NotFound, "{volume}@{name} does not exist; see csnap snapshot list")
            }
            (None, Self::By(_, text)) => {
                let oldest = snapshots.iter().map(|snapshot| snapshot.created).min();
                let oldest = oldest.map(|created| format!("; its oldest was taken at {}", utc(created)));
                fail!(NotFound, "{volume} has no snapshot as old as {text}{}", oldest.unwrap_or_default())
            }
        }
    }
}

fn name(text: &str) -> Result<Name, String> {
    Name::new(text).map_err(|error| error.to_string())
}

/// `VOL`, `VOL@SNAP`, or `VOL@TIME`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Named {
    volume: Name,
    snapshot: Option<Which>,
}

impl FromStr for Named {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let (volume, snapshot) =
            text.split_once('@').map_or((text, None), |(volume, which)| (volume, Some(which)));
        Ok(Self { volume: name(volume)?, snapshot: snapshot.map(str::parse).transpose()? })
    }
}

impl Named {
    /// For clap: a snapshot, and not a volume.
    pub(crate) fn snapshot(text: &str) -> Result<Self, String> {
        Some(text.parse::<Self>()?).filter(Self::is_snapshot).ok_or_else(|| EXPECTED_SNAPSHOT.to_owned())
    }

    pub(crate) fn is_snapshot(&self) -> bool {
        self.snapshot.is_some()
    }

    /// Asks the server under `dir` only for a time.
    pub(crate) async fn resolve(&self, dir: &Path) -> anyhow::Result<Target> {
        let volume = self.volume.clone();
        match &self.snapshot {
            None => Ok(Target { volume, snapshot: None }),
            Some(Which::Called(name)) => Ok(Target { volume, snapshot: Some(name.clone()) }),
            Some(by_time) => {
                let mut session = Session::open(dir).await?;
                let snapshots = session.snapshots(Some(&volume)).await?;
                session.close().await;
                by_time.expect(&volume, &snapshots)
            }
        }
    }
}

const EXPECTED_SNAPSHOT: &str = "expected a snapshot name, VOL@SNAP";

/// For clap: the name of a snapshot that is to be created.
pub(crate) fn new_snapshot(text: &str) -> Result<Target, String> {
    let target = text.parse::<Target>().map_err(|error| error.to_string())?;
    if target.snapshot.is_some() { Ok(target) } else { Err(EXPECTED_SNAPSHOT.to_owned()) }
}

/// `VOL@SNAP` or `VOL@OLDER..SNAP`. A name may end in a dot, and one given by another program may contain two. So the text may have
/// several readings, and the first whose snapshots exist is meant.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Span {
    volume: Name,
    /// Each with the older snapshot, if it is a range. There is at least one.
    readings: Vec<(Option<Which>, Which)>,
}

impl FromStr for Span {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let (volume, names) = text.split_once('@').ok_or(EXPECTED_SNAPSHOT)?;
        let dots = (0..names.len()).filter(|at| names.as_bytes()[*at..].starts_with(b".."));
        let ranges = dots.map(|at| Ok((Some(names[..at].parse()?), names[at + 2..].parse()?)));
        let all: Vec<Result<_, String>> =
            std::iter::once(names.parse().map(|one| (None, one))).chain(ranges).collect();
        let readings: Vec<_> = all.iter().flatten().cloned().collect();
        match all.into_iter().next_back() {
            Some(Err(why)) if readings.is_empty() => Err(why),
            _ => Ok(Self { volume: name(volume)?, readings }),
        }
    }
}

impl Span {
    /// The older snapshot, if it is a range, and the newer one.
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
            self.readings.iter().find(exists).or(self.readings.last()).context("a span has a reading")?;
        let older = older.as_ref().map(|older| older.expect(volume, &snapshots)).transpose()?;
        Ok((older, newer.expect(volume, &snapshots)?))
    }
}
