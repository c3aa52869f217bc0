//! A volume or a snapshot, attached.

use std::collections::BTreeMap;
use std::ops::Range;
use std::sync::Arc;
use std::sync::atomic::Ordering;

use bytes::Bytes;
use csnap_proto::Target;
use csnap_proto::message::policy::Limit;
use csnap_proto::message::volume::{Attach, Geometry};
use csnap_storage::pool::PoolStorage;
use csnap_storage::posix::Backend;
use futures_util::future::join_all;

use super::attach::attach;
use super::config::{ClientConfig, Reactor, Sharing};
use super::plaintext::{Plaintext, within};
use super::shared::Shared;
use crate::core::{IoFailure, Op, RequestError, is_whole_blocks};
use crate::files::{BlockRun, DataFile, as_len};

/// A trim takes this many runs of data and holes at a time.
const DISCARD_RUNS_MAX: usize = 512;

/// An attached volume or snapshot (read-only).
///
/// Requests wait for a server as long as it takes; they fail only with what [`RequestError`] names. A future that is
/// dropped gives the request up: what it did stays, I/O under way goes on, and none begins.
#[derive(derive_more::Debug)]
#[debug("Volume({geometry:?})")]
pub struct Volume {
    shared: Arc<Shared>,
    geometry: Geometry,
    plaintext: Option<Plaintext>,
}

impl Volume {
    /// Attaches `target`: a volume for writing, or a snapshot. Waits for a server and, for a volume, until no other process
    /// of this host has I/O in flight to its head. Dropping the future gives the session back.
    ///
    /// Runs on the current tokio runtime, which has time and I/O enabled.
    ///
    /// # Errors
    /// Refused by the server (busy, not found, …), or the head cannot be opened.
    pub async fn open(config: ClientConfig, target: Target) -> Result<Arc<Self>, RequestError> {
        Self::open_on(&Reactor::current(Backend::Auto)?, config, target).await
    }

    /// As [`Self::open`], on a reactor that other volumes may share.
    ///
    /// # Errors
    /// As [`Self::open`].
    pub async fn open_on(
        reactor: &Reactor,
        config: ClientConfig,
        target: Target,
    ) -> Result<Arc<Self>, RequestError> {
        let attach = match &target.snapshot {
            None => match config.sharing {
                Sharing::Alone => Attach::Writer(target.volume.clone()),
                Sharing::InTurn => Attach::InTurn(target.volume.clone()),
                Sharing::Multi => Attach::Multi(target.volume.clone()),
            },
            Some(_) if config.locks_reads => Attach::LockingSnapshot(target.clone()),
            Some(_) => Attach::Snapshot(target.clone()),
        };
        Self::open_as(reactor, config, target, attach).await
    }

    /// Attaches a volume again of which this process has a [`Loan`](crate::Loan), whatever it is called by now.
    ///
    /// # Errors
    /// As [`Self::open`]. Refused as busy while the operator is at work, otherwise if this node was fenced.
    pub async fn take_back(
        reactor: &Reactor,
        config: ClientConfig,
        lent: &Geometry,
    ) -> Result<Arc<Self>, RequestError> {
        Self::open_as(reactor, config, lent.target.clone(), Attach::Lent(lent.volume)).await
    }

    /// As [`Self::open_on`], for what `how` says; people know it as `target`.
    pub async fn open_as(
        reactor: &Reactor,
        mut config: ClientConfig,
        target: Target,
        how: Attach,
    ) -> Result<Arc<Self>, RequestError> {
        let cipher = config.cipher.take();
        let (shared, geometry) = Box::pin(attach(reactor, config, target, how)).await?;
        let (of, plaintext) = cipher.map(|(of, cipher)| (of, Plaintext::new(cipher))).unzip();
        let volume = Self { shared, geometry, plaintext };
        if of.is_some_and(|of| of != volume.geometry.volume) {
            return Err(RequestError::Invalid("another volume has just got its name; try again"));
        }
        Ok(Arc::new(volume))
    }

    /// Size when it was attached, chunk size, identity.
    #[must_use]
    pub fn geometry(&self) -> &Geometry {
        &self.geometry
    }

