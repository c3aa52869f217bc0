//! Gives orders to the leader of a pool's stores.

use std::net::SocketAddr;
use std::time::Duration;

use anyhow::bail;
use csnap_control::store::{Order, Response};
use csnap_proto::Name;
use tokio::time::{Instant, sleep, timeout};

use super::stores::{Line, Stores, Survey, look_at};
use crate::error::fail;

/// An order outlasts an election.
pub const ORDER_WITHIN: Duration = Duration::from_secs(10);
const ASK_AGAIN: Duration = Duration::from_millis(50);

pub async fn add(stores: &Stores, survey: &Survey, node: &Name, address: SocketAddr) -> anyhow::Result<()> {
    check_new(survey, node, address).await?;
    order(stores, Order::Add { node: node.clone(), address }, |survey| survey.member(node).is_some()).await
}

/// A typing mistake must not become a member.
async fn check_new(survey: &Survey, node: &Name, address: SocketAddr) -> anyhow::Result<()> {
    if let Some(known) =
        survey.members().iter().find(|member| member.node == *node || member.address == address)
    {
        fail!(Exists, "{} already has a replica, at {}", known.node, known.address);
    }
    let own_pool = async { look_at(survey.leader()?.address).await.ok()?.2 }.await;
    match look_at(address).await {
        Ok((view, ..)) if view.seen_by != *node => {
            fail!(Invalid, "the store at {address} is that of {}, not of {node}", view.seen_by)
        }
        // It may have the only copy, so nobody must be told to empty it.
        Ok((.., pool @ Some(_))) if pool != own_pool => fail!(
            Invalid,
            "the store at {address} has a replica that this pool's leader does not confirm as its own; check the port, which differs for each pool"
        ),
        Ok((view, ..)) if view.term > 0 => fail!(
            Invalid,
            "the store at {address} has held a replica before; stop it, remove everything in its directory, including .replica, and start it again"
        ),
        Ok(_) => Ok(()),
        Err(why) => fail!(
            Unavailable,
            "cannot reach a store at {address}: {why}; check the address, or start it first"
        ),
    }
}

/// Gives the leader an order, until it is done or refused. `is_done` recognises one whose answer was lost.
pub async fn order(stores: &Stores, order: Order, is_done: impl Fn(&Survey) -> bool) -> anyhow::Result<()> {
    let until = Instant::now() + ORDER_WITHIN;
    loop {
        let survey = stores.survey().await;
        if let Some(leader) = survey.leader() {
            if is_done(&survey) {
                return Ok(());
            }
            match timeout(ORDER_WITHIN / 2, async { Line::to(leader.address).await?.ask(&order).await }).await
            {
                Ok(Ok(Response::Done)) => return Ok(()),
                Ok(Ok(Response::Refused(why))) => bail!("{why}"),
                _ => {}
            }
        }
        if Instant::now() > until {
            fail!(
                Unavailable,
                "{}",
                survey
                    .outage()
                    .unwrap_or_else(|| "the stores did not get it done; see csnap store show".to_owned())
            );
        }
        sleep(ASK_AGAIN).await;
    }
}
