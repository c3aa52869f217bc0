//! Restores volumes into a cluster: those of one backup, or all that a lost cluster had. No restore overwrites a volume.

use std::collections::BTreeSet;

use csnap_admin::text;
use csnap_backup::core::history::{Found, History, VolumeKey, breaks};
use csnap_backup::core::inventory::Inventory;
use csnap_proto::message::label::{DRAFT_OF, RESTORED};
use csnap_proto::message::policy::Limit;
use csnap_proto::{Name, Target};

use super::catalog::{check_one_cluster, find, matching};
use super::census::View;
use super::fill::Present;
use super::handle::{Repository, target_of};
use super::plan::{Chain, Planner};
use super::properties::{Properties, source_of, source_text};
use crate::delete::DeleteOptions;
use crate::diff;
use crate::error::{Code, Error, Result, code_of, fail, unless_missing};
use crate::selector::SnapshotRange;
use crate::session::live;

/// The settings of [`Repository::restore`].
#[derive(Clone, Debug, Default)]
#[non_exhaustive]
#[must_use]
pub struct RestoreOptions {
    name: Option<Name>,
    suffix: String,
    alone: bool,
}

impl RestoreOptions {
    /// Every volume of the backup, under its own name.
    pub fn new() -> Self {
        Self::default()
    }

    /// The name of the new volume, if there is only one.
    pub fn name(self, name: impl Into<Option<Name>>) -> Self {
        Self { name: name.into(), ..self }
    }

    /// Is appended to the name of each new volume.
    pub fn suffix(self, suffix: impl Into<String>) -> Self {
        Self { suffix: suffix.into(), ..self }
    }

    /// Restores only the named volume, without those that were snapshotted with it.
    pub fn alone(self, alone: bool) -> Self {
        Self { alone, ..self }
    }
}

/// The settings of [`Repository::restore_all_with`].
#[derive(Clone, Debug, Default)]
#[non_exhaustive]
#[must_use]
pub struct RestoreAllOptions {
    patterns: Vec<String>,
    dry_run: bool,
}

impl RestoreAllOptions {
    /// Every volume.
    pub fn new() -> Self {
        Self::default()
    }

    /// Only the volumes with these names, which may have `*` and `?`. Each must match one.
    pub fn patterns(self, patterns: Vec<String>) -> Self {
        Self { patterns, ..self }
    }

    /// Changes nothing, and returns what would become of each volume.
    pub fn dry_run(self, dry_run: bool) -> Self {
        Self { dry_run, ..self }
    }
}

/// What became of one volume.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct Restored {
    /// Its name in the cluster.
    pub volume: Name,
    /// The snapshot in the backup.
    pub from: Target,
    /// The id of that backup.
    pub backup: String,
    /// `Ok(false)` if the volume was there already, with that snapshot, and was left as it is.
    pub result: Result<bool>,
}

impl Restored {
    fn new(volume: Name, found: Found<'_>, result: anyhow::Result<bool>) -> Self {
        Self {
            volume,
            from: target_of(found.image),
            backup: found.id.to_string(),
            result: result.map_err(Error::from),
        }
    }
}

/// The cluster before the restore.
struct Destination {
    pool: String,
    view: View,
}

impl Destination {
    /// Whether the volume of that name is the very one that was backed up. Its settings are then newer than the backup's.
    fn is_original(&self, name: &Name, found: Found<'_>) -> bool {
        self.view.volume(name).is_some_and(|it| {
            found.volume == VolumeKey { cluster: &self.pool, id: it.id.0, created_ms: Some(it.created.0) }
        })
    }
}

