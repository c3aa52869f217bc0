//! Mirrors: what a pool records of its link to a second site and of each volume's role, and the requests that change that.
//!
//! These types are stored in the journal. Only for a pool with [`Feature::Mirrors`](crate::Feature::Mirrors).

#![allow(missing_docs, reason = "most fields are named for what they are")]

use serde::{Deserialize, Serialize};

use super::label::{Labels, MIRROR, ObjectId};
use super::policy::{EVERY_MS, KEEP_MAX, Limit, is_pattern};
use crate::limits::SNAPSHOTS_PER_CREATE_MAX;
use crate::{ChunkSize, Epoch, InstanceId, Name, RequestToken, VolumeId, WallMillis};

pub const MIRRORS_MAX: usize = 16;

/// A mirror's name is part of the names of its snapshots.
pub const NAME_BYTES_MAX: usize = 40;

/// The volumes of a run are snapshotted by one request.
pub const RUN_VOLUMES_MAX: usize = SNAPSHOTS_PER_CREATE_MAX;

/// With those that were deleted or have left the mirror. All of them can change their role in one batch of the journal.
pub const VOLUMES_MAX: usize = 2 * RUN_VOLUMES_MAX;

/// The most patterns or addresses of a mirror, and the longest address, key or description of a trouble.
pub const LIST_MAX: usize = 64;
pub const TEXT_BYTES_MAX: usize = 1024;

/// The hash of a public key, or of a token's secret.
pub type Hash = [u8; 32];

/// One site's half of a mirror.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Mirror {
    /// Grows with each change of this record.
    pub version: u64,
    /// Grows with each order of an operator, so that both sites act on that at once.
    pub orders: u64,
    /// Names of volumes, and patterns.
    pub patterns: Vec<String>,
    /// A matching volume joins if it was created at this time or later. `None` while the site is the standby.
    pub picks_up_from: Option<WallMillis>,
    /// For the copies at this site.
    pub settings: Settings,
    pub key: PrivateKey,
    /// `None` until the other site has used its token.
    pub peer_key: Option<Hash>,
    pub end: End,
    /// An operator is removing the mirror.
    pub is_ending: bool,
    /// Why this site's copies are not all up to date.
    pub trouble: Option<String>,
    /// What the other site has last said of its own copies.
    pub peer_every_ms: u64,
    pub peer_trouble: Option<String>,
}

/// In PKCS #8.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize, derive_more::Debug)]
#[debug("PrivateKey")]
pub struct PrivateKey(pub Vec<u8>);

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Settings {
    pub every_ms: u64,
    /// The counts of a [`Rule`](super::policy::Rule).
    pub keep: [u32; 4],
    /// 0 is no limit.
    pub bytes_per_second: u64,
}

/// One site makes all connections, whichever way the data goes.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum End {
    /// Without `addresses`, the other site is told those of the hosts.
    Listens {
        port: u16,
        addresses: Vec<String>,
        invitation: Option<Invitation>,
    },
    Dials {
        addresses: Vec<String>,
    },
}

/// A token stays valid until its user has connected again, so that an interrupted pairing can be repeated.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Invitation {
    pub secret: Hash,
    pub expires: WallMillis,
    pub is_used: bool,
}

/// A volume's part in a mirror.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Mirrored {
    pub mirror: Name,
    /// The same at both sites.
    pub id: RequestToken,
    pub role: Role,
    /// Of a copy, the snapshot that a promotion continues from. Otherwise the newest that the other site is known to have.
    pub base: Option<Epoch>,
    /// The copy has the base only as a start, and has had no run since. A primary's copy then cannot be promoted yet.
    pub is_seeded_only: bool,
    pub joined: WallMillis,
    /// Both sites have written the volume, or may do so.
    pub is_contested: bool,
    pub staged: Option<Staged>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Role {
    /// Guests may write it.
    Primary,
    /// Nobody may write it, so each snapshot from this epoch on has its last write.
    Demoted { since: Epoch },
    /// Only the mirror writes it. With `is_final`, its base has the last write of a demoted primary. `gone_at_ms` is the time, by the
    /// servers' clock, at which the primary was found to be deleted.
    Copy { is_final: bool, gone_at_ms: Option<u64> },
    /// It has left the mirror, and no pattern brings it back.
    Excluded,
}

/// The snapshot that is arriving in the live volume of a copy.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Staged {
    pub snapshot: RequestToken,
    pub since: Since,
    /// The only process that may write the copy.
    pub writer: InstanceId,
    pub progress: Progress,
}

/// What the changes of a snapshot are relative to.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Since {
    Nothing,
    /// The snapshot that the volume is a clone of.
    Origin,
    Snapshot(RequestToken),
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Progress {
    /// Everything before this offset of the volume is durable.
    pub offset: u64,
    pub done_bytes: u64,
    pub total_bytes: u64,
    pub is_complete: bool,
}

