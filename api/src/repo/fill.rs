//! Turns images of a backup into a volume with their snapshots.
//!
//! The volume is a [`Draft`] until it is complete, and outlives the command from its first checkpoint on. Writing a part of an image
//! twice does no harm.

use std::sync::Arc;
use std::time::Duration;

use anyhow::Context;
use csnap_admin::text;
use csnap_backup::core::history::Found;
use csnap_backup::core::{Piece, Reader};
use csnap_backup::format::Image;
use csnap_proto::message::label::RESTORED;
use csnap_proto::message::policy::is_pattern;
use csnap_proto::{RequestToken, Target, WallMillis};
use futures_util::{StreamExt, TryStreamExt};
use tokio::sync::watch;
use tokio::time::timeout;

use super::handle::{Repository, target_of};
use super::plan::Chain;
use super::properties::{Properties, source_text};
use super::records::{RestoredUpTo, Wanted};
use super::state::{RESTORED_UP_TO, WANTED};
use crate::copy::PIECES_AT_ONCE;
use crate::create::VolumeOptions;
use crate::error::{Code, code_of};
use crate::session::Session;
use crate::staging::{Draft, Room, Shape, Writer};
use crate::stream::Identity;
use crate::volume::Layout;
use crate::{base, label};

const CHECKPOINT_EVERY: Duration = Duration::from_secs(1);

/// Less progress than this is not worth keeping.
const CHECKPOINT_BYTES_MIN: u64 = csnap_backup::format::REGION_BYTES;

/// An image that the cluster has, and its snapshot there.
pub(super) type Present<'a> = (Found<'a>, Target);

struct Fill<'a> {
    repository: &'a Repository,
    session: Session,
    draft: Draft,
    room: Arc<Room>,
}

impl Repository {
    pub(super) async fn fill(&self, chain: &Chain<'_>, parent: Option<&Present<'_>>) -> anyhow::Result<()> {
        let what = format!("cannot restore {}", target_of(chain.newest().image));
        let encrypts = Box::pin(self.restores_encrypted(chain)).await.context(what.clone())?;
        let parent = match parent {
            // A clone of it would not be encrypted.
            Some((_, of)) if encrypts && !self.cluster.volume(&of.volume).await?.is_encrypted => None,
            parent => parent,
        };
        let mut fill = Box::pin(Fill::open(self, chain, parent, encrypts)).await.context(what.clone())?;
        let filled = Box::pin(fill.run(chain, parent.map(|(found, _)| *found))).await;
        fill.session.close().await;
        match &filled {
            Err(error) if fill.draft.is_kept && matches!(code_of(error), Code::Damaged | Code::NoSpace) => {
                let _ = self.cluster.discard(&fill.draft.name).await;
            }
            Err(_) if fill.draft.is_kept => self.cluster.events.notice(&format!(
                "the volume {} keeps the progress; to resume, restore the backup {} in the same way again",
                fill.draft.name,
                chain.newest().id
            )),
            _ => {}
        }
        filled.context(what)
    }

    /// An image may be from before its volume was encrypted.
    async fn restores_encrypted(&self, chain: &Chain<'_>) -> anyhow::Result<bool> {
        let original = &chain.newest().image.volume;
        let mut encrypts = self.cluster.encrypt_by_default(None).await?
            || self.cluster.volume(original).await.is_ok_and(|it| it.is_encrypted);
        for it in &chain.images {
            encrypts |= Properties::of(it.image)?.encrypted;
        }
        Ok(encrypts)
    }
}

impl<'a> Fill<'a> {
    /// Creates the draft of exactly this restore, or takes over that of an interrupted one.
    async fn open(
        repository: &'a Repository,
        chain: &Chain<'_>,
        parent: Option<&Present<'_>>,
        encrypts: bool,
    ) -> anyhow::Result<Self> {
        let mut session = repository.cluster.session().await?;
        let tokens =
            chain.images.iter().chain(parent.map(|(found, _)| found)).flat_map(|it| it.image.token.0);
        let (name, first) = (Draft::name_for("restoring", &chain.name, tokens), chain.images[0].image);
        let Properties { thin, chunk_bytes, sector_bytes, .. } = Properties::of(first)?;
        let options = VolumeOptions::new()
            .layout(if thin { Layout::Thin } else { Layout::InPlace })
            .chunk_bytes(chunk_bytes)
            .sector_bytes(sector_bytes)
            .encrypted(encrypts.then_some(true));
        let shape = Shape { size_bytes: first.size_bytes, options, parent: parent.map(|(_, of)| of.clone()) };
        let draft = Draft::open((&repository.cluster, &mut session), &name, &chain.name, shape).await?;
        let newest = chain.newest().image;
        let had_own = Properties::of(newest)?.schedule.is_some_and(|it| !is_pattern(&it.of));
        let needs_own_schedule = had_own && !chain.is_under_own_name();
        let wanted = Wanted { original: newest.volume.clone(), needs_own_schedule }.encode();
        let labels =
            [(RESTORED, Some(source_text(chain.newest()))), (WANTED, chain.wants_backups.then_some(wanted))];
        draft.label(&mut session, labels).await?;
        let room = Room::measure(&mut session).await?;
        Ok(Self { repository, session, draft, room })
    }

