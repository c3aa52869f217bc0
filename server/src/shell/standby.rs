//! A standby: follows the journal of whoever serves, so that taking over costs the tail and not the map.

use std::rc::Rc;
use std::time::Duration;

use anyhow::Context;
use csnap_proto::Term;
use csnap_proto::message::local::ToAgent;
use csnap_storage::{Storage, StorageError};
use tokio::net::TcpListener;
use tokio::sync::mpsc;

use super::breath::Breath;
use super::link::{Link, Order};
use crate::instant::Listing;
use crate::replay::StateReplay;
use crate::term::ballast::BALLAST;
use crate::term::{Follower, Pool, TakenOver, TermError, take_over};

/// How often a standby looks for news. What it has not seen yet is read at takeover, so this bounds only that.
const FOLLOW_EVERY: Duration = Duration::from_millis(50);

/// Even a look that finds nothing takes some twenty round trips on a network file system. Where those are slow, the standby rests this
/// many times as long as its quickest look took, up to [`FOLLOW_AT_LEAST_EVERY`].
const REST_PER_LOOK: u32 = 10;
const FOLLOW_AT_LEAST_EVERY: Duration = Duration::from_secs(1);

/// In an idle pool the standby rests for this fraction of the time since the last news, with the same limit.
const QUIET_PER_REST: u32 = 10;

/// Where the storage announces news, the standby still looks this often, because an announcement can be lost.
const FOLLOW_UNTOLD_EVERY: Duration = Duration::from_secs(5);

/// A look that fails (files vanish under a reader when a checkpoint supersedes them) is repeated; so many failures in a
/// row are not that.
const FAILURES_MAX: u32 = 100;

/// Follows until anointed, then takes over. `None` when told to go, or when the agent is gone.
pub(super) async fn stand_by<S: Storage>(
    pool: &Pool<S>,
    replay: StateReplay,
    listener: &TcpListener,
    link: &mut Link,
    mut orders: mpsc::UnboundedReceiver<Order>,
) -> anyhow::Result<Option<(TakenOver<S, StateReplay>, mpsc::UnboundedReceiver<Order>)>> {
    let breath = Rc::new(Breath::new());
    let mut follower = Follower::new(pool, replay).pausing(Rc::new(move || {
        let breath = breath.clone();
        Box::pin(async move { breath.take().await })
    }));
    // Dropped once the journal has caught up with it, which is at the first look unless the pool is a broken copy.
    let mut listing = Some(Listing::take(&pool.storage).await?);
    let mut ready = false;
    let mut failures = 0;
    let mut rest_min = FOLLOW_AT_LEAST_EVERY;
    let (mut followed, mut news_at) = (None, super::now());
    loop {
        let began = super::now();
        let looked = follower.advance().await;
        rest_min = rest_min.min(super::now().since(began) * REST_PER_LOOK).max(FOLLOW_EVERY);
        if looked.is_err() || followed != follower.followed() {
            (followed, news_at) = (follower.followed(), began);
        }
        let rest = (began.since(news_at) / QUIET_PER_REST).clamp(rest_min, FOLLOW_AT_LEAST_EVERY);
        match looked {
            Ok(end) => {
                failures = 0;
                listing.take_if(|listing| {
                    listing.check((end.term, end.position.0), follower.replay().state()).is_ok()
                });
            }
            Err(TermError::Corrupt(corrupt)) => return Err(corrupt.into()),
            Err(error) if failures == FAILURES_MAX => return Err(error.into()),
            Err(error) => {
                tracing::debug!(%error, "following the journal");
                failures += 1;
            }
        }
        if ready != (failures == 0) {
            ready = failures == 0;
            link.tell(ToAgent::ServerStandby { ready });
        }
        let order = tokio::select! {
            order = orders.recv() => order,
            _ = listener.accept() => continue, // Not serving: the client asks its agent again.
            () = wait_for_news(&pool.storage, rest, failures == 0) => continue,
        };
        match order {
            Some(Order::Serve(term)) => {
                if let Some(listing) = listing {
                    let end = follower.advance().await?;
                    listing.check((end.term, end.position.0), follower.replay().state()).context(
                        "the pool's files are not of one instant; complete the copy, or see csnap salvage",
                    )?;
                }
                return Ok(anoint(pool, term, follower).await?.map(|taken| (taken, orders)));
            }
            Some(Order::Drain) => {
                link.tell(ToAgent::ServerDrained);
                return Ok(None);
            }
            None => return Ok(None),
        }
    }
}

/// Rests, and then waits for an announcement if the storage makes any.
async fn wait_for_news<S: Storage>(storage: &S, rest: Duration, is_current: bool) {
    tokio::time::sleep(rest).await;
    if storage.listen() && is_current {
        let _ = tokio::time::timeout(FOLLOW_UNTOLD_EVERY, storage.announcement()).await;
    }
}

async fn anoint<S: Storage>(
    pool: &Pool<S>,
    term: Term,
    follower: Follower<S, StateReplay>,
) -> anyhow::Result<Option<TakenOver<S, StateReplay>>> {
    let began = super::now();
    match take_over(pool, term, follower, super::now).await {
        Ok(taken) => {
            let steps = taken.steps.iter().map(|(step, at)| format!("{step:?} {:.1?}", at.since(began)));
            tracing::info!(%term, base = %taken.base, steps = steps.collect::<Vec<_>>().join(", "), "took over");
            Ok(Some(taken))
        }
        Err(TermError::Deposed(term)) => {
            tracing::info!(%term, "a later term has begun already");
            Ok(None)
        }
        Err(full @ TermError::Storage(StorageError::NoSpace { .. })) => {
            let cure = format!(
                "cannot take over: the pool is full; add space, or, in a directory pool, stop all writers and delete {BALLAST}"
            );
            Err(anyhow::Error::new(full).context(cure))
        }
        Err(error) => Err(error.into()),
    }
}
