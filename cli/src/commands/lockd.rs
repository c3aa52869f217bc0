//! `csnap lockd show | add | remove | move`: the group of lockds.

use std::path::Path;

use anyhow::{Context, bail};
use csnap_admin::fail;
use csnap_admin::group::{self, Gathered, name};
use csnap_lockd::client::Lockds;
use csnap_proto::message::lock::{GroupRequest, ReplicaNumber, ReplicaView};
use csnap_transport::Address;
use serde_json::{Value, json};

use crate::args::{LockdAction, Whom};
use crate::output;

pub(crate) async fn run(dir: &Path, json: bool, action: LockdAction) -> anyhow::Result<()> {
    let (LockdAction::Show { at }
    | LockdAction::Add { at, .. }
    | LockdAction::Remove { at, .. }
    | LockdAction::Move { at, .. }) = &action;
    let lockds = at.find(dir)?;
    let done = match action {
        LockdAction::Show { .. } => return show(&lockds, json).await,
        LockdAction::Add { new, .. } => add(&lockds, &new).await?,
        LockdAction::Remove { replica, .. } => {
            let replica = find(&lockds, &replica, "remove").await?;
            group::request(&lockds, GroupRequest::Remove { replica }).await?
        }
        LockdAction::Move { replica, .. } => {
            let to = find(&lockds, &replica, "move").await?;
            group::request(&lockds, GroupRequest::Move { to }).await?
        }
    };
    if json { output::json(&json!({ "done": done })) } else { output::print(&format!("{done}\n")) }
}

async fn show(lockds: &Lockds, json: bool) -> anyhow::Result<()> {
    let gathered = group::gather(lockds).await;
    gathered.check(lockds)?;
    if json { output::json(&as_json(&gathered)) } else { output::print(&as_text(&gathered)) }
}

async fn add(lockds: &Lockds, new: &Whom) -> anyhow::Result<String> {
    let address = match new {
        Whom::Address(address) => address.clone(),
        Whom::Replica(_) | Whom::Node(_) => find_new(&group::gather(lockds).await, new)?,
    };
    group::add(lockds, &address, new).await
}

/// Among those that answer: one that is no member before one that is.
fn find_new(gathered: &Gathered, new: &Whom) -> anyhow::Result<Address> {
    let found = gathered.find(|own| is(own, new));
    let apart = found.iter().find(|(_, view)| !gathered.is_member(view.own));
    let found = apart.or(found.first()).map(|(address, _)| (*address).clone());
    found.with_context(|| {
        format!("lockd {new} is not responding; start it, or give its client address (IP:PORT or unix:/PATH)")
    })
}

/// The member that is meant.
async fn find(lockds: &Lockds, whom: &Whom, what: &str) -> anyhow::Result<ReplicaNumber> {
    let gathered = group::gather(lockds).await;
    gathered.check(lockds)?;
    let replicas = gathered.replicas();
    let members = || replicas.iter().filter(|one| gathered.is_member(one.replica));
    let found: Vec<_> = members().filter(|one| is(one, whom)).collect();
    match found[..] {
        [one] => Ok(one.replica),
        [] => {
            let names: Vec<_> = members().map(name).collect();
            match names.is_empty() {
                true => bail!("the lockds that responded do not belong to a group yet; see csnap lockd show"),
                false => fail!(NotFound, "the group has no replica {whom}; it has {}", names.join(", ")),
            }
        }
        _ => {
            let numbers: Vec<_> = found.iter().map(|one| one.replica.to_string()).collect();
            bail!(
                "{whom} has several replicas; give the number of the one to {what}: {}",
                numbers.join(" or ")
            )
        }
    }
}

fn is(one: &ReplicaView, whom: &Whom) -> bool {
    match whom {
        Whom::Address(Address::Tcp(address)) => one.listens.contains(address) || one.peer == Some(*address),
        Whom::Address(Address::Unix(_)) => false,
        Whom::Replica(number) => one.replica == *number,
        Whom::Node(node) => one.node.as_ref() == Some(node),
    }
}

pub(crate) fn as_json(gathered: &Gathered) -> Value {
    let replica = |one: &ReplicaView| {
        json!({
            "node": one.node,
            "replica": one.replica.to_string(),
            "pid": one.pid,
            "state": gathered.state(one),
            "votes": one.voter,
            "caught_up": one.caught_up,
            "listens": one.listens,
            "peer": one.peer,
        })
    };
    json!({
        "leader": gathered.leader().map(|leader| name(&leader)),
        "term": gathered.views().map(|view| view.replica_term.0).max(),
        "members": gathered.replicas().iter().map(replica).collect::<Vec<_>>(),
    })
}

fn as_text(gathered: &Gathered) -> String {
    let row = |one: &ReplicaView| {
        vec![
            one.node.as_ref().map_or("-".into(), ToString::to_string),
            gathered.state(one).to_owned(),
            if one.voter { "yes" } else { "no" }.to_owned(),
            one.replica.to_string(),
            one.pid.map_or("-".into(), |pid| pid.to_string()),
            if one.listens.is_empty() {
                "-".into()
            } else {
                one.listens.iter().map(ToString::to_string).collect::<Vec<_>>().join(" ")
            },
            one.peer.map_or("-".into(), |peer| peer.to_string()),
        ]
    };
    let rows: Vec<_> = gathered.replicas().iter().map(row).collect();
    let headings = ["NODE", "STATE", "VOTES", "REPLICA", "PID", "LISTENS", "PEER"];
    format!("{}\n\n{}", gathered.summary(), output::table(&headings, &rows))
}
