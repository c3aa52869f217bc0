//! The command line of `csnap snapshot`.

use clap::Subcommand;
use csnap::{Name, Selector, SnapshotRange, Target};

use super::label::{LabelChanges, LabelFilter, NewLabels};
use super::value::{self, Owner};

#[derive(Debug, Subcommand)]
pub(crate) enum Snapshot {
    /// Create snapshots atomically.
    ///
    /// All snapshots capture the same instant, even across volumes. If one cannot be created, none is. With
    /// --json, prints one line per snapshot; `took_us` is the time that the server took, including the drain
    /// of guest writes. If a lost node has a volume attached, the snapshot fences that node, which needs --force
    /// if it can stop a guest.
    Create {
        /// Snapshots to create, as VOL@SNAP; at most 1024. A snapshot name must not contain `..`.
        #[arg(required = true, value_parser = value::new_snapshot)]
        targets: Vec<Target>,
        /// Succeed without a change if all the snapshots exist. If only some do, the command still fails, because the others
        /// could not capture the same instant.
        #[arg(long)]
        if_not_exists: bool,
        /// Freeze the guests' file systems meanwhile, with the `freeze-hook` of each node that has one of the volumes attached.
        #[arg(long)]
        freeze: bool,
        #[command(flatten)]
        labels: NewLabels,
        #[command(flatten)]
        consent: super::consent::Consent,
    },
    /// List snapshots.
    #[command(visible_alias = "ls")]
    List {
        /// List only the snapshots of this volume.
        volume: Option<Name>,
        #[command(flatten)]
        filter: LabelFilter,
    },
    /// Set or remove labels of a snapshot, and print its labels.
    Label {
        /// Snapshot to label, as VOL@SNAP.
        #[arg(value_parser = value::snapshot)]
        target: Selector,
        #[command(flatten)]
        changes: LabelChanges,
    },
    /// Show the properties of a snapshot, including its priority.
    Show {
        /// Snapshot to show, as VOL@SNAP.
        #[arg(value_parser = value::snapshot)]
        target: Selector,
    },
    /// Delete snapshots.
    ///
    /// Snapshots are deleted in order. The command stops at the first one that is refused; the earlier ones
    /// stay deleted. Space is reclaimed in the background. A snapshot that has clones is renamed to
    /// SNAP.deleted-N, which frees its name, and is removed with its last clone.
    #[command(visible_alias = "rm")]
    Delete {
        /// VOL@SNAP, or VOL@OLDER..SNAP for both snapshots and all between them.
        #[arg(required = true, value_name = "VOL@SNAP")]
        targets: Vec<SnapshotRange>,
        /// Delete a snapshot even if it is attached, so that its readers get I/O errors, or if only a date names it.
        #[arg(long)]
        force: bool,
        /// Delete nothing; print how much space deleting all the given snapshots would free, and the losses that need --force.
        #[arg(long)]
        dry_run: bool,
        /// Skip a snapshot or range that does not exist.
        #[arg(long)]
        if_exists: bool,
    },
    /// Protect snapshots from deletion.
    ///
    /// No schedule, full pool or `snapshot delete` removes a held snapshot until `csnap snapshot release`.
    Hold {
        /// Snapshots to hold, as VOL@SNAP.
        #[arg(required = true, value_parser = value::snapshot)]
        targets: Vec<Selector>,
        #[command(flatten)]
        owner: Owner,
    },
    /// Remove the hold of snapshots.
    Release {
        /// Snapshots to release, as VOL@SNAP.
        #[arg(required = true, value_parser = value::snapshot)]
        targets: Vec<Selector>,
        #[command(flatten)]
        owner: Owner,
    },
    /// Read snapshots and compare each with its recorded BLAKE3 hash.
    ///
    /// Reads bypass the host's page cache. The printed hash equals `b3sum` of a raw image of the snapshot, in
    /// any pool and layout. The first run records the hash. If a later run differs, the storage has corrupted
    /// the snapshot: the command names it and exits with status 1.
    ///
    /// When a snapshot follows an older one of the same volume and size, only the changed ranges are read.
    /// They are read in units of 16 KiB, or for volumes over 16 GiB in units of up to two millionths of the
    /// size. --json reports the total as `read_bytes`.
    Verify {
        /// Snapshots to verify, as VOL@SNAP.
        #[arg(required = true, value_parser = value::snapshot)]
        targets: Vec<Selector>,
    },
    /// Restore a volume to the contents and size of a snapshot.
    ///
    /// No snapshot is deleted. The previous contents are kept in a new snapshot named before-rollback-TIME;
    /// roll back to that snapshot to undo. A volume that a guest owns or a tool has open needs --force, and a guest
    /// must be reset afterwards.
    Rollback {
        /// Snapshot to roll back to, as VOL@SNAP.
        #[arg(value_parser = value::snapshot)]
        target: Selector,
        /// Discard the previous contents. Their snapshot stays only if the command is interrupted.
        #[arg(long)]
        no_undo: bool,
        #[command(flatten)]
        consent: super::consent::Consent,
    },
    /// Rename a snapshot.
    Rename {
        /// Snapshot to rename, as VOL@SNAP.
        #[arg(value_parser = value::snapshot)]
        target: Selector,
        /// New name, without the VOL@ prefix.
        to: Name,
    },
    /// Set the order in which snapshots are dropped when the pool is full.
    ///
    /// Applies only with `on_full = "drop-snapshots"`.
    Priority {
        /// The snapshot, as VOL@SNAP.
        #[arg(value_parser = value::snapshot)]
        target: Selector,
        /// -128 to 127; a new snapshot has 0. The lowest priority is dropped first, and 127 is never dropped.
        #[arg(allow_negative_numbers = true)]
        priority: i8,
    },
}