    /// Size by now, bytes: a volume may grow while it is attached.
    #[must_use]
    pub fn size_bytes(&self) -> u64 {
        self.shared.size_bytes.load(Ordering::Acquire)
    }

    /// What an operator has limited the volume to. Exporters enforce it; this type does not.
    #[must_use]
    pub fn limit(&self) -> Limit {
        let [iops, bytes_per_second] =
            self.shared.limit.each_ref().map(|field| field.load(Ordering::Relaxed));
        Limit { iops, bytes_per_second }
    }

    /// Waits until this attachment has heard that the volume has so many bytes, or is over.
    pub async fn grown_to(&self, size_bytes: u64) {
        self.shared
            .wait_for(|state| {
                (self.size_bytes() >= size_bytes || state.ended.is_some() || state.release_begun)
                    .then_some(())
            })
            .await;
    }

    /// What was asked for when it was attached.
    #[must_use]
    pub fn target(&self) -> &Target {
        &self.shared.target
    }

    /// A snapshot.
    #[must_use]
    pub fn is_read_only(&self) -> bool {
        self.shared.target.snapshot.is_some()
    }

    /// Other nodes may write it at the same time.
    #[must_use]
    pub fn is_multi(&self) -> bool {
        self.shared.is_multi
    }

    /// Messages sent and received since the attachment, by name.
    #[must_use]
    pub fn messages(&self) -> BTreeMap<String, u64> {
        self.shared.lock().core.messages().iter().map(|(name, count)| ((*name).to_owned(), *count)).collect()
    }

    /// Why requests wait or fail, if they do, for people.
    #[must_use]
    pub fn waiting(&self) -> Option<String> {
        self.shared.lock().core.waiting()
    }

    /// Why the attachment is of no use any more, if so: every request fails with it.
    #[must_use]
    pub fn ended(&self) -> Option<RequestError> {
        self.shared.lock().ended.clone()
    }

    /// Waits until another one wants the volume, who has it in turn with this one or rolls it back: then it should be released soon.
    /// Returns also when the attachment is over.
    pub async fn wanted(&self) {
        self.shared
            .wait_for(|state| (state.is_wanted || state.ended.is_some() || state.release_begun).then_some(()))
            .await;
    }

    /// Fills `out` from `offset` if that needs no waiting. Otherwise it returns `false`, and `out` is undefined.
    ///
    /// # Errors
    /// As [`Self::read`].
    pub fn try_read(&self, offset: u64, out: &mut [u8]) -> Result<bool, RequestError> {
        self.check(offset, out.len() as u64)?;
        let read = |out: &mut [u8]| self.shared.reads_from_cache && self.shared.read_fast(offset, out);
        Ok(match &self.plaintext {
            None => read(out),
            Some(plaintext) => plaintext.try_read(offset, out, read),
        })
    }

    /// Writes `data` at `offset` if that needs no message and no waiting. `true` means visible, not durable.
    ///
    /// # Errors
    /// As [`Self::write`].
    pub fn try_write(&self, offset: u64, data: &[u8]) -> Result<bool, RequestError> {
        self.check(offset, data.len() as u64)?;
        if self.shared.is_direct
            || self.is_read_only()
            || (self.is_multi() && !is_whole_blocks(offset, data.len() as u64))
        {
            return Ok(false);
        }
        let write = |data: &[u8]| self.shared.write_fast(offset, data);
        Ok(self
            .plaintext
            .as_ref()
            .map_or_else(|| write(data), |plaintext| plaintext.try_write(offset, data, write))?)
    }

    /// Exactly `len` bytes at `offset`.
    ///
    /// # Errors
    /// The range is beyond the end, the medium failed, or the attachment is over.
    pub async fn read(&self, offset: u64, len: usize) -> Result<Bytes, RequestError> {
        let Some(plaintext) = &self.plaintext else { return self.read_stored(offset, len).await };
        self.check(offset, len as u64)?;
        plaintext.read(self, offset, len).await
    }

    pub(super) async fn read_stored(&self, offset: u64, len: usize) -> Result<Bytes, RequestError> {
        self.check(offset, len as u64)?;
        let answer = self.shared.request(Op::Read, offset, len as u64, Bytes::new()).await?;
        Ok(answer.into_data(len))
    }

