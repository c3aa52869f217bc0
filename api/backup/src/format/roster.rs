//! The roster: one object that names every backup, so that none has to be found by a listing. Each line is the name of an object.

use std::collections::BTreeSet;

use super::{BackupId, IndexName, folder};

/// See the module.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct Roster {
    /// The complete indexes that exist, or that a running backup will write.
    pub(crate) indexes: BTreeSet<IndexName>,
    /// Backups whose `forgotten/` mark must be looked for.
    pub(crate) forgotten: BTreeSet<BackupId>,
}

impl Roster {
    pub(crate) const NAME: &str = "roster";

    pub(crate) fn backups(&self) -> BTreeSet<BackupId> {
        self.indexes.iter().map(|name| name.backup).collect()
    }

    pub(crate) fn encode(&self) -> Vec<u8> {
        let marks = (&self.forgotten & &self.backups()).into_iter().map(|id| id.under(folder::FORGOTTEN));
        self.indexes
            .iter()
            .map(|name| name.path())
            .chain(marks)
            .map(|line| line + "\n")
            .collect::<String>()
            .into()
    }

    pub(crate) fn decode(bytes: &[u8]) -> Option<Self> {
        let mut roster = Self::default();
        for line in str::from_utf8(bytes).ok()?.lines() {
            match line.split_once('/')? {
                (folder::INDEXES, name) => roster.indexes.insert(IndexName::parse(name)?),
                (folder::FORGOTTEN, id) => roster.forgotten.insert(BackupId::parse(id)?),
                _ => continue,
            };
        }
        Some(roster)
    }
}
