//! Looks at the cluster, and keeps the last that it has learnt. Each pool has a loop of its own, so that a sick one delays no other.

use std::cell::{Cell, Ref, RefCell};
use std::collections::{BTreeMap, BTreeSet};
use std::convert::Infallible;
use std::path::Path;
use std::time::Duration;

use csnap::observation::{Observation, Site};
use csnap::{Cluster, Health, Name, PoolSpace, Schedule, Severity, Volume};
use csnap_admin::PoolName;
use csnap_admin::installed::command_for;
use csnap_host::commands::traffic;
use futures_util::StreamExt;
use futures_util::future::join_all;
use futures_util::stream::FuturesUnordered;
use tokio::sync::Notify;
use tokio::time::{Instant, sleep, timeout};

use crate::detail::Details;
use crate::now_ms;
use crate::rates::Rates;

/// Between two looks. A look costs the server more with every volume.
const REST: Duration = Duration::from_secs(2);
const REST_PER_VOLUME: Duration = Duration::from_micros(300);

/// Without a viewer for this long, the looks are [`IDLE_REST`] apart.
const VIEWER_GONE_AFTER: Duration = Duration::from_secs(15);
const IDLE_REST: Duration = Duration::from_secs(60);

/// A verdict expires if the next look is this much slower than the last. A slow look is the first sign of an outage, and the looks stay
/// slow while that lasts.
const OK_LASTS: Duration = Duration::from_secs(2);
const PROBLEM_LASTS: Duration = Duration::from_secs(20);

const TICK: Duration = Duration::from_millis(200);

pub(crate) struct Watch {
    pub(crate) cluster: Cluster,
    pub(crate) details: Details,
    known: RefCell<Known>,
    viewed: Cell<Instant>,
    /// When a viewer came after a time without any.
    woken: Cell<Instant>,
    has_looked: Notify,
}

#[derive(Default)]
pub(crate) struct Known {
    pub(crate) pools: BTreeMap<PoolName, Pool>,
    pub(crate) rates: Rates,
}

pub(crate) struct Pool {
    /// The beginning of a command for it.
    pub(crate) command: String,
    pub(crate) looked_ms: u64,
    began: Instant,
    expires: Instant,
    pub(crate) health: Health,
    /// Without the volumes. `None` while this host has no agent's socket.
    pub(crate) seen: Option<Observation>,
    pub(crate) content: Option<Content>,
}

impl Pool {
    pub(crate) fn is_answering(&self) -> bool {
        self.seen.as_ref().is_some_and(|seen| seen.status.pool.is_some())
    }
}

/// The server's last answer.
pub(crate) struct Content {
    pub(crate) known_ms: u64,
    pub(crate) space: PoolSpace,
    pub(crate) volumes: BTreeMap<Name, Volume>,
    pub(crate) schedules: Vec<Schedule>,
    pub(crate) backup_troubles: BTreeMap<Name, String>,
    pub(crate) unmerged_layers: u64,
}

impl Watch {
    pub(crate) fn new(dir: &Path) -> Self {
        Self {
            cluster: Cluster::new(dir),
            details: Details::default(),
            known: RefCell::default(),
            viewed: Cell::new(Instant::now()),
            woken: Cell::new(Instant::now()),
            has_looked: Notify::new(),
        }
    }

    pub(crate) fn known(&self) -> Ref<'_, Known> {
        self.known.borrow()
    }

    pub(crate) fn note_viewer(&self) {
        if self.viewed.replace(Instant::now()).elapsed() > VIEWER_GONE_AFTER {
            self.woken.set(Instant::now());
        }
    }

    /// Whether the last look at the pool still tells how it is now.
    pub(crate) fn is_current(&self, pool: &Pool) -> bool {
        pool.began >= self.woken.get() && Instant::now() < pool.expires
    }

    /// Ends after the next look, or after a rest. It paces the page, whose own timers nearly stop in a hidden tab.
    pub(crate) async fn next_look(&self) {
        let _ = tokio::join!(timeout(REST, self.has_looked.notified()), sleep(TICK));
    }

    pub(crate) async fn run(&self) -> Infallible {
        tokio::select! {
            never = self.follow_pools() => never,
            never = self.follow_traffic() => never,
        }
    }

    async fn follow_pools(&self) -> Infallible {
        let (mut rounds, mut busy) = (FuturesUnordered::new(), BTreeSet::new());
        loop {
            let pools = self.cluster.pools();
            self.known.borrow_mut().pools.retain(|name, _| pools.iter().any(|pool| pool.own_pool() == *name));
            rounds.extend(
                pools.into_iter().filter(|pool| busy.insert(pool.own_pool())).map(|pool| self.round(pool)),
            );
            let name = rounds.next().await.expect("there is a first pool");
            busy.remove(&name);
        }
    }

    async fn round(&self, pool: Cluster) -> PoolName {
        let (name, began, mut seen) = (pool.own_pool(), Instant::now(), None);
        if let Ok(site) = Site::under(pool.dir()) {
            seen = Some(Box::pin(site.observe_after_failover()).await);
        }
        let health = match &seen {
            Some(seen) => seen.health(),
            None => Box::pin(pool.health()).await,
        };
        let before = self.known.borrow_mut().pools.remove(&name).and_then(|before| before.content);
        let content = seen.as_mut().and_then(take_content).or(before);
        let count = content.as_ref().map_or(0, |content| content.volumes.len());
        let rest = REST + REST_PER_VOLUME * u32::try_from(count).unwrap_or(u32::MAX);
        let lasts = if health.severity() == Severity::Ok { OK_LASTS } else { PROBLEM_LASTS };
        let (looked, command) = (Instant::now(), command_for(pool.dir()));
        let expires = looked + rest + began.elapsed() + lasts;
        let pool = Pool { command, looked_ms: now_ms(), began, expires, health, seen, content };
        self.known.borrow_mut().pools.insert(name, pool);
        self.has_looked.notify_waiters();

        let rest = || if self.viewed.get().elapsed() > VIEWER_GONE_AFTER { IDLE_REST } else { rest };
        while looked.elapsed() < rest() && began >= self.woken.get() {
            sleep(TICK).await;
        }
        name
    }

    /// It goes on without a viewer, so that the charts have a past. It costs the server nothing.
    async fn follow_traffic(&self) -> Infallible {
        loop {
            let pools = self.cluster.pools();
            let counts = join_all(
                pools
                    .iter()
                    .map(async |pool| (pool.own_pool(), Box::pin(traffic::of_pool(pool.dir())).await)),
            )
            .await;
            self.known.borrow_mut().rates.add(Instant::now(), now_ms(), counts.into_iter().collect());
            sleep(REST).await;
        }
    }
}

fn take_content(seen: &mut Observation) -> Option<Content> {
    let backup_troubles = seen.backup_troubles();
    let (space, volumes) = (seen.status.pool.clone()?, seen.status.volumes.take()?);
    Some(Content {
        known_ms: now_ms(),
        space,
        backup_troubles,
        unmerged_layers: volumes.iter().map(|volume| seen.unmerged_layers(volume)).sum(),
        volumes: volumes.into_iter().map(|volume| (volume.name.clone(), volume)).collect(),
        schedules: std::mem::take(&mut seen.schedules),
    })
}
