//! Parsers of values that several commands take.

use clap::builder::RangedI64ValueParser;
use clap::{ValueEnum, value_parser};
use csnap::{Selector, Target};
use csnap_admin::text;
use csnap_proto::message::policy::KEEP_MAX;
use csnap_proto::quantity;

use crate::output;

const EXPECTED_SNAPSHOT: &str = "expected a snapshot name, VOL@SNAP";

/// An existing snapshot, by name or by time.
pub(crate) fn snapshot(text: &str) -> Result<Selector, String> {
    let selector = text.parse::<Selector>().map_err(|error| error.to_string())?;
    if selector.is_snapshot() { Ok(selector) } else { Err(EXPECTED_SNAPSHOT.to_owned()) }
}

/// The name of a snapshot that is to be created.
pub(crate) fn new_snapshot(text: &str) -> Result<Target, String> {
    let target = text.parse::<Target>().map_err(|error| error.to_string())?;
    if target.snapshot.is_some() { Ok(target) } else { Err(EXPECTED_SNAPSHOT.to_owned()) }
}

/// A count of a retention rule.
pub(crate) fn count(least: i64) -> RangedI64ValueParser<u32> {
    value_parser!(u32).range(least..=i64::from(KEEP_MAX))
}

/// A size in bytes that may well be small.
pub(crate) fn size(text: &str) -> Result<u64, String> {
    quantity::size(text).inspect(|bytes| explain_unit(text, *bytes))
}

/// The size of a disk in bytes, or a change of it.
pub(crate) fn disk_size(text: &str) -> Result<u64, String> {
    quantity::disk_size(text).inspect(|bytes| explain_unit(text, *bytes))
}

/// Bytes per second; 0 is no limit.
pub(crate) fn rate(text: &str) -> Result<u64, String> {
    quantity::rate(text).inspect(|bytes| explain_unit(text.trim_end().trim_end_matches("/s"), *bytes))
}

/// Tells the user how a unit such as GB was read.
fn explain_unit(text: &str, bytes: u64) {
    if quantity::has_ambiguous_unit(text) {
        output::note(format_args!(
            "{text} is read in powers of 1024, as {}iB ({bytes} bytes)",
            text::size(bytes)
        ));
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub(crate) enum Layout {
    /// The volume stays a raw image. The first write to a chunk after a snapshot waits until the old data is
    /// copied out. On a file system, the data that snapshots share with the volume has no checksums.
    InPlace,
    /// Snapshots have checksums. Writes after a snapshot go to a new layer and wait for no copy-out. A small write copies the rest of
    /// its chunk, a flush waits for the server, and the volume is no longer a single raw image.
    Thin,
}

impl From<Layout> for csnap::Layout {
    fn from(layout: Layout) -> Self {
        match layout {
            Layout::InPlace => Self::InPlace,
            Layout::Thin => Self::Thin,
        }
    }
}

#[derive(Debug, clap::Args)]
pub(crate) struct Owner {
    /// The person or program that the hold belongs to. Each owner's hold is released separately.
    #[arg(long = "owner", id = "owner", value_name = "NAME", default_value = csnap::DEFAULT_OWNER)]
    pub(crate) name: csnap::Name,
}
