//! Looks at the groups of lockd and of the stores, and changes their members.

use std::net::SocketAddr;

use anyhow::Context;
use csnap::internal::stores::{Stores, Survey};
use csnap::internal::{group, store_orders};
use csnap_lockd::client::Lockds;
use csnap_proto::Name;
use csnap_proto::message::lock::{GroupRequest, ReplicaView};
use csnap_store::message::{MemberView, Order, Role};
use csnap_transport::Tls;
use futures_util::future::join_all;

use crate::core::host::Host;
use crate::core::record::{Record, Service};
use crate::core::steps::{Condition, Group, Groups, Seat};
use crate::machine::address::resolve;
use crate::machine::files::{LOCKD_PORT, STORE_PORT};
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

async fn lockds(tls: &Tls, record: &Record) -> Lockds {
    Lockds::new(
        addresses(record, Service::Lockd, LOCKD_PORT).await.map(Into::into).collect(),
        Some(tls.clone()),
    )
}

pub(crate) async fn stores(record: &Record) -> Stores {
    Stores(addresses(record, Service::Store, STORE_PORT).await.collect())
}

pub(crate) async fn look(tls: &Tls, record: &Record) -> Groups {
    let (lockds, stores) =
        tokio::join!(Box::pin(look_at_lockds(tls, record)), Box::pin(look_at_stores(record)));
    [(Service::Lockd, lockds), (Service::Store, stores)]
        .into_iter()
        .filter_map(|(service, group)| Some((service, group?)))
        .collect()
}

/// A founder that died at once is known to its group only by its address.
fn node_of(record: &Record, lockd: &ReplicaView) -> Option<Name> {
    let has_address = |address: &str| lockd.peer.is_some_and(|peer| peer.ip().to_string() == address);
    lockd.node.clone().or_else(|| Some(record.hosts(|member| has_address(&member.address)).pop()?.name))
}

async fn look_at_lockds(tls: &Tls, record: &Record) -> Option<Group> {
    let gathered = group::gather(&lockds(tls, record).await).await;
    gathered.leader()?;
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
    Some(Group { seats, quorum: gathered.voters().1 / 2 + 1 })
}

async fn look_at_stores(record: &Record) -> Option<Group> {
    of_stores(&stores(record).await.survey().await)
}

pub(crate) fn of_stores(survey: &Survey) -> Option<Group> {
    survey.leader()?;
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
    Some(Group { seats: survey.members().iter().map(seat).collect(), quorum: survey.0.as_ref().ok()?.quorum })
}

pub(crate) async fn add(tls: &Tls, record: &Record, service: Service, new: &Host) -> anyhow::Result<()> {
    match service {
        Service::Lockd => {
            let address = resolve(new, LOCKD_PORT).await?.into();
            group::add(&lockds(tls, record).await, &address, &address).await.map(drop)
        }
        Service::Store => {
            let stores = stores(record).await;
            store_orders::add(&stores, &stores.survey().await, &new.name, resolve(new, STORE_PORT).await?)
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
    if service == Service::Store {
        return store_orders::order(&stores(record).await, Order::Remove { node: old.clone() }, |survey| {
            survey.member(old).is_none()
        })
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
