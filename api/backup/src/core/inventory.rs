//! What a cluster has now, which its backups cannot say: the names and schedules of its volumes, and which were deleted. Not part of
//! the API. This is stored data: a new field needs a default.
//!
//! Invariant: a volume counts as deleted only if the pool's history is unbroken since the volume was seen. A pool that was put back from
//! a copy also lacks volumes, and their backups are then all that is left of them.

use std::collections::BTreeMap;

use csnap_proto::Name;
use serde::{Deserialize, Serialize};
use serde_json::Value;

use super::history::{Identity, VolumeKey};
use super::repository::{Canary, Repository};
use crate::Result;
use crate::format::folder;

/// A deleted volume ages by at most this at one look, so a clock that jumps expires nothing early.
const STEP_MS_MAX: u64 = 2 * 3_600_000;

/// The anchor is renewed before this many newer events can push it out of the pool's history.
const ANCHOR_AGE_MAX: usize = 256;

/// The number and the time of an event in the pool's history.
pub type Event = (u64, u64);

#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct Inventory {
    /// The volumes that have backups or a schedule here, or that were restored.
    pub volumes: Vec<Member>,
    /// The schedules by pattern.
    pub patterns: Vec<Value>,
    /// The repository's name in the cluster. `None` if the cluster has stored no inventory.
    pub repository: Option<Name>,
    /// An event that followed the creation of all the volumes.
    anchor: Option<Event>,
}

#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct Member {
    pub id: u64,
    pub created_ms: u64,
    pub name: Name,
    pub schedule: Value,
    /// The id of the backup that it was restored from, a slash, and the id that the volume has there.
    pub restored_from: Option<String>,
    /// What it was in other pools. Its backups from there count as its own.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub moved_from: Vec<Identity>,
    pub state: State,
}

#[derive(Clone, Copy, Debug, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum State {
    Live,
    Trashed,
    Deleted {
        age_ms: u64,
        as_of_ms: u64,
    },
    /// It has moved to another pool, or it is gone and nothing shows that somebody deleted it.
    Lost,
}

/// One look at a cluster.
#[derive(Clone, Debug, PartialEq)]
pub struct Census {
    /// Every volume, and whether it has anything to do with this repository.
    pub volumes: Vec<(Member, bool)>,
    pub trash: Vec<u64>,
    /// The names of volumes that have left for another pool, and when.
    pub moved: BTreeMap<Name, u64>,
    pub patterns: Vec<Value>,
    pub repository: Name,
}

impl Member {
    #[must_use]
    pub fn key<'a>(&self, cluster: &'a str) -> VolumeKey<'a> {
        VolumeKey { cluster, id: self.id, created_ms: Some(self.created_ms) }
    }

    #[must_use]
    pub fn was_deleted(&self) -> bool {
        matches!(self.state, State::Trashed | State::Deleted { .. })
    }

    #[must_use]
    pub fn is_deleted_for(&self, period_ms: u64) -> bool {
        matches!(self.state, State::Deleted { age_ms, .. } if age_ms >= period_ms)
    }
}

impl Inventory {
    #[must_use]
    pub fn member(&self, volume: VolumeKey<'_>) -> Option<&Member> {
        let found = self.volumes.binary_search_by_key(&volume, |member| member.key(volume.cluster));
        found.ok().map(|nth| &self.volumes[nth])
    }

    fn follow(&mut self, census: &Census, events: &[Event], is_unbroken: bool, now_ms: u64) {
        let is_known = |member: &Member| self.member(member.key("")).is_some();
        let mut volumes = Vec::from_iter(
            census.volumes.iter().filter(|(it, belongs)| *belongs || is_known(it)).map(|(it, _)| it.clone()),
        );
        for old in &self.volumes {
            let state = match old.state {
                State::Deleted { age_ms, as_of_ms } => State::Deleted {
                    age_ms: age_ms.saturating_add(now_ms.saturating_sub(as_of_ms).min(STEP_MS_MAX)),
                    as_of_ms: now_ms,
                },
                state if state == State::Lost || !is_unbroken => State::Lost,
                _ if census.trash.contains(&old.id) => State::Trashed,
                _ if census.moved.get(&old.name).is_some_and(|at_ms| *at_ms >= old.created_ms) => State::Lost,
                _ => State::Deleted { age_ms: 0, as_of_ms: now_ms },
            };
            volumes.push(Member { state, ..old.clone() });
        }
        // Of a volume that still exists, the census comes first, and stays.
        volumes.sort_by_key(|member| member.key(""));
        volumes.dedup_by_key(|member| member.key(""));
        if volumes != self.volumes
            || !events.iter().rev().take(ANCHOR_AGE_MAX).any(|event| Some(*event) == self.anchor)
        {
            self.anchor = events.last().copied();
        }
        (self.volumes, self.patterns, self.repository) =
            (volumes, census.patterns.clone(), Some(census.repository.clone()));
    }
}

#[doc(hidden)]
impl Repository {
    pub async fn inventory(&self, cluster: &str) -> Result<Inventory> {
        self.document(name_of(cluster)).await
    }

    /// `events` is the pool's history, which was read after the census.
    pub fn follow_census(&self, inventory: &mut Inventory, census: &Census, events: &[Event]) {
        let is_unbroken = inventory.anchor.is_some_and(|anchor| events.contains(&anchor))
            || self.canary == Some(Canary::TakeAbsenceForDeletion);
        inventory.follow(census, events, is_unbroken, self.host.now_ms());
    }

    pub async fn update_inventory(
        &self,
        cluster: &str,
        change: impl Fn(&mut Inventory) + Sync,
    ) -> Result<()> {
        self.update_document(&name_of(cluster), change).await
    }
}

pub(super) fn name_of(cluster: &str) -> String {
    format!("{}/{cluster}", folder::CLUSTERS)
}
