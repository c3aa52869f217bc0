//! `csnap history`

use csnap::{Actor, HistoryEntry};
use csnap_admin::text::utc;
use serde_json::{Value, json};

use crate::output;

pub(crate) fn show(json: bool, entries: &[HistoryEntry]) -> anyhow::Result<()> {
    if json {
        return output::json(&entries.iter().map(as_json).collect());
    }
    let row = |entry: &HistoryEntry| {
        let (who, from) = match &entry.actor {
            // The name comes from a peer, and must not steer the terminal.
            Actor::Operator { user, node, pid, .. } => (
                user.as_ref().map_or("-".to_owned(), |user| user.escape_debug().to_string()),
                format!("{node}:{pid}"),
            ),
            Actor::Schedule => ("(schedule)".to_owned(), "-".to_owned()),
            Actor::FullPool => ("(full pool)".to_owned(), "-".to_owned()),
            _ => ("(automatic)".to_owned(), "-".to_owned()),
        };
        vec![utc(entry.time), who, from, format!("{} {}", entry.action, entry.object)]
    };
    output::print(&output::table(
        &["TIME", "USER", "FROM", "ACTION"],
        &entries.iter().map(row).collect::<Vec<_>>(),
    ))
}

fn as_json(entry: &HistoryEntry) -> Value {
    let (by, user, node, pid) = match &entry.actor {
        Actor::Operator { user, node, pid, .. } => ("operator", user.as_ref(), Some(node), Some(pid)),
        Actor::Schedule => ("schedule", None, None, None),
        Actor::Fencing => ("fencing", None, None, None),
        Actor::FullPool => ("full_pool", None, None, None),
        _ => ("server", None, None, None),
    };
    json!({
        "number": entry.number,
        "time_ms": output::millis(entry.time),
        "by": by,
        "user": user,
        "node": node,
        "pid": pid,
        "action": entry.action,
        "object": entry.object,
    })
}
