//! What a backup records of a volume besides its content. This is stored data: a new field needs a default.

use anyhow::Context;
use csnap_backup::core::history::Found;
use csnap_backup::format::{BackupId, Image};
use csnap_proto::message::operate::VolumeInfo;
use csnap_proto::message::policy::{self, BackupPlan, Limit, TimeOfDay};
use csnap_proto::{Name, WallMillis};
use serde::{Deserialize, Serialize};

use crate::label::Labels;
use crate::schedule::{Rule, Schedule, ScheduleOptions};

#[derive(Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub(super) struct Properties {
    pub(super) thin: bool,
    pub(super) chunk_bytes: Option<u64>,
    pub(super) sector_bytes: Option<u32>,
    pub(super) encrypted: bool,
    pub(super) labels: Labels,
    pub(super) limit: Limit,
    pub(super) schedule: Option<StoredSchedule>,
    /// The name that the repository had in the cluster.
    pub(super) repository: Option<Name>,
    /// The snapshot, or the volume, was deleted, and existed only for its clones.
    pub(super) snapshot_deleted: bool,
    pub(super) volume_deleted: bool,
}

#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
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

impl StoredSchedule {
    pub(super) fn new(of: String, rule: Rule, options: &ScheduleOptions) -> anyhow::Result<Self> {
        let policy::ScheduleOptions { at, freeze, backup } = options.to_wire();
        Ok(Self { of, rule: rule.to_wire()?, at, freeze, backup })
    }

    pub(super) fn of(schedule: &Schedule) -> anyhow::Result<Self> {
        Self::new(
            schedule.pattern.clone().unwrap_or_else(|| schedule.volumes[0].to_string()),
            schedule.rule,
            &schedule.options,
        )
    }

    pub(super) fn options(&self) -> policy::ScheduleOptions {
        policy::ScheduleOptions { at: self.at.clone(), freeze: self.freeze, backup: self.backup.clone() }
    }

    /// For a cluster that knows the repository by another name.
    pub(super) fn renaming(mut self, old: Option<&Name>, new: &Name) -> Self {
        self.backup
            .iter_mut()
            .filter(|plan| Some(&plan.repository) == old)
            .for_each(|plan| plan.repository = new.clone());
        self
    }
}

/// When an image was taken, by the clocks in the time zone of its schedule.
pub(super) fn local_ms(image: &Image) -> u64 {
    let at = Properties::of(image).ok().and_then(|it| it.schedule?.at);
    policy::local_time(at.as_ref(), WallMillis(image.taken_ms)).0
}

/// Whether a volume exists only for its clones or its snapshots.
pub(super) fn is_deleted(volume: &VolumeInfo) -> bool {
    volume.name.as_str().contains(&format!(".deleted-{}", volume.id.file_name()))
}

/// How a restored volume names the image that it came from.
pub(super) fn source_text(found: Found<'_>) -> String {
    format!("{}/{}", found.id, found.image.volume_id)
}

pub(crate) fn source_of(text: &str) -> Option<(BackupId, u64)> {
    let (backup, volume) = text.split_once('/')?;
    BackupId::parse(backup).zip(volume.parse().ok())
}
