//! Brings the snapshots of one volume from the other site into its copy.

use std::collections::BTreeMap;
use std::convert::Infallible;
use std::pin::pin;
use std::sync::Arc;
use std::sync::atomic::AtomicU64;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;

use anyhow::{Context, bail, ensure};
use csnap_client::Volume;
use csnap_mirror::core::plan::{Job, Leg};
use csnap_mirror::shell::wire::{Fetch, Piece, Reply, Request};
use csnap_mirror::shell::{Broken, Link};
use csnap_proto::limits::VOLUME_BYTES_MAX;
use csnap_proto::message::mirror::{Arrival, Change, MirrorReply, MirrorRequest, Progress, Settings, Since};
use csnap_proto::message::operate::Source;
use csnap_proto::{Name, RequestToken, Target, VolumeId, WallMillis};
use tokio::sync::mpsc;
use tokio::time::{Instant, timeout};

use super::site;
use crate::copy::{PIECES_AT_ONCE, attach, release, without};
use crate::create::{VolumeOptions, create};
use crate::diff;
use crate::resize::resize_and_release;
use crate::session::{Session, live, unexpected};
use crate::staging::{Incoming, Room, Writer};
use crate::stream::{Item, What};

/// A transfer that is interrupted repeats at most the work of this time.
const CHECKPOINT_EVERY: Duration = Duration::from_secs(2);

/// A transfer has stopped for an operator's command, or for the next run. It goes on over a new connection.
#[derive(Debug, derive_more::Display)]
#[display("the transfer has paused")]
pub(super) struct Paused;

/// What the transfers of one round share.
pub(super) struct Transfers<'a> {
    pub(super) mirror: &'a Name,
    pub(super) settings: Settings,
    /// The other site's time and this site's, at one instant.
    pub(super) clocks: [WallMillis; 2],
    pub(super) room: Arc<Room>,
    /// The snapshots of this site's copies, by their tokens and the labels of their keys.
    pub(super) held: BTreeMap<(RequestToken, Option<String>), Target>,
}

/// The link, and whether the other site is in the middle of sending.
type Line<'a> = (&'a mut Link, &'a mut bool);

impl Transfers<'_> {
    /// Publishes all snapshots of the job but the last. That one is staged, and its arrival is returned.
    pub(super) async fn stage(
        &mut self,
        session: &mut Session,
        line: Line<'_>,
        job: &Job<'_>,
        until: Option<Instant>,
    ) -> anyhow::Result<Arrival> {
        let (volume, name) = match job.copy {
            Some(copy) => (copy.row.volume, &copy.row.name),
            None => (Box::pin(self.create(session, job)).await?, &job.source.row.name),
        };
        let ([theirs, ours], mut legs) = (self.clocks, job.legs.iter().peekable());
        loop {
            let leg = legs.next().expect("a job has a last leg");
            if leg.like.is_none() {
                Box::pin(self.transfer(session, (line.0, line.1), (volume, name), (job, leg), until)).await?;
            }
            let arrival = job.arrival(volume, leg, |time| {
                WallMillis(ours.0.saturating_sub(theirs.0.saturating_sub(time.0)))
            });
            if legs.peek().is_none() {
                return Ok(arrival);
            }
            self.held.insert(
                (arrival.token, job.source.key().cloned()),
                Target { volume: name.clone(), snapshot: Some(arrival.name.clone()) },
            );
            site::order(session, MirrorRequest::Publish(vec![arrival])).await?;
        }
    }

    async fn create(&self, session: &mut Session, job: &Job<'_>) -> anyhow::Result<VolumeId> {
        let (source, first) = (&job.source.row, &job.legs[0]);
        if let Some(old) = job.discards {
            // By its id, because another volume may have its name by now.
            site::change(session, self.mirror, vec![(old.row.volume, Change::Discard)]).await?;
        }
        let origin = source.origin.filter(|_| first.since == Since::Origin);
        let parent = origin
            .map(|token| {
                self.held
                    .get(&(token, job.source.key().cloned()))
                    .context("the snapshot that it is a clone of has not arrived")
            })
            .transpose()?;
        if let Some(parent) = parent {
            ensure!(
                Some(diff::token_of(session, parent).await?) == origin,
                "{parent} was renamed during the run"
            );
        }
        let how = parent.cloned().map_or(Source::ImportThin, |of| Source::Scratch { of });
        let key = match job.source.key() {
            Some(label) => Some(
                csnap_keys::pool::key_of(&crate::keys::open_pool(session).await?.storage, label.parse()?)
                    .await?,
            ),
            None => None,
        };
        let options = VolumeOptions::new().chunk_bytes(source.chunk.bytes()).keying(key);
        let volume = create(session, &source.name, first.snapshot.size_bytes, |_| how, &options).await?.id;
        site::order(
            session,
            MirrorRequest::Adopt { mirror: self.mirror.clone(), volume, id: source.state.id },
        )
        .await?;
        Ok(volume)
    }

    async fn transfer(
        &self,
        session: &mut Session,
        line: Line<'_>,
        (volume, name): (VolumeId, &Name),
        (job, &Leg { snapshot, since, .. }): (&Job<'_>, &Leg<'_>),
        until: Option<Instant>,
    ) -> anyhow::Result<()> {
        let stage = MirrorRequest::Stage { volume, snapshot: snapshot.token, since };
        let MirrorReply::Staged { mut progress, must_copy } = site::ask(session, stage).await? else {
            return Err(unexpected());
        };
        if progress.is_complete {
            return Ok(());
        }
        let mut copy = attach_staged(session, (volume, name), progress).await?;
        if copy.size_bytes() != snapshot.size_bytes {
            resize_and_release(session, copy, snapshot.size_bytes).await?;
            copy = attach_staged(session, (volume, name), progress).await?;
        }
        let writer = Writer::new(copy, &self.room);
        let received = async {
            if let (Since::Snapshot(base), true) = (since, must_copy) {
                copy_back(
                    session,
                    &writer,
                    self.held.get(&(base, job.source.key().cloned())).context("the base is gone")?,
                )
                .await?;
            }
            let (spare_bytes, bytes_per_second) = (self.room.check(0).await?, self.settings.bytes_per_second);
            let fetch = Fetch {
                id: job.source.id(),
                snapshot: snapshot.token,
                since,
                offset: progress.offset,
                spare_bytes,
                bytes_per_second,
            };
            let Reply::Begin { data_bytes } = session.during(line.0.ask(&Request::Fetch(fetch))).await?
            else {
                return Err(Link::unexpected());
            };
            if data_bytes > spare_bytes {
                self.room.check(data_bytes).await?;
                bail!("the pool had too little space");
            }
            progress.total_bytes = progress.done_bytes.saturating_add(data_bytes);
            Box::pin(receive(self, session, line, &writer, progress, until)).await
        };
        let received = received.await;
        writer.close(received).await
    }
}

