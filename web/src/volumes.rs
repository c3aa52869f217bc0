//! The table of volumes. It is searched and sorted here, so a browser gets only one page of it.

use std::cmp::Ordering;

use csnap::Volume;
use csnap::internal::PoolName;
use serde::Deserialize;
use serde_json::{Value, json};

use crate::millis;
use crate::rates::Rate;
use crate::watch::Known;

const PAGE_ROWS: usize = 50;

#[derive(Default, Deserialize)]
#[serde(default)]
pub(crate) struct Query {
    /// Every word must be part of the name, the pool, an owner or a label.
    search: String,
    sort: Column,
    descending: bool,
    page: usize,
}

#[derive(Clone, Copy, Default, Deserialize)]
#[serde(rename_all = "snake_case")]
enum Column {
    #[default]
    Name,
    Pool,
    Owner,
    Size,
    Used,
    Snapshots,
    Requests,
    Throughput,
    Backup,
}

pub(crate) struct Row<'a> {
    pool: PoolName,
    volume: &'a Volume,
    owner: String,
    rate: Option<Rate>,
    backup_ms: Option<u64>,
}

impl<'a> Row<'a> {
    pub(crate) fn new(known: &Known, pool: PoolName, volume: &'a Volume) -> Self {
        let mut owners = Vec::from_iter(volume.owners.iter().map(ToString::to_string));
        if owners.is_empty() {
            owners.extend(volume.writers().map(|writer| format!("attached on {}", writer.node)));
        }
        let backup_ms = volume.last_backups().map(|last| millis(last.taken)).max();
        Self { pool, volume, owner: owners.join(", "), rate: known.rates.of(pool, &volume.name), backup_ms }
    }

    fn matches(&self, words: &[String]) -> bool {
        if words.is_empty() {
            return true;
        }
        let labels: String =
            self.volume.labels.iter().map(|(key, value)| format!(" {key}={value}")).collect();
        let text = format!("{} {} {}{labels}", self.volume.name, self.pool, self.owner).to_lowercase();
        words.iter().all(|word| text.contains(word))
    }

    fn compare(&self, other: &Self, column: Column) -> Ordering {
        let [own, others] = [self, other].map(|row| row.rate.unwrap_or_default());
        match column {
            Column::Name => self.volume.name.cmp(&other.volume.name),
            Column::Pool => self.pool.cmp(&other.pool),
            Column::Owner => {
                (self.owner.is_empty(), &self.owner).cmp(&(other.owner.is_empty(), &other.owner))
            }
            Column::Size => self.volume.size_bytes.cmp(&other.volume.size_bytes),
            Column::Used => self.volume.used_bytes.cmp(&other.volume.used_bytes),
            Column::Snapshots => self.volume.snapshots.cmp(&other.volume.snapshots),
            Column::Requests => (own.reads + own.writes).total_cmp(&(others.reads + others.writes)),
            Column::Throughput => {
                (own.read_bytes + own.written_bytes).total_cmp(&(others.read_bytes + others.written_bytes))
            }
            // By age, and a volume without a backup is the oldest.
            Column::Backup => other.backup_ms.cmp(&self.backup_ms),
        }
    }

    pub(crate) fn to_json(&self) -> Value {
        json!({
            "pool": self.pool,
            "name": self.volume.name,
            "owner": self.owner,
            "size_bytes": self.volume.size_bytes,
            "used_bytes": self.volume.used_bytes,
            "snapshots": self.volume.snapshots,
            "blocked": self.volume.blocked,
            "rate": self.rate,
            "backup_ms": self.backup_ms,
        })
    }
}

pub(crate) fn page(known: &Known, query: &Query) -> Value {
    let contents = known.pools.iter().filter_map(|(name, pool)| Some((*name, pool.content.as_ref()?)));
    let mut rows = Vec::from_iter(
        contents
            .flat_map(|(pool, content)| content.volumes.values().map(move |it| Row::new(known, pool, it))),
    );
    let (total, words) = (rows.len(), Vec::from_iter(query.search.split_whitespace().map(str::to_lowercase)));
    rows.retain(|row| row.matches(&words));
    rows.sort_by(|a, b| if query.descending { b.compare(a, query.sort) } else { a.compare(b, query.sort) });
    let pages = rows.len().div_ceil(PAGE_ROWS).max(1);
    let page = query.page.min(pages - 1);
    let shown: Value = rows.iter().skip(page * PAGE_ROWS).take(PAGE_ROWS).map(Row::to_json).collect();
    json!({ "total": total, "matches": rows.len(), "page": page, "pages": pages, "rows": shown })
}
