//! Runs the mirrors of a pool, on the node that has its server.
//!
//! The site that was added keeps two connections to the site that made the token: it pulls over one, and is pulled from over the other.
//! Two runners at once waste work, but the server keeps them from harming a copy.
//!
//! This module is unstable. It is public only because the `csnap` binary runs it beside the agent.

use std::collections::BTreeMap;
use std::convert::Infallible;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};
use std::time::Duration;

use anyhow::{Context, bail};
use csnap_admin::agents;
use csnap_mirror::shell::wire::{Hello, Reply};
use csnap_mirror::shell::{Broken, Link};
use csnap_proto::Name;
use csnap_proto::message::mirror::{End, Invitation, Mirror};
use tokio::net::TcpStream;
use tokio::sync::watch;
use tokio::task::{AbortHandle, JoinSet};
use tokio::time::{sleep, timeout};
use tracing::{debug, info};

use super::{pull, serve, site};
use crate::cluster::Cluster;
use crate::error::one_line;
use crate::repo::runner::is_fenced;
use crate::session::Session;

/// How soon a site notices an order.
pub(super) const POLL_EVERY: Duration = Duration::from_secs(1);

/// Connections that have not shown their key yet. Further ones are closed.
const STRANGERS_MAX: usize = 64;

const CANNOT_LISTEN: &str = "cannot listen on";

type Mirrors = watch::Receiver<Vec<(Name, Mirror)>>;

#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Direction {
    Pull,
    Serve,
}

#[derive(Clone, PartialEq, Eq, PartialOrd, Ord)]
enum Duty {
    Dial(Name, Direction),
    Listen(SocketAddr),
}

/// Whether this node has the server, and its pool has a mirror. The agent asks this, so it looks up no user's name.
pub async fn is_needed(cluster: &Cluster) -> bool {
    let look = async {
        let (agent, status) = agents::any(cluster.dir()).await?;
        let mut session = Session::of_user(
            "csnap".to_owned(),
            vec![agent.clone()],
            agent,
            status.node,
            cluster.events.clone(),
        )?;
        let mirrors = own_mirrors(&mut session).await;
        session.close().await;
        mirrors
    };
    matches!(timeout(10 * POLL_EVERY, Box::pin(look)).await, Ok(Ok(mirrors)) if !mirrors.is_empty())
}

async fn own_mirrors(session: &mut Session) -> anyhow::Result<Vec<(Name, Mirror)>> {
    let status = agents::status(&session.agent).await?;
    if status.server.is_some_and(|server| server.node == status.node) {
        site::mirrors(session).await
    } else {
        Ok(Vec::new())
    }
}

/// Runs until it is no longer [needed](is_needed), or the process is fenced.
pub async fn run(cluster: Cluster) -> anyhow::Result<()> {
    let (mut session, (known, mirrors)) = (cluster.session().await?, watch::channel(Vec::new()));
    let (mut tasks, mut running) = (JoinSet::new(), BTreeMap::<Duty, AbortHandle>::new());
    loop {
        let (all, mut duties) = (own_mirrors(&mut session).await?, Vec::new());
        for (name, mirror) in &all {
            match mirror.end {
                End::Dials { .. } => {
                    duties.extend([Direction::Pull, Direction::Serve].map(|it| Duty::Dial(name.clone(), it)))
                }
                End::Listens { port, .. } => {
                    duties.push(Duty::Listen(listen_at(&cluster, &session, &mirror.end, port).await?))
                }
            }
        }
        known.send_replace(all);
        running.extract_if(.., |duty, _| !duties.contains(duty)).for_each(|(_, task)| task.abort());
        if duties.is_empty() {
            return Ok(());
        }
        for duty in duties {
            let (cluster, mirrors) = (cluster.clone(), mirrors.clone());
            running
                .entry(duty.clone())
                .or_insert_with(|| tasks.spawn(Box::pin(keep_up(cluster, mirrors, duty))));
        }
        match tasks.try_join_next() {
            Some(Err(error)) if error.is_cancelled() => {}
            Some(ended) => return Err(ended?),
            None => session.pause(POLL_EVERY).await?,
        }
    }
}

