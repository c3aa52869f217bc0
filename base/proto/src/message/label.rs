//! Labels: keys and values that programs attach to volumes and snapshots.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use super::operate::{OperatorRequest, Source};
use super::policy::PolicyRequest;
use crate::{ChunkSize, Epoch, Name, RequestToken, Target, VolumeId};

/// The labels of one volume or snapshot.
pub type Labels = BTreeMap<String, String>;

/// A volume, or one of its snapshots.
pub type ObjectId = (VolumeId, Option<Epoch>);

/// Keys with this prefix are csnap's own. They do not count towards the user's labels.
pub const RESERVED: &str = "csnap/";

/// A snapshot with a key of this prefix is the base of a later backup or stream. No retention rule deletes it, but a user can.
pub const KEEP: &str = "csnap/keep/";

/// After [`KEEP`]: the snapshot's scheduled backup is unfinished. It is resumed, and not overtaken by each new run.
pub const PENDING: &str = "schedule/pending";

/// After [`KEEP`], and before the name of a repository: the snapshot is the base of the next backup there.
pub const REPOSITORY: &str = "repo/";

/// The value of such a key that ends when the volume's schedule no longer backs up to that repository.
pub const FOR_SCHEDULE: &str = "schedule";

/// On a volume, the backup that it was restored from. On a snapshot, that the volume's schedule is to prune it like its own.
pub const RESTORED: &str = "csnap/restored";

/// The volume is an unfinished restore. The value is the only instance that may write it, or is empty once it is complete.
pub const DRAFT: &str = "csnap/draft";

/// The name that a draft is to get. Its rename removes both keys.
pub const DRAFT_OF: &str = "csnap/draft-of";

/// The key of a snapshot that came from a stream.
pub const RECEIVED: &str = "csnap/received";

/// The volume is encrypted, and the value identifies its data key. The label never changes. Clones inherit it, and a deleted volume keeps
/// it for its snapshots.
pub const KEY: &str = "csnap/key";

/// On a snapshot, [whose it is](super::mirror::Kind) in a mirror.
pub const MIRROR: &str = "csnap/mirror";

/// The id that a volume had in its first pool, if it has been moved or mirrored. Its serial number comes from that.
pub const FIRST_ID: &str = "csnap/first-id";

/// The id from which the serial number of a volume with these labels comes.
#[must_use]
pub fn first_id(labels: &Labels, own: VolumeId) -> VolumeId {
    labels.get(FIRST_ID).and_then(|text| VolumeId::from_file_name(text)).unwrap_or(own)
}

/// The logical sector size of a volume in bytes, unless it is 512. The snapshots that outlive their volume have the key themselves.
pub const SECTOR: &str = "csnap/sector-bytes";

/// The logical sector size that these labels state, in bytes.
#[must_use]
pub fn sector_bytes(labels: &Labels) -> Option<u32> {
    labels.get(SECTOR)?.parse().ok().filter(|bytes| is_sector_size(*bytes))
}

/// The sector size of a volume without the label [`SECTOR`], in bytes.
pub const SECTOR_BYTES_DEFAULT: u32 = 512;

/// Whether disks have logical sectors of this many bytes.
#[must_use]
pub fn is_sector_size(bytes: u32) -> bool {
    [SECTOR_BYTES_DEFAULT, 4096].contains(&bytes)
}

const LABELS_MAX: usize = 32;
const KEY_BYTES_MAX: usize = 64;
/// Every name of a Kubernetes object fits.
const VALUE_BYTES_MAX: usize = 256;

/// Of all snapshots of one request together. They are recorded in one batch of the journal.
const CREATION_BYTES_MAX: usize = 128 << 10;

/// Checks the labels that each of `objects` volumes or snapshots is to have.
///
/// # Errors
/// The rule that they break.
pub fn check(labels: &Labels, objects: usize) -> Result<(), &'static str> {
    let reserved = labels.keys().filter(|key| key.starts_with(RESERVED)).count();
    if reserved.max(labels.len() - reserved) > LABELS_MAX {
        return Err("a volume or snapshot can have at most 32 labels");
    }
    labels.iter().try_for_each(|(key, value)| check_one(key, value))?;
    let bytes: usize = labels.iter().map(|(key, value)| key.len() + value.len()).sum();
    if bytes.saturating_mul(objects) > CREATION_BYTES_MAX {
        return Err("the labels of snapshots that are created together can take at most 128 KiB");
    }
    Ok(())
}

/// # Errors
/// The rule that the label breaks.
pub fn check_one(key: &str, value: &str) -> Result<(), &'static str> {
    let is_allowed = |byte: u8| byte.is_ascii_alphanumeric() || b"._-/".contains(&byte);
    if !(1..=KEY_BYTES_MAX).contains(&key.len()) || !key.bytes().all(is_allowed) {
        return Err("the key of a label has 1 to 64 letters, digits, dots, underscores, hyphens or slashes");
    }
    if value.len() > VALUE_BYTES_MAX || value.contains(char::is_control) {
        return Err("the value of a label has at most 256 bytes, and no control characters");
    }
    Ok(())
}

/// A request that creates something which can have labels.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[allow(missing_docs, reason = "the fields are those of the plain requests")]
pub enum Creation {
    /// See [`OperatorRequest::VolumeCreate`].
    Volume { name: Name, size_bytes: u64, chunk: ChunkSize, source: Source },
    /// See [`OperatorRequest::SnapshotsCreate`] and [`PolicyRequest::CreateFrozen`].
    Snapshots { targets: Vec<Target>, token: RequestToken, freeze: bool },
}

impl Creation {
    /// How many volumes or snapshots it creates.
    #[must_use]
    pub fn objects(&self) -> usize {
        match self {
            Self::Volume { .. } => 1,
            Self::Snapshots { targets, .. } => targets.len(),
        }
    }

    /// The request that a program sends.
    #[must_use]
    pub fn labelled(self, labels: Labels) -> OperatorRequest {
        OperatorRequest::Policy(PolicyRequest::CreateLabelled(self, labels))
    }

    /// The request without labels, as the server carries it out.
    #[must_use]
    pub fn into_plain(self) -> OperatorRequest {
        match self {
            Self::Volume { name, size_bytes, chunk, source } => {
                OperatorRequest::VolumeCreate { name, size_bytes, chunk, source }
            }
            Self::Snapshots { targets, token, freeze: true } => {
                OperatorRequest::Policy(PolicyRequest::CreateFrozen { targets, token })
            }
            Self::Snapshots { targets, token, .. } => match <[_; 1]>::try_from(targets) {
                Ok([target]) => OperatorRequest::SnapshotCreate { target, token },
                Err(targets) => OperatorRequest::SnapshotsCreate { targets, token },
            },
        }
    }
}
