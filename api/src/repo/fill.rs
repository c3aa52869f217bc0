//! Turns images of a backup into a volume with their snapshots.
//!
//! The volume is a draft until it is complete: it has a name of its own, and only the restore can attach it. It is hidden at first, and
//! is published with its first checkpoint, so that it outlives the command. Writing a part of an image twice does no harm.

use std::time::Duration;

use anyhow::Context;
use csnap_backup::core::history::Found;
use csnap_backup::core::{Piece, Reader};
use csnap_backup::format::Image;
use csnap_client::Volume;
use csnap_proto::message::label::{DRAFT, DRAFT_OF, RESTORED};
use csnap_proto::message::operate::{OperatorRequest, Source};
use csnap_proto::message::policy::{PolicyRequest, is_pattern};
use csnap_proto::{Name, RequestToken, Target, VolumeId, WallMillis};
use futures_util::{StreamExt, TryStreamExt};
use tokio::sync::watch;
use tokio::time::timeout;

use super::handle::{Repository, target_of};
use super::plan::Chain;
use super::properties::{Properties, source_text};
use super::state::{OWN_SCHEDULE, RESTORED_UP_TO, WANTED};
use crate::base;
use crate::copy::{PIECES_AT_ONCE, attach, zero};
use crate::create::{VolumeOptions, create};
use crate::delete::DeleteOptions;
use crate::error::{Code, code_of, fail, unless_missing};
use crate::import::hidden;
use crate::internal::text;
use crate::label::{self, Labels};
use crate::receive::{finish, flush_and_release};
use crate::resize::resize_detached;
use crate::session::{Session, live};
use crate::stream::Identity;
use crate::volume::Layout;

const CHECKPOINT_EVERY: Duration = Duration::from_secs(1);

/// Less progress than this is not worth keeping.
const CHECKPOINT_BYTES_MIN: u64 = csnap_backup::format::REGION_BYTES;

/// An image that the cluster has, and its snapshot there.
pub(super) type Present<'a> = (Found<'a>, Target);

struct Draft<'a> {
    repository: &'a Repository,
    session: Session,
    name: Name,
    id: VolumeId,
    /// As they were when this restore took the draft over.
    labels: Labels,
    /// An older server knows no drafts. The volume then has its own name, and is hidden until its only snapshot.
    is_durable: bool,
    is_published: bool,
}

/// Whether a restore can be resumed, and can give a volume several snapshots.
pub(super) async fn has_drafts(session: &mut Session) -> anyhow::Result<bool> {
    Ok(session.knows_owners().await && session.has_labels().await?)
}

impl Repository {
    pub(super) async fn fill(&self, chain: &Chain<'_>, parent: Option<&Present<'_>>) -> anyhow::Result<()> {
        let what = format!("cannot restore {}", target_of(chain.newest().image));
        let mut draft = Box::pin(Draft::open(self, chain, parent)).await.context(what.clone())?;
        let filled = Box::pin(draft.fill(chain, parent.map(|(found, _)| *found))).await;
        draft.session.close().await;
        match &filled {
            Err(error) if draft.is_published && matches!(code_of(error), Code::Damaged | Code::NoSpace) => {
                let options = DeleteOptions::new().recursive(true).now(true);
                let _ = self.cluster.clone().on_event(|_| {}).delete_volume(&draft.name, &options).await;
            }
            Err(_) if draft.is_published => self.cluster.events.notice(&format!(
                "the volume {} keeps the progress; to resume, restore the backup {} in the same way again",
                draft.name,
                chain.newest().id
            )),
            _ => {}
        }
        filled.context(what)
    }
}

