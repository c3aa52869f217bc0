//! The command lines of `csnap repo`, `backup` and `restore`.

use std::path::PathBuf;
use std::time::Duration;

use clap::{ArgGroup, Args, Subcommand};
use csnap::{Name, Retention, Selector};
use csnap_proto::quantity;

use super::value::{self, count};

#[derive(Debug, Subcommand)]
pub(crate) enum Repo {
    /// Create a repository in an empty location, and add it to the cluster.
    ///
    /// It is encrypted. Without the passphrase, nobody can restore after the hosts are lost. For S3, the access key comes from
    /// `AWS_ACCESS_KEY_ID` and `AWS_SECRET_ACCESS_KEY`, or is asked for.
    Init(Access),
    /// Add an existing repository to the cluster, or update its location or access key.
    Add(Access),
    /// List this host's repositories.
    #[command(visible_alias = "ls")]
    List,
    /// List the backups in a repository.
    Show {
        #[command(flatten)]
        repository: Named,
        /// Show only the backups of this volume.
        volume: Option<Name>,
    },
    /// Show or change how schedules use a repository.
    ///
    /// The settings are stored in the repository, and apply to every cluster that uses it. Settings that are not given stay as they are.
    Set {
        /// The repository.
        name: Name,
        /// Limit a cluster's scheduled backups together, in bytes per second, such as 10M; or `unlimited`.
        #[arg(long, value_parser = value::rate)]
        rate: Option<u64>,
        /// Verify a share each night, so that all data is read in this many days; 0 turns that off.
        #[arg(long, value_name = "N", value_parser = count(0))]
        verify_days: Option<u32>,
        /// Forget the scheduled backups of a volume this long after it has left the trash, and its snapshots and clones are gone, such as 90d; or `forever`.
        #[arg(long, value_name = "DURATION", value_parser = period)]
        keep_deleted: Option<Duration>,
        #[command(flatten)]
        consent: super::consent::Consent,
    },
    /// Export every backup over NBD, read-only, until Ctrl-C.
    ///
    /// An export is named like a backup in `csnap restore`. Backups that are made later are not served.
    Serve {
        #[command(flatten)]
        repository: Named,
        /// The unix socket to listen on.
        #[arg(long, value_name = "PATH")]
        socket: PathBuf,
    },
    /// Remove backups from the repository's list. All others stay restorable, and `prune` frees the space.
    Forget {
        #[command(flatten)]
        repository: Named,
        /// Backups, as VOL@SNAP or by id. With a --keep option, volumes whose backups are thinned out.
        #[arg(required = true, value_name = "BACKUP")]
        backups: Vec<String>,
        #[command(flatten)]
        keep: Keep,
        /// The names are of deleted volumes; forget all their backups.
        #[arg(long, conflicts_with = "Keep")]
        deleted: bool,
        /// Change nothing; list the backups that would be forgotten.
        #[arg(long)]
        dry_run: bool,
    },
    /// Delete the data that no backup needs. Backups can run meanwhile.
    Prune {
        /// The repository.
        name: Name,
        /// Cancel unfinished backups that have written nothing for this long.
        #[arg(long, value_name = "DURATION", default_value = "1d", value_parser = quantity::long_duration)]
        abandoned_after: Duration,
    },
    /// Check every object, and name each backup that damage affects.
    ///
    /// Exits with status 1 if anything is damaged or missing. In that case, the next backups store the affected data again.
    Verify {
        /// The repository.
        name: Name,
        /// Check only that the data is there, without reading it.
        #[arg(long)]
        quick: bool,
    },
    /// Change a repository's passphrase. Other hosts need no change.
    Passphrase {
        /// The repository.
        name: Name,
        /// Read the new passphrase from this file, instead of asking for it.
        #[arg(long, value_name = "FILE")]
        passphrase_file: Option<PathBuf>,
    },
    /// Remove a repository and its key from the cluster. Its backups stay.
    ///
    /// Needs --force while a schedule backs up to the repository, because those backups end. A repository that was added with --this-host is removed from this host only.
    #[command(visible_alias = "rm")]
    Remove {
        /// The repository.
        name: Name,
        #[command(flatten)]
        consent: super::consent::Consent,
    },
}

/// `forever` is the longest duration.
fn period(text: &str) -> Result<Duration, String> {
    if text.eq_ignore_ascii_case("forever") {
        return Ok(Duration::MAX);
    }
    Some(quantity::long_duration(text)?)
        .filter(|period| !period.is_zero())
        .ok_or("give a time above 0, such as 90d, or forever".to_owned())
}

#[derive(Debug, Args)]
pub(crate) struct Named {
    /// The repository.
    pub(crate) name: Name,
    /// Use only the backups of the cluster with this id.
    #[arg(long, value_name = "ID")]
    pub(crate) cluster: Option<String>,
}

#[derive(Debug, Args)]
pub(crate) struct Access {
    /// Its name; at most 40 characters.
    pub(crate) name: Name,
    /// `s3://BUCKET/PREFIX`, or a directory.
    pub(crate) location: String,
    /// The S3 server, such as `https://s3.eu-central-1.amazonaws.com`. There is no default.
    #[arg(long, value_name = "URL")]
    pub(crate) endpoint: Option<String>,
    /// The bucket's region.
    #[arg(long, default_value = "us-east-1", requires = "endpoint")]
    pub(crate) region: String,
    /// Trust the certificates in this PEM file, instead of the system's.
    #[arg(long, value_name = "FILE", requires = "endpoint")]
    pub(crate) ca_file: Option<PathBuf>,
    /// Reach the server through this HTTP proxy, such as `http://proxy:3128`.
    #[arg(long, value_name = "URL", requires = "endpoint")]
    pub(crate) proxy: Option<String>,
    /// Address the bucket as BUCKET.HOST, instead of HOST/BUCKET.
    #[arg(long, requires = "endpoint")]
    pub(crate) virtual_host: bool,
    /// Get access keys from the metadata service of this EC2 instance.
    #[arg(long, requires = "endpoint")]
    pub(crate) instance_role: bool,
    /// Read the passphrase from this file, instead of asking for it.
    #[arg(long, value_name = "FILE")]
    pub(crate) passphrase_file: Option<PathBuf>,
    /// The repository has no passphrase, and anyone with access can read it.
    #[arg(long, conflicts_with = "passphrase_file")]
    pub(crate) no_encryption: bool,
    /// Keep these settings to this host, and never replace them with the cluster's. Use it for an access key that may delete.
    #[arg(long)]
    pub(crate) this_host: bool,
}

