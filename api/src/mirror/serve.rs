//! Answers the other site. It may read the snapshots of this mirror's primaries, have runs taken, and keep a base. It can do nothing else.

use std::collections::BTreeSet;
use std::convert::Infallible;
use std::pin::pin;
use std::time::Duration;

use anyhow::{Context, ensure};
use csnap_keys::KeyLabel;
use csnap_mirror::core::{Site, Volume, source};
use csnap_mirror::shell::wire::{Fetch, Piece, Reply, Request};
use csnap_mirror::shell::{Broken, Link};
use csnap_proto::limits::VOLUME_BYTES_MAX;
use csnap_proto::message::mirror::{Mirror, MirrorRequest, Since, SnapshotRow};
use csnap_proto::message::policy::EVERY_MS;
use csnap_proto::message::volume::Head;
use csnap_proto::{Name, RequestToken, Target};
use csnap_transport::os::draw;
use futures_util::{StreamExt, TryStreamExt, stream};
use tokio::task::spawn_blocking;
use tokio::time::{Instant, sleep_until};

use super::runner::POLL_EVERY;
use super::site;
use super::transfer::Paused;
use crate::cluster::Cluster;
use crate::copy::{attach, release, without};
use crate::error::{Code, code_of, one_line};
use crate::repo::runner::is_fenced;
use crate::session::Session;
use crate::staging::Delta;
use crate::stream::{Item, What};
use crate::{diff, keys, sparse};

/// After a takeover of the server, writers are back within this.
const WRITERS_RETURN_WITHIN: Duration = Duration::from_secs(3);

/// Small pieces are gathered up to this size, or for this long, and compressed together.
const FRAME_BYTES: usize = 512 << 10;
const FRAME_WITHIN: Duration = Duration::from_secs(1);

/// Frames that are compressed at once.
const FRAMES_AT_ONCE: usize = 2;

struct Server<'a> {
    cluster: &'a Cluster,
    session: Session,
    name: &'a Name,
    link: Link,
    /// As it was last listed.
    own: Site,
}

pub(super) async fn run(cluster: &Cluster, name: &Name, link: Link) -> anyhow::Result<Infallible> {
    let mut server = Server { cluster, session: cluster.session().await?, name, link, own: Site::default() };
    loop {
        let request = server.session.during(server.link.request()).await?;
        let mirror = site::mirror(&mut server.session, name).await?;
        ensure!(mirror.peer_key == Some(server.link.peer_key), "another site has used a new token");
        let reply = match Box::pin(server.answer(mirror, request)).await {
            Err(error) if error.is::<Broken>() || is_fenced(&error) => return Err(error),
            answer => answer.unwrap_or_else(|error| Reply::Failed(one_line(&error))),
        };
        let frame = Link::pack(&reply).or_else(|error| Link::pack(&Reply::Failed(one_line(&error))))?;
        server.link.send_frame(&frame).await?;
    }
}

impl Server<'_> {
    async fn answer(&mut self, mirror: Mirror, request: Request) -> anyhow::Result<Reply> {
        let name = self.name;
        match request {
            Request::Poll { every_ms, trouble } => {
                let told = (every_ms.min(*EVERY_MS.end()), trouble.as_deref().map(site::bounded));
                if told != (mirror.peer_every_ms, mirror.peer_trouble) {
                    site::edit(&mut self.session, name, |it| {
                        (it.peer_every_ms, it.peer_trouble) = told.clone()
                    })
                    .await?;
                }
                let addresses = site::addresses(&self.session, self.cluster.dir(), &mirror.end).await?;
                Ok(Reply::State { orders: mirror.orders, is_ending: mirror.is_ending, addresses })
            }
            Request::List => {
                let trouble = match site::order(&mut self.session, MirrorRequest::PickUp(name.clone())).await
                {
                    Err(error) if code_of(&error) == Code::NoSpace => Some(one_line(&error)),
                    picked => picked.map(|()| None)?,
                };
                self.offer(trouble).await
            }
            Request::Take(ids) => {
                self.take(&ids).await.context("cannot take the snapshots of a run")?;
                self.offer(None).await
            }
            Request::Confirm(confirmations) => {
                self.list().await?;
                let (changes, replaced) = source::confirm(&self.own, &confirmations);
                site::change(&mut self.session, name, changes).await?;
                site::prune(&mut self.session, &replaced).await.map(|()| Reply::Done)
            }
            Request::Fetch(fetch) => tokio::select! {
                ordered = Box::pin(next_order(self.cluster, name, mirror.orders)) => ordered.and_then(|()| Err(anyhow::anyhow!(Paused))).context(Broken),
                sent = Box::pin(self.fetch(fetch)) => sent,
            },
        }
    }

    async fn list(&mut self) -> anyhow::Result<()> {
        self.own = site::volumes(&mut self.session, self.name, true).await?;
        Ok(())
    }

    async fn offer(&mut self, trouble: Option<String>) -> anyhow::Result<Reply> {
        self.list().await?;
        let (site, mut roots) = (self.own.clone().offered(), Vec::new());
        let used = BTreeSet::from_iter(
            site.0.iter().filter_map(|it| Some(it.key()?.parse::<KeyLabel>().ok()?.root)),
        );
        if !used.is_empty() {
            let all = csnap_keys::pool::roots(&keys::open_pool(&self.session).await?.storage).await?;
            roots.extend(all.iter().filter(|root| used.contains(&root.id)).map(ToString::to_string));
        }
        Ok(Reply::Volumes { site, now: site::now(), roots, trouble })
    }

    async fn take(&mut self, ids: &[RequestToken]) -> anyhow::Result<()> {
        self.list().await?;
        // A guest's disks must not end up in different runs only because they reconnect one by one.
        if self.own.0.iter().any(|volume| volume.role().is_source() && volume.row.is_lost) {
            self.session.pause(WRITERS_RETURN_WITHIN).await?;
            self.list().await?;
        }
        let stem = format!("mirror-{}", site::stamp());
        let (replaced, create) = source::take(&self.own, ids, &stem, RequestToken(draw()));
        site::prune(&mut self.session, &replaced).await?;
        if let Some(create) = create {
            self.session.request(create).await?;
        }
        Ok(())
    }

    async fn fetch(&mut self, fetch: Fetch) -> anyhow::Result<Reply> {
        let Self { session, link, own, .. } = self;
        let volume = own
            .0
            .iter()
            .rfind(|it| it.id() == fetch.id && it.role().is_source())
            .context("the volume is not offered")?;
        let row = volume.find(fetch.snapshot).context("the snapshot is not offered")?;
        // An open snapshot cannot be deleted.
        let snapshot = attach(&session.attach_config().await?, &target(volume, row)).await?;
        let sent = async {
            let is_same = diff::token_of_open(session, &snapshot).await? == row.token;
            ensure!(is_same, "{} was renamed during the run", snapshot.target());
            let changed = changed(session, volume, row, fetch.since).await?;
            let ranges = without(
                &changed,
                &[(0, fetch.offset.min(row.size_bytes)), (row.size_bytes, VOLUME_BYTES_MAX)],
            );
            let delta = Delta::of(session, &snapshot, &ranges).await?;
            let begin = Reply::Begin { data_bytes: delta.data_bytes() };
            if delta.data_bytes() > fetch.spare_bytes {
                return Ok(begin);
            }
            link.send(&begin).await?;
            session
                .during(Box::pin(send(link, delta.items(&snapshot), fetch.bytes_per_second)))
                .await
                .map(|()| Reply::Done)
        };
        let sent = sent.await;
        release(&snapshot, sent).await
    }
}

