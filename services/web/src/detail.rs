//! The page of one volume. `page/types.d.ts` describes it.
//!
//! A page follows the volume's id. Each part that is fetched for it has the time of its own answer.

use std::collections::{BTreeMap, BTreeSet};

use csnap::{
    Cluster, HistoryEntry, Holds, Name, Retention, Schedule, StoredBackup, Target, TrashEntry, Volume,
};
use csnap_admin::text::interval;
use csnap_admin::{PoolName, fail};
use futures_util::future::join_all;
use serde::Deserialize;
use serde_json::{Value, json};

use crate::cache::{Cache, Entry};
use crate::family::{self, LISTED_MAX, Snapshots};
use crate::volumes::{Row, name_before_deletion};
use crate::watch::{Content, Pool, Watch};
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
    /// By the volume's id and name, its epoch and its number of snapshots, so that a list that is known to be outdated is never shown.
    snapshots: Cache<(PoolName, String, u64, u64), Snapshots, 4>,
    log: Cache<PoolName, (Vec<HistoryEntry>, Holds), 2>,
    /// By the repository, the volume's id and name, and the time of its last backup there. A request to S3 costs money.
    backups: Cache<(PoolName, Name, String, Option<u64>), Vec<StoredBackup>, 20>,
    /// Whether a repository is encrypted.
    encrypted_repositories: Cache<Name, bool, 60>,
    /// Whether a pool encrypts new volumes.
    encrypting_pools: Cache<PoolName, bool, 10>,
    trash: Cache<PoolName, Vec<TrashEntry>, 2>,
}

/// What the page needs of the last look at the pool.
struct Subject {
    page: Value,
    /// The volume is the first.
    family: Vec<Volume>,
    /// Those that the volume is backed up to.
    repositories: BTreeSet<Name>,
    /// Those that this host has.
    known_repositories: Vec<Name>,
    pool_id: String,
    known_ms: u64,
    is_answering: bool,
}

pub(crate) async fn of(watch: &Watch, query: &Query) -> anyhow::Result<Value> {
    let (subject, details, pool) = (Subject::find(watch, query)?, &watch.details, query.pool);
    let (cluster, volume) = (watch.cluster.pool(pool.as_str())?, &subject.family[0]);
    let log = async || anyhow::Ok((cluster.history().await?, cluster.holds().await?));
    let trashed = async {
        name_before_deletion(volume)?;
        trash_entry(details, &cluster, &volume.id, subject.is_answering).await
    };
    let (lists, log, repositories, trashed, encrypted_repositories, encrypts) = tokio::join!(
        Box::pin(subject.snapshots(details, &cluster)),
        details.log.get(pool, subject.is_answering.then(log)),
        join_all(subject.repositories.iter().map(|name| subject.repository_json(details, &cluster, name))),
        Box::pin(trashed),
        Box::pin(subject.encrypted_repositories(details, &cluster)),
        Box::pin(subject.pool_encrypts(details, &cluster)),
    );
    let mut page = subject.page.clone();
    let member = |it: &Volume| {
        let entry = lists.get(&it.id);
        let answer = entry.and_then(|entry| entry.answer.as_ref());
        let list = answer.map(|(known_ms, all)| all.to_json(*known_ms, &subject.family, query.all));
        family::member_json(it, list.as_ref(), entry.and_then(|entry| entry.failure.as_deref()))
    };
    page["family"] = subject.family.iter().map(member).collect();
    page["repositories"] = repositories.into();
    page["encrypted_repositories"] = json!(encrypted_repositories);
    page["pool_encrypts"] = encrypts.into();
    page["trashed"] = trashed.as_ref().map(|entry| trashed_json(watch, pool, entry)).into();
    page["history_failure"] = json!(log.failure);
    if let Some((known_ms, log)) = log.answer {
        let (rows, left_out) =
            history::of(volume, &log.0, subject.known_ms, trashed.map(|entry| entry.deleted));
        page["history"] = json!({ "known_ms": known_ms, "rows": rows, "left_out": left_out });
        page["held_by"] = json!(log.1.get(&Target { volume: volume.name.clone(), snapshot: None }));
    }
    Ok(page)
}

