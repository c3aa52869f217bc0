//! `csnap history`

use std::path::Path;

use csnap_proto::message::policy::{Actor, Event};
use serde_json::{Value, json};

use super::snapshot::utc;
use crate::operator::Session;
use crate::{output, pool};

pub(crate) async fn run(dir: &Path, json: bool) -> anyhow::Result<()> {
    let mut session = Session::open(dir).await?;
    let events = session.history().await?;
    if events.is_empty() && !json && pool::require_policies(&session.agent).await.is_err() {
        output::note("this pool keeps no history yet; run csnap pool upgrade");
    }
    session.close().await;
    if json {
        return output::json(&events.iter().map(as_json).collect());
    }
    let row = |event: &Event| {
        let (who, place) = match &event.actor {
            // The name comes from a peer, and must not steer the terminal.
            Actor::Operator { user, node, pid } => (
                user.as_ref().map_or("-".to_owned(), |user| user.escape_debug().to_string()),
                format!("{node}:{pid}"),
            ),
            Actor::Schedule => ("(schedule)".to_owned(), "-".to_owned()),
            Actor::Fencing => ("(automatic)".to_owned(), "-".to_owned()),
            Actor::FullPool => ("(full pool)".to_owned(), "-".to_owned()),
        };
        vec![utc(event.at), who, place, format!("{} {}", event.action, event.object)]
    };
    output::print(&output::table(
        &["TIME", "USER", "FROM", "ACTION"],
        &events.iter().map(row).collect::<Vec<_>>(),
    ))
}

fn as_json(event: &Event) -> Value {
    let (by, user, node, pid) = match &event.actor {
        Actor::Operator { user, node, pid } => ("operator", user.as_ref(), Some(node), Some(pid)),
        Actor::Schedule => ("schedule", None, None, None),
        Actor::Fencing => ("fencing", None, None, None),
        Actor::FullPool => ("full_pool", None, None, None),
    };
    json!({
        "number": event.number,
        "time_ms": event.at.0,
        "by": by,
        "user": user,
        "node": node,
        "pid": pid,
        "action": event.action,
        "object": event.object,
    })
}
