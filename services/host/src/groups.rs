//! Looks at the groups of lockd and of the stores, and changes their members.

use std::net::SocketAddr;
use std::time::Duration;

use anyhow::{Context, bail};
use csnap_admin::stores::{self, Line, Stores, Survey};
use csnap_admin::{PoolName, fail, group, store_orders};
use csnap_lockd::client::Lockds;
use csnap_proto::Name;
use csnap_proto::message::lock::{GroupRequest, ReplicaView, SpaceReply, SpaceRequest};
use csnap_store::message::{Condition as Completeness, EntryState, MemberView, Order, Response, Role};
use csnap_transport::Tls;
use futures_util::future::{join_all, try_join_all};
use tokio::time::{Instant, sleep, timeout};

use crate::core::host::Host;
use crate::core::record::Record;
use crate::core::recovery::{Survivor, Survivors};
use crate::core::service::Service;
use crate::core::steps::{Condition, Group, Groups, Seat};
use crate::machine::address::{listens, resolve};
use crate::machine::files::{LOCKD_PORT, STORE_PORT, port_in};
use crate::wire::CONNECT_WITHIN;

/// What a store keeps from ordinary writes.
const SERVES_FROM_FREE_BYTES: u64 = 256 << 20;

const LEADER_WITHIN: Duration = Duration::from_secs(4);
const DAEMON_WITHIN: Duration = Duration::from_secs(10);
const LOOK_EVERY: Duration = Duration::from_millis(200);

/// A host whose name does not resolve is left out.
async fn addresses(record: &Record, service: Service, port: u16) -> impl Iterator<Item = SocketAddr> {
    let hosts = record.hosts(|member| member.runs(service));
    join_all(hosts.iter().map(|host| timeout(CONNECT_WITHIN, resolve(host, port))))
        .await
        .into_iter()
        .flatten()
        .flatten()
}

pub(crate) async fn lockds(tls: &Tls, record: &Record) -> Lockds {
    Lockds::new(
        addresses(record, Service::Lockd, LOCKD_PORT).await.map(Into::into).collect(),
        Some(tls.clone()),
    )
}

fn store_port(record: &Record, pool: PoolName) -> u16 {
    port_in(record.pools.get(&pool).map_or(0, |pool| pool.slot), STORE_PORT)
}

pub(crate) async fn stores(record: &Record, pool: PoolName) -> Stores {
    Stores(addresses(record, Service::Store(pool), store_port(record, pool)).await.collect())
}

/// What the stores identify their pool by.
pub(crate) async fn pool_of_stores(record: &Record, pool: PoolName) -> anyhow::Result<u64> {
    let survey = stores(record, pool).await.survey().await;
    let leader = survey.leader().context("the stores have no leader")?.address;
    let ask = async { Line::to(leader).await?.ask(&Order::Condition).await };
    match timeout(DAEMON_WITHIN, Box::pin(ask)).await?? {
        Response::Condition(_, Some(pool)) => Ok(pool),
        _ => bail!("the stores' leader does not name its pool"),
    }
}

pub(crate) async fn look(tls: &Tls, record: &Record) -> Groups {
    let look = async |service| Some((service, look_at(tls, record, service).await?));
    join_all(record.services().into_iter().map(look)).await.into_iter().flatten().collect()
}

/// For a decision. A leader that is busy, or is being elected, gets some seconds.
pub(crate) async fn look_patiently(tls: &Tls, record: &Record) -> Groups {
    let look = async |service| Some((service, wait_for_leader(tls, record, service, LEADER_WITHIN).await?));
    join_all(record.services().into_iter().map(look)).await.into_iter().flatten().collect()
}

pub(crate) async fn wait_for_leader(
    tls: &Tls,
    record: &Record,
    service: Service,
    time: Duration,
) -> Option<Group> {
    let until = Instant::now() + time;
    loop {
        match look_at(tls, record, service).await {
            None if Instant::now() < until => sleep(LOOK_EVERY).await,
            group => return group,
        }
    }
}

/// `None` without a leader.
pub(crate) async fn look_at(tls: &Tls, record: &Record, service: Service) -> Option<Group> {
    match service {
        Service::Lockd => Box::pin(look_at_lockds(tls, record)).await,
        Service::Store(pool) => of_stores(&Box::pin(stores(record, pool).await.survey()).await),
    }
}

