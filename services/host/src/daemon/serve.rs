//! Answers commands and the other hosts.

use std::convert::Infallible;
use std::net::{Ipv4Addr, Ipv6Addr};
use std::rc::Rc;

use anyhow::Context;
use csnap_admin::installed::Installed;
use csnap_admin::{binary, fail};
use csnap_proto::{Name, Role};
use csnap_transport::{Hall, Place};
use serde_json::{Value, to_value};
use tokio::net::{TcpListener, TcpSocket, TcpStream};
use tokio::time::{sleep, timeout};

use super::admit::{admit, preview};
use super::state::{Daemon, TICK};
use super::{authority, certificates, duties, gossip, keys, notify, pools, recover, relay, repositories};
use crate::authority::roots;
use crate::core::record::Record;
use crate::core::service::{Service, daemon_of};
use crate::machine::files::{self, HOST_PORT};
use crate::machine::{address, dossier, traffic, viewer};
use crate::wire::{self, CONNECT_WITHIN, Failure, Overview, Request};

/// Listens on all addresses, so that a host can be told of a new one after it has lost the old one.
pub(super) async fn listen(layout: &Installed) -> anyhow::Result<TcpListener> {
    let dual_stack = |socket: TcpSocket| {
        rustix::net::sockopt::set_ipv6_v6only(&socket, false)?;
        socket.set_reuseaddr(true)?;
        socket.bind((Ipv6Addr::UNSPECIFIED, HOST_PORT).into())?;
        socket.listen(1024)
    };
    let listener = match (files::loopback_address(layout), TcpSocket::new_v6()) {
        (None, Ok(socket)) => dual_stack(socket),
        (loopback, _) => {
            TcpListener::bind((loopback.unwrap_or(Ipv4Addr::UNSPECIFIED.into()), HOST_PORT)).await
        }
    };
    listener.with_context(|| format!("cannot listen on port {HOST_PORT}"))
}

pub(super) async fn run(host: &Rc<Daemon>, listener: TcpListener) -> Infallible {
    let handshakes = Hall::default();
    loop {
        let Ok((socket, from)) = listener.accept().await else {
            sleep(TICK).await;
            continue;
        };
        let (host, (place, _)) = (Rc::clone(host), handshakes.enter(from.ip().to_canonical().into()));
        tokio::task::spawn_local(async move {
            if let Err(error) = Box::pin(serve(&host, socket, place)).await {
                tracing::debug!("connection from {from}: {error:#}");
            }
        });
    }
}

/// A request is carried out even if its client goes away.
async fn serve(host: &Rc<Daemon>, socket: TcpStream, mut place: Place) -> anyhow::Result<()> {
    let receive = async {
        socket.set_nodelay(true)?;
        let (mut stream, caller) = host.tls.accept_anyone(socket).await.map_err(anyhow::Error::msg)?;
        anyhow::ensure!(
            caller.as_ref().is_none_or(|caller| caller.role != Role::Client),
            "the peer is no member"
        );
        let request = wire::receive(&mut stream).await?;
        anyhow::Ok((stream, caller, request))
    };
    let (mut stream, caller, request) = tokio::select! {
        received = timeout(2 * CONNECT_WITHIN, receive) => received??,
        () = place.lost() => anyhow::bail!("too many handshakes"),
    };
    drop(place);
    let operator = caller.as_ref().filter(|caller| caller.role == Role::Operator).map(|it| it.name.clone());
    match (&request, caller) {
        (Request::Relay(target), Some(caller)) => return relay::open(host, stream, caller, *target).await,
        (Request::Heartbeat, Some(_)) => return relay::echo(host, stream).await,
        _ => {}
    }
    let answer = Box::pin(answer(host, operator, request)).await.map_err(Failure::from);
    timeout(CONNECT_WITHIN, wire::send(&mut stream, &answer)).await?
}

