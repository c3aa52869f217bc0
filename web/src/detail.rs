//! The page of one volume. Its snapshots and the history are fetched only while somebody looks, and once for all who do.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::rc::Rc;
use std::time::Duration;

use csnap::internal::{PoolName, fail};
use csnap::{Actor, HistoryEntry, Name, Schedule, Snapshot, Target, Volume};
use serde::Deserialize;
use serde_json::{Value, json};
use tokio::sync::Mutex;
use tokio::time::{Instant, timeout};

use crate::volumes::Row;
use crate::watch::{Content, Watch};
use crate::{millis, now_ms};

const FRESH_FOR: Duration = Duration::from_secs(4);
const ANSWER_WITHIN: Duration = Duration::from_secs(3);
const CACHED_MAX: usize = 64;

/// The page names the command that lists the rest.
const SNAPSHOTS_SHOWN: usize = 200;
const RELATIVES_SHOWN: usize = 200;
const HISTORY_SHOWN: usize = 30;

#[derive(Deserialize)]
pub(crate) struct Query {
    pool: PoolName,
    name: Name,
}

#[derive(Default)]
pub(crate) struct Details {
    /// By the volume's id.
    snapshots: Cache<(PoolName, String), Vec<Snapshot>>,
    history: Cache<PoolName, Vec<HistoryEntry>>,
}

struct Cache<K, T>(RefCell<BTreeMap<K, Rc<Mutex<Entry<T>>>>>);

struct Entry<T> {
    asked: Option<Instant>,
    /// The last answer, and its time since 1970.
    answer: Option<(u64, Rc<T>)>,
}

impl<K, T> Default for Cache<K, T> {
    fn default() -> Self {
        Self(RefCell::default())
    }
}

impl<K: Ord, T> Cache<K, T> {
    /// After a failure, and without `fetch`, returns the answer before.
    async fn get(
        &self,
        key: K,
        fetch: Option<impl Future<Output = csnap::Result<T>>>,
    ) -> Option<(u64, Rc<T>)> {
        let entry = {
            let mut entries = self.0.borrow_mut();
            if entries.len() >= CACHED_MAX && !entries.contains_key(&key) {
                entries.retain(|_, entry| entry.try_lock().map_or(true, |entry| entry.is_fresh()));
            }
            Rc::clone(
                entries
                    .entry(key)
                    .or_insert_with(|| Rc::new(Mutex::new(Entry { asked: None, answer: None }))),
            )
        };
        let mut entry = entry.lock().await;
        if let Some(fetch) = fetch.filter(|_| !entry.is_fresh()) {
            if let Ok(Ok(answer)) = timeout(ANSWER_WITHIN, Box::pin(fetch)).await {
                entry.answer = Some((now_ms(), Rc::new(answer)));
            }
            entry.asked = Some(Instant::now());
        }
        entry.answer.clone()
    }
}

impl<T> Entry<T> {
    fn is_fresh(&self) -> bool {
        self.asked.is_some_and(|asked| asked.elapsed() < FRESH_FOR)
    }
}

pub(crate) async fn of(watch: &Watch, Query { pool, name }: &Query) -> anyhow::Result<Value> {
    let (mut page, id, is_answering) = {
        let known = watch.known();
        let found = known
            .pools
            .get(pool)
            .and_then(|it| Some((it, it.content.as_ref()?, it.content.as_ref()?.volumes.get(name)?)));
        let Some((of_pool, content, volume)) = found else {
            fail!(NotFound, "no volume {name} is known in the pool {pool}")
        };
        let page = properties(Row::new(&known, *pool, volume).to_json(), volume, content);
        (page, volume.id.clone(), of_pool.seen.as_ref().is_some_and(|seen| seen.status.pool.is_some()))
    };
    let cluster = watch.cluster.pool(pool.as_str())?;
    let (snapshots, history) = tokio::join!(
        watch.details.snapshots.get((*pool, id), is_answering.then(|| cluster.snapshots(Some(name)))),
        watch.details.history.get(*pool, is_answering.then(|| cluster.history())),
    );
    if let Some((known_ms, snapshots)) = snapshots {
        let newest = &snapshots[snapshots.len().saturating_sub(SNAPSHOTS_SHOWN)..];
        page["snapshot_list"] =
            json!({ "known_ms": known_ms, "rows": newest.iter().map(snapshot_json).collect::<Value>() });
    }
    if let Some((_, history)) = history {
        let names_it = |entry: &&HistoryEntry| {
            entry.object.split([' ', ',']).any(|word| word.split('@').next() == Some(name.as_str()))
        };
        page["history"] =
            history.iter().rev().filter(names_it).take(HISTORY_SHOWN).map(history_json).collect();
    }
    Ok(page)
}

