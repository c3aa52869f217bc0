//! The cluster as the source of a backup.

use std::collections::BTreeMap;
use std::ops::Range;
use std::sync::Arc;

use anyhow::{Context, ensure};
use bytes::Bytes;
use csnap_backup::ErrorKind;
use csnap_backup::core::{Changes, Content, Source};
use csnap_backup::format::{Image, Token};
use csnap_client::{ClientConfig, Volume};
use csnap_proto::Target;
use csnap_proto::limits::VOLUME_BYTES_MAX;
use csnap_proto::message::operate::SnapshotInfo;
use futures_util::future::BoxFuture;
use tokio::time::sleep_until;

use super::handle::target_of;
use super::pace::Pace;
use crate::cluster::Cluster;
use crate::copy::without;
use crate::diff;
use crate::error::{one_line, unless_missing};
use crate::event::Progress;
use crate::session::Session;
use crate::sparse;

/// A changed range of this length may be a trim, and is searched for holes before it is read.
const SEARCHED_BYTES_MIN: u64 = 4 << 20;

const PROGRESS_STEP_BYTES: u64 = 1 << 20;

pub(super) struct Snapshots {
    pub(super) cluster: Cluster,
    pub(super) config: ClientConfig,
    pub(super) pace: Pace,
    /// The name and size of each image of the backup, and of each base that was offered.
    pub(super) known: BTreeMap<(u64, Token), (Target, u64)>,
    /// The snapshot that was opened last.
    pub(super) open: Option<Arc<Volume>>,
}

/// Fails if another snapshot has the name now.
pub(super) async fn token_of(session: &mut Session, snapshot: &SnapshotInfo) -> anyhow::Result<Token> {
    let SnapshotInfo { target, volume, epoch, .. } = snapshot;
    let of = diff::between(session, target, target).await?.of;
    ensure!((of.volume, of.from) == (*volume, *epoch), "{target} was renamed during the command; try again");
    ensure!(of.from_token.0 != [0; 16], "{target} has no id; take a new snapshot");
    Ok(Token(of.from_token.0))
}

fn of_source(error: impl Into<anyhow::Error>) -> csnap_backup::Error {
    ErrorKind::Source.because(one_line(&error.into()))
}

impl Snapshots {
    async fn older(&mut self, image: &Image) -> anyhow::Result<Vec<Token>> {
        let (mut session, mut tokens) = (self.cluster.session().await?, Vec::new());
        let mut all = session.snapshots(Some(&image.volume)).await?;
        all.retain(|older| older.volume.0 == image.volume_id && older.epoch.0 < image.epoch);
        for older in all.into_iter().rev() {
            if let Some(token) = unless_missing(token_of(&mut session, &older).await, true)? {
                self.known.insert((image.volume_id, token), (older.target, older.size_bytes));
                tokens.push(token);
            }
        }
        tokens.extend(image.parent);
        Ok(session.finish(Ok(tokens)).await?)
    }

    async fn attach(&mut self, image: &Image) -> anyhow::Result<Arc<Volume>> {
        if let Some(last) = self.open.take() {
            last.release().await?;
        }
        let mut session = self.cluster.session().await?;
        let opened =
            Box::pin(crate::keys::attach_unlocked(&mut session, &self.config, &target_of(image))).await;
        let snapshot = self.open.insert(session.finish(opened).await?).clone();
        let geometry = snapshot.geometry();
        let is_same = (geometry.volume.0, geometry.snapshot.map(|epoch| epoch.0))
            == (image.volume_id, Some(image.epoch));
        ensure!(is_same, "{} was renamed during the command; try again", geometry.target);
        Ok(snapshot)
    }

