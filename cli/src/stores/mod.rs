//! `csnap store`: shows and changes the replicas of a replicated pool.

mod recover;
mod scrub;

use std::path::Path;

use csnap_admin::fail;
use csnap_admin::store_orders::{ORDER_WITHIN, add, order};
use csnap_admin::stores::{Line, Stores, Survey};
use csnap_admin::text::size;
use csnap_host::commands::disk::{self, Moved};
use csnap_proto::Name;
use csnap_store::message::{MemberView, Order, Response, Role};
use serde_json::{Value, json};
use tokio::time::timeout;

use crate::args::StoreAction;
use crate::output;

pub(crate) async fn run(dir: &Path, json: bool, action: StoreAction) -> anyhow::Result<()> {
    let at = match action {
        StoreAction::Recover { node, config, yes, dry_run } => {
            return recover::run(dir, json, &node, config, crate::args::consent::of(yes, dry_run)).await;
        }
        StoreAction::MoveDisk { to, consent } => {
            let Moved { node, from, to } = match disk::move_to(dir, &to, consent.into()).await {
                Err(error) => return output::dry_run(json, error),
                Ok(moved) => moved,
            };
            let [from, to] = [from, to].map(|dir| dir.to_string_lossy().into_owned());
            let rest = if from == to { String::new() } else { format!("; {from} is no longer used") };
            return match json {
                true => output::json(&json!({ "node": node, "from": from, "to": to })),
                false => output::print(&format!("the replica of {node} is complete in {to}{rest}\n")),
            };
        }
        StoreAction::Show { ref at }
        | StoreAction::Add { ref at, .. }
        | StoreAction::Remove { ref at, .. }
        | StoreAction::Move { ref at, .. }
        | StoreAction::Journal { ref at, .. }
        | StoreAction::Scrub { ref at } => at,
    };
    let stores = Stores::find(dir, at.pool.as_deref())?;
    let survey = stores.survey().await;
    if let Err(why) = &survey.0 {
        fail!(Unavailable, "{why}");
    }
    match action {
        StoreAction::Show { .. } if json => output::json(&as_json(&survey)),
        StoreAction::Show { .. } => output::print(&table(&survey)),
        StoreAction::Add { replica: (node, address), .. } => {
            add(&stores, &survey, &node, address).await?;
            output::done(json, &json!({ "added": node, "address": address }))
        }
        StoreAction::Remove { node, .. } => {
            member(&survey, &node)?;
            order(&stores, Order::Remove { node: node.clone() }, |survey| survey.member(&node).is_none())
                .await?;
            output::done(json, &json!({ "removed": node }))
        }
        StoreAction::Move { node, at } => {
            member(&survey, &node)?;
            if at.pool.is_none() {
                csnap_host::commands::pools::check_move_of_lead(dir, &survey, &node)?;
            }
            order(&stores, Order::Move { node: node.clone() }, |_| false).await?;
            output::done(json, &json!({ "leader": node }))
        }
        StoreAction::Journal { node, count, .. } => journal(&survey, node, count, json).await,
        StoreAction::Scrub { .. } => scrub::run(&survey, json).await,
        StoreAction::Recover { .. } | StoreAction::MoveDisk { .. } => {
            unreachable!("it needs no running store")
        }
    }
}

fn member<'a>(survey: &'a Survey, node: &Name) -> anyhow::Result<&'a MemberView> {
    match survey.member(node) {
        Some(member) => Ok(member),
        None => fail!(NotFound, "{node} has no replica; see csnap store show"),
    }
}

pub(crate) fn as_json(survey: &Survey) -> Value {
    let member = |member: &MemberView| {
        let (replica, upkeep) = (member.replica.as_ref(), survey.upkeep(member));
        json!({
            "node": member.node,
            "address": member.address,
            "pid": replica.map(|replica| replica.pid),
            "dir": replica.map(|replica| &replica.dir),
            "state": member.role,
            "detail": survey.detail(member),
            "lag_entries": member.lag_entries,
            "free_bytes": replica.map(|replica| replica.free_bytes),
            "failure": replica.and_then(|replica| replica.failure.as_ref()),
            "resync": replica.and_then(|replica| replica.resync),
            "copied_bytes": replica.map(|replica| replica.copied_bytes),
            "repaired_blocks": replica.map(|replica| replica.repaired_blocks),
            "lost_blocks": replica.map(|replica| replica.lost_blocks),
            "disk_latency_us": survey.disk_micros(member),
            "files": upkeep.map(|upkeep| upkeep.files.0),
            "sessions": upkeep.map(|upkeep| upkeep.sessions.0),
            "scrubbing": upkeep.map(|upkeep| upkeep.is_scrubbing),
            "scrubbed_at": upkeep.and_then(|upkeep| upkeep.scrubbed_at),
        })
    };
    let view = survey.0.as_ref().ok();
    json!({
        "leader": survey.leader().map(|leader| &leader.node),
        "term": view.map(|view| view.term),
        "quorum": view.map(|view| view.quorum),
        "witnessed": survey.has_failover(),
        "reason": survey.outage(),
        "members": survey.members().iter().map(member).collect::<Vec<_>>(),
    })
}

fn table(survey: &Survey) -> String {
    let row = |member: &MemberView| {
        let free = member
            .replica
            .as_ref()
            .filter(|_| member.role != Role::Away)
            .map(|replica| size(replica.free_bytes));
        vec![
            member.node.to_string(),
            member.role.to_string(),
            member.address.to_string(),
            member.lag_entries.to_string(),
            free.unwrap_or_else(|| "-".to_owned()),
            survey.detail(member).unwrap_or_default(),
        ]
    };
    let table = output::table(
        &["NODE", "STATE", "ADDRESS", "LAG", "FREE", ""],
        &survey.members().iter().map(row).collect::<Vec<_>>(),
    );
    table + &survey.outage().map(|why| format!("{why}; guests wait\n")).unwrap_or_default()
}

async fn journal(survey: &Survey, node: Option<Name>, count: u32, json: bool) -> anyhow::Result<()> {
    let Some(replica) = node.map(|node| member(survey, &node)).transpose()?.or(survey.leader()) else {
        fail!(Unavailable, "the stores have no leader; name a replica's node");
    };
    let Ok(Ok(Response::Journal(entries))) = timeout(ORDER_WITHIN, async {
        Line::to(replica.address).await?.ask(&Order::Journal { count }).await
    })
    .await
    else {
        fail!(Unavailable, "the store of {} does not answer", replica.node);
    };
    if json {
        return output::json(&json!({ "node": replica.node, "entries": entries }));
    }
    let rows = entries.into_iter().map(|entry| {
        let state = json!(entry.state).as_str().unwrap_or_default().to_owned();
        vec![entry.index.to_string(), entry.term.to_string(), state, entry.operation]
    });
    output::print(&output::table(&["INDEX", "TERM", "STATE", "OPERATION"], &rows.collect::<Vec<_>>()))
}
