//! Consent: an operation destroys only what its caller named.
//!
//! The code that decides an operation lists its other [`Loss`]es in the same step, and passes them to [`Consent::check`] before it
//! changes anything. An operation whose whole purpose is the loss, such as deleting a snapshot, needs no consent.

use std::fmt;
use std::path::PathBuf;

use csnap_proto::{Name, Target};

use crate::error::{Error, Result};
use crate::text;

/// An error message names this many losses. [`Error::losses`] has all of them.
const NAMED_MAX: usize = 10;

/// Something that an operation would destroy, stop or override, although its caller did not name it.
#[derive(Clone, Debug, PartialEq, Eq, serde::Serialize)]
#[serde(tag = "kind", rename_all = "snake_case")]
#[non_exhaustive]
pub enum Loss {
    /// A snapshot would be deleted. Snapshots have no trash.
    Snapshot {
        /// The snapshot.
        #[serde(serialize_with = "as_text")]
        snapshot: Target,
    },
    /// A volume would no longer be backed up to a repository.
    Backups {
        /// The volume, or the pattern of volumes.
        volume: String,
        /// The repository.
        repository: Name,
    },
    /// A backup would be deleted from a repository.
    StoredBackup {
        /// The snapshot that the backup holds.
        #[serde(serialize_with = "as_text")]
        snapshot: Target,
        /// The repository.
        repository: Name,
    },
    /// Older backups of a volume might be deleted from a repository that this host cannot list.
    UnlistedBackups {
        /// The volume.
        volume: Name,
        /// The repository.
        repository: Name,
    },
    /// Volumes that one schedule snapshots at one instant would be snapshotted apart.
    CommonInstant {
        /// All volumes of that schedule.
        volumes: Vec<Name>,
    },
    /// The end of a volume would be cut off.
    Bytes {
        /// The volume.
        volume: Name,
        /// By how much the volume would shrink.
        bytes: u64,
    },
    /// A volume would be deleted for good, although the trash is on.
    TrashBypassed {
        /// The volume.
        volume: Name,
    },
    /// A guest would lose its disk.
    GuestStopped {
        /// The disk: a volume or a snapshot.
        #[serde(serialize_with = "as_text")]
        disk: Target,
        /// The guest and its node, for people.
        guest: String,
    },
    /// The content of a disk would change while its guest runs.
    GuestOverridden {
        /// The volume.
        volume: Name,
        /// The guest and its node, for people.
        guest: String,
    },
    /// A file would be replaced.
    File {
        /// The file.
        #[serde(serialize_with = "path_as_text")]
        path: PathBuf,
    },
    /// A replica would be replaced or given up, with any writes that only this replica has.
    Replica {
        /// The host of the replica.
        node: Name,
    },
    /// A host that does not answer would be removed from the cluster, and lose its volumes.
    Host {
        /// The host.
        node: Name,
    },
    /// Every guest of a pool would have to be restarted.
    GuestsOfPool {
        /// The pool's name.
        pool: String,
    },
    /// A pool would leave the cluster, although it may have volumes.
    Pool {
        /// The pool's name.
        pool: String,
    },
    /// A pool would lose much of its free space, because it has only as much as its smallest replica.
    Space {
        /// The pool's name.
        pool: String,
        /// The host of the new replica.
        node: Name,
        /// The pool's free space now.
        free_bytes: u64,
        /// Its free space with the new replica.
        left_bytes: u64,
    },
    /// The locks and keys of `csnap lock` and `csnap kv` would be forgotten.
    Locks,
    /// Copies would be promoted without the writes since their last run, and perhaps beside their primaries.
    RecentWrites {
        /// The copies.
        volumes: Vec<Name>,
        /// The age of the oldest one's data.
        age_seconds: u64,
    },
    /// Volumes that were handed over would be writable again, although the other site may have been promoted.
    SolePrimary {
        /// The demoted volumes.
        volumes: Vec<Name>,
    },
    /// The data of an encrypted volume would be stored without encryption.
    Encryption {
        /// The volume.
        volume: Name,
    },
    /// A host's keyring would be sealed without a TPM, so its system disk alone would open it.
    Tpm,
}

fn as_text<S: serde::Serializer>(value: &impl fmt::Display, serializer: S) -> Result<S::Ok, S::Error> {
    serializer.collect_str(value)
}

fn path_as_text<S: serde::Serializer>(path: &std::path::Path, serializer: S) -> Result<S::Ok, S::Error> {
    serializer.collect_str(&path.display())
}

