//! Backs snapshots up to a repository.

use std::collections::BTreeMap;

use anyhow::{Context, ensure};
use csnap_backup::core::Stored;
use csnap_backup::core::history::{BESIDE, FOLLOWS, VOLUME_CREATED, VOLUME_EPOCH};
use csnap_backup::format::{Image, Record};
use csnap_proto::Target;
use csnap_proto::message::label::KEY;
use csnap_proto::message::label::{PENDING, RESERVED};
use csnap_proto::message::operate::SnapshotInfo;
use csnap_proto::message::volume::Head;
use csnap_proto::{Name, VolumeId};

use super::catalog::StoredBackup;
use super::handle::{Repository, target_of};
use super::pace::Pace;
use super::properties::{Properties, StoredSchedule, is_deleted};
use super::source::{Snapshots, token_of};
use super::state;
use crate::consent::{Consent, Loss};
use crate::copy::release;
use crate::error::{Result, fail};
use crate::schedule;
use crate::session::Session;
use crate::{base, label};

/// The result of [`Repository::back_up`].
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct BackedUp {
    /// The backup.
    pub backup: StoredBackup,
    /// `false` if the repository had it already.
    pub is_new: bool,
    /// The base of each snapshot of which only the changes were stored.
    pub since: BTreeMap<Target, Target>,
}

impl Repository {
    /// Makes one backup of each set of snapshots that were taken together, the oldest first. Only the changes are stored if the
    /// repository has an older snapshot that still exists, or a clone's parent. A backup that was cancelled is resumed.
    pub async fn back_up(
        &self,
        snapshots: &[Target],
        bytes_per_second: Option<u64>,
    ) -> Result<Vec<BackedUp>> {
        self.back_up_with(snapshots, bytes_per_second, Consent::Withheld).await
    }

    /// As [`Self::back_up`]. The first backup of an encrypted volume to a repository without encryption needs consent, which then also
    /// holds for its schedule.
    pub async fn back_up_with(
        &self,
        snapshots: &[Target],
        bytes_per_second: Option<u64>,
        consent: Consent,
    ) -> Result<Vec<BackedUp>> {
        if bytes_per_second == Some(0) {
            fail!(Invalid, "the rate must be above 0");
        }
        let mut session = self.cluster.session().await?;
        let done = async {
            let mut all = Vec::new();
            for target in snapshots {
                all.push(session.snapshot(target).await?);
            }
            all.sort_by_key(|snapshot| (snapshot.created, snapshot.volume, snapshot.epoch));
            all.dedup_by_key(|snapshot| (snapshot.volume, snapshot.epoch));
            let exposed = self.exposed(&mut session, &all).await?;
            consent.check(
                exposed.values().map(|volume| Loss::Encryption { volume: volume.clone() }).collect(),
            )?;
            for volume in exposed.into_keys() {
                label::set(&mut session, (volume, None), self.key_of_consent(), Some(String::new())).await?;
            }
            let groups: Vec<_> =
                all.chunk_by(|a, b| a.created == b.created && a.volume != b.volume).collect();
            let (mut done, pace) = (Vec::new(), Pace::default());
            pace.limit_to(bytes_per_second);
            for group in groups {
                done.push(Box::pin(self.back_up_group(&mut session, group, &pace, false)).await?);
            }
            if let Err(error) = Box::pin(self.store_inventory(&mut session)).await {
                self.cluster
                    .events
                    .notice(&format!("warning: a restore may use outdated names and schedules: {error:#}"));
            }
            Ok(done)
        };
        let done = done.await;
        session.finish(done).await
    }

    pub(super) async fn back_up_group(
        &self,
        session: &mut Session,
        group: &[SnapshotInfo],
        pace: &Pace,
        scheduled: bool,
    ) -> anyhow::Result<BackedUp> {
        if let Some((_, volume)) = self.exposed(session, group).await?.pop_first() {
            let name = &self.name;
            fail!(
                Denied,
                "{volume} is encrypted, and {name} is not; to accept that, back one of its snapshots up with --repo {name} --force"
            );
        }
        let owner = base::owner_for(&self.name);
        let ids: Vec<_> = group.iter().map(|snapshot| (snapshot.volume, snapshot.epoch)).collect();
        let (cluster, images) =
            (session.pool_toml().await?.id.to_string(), self.describe(session, group).await?);
        let record = Record { cluster, scheduled, images, ..Record::default() };
        // A schedule keeps its own snapshots until it gives up on them.
        if !scheduled {
            base::keep(session, &owner, &ids).await?;
        }
        let done = self.store(session, &record, pace).await;
        let done = done.with_context(|| format!("cannot back up {} to {}", group[0].target, self.name))?;
        for (volume, _) in &ids {
            if label::of(session, (*volume, None)).await?.get(&self.key_of_last_id()) < Some(&done.backup.id)
            {
                label::set(session, (*volume, None), self.key_of_last_id(), Some(done.backup.id.clone()))
                    .await?;
            }
        }
        if scheduled {
            base::keep_for_schedule(session, &self.name, &ids).await?;
        } else {
            base::keep(session, &owner, &ids).await?;
        }
        base::release_before(session, &owner, &ids).await?;
        for SnapshotInfo { volume, created, .. } in group {
            let key = format!("{}{}", state::LAST, self.name);
            let last_ms =
                label::of(session, (*volume, None)).await?.get(&key).and_then(|text| text.parse().ok());
            if scheduled || last_ms < Some(created.0) {
                label::set(session, (*volume, None), key, Some(created.0.to_string())).await?;
            }
        }
        Ok(done)
    }