/// The trash's entry for a volume that the pool no longer lists, or null.
pub(crate) async fn trashed(watch: &Watch, query: &Query) -> anyhow::Result<Value> {
    let Some(id) = &query.id else { return Ok(Value::Null) };
    let cluster = watch.cluster.pool(query.pool.as_str())?;
    let is_answering = watch.known().pools.get(&query.pool).is_some_and(Pool::is_answering);
    let entry = trash_entry(&watch.details, &cluster, id, is_answering).await;
    Ok(entry.map_or(Value::Null, |entry| trashed_json(watch, query.pool, &entry)))
}

async fn trash_entry(
    details: &Details,
    cluster: &Cluster,
    id: &str,
    is_answering: bool,
) -> Option<TrashEntry> {
    let fetch = async { anyhow::Ok(cluster.trash().await?) };
    let (_, all) = details.trash.get(cluster.own_pool(), is_answering.then_some(fetch)).await.answer?;
    all.iter().find(|entry| entry.id == id).cloned()
}

fn trashed_json(watch: &Watch, pool: PoolName, entry: &TrashEntry) -> Value {
    let known = watch.known();
    let content = known.pools.get(&pool).and_then(|it| it.content.as_ref());
    json!({
        "id": entry.id,
        "name": entry.name,
        "expires_ms": millis(entry.expires),
        "is_name_taken": content.is_some_and(|content| content.volumes.contains_key(&entry.name)),
    })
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
        let known_repositories = watch.cluster.repositories().unwrap_or_default();
        page["known_repositories"] = json!(known_repositories);
        let (pool_id, known_ms, is_answering) =
            (content.space.id.clone(), content.known_ms, of_pool.is_answering());
        Ok(Self { page, family, repositories, known_repositories, pool_id, known_ms, is_answering })
    }

    /// By the volumes' ids. The volume's own are fetched first, so that the requests for its clones cannot delay them.
    async fn snapshots(&self, details: &Details, cluster: &Cluster) -> BTreeMap<String, Entry<Snapshots>> {
        let listed = Vec::from_iter(self.family.iter().filter(|it| it.snapshots > 0).take(LISTED_MAX));
        let (own, clones) = listed.split_at(usize::from(self.family[0].snapshots > 0));
        let mut lists = BTreeMap::new();
        for members in [own, clones] {
            let list = async |member: &Volume| {
                let key = (
                    cluster.own_pool(),
                    format!("{} {}", member.id, member.name),
                    member.epoch,
                    member.snapshots,
                );
                let fetch = self.is_answering.then(|| Snapshots::fetch(cluster, member));
                (member.id.clone(), details.snapshots.get(key, fetch).await)
            };
            lists.extend(join_all(members.iter().copied().map(list)).await);
        }
        lists
    }

    /// The repositories that take an encrypted volume without `--force`. For another volume, no repository is opened.
    async fn encrypted_repositories(&self, details: &Details, cluster: &Cluster) -> Vec<Name> {
        let if_encrypted = async |name: &Name| {
            let fetch = async { anyhow::Ok(cluster.repository(name).await?.is_encrypted()) };
            let (_, is_encrypted) =
                details.encrypted_repositories.get(name.clone(), Some(fetch)).await.answer?;
            (*is_encrypted).then(|| name.clone())
        };
        let asked = self.known_repositories.iter().filter(|_| self.family[0].is_encrypted);
        join_all(asked.map(if_encrypted)).await.into_iter().flatten().collect()
    }

    /// A pool that encrypts new volumes refuses to clone an unencrypted snapshot. It is asked only for a volume that has such a snapshot.
    async fn pool_encrypts(&self, details: &Details, cluster: &Cluster) -> bool {
        let is_asked = self.is_answering && !self.family[0].is_encrypted && self.family[0].snapshots > 0;
        let fetch = async { anyhow::Ok(cluster.encrypt_by_default(None).await?) };
        let found = details.encrypting_pools.get(cluster.own_pool(), is_asked.then_some(fetch)).await;
        found.answer.is_some_and(|(_, encrypts)| *encrypts)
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
        let mut backups = backups.filter_map(row);
        let shown = Vec::from_iter(backups.by_ref().take(BACKUPS_SHOWN));
        let left_out = backups.count();
        json!({ "name": name, "last_ms": last_ms, "failure": found.failure, "backups": shown, "left_out": left_out })
    }
}

fn schedule_of<'a>(volume: &Volume, content: &'a Content) -> Option<&'a Schedule> {
    content.schedules.iter().find(|it| it.volumes.contains(&volume.name))
}

fn properties(mut page: Value, volume: &Volume, content: &Content) -> Value {
    page["layout"] = volume.layout.as_str().into();
    page["origin"] = json!(volume.origin);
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