    /// All of `data` at `offset`: visible; durable too if `fua`.
    ///
    /// # Errors
    /// No space, read-only, the range is beyond the end, the medium failed, or the attachment is over.
    pub async fn write(&self, offset: u64, data: Bytes, fua: bool) -> Result<(), RequestError> {
        let Some(plaintext) = &self.plaintext else { return self.write_stored(offset, data, fua).await };
        self.check(offset, data.len() as u64)?;
        plaintext.write(self, offset, data, fua).await
    }

    pub(super) async fn write_stored(&self, offset: u64, data: Bytes, fua: bool) -> Result<(), RequestError> {
        let len = data.len() as u64;
        self.shared.request(Op::Write { fua }, offset, len, data).await.map(drop)
    }

    /// The content of the range is not needed any more. Where the storage cannot punch holes, nothing changes.
    ///
    /// # Errors
    /// As [`Self::write`].
    pub async fn trim(&self, offset: u64, len: u64, fua: bool) -> Result<(), RequestError> {
        let whole = self.zeroable(offset, len)?;
        // Otherwise a trim would take space: for copy-outs, or for zeros in a layer.
        if self.writable_head().is_ok_and(|head| whole.is_empty() || head.ignores_trims()) {
            return if fua { self.flush().await } else { Ok(()) };
        }
        self.discard(whole.start, whole.end - whole.start, fua, |fua| Op::Trim { fua }).await
    }

    /// The part of a range that can be stored as zeros. In part of an encrypted sector, zeros would decrypt to noise.
    fn zeroable(&self, offset: u64, len: u64) -> Result<Range<u64>, RequestError> {
        self.check(offset, len)?;
        Ok(if self.plaintext.is_some() { within(offset, len) } else { offset..offset + len })
    }

    /// The range reads as zeros afterwards; its space is given back only if `may_punch`.
    ///
    /// # Errors
    /// As [`Self::write`].
    pub async fn write_zeroes(
        &self,
        offset: u64,
        len: u64,
        fua: bool,
        may_punch: bool,
    ) -> Result<(), RequestError> {
        let whole = self.zeroable(offset, len)?;
        for edge in [offset..whole.start, whole.end..offset + len].into_iter().filter(|edge| !edge.is_empty())
        {
            Box::pin(self.write(edge.start, vec![0; as_len(edge.end - edge.start)].into(), fua)).await?;
        }
        let (offset, len, op) =
            (whole.start, whole.end - whole.start, |fua| Op::WriteZeroes { fua, may_punch });
        match may_punch {
            _ if len == 0 => Ok(()),
            true => self.discard(offset, len, fua, op).await,
            false => self.shared.request(op(fua), offset, len, Bytes::new()).await.map(drop),
        }
    }

    /// Trims or zeroes only the chunks that have data. A hole stays as it is, so it needs no copy, no record, and shows in no diff.
    async fn discard(
        &self,
        offset: u64,
        len: u64,
        fua: bool,
        op: impl Fn(bool) -> Op,
    ) -> Result<(), RequestError> {
        self.check(offset, len)?;
        // This node's view of a file's holes may lack the writes of other writers.
        if self.is_read_only() || self.is_multi() || self.shared.lock().core.is_known_unique(offset, len) {
            return self.shared.request(op(fua), offset, len, Bytes::new()).await.map(drop);
        }
        let (mut at, end, chunk_bytes) = (offset, offset + len, self.geometry.chunk.bytes());
        while at < end {
            let mut ranges = Vec::<Range<u64>>::new();
            for run in self.block_status(at, end - at, DISCARD_RUNS_MAX).await? {
                let chunks = (at - at % chunk_bytes).max(offset)
                    ..(at + run.len).next_multiple_of(chunk_bytes).min(end);
                match ranges.last_mut().filter(|last| last.end >= chunks.start) {
                    _ if run.zero => {}
                    Some(last) => last.end = chunks.end,
                    None => ranges.push(chunks),
                }
                at += run.len;
            }
            at = ranges.last().map_or(at, |last| last.end.max(at));
            let change = |range: Range<u64>| {
                self.shared.request(op(false), range.start, range.end - range.start, Bytes::new())
            };
            join_all(ranges.into_iter().map(change)).await.into_iter().try_for_each(|done| done.map(drop))?;
        }
        if fua { self.flush().await } else { Ok(()) }
    }

