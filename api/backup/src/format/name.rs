//! The names of objects.
//!
//! Invariant: every pack, index and record is named after the one backup that wrote it. So no name is used twice, and a late delete
//! cannot hit a new object.

use serde::{Deserialize, Serialize};

use crate::Host;

pub(crate) mod folder {
    pub(crate) const RECORDS: &str = "backups";
    pub(crate) const INDEXES: &str = "indexes";
    pub(crate) const PACKS: &str = "packs";
    pub(crate) const PINNED: &str = "pinned";
    pub(crate) const CLUSTERS: &str = "clusters";
    /// The next four hold empty objects.
    pub(crate) const STARTED: &str = "started";
    pub(crate) const FINISHED: &str = "finished";
    pub(crate) const FORGOTTEN: &str = "forgotten";
    pub(crate) const DAMAGED: &str = "damaged";
    /// The unfinished files of a directory.
    pub(crate) const DRAFTS: &str = "drafts";
}

/// Identifies the content of a snapshot, under any name and in any pool.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct Token(#[serde(with = "hex")] pub [u8; 16]);

/// Identifies one attempt at a backup: its start in seconds, and eight random bytes.
#[derive(
    Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize, derive_more::Display,
)]
#[display("{}", hex::encode(_0))]
pub struct BackupId([u8; 12]);

impl BackupId {
    /// It sorts after the `last` one, whatever the clocks say.
    pub(crate) fn new(host: &dyn Host, last: Option<Self>) -> Self {
        let least =
            last.map_or(0, |Self([a, b, c, d, ..])| u32::from_be_bytes([a, b, c, d]).saturating_add(1));
        let seconds = u32::try_from(host.now_ms() / 1000).unwrap_or(0).max(least);
        let mut bytes: [u8; 12] = host.random();
        bytes[..4].copy_from_slice(&seconds.to_be_bytes());
        Self(bytes)
    }

    /// From 24 hexadecimal digits.
    #[must_use]
    pub fn parse(text: &str) -> Option<Self> {
        hex::FromHex::from_hex(text).ok().map(Self)
    }

    pub(crate) fn under(self, folder: &str) -> String {
        format!("{folder}/{self}")
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub(crate) struct PackId {
    pub(crate) backup: BackupId,
    pub(crate) number: u32,
}

impl PackId {
    pub(crate) fn parse(text: &str) -> Option<Self> {
        let (backup, number) = text.split_once('-')?;
        Some(Self { backup: BackupId::parse(backup)?, number: number.parse().ok()? })
    }

    pub(crate) fn under(self, folder: &str) -> String {
        format!("{folder}/{}-{}", self.backup, self.number)
    }

    pub(crate) fn path(self) -> String {
        self.under(folder::PACKS)
    }
}

/// How far a backup had come with a snapshot when it wrote an index.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Stage {
    /// A copy of the index that it means to build on. It only protects that index's packs.
    Claim,
    /// All regions before this one are stored.
    Checkpoint(u64),
    Complete,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct IndexName {
    pub(crate) backup: BackupId,
    pub(crate) token: Token,
    pub(crate) stage: Stage,
}

impl IndexName {
    pub(crate) fn complete(backup: BackupId, token: Token) -> Self {
        Self { backup, token, stage: Stage::Complete }
    }

    pub(crate) fn parse(text: &str) -> Option<Self> {
        let mut parts = text.splitn(3, '-');
        let backup = BackupId::parse(parts.next()?)?;
        let token = Token(hex::FromHex::from_hex(parts.next()?).ok()?);
        let stage = match parts.next() {
            None => Stage::Complete,
            Some("claim") => Stage::Claim,
            Some(region) => Stage::Checkpoint(region.parse().ok()?),
        };
        Some(Self { backup, token, stage })
    }

    pub(crate) fn path(self) -> String {
        let stem = format!("{}-{}", self.backup.under(folder::INDEXES), hex::encode(self.token.0));
        match self.stage {
            Stage::Claim => format!("{stem}-claim"),
            Stage::Checkpoint(region) => format!("{stem}-{region}"),
            Stage::Complete => stem,
        }
    }
}