    fn key_of_consent(&self) -> String {
        format!("{}{}", state::PLAINTEXT, self.core.key().id())
    }

    /// The encrypted volumes that would be stored without encryption, and for which nobody has accepted that.
    async fn exposed(
        &self,
        session: &mut Session,
        snapshots: &[SnapshotInfo],
    ) -> anyhow::Result<BTreeMap<VolumeId, Name>> {
        let mut exposed = BTreeMap::new();
        for snapshot in snapshots.iter().filter(|_| !self.core.key().encrypted) {
            let labels = label::of(session, (snapshot.volume, None)).await?;
            if labels.contains_key(KEY) && !labels.contains_key(&self.key_of_consent()) {
                exposed.insert(snapshot.volume, snapshot.target.volume.clone());
            }
        }
        Ok(exposed)
    }

    /// By the repository's id, because its name may differ between hosts.
    fn key_of_last_id(&self) -> String {
        state::last_id_key(self.core.key())
    }

    async fn store(&self, session: &mut Session, record: &Record, pace: &Pace) -> anyhow::Result<BackedUp> {
        let mut known = BTreeMap::new();
        for image in &record.images {
            for base in
                record.images.iter().filter(|it| [Some(image.token), image.parent].contains(&Some(it.token)))
            {
                known.insert((image.volume_id, base.token), (target_of(base), base.size_bytes));
            }
        }
        let (cluster, config) = (self.cluster.clone(), session.attach_config().await?);
        let mut source = Snapshots { cluster, config, pace: pace.clone(), known, open: None };
        let mut stored =
            session.during(Box::pin(async { Ok(self.core.back_up(record, &mut source).await?) })).await;
        if let Some(last) = &source.open {
            stored = release(last, stored).await;
        }
        let Stored { id, record, bases } = stored?;
        let since = |image: &Image| {
            let (base, _) = source.known.get(&(image.volume_id, (*bases.get(&image.token)?)?))?;
            Some((target_of(image), base.clone()))
        };
        let since = record.members().filter_map(since).collect();
        Ok(BackedUp { backup: StoredBackup::new(id, &record), is_new: !bases.is_empty(), since })
    }

    /// The images of a group and of its parents, in the order in which their volumes were created.
    async fn describe(&self, session: &mut Session, group: &[SnapshotInfo]) -> anyhow::Result<Vec<Image>> {
        let schedules = schedule::list(session).await?;
        let (usage, mut images, mut left) = (session.usage().await?, BTreeMap::new(), group.to_vec());
        let kept =
            [base::kept(session, PENDING).await?, base::kept(session, &base::owner_for(&self.name)).await?]
                .concat();
        while let Some(snapshot) = left.pop() {
            let id = (snapshot.volume, snapshot.epoch);
            if images.contains_key(&id) {
                continue;
            }
            let volume = session.volume(&snapshot.target.volume).await?;
            ensure!(
                volume.id == snapshot.volume,
                "{} was renamed during the command; try again",
                volume.name
            );
            let mut parent = None;
            if let Head::Thin { clone_of: Some(target), .. } = &volume.head {
                let found = session.snapshot(target).await?;
                parent = Some(token_of(session, &found).await?);
                left.push(found);
            }
            let mut beside = session.snapshots(Some(&volume.name)).await?;
            beside.retain(|other| kept.contains(&(other.volume, other.epoch)));
            let mut labels = label::of(session, (volume.id, None)).await?;
            let follows = Some(labels.remove(&self.key_of_last_id()).unwrap_or_default());
            let encrypted = labels.contains_key(KEY);
            labels.retain(|key, _| !key.starts_with(RESERVED));
            let properties = Properties {
                thin: matches!(volume.head, Head::Thin { .. }),
                chunk_bytes: Some(volume.chunk.bytes()),
                sector_bytes: crate::sector::of_object(session, (volume.id, Some(snapshot.epoch))).await?,
                encrypted,
                labels,
                limit: usage.get(&volume.id).map(|usage| usage.limit).unwrap_or_default(),
                schedule: schedules
                    .iter()
                    .find(|it| it.volumes.contains(&volume.name))
                    .map(StoredSchedule::of)
                    .transpose()?,
                repository: Some(self.name.clone()),
                snapshot_deleted: snapshot.is_deleted(),
                volume_deleted: is_deleted(&volume),
            };
            let mut settings = serde_json::to_value(properties)?;
            (settings[VOLUME_CREATED], settings[VOLUME_EPOCH]) =
                (volume.created.0.into(), volume.epoch.0.into());
            (settings[FOLLOWS], settings[BESIDE]) =
                (follows.into(), beside.iter().map(|other| other.created.0).collect());
            let image = Image {
                token: token_of(session, &snapshot).await?,
                volume: volume.name,
                snapshot: snapshot.target.snapshot.context("a snapshot has a name")?,
                volume_id: snapshot.volume.0,
                epoch: snapshot.epoch.0,
                size_bytes: snapshot.size_bytes,
                taken_ms: snapshot.created.0,
                parent,
                only_parent: group.iter().all(|member| (member.volume, member.epoch) != id),
                settings,
            };
            images.insert(id, image);
        }
        Ok(images.into_values().collect())
    }
}