impl Repository {
    /// Creates the volumes of one backup, each with its snapshot and its limits. One that keeps its name also gets its labels and its
    /// schedule. A volume gets its name only when it is complete. To resume after an interruption, call it again.
    pub async fn restore(&self, backup: &str, options: &RestoreOptions) -> Result<Vec<Restored>> {
        let history = self.history().await?;
        let members = members_of(&history, backup, options)?;
        let (id, mut chains) = (members[0].1.id, Vec::new());
        let (destination, inventory) = self.destination(members[0].1.volume.cluster).await?;
        for (name, found) in members {
            // The original may be the damaged one.
            if destination.view.volume(&name).is_some()
                && (destination.is_original(&name, found) || !self.has(&name, found, true).await?)
            {
                fail!(Exists, "volume {name} exists; rename it, or restore with --as NAME or --suffix TEXT");
            }
            let mut chain = Chain::new(&name, found, found.volume, &inventory, &self.name)?;
            chain.wants_backups |= found.record.scheduled && !found.image.only_parent;
            if !chain.is_under_own_name() {
                chain.schedule = None;
            }
            chains.push(chain);
        }
        let all = history.images();
        self.tell_of_breaks(&all, &chains);
        for it in chains.iter().map(Chain::newest).filter(|it| *it.name != it.image.volume) {
            if let Some(other) = all
                .iter()
                .rfind(|other| *other.name == it.image.volume && other.volume.cluster == it.volume.cluster)
            {
                self.cluster.events.notice(&format!("warning: this is the volume that was renamed to {}; the last backup of the other {} is {}", it.name, other.name, other.id));
            }
        }
        let restore = async {
            let (done, whole) = self.restore_chains(&destination, chains, false).await?;
            self.restore_schedules(&whole).await.map(|()| done)
        };
        Ok(self.reading(vec![id], restore).await?)
    }

    /// Creates every volume from its newest backup, with its labels, limits and schedule. Clones become clones again. A volume that
    /// fails does not stop the others. To resume after an interruption, call it again.
    pub async fn restore_all(&self) -> Result<Vec<Restored>> {
        self.restore_all_with(&RestoreAllOptions::new()).await
    }

    /// The same for some of the volumes, or as a dry run.
    pub async fn restore_all_with(&self, options: &RestoreAllOptions) -> Result<Vec<Restored>> {
        let history = self.clone().of_cluster("").history().await?;
        let all = history.images();
        let chosen =
            Vec::from_iter(all.iter().copied().filter(|it| it.volume.cluster.starts_with(&self.origin)));
        let Some(cluster) = chosen.first().map(|it| it.volume.cluster) else {
            fail!(NotFound, "the repository {} has no such backups; see csnap repo show", self.name);
        };
        check_one_cluster(&chosen)?;
        let (destination, inventory) = self.destination(cluster).await?;
        let planner = Planner {
            all: &all,
            cluster,
            inventory: &inventory,
            is_at_home: destination.pool == cluster,
            repository: &self.name,
            events: &self.cluster.events,
        };
        let chains = planner.plan(&options.patterns, |name| destination.view.volume(name).is_none())?;
        self.tell_of_breaks(&all, &chains);
        let ids = Vec::from_iter(
            chains.iter().flat_map(|chain| &chain.images).map(|it| it.id).filter(|_| !options.dry_run),
        );
        let restore = async {
            let (mut done, whole) =
                self.restore_chains(&destination, chains.clone(), options.dry_run).await?;
            let mut shown = chains.iter().map(|chain| !is_deleted_parent(chain.newest()).1);
            done.retain(|_| shown.next() == Some(true));
            if options.dry_run {
                return Ok(done);
            }
            self.delete_deleted_parents(&whole).await?;
            if options.patterns.is_empty() {
                self.restore_patterns(&inventory, &chains).await?;
            }
            self.restore_schedules(&whole).await.map(|()| done)
        };
        Ok(self.reading(ids, restore).await?)
    }

    fn tell_of_breaks(&self, all: &[Found<'_>], chains: &[Chain<'_>]) {
        for [last, _] in breaks(all) {
            if chains.iter().map(Chain::newest).any(|it| it.volume == last.volume && it.id > last.id) {
                self.cluster.events.notice(&format!("warning: the pool was put back from an older copy; the writes to {} that were lost then are in the backup {}", last.name, last.id));
            }
        }
    }

