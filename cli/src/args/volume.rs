//! The command line of `csnap volume`.

use std::path::PathBuf;

use clap::builder::{PossibleValue, PossibleValuesParser, TypedValueParser};
use clap::{ArgGroup, Args, Subcommand};
use csnap::{Format, NewSize};
use csnap_proto::message::label::is_sector_size;
use csnap_proto::{ChunkSize, Name, quantity};

use super::consent::Consent;
use super::label::{LabelChanges, LabelFilter, NewLabels};
use super::value::{self, Layout, Owner};

#[derive(Debug, Subcommand)]
pub(crate) enum Volume {
    /// Create a volume: empty, copied from an image or snapshot, or on an existing device.
    Create(VolumeCreate),
    /// List volumes.
    #[command(visible_alias = "ls")]
    List(LabelFilter),
    /// Set or remove labels of a volume, and print its labels.
    Label {
        /// Volume to label.
        name: Name,
        #[command(flatten)]
        changes: LabelChanges,
    },
    /// Draw volumes with their snapshots, and the clones of those.
    Tree {
        /// Draw only this volume and what descends from it.
        name: Option<Name>,
    },
    /// Show the properties of a volume.
    Show {
        /// Volume to show.
        name: Name,
    },
    /// Grow or shrink a volume.
    ///
    /// A volume can grow while it is attached, but must be detached to shrink, and every shrink needs --force. csnap never resizes an adopted
    /// origin (--origin). Grow the origin before the volume. Truncate the origin, or write past the volume's
    /// end, only after the volume has shrunk and no snapshot of the larger size remains.
    Resize {
        /// Volume to resize.
        name: Name,
        /// New size, such as 20G or 1.5T. With a sign, the change: +10G grows the volume, and -10G shrinks it.
        #[arg(long, value_parser = parse_new_size, allow_hyphen_values = true)]
        size: NewSize,
        #[command(flatten)]
        consent: Consent,
    },
    /// Rename a volume.
    ///
    /// Running guests and kernel devices keep the volume, even if they reconnect under the old name. New clients must use the new
    /// name. The command needs --force if the volume would leave the pattern that makes its backups.
    Rename {
        /// Current name.
        from: Name,
        /// New name.
        to: Name,
        #[command(flatten)]
        consent: Consent,
    },
    /// Move a detached volume to another pool, with its snapshots, labels, limits and schedule.
    ///
    /// The volume is deleted from its pool only when the copy is complete. After an interruption, repeat the command. A clone arrives as an
    /// independent volume.
    Move {
        /// Volume to move.
        name: Name,
        /// The pool that gets it.
        #[arg(long, value_name = "POOL")]
        to: String,
    },
    /// Replace a detached volume by an encrypted copy, with its snapshots.
    ///
    /// The pool needs room for both. After an interruption, repeat the command. A clone becomes an independent volume, and the volume's own
    /// clones stay unencrypted.
    Encrypt {
        /// Volume to encrypt.
        name: Name,
    },
    /// Delete a detached volume.
    ///
    /// The name is free at once. The volume goes to the trash, if that is on. Data that clones depend on stays until the last of them is
    /// gone. A volume with an adopted origin (--origin) never goes to the trash, and the origin is left untouched.
    #[command(visible_alias = "rm")]
    Delete {
        /// Volume to delete.
        name: Name,
        /// Succeed if the volume does not exist.
        #[arg(long)]
        if_exists: bool,
        /// Delete its snapshots too. Nothing is deleted if one of them is held or attached. Clones stay.
        #[arg(long, short)]
        recursive: bool,
        /// Delete for good, without the trash. Needed if the trash is on and cannot keep the volume, as in a pool that is low on space.
        #[arg(long)]
        now: bool,
        /// Change nothing, and list the losses that need --now.
        #[arg(long)]
        dry_run: bool,
        /// Delete the volume for good, and keep its snapshots as NAME.deleted-ID@SNAP. Its space returns with the last of them. While the trash
        /// is on, this needs --now.
        #[arg(long, conflicts_with = "recursive")]
        keep_snapshots: bool,
    },
    /// Bring a volume back from the trash, with its snapshots, limits and schedule.
    Undelete {
        /// The name that the volume had, or its ID in `csnap trash list`.
        #[arg(value_name = "NAME")]
        volume: String,
        /// Give it this name.
        #[arg(long = "as", value_name = "NEW")]
        new_name: Option<Name>,
        #[command(flatten)]
        consent: Consent,
    },
    /// Protect volumes from deletion.
    ///
    /// A held volume can still be written, grown and rolled back, but not shrunk. Its snapshots are not held.
    Hold {
        /// Volumes to hold.
        #[arg(required = true)]
        names: Vec<Name>,
        #[command(flatten)]
        owner: Owner,
    },
    /// Remove a hold of volumes.
    Release {
        /// Volumes to release.
        #[arg(required = true)]
        names: Vec<Name>,
        #[command(flatten)]
        owner: Owner,
    },
    /// Limit the requests and bytes per second of a volume, or show its limits.
    ///
    /// A change applies at once to a running guest. Requests over the limit wait; none fails. Each node that exports the
    /// volume applies the limit by itself. The volume's snapshots and clones are not limited.
    Limit {
        /// Volume to limit.
        name: Name,
        /// Most reads, writes, trims and zeroings per second, such as 500 or 2k; or `unlimited`.
        #[arg(long, value_name = "N", value_parser = quantity::iops)]
        iops: Option<u64>,
        /// Most bytes read and written per second, such as 100M; or `unlimited`.
        #[arg(long, value_name = "SIZE", value_parser = value::rate)]
        bandwidth: Option<u64>,
    },
    /// Make a clone independent of its parent by copying the data that they share.
    ///
    /// The clone can stay attached, and keeps its snapshots. If the command is interrupted, the volume
    /// remains a clone with the same contents.
    Flatten {
        /// Clone to flatten.
        name: Name,
    },
    /// Accept a restored or moved file as the origin of a detached volume.
    ///
    /// Needed after the pool or an adopted origin (--origin) was restored from a backup. Both must be of the same
    /// time. The command checks the origin's size, and reads every snapshot that `csnap snapshot verify` has
    /// recorded a hash for. If one differs, the volume stays unusable.
    Readopt {
        /// Volume whose origin was restored.
        name: Name,
        /// The origin's new path. By default it is the old one.
        #[arg(long)]
        origin: Option<PathBuf>,
    },
    /// Free a volume from guests of this node that are no longer connected.
    ///
    /// Needed if a disk was unplugged, or a remote guest was stopped, while it had no connection to
    /// the exporter. A connected guest keeps the volume.
    Disown {
        /// Volume to free.
        name: Name,
    },
}