/// Of the services that have no leader. Fails if a daemon listens, but does not answer: it may only be slow.
pub(crate) async fn survivors(tls: &Tls, record: &Record, groups: &Groups) -> anyhow::Result<Survivors> {
    let of_host = async |service, host: Host| {
        let port = if let Service::Store(pool) = service { store_port(record, pool) } else { LOCKD_PORT };
        let until = Instant::now() + DAEMON_WITHIN;
        while listens(&host, port).await {
            let ask = async { Box::pin(ask_survivor(tls, service, resolve(&host, port).await?)).await };
            match timeout(CONNECT_WITHIN, ask).await {
                Ok(Ok(survivor)) => return anyhow::Ok(survivor.map(|survivor| (host.name, survivor))),
                _ if Instant::now() < until => sleep(LOOK_EVERY).await,
                _ => fail!(
                    Busy,
                    "the {service} of {} runs, but does not answer; repeat the command, or stop it if it hangs",
                    host.name
                ),
            }
        }
        Ok(None)
    };
    let of_service = async |service| {
        let asked =
            record.hosts(|member| member.runs(service)).into_iter().map(|host| of_host(service, host));
        anyhow::Ok((service, try_join_all(asked).await?.into_iter().flatten().collect()))
    };
    let leaderless = record.services().into_iter().filter(|service| !groups.contains_key(service));
    Ok(try_join_all(leaderless.map(of_service)).await?.into_iter().collect())
}

/// `None` unless the daemon has a complete copy.
async fn ask_survivor(tls: &Tls, service: Service, address: SocketAddr) -> anyhow::Result<Option<Survivor>> {
    if service == Service::Lockd {
        let view = group::show(&Lockds::new(Vec::new(), Some(tls.clone())), &address.into()).await?;
        return Ok(view.has_group.then(Survivor::default));
    }
    let (view, mut line) = (stores::show(address).await?, Line::to(address).await?);
    let own = view
        .members
        .iter()
        .find(|member| member.node == view.seen_by)
        .and_then(|member| member.replica.as_ref());
    let Some(own) = own.filter(|own| own.failure.is_none() && own.resync.is_none()) else { return Ok(None) };
    let answers = (line.ask(&Order::Condition).await?, line.ask(&Order::Journal { count: 1 }).await?);
    let (Response::Condition(Completeness::Complete, Some(_)), Response::Journal(rows)) = answers else {
        return Ok(None);
    };
    let last = rows.iter().rfind(|row| row.state != EntryState::Invalid);
    Ok(Some(Survivor {
        last: last.map_or((view.term, own.agreed), |row| (row.term, row.index)),
        seats: view.members.len(),
        has_sole_voter: view.quorum == 1,
        is_full: own.free_bytes < SERVES_FROM_FREE_BYTES,
    }))
}

/// Creates the lockspaces that the further pools lack, as they do at first and after lockd has begun again.
pub(crate) async fn create_lockspaces(tls: &Tls, record: &Record) -> anyhow::Result<()> {
    let mut wanted = record.live_pools();
    wanted.remove(&PoolName::FIRST);
    if wanted.is_empty() {
        return Ok(());
    }
    let lockds = lockds(tls, record).await;
    if let SpaceReply::Spaces(present) = group::request_space(&lockds, SpaceRequest::List).await? {
        wanted.retain(|_, pool| present.iter().all(|space| space.name != pool.lockspace()));
    }
    for (name, pool) in wanted {
        let created = group::request_space(&lockds, SpaceRequest::Create { name: pool.lockspace() }).await;
        created.with_context(|| format!("cannot create a lockspace for the pool {name}"))?;
    }
    Ok(())
}

/// A founder that died at once is known to its group only by its address.
fn node_of(record: &Record, lockd: &ReplicaView) -> Option<Name> {
    let has_address = |address: &str| lockd.peer.is_some_and(|peer| peer.ip().to_string() == address);
    lockd.node.clone().or_else(|| Some(record.hosts(|member| has_address(&member.address)).pop()?.name))
}