    async fn run<'b>(&mut self, chain: &Chain<'b>, mut before: Option<Found<'b>>) -> anyhow::Result<()> {
        let mut snapshots = Vec::new();
        for &it in &chain.images {
            if !self.repository.has(&self.draft.name, it, false).await? {
                self.add_snapshot(it, before).await?;
            }
            let epoch = self.session.snapshot(&self.draft.target(&it.image.snapshot)).await?.epoch;
            if it.image.snapshot.as_str().starts_with("auto-") {
                let id = (self.draft.id, Some(epoch));
                label::set(&mut self.session, id, RESTORED.to_owned(), Some(String::new())).await?;
            }
            snapshots.push((self.draft.id, epoch));
            before = Some(it);
        }
        if chain.wants_backups {
            let newest = &snapshots[snapshots.len() - 1..];
            base::keep_for_schedule(&mut self.session, &self.repository.name, newest).await?;
        }
        // Labels tell Proxmox and Kubernetes that a volume is theirs, which a copy is not.
        let labels = Properties::of(chain.newest().image)?.labels;
        let own = labels.iter().filter(|_| chain.is_under_own_name());
        let changes = Vec::from_iter(
            own.map(|(key, value)| (key.as_str(), Some(value.clone()))).chain([(RESTORED_UP_TO, None)]),
        );
        self.draft.label(&mut self.session, changes).await?;
        self.draft.publish(&mut self.session).await
    }

    /// The draft has the content of `before`, or zeros, and perhaps a part of this image.
    async fn add_snapshot(&mut self, found: Found<'_>, before: Option<Found<'_>>) -> anyhow::Result<()> {
        let (repository, image) = (self.repository, found.image);
        let open = async {
            let since = match before {
                Some(before) => {
                    Some(repository.named(repository.core.reader(before.id, before.image).await)?)
                }
                None => None,
            };
            Ok((repository.named(repository.core.reader(found.id, image).await)?, since))
        };
        let (reader, since) = self.session.during(open).await?;
        let saved = self
            .draft
            .labels
            .get(RESTORED_UP_TO)
            .and_then(|text| RestoredUpTo::decode(text))
            .filter(|saved| saved.snapshot == image.snapshot)
            .map(|saved| saved.offset);
        if let Some(offset) = saved {
            repository.cluster.events.notice(&format!(
                "resuming {} after {}",
                target_of(image),
                text::size(offset)
            ));
        }
        let writer =
            Writer::open_unlocked(&mut self.session, &self.draft.name, image.size_bytes, &self.room).await?;
        let (reached, position) = watch::channel(saved.unwrap_or(0));
        let (written, saved) = tokio::join!(
            write(repository, &writer, &reader, since.as_ref(), reached),
            self.save_progress(&writer, image, position)
        );
        self.session.during(writer.close(saved.and(written))).await?;
        let snapshot = Identity { name: image.snapshot.clone(), token: RequestToken(image.token.0) };
        self.draft.snapshot(&mut self.session, &snapshot, Some(WallMillis(image.taken_ms))).await
    }

    /// Returns when the writing has ended.
    async fn save_progress(
        &mut self,
        writer: &Writer,
        image: &Image,
        mut position: watch::Receiver<u64>,
    ) -> anyhow::Result<()> {
        let (mut saved, mut has_ended) = (*position.borrow(), false);
        while !has_ended {
            // The first checkpoint does not wait for its time.
            let due_at = if saved == 0 { CHECKPOINT_BYTES_MIN } else { u64::MAX };
            let wait = async {
                Ok(matches!(
                    timeout(CHECKPOINT_EVERY, position.wait_for(|offset| *offset >= due_at)).await,
                    Ok(Err(_))
                ))
            };
            has_ended = self.session.during(wait).await?;
            let offset = *position.borrow();
            if offset < saved + CHECKPOINT_BYTES_MIN {
                continue;
            }
            self.session.during(async { Ok(writer.volume.sync().await?) }).await?;
            let progress =
                [(RESTORED_UP_TO, Some(RestoredUpTo { snapshot: image.snapshot.clone(), offset }.encode()))];
            self.draft.label(&mut self.session, progress).await?;
            self.draft.keep(&mut self.session).await?;
            saved = offset;
        }
        Ok(())
    }
}

/// Begins at the offset in `reached`, and leaves there the offset before which all is written.
async fn write(
    repository: &Repository,
    writer: &Writer,
    reader: &Reader,
    since: Option<&Reader>,
    reached: watch::Sender<u64>,
) -> anyhow::Result<()> {
    let write_one = |piece| async move {
        match repository.named(piece)? {
            Piece::Zeros(range) => writer.zero(range.clone()).await.map(|()| range.end),
            Piece::Data(offset, data) => {
                writer.write(offset, data.clone()).await.map(|()| offset + data.len() as u64)
            }
        }
    };
    let (from, progress) = (*reached.borrow(), repository.cluster.events.progress(reader.size_bytes()));
    let mut ends = reader.pieces_from(since, from).map(write_one).buffered(PIECES_AT_ONCE).boxed();
    while let Some(end) = ends.try_next().await? {
        reached.send(end)?;
        progress.advance_to(end);
    }
    Ok(())
}