/// A site whose hosts are only known by loopback addresses is not opened to other machines.
async fn listen_at(cluster: &Cluster, session: &Session, end: &End, port: u16) -> anyhow::Result<SocketAddr> {
    let addresses = site::addresses(session, cluster.dir(), end).await?;
    let ips = Vec::from_iter(addresses.iter().map(|it| it.parse().ok().map(|it: SocketAddr| it.ip())));
    let ip: IpAddr = match site::server_address(session).await?.context("there is no server")?.ip() {
        own if own.is_loopback() && ips.iter().all(|ip| ip.is_some_and(|ip| ip.is_loopback())) => own,
        own if own.is_ipv6() || ips.iter().flatten().any(IpAddr::is_ipv6) => Ipv6Addr::UNSPECIFIED.into(),
        _ => Ipv4Addr::UNSPECIFIED.into(),
    };
    Ok(SocketAddr::new(ip, port))
}

/// Returns only if the process is fenced.
async fn keep_up(cluster: Cluster, mirrors: Mirrors, duty: Duty) -> anyhow::Error {
    loop {
        let Err(error) = match &duty {
            Duty::Dial(name, direction) => Box::pin(dial(&cluster, &mirrors, name, *direction)).await,
            Duty::Listen(address) => Box::pin(listen(&cluster, &mirrors, *address)).await,
        };
        if is_fenced(&error) {
            return error;
        }
        debug!("mirror: {error:#}");
        sleep(POLL_EVERY).await;
    }
}

async fn dial(
    cluster: &Cluster,
    mirrors: &Mirrors,
    name: &Name,
    direction: Direction,
) -> anyhow::Result<Infallible> {
    let mirror = mirrors.borrow().iter().find(|(other, _)| other == name).map(|(_, mirror)| mirror.clone());
    let Some(Mirror { end: End::Dials { addresses }, peer_key: Some(peer_key), key, .. }) = mirror else {
        bail!("{name} is gone")
    };
    let hello = if direction == Direction::Pull { Hello::Pull } else { Hello::Offer };
    let link = Link::dial(&addresses, &key, peer_key, &hello).await.map(|(link, _)| link);
    talk(
        cluster,
        name,
        direction,
        link.map_err(|error| if error.is::<Broken>() { error } else { error.context(Broken) }),
    )
    .await
}

/// The end that pulls records that the link is down.
async fn talk(
    cluster: &Cluster,
    name: &Name,
    direction: Direction,
    link: anyhow::Result<Link>,
) -> anyhow::Result<Infallible> {
    let Err(error) = match (link, direction) {
        (Ok(link), Direction::Pull) => Box::pin(pull::run(cluster, name, link)).await,
        (Ok(link), Direction::Serve) => Box::pin(serve::run(cluster, name, link)).await,
        (Err(error), _) => Err(error),
    };
    if direction == Direction::Pull && error.is::<Broken>() {
        let trouble = format!("{Broken}: {}", error.root_cause());
        site::set_trouble(&mut cluster.session().await?, name, Some(&trouble)).await?;
    }
    Err(error)
}