#[derive(Debug, Args)]
pub(crate) struct Keep {
    /// Keep only the newest N of each volume, and those that the next options keep.
    #[arg(long, value_name = "N", value_parser = count(1))]
    keep: Option<u32>,
    /// Keep the first of each of the last N days that have one.
    #[arg(long, value_name = "N", value_parser = count(0))]
    keep_daily: Option<u32>,
    /// Keep the first of each of the last N weeks that have one.
    #[arg(long, value_name = "N", value_parser = count(0))]
    keep_weekly: Option<u32>,
    /// Keep the first of each of the last N months that have one.
    #[arg(long, value_name = "N", value_parser = count(0))]
    keep_monthly: Option<u32>,
}

impl Keep {
    pub(crate) fn retention(&self) -> Retention {
        Retention::new(
            [self.keep, self.keep_daily, self.keep_weekly, self.keep_monthly].map(Option::unwrap_or_default),
        )
    }
}

#[derive(Debug, Args)]
pub(crate) struct Backup {
    /// Snapshot to copy, as VOL@SNAP.
    #[arg(value_parser = value::snapshot)]
    snapshot: Selector,
    /// The image file, or a block device. With --repo, further snapshots.
    #[arg(required_unless_present = "repo")]
    file: Vec<PathBuf>,
    /// Back up to this repository.
    #[arg(long, value_name = "NAME")]
    repo: Option<Name>,
    /// Limit the average rate of the upload, in bytes per second, such as 10M.
    #[arg(long, value_parser = value::rate, requires = "repo")]
    pub(crate) rate: Option<u64>,
    /// Replace a file that is not this volume's unchanged backup, overwrite a device, or store an encrypted volume without encryption.
    #[arg(long)]
    pub(crate) force: bool,
    /// Change nothing, and list the losses that need --force.
    #[arg(long)]
    pub(crate) dry_run: bool,
    /// Keep schedules from pruning the snapshot until the next backup. Give each file of one volume a NAME of its own. A backup
    /// to a repository always does this.
    #[arg(long, value_name = "NAME", num_args = 0..=1, require_equals = true, default_missing_value = "default")]
    pub(crate) keep_base: Option<Name>,
}

/// What is meant by `csnap backup`.
pub(crate) enum BackupUse<'a> {
    File(&'a Selector, &'a PathBuf),
    Repository(Vec<Selector>, &'a Name),
}

impl Backup {
    pub(crate) fn usage(&self) -> Result<BackupUse<'_>, String> {
        match (&self.repo, &self.file[..]) {
            (None, [file]) => Ok(BackupUse::File(&self.snapshot, file)),
            (None, _) => {
                Err("csnap backup takes one snapshot and one file, or snapshots and --repo".to_owned())
            }
            (Some(name), more) => {
                let parse = |word: &PathBuf| {
                    value::snapshot(&word.to_string_lossy())
                        .map_err(|why| format!("{}: {why}", word.display()))
                };
                let all = std::iter::once(Ok(self.snapshot.clone())).chain(more.iter().map(parse));
                Ok(BackupUse::Repository(all.collect::<Result<_, _>>()?, name))
            }
        }
    }
}

#[derive(Debug, Args)]
#[command(group = ArgGroup::new("destination").args(["all", "name", "suffix", "to_file"]))]
pub(crate) struct Restore {
    /// VOL for its newest backup, VOL@SNAP, VOL@TIME, a backup's id, or ID/VOL. With --all, a name or a pattern with * or ?, in quotes.
    #[arg(required_unless_present = "all")]
    pub(crate) backup: Option<String>,
    /// With --all, further names or patterns.
    #[arg(value_name = "PATTERN", requires = "all", conflicts_with_all = ["name", "suffix", "to_file", "alone"])]
    pub(crate) patterns: Vec<String>,
    /// The repository.
    #[arg(long, value_name = "NAME")]
    pub(crate) repo: Name,
    /// Restore every volume from its newest backup, with clones, labels, limits and schedules.
    #[arg(long)]
    pub(crate) all: bool,
    /// With --all: change nothing; list the volumes that would be restored.
    #[arg(long, requires = "all", conflicts_with_all = ["name", "suffix", "to_file", "alone"])]
    pub(crate) dry_run: bool,
    /// The name of the new volume.
    #[arg(long = "as")]
    pub(crate) name: Option<Name>,
    /// Append this to the name of each new volume.
    #[arg(long, value_name = "TEXT", allow_hyphen_values = true)]
    pub(crate) suffix: Option<String>,
    /// Write a new raw image instead of a volume. This needs no cluster.
    #[arg(long, value_name = "FILE")]
    pub(crate) to_file: Option<PathBuf>,
    /// Leave out the volumes that were snapshotted together with this one.
    #[arg(long, conflicts_with = "all")]
    pub(crate) alone: bool,
    /// Use only the backups of the cluster with this id.
    #[arg(long, value_name = "ID")]
    pub(crate) cluster: Option<String>,
}
