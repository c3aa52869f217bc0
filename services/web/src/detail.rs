//! The page of one volume. `page/types.d.ts` describes it.
//!
//! A page follows the volume's id. Each part that is fetched for it has the time of its own answer.

use std::collections::{BTreeMap, BTreeSet};

use csnap::{Cluster, HistoryEntry, Holds, Name, Retention, Schedule, StoredBackup, Target, Volume};
use csnap_admin::text::interval;
use csnap_admin::{PoolName, fail};
use futures_util::future::join_all;
use serde::Deserialize;
use serde_json::{Value, json};

use crate::cache::Cache;
use crate::family::{self, LISTED_MAX, Snapshots};
use crate::volumes::Row;
use crate::watch::{Content, Watch};
use crate::{history, millis};

const BACKUPS_SHOWN: usize = 200;

#[derive(Deserialize)]
pub(crate) struct Query {
    #[serde(default)]
    pool: PoolName,
    /// Without it, the name decides.
    id: Option<String>,
    name: String,
    /// No old snapshot is left out.
    #[serde(default)]
    all: bool,
}

#[derive(Default)]
pub(crate) struct Details {
    /// By the volume's id, its epoch and its number of snapshots, so that a list that is known to be outdated is never shown.
    snapshots: Cache<(PoolName, String, u64, u64), Snapshots, 4>,
    log: Cache<PoolName, (Vec<HistoryEntry>, Holds), 2>,
    /// By the repository, the volume's id and name, and the time of its last backup there. A request to S3 costs money.
    backups: Cache<(PoolName, Name, String, Option<u64>), Vec<StoredBackup>, 20>,
}

/// What the page needs of the last look at the pool.
struct Subject {
    page: Value,
    /// The volume is the first.
    family: Vec<Volume>,
    repositories: BTreeSet<Name>,
    pool_id: String,
    known_ms: u64,
    is_answering: bool,
}

pub(crate) async fn of(watch: &Watch, query: &Query) -> anyhow::Result<Value> {
    let (subject, details, pool) = (Subject::find(watch, query)?, &watch.details, query.pool);
    let (cluster, volume) = (watch.cluster.pool(pool.as_str())?, &subject.family[0]);
    let list = async |member: &Volume| {
        let key = (pool, member.id.clone(), member.epoch, member.snapshots);
        let fetch = subject.is_answering.then(|| Snapshots::fetch(&cluster, member));
        Some((member.id.clone(), details.snapshots.get(key, fetch).await.answer?))
    };
    let log = async || anyhow::Ok((cluster.history().await?, cluster.holds().await?));
    let (lists, log, repositories) = tokio::join!(
        join_all(subject.family.iter().filter(|it| it.snapshots > 0).take(LISTED_MAX).map(list)),
        details.log.get(pool, subject.is_answering.then(log)),
        join_all(subject.repositories.iter().map(|name| subject.repository_json(details, &cluster, name))),
    );
    let (lists, mut page) = (BTreeMap::from_iter(lists.into_iter().flatten()), subject.page.clone());
    let member = |it: &Volume| {
        let list =
            lists.get(&it.id).map(|(known_ms, all)| all.to_json(*known_ms, &subject.family, query.all));
        family::member_json(it, list.as_ref())
    };
    page["family"] = subject.family.iter().map(member).collect();
    page["repositories"] = repositories.into();
    if let Some((known_ms, log)) = log.answer {
        page["history"] =
            json!({ "known_ms": known_ms, "rows": history::of(volume, &log.0, subject.known_ms) });
        page["held_by"] = json!(log.1.get(&Target { volume: volume.name.clone(), snapshot: None }));
    }
    Ok(page)
}

