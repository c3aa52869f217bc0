//! Decides which volumes `restore --all` creates, from which images, and under which names.

use std::collections::{BTreeMap, BTreeSet};

use csnap_admin::text;
use csnap_backup::core::history::{Found, VolumeKey};
use csnap_backup::core::inventory::{Inventory, Member, State};
use csnap_proto::Name;
use wildmatch::WildMatch;

use super::handle::target_of;
use super::properties::{Properties, StoredSchedule, source_of};
use crate::error::fail;
use crate::event::Events;

/// One volume to restore.
#[derive(Clone)]
pub(super) struct Chain<'a> {
    pub(super) name: Name,
    /// Its snapshots that have clones, and then its newest one.
    pub(super) images: Vec<Found<'a>>,
    pub(super) schedule: Option<StoredSchedule>,
    /// It had scheduled backups, so health warns if it is in use without them.
    pub(super) wants_backups: bool,
}

impl<'a> Chain<'a> {
    /// With the schedule that the volume had last. `repository` is this host's name for the repository.
    pub(super) fn new(
        name: &Name,
        found: Found<'a>,
        volume: VolumeKey<'_>,
        inventory: &Inventory,
        repository: &Name,
    ) -> anyhow::Result<Self> {
        let (schedule, old_name) = match inventory.member(volume) {
            Some(member) => (serde_json::from_value(member.schedule.clone())?, inventory.repository.clone()),
            None => Properties::of(found.image)
                .map(|it| (it.schedule.filter(|_| !it.volume_deleted), it.repository))?,
        };
        let schedule = schedule.map(|it: StoredSchedule| it.renaming(old_name.as_ref(), repository));
        let wants_backups = schedule.as_ref().is_some_and(|it| it.backup.is_some());
        Ok(Self { name: name.clone(), images: vec![found], schedule, wants_backups })
    }

    pub(super) fn newest(&self) -> Found<'a> {
        self.images[self.images.len() - 1]
    }

    pub(super) fn is_under_own_name(&self) -> bool {
        [&self.newest().image.volume, self.newest().name].contains(&&self.name)
    }
}

pub(super) struct Planner<'a, 'b> {
    /// Of every cluster.
    pub(super) all: &'b [Found<'a>],
    pub(super) cluster: &'a str,
    pub(super) inventory: &'b Inventory,
    /// The backups are restored into the cluster that made them, where a volume may have been renamed to make way.
    pub(super) is_at_home: bool,
    pub(super) repository: &'b Name,
    pub(super) events: &'b Events,
}

type Chains<'a> = BTreeMap<VolumeKey<'a>, Chain<'a>>;

