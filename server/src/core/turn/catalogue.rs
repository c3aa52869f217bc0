//! Counts the records that concern the [catalogue](crate::catalogue), for the shell that writes it.

use super::Turn;
use crate::state::{Record, State};

/// Counted from the start of the term.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct CatalogueChanges {
    /// Records after which the catalogue should be written again. A catalogue's generation is this count.
    pub all: u64,
    /// The value of `all` at the last record that can make a statement of an older catalogue false.
    pub invalidating: u64,
}

impl CatalogueChanges {
    /// Call it before the record is applied.
    pub(super) fn note(&mut self, record: &Record, state: &State) {
        let invalidates = match record {
            Record::VolumeRename { .. }
            | Record::VolumeResize { .. }
            | Record::VolumeRestore { .. }
            | Record::VolumeRollback { .. }
            | Record::VolumeFlattened { .. }
            | Record::VolumeReadopt { .. }
            | Record::VolumeDoom { .. }
            | Record::VolumeDelete { .. }
            | Record::SnapshotRename { .. }
            | Record::SnapshotDoom { .. }
            | Record::SnapshotDelete { .. } => true,
            Record::SessionOpen { attached, .. } if attached.writes().is_some() => true,
            Record::SessionEnd { session }
                if state.session(*session).is_some_and(|ended| ended.attached.writes().is_some()) =>
            {
                false
            }
            Record::VolumeCreate { .. }
            | Record::VolumePublish { .. }
            | Record::SnapshotCreate { .. }
            | Record::LayerRemoved { .. }
            | Record::HeadRemoved { .. } => false,
            _ => return,
        };
        self.count(invalidates);
    }

    pub(super) fn count(&mut self, invalidates: bool) {
        self.all += 1;
        if invalidates {
            self.invalidating = self.all;
        }
    }
}

impl Turn {
    pub(crate) fn catalogue_changes(&self) -> CatalogueChanges {
        self.catalogue
    }

    /// Counts a change that no record shows.
    pub(crate) fn note_catalogue_change(&mut self, invalidates: bool) {
        self.catalogue.count(invalidates);
    }
}