#[derive(Debug, Args)]
#[command(group = ArgGroup::new("source").args(["origin", "from"]))]
pub(crate) struct VolumeCreate {
    /// Name of the new volume.
    pub(crate) name: Name,
    /// Size, such as 10G, 1.5T or 512MiB. A number without a unit is bytes, and must be at least 1048576. All units are powers of 1024, GB too. Required unless --origin or --from is given.
    #[arg(long, value_parser = parse_size, required_unless_present_any = ["origin", "from"])]
    pub(crate) size: Option<u64>,
    /// How the volume preserves data for its snapshots. The default is thin, except with --origin.
    #[arg(long, value_enum)]
    pub(crate) layout: Option<Layout>,
    /// Chunk size, the unit of copy-on-write: a power of two from 4K to 4M. The default is 4K for a thin
    /// volume, and otherwise `chunk_bytes` in the pool's pool.toml (4K).
    #[arg(long, value_parser = parse_chunk)]
    pub(crate) chunk: Option<u64>,
    /// The logical sector size that guests see: 512 or 4096. The default is that of the source, by its GPT if it is an image, and
    /// otherwise 512.
    #[arg(long, value_name = "BYTES", value_parser = parse_sector)]
    pub(crate) sector_size: Option<u32>,
    /// Adopt this existing block device or raw image without copying it (in-place layout only). The path must
    /// be outside the pool and the same on every node. csnap identifies a file by its inode and a device by
    /// its WWID or logical volume, so it never mistakes another disk for the origin. You must be able to read and write it.
    #[arg(long)]
    pub(crate) origin: Option<PathBuf>,
    /// Copy the contents from this disk image, from standard input (-), or from this snapshot (VOL@SNAP). The image may be
    /// compressed with gzip, xz, zstd, bzip2 or lz4. The copy is
    /// independent of its source. The volume appears when the copy is complete, and is removed if the command
    /// dies. Formats other than raw need qemu-img. In a shared pool, the size is rounded up to a multiple of 512 bytes.
    #[arg(long)]
    pub(crate) from: Option<PathBuf>,
    /// Format of the image. By default it is detected from the content. `raw` takes the bytes as they are, and overrides
    /// every check, also for --origin. Always use it for a disk that an untrusted guest has written.
    #[arg(long, value_parser = format_parser(), requires = "source")]
    pub(crate) format: Option<Format>,
    /// Succeed without a change if a volume of that name exists. Reports each given option that it differs from; contents are not compared.
    #[arg(long)]
    pub(crate) if_not_exists: bool,
    #[command(flatten)]
    pub(crate) labels: NewLabels,
    #[command(flatten)]
    pub(crate) encryption: super::key::Encryption,
}

fn format_parser() -> impl TypedValueParser<Value = Format> {
    let value = |(format, name): &(Format, &'static str)| {
        PossibleValue::new(name).aliases((*format == Format::Vhd).then_some("vpc"))
    };
    PossibleValuesParser::new(Format::ALL.iter().map(value)).try_map(|name| name.parse::<Format>())
}

fn parse_new_size(text: &str) -> Result<NewSize, String> {
    match text.trim().split_at_checked(1) {
        Some(("+", by)) => value::disk_size(by).map(NewSize::Plus),
        Some(("-", by)) => value::disk_size(by).map(NewSize::Minus),
        _ => parse_size(text).map(NewSize::To),
    }
}

/// Of a volume.
fn parse_size(text: &str) -> Result<u64, String> {
    let bytes = value::disk_size(text)?;
    if bytes == 0 { Err("the size must be greater than 0".to_owned()) } else { Ok(bytes) }
}

fn parse_sector(text: &str) -> Result<u32, String> {
    let bytes = u32::try_from(value::size(text)?).ok().filter(|bytes| is_sector_size(*bytes));
    bytes.ok_or_else(|| "the sector size must be 512 or 4096".to_owned())
}

fn parse_chunk(text: &str) -> Result<u64, String> {
    let bytes = value::size(text)?;
    ChunkSize::from_bytes(bytes)
        .map(ChunkSize::bytes)
        .ok_or_else(|| "the chunk size must be a power of two from 4K to 4M".to_owned())
}
