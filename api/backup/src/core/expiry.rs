//! Which backups the rules of their volumes let go. Not part of the API.

use std::collections::{BTreeMap, BTreeSet};

use super::history::{Found, History, breaks};
use super::prune::those;
use super::repository::Repository;
use super::retention::Retention;
use crate::Result;
use crate::format::{BackupId, Image, folder};

/// What is to become of the backups of one volume.
#[derive(Clone, Copy, Debug)]
pub enum Rule {
    Keep(Retention),
    ForgetAll,
}

#[derive(Debug, Default)]
pub struct Expiry {
    pub expired: BTreeSet<BackupId>,
    /// Backups that stay, and lack an object.
    pub suspects: BTreeSet<BackupId>,
    /// Backups that stay only because they are being read.
    pub pinned: BTreeSet<BackupId>,
}

impl Repository {
    /// An image without a rule keeps its backup, and is not counted. Each backup that stays by a rule is checked for missing objects,
    /// which this `marks` if asked to. `local_ms` gives the local time at which an image was taken.
    #[doc(hidden)]
    pub async fn expiry(
        &self,
        history: &History,
        rule_of: &(dyn Fn(&Found<'_>) -> Option<Rule> + Sync),
        local_ms: fn(&Image) -> u64,
        marks: bool,
    ) -> Result<Expiry> {
        let members = history.images().into_iter().filter(|it| !it.image.only_parent);
        let members = Vec::from_iter(members.map(|it| (it, rule_of(&it))));
        let mut unchecked =
            BTreeSet::from_iter(members.iter().filter_map(|(it, rule)| rule.and(Some(it.id))));
        let (mut stock, mut suspects) = (self.stock(marks).await?, BTreeSet::new());
        let expired = loop {
            let kept = kept(&members, &suspects, local_ms);
            let new = Vec::from_iter(unchecked.extract_if(.., |id| kept.contains(id)));
            if new.is_empty() {
                break &history.records.keys().copied().collect::<BTreeSet<_>>() - &kept;
            }
            for id in new {
                if !stock.is_whole(id, &history.records[&id]).await? {
                    suspects.insert(id);
                }
            }
        };
        let pinned =
            those(&expired & &self.names(folder::PINNED, BackupId::parse).await?, |id| self.is_pinned(id))
                .await?;
        Ok(Expiry { suspects: &suspects - &expired, expired: &expired - &pinned, pinned })
    }
}

/// The `suspects` displace no other backup. Each may still be the best there is, so it stays until its volume has a later good one.
fn kept(
    members: &[(Found<'_>, Option<Rule>)],
    suspects: &BTreeSet<BackupId>,
    local_ms: fn(&Image) -> u64,
) -> BTreeSet<BackupId> {
    let (mut kept, mut volumes) = (BTreeSet::new(), BTreeMap::new());
    for (it, rule) in members {
        match rule {
            Some(Rule::Keep(rule)) => volumes.entry(it.volume).or_insert((*rule, Vec::new())).1.push(*it),
            Some(Rule::ForgetAll) => {}
            None => drop(kept.insert(it.id)),
        }
    }
    for (rule, all) in volumes.into_values() {
        kept.extend(all.iter().rev().map(|it| it.id).take_while(|id| suspects.contains(id)));
        let good = Vec::from_iter(all.iter().copied().filter(|it| !suspects.contains(&it.id)));
        for images in [all, good] {
            // The second of a pair stays too, because nothing else shows the break.
            kept.extend(breaks(&images).iter().flatten().map(|it| it.id));
            let snapshots = Vec::from_iter(images.chunk_by(|a, b| a.image.token == b.image.token));
            let is_kept = rule.keeps(&Vec::from_iter(snapshots.iter().map(|same| local_ms(same[0].image))));
            kept.extend(
                snapshots
                    .into_iter()
                    .zip(is_kept)
                    .filter(|(_, is_kept)| *is_kept)
                    .flat_map(|(same, _)| same)
                    .map(|it| it.id),
            );
        }
    }
    kept
}
