//! Copies a volume's tree of snapshots into its draft in another pool.

use std::sync::Arc;

use csnap_client::Volume as Attached;
use csnap_proto::message::operate::VolumeInfo;
use csnap_proto::{Epoch, RequestToken};

use super::{Known, MARKER, Move, encrypted, if_present};
use crate::copy::{attach, release};
use crate::create::VolumeOptions;
use crate::keys::Keying;
use crate::session::{Session, live};
use crate::staging::{Draft, Room, Shape, Writer};
use crate::stream::Identity;
use crate::{diff, keys, sector, sparse};

/// One pass over the snapshots.
struct Transfer<'a> {
    source: Session,
    target: &'a mut Session,
    volume: VolumeInfo,
    room: Arc<Room>,
    draft: Draft,
    /// The draft's snapshots, each with the token of its original.
    copied: Vec<(RequestToken, Epoch)>,
    /// The snapshot whose content the draft is known to have.
    content: Option<Epoch>,
    /// The source is not encrypted, and the draft is.
    encrypts: bool,
}

impl Move<'_> {
    /// Copies the snapshots that the draft lacks, and a new marker. Returns `None` if a snapshot was deleted at the wrong moment.
    pub(super) async fn transfer(&self, target: &mut Session) -> anyhow::Result<Option<Draft>> {
        let Self { from, name, arrival, .. } = self;
        let room = Room::measure(target).await?;
        self.check_fits(&room).await?;
        if self.is_within_pool() {
            // Refused before the source gets a marker.
            Keying::New
                .label(target, &keys::open_pool(target).await?, from.volume(name).await?.size_bytes)
                .await?;
        }
        let mut source = from.session().await?;
        let (mut unused, arrived) =
            (from.known_snapshots(name).await?, self.to.known_snapshots(arrival).await?);
        unused.retain(|it| it.is_marker() && it.find_in(&arrived).is_none());
        from.delete_known(unused).await?;
        let volume = source.volume(name).await?;
        from.create_snapshots(&[format!("{name}@{MARKER}{}", volume.epoch).parse()?]).await?;
        let all = from.snapshot_tree(name).await?;
        let mut copied = self.keep_common_snapshots(&all).await?;
        let key = keys::of(&mut source, volume.id).await?;
        let (is_plain, usual) =
            (key.is_none(), if self.is_within_pool() { Keying::New } else { Keying::Usual });
        let options = VolumeOptions::new()
            .keying(if is_plain { usual } else { key.into() })
            .chunk_bytes(volume.chunk.bytes())
            .sector_bytes(sector::of_object(&mut source, (volume.id, None)).await?);
        let size_bytes = all.first().map_or(volume.size_bytes, |first| first.0.size_bytes);
        let draft =
            Draft::open((self.to, target), arrival, name, Shape { size_bytes, options, parent: None })
                .await?;
        copied.retain(|_| draft.is_resumed);
        let encrypts = is_plain && keys::label_of(target, draft.id).await?.is_some();
        let missing = &all[copied.len()..];
        let mut transfer = Transfer { source, target, volume, room, draft, copied, content: None, encrypts };
        let is_complete = transfer.copy_all(missing).await;
        transfer.source.close().await;
        if !is_complete? {
            // A draft without a snapshot is hidden, and cannot be taken over.
            transfer.draft.keep(transfer.target).await?;
            return Ok(None);
        }
        Ok(Some(transfer.draft))
    }

    /// A clone needs more than this, which shows when its first snapshot is to be copied.
    async fn check_fits(&self, room: &Room) -> anyhow::Result<()> {
        let Self { from, to, name, arrival, .. } = self;
        let mut needed = from.volume_with_usage(name).await?.used_bytes.unwrap_or(0);
        if to.find_volume(arrival).await?.is_some() {
            needed = needed.saturating_sub(to.volume_with_usage(arrival).await?.used_bytes.unwrap_or(0));
        }
        room.check(needed).await.map(drop)
    }

    /// Deletes the snapshots of an earlier draft, except those that the source's list begins with. Returns the ones that stay.
    async fn keep_common_snapshots(&self, all: &[Known]) -> anyhow::Result<Vec<(RequestToken, Epoch)>> {
        let Self { to, arrival, .. } = self;
        let mut copied = to.known_snapshots(arrival).await?;
        let common =
            Vec::from_iter(all.iter().map_while(|it| Some((it.1, Epoch(it.find_in(&copied)?.0.epoch)))));
        if common.is_empty() {
            to.discard(arrival).await?;
        } else {
            copied.retain(|it| common.iter().all(|(_, epoch)| epoch.0 != it.0.epoch));
            to.release_all_holds(arrival).await?;
            to.delete_known(copied.into_iter().rev()).await?;
        }
        Ok(common)
    }
}

impl Transfer<'_> {
    async fn copy_all(&mut self, snapshots: &[Known]) -> anyhow::Result<bool> {
        let config = self.source.attach_config().await?;
        // No schedule prunes an open snapshot, and the previous one is usually the parent of the next.
        let mut previous: Option<Arc<Attached>> = None;
        for known in snapshots {
            let Some(snapshot) = if_present(attach(&config, &known.0.target).await.map_err(Into::into))?
            else {
                continue;
            };
            let is_copied = Box::pin(self.copy(known, &snapshot)).await;
            if let Some(previous) = previous.replace(snapshot) {
                release(&previous, Ok(())).await?;
            }
            if !matches!(is_copied, Ok(true)) {
                return release(&previous.expect("it was just set"), is_copied).await;
            }
        }
        match previous {
            Some(last) => release(&last, Ok(true)).await,
            None => Ok(false),
        }
    }

    /// Returns `false` if the draft lacks the snapshot's parent, or the name now means another snapshot.
    async fn copy(&mut self, known: &Known, snapshot: &Attached) -> anyhow::Result<bool> {
        let changed = diff::between(&mut self.source, &live(&self.volume.name), snapshot.target()).await?;
        if changed.check_to(snapshot.geometry()).is_err() || changed.of.to_token != Some(known.1) {
            return Ok(false);
        }
        let is_root = changed.of.from == Epoch::BEFORE_ALL;
        let parent = self.copied.iter().rfind(|(token, _)| !is_root && *token == changed.of.from_token);
        let ranges = match parent {
            None if is_root && self.copied.is_empty() => {
                sparse::data_from(&mut self.source, snapshot, 0).await?
            }
            None => return Ok(false),
            Some(&(_, parent)) => {
                if self.content != Some(parent) {
                    self.draft.branch_from(self.target, parent).await?;
                }
                changed.ranges
            }
        };
        let writer = if self.encrypts {
            keys::check_size(snapshot.size_bytes())?;
            Writer::open_unlocked(self.target, &self.draft.name, snapshot.size_bytes(), &self.room).await?
        } else {
            Writer::open(self.target, &self.draft.name, snapshot.size_bytes(), &self.room).await?
        };
        let copied = async {
            let copy = writer.plan_copy((&mut self.source, snapshot), &ranges).await?;
            self.target.during(copy).await
        };
        let copied = copied.await;
        writer.close(copied).await?;
        let created = self.source.snapshot(snapshot.target()).await?.created;
        let identity =
            Identity { name: known.name(), token: if self.encrypts { encrypted(known.1) } else { known.1 } };
        self.draft.snapshot(self.target, &identity, Some(created)).await?;
        let epoch = self.target.snapshot(&self.draft.target(&identity.name)).await?.epoch;
        self.copied.push((known.1, epoch));
        self.content = Some(epoch);
        Ok(true)
    }
}
