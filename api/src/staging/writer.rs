//! Writes staged data, and leaves the pool's last free space to the guests.

use std::ops::Range;
use std::sync::Arc;
use std::sync::atomic::AtomicU64;
use std::sync::atomic::Ordering::Relaxed;

use bytes::Bytes;
use csnap_admin::{pool, text};
use csnap_backup::Host;
use csnap_backup::shell::System;
use csnap_client::Volume;
use csnap_proto::blob::is_zero;
use csnap_proto::message::operate::OperatorRequest;
use csnap_proto::{Name, RequestToken, Target, WallMillis};
use csnap_storage::Storage;
use csnap_storage::pool::PoolStorage;
use futures_util::TryStreamExt;
use tokio::sync::Mutex;

use super::{Delta, incoming};
use crate::copy::{Before, PIECES_AT_ONCE, attach, put, release, zero};
use crate::error::fail;
use crate::resize::resize_detached;
use crate::session::{Session, live};
use crate::stream::Item;

/// The guests keep a twentieth of the pool within these bounds. The upper one is twice the level at which a server begins to empty the trash.
const RESERVE_BYTES: (u64, u64) = (16 << 20, 2 << 30);

/// The free space is measured again after at most this many bytes, because guests write too.
const MEASURE_EVERY_BYTES: u64 = 256 << 20;

/// The free space that staging may take.
pub(crate) struct Room {
    storage: PoolStorage,
    reserve_bytes: u64,
    /// May be written before the next measurement.
    budget_bytes: Mutex<u64>,
    /// Granted, and perhaps not yet missing from the free space.
    in_flight_bytes: AtomicU64,
}

impl Room {
    pub(crate) async fn measure(session: &mut Session) -> anyhow::Result<Arc<Self>> {
        let storage = pool::open(&pool::path_of(&session.agent).await?).await?.storage;
        let status = session.status().await?;
        let reserve_bytes = (status.used_bytes.saturating_add(status.free_bytes) / 20)
            .clamp(RESERVE_BYTES.0, RESERVE_BYTES.1);
        Ok(Arc::new(Self {
            storage,
            reserve_bytes,
            budget_bytes: Mutex::new(0),
            in_flight_bytes: AtomicU64::new(0),
        }))
    }

    /// Fails unless this many bytes fit. Returns all the space that may be taken.
    pub(crate) async fn check(&self, needed_bytes: u64) -> anyhow::Result<u64> {
        let free_bytes = self.storage.free_bytes().await?;
        let spare_bytes = free_bytes.saturating_sub(self.reserve_bytes);
        if needed_bytes > spare_bytes {
            fail!(
                NoSpace,
                "the pool has too little space: at least {} more is needed, {} is free, and {} of that is kept for guests; \
                 add space, delete snapshots, or run csnap trash empty",
                text::size(needed_bytes),
                text::size(free_bytes),
                text::size(self.reserve_bytes.min(free_bytes))
            );
        }
        Ok(spare_bytes)
    }

    /// Carries out a write of this length if it fits.
    async fn admit(&self, bytes: u64, write: impl Future<Output = anyhow::Result<()>>) -> anyhow::Result<()> {
        let mut budget = self.budget_bytes.lock().await;
        if *budget < bytes {
            let in_flight = self.in_flight_bytes.load(Relaxed);
            let spare = self.check(in_flight + bytes).await? - in_flight;
            *budget = (spare / 2).min(MEASURE_EVERY_BYTES).max(bytes);
        }
        *budget -= bytes;
        self.in_flight_bytes.fetch_add(bytes, Relaxed);
        drop(budget);
        let written = write.await;
        self.in_flight_bytes.fetch_sub(bytes, Relaxed);
        written
    }
}

/// A draft or a reserved volume, attached.
pub(crate) struct Writer {
    pub(crate) volume: Arc<Volume>,
    room: Arc<Room>,
    /// The volume may have the data already. It is then read first, because a second write takes space too.
    compares: bool,
}

impl Writer {
    pub(crate) fn new(volume: Arc<Volume>, room: &Arc<Room>) -> Self {
        Self { volume, room: Arc::clone(room), compares: false }
    }

    /// Gives the volume this size first. It gets the bytes as they are to be stored.
    pub(crate) async fn open(
        session: &mut Session,
        name: &Name,
        size_bytes: u64,
        room: &Arc<Room>,
    ) -> anyhow::Result<Self> {
        let config = Self::resize(session, name, size_bytes).await?;
        let volume = session.during(attach(&config, &live(name))).await?;
        Ok(Self::new(volume, room))
    }

    /// The same for plaintext.
    pub(crate) async fn open_unlocked(
        session: &mut Session,
        name: &Name,
        size_bytes: u64,
        room: &Arc<Room>,
    ) -> anyhow::Result<Self> {
        let config = Self::resize(session, name, size_bytes).await?;
        let volume = Box::pin(crate::keys::attach_unlocked(session, &config, &live(name))).await?;
        Ok(Self::new(volume, room))
    }

    async fn resize(
        session: &mut Session,
        name: &Name,
        size_bytes: u64,
    ) -> anyhow::Result<csnap_client::ClientConfig> {
        let config = session.attach_config().await?;
        if session.volume(name).await?.size_bytes != size_bytes {
            resize_detached(session, &config, name, size_bytes).await?;
        }
        Ok(config)
    }

    pub(crate) fn comparing(self, compares: bool) -> Self {
        Self { compares, ..self }
    }

    pub(crate) async fn write(&self, offset: u64, content: Bytes) -> anyhow::Result<()> {
        if is_zero(&content) && !self.compares {
            return self.zero(offset..offset + content.len() as u64).await;
        }
        let before = if self.compares { Before::Anything } else { Before::Zeros };
        self.room.admit(content.len() as u64, put(&self.volume, offset, content, before)).await
    }

    pub(crate) async fn zero(&self, range: Range<u64>) -> anyhow::Result<()> {
        zero(&self.volume, range).await
    }

    /// Gives `ranges` the content that they have in `from`, which the session `source` can ask about.
    pub(crate) async fn plan_copy<'a>(
        &'a self,
        (source, from): (&mut Session, &'a Volume),
        ranges: &[(u64, u64)],
    ) -> anyhow::Result<impl Future<Output = anyhow::Result<()>> + use<'a>> {
        let (delta, events) = (Delta::of(source, from, ranges).await?, source.events.clone());
        self.room.check(delta.data_bytes()).await?;
        Ok(async move {
            let progress = &events.progress(delta.data_bytes());
            let write = |item: Item| async move {
                let bytes = item.content.len() as u64;
                incoming::write(self, item).await.map(|_| progress.advance(bytes))
            };
            delta.items(from).try_for_each_concurrent(PIECES_AT_ONCE, write).await?;
            progress.advance_to(delta.data_bytes());
            Ok(())
        })
    }

    /// Syncs and detaches the volume, and passes on the result of the work. It also syncs after an error, for a later attempt.
    pub(crate) async fn close<T>(self, result: anyhow::Result<T>) -> anyhow::Result<T> {
        let synced = self.volume.sync().await;
        release(&self.volume, result.and_then(|value| Ok(synced.map(|()| value)?))).await
    }
}

/// Takes the snapshot of the staged data, with the identity and the time that it has elsewhere. The same record frees a reserved volume.
pub(super) async fn commit(
    session: &mut Session,
    target: Target,
    token: RequestToken,
    created: Option<WallMillis>,
) -> anyhow::Result<()> {
    let created = created.unwrap_or_else(|| WallMillis(System.now_ms()));
    session.request(OperatorRequest::VolumeReceivedAt { target, token, created }).await.map(drop)
}