    /// Also returns the inventory of the cluster that made the backups.
    async fn destination(&self, origin: &str) -> anyhow::Result<(Destination, Inventory)> {
        let mut session = self.cluster.session().await?;
        let (view, pool) = (View::take(&mut session).await?, session.pool_toml().await?.id.to_string());
        let destination = Destination { pool, view };
        let inventory = self.inventory(&mut session, origin).await;
        Ok((destination, session.finish(inventory).await?))
    }

    /// Also returns the chains that this or an earlier restore has completed.
    async fn restore_chains<'a>(
        &self,
        destination: &Destination,
        chains: Vec<Chain<'a>>,
        dry_run: bool,
    ) -> anyhow::Result<(Vec<Restored>, Vec<Chain<'a>>)> {
        let (mut done, mut whole, mut present) = (Vec::new(), Vec::new(), Vec::new());
        for mut chain in chains {
            let newest = chain.newest();
            for draft in destination
                .view
                .volumes
                .iter()
                .filter(|it| destination.view.label(it.id, DRAFT_OF) == Some(chain.name.as_str()))
            {
                if let Some((id, _)) = destination
                    .view
                    .label(draft.id, RESTORED)
                    .and_then(source_of)
                    .filter(|(id, _)| *id != newest.id)
                {
                    self.cluster.events.notice(&format!("warning: {} has a part of the backup {id}; to resume, restore that id instead, and otherwise delete that volume", draft.name));
                }
            }
            let result = match destination.view.volume(&chain.name) {
                Some(volume) => {
                    let mut there = Vec::new();
                    for &it in &chain.images {
                        there.extend(self.has(&chain.name, it, false).await?.then_some(it));
                    }
                    present.extend(there.iter().map(|it| in_cluster(&chain.name, *it)));
                    // Its schedule may have pruned the snapshot by now.
                    let is_restored = there.iter().any(|it| it.image.token == newest.image.token)
                        || destination.view.label(volume.id, RESTORED) == Some(&source_text(newest))
                        || self.has_encrypted(&chain.name, newest).await?;
                    let why = format!(
                        "volume {} exists, and lacks {}; rename or delete it",
                        chain.name,
                        target_of(newest.image)
                    );
                    if is_restored { Ok(false) } else { Err(Error::new(Code::Exists, why).into()) }
                }
                None if dry_run => Ok(true),
                None => Box::pin(self.create(&mut chain, &mut present)).await.map(|()| true),
            };
            if result.is_ok() && !dry_run && !destination.is_original(&chain.name, newest) {
                self.set_limit(&chain.name, newest).await?;
                whole.push(chain.clone());
            }
            done.push(Restored::new(chain.name, newest, result));
        }
        Ok((done, whole))
    }

    async fn create<'a>(&self, chain: &mut Chain<'a>, present: &mut Vec<Present<'a>>) -> anyhow::Result<()> {
        let parent = present.iter().find(|(it, _)| Some(it.image.token) == chain.images[0].image.parent);
        match self.fill(chain, parent).await {
            // A damaged parent may cost the sharing, but not the volume.
            Err(error)
                if code_of(&error) == Code::Damaged && (parent.is_some() || chain.images.len() > 1) =>
            {
                chain.images = vec![chain.newest()];
                self.fill(chain, None).await?;
            }
            filled => filled?,
        }
        present.extend(chain.images.iter().map(|it| in_cluster(&chain.name, *it)));
        Ok(())
    }

    /// Whether a volume has the snapshot, and, if it `must_equal` that, has not changed since.
    pub(super) async fn has(&self, volume: &Name, found: Found<'_>, must_equal: bool) -> Result<bool> {
        let target = Target { volume: volume.clone(), snapshot: Some(found.image.snapshot.clone()) };
        let (mut session, to) =
            (self.cluster.session().await?, if must_equal { live(volume) } else { target.clone() });
        let has = async {
            let Some(changed) = unless_missing(diff::between(&mut session, &target, &to).await, true)? else {
                return Ok(false);
            };
            let is_same = (changed.of.from_token.0, changed.of.size_bytes)
                == (found.image.token.0, found.image.size_bytes);
            Ok(is_same
                && (!must_equal
                    || changed.ranges.is_empty() && session.volume(volume).await?.attached.is_empty()))
        };
        let has = has.await;
        session.finish(has).await
    }

    /// Whether the volume had the image's snapshot when it was encrypted.
    async fn has_encrypted(&self, volume: &Name, found: Found<'_>) -> Result<bool> {
        let target = Target { volume: volume.clone(), snapshot: Some(found.image.snapshot.clone()) };
        let mut session = self.cluster.session().await?;
        let token = unless_missing(diff::token_of(&mut session, &target).await, true);
        Ok(session.finish(token).await?
            == Some(crate::relocate::encrypted(csnap_proto::RequestToken(found.image.token.0))))
    }

    /// Parents that existed only for their clones do so again.
    async fn delete_deleted_parents(&self, chains: &[Chain<'_>]) -> anyhow::Result<()> {
        let (quiet, options) =
            (self.cluster.clone().on_event(|_| {}), DeleteOptions::new().if_exists(true).now(true));
        let mut volumes = BTreeSet::new();
        for Chain { name, images, .. } in chains {
            for &it in images {
                let (snapshot_deleted, volume_deleted) = is_deleted_parent(it);
                if snapshot_deleted && self.has(name, it, false).await? {
                    quiet
                        .delete_snapshots(&[SnapshotRange::single(&in_cluster(name, it).1)?], &options)
                        .await?;
                    volumes.extend(volume_deleted.then_some(name));
                }
            }
        }
        for volume in volumes {
            // If it has other snapshots, it stays.
            let _ = quiet.delete_volume(volume, &options).await;
        }
        Ok(())
    }

    async fn set_limit(&self, name: &Name, found: Found<'_>) -> anyhow::Result<()> {
        let limit = Properties::of(found.image)?.limit;
        if limit != Limit::NONE {
            let now = self.cluster.limit(name, None, None).await?;
            if now.iops.or(now.bytes_per_second).is_none() {
                self.cluster.limit(name, Some(limit.iops), Some(limit.bytes_per_second)).await?;
            }
        }
        Ok(())
    }
}