    async fn changes(
        &self,
        image: &Image,
        snapshot: &Volume,
        base: Option<Token>,
    ) -> anyhow::Result<Changes> {
        let (mut changed, mut common_bytes) = (Vec::new(), 0);
        if base == Some(image.token) {
            return Ok(Changes::default());
        }
        let mut session = self.cluster.session().await?;
        crate::verify::demand_checksum_files(&mut session, &self.config.pool, snapshot).await?;
        if let Some(base) = base {
            let (older, size_bytes) =
                self.known.get(&(image.volume_id, base)).context("the base is unknown")?;
            let found = diff::between(&mut session, older, snapshot.target()).await?;
            found.check_to(snapshot.geometry())?;
            ensure!(found.of.from_token.0 == base.0, "{older} was renamed during the command; try again");
            (changed, common_bytes) =
                (without(&found.ranges, &[(*size_bytes, VOLUME_BYTES_MAX)]), *size_bytes);
        }
        let (mut written, long): (Vec<_>, Vec<_>) =
            changed.into_iter().partition(|(_, length)| *length < SEARCHED_BYTES_MIN);
        // An adopted origin may have had data where the volume grew.
        let grown = (common_bytes, image.size_bytes.saturating_sub(common_bytes));
        let data = sparse::data_in(&mut session, snapshot, &[&long[..], &[grown]].concat()).await?;
        let zeroed = without(&long, &data);
        written.extend(data);
        written.sort_unstable();
        let [written, zeroed] = [written, zeroed]
            .map(|all| all.into_iter().map(|(offset, length)| offset..offset + length).collect());
        Ok(session.finish(Ok(Changes { written, zeroed })).await?)
    }
}

impl Source for Snapshots {
    fn bases<'a>(&'a mut self, image: &'a Image) -> BoxFuture<'a, csnap_backup::Result<Vec<Token>>> {
        Box::pin(async { self.older(image).await.map_err(of_source) })
    }

    fn open<'a>(
        &'a mut self,
        image: &'a Image,
        base: Option<Token>,
    ) -> BoxFuture<'a, csnap_backup::Result<(Arc<dyn Content>, Changes)>> {
        Box::pin(async move {
            let snapshot = self.attach(image).await.map_err(of_source)?;
            let changes = self.changes(image, &snapshot, base).await.map_err(of_source)?;
            let (mut starts, mut total_bytes) = (Vec::new(), 0);
            for range in &changes.written {
                if starts.last().is_none_or(|(_, before)| total_bytes - before >= PROGRESS_STEP_BYTES)
                    || range.end - range.start >= PROGRESS_STEP_BYTES
                {
                    starts.push((range.start, total_bytes));
                }
                total_bytes += range.end - range.start;
            }
            let progress = self.cluster.events.progress(total_bytes);
            let pace = self.pace.clone();
            Ok((Arc::new(Attached { snapshot, progress, starts, pace }) as Arc<dyn Content>, changes))
        })
    }
}

struct Attached {
    snapshot: Arc<Volume>,
    progress: Progress,
    /// The offsets of some of the changes, each with the length of all changes before it.
    starts: Vec<(u64, u64)>,
    pace: Pace,
}

impl Content for Attached {
    fn read(&self, bytes: Range<u64>) -> BoxFuture<'_, csnap_backup::Result<Bytes>> {
        Box::pin(async move {
            let length = usize::try_from(bytes.end - bytes.start).map_err(of_source)?;
            // Zeros are not uploaded, but reading them is a sign of life.
            self.snapshot
                .read(bytes.start, length)
                .await
                .map_err(of_source)
                .inspect(|_| self.progress.advance(0))
        })
    }

    fn on_progress(&self, offset: u64, bytes: u64) -> BoxFuture<'_, ()> {
        let (passed, rest) = self.starts.split_at(self.starts.partition_point(|(start, _)| *start <= offset));
        let most = rest.first().map_or(u64::MAX, |(_, before)| *before);
        self.progress
            .advance_to(passed.last().map_or(0, |(start, before)| most.min(before + offset - start)));
        Box::pin(async move {
            if let Some(until) = self.pace.charge(bytes) {
                sleep_until(until).await;
            }
        })
    }
}