async fn listen(cluster: &Cluster, mirrors: &Mirrors, address: SocketAddr) -> anyhow::Result<Infallible> {
    let listener =
        csnap_transport::tcp::listen(address).with_context(|| format!("{CANNOT_LISTEN} {address}"));
    let (mut session, trouble) = (cluster.session().await?, listener.as_ref().err().map(one_line));
    let own = mirrors.borrow().clone().into_iter();
    for (name, mirror) in
        own.filter(|(_, it)| matches!(it.end, End::Listens { port, .. } if port == address.port()))
    {
        if trouble.is_some() || mirror.trouble.is_some_and(|it| it.starts_with(CANNOT_LISTEN)) {
            site::set_trouble(&mut session, &name, trouble.as_deref()).await?;
        }
    }
    session.close().await;
    let (listener, mut strangers, mut talks) = (listener?, JoinSet::new(), JoinSet::new());
    let mut newest = BTreeMap::new();
    loop {
        tokio::select! {
            accepted = listener.accept() => match accepted {
                Ok((tcp, _)) if strangers.len() < STRANGERS_MAX => drop(strangers.spawn(Box::pin(admit(cluster.clone(), mirrors.clone(), tcp)))),
                _ => sleep(POLL_EVERY / 10).await,
            },
            Some(admitted) = strangers.join_next() => match admitted? {
                Ok(Some((name, direction, link))) => {
                    let (cluster, key) = (cluster.clone(), (name.clone(), direction));
                    let task = talks.spawn(Box::pin(async move { talk(&cluster, &name, direction, Ok(link)).await }));
                    // The other site has given the former connection up.
                    newest.insert(key, task).inspect(AbortHandle::abort);
                }
                other => debug!("mirror: a connection has ended: {:?}", other.err().as_ref().map(one_line)),
            },
            Some(ended) = talks.join_next() => match ended {
                Ok(Err(error)) if is_fenced(&error) => return Err(error),
                ended => debug!("mirror: {ended:?}"),
            },
        }
    }
}

/// Returns what this site is to do over the connection. `None` for one that only pairs the sites.
async fn admit(
    cluster: Cluster,
    mirrors: Mirrors,
    tcp: TcpStream,
) -> anyhow::Result<Option<(Name, Direction, Link)>> {
    let mut own = mirrors.borrow().clone();
    own.retain(|(_, mirror)| matches!(mirror.end, End::Listens { .. }));
    let (nth, mut link, hello) =
        Link::accept(tcp, &Vec::from_iter(own.iter().map(|(_, mirror)| &mirror.key))).await?;
    let (name, mut session, key) = (&own[nth].0, cluster.session().await?, Some(link.peer_key));
    if matches!(hello, Hello::Pair { .. }) && own[nth].1.peer_key != key {
        // A new site lacks their primaries, so they would count as deleted.
        if site::volumes(&mut session, name, false).await?.0.iter().any(|it| it.role().is_copy()) {
            let refusal = format!(
                "it has copies from its former second site; run csnap mirror promote {name} --force there first, and delete any copy that is left"
            );
            return link.send(&Reply::Failed(refusal)).await.map(|()| None);
        }
    }
    let change = |mirror: &mut Mirror| {
        let End::Listens { invitation, .. } = &mut mirror.end else { return };
        match (&hello, invitation.as_mut()) {
            (Hello::Pair { secret, settings }, Some(open))
                if is_valid(open, secret) && settings.is_valid() =>
            {
                open.is_used = true;
                if std::mem::replace(&mut mirror.peer_key, key).is_none() {
                    (mirror.settings, mirror.peer_every_ms) = (*settings, settings.every_ms);
                }
            }
            (Hello::Pull | Hello::Offer, _) => {
                _ = invitation.take_if(|it| it.is_used && mirror.peer_key == key)
            }
            (Hello::Pair { .. }, _) => {}
        }
    };
    let Mirror { peer_key, patterns, .. } = site::edit(&mut session, name, change).await?;
    session.close().await;
    let (direction, refusal) = match hello {
        Hello::Pair { .. } => (None, "the token was used, replaced, or is older than a day; make a new one"),
        Hello::Pull => (Some(Direction::Serve), "another site has used a new token for this mirror"),
        Hello::Offer => (Some(Direction::Pull), "another site has used a new token for this mirror"),
    };
    if peer_key != key {
        link.send(&Reply::Failed(refusal.to_owned())).await?;
        bail!("{refusal}");
    }
    link.send(&Reply::Welcome { patterns }).await?;
    if direction.is_none() {
        info!("the mirror {name} is paired with its second site");
    }
    Ok(direction.map(|direction| (name.clone(), direction, link)))
}

fn is_valid(invitation: &Invitation, secret: &[u8]) -> bool {
    blake3::hash(secret) == invitation.secret && site::now() < invitation.expires
}
