//! The backups that a change of a retention setting would cost.

use std::collections::{BTreeMap, BTreeSet};

use csnap_backup::core::expiry::Rule;
use csnap_backup::core::history::{Found, History};
use csnap_backup::core::{RepositoryPolicy, Retention};
use csnap_proto::VolumeId;

use super::handle::{Repository, target_of};
use super::properties::local_ms;
use crate::consent::Loss;

type RuleOf<'a> = &'a (dyn Fn(&Found<'_>) -> Option<Rule> + Sync);

impl Repository {
    /// The scheduled backups that a volume's second retention would delete, and that its first would keep.
    pub(crate) async fn lost_by_retention(
        &self,
        pool: &str,
        changes: &BTreeMap<VolumeId, [Retention; 2]>,
    ) -> anyhow::Result<Vec<Loss>> {
        // A backup may know its volume by an earlier name, or by one that another volume has now.
        let change_of =
            |it: &Found<'_>| changes.get(&VolumeId(it.volume.id)).filter(|_| it.volume.cluster == pool);
        let before = |it: &Found<'_>| change_of(it).map(|[old, _]| Rule::Keep(*old));
        let after = |it: &Found<'_>| change_of(it).map(|[_, new]| Rule::Keep(*new));
        self.lost_between(&self.history().await?, &before, &after).await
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
        let rule = |it: &Found<'_>, period_ms: Option<u64>| {
            let member = inventories[it.volume.cluster].member(it.volume)?;
            member.is_deleted_for(period_ms?).then_some(Rule::ForgetAll)
        };
        self.lost_between(&history, &|it| rule(it, old_ms), &|it| rule(it, Some(new_ms))).await
    }

    async fn lost_between(
        &self,
        history: &History,
        old: RuleOf<'_>,
        new: RuleOf<'_>,
    ) -> anyhow::Result<Vec<Loss>> {
        let mut expired = Vec::new();
        for rule_of in [old, new] {
            let of_scheduled = |it: &Found<'_>| rule_of(it).filter(|_| it.record.scheduled);
            expired
                .push(self.named(self.core.expiry(history, &of_scheduled, local_ms, false).await)?.expired);
        }
        let images = expired[1].difference(&expired[0]).flat_map(|id| history.records[id].members());
        Ok(images
            .map(|image| Loss::StoredBackup { snapshot: target_of(image), repository: self.name.clone() })
            .collect())
    }
}