impl<'a> Draft<'a> {
    /// Creates the draft of exactly this restore, or takes over that of an interrupted one.
    async fn open(
        repository: &'a Repository,
        chain: &Chain<'_>,
        parent: Option<&Present<'_>>,
    ) -> anyhow::Result<Self> {
        let mut session = repository.cluster.session().await?;
        let tokens =
            chain.images.iter().chain(parent.map(|(found, _)| found)).flat_map(|it| it.image.token.0);
        let digest = blake3::hash(&Vec::from_iter(tokens.chain(chain.name.as_str().bytes()))).to_hex();
        let is_durable = has_drafts(&mut session).await?;
        let name = if is_durable {
            Name::new(format!("restoring-{:.64}-{:.12}", chain.name.as_str(), digest.as_str()))?
        } else {
            chain.name.clone()
        };
        let earlier = unless_missing(session.volume(&name).await, true)?.filter(|_| is_durable);
        let (is_published, first) = (earlier.is_some(), chain.images[0].image);
        let id = match earlier {
            Some(earlier) => {
                if let Some(by) = earlier.attached.first() {
                    fail!(
                        Busy,
                        "another restore of {} runs on node {}; wait for it, or if that node is lost, see csnap node fence",
                        chain.name,
                        by.node
                    );
                }
                earlier.id
            }
            None => {
                let Properties { thin, chunk_bytes, sector_bytes, .. } = Properties::of(first)?;
                let options = VolumeOptions::new()
                    .layout(if thin { Layout::Thin } else { Layout::InPlace })
                    .chunk_bytes(chunk_bytes)
                    .sector_bytes(sector_bytes);
                let source = |layout| {
                    parent.map_or_else(|| hidden(layout), |(_, of)| Source::Scratch { of: of.clone() })
                };
                create(&mut session, &name, first.size_bytes, source, &options).await?.id
            }
        };
        let mut draft =
            Self { repository, session, name, id, labels: Labels::new(), is_durable, is_published };
        let newest = chain.newest().image;
        let had_own = Properties::of(newest)?.schedule.is_some_and(|it| !is_pattern(&it.of));
        let wanted = format!(
            "{}{}",
            newest.volume,
            if had_own && !chain.is_under_own_name() { OWN_SCHEDULE } else { "" }
        );
        let owner = draft.session.attach_config().await?.instance.to_string();
        draft.labels = draft
            .label(vec![
                (DRAFT, is_durable.then_some(owner)),
                (DRAFT_OF, is_durable.then(|| chain.name.to_string())),
                (RESTORED, Some(source_text(chain.newest()))),
                (WANTED, chain.wants_backups.then_some(wanted)),
            ])
            .await?;
        Ok(draft)
    }

    async fn label(&mut self, changes: Vec<(&str, Option<String>)>) -> anyhow::Result<Labels> {
        if !self.is_durable && !self.session.has_labels().await? {
            return Ok(Labels::new());
        }
        let changes = changes.into_iter().map(|(key, value)| (key.to_owned(), value)).collect();
        label::ask(&mut self.session, PolicyRequest::Label { of: (self.id, None), changes, only_if: None })
            .await
    }

