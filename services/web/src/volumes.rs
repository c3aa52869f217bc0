//! The table of volumes. It is searched and sorted here, so a browser gets only one page of it.

use std::cmp::Ordering;
use std::collections::BTreeMap;

use alphanumeric_sort::compare_str;
use csnap::{Labels, Volume};
use csnap_admin::PoolName;
use csnap_proto::message::label::RESERVED;
use serde::Deserialize;
use serde_json::{Value, json};

use crate::millis;
use crate::rates::Rate;
use crate::watch::{Content, Known};

const PAGE_ROWS: usize = 50;

#[derive(Default, Deserialize)]
#[serde(default)]
pub(crate) struct Query {
    /// Every word must match. See [`Row::matches`].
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
    backup_trouble: Option<&'a String>,
}

/// Without those that csnap keeps for itself.
pub(crate) fn users_labels(labels: &Labels) -> BTreeMap<&String, &String> {
    labels.iter().filter(|(key, _)| !key.starts_with(RESERVED)).collect()
}

/// The start of the name that a deleted volume had, if the volume stays for its clones or snapshots. The server cuts a long name short.
pub(crate) fn name_before_deletion(volume: &Volume) -> Option<&str> {
    let (before, _) = volume.name.as_str().rsplit_once(format!(".deleted-{}", volume.id).as_str())?;
    Some(before)
}

/// In lower case. Quotation marks are dropped, because people put them around a value with spaces.
fn words_of(text: &str) -> Vec<String> {
    text.to_lowercase().replace('"', "").split_whitespace().map(str::to_owned).collect()
}

/// How many of the first words name one of the labels, or 0. `KEY=VALUE` is a whole label, whose value may have several words.
/// `KEY=` is any label with that key.
fn words_of_label(labels: &Labels, words: &[String]) -> usize {
    let forms = users_labels(labels)
        .into_iter()
        .flat_map(|(key, value)| [format!("{key}={value}"), format!("{key}=")]);
    forms
        .map(|form| words_of(&form))
        .filter(|form| words.starts_with(form))
        .map(|form| form.len())
        .max()
        .unwrap_or(0)
}

impl<'a> Row<'a> {
    pub(crate) fn new(known: &Known, (pool, content): (PoolName, &'a Content), volume: &'a Volume) -> Self {
        let mut owners = Vec::from_iter(volume.owners.iter().map(ToString::to_string));
        if owners.is_empty() {
            owners.extend(volume.writers().map(|writer| format!("attached on {}", writer.node)));
        }
        let backup_ms = volume.last_backups().map(|last| millis(last.taken)).max();
        let (rate, backup_trouble) =
            (known.rates.of(pool, volume), content.backup_troubles.get(&volume.name));
        Self { pool, volume, owner: owners.join(", "), rate, backup_ms, backup_trouble }
    }

    /// Whether the row matches all words of a search. The column of pools is searched only if the table shows it.
    fn matches(&self, mut words: &[String], shows_pool: bool) -> bool {
        while let Some(word) = words.first() {
            let count = if word.contains('=') {
                words_of_label(&self.volume.labels, words)
            } else {
                usize::from(self.shows(word) || (shows_pool && self.pool.as_str() == word))
            };
            if count == 0 {
                return false;
            }
            words = &words[count..];
        }
        true
    }

    /// Whether the word is part of the name, the owner or a label, or is the mark of an encrypted volume.
    fn shows(&self, word: &str) -> bool {
        let has_word = |text: &str| words_of(text).iter().any(|it| it.contains(word));
        (self.volume.is_encrypted && word == "encrypted")
            || has_word(self.volume.name.as_str())
            || has_word(&self.owner)
            || users_labels(&self.volume.labels)
                .into_iter()
                .any(|(key, value)| has_word(key) || has_word(value))
    }

    fn compare(&self, other: &Self, column: Column) -> Ordering {
        let [own, others] = [self, other].map(|row| row.rate.unwrap_or_default());
        match column {
            Column::Name => self.compare_names(other),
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
            // By age. A volume without a backup is the oldest, except for one whose backups fail.
            Column::Backup => (other.backup_trouble.is_none(), other.backup_ms)
                .cmp(&(self.backup_trouble.is_none(), self.backup_ms)),
        }
    }

    fn compare_names(&self, other: &Self) -> Ordering {
        compare_str(self.volume.name.as_str(), other.volume.name.as_str())
    }

    pub(crate) fn to_json(&self) -> Value {
        json!({
            "pool": self.pool,
            "id": self.volume.id,
            "name": self.volume.name,
            "labels": users_labels(&self.volume.labels),
            "owner": self.owner,
            "size_bytes": self.volume.size_bytes,
            "used_bytes": self.volume.used_bytes,
            "snapshots": self.volume.snapshots,
            "is_encrypted": self.volume.is_encrypted,
            "is_deleted": name_before_deletion(self.volume).is_some(),
            "blocked": self.volume.blocked,
            "rate": self.rate,
            "backup_ms": self.backup_ms,
            "backup_trouble": self.backup_trouble,
        })
    }
}

pub(crate) fn page(known: &Known, query: &Query) -> Value {
    let contents = known.pools.iter().filter_map(|(name, pool)| Some((*name, pool.content.as_ref()?)));
    let mut rows = Vec::from_iter(contents.flat_map(|(pool, content)| {
        content.volumes.values().map(move |it| Row::new(known, (pool, content), it))
    }));
    let (total, words) = (rows.len(), words_of(&query.search));
    rows.retain(|row| row.matches(&words, known.pools.len() > 1));
    rows.sort_by(|a, b| {
        let order = if query.descending { b.compare(a, query.sort) } else { a.compare(b, query.sort) };
        order.then_with(|| a.compare_names(b))
    });
    let pages = rows.len().div_ceil(PAGE_ROWS).max(1);
    let page = query.page.min(pages - 1);
    let shown: Value = rows.iter().skip(page * PAGE_ROWS).take(PAGE_ROWS).map(Row::to_json).collect();
    json!({ "total": total, "matches": rows.len(), "page": page, "pages": pages, "rows": shown })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_search_names_a_whole_label_whose_value_may_have_spaces() {
        let labels = Labels::from([("site".to_owned(), "New York".to_owned())]);
        for (search, count) in [
            ("site=New York", 2),
            ("site=\"new york\" web", 2),
            ("site= web", 1),
            ("site=New", 0),
            ("site=New Jersey", 0),
            ("tier=", 0),
        ] {
            assert_eq!(words_of_label(&labels, &words_of(search)), count, "{search}");
        }
    }
}
