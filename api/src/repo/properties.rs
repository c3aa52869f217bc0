//! What a backup records of a volume besides its content. This is stored data: a new field needs a default.

use anyhow::Context;
use csnap_backup::format::Image;
use csnap_proto::Name;
use csnap_proto::message::policy::{self, BackupPlan, Limit, TimeOfDay};
use serde::{Deserialize, Serialize};

use crate::label::Labels;

#[derive(Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub(super) struct Properties {
    pub(super) thin: bool,
    pub(super) chunk_bytes: Option<u64>,
    pub(super) labels: Labels,
    pub(super) limit: Limit,
    pub(super) schedule: Option<StoredSchedule>,
    /// The name that the repository had in the cluster.
    pub(super) repository: Option<Name>,
    /// The snapshot, or the volume, was deleted, and existed only for its clones.
    pub(super) snapshot_deleted: bool,
    pub(super) volume_deleted: bool,
}

#[derive(Debug, PartialEq, Serialize, Deserialize)]
pub(super) struct StoredSchedule {
    /// A pattern, or else the name of the schedule's first volume.
    pub(super) of: String,
    pub(super) rule: policy::Rule,
    pub(super) at: Option<TimeOfDay>,
    pub(super) freeze: bool,
    pub(super) backup: Option<BackupPlan>,
}

impl Properties {
    pub(super) fn of(image: &Image) -> anyhow::Result<Self> {
        Self::deserialize(&image.settings)
            .with_context(|| format!("the settings of {} are invalid", image.volume))
    }
}
