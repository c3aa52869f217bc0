//! Finds one volume's entries in the pool's history, which knows only names.

use csnap::{Actor, HistoryEntry, Volume};
use serde_json::{Value, json};

use crate::millis;

const ENTRIES_SHOWN: usize = 30;

/// The newest first. The search follows renames, and ends where the volume was created or came back from the trash.
pub(crate) fn of(volume: &Volume, history: &[HistoryEntry], known_ms: u64) -> Vec<Value> {
    let (mut name, mut found) = (volume.name.as_str(), Vec::new());
    // The volume had its name at `known_ms`, and may have lost it since.
    for entry in history.iter().rev().skip_while(|entry| millis(entry.time) > known_ms) {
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
        if entry.time < volume.created || found.len() == ENTRIES_SHOWN {
            break;
        }
        found.extend(is_own.then(|| to_json(entry)));
        if is_oldest {
            break;
        }
    }
    found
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