    async fn fill<'b>(&mut self, chain: &Chain<'b>, mut before: Option<Found<'b>>) -> anyhow::Result<()> {
        let mut epochs = Vec::new();
        for &it in &chain.images {
            let target = Target { volume: self.name.clone(), snapshot: Some(it.image.snapshot.clone()) };
            if !self.repository.has(&self.name, it, false).await? {
                self.add_snapshot(it, before).await?;
            }
            epochs.push(self.session.snapshot(&target).await?.epoch);
            before = Some(it);
        }
        let newest = chain.newest();
        // Labels tell Proxmox and Kubernetes that a volume is theirs, which a copy is not.
        if chain.is_under_own_name() {
            let labels = Properties::of(newest.image)?.labels;
            self.label(labels.iter().map(|(key, value)| (key.as_str(), Some(value.clone()))).collect())
                .await?;
        }
        if !self.is_durable {
            return Ok(());
        }
        for (it, epoch) in chain.images.iter().zip(&epochs) {
            if it.image.snapshot.as_str().starts_with("auto-") {
                label::set(
                    &mut self.session,
                    (self.id, Some(*epoch)),
                    RESTORED.to_owned(),
                    Some(String::new()),
                )
                .await?;
            }
        }
        if chain.wants_backups {
            base::keep_for_schedule(
                &mut self.session,
                &self.repository.name,
                &[(self.id, epochs[epochs.len() - 1])],
            )
            .await?;
        }
        self.label(vec![(RESTORED_UP_TO, None), (DRAFT, Some(String::new()))]).await?;
        // This also ends its being a draft.
        self.session
            .done(OperatorRequest::VolumeRename { from: self.name.clone(), to: chain.name.clone() })
            .await
    }

    /// The draft has the content of `before`, or zeros, and perhaps a part of this image.
    async fn add_snapshot(&mut self, found: Found<'_>, before: Option<Found<'_>>) -> anyhow::Result<()> {
        let (repository, image, config) =
            (self.repository, found.image, &self.session.attach_config().await?);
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
        if self.session.volume(&self.name).await?.size_bytes != image.size_bytes {
            resize_detached(&mut self.session, config, &self.name, image.size_bytes).await?;
        }
        let saved = self
            .labels
            .get(RESTORED_UP_TO)
            .and_then(|text| text.strip_prefix(&format!("{} ", image.snapshot))?.parse().ok());
        if let Some(offset) = saved {
            repository.cluster.events.notice(&format!(
                "resuming {} after {}",
                target_of(image),
                text::size(offset)
            ));
        }
        let volume = self.session.during(attach(config, &live(&self.name))).await?;
        let (reached, position) = watch::channel(saved.unwrap_or(0));
        let (written, saved) = tokio::join!(
            write(repository, &volume, &reader, since.as_ref(), reached),
            self.save_progress(&volume, image, position)
        );
        self.session.during(flush_and_release(&volume, saved.and(written))).await?;
        let snapshot = Identity { name: image.snapshot.clone(), token: RequestToken(image.token.0) };
        finish(&mut self.session, &self.name, &snapshot, Some(WallMillis(image.taken_ms))).await?;
        self.is_published = self.is_durable;
        Ok(())
    }

    /// Returns when the writing has ended.
    async fn save_progress(
        &mut self,
        volume: &Volume,
        image: &Image,
        mut position: watch::Receiver<u64>,
    ) -> anyhow::Result<()> {
        let (mut saved, mut has_ended) = (*position.borrow(), false);
        while !has_ended {
            // The first checkpoint does not wait for its time.
            let due_at = if self.is_durable && saved == 0 { CHECKPOINT_BYTES_MIN } else { u64::MAX };
            let wait = async {
                Ok(matches!(
                    timeout(CHECKPOINT_EVERY, position.wait_for(|offset| *offset >= due_at)).await,
                    Ok(Err(_))
                ))
            };
            has_ended = self.session.during(wait).await?;
            let offset = *position.borrow();
            if !self.is_durable || offset < saved + CHECKPOINT_BYTES_MIN {
                continue;
            }
            self.session.during(async { Ok(volume.sync().await?) }).await?;
            self.label(vec![(RESTORED_UP_TO, Some(format!("{} {offset}", image.snapshot)))]).await?;
            if !self.is_published {
                self.session.done(OperatorRequest::VolumePublish { name: self.name.clone() }).await?;
            }
            (saved, self.is_published) = (offset, true);
        }
        Ok(())
    }
}

/// Begins at the offset in `reached`, and leaves there the offset before which all is written.
async fn write(
    repository: &Repository,
    volume: &Volume,
    reader: &Reader,
    since: Option<&Reader>,
    reached: watch::Sender<u64>,
) -> anyhow::Result<()> {
    let write_one = |piece| async move {
        match repository.named(piece)? {
            Piece::Zeros(range) => zero(volume, range.clone()).await.map(|()| range.end),
            Piece::Data(offset, data) => {
                Ok(volume.write(offset, data.clone(), false).await.map(|()| offset + data.len() as u64)?)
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
