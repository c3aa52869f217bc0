//! Feature flags: what a pool may contain, and what a binary understands.
//!
//! A new kind of record or file, or a new demand on peers, is a [`Feature`]. A pool never loses one, and a binary refuses a pool that
//! lists a feature unknown to it. Every server adds the [baseline](Features::BASELINE) when it takes over, so no code asks for those
//! features. `csnap pool upgrade` adds the newer ones.

use serde::{Deserialize, Serialize};
use strum::VariantArray;

/// What to tell the operator of a peer that lacks the [baseline](Features::BASELINE).
pub const UPGRADE_STEP: &str =
    "upgrade every host to csnap 0.5 and run csnap pool upgrade, before you upgrade further";

/// One feature. The number is its bit in messages, and is never reused.
#[derive(Clone, Copy, Debug, PartialEq, Eq, strum::IntoStaticStr, VariantArray)]
#[strum(serialize_all = "kebab-case")]
pub enum Feature {
    /// Every head file has a map of its written regions. Chosen at creation, for storage that reports no holes.
    WrittenRegionMaps = 0,
    /// Servers refuse attachments that are not authenticated.
    AuthenticatedClients = 1,
    /// Every server maintains the catalogue, so salvage may rely on it.
    Catalogue = 2,
    /// The journal may say that a volume has adopted another origin.
    Readopt = 3,
    /// The journal may hold schedules, holds, limits and the history, and sessions may pass from one process to another.
    Policies = 4,
    /// The journal may hold the trash, holds with owners, labels, snapshots of deleted volumes, and the patterns and options of schedules.
    ExtendedPolicies = 5,
    /// Has no effect, because the trash is on in every pool until an operator turns it off. Pools of 0.3 and 0.4 list it.
    TrashByDefault = 6,
    /// Has no effect, because new volumes are thin in every pool. RADOS and replicated pools of 0.3 and 0.4 list it.
    ThinByDefault = 7,
    /// The journal may hold the guests that own each disk.
    Owners = 8,
    /// Writers record the lengths of head files and layers, and every server removes a record with its file.
    LengthRecords = 9,
    /// Servers merge the layers that no snapshot tells apart, so a closed layer can change.
    MergedLayers = 10,
    /// Exporters tell the server which guest or tool attaches and writes a volume.
    GuestProtection = 11,
    /// Servers undo an interrupted receive, and clients wait while a receiver makes way for them.
    Staging = 12,
    /// In a replicated pool and on RADOS, a first write carries a note, which the server records if the writer is fenced. The stores know
    /// notes and batches of writes.
    Notes = 13,
    /// The journal may hold mirrors, and servers keep guests off their copies.
    Mirrors = 14,
    /// Volumes may be encrypted. Clones inherit the label of their key, and exporters honour it.
    Encryption = 15,
}

impl Feature {
    /// Its name in `pool.toml`.
    #[must_use]
    pub fn name(self) -> &'static str {
        self.into()
    }

    /// The feature of this name, if this binary knows it.
    #[must_use]
    pub fn named(name: &str) -> Option<Self> {
        Self::VARIANTS.iter().copied().find(|feature| feature.name() == name)
    }
}

/// A set of features. One that a newer binary sent may hold features that this one does not know.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Features(u64);

impl Features {
    /// Those of a pool of format 2.
    pub const NONE: Self = Self(0);

    /// All that this binary understands.
    pub const KNOWN: Self = Self((1 << Feature::VARIANTS.len()) - 1);

    /// Those that every new pool has, and that an upgrade enables.
    pub const STANDARD: Self = Self(Self::KNOWN.0 & !Self::CHOSEN_AT_CREATION.0);

    /// The standard features of 0.5, which is the oldest release that a running cluster can upgrade from.
    pub const BASELINE: Self = Self(Self::STANDARD.0 & ((2 << Feature::Encryption as u8) - 1));

    const CHOSEN_AT_CREATION: Self = Self(
        1 << Feature::WrittenRegionMaps as u8
            | 1 << Feature::TrashByDefault as u8
            | 1 << Feature::ThinByDefault as u8,
    );

    /// Whether `feature` is in the set.
    #[must_use]
    pub fn has(self, feature: Feature) -> bool {
        self.0 & 1 << feature as u8 != 0
    }

    /// Whether every feature of `other` is in the set.
    #[must_use]
    pub fn contains(self, other: Self) -> bool {
        other.without(self).is_empty()
    }

    /// Checks the features of a pool that has a server. Without the baseline, an older release may still serve the pool.
    ///
    /// # Errors
    /// What to tell the operator.
    pub fn require_baseline(self) -> Result<(), &'static str> {
        self.contains(Self::BASELINE).then_some(()).ok_or(
            "the pool lacks features of csnap 0.5; run csnap pool upgrade while every host runs 0.5 or later",
        )
    }

    /// Whether the set is empty.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        *self == Self::NONE
    }

    /// The union.
    #[must_use]
    pub fn with(self, other: impl Into<Self>) -> Self {
        Self(self.0 | other.into().0)
    }

    /// The difference.
    #[must_use]
    pub fn without(self, other: Self) -> Self {
        Self(self.0 & !other.0)
    }

    /// The names of the known features in the set.
    #[must_use]
    pub fn names(self) -> Vec<&'static str> {
        Feature::VARIANTS.iter().filter(|feature| self.has(**feature)).map(|feature| feature.name()).collect()
    }
}

impl From<Feature> for Features {
    fn from(feature: Feature) -> Self {
        Self(1 << feature as u8)
    }
}
