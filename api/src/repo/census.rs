//! Looks at the cluster for a repository's [inventory](csnap_backup::core::inventory).

use std::collections::BTreeMap;

use csnap_backup::core::history::Identity;
use csnap_backup::core::inventory::{Census, Inventory, Member, State};
use csnap_backup::shell::millis;
use csnap_backup::unless_full;
use csnap_proto::message::label::{DRAFT, ObjectId, RESTORED};
use csnap_proto::message::operate::VolumeInfo;
use csnap_proto::{Name, VolumeId};
use serde_json::to_value;

use super::handle::Repository;
use super::properties::{StoredSchedule, is_deleted};
use super::state::LAST;
use crate::history::Actor;
use crate::label::{self, Labels};
use crate::relocate::{departures, is_in_transit};
use crate::schedule::{self, Schedule};
use crate::session::Session;
use crate::trash;

/// On a volume that was moved: the pool, the id and the time of creation that it had before each of its last moves.
const MOVED_FROM: &str = "csnap/moved-from";

/// So many fit the value of a label.
const ORIGINS_MAX: usize = 3;

/// The label [`MOVED_FROM`] for the copy of a volume that has these labels.
pub(crate) async fn origins_after_move(
    session: &mut Session,
    name: &Name,
    labels: &Labels,
) -> anyhow::Result<(String, Option<String>)> {
    let (volume, pool) = (session.volume(name).await?, session.pool_toml().await?.id);
    let own = format!("{pool}/{}/{}", volume.id.0, volume.created.0);
    let earlier = labels.get(MOVED_FROM).into_iter().flat_map(|all| all.split(' '));
    Ok((
        MOVED_FROM.to_owned(),
        Some(Vec::from_iter([own.as_str()].into_iter().chain(earlier).take(ORIGINS_MAX)).join(" ")),
    ))
}

/// The cluster's volumes, with their labels and the schedules that run.
pub(super) struct View {
    pub(super) volumes: Vec<VolumeInfo>,
    pub(super) schedules: Vec<Schedule>,
    labels: BTreeMap<ObjectId, Labels>,
}

impl View {
    pub(super) async fn take(session: &mut Session) -> anyhow::Result<Self> {
        let schedules = schedule::running(session).await?;
        Ok(Self { schedules, volumes: session.volumes().await?, labels: label::list(session, false).await? })
    }

    pub(super) fn label(&self, volume: VolumeId, key: &str) -> Option<&str> {
        Some(self.labels.get(&(volume, None))?.get(key)?)
    }

    pub(super) fn volume(&self, name: &Name) -> Option<&VolumeInfo> {
        self.volumes.binary_search_by_key(&name, |volume| &volume.name).ok().map(|nth| &self.volumes[nth])
    }

    /// The volumes that have the name which their user gave them.
    fn named(&self) -> impl Iterator<Item = &VolumeInfo> {
        self.volumes.iter().filter(|volume| !is_deleted(volume) && !is_in_transit(&volume.name))
    }

    /// For a [`History`](csnap_backup::core::history::History).
    pub(super) fn names(&self, pool: &str) -> BTreeMap<(String, u64, u64), Name> {
        self.named().map(|it| ((pool.to_owned(), it.id.0, it.created.0), it.name.clone())).collect()
    }

    fn origins(&self, volume: VolumeId) -> Vec<Identity> {
        let parse = |text: &str| match Vec::from_iter(text.split('/'))[..] {
            [pool, id, created_ms] => Some((pool.to_owned(), id.parse().ok()?, created_ms.parse().ok()?)),
            _ => None,
        };
        self.label(volume, MOVED_FROM).into_iter().flat_map(|all| all.split(' ')).filter_map(parse).collect()
    }

    /// Each identity that a volume had in another pool, with its present one.
    pub(super) fn moves(&self, pool: &str) -> impl Iterator<Item = (Identity, Identity)> {
        self.named().flat_map(move |it| {
            self.origins(it.id).into_iter().map(move |old| (old, (pool.to_owned(), it.id.0, it.created.0)))
        })
    }

    pub(super) async fn census(&self, session: &mut Session, repository: &Name) -> anyhow::Result<Census> {
        let (all, mut schedules) = (schedule::list(session).await?, BTreeMap::new());
        for schedule in &all {
            schedules.extend(schedule.volumes.iter().map(|name| (name, schedule)));
        }
        let (mut volumes, last) = (Vec::new(), format!("{LAST}{repository}"));
        for volume in self.named().filter(|volume| self.label(volume.id, DRAFT).is_none()) {
            let (schedule, restored_from) =
                (schedules.get(&volume.name).copied(), self.label(volume.id, RESTORED));
            let belongs = restored_from.or(self.label(volume.id, &last)).is_some()
                || schedule.is_some_and(|schedule| schedule.backs_up_to(repository));
            let member = Member {
                id: volume.id.0,
                created_ms: volume.created.0,
                name: volume.name.clone(),
                schedule: to_value(schedule.map(StoredSchedule::of).transpose()?)?,
                restored_from: restored_from.map(str::to_owned),
                moved_from: self.origins(volume.id),
                state: State::Live,
            };
            volumes.push((member, belongs));
        }
        let mut census = Census {
            volumes,
            trash: Vec::new(),
            moved: BTreeMap::new(),
            patterns: Vec::new(),
            repository: repository.clone(),
        };
        for (pattern, rule, options) in schedule::patterns(session).await? {
            census.patterns.push(to_value(StoredSchedule::new(pattern, rule, &options)?)?);
        }
        census.trash = trash::list(session).await?.iter().map(|entry| entry.volume.0).collect();
        // A clone may have taken such a volume's place, as one does when a claim of Kubernetes comes back from the trash.
        let lingering = self.volumes.iter().filter(|it| is_deleted(it) && !is_in_transit(&it.name));
        census.trash.extend(lingering.map(|volume| volume.id.0));
        Ok(census)
    }
}

impl Repository {
    /// Brings an inventory of this cluster up to date.
    pub(super) async fn follower(
        &self,
        session: &mut Session,
    ) -> anyhow::Result<impl Fn(&mut Inventory) + Sync + use<>> {
        let mut census = View::take(session).await?.census(session, &self.name).await?;
        let history = self.cluster.clone().on_event(|_| {}).history().await?;
        census.moved = departures(&history);
        // Schedules have a short history of their own.
        let events = history.into_iter().filter(|event| !matches!(event.actor, Actor::Schedule));
        let (events, core) =
            (Vec::from_iter(events.map(|event| (event.number, millis(event.time)))), self.core.clone());
        Ok(move |inventory: &mut Inventory| core.follow_census(inventory, &census, &events))
    }

    /// A full repository keeps its last one.
    pub(super) async fn store_inventory(&self, session: &mut Session) -> anyhow::Result<()> {
        let (pool, follow) = (session.pool_toml().await?.id.to_string(), self.follower(session).await?);
        session
            .during(async {
                self.named(unless_full(self.core.update_inventory(&pool, follow).await)).map(drop)
            })
            .await
    }

    /// The stored inventory of a cluster. That of this cluster is brought up to date.
    pub(super) async fn inventory(&self, session: &mut Session, cluster: &str) -> anyhow::Result<Inventory> {
        let mut inventory = session.during(async { self.named(self.core.inventory(cluster).await) }).await?;
        if session.pool_toml().await?.id.to_string() == cluster {
            self.follower(session).await?(&mut inventory);
        }
        Ok(inventory)
    }
}