/// An operator's command must not wait for a long transfer, which keeps its snapshot open.
async fn next_order(cluster: &Cluster, name: &Name, orders: u64) -> anyhow::Result<()> {
    tokio::time::sleep(POLL_EVERY).await;
    let mut session = cluster.session().await?;
    while site::mirror(&mut session, name).await?.orders == orders {
        session.pause(POLL_EVERY).await?;
    }
    Ok(())
}

fn target(volume: &Volume, snapshot: &SnapshotRow) -> Target {
    Target { volume: volume.row.name.clone(), snapshot: Some(snapshot.name.clone()) }
}

/// The ranges in which a snapshot may differ from what the copy begins with.
async fn changed(
    session: &mut Session,
    volume: &Volume,
    snapshot: &SnapshotRow,
    since: Since,
) -> anyhow::Result<Vec<(u64, u64)>> {
    let own = (target(volume, snapshot), snapshot.token);
    let (older, newer, grown) = match since {
        Since::Nothing => return Ok(vec![(0, snapshot.size_bytes)]),
        Since::Origin => match (session.volume(&volume.row.name).await?.head, volume.row.origin) {
            (Head::Thin { clone_of: Some(parent), .. }, Some(token)) => ((parent, token), own, None),
            _ => anyhow::bail!("{} was flattened during the run", volume.row.name),
        },
        Since::Snapshot(token) => match volume.find(token).context("the base is not offered")? {
            base if base.epoch <= snapshot.epoch => ((target(volume, base), token), own, None),
            // The changes between two snapshots are the same in both directions, as far as the newer one reaches.
            base => (
                own,
                (target(volume, base), token),
                Some((base.size_bytes, snapshot.size_bytes.saturating_sub(base.size_bytes))),
            ),
        },
    };
    let mut changed = diff::between(session, &older.0, &newer.0).await?;
    ensure!(
        (changed.of.from_token, changed.of.to_token) == (older.1, Some(newer.1)),
        "{} was renamed during the run",
        older.0
    );
    changed.ranges.extend(grown.filter(|(_, length)| *length > 0));
    Ok(sparse::joined(changed.ranges))
}

async fn send(
    link: &mut Link,
    items: impl stream::Stream<Item = anyhow::Result<Item>>,
    bytes_per_second: u64,
) -> anyhow::Result<()> {
    let gathered = stream::try_unfold(Box::pin(items.fuse()), |mut items| async move {
        let (mut pieces, mut bytes, began) = (Vec::new(), 0, Instant::now());
        while bytes < FRAME_BYTES && (pieces.is_empty() || began.elapsed() < FRAME_WITHIN) {
            let Some(Item { what, content }) = items.try_next().await? else { break };
            bytes += content.len() + size_of::<Piece>();
            pieces.push(match what {
                What::Zeros { offset, length } => Piece::Zeros { offset, length },
                What::Data { offset } => Piece::Data { offset, content },
                other => unreachable!("a delta has no {other:?}"),
            });
        }
        anyhow::Ok((!pieces.is_empty()).then_some((pieces, items)))
    });
    let pack = |pieces| async { spawn_blocking(|| Link::pack(&Reply::Pieces(pieces))).await? };
    let (mut frames, mut due) = (pin!(gathered.map_ok(pack).try_buffered(FRAMES_AT_ONCE)), Instant::now());
    while let Some(frame) = frames.try_next().await? {
        if bytes_per_second > 0 {
            due = due.max(Instant::now() - FRAME_WITHIN)
                + Duration::from_secs_f64(frame.len() as f64 / bytes_per_second as f64);
            sleep_until(due).await;
        }
        link.send_frame(&frame).await?;
    }
    Ok(())
}