impl<'a> Planner<'a, '_> {
    /// Parents come first. `may_share` says whether the clone of that name is to become a clone again.
    pub(super) fn plan(
        &self,
        patterns: &[String],
        may_share: impl Fn(&Name) -> bool,
    ) -> anyhow::Result<Vec<Chain<'a>>> {
        let matchers = Vec::from_iter(patterns.iter().map(|pattern| WildMatch::new(pattern)));
        let is_wanted =
            |name: &Name| patterns.is_empty() || matchers.iter().any(|it| it.matches(name.as_str()));
        let mut chains = self.newest(&is_wanted)?;
        self.tell_of_gaps(&chains, &is_wanted);
        for (pattern, matcher) in patterns.iter().zip(&matchers) {
            if !chains.values().any(|chain| matcher.matches(chain.name.as_str())) {
                fail!(NotFound, "no volume with a backup matches '{pattern}'; see csnap repo show");
            }
        }
        let mut clones =
            Vec::from_iter(chains.values().filter(|chain| may_share(&chain.name)).map(Chain::newest));
        while let Some(clone) = clones.pop() {
            clones.extend(self.add_parent(&mut chains, clone, &is_wanted)?);
        }
        let mut chains = Vec::from_iter(chains);
        chains.sort_by_key(|(volume, _)| volume.cluster == self.cluster);
        Ok(chains.into_iter().map(|(_, chain)| chain).collect())
    }

    fn newest(&self, is_wanted: &impl Fn(&Name) -> bool) -> anyhow::Result<Chains<'a>> {
        let mut volumes = BTreeMap::new();
        for it in self.all.iter().filter(|it| it.volume.cluster == self.cluster && !it.image.only_parent) {
            let last_backup = volumes.get(&it.volume).map_or(it.id, |(id, _, _)| it.id.max(*id));
            volumes.insert(it.volume, (last_backup, *it, self.name_of(it)));
        }
        // A restored volume has the backup that it came from, until it gets one of its own.
        for member in self.inventory.volumes.iter().filter(|member| !member.was_deleted()) {
            let Some(source) = member.restored_from.as_deref().and_then(source_of) else { continue };
            if let Some(it) = self.all.iter().rfind(|it| (it.id, it.image.volume_id) == source) {
                volumes.entry(member.key(self.cluster)).or_insert((it.id, *it, &member.name));
            }
        }
        // Of the volumes that had one name, the one that had it in the end gets it.
        let has_name = |volume, name: &Name| {
            self.inventory.member(volume).is_some_and(|it| it.state == State::Live && it.name == *name)
        };
        let mut volumes = Vec::from_iter(volumes.into_iter().filter(|(_, (.., name))| is_wanted(name)));
        volumes.sort_by_key(|(volume, (last_backup, _, name))| (has_name(*volume, name), *last_backup));
        let (mut chains, mut names) = (Chains::new(), BTreeSet::new());
        for (volume, (_, it, name)) in volumes.into_iter().rev() {
            if !names.insert(name) {
                self.events.notice(&format!(
                    "an earlier volume named {name} is left out; it is in {}/{}",
                    it.id, it.image.volume
                ));
                continue;
            }
            let mut chain = Chain::new(name, it, volume, self.inventory, self.repository)?;
            if self.inventory.member(volume).is_some_and(Member::was_deleted) {
                self.events.notice(&format!("{name} had been deleted, and gets no schedule of its own"));
                chain.schedule = None;
            }
            chains.insert(volume, chain);
        }
        Ok(chains)
    }

    fn name_of(&self, it: &Found<'a>) -> &'a Name {
        // Unless two volumes have swapped their names.
        let has_made_way = || {
            *it.name != it.image.volume
                && !self.all.iter().any(|other| {
                    other.volume != it.volume
                        && other.volume.cluster == self.cluster
                        && (*other.name == it.image.volume || other.image.volume == *it.name)
                })
        };
        if self.is_at_home && has_made_way()
            || it.image.only_parent && Properties::of(it.image).is_ok_and(|of| of.volume_deleted)
        {
            &it.image.volume
        } else {
            it.name
        }
    }

    fn tell_of_gaps(&self, chains: &Chains<'a>, is_wanted: &impl Fn(&Name) -> bool) {
        let mut named =
            BTreeSet::from_iter(chains.values().flat_map(|chain| [&chain.name, chain.newest().name]));
        let mut elsewhere: BTreeMap<_, Vec<Name>> = BTreeMap::new();
        for it in self.all.iter().filter(|it| {
            it.volume.cluster != self.cluster
                && !it.image.only_parent
                && is_wanted(it.name)
                && named.insert(it.name)
        }) {
            elsewhere.entry(it.volume.cluster).or_default().push(it.name.clone());
        }
        for (cluster, names) in elsewhere {
            self.events.notice(&format!(
                "left out: {}, of which only the cluster {cluster:.8} has backups",
                text::names(&names)
            ));
        }
        for member in self
            .inventory
            .volumes
            .iter()
            .filter(|it| !it.was_deleted() && is_wanted(&it.name) && named.insert(&it.name))
        {
            self.events.notice(&format!("warning: {} is left out, because it has no backup", member.name));
        }
        let newest =
            BTreeMap::from_iter(chains.iter().map(|(volume, chain)| (*volume, chain.newest().image.token)));
        let is_superseded = |it: &&Found<'_>| {
            !it.image.only_parent && newest.get(&it.volume).is_some_and(|token| *token != it.image.token)
        };
        let superseded =
            BTreeMap::from_iter(self.all.iter().filter(is_superseded).map(|it| (it.id, it.name)));
        for (name, id) in chains.values().map(|chain| (&chain.name, chain.newest().id)) {
            if let Some(other) = self
                .all
                .iter()
                .find(|it| it.id == id && !it.image.only_parent && !is_wanted(self.name_of(it)))
            {
                self.events.notice(&format!(
                    "warning: {} is left out, though it was snapshotted with {name}",
                    other.name
                ));
            }
            if let Some(other) = superseded.get(&id) {
                self.events.notice(&format!("warning: {other} has a newer backup than {name}, with which it was snapshotted; the backup {id} has both"));
            }
        }
    }

    /// Returns the clone's parent if it has added that to a chain.
    fn add_parent(
        &self,
        chains: &mut Chains<'a>,
        clone: Found<'a>,
        is_wanted: &impl Fn(&Name) -> bool,
    ) -> anyhow::Result<Option<Found<'a>>> {
        let is_parent = |it: &Found<'_>| Some(it.image.token) == clone.image.parent;
        let parent = self.all.iter().find(|it| it.id == clone.id && is_parent(it));
        let Some(&parent) =
            parent.filter(|_| !chains.values().flat_map(|chain| &chain.images).any(is_parent))
        else {
            return Ok(None);
        };
        let (image, name) = (parent.image, self.name_of(&parent));
        let fits = |chain: &Chain<'_>| {
            let last = chain.newest();
            last.volume == parent.volume
                && (last.image.only_parent || last.image.epoch > image.epoch)
                && chain
                    .images
                    .iter()
                    .all(|it| it.image.epoch != image.epoch && it.image.snapshot != image.snapshot)
        };
        let is_free = chains.values().all(|chain| chain.name != *name);
        match chains.get_mut(&parent.volume) {
            Some(chain) if fits(chain) => {
                chain.images.push(parent);
                chain.images.sort_by_key(|it| it.image.epoch);
            }
            None if is_free && is_wanted(name) => {
                chains.insert(
                    parent.volume,
                    Chain::new(name, parent, parent.volume, self.inventory, self.repository)?,
                );
            }
            _ => {
                self.events.notice(&format!(
                    "{} becomes a full copy, because {} is not restored",
                    clone.name,
                    target_of(image)
                ));
                return Ok(None);
            }
        }
        Ok(Some(parent))
    }
}