async fn look_at_lockds(tls: &Tls, record: &Record) -> Option<Group> {
    let gathered = group::gather(&lockds(tls, record).await).await;
    let leader = node_of(record, &gathered.leader()?)?;
    let seat = |lockd: &ReplicaView| {
        let condition = match (lockd.reached, lockd.voter) {
            (false, _) => Condition::Away,
            (true, false) => Condition::CatchingUp("catching up".to_owned()),
            (true, true) => Condition::Ready,
        };
        Some((node_of(record, lockd)?, Seat { address: lockd.peer?.ip().to_string(), condition }))
    };
    let seats = gathered.members().iter().map(seat).collect::<Option<_>>()?;
    Some(Group { seats, leader, quorum: gathered.voters().1 / 2 + 1, has_failover: false })
}

pub(crate) fn of_stores(survey: &Survey) -> Option<Group> {
    let leader = survey.leader()?.node.clone();
    let seat = |member: &MemberView| {
        let condition = match member.role {
            Role::Leader | Role::Follower if stores::is_overfilled(member) => Condition::Overfilled,
            Role::Leader | Role::Follower => Condition::Ready,
            Role::Resyncing => {
                Condition::CatchingUp(survey.detail(member).unwrap_or_else(|| "catching up".to_owned()))
            }
            Role::Away => Condition::Away,
        };
        (member.node.clone(), Seat { address: member.address.ip().to_string(), condition })
    };
    Some(Group {
        seats: survey.members().iter().map(seat).collect(),
        leader,
        quorum: survey.0.as_ref().ok()?.quorum,
        has_failover: survey.has_failover(),
    })
}

pub(crate) async fn add(tls: &Tls, record: &Record, service: Service, new: &Host) -> anyhow::Result<()> {
    match service {
        Service::Lockd => {
            let address = resolve(new, LOCKD_PORT).await?.into();
            group::add(&lockds(tls, record).await, &address, &address).await.map(drop)
        }
        Service::Store(pool) => {
            let stores = stores(record, pool).await;
            store_orders::add(
                &stores,
                &stores.survey().await,
                &new.name,
                resolve(new, store_port(record, pool)).await?,
            )
            .await
        }
    }
}

/// A reinstalled host's lockd displaces its predecessor by itself only if it was added at the same address.
pub(crate) async fn remove_displaced_lockd(tls: &Tls, record: &Record) -> anyhow::Result<()> {
    let lockds = lockds(tls, record).await;
    let gathered = group::gather(&lockds).await;
    let members = gathered.members();
    let is_displaced = |old: &&ReplicaView| {
        !old.reached
            && old.node.is_some()
            && members.iter().any(|new| new.node == old.node && new.reached && new.voter)
    };
    match members.iter().find(is_displaced) {
        Some(old) => group::request(&lockds, GroupRequest::Remove { replica: old.replica }).await.map(drop),
        None => Ok(()),
    }
}

/// A lockd that leads only hands the lead over; the next call removes it.
pub(crate) async fn remove(tls: &Tls, record: &Record, service: Service, old: &Name) -> anyhow::Result<()> {
    if let Service::Store(pool) = service {
        return store_orders::order(
            &stores(record, pool).await,
            Order::Remove { node: old.clone() },
            |survey| survey.member(old).is_none(),
        )
        .await;
    }
    let lockds = lockds(tls, record).await;
    let gathered = group::gather(&lockds).await;
    let members = gathered.members();
    let lockd = members
        .iter()
        .find(|lockd| node_of(record, lockd).as_ref() == Some(old))
        .context("the lockds do not answer")?;
    let request = if gathered.state(lockd) == "leads" {
        GroupRequest::Move {
            to: members
                .iter()
                .find(|other| gathered.state(other) == "follows")
                .context("no other lockd can lead")?
                .replica,
        }
    } else {
        GroupRequest::Remove { replica: lockd.replica }
    };
    group::request(&lockds, request).await.map(drop)
}

pub(crate) async fn move_lead(tls: &Tls, record: &Record, service: Service, to: &Name) -> anyhow::Result<()> {
    if let Service::Store(pool) = service {
        return store_orders::order(&stores(record, pool).await, Order::Move { node: to.clone() }, |_| false)
            .await;
    }
    let lockds = lockds(tls, record).await;
    let mut replicas = group::gather(&lockds).await.replicas().into_iter();
    let lockd = replicas.find(|lockd| lockd.reached && lockd.voter && lockd.node.as_ref() == Some(to));
    group::request(&lockds, GroupRequest::Move { to: lockd.context("it does not answer")?.replica })
        .await
        .map(drop)
}
