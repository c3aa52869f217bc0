//! Looks at the cluster, and keeps the last that it has learnt. Each pool has a loop of its own, so that a sick one delays no other.

use std::cell::{Cell, Ref, RefCell};
use std::collections::{BTreeMap, BTreeSet};
use std::convert::Infallible;
use std::path::Path;
use std::time::Duration;

use csnap::internal::PoolName;
use csnap::observation::{Observation, Site};
use csnap::{Cluster, Health, Name, PoolSpace, Schedule, Volume};
use csnap_host::commands::traffic;
use futures_util::StreamExt;
use futures_util::future::join_all;
use futures_util::stream::FuturesUnordered;
use tokio::time::{Instant, sleep};

use crate::detail::Details;
use crate::now_ms;
use crate::rates::Rates;

/// Between two looks. A look costs the server more with every volume.
const REST: Duration = Duration::from_secs(2);
const REST_PER_VOLUME: Duration = Duration::from_micros(300);

/// Without a viewer for this long, the looks are this far apart.
const IDLE: Duration = Duration::from_secs(60);

const TICK: Duration = Duration::from_millis(200);

pub(crate) struct Watch {
    pub(crate) cluster: Cluster,
    pub(crate) details: Details,
    known: RefCell<Known>,
    viewed: Cell<Instant>,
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
    pub(crate) health: Health,
    /// Without the volumes. `None` while this host has no agent's socket.
    pub(crate) seen: Option<Observation>,
    pub(crate) content: Option<Content>,
}

/// The server's last answer.
pub(crate) struct Content {
    pub(crate) known_ms: u64,
    pub(crate) space: PoolSpace,
    pub(crate) volumes: BTreeMap<Name, Volume>,
    pub(crate) schedules: Vec<Schedule>,
    pub(crate) unmerged_layers: u64,
}

impl Watch {
    pub(crate) fn new(dir: &Path) -> Self {
        Self {
            cluster: Cluster::new(dir),
            details: Details::default(),
            known: RefCell::default(),
            viewed: Cell::new(Instant::now()),
        }
    }

    pub(crate) fn known(&self) -> Ref<'_, Known> {
        self.known.borrow()
    }

    pub(crate) fn note_viewer(&self) {
        self.viewed.set(Instant::now());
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
        let (name, mut seen) = (pool.own_pool(), None);
        if let Ok(site) = Site::under(pool.dir()) {
            seen = Some(Box::pin(site.observe()).await);
        }
        let health = match &seen {
            Some(seen) => seen.health(),
            None => Box::pin(pool.health()).await,
        };
        let before = self.known.borrow_mut().pools.remove(&name).and_then(|before| before.content);
        let content = seen.as_mut().and_then(take_content).or(before);
        let count = content.as_ref().map_or(0, |content| content.volumes.len());
        let command =
            format!("{}{}", csnap::internal::installed::command_for(self.cluster.dir()), name.option());
        self.known
            .borrow_mut()
            .pools
            .insert(name, Pool { command, looked_ms: now_ms(), health, seen, content });

        let looked = Instant::now();
        sleep(REST + REST_PER_VOLUME * u32::try_from(count).unwrap_or(u32::MAX)).await;
        while self.viewed.get().elapsed() > IDLE && looked.elapsed() < IDLE {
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
    let (space, volumes) = (seen.status.pool.clone()?, seen.status.volumes.take()?);
    Some(Content {
        known_ms: now_ms(),
        space,
        unmerged_layers: volumes.iter().map(|volume| seen.unmerged_layers(volume)).sum(),
        volumes: volumes.into_iter().map(|volume| (volume.name.clone(), volume)).collect(),
        schedules: std::mem::take(&mut seen.schedules),
    })
}