async fn answer(host: &Daemon, operator: Option<Name>, request: Request) -> anyhow::Result<Value> {
    let done = |()| Value::Null;
    match request {
        Request::Join { secret, node_key, operator_key, lockd_key, is_trial } => {
            host.own_record()?;
            host.has_asked_all().await;
            let keys = [(Role::Node, node_key), (Role::Operator, operator_key)].into_iter();
            let keys = Vec::from_iter(keys.chain(lockd_key.map(|key| (Role::Lockd, key))));
            Ok(to_value(authority::join(host, &secret, &keys, is_trial).await?)?)
        }
        Request::IsRevoked(certificate) => Ok(roots(&host.record()?.ca)?.has_revoked(&certificate).into()),
        Request::Certificates(name) => Ok(to_value(&host.record()?.member(&name)?.certificates)?),
        Request::Offer(offered) => certificates::install(host, &offered).map(done),
        Request::Version => Ok(to_value(host.version())?),
        Request::Relay(_) | Request::Heartbeat => fail!(Denied, "this request needs a certificate"),
        _ if operator.is_none() => fail!(Denied, "this request needs an operator's certificate"),
        Request::Report => Ok(to_value(host.report())?),
        Request::Reaches(target) => Ok(relay::reaches(host, target).await?.into()),
        Request::Refresh(name) => {
            gossip::exchange(host, &host.record()?.host(&name)?).await;
            Ok(Value::Null)
        }
        Request::Record => Ok(to_value(&*host.record()?)?),
        Request::Adopt(record) => {
            host.note("save the member record", host.adopt(*record));
            Ok(Value::Null)
        }
        Request::Overview => {
            let (record, progress) = (Record::clone(&*host.record()?), host.progress.borrow().clone());
            Ok(to_value(Overview { record, reports: host.all_reports(), progress })?)
        }
        Request::CheckAddress(own) => {
            let others = host.record()?.hosts(|_| true);
            tokio::task::spawn_blocking(move || address::check(&own, &others)).await?.map(done)
        }
        Request::Prepare(service) => Ok(to_value(Box::pin(duties::prepare(host, service)).await?)?),
        Request::CheckPool { name, pool, has_replica } => {
            pools::check(host, name, pool, has_replica).await.map(done)
        }
        Request::Traffic(pool) => {
            let counts = traffic::of_exporter(&host.layout.of_pool(pool).run.join("agent.sock")).await;
            Ok(to_value(counts.context("the exporter does not answer")?)?)
        }
        Request::Probe(target, port) => Ok(address::listens(&target, port).await.into()),
        Request::IsCurrent { pid } => Ok(binary::is_run_by(pid)
            .with_context(|| format!("process {pid} on {} has ended; repeat the command", host.node))?
            .into()),
        Request::Restart(service) => {
            host.manager.restart(&service.map_or("agent".to_owned(), Service::daemon)).await.map(done)
        }
        Request::RestartAgent(pool) => host.manager.restart(&daemon_of("agent", pool)).await.map(done),
        Request::Recover { confirmed, dir } => {
            Ok(to_value(Box::pin(recover::plan_or_begin(host, confirmed, &dir)).await?)?)
        }
        Request::TakeAuthority { dir, is_install } => {
            Box::pin(authority::take(host, dir, is_install)).await.map(done)
        }
        Request::Change(change) => Box::pin(admit(host, &change, false)).await.map(|_| Value::Null),
        Request::Check(change) => Box::pin(admit(host, &change, true)).await.map(|_| Value::Null),
        Request::Preview(change) => Ok(to_value(Box::pin(preview(host, &change)).await?)?),
        Request::Room(pool) => Ok(Box::pin(duties::room_for_replica(host, pool)).await?.into()),
        Request::MergeNotifications(state) => Ok(to_value(notify::merge(host, &state)?)?),
        Request::Deliver(receiver, news) => {
            notify::deliver_here(host, &receiver, &news).await.map(|_| Value::Null)
        }
        Request::View(arguments) => Ok(to_value(viewer::capture(&host.layout, &arguments).await?)?),
        Request::Dossier => Ok(to_value(Box::pin(dossier::collect(&host.layout)).await)?),
        Request::MergeRepository(..) | Request::MergeKeys(_)
            if operator.as_ref().is_some_and(|it| repositories::involves_witness(host, it)) =>
        {
            fail!(Denied, "a witness holds no key")
        }
        Request::MergeKeys(keyring) => Ok(to_value(keys::merge(host, keyring).await?)?),
        Request::MergeRepository(name, shared) => {
            host.note("save a repository", repositories::adopt(host, &name, *shared).await);
            Ok(to_value(repositories::shared(host, &name)?)?)
        }
    }
}