/// Until it is attached, an operator can make a copy an ordinary volume, which anybody may write. The server takes a report of progress
/// only for a copy that this process stages, and changes no role of an attached one.
async fn attach_staged(
    session: &mut Session,
    (volume, name): (VolumeId, &Name),
    progress: Progress,
) -> anyhow::Result<Arc<Volume>> {
    let config = session.attach_config().await?;
    let copy = session.during(attach(&config, &live(name))).await?;
    let checked = async {
        ensure!(copy.geometry().volume == volume, "{name} was renamed during the run");
        site::order(session, MirrorRequest::Progress(volume, progress)).await
    };
    match checked.await {
        Ok(()) => Ok(copy),
        Err(error) => release(&copy, Err(error)).await,
    }
}

/// A volume that was in-place cannot continue from an older snapshot, so it gets that snapshot's content by a copy.
async fn copy_back(session: &mut Session, writer: &Writer, base: &Target) -> anyhow::Result<()> {
    let from = attach(&session.attach_config().await?, base).await?;
    let copied = async {
        let changed = diff::between(session, base, &live(&base.volume)).await?.ranges;
        let (size_bytes, common) =
            (writer.volume.size_bytes(), writer.volume.size_bytes().min(from.size_bytes()));
        session.during(writer.zero(common..size_bytes)).await?;
        let copy =
            writer.plan_copy((session, &from), &without(&changed, &[(common, VOLUME_BYTES_MAX)])).await?;
        session.during(copy).await
    };
    let copied = copied.await;
    release(&from, copied).await
}

/// Writes what the other site sends, and records how far that is durable.
async fn receive(
    of: &Transfers<'_>,
    session: &mut Session,
    line: Line<'_>,
    writer: &Writer,
    mut progress: Progress,
    until: Option<Instant>,
) -> anyhow::Result<()> {
    let ((items, queue), done_bytes) =
        (mpsc::channel(4 * PIECES_AT_ONCE), AtomicU64::new(progress.done_bytes));
    let mut incoming = Incoming::new(queue);
    incoming.offset = progress.offset;
    let write = async {
        let (mut wanted, mut is_wanted) = (pin!(writer.volume.wanted()), false);
        loop {
            let pause = async { is_wanted = timeout(CHECKPOINT_EVERY, &mut wanted).await.is_ok() };
            let written = session.during(incoming.write_to(writer, pause)).await;
            (progress.offset, progress.is_complete) =
                (incoming.offset, incoming.has_ended && written.is_ok());
            progress.done_bytes = done_bytes.load(Relaxed).min(progress.total_bytes);
            let saved = async {
                session.during(async { Ok(writer.volume.sync().await?) }).await?;
                site::order(session, MirrorRequest::Progress(writer.volume.geometry().volume, progress)).await
            };
            written.and(saved.await)?;
            if progress.is_complete {
                return Ok(());
            }
            let has_new_settings = site::mirror(session, of.mirror).await?.settings != of.settings;
            if is_wanted || has_new_settings || until.is_some_and(|until| Instant::now() > until) {
                bail!(Paused);
            }
        }
    };
    tokio::select! {
        written = write => written,
        never = read(line, items, &done_bytes) => match never {},
    }
}

async fn read(
    (link, is_streaming): Line<'_>,
    items: mpsc::Sender<anyhow::Result<Item>>,
    done_bytes: &AtomicU64,
) -> Infallible {
    *is_streaming = true;
    let last = loop {
        match link.reply().await {
            Ok(Reply::Pieces(pieces)) => {
                for piece in pieces {
                    let item = match piece {
                        Piece::Data { offset, content } => Item { what: What::Data { offset }, content },
                        Piece::Zeros { offset, length } => What::Zeros { offset, length }.into(),
                    };
                    done_bytes.fetch_add(item.content.len() as u64, Relaxed);
                    let _ = items.send(Ok(item)).await;
                }
            }
            Ok(Reply::Done) => break Ok(What::End.into()),
            other => break other.and_then(|_| Err(Link::unexpected())),
        }
    };
    *is_streaming = last.as_ref().is_err_and(anyhow::Error::is::<Broken>);
    let _ = items.send(last).await;
    std::future::pending().await
}