/// Whose a snapshot is, by its label [`MIRROR`].
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Kind {
    /// It has no such label.
    Own,
    /// This site took it for the run with this number.
    Sent(u64),
    /// The other site took it for a run.
    Received,
    /// It is one of the other site's own.
    Carried,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum MirrorRequest {
    /// → [`MirrorReply::Mirrors`].
    List,
    /// Creates, changes or removes a mirror. Refused as busy unless its version is `replaces`. Its copies become ordinary volumes with it.
    Set { name: Name, replaces: Option<u64>, mirror: Option<Box<Mirror>> },
    /// A mirror's volumes outside the trash, each followed by its snapshots if they are wanted. → [`MirrorReply::Rows`].
    Rows { mirror: Name, with_snapshots: bool, after: Option<ObjectId> },
    /// Makes primaries of the volumes that match. Refused as `NoSpace` if no further volume fits.
    PickUp(Name),
    /// Makes a copy of the hidden, empty volume or clone that the asking session has created.
    Adopt { mirror: Name, volume: VolumeId, id: RequestToken },
    /// Lets the asking process write a snapshot into a copy. → [`MirrorReply::Staged`].
    Stage { volume: VolumeId, snapshot: RequestToken, since: Since },
    /// From that process.
    Progress(VolumeId, Progress),
    /// Takes the snapshots that have arrived, all or none.
    Publish(Vec<Arrival>),
    /// Deletes those of a mirror's snapshots that nothing needs. Answered like a plain delete of several.
    Prune(Vec<(VolumeId, Epoch)>),
    /// Changes all of these volumes, or none.
    Change { mirror: Name, changes: Vec<(VolumeId, Change)> },
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Arrival {
    pub volume: VolumeId,
    /// The copy's base as the asker knows it. A runner that has been overtaken is refused.
    pub base: Option<Epoch>,
    pub name: Name,
    pub token: RequestToken,
    pub created: WallMillis,
    /// It has the content of this snapshot, which the copy has, and may be that very one. Otherwise it was staged.
    pub like: Option<RequestToken>,
    pub purpose: Purpose,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Purpose {
    Carried,
    /// The start from which the volume joins the runs.
    Seed,
    /// It becomes the copy's base.
    Run {
        is_final: bool,
    },
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Change {
    Demote,
    /// Without `is_forced`, the volume must be known to be the only primary.
    Promote {
        is_forced: bool,
    },
    /// A demoted volume becomes a copy. This snapshot must have all its writes.
    Follow(Epoch),
    Exclude,
    /// A volume that has left the mirror may be picked up again, as a new one.
    Readmit,
    /// The other site has this snapshot.
    Confirm {
        base: Epoch,
        is_seeded_only: bool,
    },
    /// What the other site's volume is.
    Saw(Partner),
    /// Deletes a copy that has no snapshot, so that the runner can begin it anew. Refused for any other volume.
    Discard,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Partner {
    Primary,
    Demoted,
    Copy,
    Gone,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum MirrorReply {
    Mirrors(Vec<(Name, Mirror)>),
    /// One page. The asker continues after its last row, until a page is empty.
    Rows(Vec<Row>),
    /// Where the transfer continues. With `must_copy`, the live volume continues from the copy's base and not from the wanted snapshot,
    /// so the asker copies the difference first.
    Staged {
        progress: Progress,
        must_copy: bool,
    },
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Row {
    Volume(Box<VolumeRow>),
    /// Without the snapshots of schedules, unless they have clones.
    Snapshot(SnapshotRow),
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct VolumeRow {
    pub volume: VolumeId,
    pub name: Name,
    pub state: Mirrored,
    pub chunk: ChunkSize,
    pub labels: Labels,
    pub limit: Limit,
    /// The snapshot that it is a clone of.
    pub origin: Option<RequestToken>,
    /// The name of its base, and when that was taken.
    pub base: Option<(Name, WallMillis)>,
    /// For how long its primary has been deleted.
    pub gone_ms: Option<u64>,
    /// Its writer is not connected, so it can get no snapshot.
    pub is_lost: bool,
    pub is_thin: bool,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct SnapshotRow {
    pub epoch: Epoch,
    pub name: Name,
    pub token: RequestToken,
    pub size_bytes: u64,
    pub created: WallMillis,
    pub kind: Kind,
    pub labels: Labels,
    /// The newest listed snapshot that it continues from.
    pub parent: Option<Epoch>,
    /// It was taken for a run, and has the content of its volume's base.
    pub is_like_base: bool,
    /// The volume can continue from it without a copy.
    pub is_settled: bool,
    /// It is not held, cloned or open.
    pub is_free: bool,
}

impl Mirror {
    #[must_use]
    pub fn is_valid(&self) -> bool {
        let (End::Listens { addresses, .. } | End::Dials { addresses }) = &self.end;
        let mut texts = addresses.iter().chain(&self.trouble).chain(&self.peer_trouble);
        self.settings.is_valid()
            && self.patterns.len().max(addresses.len()) <= LIST_MAX
            && self.patterns.iter().all(|text| is_pattern(text) || Name::new(text).is_ok())
            && texts.all(|text| text.len() <= TEXT_BYTES_MAX)
            && self.key.0.len() <= TEXT_BYTES_MAX
    }
}

impl Settings {
    /// Below this rate, a piece of a transfer would take longer than the other site waits.
    pub const BYTES_PER_SECOND_MIN: u64 = 32 << 10;

    #[must_use]
    pub fn is_valid(&self) -> bool {
        EVERY_MS.contains(&self.every_ms)
            && self.keep[0] > 0
            && self.keep.iter().all(|count| *count <= KEEP_MAX)
            && !(1..Self::BYTES_PER_SECOND_MIN).contains(&self.bytes_per_second)
    }
}

impl Role {
    pub const COPY: Self = Self::Copy { is_final: false, gone_at_ms: None };

    #[must_use]
    pub fn is_copy(self) -> bool {
        matches!(self, Self::Copy { .. })
    }

    /// Whether the other site may copy the volume.
    #[must_use]
    pub fn is_source(self) -> bool {
        matches!(self, Self::Primary | Self::Demoted { .. })
    }

    /// Whether this snapshot has the last write of a demoted volume.
    #[must_use]
    pub fn is_final(self, snapshot: Epoch) -> bool {
        matches!(self, Self::Demoted { since } if snapshot >= since)
    }
}

impl Mirrored {
    #[must_use]
    pub fn new(mirror: Name, id: RequestToken, role: Role, joined: WallMillis) -> Self {
        Self {
            mirror,
            id,
            role,
            base: None,
            is_seeded_only: false,
            joined,
            is_contested: false,
            staged: None,
        }
    }

    /// The state after the other site's volume was seen. `now_ms` is the servers' clock.
    #[must_use]
    pub fn after_seeing(&self, partner: Partner, now_ms: u64) -> Self {
        let role = match self.role {
            Role::Copy { is_final, gone_at_ms } => Role::Copy {
                is_final: is_final && partner == Partner::Demoted,
                gone_at_ms: (partner == Partner::Gone).then(|| gone_at_ms.unwrap_or(now_ms)),
            },
            role => role,
        };
        let is_contested = matches!(
            (role, partner),
            (Role::Primary | Role::Demoted { .. }, Partner::Primary)
                | (Role::Demoted { .. }, Partner::Demoted)
        );
        let base = self.base.filter(|_| role.is_copy() || partner != Partner::Gone);
        Self { role, base, is_contested, ..self.clone() }
    }
}

impl Kind {
    #[must_use]
    pub fn of(labels: Option<&Labels>) -> Self {
        match labels.and_then(|labels| labels.get(MIRROR)).map(String::as_str) {
            Some("received") => Self::Received,
            Some("carried") => Self::Carried,
            Some(run) if let Ok(run) = run.parse() => Self::Sent(run),
            _ => Self::Own,
        }
    }

    #[must_use]
    pub fn labels(self) -> Labels {
        let value = match self {
            Self::Own => return Labels::new(),
            Self::Sent(run) => run.to_string(),
            Self::Received => "received".to_owned(),
            Self::Carried => "carried".to_owned(),
        };
        [(MIRROR.to_owned(), value)].into()
    }

    /// Whether it was taken for a run, at either site.
    #[must_use]
    pub fn is_of_run(self) -> bool {
        matches!(self, Self::Sent(_) | Self::Received)
    }
}

impl MirrorRequest {
    pub(crate) fn check(&self) -> Result<(), &'static str> {
        match self {
            Self::Set { name, mirror: Some(mirror), .. }
                if name.as_str().len() > NAME_BYTES_MAX || !mirror.is_valid() =>
            {
                Err("a mirror's name or settings")
            }
            Self::Publish(arrivals) if arrivals.len() > RUN_VOLUMES_MAX => Err("number of snapshots"),
            Self::Prune(snapshots) if snapshots.len() > RUN_VOLUMES_MAX => Err("number of snapshots"),
            Self::Change { changes, .. } if changes.len() > VOLUMES_MAX => Err("number of volumes"),
            _ => Ok(()),
        }
    }

    #[must_use]
    pub fn is_mutating(&self) -> bool {
        !matches!(self, Self::List | Self::Rows { .. })
    }
}
