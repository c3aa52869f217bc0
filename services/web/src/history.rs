//! Finds one volume's entries in the pool's history, which knows only names.

use std::time::SystemTime;

use csnap::{Actor, HistoryEntry, Volume};
use csnap_proto::limits::NAME_BYTES_MAX;
use serde_json::{Value, json};

use crate::millis;
use crate::volumes::name_before_deletion;

const ENTRIES_SHOWN: usize = 30;

/// The entries of a volume, the newest first.
struct Found<'a> {
    entries: Vec<&'a HistoryEntry>,
    /// When the volume was created or came back from the trash, if the search has reached that entry.
    began: Option<SystemTime>,
}

/// The newest entries first, and the number of older ones. `trashed` is when the volume went to the trash, if it is there.
pub(crate) fn of(
    volume: &Volume,
    history: &[HistoryEntry],
    known_ms: u64,
    trashed: Option<SystemTime>,
) -> (Vec<Value>, usize) {
    // The volume had its name at `known_ms`, and may have lost it since.
    let known = history.iter().rposition(|entry| millis(entry.time) <= known_ms).map_or(0, |nth| nth + 1);
    let history = &history[..known];
    let mut entries = search(volume.name.as_str(), volume.created, history).entries;
    entries.extend(until_deletion(volume, history, trashed).into_iter().flat_map(|found| found.entries));
    let left_out = entries.len().saturating_sub(ENTRIES_SHOWN);
    (entries.into_iter().take(ENTRIES_SHOWN).map(to_json).collect(), left_out)
}

/// The entries of a deleted volume under its former name. No entry records the rename, and other volumes of that name may have been
/// deleted too. The time in the trash tells them apart, and otherwise the time of the volume's creation.
fn until_deletion<'a>(
    volume: &Volume,
    history: &'a [HistoryEntry],
    trashed: Option<SystemTime>,
) -> Option<Found<'a>> {
    let (start, is_cut_short) = (name_before_deletion(volume)?, volume.name.as_str().len() == NAME_BYTES_MAX);
    let has_creation = history.first()?.time <= volume.created;
    let candidates = history.iter().enumerate().filter_map(|(nth, entry)| {
        let name = entry.object.split(' ').next()?;
        let has_name = name == start || (is_cut_short && name.starts_with(start));
        (entry.action == "volume delete" && has_name && entry.time >= volume.created)
            .then(|| (entry.time, search(name, volume.created, &history[..=nth])))
    });
    let best = match trashed {
        Some(trashed) => candidates.min_by_key(|(time, _)| millis(*time).abs_diff(millis(trashed))),
        // A namesake that was created later begins later. One without a beginning is older, unless the history has lost the creation.
        None => candidates.min_by_key(|(_, found)| (has_creation && found.began.is_none(), found.began)),
    };
    best.map(|(_, found)| found)
}

/// Searches backwards from the end of `history`, when the volume had this name. The search follows renames, and ends where the volume
/// was created or came back from the trash.
fn search<'a>(name: &str, created: SystemTime, history: &'a [HistoryEntry]) -> Found<'a> {
    let (mut name, mut entries) = (name, Vec::new());
    for entry in history.iter().rev().take_while(|entry| entry.time >= created) {
        let mut volumes = entry.object.split(' ').map(|word| word.split_once('@').map_or(word, |(of, _)| of));
        let (first, second) = (volumes.next(), volumes.next());
        let (is_own, is_oldest) = match entry.action.as_str() {
            "volume rename" if second == Some(name) => {
                name = first.unwrap_or_default();
                (true, false)
            }
            "clone" if second == Some(name) => (true, true),
            "volume create" | "volume undelete" => (first == Some(name), first == Some(name)),
            "node fence" | "session fence" | "trash empty" | "trash keep" => (false, false),
            _ => (first == Some(name), false),
        };
        entries.extend(is_own.then_some(entry));
        if is_oldest {
            return Found { entries, began: Some(entry.time) };
        }
    }
    Found { entries, began: None }
}

fn to_json(entry: &HistoryEntry) -> Value {
    let by = match &entry.actor {
        Actor::Operator { user: Some(user), node, .. } => format!("{user} on {node}"),
        Actor::Operator { node, .. } => format!("on {node}"),
        Actor::Schedule => "schedule".to_owned(),
        Actor::FullPool => "full pool".to_owned(),
        _ => "automatic".to_owned(),
    };
    json!({ "time_ms": millis(entry.time), "by": by, "action": entry.action, "object": entry.object })
}