impl Subject {
    fn find(watch: &Watch, Query { pool, id, name, .. }: &Query) -> anyhow::Result<Self> {
        let known = watch.known();
        let Some((of_pool, content)) = known.pools.get(pool).and_then(|it| Some((it, it.content.as_ref()?)))
        else {
            fail!(Unavailable, "The volumes of the pool {pool} are not known.");
        };
        let is_wanted = |it: &&Volume| id.as_ref().map_or(it.name.as_str() == name, |id| it.id == *id);
        let Some(volume) = content.volumes.values().find(is_wanted) else {
            match id {
                Some(_) => fail!(
                    NotFound,
                    "The volume that was called {name} has been deleted, or moved to another pool."
                ),
                None => fail!(NotFound, "The pool {pool} has no volume {name}."),
            }
        };
        let (family, clones_left_out) = family::members(volume, content);
        let mut page = properties(Row::new(&known, (*pool, content), volume).to_json(), volume, content);
        page["clones_left_out"] = clones_left_out.into();
        let planned = schedule_of(volume, content).and_then(|it| Some(it.options.backup.clone()?.repository));
        let repositories = volume.last_backups().map(|last| last.repository).chain(planned).collect();
        page["known_repositories"] = json!(watch.cluster.repositories().unwrap_or_default());
        let (pool_id, known_ms, is_answering) =
            (content.space.id.clone(), content.known_ms, of_pool.is_answering());
        Ok(Self { page, family, repositories, pool_id, known_ms, is_answering })
    }

    async fn repository_json(&self, details: &Details, cluster: &Cluster, name: &Name) -> Value {
        let volume = &self.family[0];
        let last_ms =
            volume.last_backups().find(|last| last.repository == *name).map(|last| millis(last.taken));
        let fetch = async { Ok(cluster.repository(name).await?.backups().await?) };
        let found = details
            .backups
            .get(
                (cluster.own_pool(), name.clone(), format!("{} {}", volume.id, volume.name), last_ms),
                Some(fetch),
            )
            .await;
        let row = |backup: &StoredBackup| {
            let own = backup.snapshots.iter().find(|it| it.volume_id == volume.id)?;
            let selector = format!("{}/{}", backup.id, own.target);
            Some(
                json!({ "selector": selector, "snapshot": own.target.snapshot, "taken_ms": millis(own.created) }),
            )
        };
        let backups =
            found.answer.iter().flat_map(|(_, all)| all.iter().rev()).filter(|it| it.cluster == self.pool_id);
        let backups = Vec::from_iter(backups.filter_map(row).take(BACKUPS_SHOWN));
        json!({ "name": name, "last_ms": last_ms, "failure": found.failure, "backups": backups })
    }
}

fn schedule_of<'a>(volume: &Volume, content: &'a Content) -> Option<&'a Schedule> {
    content.schedules.iter().find(|it| it.volumes.contains(&volume.name))
}

fn properties(mut page: Value, volume: &Volume, content: &Content) -> Value {
    page["layout"] = volume.layout.as_str().into();
    page["created_ms"] = millis(volume.created).into();
    page["snapshot_bytes"] = volume.snapshot_bytes.into();
    page["limits"] =
        json!(volume.limits.map(|it| json!({ "iops": it.iops, "bytes_per_second": it.bytes_per_second })));
    page["schedule"] = schedule_of(volume, content).map(schedule_json).into();
    page["ancestors"] = family::ancestors(volume, content);
    page
}

fn schedule_json(schedule: &Schedule) -> Value {
    let Schedule { volumes, rule, next_run, missed_because, options, pattern, unfrozen_because, .. } =
        schedule;
    let backup = options.backup.as_ref().map(|plan| {
        let every = interval(plan.every.unwrap_or_default().max(rule.every));
        json!({ "repository": plan.repository, "every": every, "keep": plan.retention })
    });
    json!({
        "volumes": volumes.len(),
        "pattern": pattern,
        "every": interval(rule.every),
        "at": options.at.as_ref().map(ToString::to_string),
        "keep": Retention::new([rule.keep, rule.keep_daily, rule.keep_weekly, rule.keep_monthly]),
        "freezes": options.freeze,
        "unfrozen_because": unfrozen_because,
        "next_ms": millis(*next_run),
        "missed_because": missed_because,
        "backup": backup,
    })
}