/// Completes the words "this would".
impl fmt::Display for Loss {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Snapshot { snapshot } => write!(f, "delete {snapshot}"),
            Self::Backups { volume, repository } => write!(f, "end the backups of {volume} to {repository}"),
            Self::StoredBackup { snapshot, repository } => {
                write!(f, "delete the backup of {snapshot} in {repository}")
            }
            Self::UnlistedBackups { volume, repository } => {
                write!(f, "delete any backups of {volume} in {repository} that exceed the new counts")
            }
            Self::CommonInstant { volumes } => {
                write!(f, "stop snapshotting {} at one instant", text::names(volumes))
            }
            Self::Bytes { volume, bytes } => write!(f, "cut the last {} off {volume}", text::size(*bytes)),
            Self::TrashBypassed { volume } => {
                write!(f, "delete {volume} for good, because the trash cannot keep it")
            }
            Self::GuestStopped { disk, guest } => write!(f, "take {disk} from {guest}"),
            Self::GuestOverridden { volume, guest } => write!(f, "change {volume} under {guest}"),
            Self::File { path } => write!(f, "replace the file {}", path.display()),
            Self::Replica { node } => {
                write!(f, "give up the replica on {node}, with any writes that only that replica has")
            }
            Self::Host { node } => write!(f, "remove the host {node}, and release its volumes"),
            Self::GuestsOfPool { pool } => write!(f, "stop every guest of the pool {pool}"),
            Self::Pool { pool } => write!(f, "give up the pool {pool}, with any volumes that it has"),
            Self::Space { pool, node, free_bytes, left_bytes } => {
                let [from, to] = [free_bytes, left_bytes].map(|bytes| text::size(*bytes));
                write!(
                    f,
                    "shrink the free space of the pool {pool} from {from} to {to}, to fit the smaller disk of {node}"
                )
            }
            Self::RecentWrites { volumes, age_seconds } => {
                let age = text::interval(std::time::Duration::from_secs((*age_seconds).max(1)));
                write!(
                    f,
                    "go on from data that is up to {age} old, because the other site has not handed over {}",
                    text::some_names(volumes)
                )
            }
            Self::SolePrimary { volumes } => {
                write!(
                    f,
                    "let both sites write {}, if the other has been promoted",
                    text::some_names(volumes)
                )
            }
            Self::Encryption { volume } => {
                write!(f, "store the data of the encrypted volume {volume} without encryption")
            }
            Self::Tpm => write!(f, "seal the keyring without a TPM, so that the system disk alone opens it"),
            Self::Locks => write!(f, "forget all locks and keys"),
        }
    }
}

/// Whether an operation may cause [`Loss`]es.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Consent {
    /// An operation with losses fails with [`Code::NeedsConsent`](crate::Code::NeedsConsent), and changes nothing.
    #[default]
    Withheld,
    /// The operation goes ahead.
    Given,
    /// The operation changes nothing, and fails with [`Reason::DryRun`](crate::Reason::DryRun) where it would begin to.
    /// [`Error::losses`] lists the losses, if there are any.
    DryRun,
}

/// `true` gives consent, and `false` withholds it.
impl From<bool> for Consent {
    fn from(is_given: bool) -> Self {
        if is_given { Self::Given } else { Self::Withheld }
    }
}

impl Consent {
    /// Succeeds if an operation with these losses may go ahead. The refusal names `--force`.
    #[doc(hidden)]
    pub fn check(self, losses: Vec<Loss>) -> Result<()> {
        self.check_option(losses, "--force")
    }

    /// As [`Self::check`], for a command on which another option gives consent.
    #[doc(hidden)]
    pub fn check_option(self, losses: Vec<Loss>, option: &str) -> Result<()> {
        match self {
            Self::Given => Ok(()),
            Self::Withheld if losses.is_empty() => Ok(()),
            Self::Withheld => {
                let message =
                    format!("nothing was changed: this would {}; to go ahead, add {option}", list(&losses));
                Err(Error::needs_consent(message, losses))
            }
            Self::DryRun => Err(Error::dry_run(losses)),
        }
    }
}

fn list(losses: &[Loss]) -> String {
    let mut parts: Vec<_> = losses.iter().take(NAMED_MAX).map(Loss::to_string).collect();
    if losses.len() > NAMED_MAX {
        parts.push(format!("cause {} more losses, which --dry-run lists", losses.len() - NAMED_MAX));
    }
    parts.join(", and ")
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{Code, Reason};

    fn snapshots(count: usize) -> Vec<Loss> {
        (0..count)
            .map(|n| Loss::Snapshot { snapshot: format!("vm@s{n}").parse().expect("a target") })
            .collect()
    }

    #[test]
    fn only_losses_need_consent() {
        assert_eq!(Consent::Withheld.check(Vec::new()), Ok(()));
        assert_eq!(Consent::Given.check(snapshots(1)), Ok(()));
        let error = Consent::Withheld.check(snapshots(1)).expect_err("a loss");
        assert_eq!(error.code(), Code::NeedsConsent);
        assert_eq!(
            error.to_string(),
            "nothing was changed: this would delete vm@s0; to go ahead, add --force"
        );
    }

    #[test]
    fn a_dry_run_never_goes_ahead_and_has_the_same_list() {
        for count in [0, 1, 25] {
            let error = Consent::DryRun.check(snapshots(count)).expect_err("a dry run");
            assert_eq!((error.reason(), error.losses()), (Some(Reason::DryRun), &snapshots(count)[..]));
        }
        let refused = Consent::Withheld.check(snapshots(25)).expect_err("losses");
        assert_eq!(refused.losses(), snapshots(25));
        assert!(refused.to_string().contains("vm@s9, and cause 15 more losses"), "{refused}");
    }

    #[test]
    fn losses_survive_added_context() {
        let refused = Consent::Withheld.check(snapshots(2)).expect_err("losses");
        let outer = Error::from(anyhow::Error::new(refused).context("cannot set the schedule"));
        assert_eq!((outer.code(), outer.losses()), (Code::NeedsConsent, &snapshots(2)[..]));
    }
}
