//! The backups that a change of a retention setting would cost.

use std::collections::{BTreeMap, BTreeSet};

use csnap_backup::core::expiry::Rule;
use csnap_backup::core::history::{Found, History};
use csnap_backup::core::{RepositoryPolicy, Retention};
use csnap_proto::VolumeId;

use super::handle::{Repository, target_of};
use super::properties::local_ms;
use crate::consent::Loss;

/// The old and the new rule of an image whose volume is affected.
type ChangeOf<'a> = &'a (dyn Fn(&Found<'_>) -> Option<[Rule; 2]> + Sync);

impl Repository {
    /// The scheduled backups that a volume's second retention would delete, and that its first would keep.
    pub(crate) async fn lost_by_retention(
        &self,
        pool: &str,
        changes: &BTreeMap<VolumeId, [Retention; 2]>,
    ) -> anyhow::Result<Vec<Loss>> {
        // A backup may know its volume by an earlier name, or by one that another volume has now.
        let change_of = |it: &Found<'_>| {
            let change = changes.get(&VolumeId(it.volume.id)).filter(|_| it.volume.cluster == pool)?;
            Some(change.map(Rule::Keep))
        };
        self.lost_by(&self.history().await?, &change_of).await
    }

    /// The scheduled backups of deleted volumes that the policy `new` would delete at once, and that the present one would keep.
    pub(super) async fn lost_by_policy(&self, new: RepositoryPolicy) -> anyhow::Result<Vec<Loss>> {
        let old_ms = self.policy().await?.keep_deleted_ms;
        let Some(new_ms) = new.keep_deleted_ms.filter(|new_ms| old_ms.is_none_or(|old_ms| *new_ms < old_ms))
        else {
            return Ok(Vec::new());
        };
        let (history, mut inventories) = (self.history().await?, BTreeMap::new());
        for cluster in BTreeSet::from_iter(history.images().into_iter().map(|it| it.volume.cluster)) {
            inventories.insert(cluster, self.named(self.core.inventory(cluster).await)?);
        }
        let change_of = |it: &Found<'_>| {
            let member = inventories[it.volume.cluster].member(it.volume)?;
            let is_due = old_ms.is_some_and(|old_ms| member.is_deleted_for(old_ms));
            (member.is_deleted_for(new_ms) && !is_due)
                .then_some([Rule::Keep(Retention::default()), Rule::ForgetAll])
        };
        self.lost_by(&history, &change_of).await
    }

    /// Other volumes in a backup do not save it here, because their own rules can let it go at any time.
    async fn lost_by(&self, history: &History, change_of: ChangeOf<'_>) -> anyhow::Result<Vec<Loss>> {
        let mut expired = Vec::new();
        for side in 0..2 {
            let rule_of = |it: &Found<'_>| {
                it.record.scheduled.then(|| change_of(it).map_or(Rule::ForgetAll, |rules| rules[side]))
            };
            expired.push(self.named(self.core.expiry(history, &rule_of, local_ms, false).await)?.expired);
        }
        let lost = &expired[1] - &expired[0];
        let is_lost =
            |it: &Found<'_>| lost.contains(&it.id) && !it.image.only_parent && change_of(it).is_some();
        let images = history.images().into_iter().filter(is_lost);
        Ok(images
            .map(|it| Loss::StoredBackup { snapshot: target_of(it.image), repository: self.name.clone() })
            .collect())
    }
}