    /// Everything that completed before is durable when this completes.
    ///
    /// # Errors
    /// The medium failed (then, and always from then on), or the attachment is over.
    pub async fn flush(&self) -> Result<(), RequestError> {
        self.shared.request(Op::Flush, 0, 0, Bytes::new()).await.map(drop)
    }

    /// A flush that no guest asked for. If an earlier process lost writes, that is left for the next [`Self::flush`] to report.
    ///
    /// # Errors
    /// As [`Self::flush`].
    pub async fn sync(&self) -> Result<(), RequestError> {
        self.shared.submit(Op::Flush, 0, 0, Bytes::new()).await.map(drop)
    }

    /// What of the range takes space: at most `runs_max` runs from its start on.
    ///
    /// # Errors
    /// As [`Self::read`].
    pub async fn block_status(
        &self,
        offset: u64,
        len: u64,
        runs_max: usize,
    ) -> Result<Vec<BlockRun>, RequestError> {
        self.check(offset, len)?;
        if let Some(error) = self.ended() {
            return Err(error);
        }
        self.shared.block_status(&self.geometry, offset..offset + len, runs_max).await
    }

    /// Makes room for a volume that is to be larger: its head is as long as that afterwards, and reads as zeros there. The
    /// size itself is the server's to change, and counts from the next attachment on.
    ///
    /// # Errors
    /// A snapshot; the file system takes no such file; the head is truncated; an adopted origin is not as large; or the attachment is over.
    pub async fn extend(&self, size_bytes: u64) -> Result<(), RequestError> {
        let (head, is_adopted) = (self.writable_head()?, self.geometry.head.adopted_path().is_some());
        head.check_length(&self.geometry).await?;
        self.to_its_end(async move { head.extend(size_bytes, is_adopted).await }).await
    }

    /// From now on reads tell what the medium has: what a failed sync lost may still be in this host's cache.
    ///
    /// # Errors
    /// A snapshot; a sync failed; or the attachment is over.
    pub async fn drop_cache(&self) -> Result<(), RequestError> {
        let files = [Some(self.writable_head()?), self.shared.files.written()];
        self.to_its_end(async move {
            for file in files.into_iter().flatten() {
                file.sync().await?;
                file.forget_unwritten().await;
            }
            Ok(())
        })
        .await
    }

    fn writable_head(&self) -> Result<Arc<DataFile<PoolStorage>>, RequestError> {
        match self.ended() {
            _ if self.is_read_only() => Err(RequestError::ReadOnly),
            Some(error) => Err(error),
            None => self.shared.files.head().ok_or(RequestError::Released),
        }
    }

    /// Runs `work` even if the caller gives up: the failure of a sync in it must not be lost.
    async fn to_its_end(
        &self,
        work: impl Future<Output = Result<(), IoFailure>> + Send + 'static,
    ) -> Result<(), RequestError> {
        Ok(self.shared.runtime.spawn(work).await.map_err(|_| RequestError::Released)??)
    }

    /// Drains, syncs and gives the volume back: when this returns another may have it. Requests that come after it fail; of one of
    /// several writers, so do those that wait for a claim.
    /// Dropping the last handle does the same without waiting.
    ///
    /// # Errors
    /// The last sync failed; the volume is given back all the same.
    pub async fn release(&self) -> Result<(), RequestError> {
        let before = self.shared.lock().ended.clone();
        self.shared.start_release();
        let ended = self.shared.wait_for(|state| state.released.then(|| state.ended.clone())).await;
        match ended {
            Some(error) if before.is_none() => Err(error),
            _ => Ok(()),
        }
    }

    fn check(&self, offset: u64, len: u64) -> Result<(), RequestError> {
        match offset.checked_add(len) {
            Some(end) if len > 0 && end <= self.size_bytes() => Ok(()),
            _ => Err(RequestError::Invalid("the range is empty or extends beyond the end of the volume")),
        }
    }
}

impl Drop for Volume {
    fn drop(&mut self) {
        self.shared.start_release();
    }
}
