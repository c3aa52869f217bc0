//! Turns one image of a backup into a snapshot in the cluster, in the way that a stream is received.

use anyhow::Context;
use csnap_backup::core::{Piece, Reader};
use csnap_backup::format::Image;
use csnap_proto::message::operate::Source;
use csnap_proto::{ChunkSize, Name, RequestToken, Target, WallMillis};
use futures_util::TryStreamExt;
use tokio::sync::mpsc;

use super::catalog::Found;
use super::handle::{Repository, target_of};
use super::properties::Properties;
use crate::copy::{Before, PIECES_AT_ONCE, attach, pieces};
use crate::create::{VolumeOptions, create};
use crate::import::hidden;
use crate::receive::{Items, apply, finish, flush_and_release, receive_next};
use crate::resize::resize_detached;
use crate::session::{Session, live};
use crate::stream::{Header, Identity, Item, What};
use crate::volume::Layout;

/// What the cluster has already of an image.
#[derive(Clone, Copy)]
pub(super) enum Onto<'a> {
    /// The volume is created, completely or not at all.
    Nothing,
    /// The same, as a clone of this image.
    Parent(Found<'a>),
    /// The volume exists, with the content of this image.
    Older(Found<'a>),
}

impl Repository {
    pub(super) async fn fill(&self, name: &Name, found: Found<'_>, onto: Onto<'_>) -> anyhow::Result<()> {
        let (image, (items, queue)) = (found.image, mpsc::channel(PIECES_AT_ONCE));
        let filled = async {
            let reader = self.named(self.core.reader(found.id, image).await)?;
            let since = match onto {
                Onto::Nothing => None,
                Onto::Parent(base) | Onto::Older(base) => {
                    Some(self.named(self.core.reader(base.id, base.image).await)?)
                }
            };
            let mut session = self.cluster.session().await?;
            let read = async {
                let end = self.read(&reader, since.as_ref(), &items).await;
                let _ = items.send(end.map(|()| What::End.into())).await;
                std::future::pending().await
            };
            let written = tokio::select! {
                written = Box::pin(write(&mut session, name, image, onto, queue)) => written,
                never = read => never,
            };
            anyhow::Ok(session.finish(written).await?)
        };
        filled.await.with_context(|| format!("cannot restore {}", target_of(image)))
    }

    async fn read(
        &self,
        reader: &Reader,
        since: Option<&Reader>,
        items: &mpsc::Sender<anyhow::Result<Item>>,
    ) -> anyhow::Result<()> {
        let (mut all, progress) = (reader.pieces(since), self.cluster.events.progress(reader.size_bytes()));
        while let Some(piece) = self.named(all.try_next().await)? {
            let (range, mut data) = match piece {
                Piece::Data(offset, data) => ((offset, data.len() as u64), Some(data)),
                Piece::Zeros(range) => ((range.start, range.end - range.start), None),
            };
            for (offset, length) in pieces(&[range]) {
                let item = match &mut data {
                    Some(data) => Item { what: What::Data { offset }, content: data.split_to(length) },
                    None => What::Zeros { offset, length: length as u64 }.into(),
                };
                items.send(Ok(item)).await.ok().context("the writing has ended")?;
                progress.advance_to(offset);
            }
        }
        Ok(())
    }
}

fn identity(image: &Image) -> Identity {
    Identity { name: image.snapshot.clone(), token: RequestToken(image.token.0) }
}

async fn write(
    session: &mut Session,
    name: &Name,
    image: &Image,
    onto: Onto<'_>,
    items: Items,
) -> anyhow::Result<()> {
    let config = &session.attach_config().await?;
    let (snapshot, size_bytes, created) =
        (identity(image), image.size_bytes, Some(WallMillis(image.taken_ms)));
    let parent: Option<Target> = match onto {
        Onto::Nothing => None,
        Onto::Parent(parent) => Some(target_of(parent.image)),
        Onto::Older(older) => {
            let header = Header { snapshot, since: None, size_bytes, chunk: ChunkSize::THIN, created };
            return Box::pin(receive_next(session, config, name, &header, &identity(older.image), items))
                .await;
        }
    };
    let Properties { thin, chunk_bytes, mut labels, .. } = Properties::of(image)?;
    // Labels tell Proxmox and Kubernetes that a volume is theirs, which a copy is not.
    if *name != image.volume || !session.has_labels().await? {
        labels.clear();
    }
    let layout = if thin { Layout::Thin } else { Layout::InPlace };
    let options = VolumeOptions::new().layout(layout).chunk_bytes(chunk_bytes).labels(labels);
    let source = |layout| parent.map_or_else(|| hidden(layout), |of| Source::Scratch { of });
    if create(session, name, size_bytes, source, &options).await?.size_bytes > size_bytes {
        resize_detached(session, config, name, size_bytes, true).await?;
    }
    let fill = async {
        let volume = attach(config, &live(name)).await?;
        flush_and_release(&volume, apply(&volume, items, Before::Zeros, &mut Vec::new()).await).await
    };
    session.during(fill).await?;
    finish(session, name, &snapshot, created).await
}