fn properties(mut page: Value, volume: &Volume, content: &Content) -> Value {
    let parent_of = |target: &&Target| content.volumes.get(&target.volume)?.clone_of.as_ref();
    let ancestors = std::iter::successors(volume.clone_of.as_ref(), parent_of).take(RELATIVES_SHOWN);
    let backups = volume
        .last_backups()
        .map(|last| json!({ "repository": last.repository, "taken_ms": millis(last.taken) }));
    page["layout"] = volume.layout.as_str().into();
    page["created_ms"] = millis(volume.created).into();
    page["snapshot_bytes"] = volume.snapshot_bytes.into();
    page["limits"] =
        json!(volume.limits.map(|it| json!({ "iops": it.iops, "bytes_per_second": it.bytes_per_second })));
    page["labels"] = json!(volume.labels);
    page["backups"] = backups.collect();
    page["schedules"] =
        content.schedules.iter().filter(|it| it.volumes.contains(&volume.name)).map(schedule_json).collect();
    page["ancestors"] =
        ancestors.map(|target| json!({ "volume": target.volume, "snapshot": target.snapshot })).collect();
    page["clones"] = clones(volume, content).into();
    page
}

/// Breadth first, so that the nearest are shown.
fn clones(volume: &Volume, content: &Content) -> Vec<Value> {
    let mut children = BTreeMap::<&Name, Vec<&Volume>>::new();
    for clone in content.volumes.values() {
        clone.clone_of.iter().for_each(|parent| children.entry(&parent.volume).or_default().push(clone));
    }
    let (mut family, mut next) = (vec![volume], 0);
    while next < family.len() && family.len() <= RELATIVES_SHOWN {
        family.extend(children.remove(&family[next].name).unwrap_or_default());
        next += 1;
    }
    let row = |clone: &Volume| {
        let parent = clone.clone_of.as_ref()?;
        Some(
            json!({ "name": clone.name, "volume": parent.volume, "snapshot": parent.snapshot, "used_bytes": clone.used_bytes }),
        )
    };
    family.into_iter().skip(1).take(RELATIVES_SHOWN).filter_map(row).collect()
}

fn snapshot_json(
    Snapshot { target, created, own_bytes, is_held, is_deleted, labels, .. }: &Snapshot,
) -> Value {
    json!({
        "name": target.snapshot,
        "created_ms": millis(*created),
        "own_bytes": own_bytes,
        "is_held": is_held,
        "is_deleted": is_deleted,
        "labels": labels,
    })
}

fn schedule_json(Schedule { volumes, rule, next_run, missed_because, options, .. }: &Schedule) -> Value {
    json!({
        "volumes": volumes.len(),
        "every_seconds": rule.every.as_secs(),
        "keep": { "last": rule.keep, "daily": rule.keep_daily, "weekly": rule.keep_weekly, "monthly": rule.keep_monthly },
        "next_ms": millis(*next_run),
        "missed_because": missed_because,
        "repository": options.backup.as_ref().map(|plan| &plan.repository),
    })
}

fn history_json(entry: &HistoryEntry) -> Value {
    let by = match &entry.actor {
        Actor::Operator { user: Some(user), node, .. } => format!("{user} on {node}"),
        Actor::Operator { node, .. } => format!("on {node}"),
        Actor::Schedule => "schedule".to_owned(),
        Actor::FullPool => "full pool".to_owned(),
        _ => "automatic".to_owned(),
    };
    json!({ "time_ms": millis(entry.time), "by": by, "action": entry.action, "object": entry.object })
}