fn in_cluster<'a>(volume: &Name, found: Found<'a>) -> Present<'a> {
    (found, Target { volume: volume.clone(), ..target_of(found.image) })
}

/// Whether a snapshot existed only for its clones, and whether its volume did.
fn is_deleted_parent(found: Found<'_>) -> (bool, bool) {
    let properties = Properties::of(found.image).ok().filter(|_| found.image.only_parent).unwrap_or_default();
    (properties.snapshot_deleted || properties.volume_deleted, properties.volume_deleted)
}

/// The volumes to create, each with its image.
fn members_of<'a>(
    history: &'a History,
    backup: &str,
    options: &RestoreOptions,
) -> anyhow::Result<Vec<(Name, Found<'a>)>> {
    let named = if options.alone {
        find(history, backup)?
    } else {
        matching(history, backup)?.pop().expect("there is one")
    };
    let mut members = vec![named];
    if !options.alone && !named.image.only_parent {
        members = history.images();
        members.retain(|it| it.id == named.id && !it.image.only_parent);
    }
    if options.name.is_some() && members.len() > 1 {
        let names = text::names(&Vec::from_iter(members.iter().map(|it| it.image.volume.clone())));
        fail!(Invalid, "{names} were snapshotted together; restore all with --suffix, or one with --alone");
    }
    // A backup that was asked for by its volume's new name is restored under the new names.
    let asked = backup.split('@').next().and_then(|start| start.rsplit('/').next());
    let is_renamed = *named.name != named.image.volume && asked == Some(named.name.as_str());
    let name_of = |it: &Found<'_>| {
        let own = if is_renamed { it.name } else { &it.image.volume };
        Name::new(format!("{}{}", options.name.as_ref().unwrap_or(own), options.suffix))
    };
    members.into_iter().map(|it| Ok((name_of(&it).map_err(Error::from)?, it))).collect()
}
