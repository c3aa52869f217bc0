//! Looks at the groups of lockd and of the stores, and changes their members.

use std::net::SocketAddr;

use anyhow::Context;
use csnap::internal::stores::{self, Line, Stores, Survey};
use csnap::internal::{PoolName, group, store_orders};
use csnap_lockd::client::Lockds;
use csnap_proto::Name;
use csnap_proto::message::lock::{GroupRequest, ReplicaView, SpaceReply, SpaceRequest};
use csnap_store::message::{Condition as Completeness, EntryState, MemberView, Order, Response, Role};
use csnap_transport::Tls;
use futures_util::future::join_all;

use crate::core::host::Host;
use crate::core::record::Record;
use crate::core::recovery::Survivors;
use crate::core::service::Service;
use crate::core::steps::{Condition, Group, Groups, Seat};
use crate::machine::address::resolve;
use crate::machine::files::{LOCKD_PORT, STORE_PORT, port_in};
use crate::wire::CONNECT_WITHIN;

/// A host whose name does not resolve is left out.
async fn addresses(record: &Record, service: Service, port: u16) -> impl Iterator<Item = SocketAddr> {
    let hosts = record.hosts(|member| member.runs(service));
    join_all(hosts.iter().map(|host| tokio::time::timeout(CONNECT_WITHIN, resolve(host, port))))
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

pub(crate) async fn look(tls: &Tls, record: &Record) -> Groups {
    let look = async |service| Some((service, look_at(tls, record, service).await?));
    join_all(record.services().into_iter().map(look)).await.into_iter().flatten().collect()
}

/// `None` without a leader.
pub(crate) async fn look_at(tls: &Tls, record: &Record, service: Service) -> Option<Group> {
    match service {
        Service::Lockd => Box::pin(look_at_lockds(tls, record)).await,
        Service::Store(pool) => of_stores(&Box::pin(stores(record, pool).await.survey()).await),
    }
}

pub(crate) async fn survivors(tls: &Tls, record: &Record) -> Survivors {
    let of_host = async |service, host: Host| {
        let last = match service {
            Service::Lockd => {
                let (lockds, address) =
                    (Lockds::new(Vec::new(), Some(tls.clone())), resolve(&host, LOCKD_PORT).await.ok()?);
                group::show(&lockds, &address.into()).await.ok()?.has_group.then_some((0, 0))?
            }
            Service::Store(pool) => last_entry(resolve(&host, store_port(record, pool)).await.ok()?).await?,
        };
        Some((host.name, last))
    };
    let of_service = async |service| {
        let asked =
            record.hosts(|member| member.runs(service)).into_iter().map(|host| of_host(service, host));
        let answers = join_all(asked.map(|answer| tokio::time::timeout(CONNECT_WITHIN, answer))).await;
        (service, answers.into_iter().flatten().flatten().collect())
    };
    join_all(record.services().into_iter().map(of_service)).await.into_iter().collect()
}

/// The term and the index. `None` unless the store runs, and has a complete copy.
async fn last_entry(store: SocketAddr) -> Option<(u64, u64)> {
    let (view, mut line) = (stores::show(store).await.ok()?, Line::to(store).await.ok()?);
    let own = view.members.iter().find(|member| member.node == view.seen_by)?.replica.as_ref()?;
    let answers =
        (line.ask(&Order::Condition).await.ok()?, line.ask(&Order::Journal { count: 1 }).await.ok()?);
    let (Response::Condition(Completeness::Complete, Some(_)), Response::Journal(rows)) = answers else {
        return None;
    };
    let last = rows.iter().rfind(|row| row.state != EntryState::Invalid);
    let is_whole = own.failure.is_none() && own.resync.is_none();
    is_whole.then(|| last.map_or((view.term, own.agreed), |row| (row.term, row.index)))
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
    let seats = gathered
        .replicas()
        .iter()
        .filter(|lockd| gathered.is_member(lockd.replica))
        .map(seat)
        .collect::<Option<_>>()?;
    Some(Group { seats, leader, quorum: gathered.voters().1 / 2 + 1 })
}

pub(crate) fn of_stores(survey: &Survey) -> Option<Group> {
    let leader = survey.leader()?.node.clone();
    let seat = |member: &MemberView| {
        let condition = match member.role {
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
    let members: Vec<_> =
        gathered.replicas().into_iter().filter(|lockd| gathered.is_member(lockd.replica)).collect();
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
    let members: Vec<_> =
        gathered.replicas().into_iter().filter(|lockd| gathered.is_member(lockd.replica)).collect();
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
        let leads = |survey: &Survey| survey.leader().is_some_and(|leader| leader.node == *to);
        return store_orders::order(&stores(record, pool).await, Order::Move { node: to.clone() }, leads)
            .await;
    }
    let lockds = lockds(tls, record).await;
    let mut replicas = group::gather(&lockds).await.replicas().into_iter();
    let lockd = replicas.find(|lockd| lockd.reached && lockd.voter && lockd.node.as_ref() == Some(to));
    group::request(&lockds, GroupRequest::Move { to: lockd.context("it does not answer")?.replica })
        .await
        .map(drop)
}
