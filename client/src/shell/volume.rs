//! A volume or a snapshot, attached.

use std::collections::BTreeMap;
use std::ops::Range;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use bytes::{Bytes, BytesMut};
use csnap_proto::limits::{CHUNKS_PER_MESSAGE_MAX, CHUNKS_PER_PAGE};
use csnap_proto::message::volume::{Attach, Geometry};
use csnap_proto::{InstanceId, Name, Secret, SessionId, Target, Term, VolumeId, redo};
use csnap_storage::Capabilities;
use csnap_storage::posix::{boot_id, probe};
use tokio::sync::{oneshot, watch};

use super::driver;
use super::link::ServerSource;
use super::shared::{Answer, Shared};
use crate::core::{
    Canaries, ClientCore, CoreConfig, Op, RequestError, UNIQUE_CACHE_BYTES, WRITEBACK_BYTES, is_whole_blocks,
};
use crate::head::{BlockRun, DataConfig, HeadFile};

/// Chunks of a thin volume that one question what takes space is about at most: they are on fewer pages than are always kept.
const THIN_STATUS_CHUNKS_MAX: u64 = 16 * CHUNKS_PER_PAGE;

/// The fewest chunks of a snapshot that a message asks about: looking at so many costs less than another message.
const SNAPSHOT_STATUS_CHUNKS_MIN: u64 = 64;

/// The most that one question what takes space is about.
const SNAPSHOT_STATUS_CHUNKS_MAX: u64 = 16 * CHUNKS_PER_MESSAGE_MAX;

/// Pause between attempts at the lock of a head that another process still holds.
const LOCK_PAUSE: Duration = Duration::from_millis(50);

/// With whom a volume is written; they all say the same.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Sharing {
    /// With nobody.
    Alone,
    /// One node at a time: see [`Volume::wanted`].
    InTurn,
    /// Several nodes at the same time, as a disk that they all see: what is over on one is read by all, and is durable with a
    /// flush on any. Changes are of whole blocks of 4 KiB.
    Multi,
}

/// How volumes are attached; one for all of a process.
#[derive(Clone, Debug)]
pub struct ClientConfig {
    /// Where connected server sockets come from.
    pub source: ServerSource,
    /// The newest term that serves, as far as this process is told. Without such news a frozen server is waited for until it has left
    /// a Renew unanswered.
    pub serves: watch::Receiver<Term>,
    /// The pool's directory on this node.
    pub pool: PathBuf,
    /// Several hosts use the pool: direct I/O.
    pub shared: bool,
    /// Node of this process, for people.
    pub node: Name,
    /// This run of this process.
    pub instance: InstanceId,
    /// With whom volumes are written.
    pub sharing: Sharing,
    /// Snapshots are read with three messages instead of four: the server locks what is read where the volume's writer may want
    /// it next, who waits for a reader that does not go on.
    pub locks_reads: bool,
    /// Bound of what is kept of the chunks of one volume or snapshot, bytes.
    pub unique_cache_bytes: usize,
    /// Fewest written bytes after which writeback is started; 0 for never.
    pub writeback_bytes: u64,
    /// Where writers of thin volumes keep redo files for the agent of this node; if nowhere, what was not flushed may be lost with
    /// this process.
    pub redo: Option<PathBuf>,
    /// Deliberate breaks, for tests of the tests.
    pub canaries: Canaries,
}

impl ClientConfig {
    /// With defaults for everything that has one.
    #[must_use]
    pub fn new(source: ServerSource, pool: PathBuf, node: Name, instance: InstanceId) -> Self {
        let redo = match &source {
            ServerSource::Agents(agents) => agents.last().map(|agent| redo::directory(agent)),
            ServerSource::Address { .. } | ServerSource::Authenticated { .. } => None,
        };
        Self {
            source,
            serves: watch::channel(Term(0)).1,
            redo,
            pool,
            shared: false,
            node,
            instance,
            sharing: Sharing::Alone,
            locks_reads: false,
            unique_cache_bytes: UNIQUE_CACHE_BYTES,
            writeback_bytes: WRITEBACK_BYTES,
            canaries: Canaries::default(),
        }
    }

    /// What the pool's file system can do. The first call in a process blocks for a probe.
    ///
    /// # Errors
    /// The probe could not run, as in a full pool.
    pub fn capabilities(&self) -> std::io::Result<Capabilities> {
        probe::capabilities(std::fs::File::open(&self.pool)?, self.shared)
    }

    pub(super) fn data(&self) -> DataConfig {
        DataConfig { pool: self.pool.clone(), shared: self.shared }
    }
}

/// Outcome of an operation that must not wait.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[must_use]
pub enum Attempt {
    /// Done, all of it.
    Done,
    /// It would wait: ask again through the asynchronous operation. Nothing is known of what was done so far.
    WouldBlock,
}

impl From<bool> for Attempt {
    fn from(done: bool) -> Self {
        if done { Self::Done } else { Self::WouldBlock }
    }
}

/// An attached volume or snapshot (read-only).
///
/// Requests wait for a server as long as it takes; they fail only with what [`RequestError`] names. A future that is
/// dropped gives the request up: what it did stays, I/O under way goes on, and none begins.
#[derive(Debug)]
pub struct Volume {
    shared: Arc<Shared>,
    geometry: Geometry,
}

/// Gives the session back if nobody else does. Its last sync must not wait for a head that nobody opens any more.
struct Unreleased(Option<Arc<Shared>>);

impl Drop for Unreleased {
    fn drop(&mut self) {
        if let Some(shared) = self.0.take() {
            shared.set_no_head(RequestError::Lost("the attach was cancelled".to_owned()));
            start_release(&shared);
        }
    }
}

impl Volume {
    /// Attaches `target`: a volume for writing, or a snapshot. Waits for a server and, for a volume, until no other process
    /// of this host has I/O in flight to its head. Dropping the future gives the session back.
    ///
    /// Runs on a tokio runtime with time and I/O; disk I/O takes its blocking threads, [`DISK_THREADS_MAX`] at most.
    ///
    /// [`DISK_THREADS_MAX`]: crate::DISK_THREADS_MAX
    ///
    /// # Errors
    /// Refused by the server (busy, not found, …), or the head cannot be opened.
    pub async fn open(config: ClientConfig, target: Target) -> Result<Arc<Self>, RequestError> {
        let attach = match &target.snapshot {
            None => match config.sharing {
                Sharing::Alone => Attach::Writer(target.volume.clone()),
                Sharing::InTurn => Attach::InTurn(target.volume.clone()),
                Sharing::Multi => Attach::Multi(target.volume.clone()),
            },
            Some(_) if config.locks_reads => Attach::LockingSnapshot(target.clone()),
            Some(_) => Attach::Snapshot(target.clone()),
        };
        Self::open_as(config, target, attach).await
    }

    /// Attaches a volume again of which this process has a [`Loan`](crate::Loan), whatever it is called by now.
    ///
    /// # Errors
    /// As [`Self::open`]. Refused as busy while the operator is at work, otherwise if this node was fenced.
    pub async fn take_back(config: ClientConfig, lent: &Geometry) -> Result<Arc<Self>, RequestError> {
        Self::open_as(config, lent.target.clone(), Attach::Lent(lent.volume)).await
    }

    /// As [`Self::open`], for what `attach` says; people know it as `target`.
    pub(super) async fn open_as(
        config: ClientConfig,
        target: Target,
        attach: Attach,
    ) -> Result<Arc<Self>, RequestError> {
        let data = config.data();
        let redo = config.redo.clone().map(|dir| (dir, config.instance));
        let core = ClientCore::new(core_config(&config, attach)?);
        let shared = Arc::new(Shared::new(core, target, &config));
        let mut unreleased = Unreleased(Some(shared.clone()));
        tokio::spawn(driver::run(shared.clone(), config.source, config.serves));
        let geometry = attached(&shared).await?;
        // One of several acknowledges nothing of which the server has not heard.
        let was_lost = match redo.filter(|_| shared.is_thin() && !shared.is_multi) {
            Some((dir, instance)) => open_redo(&shared, &dir, instance, geometry.volume)?,
            None => false,
        };
        open_head(&shared, data, geometry.clone(), (config.instance, config.node)).await?;
        if let Some(written) = shared.heads.written().filter(|_| was_lost) {
            written
                .fail_syncs(&std::io::Error::other("the storage lost writes made by the previous process"));
        } else {
            shared.redo.forget_loss();
        }
        unreleased.0 = None;
        Ok(Arc::new(Self { shared, geometry }))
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
        self.shared
            .lock()
            .core()
            .messages()
            .iter()
            .map(|(name, count)| ((*name).to_owned(), *count))
            .collect()
    }

    /// Why requests wait or fail, if they do, for people.
    #[must_use]
    pub fn waiting(&self) -> Option<String> {
        self.shared.lock().core().waiting()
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

    /// Fills `out` from `offset` if that needs no waiting; void after anything but [`Attempt::Done`].
    ///
    /// # Errors
    /// As [`Self::read`].
    pub fn try_read(&self, offset: u64, out: &mut [u8]) -> Result<Attempt, RequestError> {
        self.check(offset, out.len() as u64)?;
        Ok(self.shared.read_fast(offset, out)?.into())
    }

    /// Writes `data` at `offset` if that needs no message and no waiting. Done means visible, not durable.
    ///
    /// # Errors
    /// As [`Self::write`].
    pub fn try_write(&self, offset: u64, data: &[u8]) -> Result<Attempt, RequestError> {
        self.check(offset, data.len() as u64)?;
        if self.is_read_only() || (self.is_multi() && !is_whole_blocks(offset, data.len() as u64)) {
            return Ok(Attempt::WouldBlock);
        }
        Ok(self.shared.write_fast(offset, data)?.into())
    }

    /// Exactly `len` bytes at `offset`.
    ///
    /// # Errors
    /// The range is beyond the end, the medium failed, or the attachment is over.
    pub async fn read(&self, offset: u64, len: usize) -> Result<Bytes, RequestError> {
        self.check(offset, len as u64)?;
        let answer = self.shared.request(Op::Read, offset, len as u64, Bytes::new()).await?;
        Ok(assemble(answer.parts, len))
    }

    /// All of `data` at `offset`: visible; durable too if `fua`.
    ///
    /// # Errors
    /// No space, read-only, the range is beyond the end, the medium failed, or the attachment is over.
    pub async fn write(&self, offset: u64, data: Bytes, fua: bool) -> Result<(), RequestError> {
        let len = data.len() as u64;
        self.shared.request(Op::Write { fua }, offset, len, data).await.map(drop)
    }

    /// The content of the range is not needed any more. Where the storage cannot punch holes, nothing changes.
    ///
    /// # Errors
    /// As [`Self::write`].
    pub async fn trim(&self, offset: u64, len: u64, fua: bool) -> Result<(), RequestError> {
        // Otherwise a trim would take space: for copy-outs, or for zeros in a layer.
        if !self.is_read_only() && self.shared.heads.live_first().is_some_and(|head| head.ignores_trims()) {
            self.check(offset, len)?;
            return if fua { self.flush().await } else { Ok(()) };
        }
        self.shared.request(Op::Trim { fua }, offset, len, Bytes::new()).await.map(drop)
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
        self.shared.request(Op::WriteZeroes { fua, may_punch }, offset, len, Bytes::new()).await.map(drop)
    }

    /// Everything that completed before is durable when this completes.
    ///
    /// # Errors
    /// The medium failed (then, and always from then on), or the attachment is over.
    pub async fn flush(&self) -> Result<(), RequestError> {
        self.shared.request(Op::Flush, 0, 0, Bytes::new()).await.map(drop)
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
        if self.is_read_only() {
            return self.snapshot_status(offset, len, runs_max).await;
        }
        if self.shared.is_thin() {
            let len = len.min(THIN_STATUS_CHUNKS_MAX * self.geometry.chunk.bytes());
            let answer = self.shared.request(Op::Status, offset, len, Bytes::new()).await?;
            let (mut found, _) = runs(answer, runs_max);
            found.truncate(runs_max);
            return Ok(found);
        }
        let Some(head) = self.shared.heads.live() else {
            return Ok(vec![BlockRun { len, hole: false, zero: false }]);
        };
        let place = self.shared.room.enter(Op::Read, 0).await;
        let (done, runs) = oneshot::channel();
        self.shared.threads.run(move || {
            // Nobody listens when the caller gave up.
            let _ = done.send(head.runs(offset, len, runs_max));
            drop(place);
        });
        Ok(runs.await.expect("looking for holes does not panic")?)
    }

    /// Asks for as many chunks as runs are wanted, and for more and more until there are enough: of a large hole one would like to
    /// know much, and each run of what is scattered is looked for once.
    async fn snapshot_status(
        &self,
        offset: u64,
        len: u64,
        runs_max: usize,
    ) -> Result<Vec<BlockRun>, RequestError> {
        let chunk_bytes = self.geometry.chunk.bytes();
        let end = offset + len.min(SNAPSHOT_STATUS_CHUNKS_MAX * chunk_bytes);
        let (mut at, mut all) = (offset, Vec::new());
        let mut chunks = (runs_max as u64).clamp(SNAPSHOT_STATUS_CHUNKS_MIN, CHUNKS_PER_MESSAGE_MAX);
        while at < end && all.len() <= runs_max {
            let len = (end - at).min(chunks * chunk_bytes - at % chunk_bytes);
            let answer = self.shared.request(Op::Status, at, len, Bytes::new()).await?;
            let (found, is_whole) = runs(answer, runs_max);
            found.into_iter().for_each(|next| join(&mut all, next));
            at = if is_whole { at + len } else { end };
            chunks = (4 * chunks).min(CHUNKS_PER_MESSAGE_MAX);
        }
        all.truncate(runs_max);
        Ok(all)
    }

    /// Makes room for a volume that is to be larger: its head is as long as that afterwards, and reads as zeros there. The
    /// size itself is the server's to change, and counts from the next attachment on.
    ///
    /// # Errors
    /// A snapshot; the file system takes no such file; an adopted origin is not as large; or the attachment is over.
    pub async fn extend(&self, size_bytes: u64) -> Result<(), RequestError> {
        let adopted = self.geometry.head.adopted_path().is_some();
        self.with_head(move |head| head.extend(size_bytes, adopted)).await
    }

    /// Whether a program that writes to the head file directly must call [`Self::mark_written`] first.
    #[must_use]
    pub fn has_written_map(&self) -> bool {
        self.shared.heads.first().is_some_and(|head| head.has_written_map())
    }

    /// Durably records that these byte ranges of the head file are about to be written by another program.
    ///
    /// # Errors
    /// A snapshot; the storage failed; or the attachment is over.
    pub async fn mark_written(&self, ranges: Vec<Range<u64>>) -> Result<(), RequestError> {
        self.with_head(move |head| Ok(head.mark_written(&ranges)?)).await
    }

    /// From now on reads tell what the medium has: what a failed sync lost may still be in this host's cache.
    ///
    /// # Errors
    /// A snapshot; a sync failed; or the attachment is over.
    pub async fn drop_cache(&self) -> Result<(), RequestError> {
        if let Some(written) = self.shared.heads.live().filter(|_| self.shared.is_thin()) {
            self.with_head(move |_| written.drop_cache()).await?;
        }
        self.with_head(HeadFile::drop_cache).await
    }

    async fn with_head(
        &self,
        work: impl FnOnce(&HeadFile) -> Result<(), RequestError> + Send + 'static,
    ) -> Result<(), RequestError> {
        if self.is_read_only() {
            return Err(RequestError::ReadOnly);
        }
        let Some(head) = self.shared.heads.live_first() else {
            return Err(self.ended().unwrap_or(RequestError::Released));
        };
        tokio::task::spawn_blocking(move || work(&head)).await.expect("work on a file does not panic")
    }

    /// Drains, syncs and gives the volume back: when this returns another may have it. Requests that come after it fail; of one of
    /// several writers, so do those that wait for a claim.
    /// Dropping the last handle does the same without waiting.
    ///
    /// # Errors
    /// The last sync failed; the volume is given back all the same.
    pub async fn release(&self) -> Result<(), RequestError> {
        let before = self.shared.lock().ended.clone();
        start_release(&self.shared);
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
        start_release(&self.shared);
    }
}

/// Begins the release unless it has begun. Nobody need wait for it: the driver and a task of its own see it through.
pub(super) fn start_release(shared: &Arc<Shared>) {
    if std::mem::replace(&mut shared.lock().release_begun, true) {
        return;
    }
    let done = shared.begin_release();
    let shared = shared.clone();
    let runtime = shared.runtime.clone();
    drop(runtime.spawn(async move {
        let _ = done.await;
        if let Some(base) = shared.base.take().await {
            let _ = base.release().await; // Nothing was written through it.
        }
        shared.on_released();
    }));
}

fn core_config(config: &ClientConfig, attach: Attach) -> Result<CoreConfig, RequestError> {
    Ok(CoreConfig {
        session: SessionId(draw()?),
        secret: Secret(draw()?),
        instance: config.instance,
        node: config.node.clone(),
        pid: std::process::id(),
        attach,
        unique_cache_bytes: config.unique_cache_bytes,
        writeback_bytes: config.writeback_bytes,
        canaries: config.canaries.clone(),
    })
}

pub(super) fn draw() -> Result<[u8; 16], RequestError> {
    let mut bytes = [0; 16];
    getrandom::fill(&mut bytes)
        .map_err(|error| RequestError::Media(format!("cannot get random bytes: {error}")))?;
    Ok(bytes)
}

/// Waits for the first identification.
async fn attached(shared: &Arc<Shared>) -> Result<Geometry, RequestError> {
    shared
        .wait_for(|state| match (&state.ended, &state.attached) {
            (Some(error), _) => Some(Err(error.clone())),
            (None, Some(geometry)) => Some(Ok(geometry.clone())),
            (None, None) => None,
        })
        .await
}

/// Begins the redo file; says whether writes of the last writer on this node were lost, and nobody was told.
fn open_redo(
    shared: &Shared,
    dir: &Path,
    instance: InstanceId,
    volume: VolumeId,
) -> Result<bool, RequestError> {
    let opened = boot_id().map(|boot| dir.join(boot)).and_then(|dir| {
        shared.redo.open(dir.join(redo::file_name(instance, volume)))?;
        Ok(shared.redo.find_loss(dir.join(redo::lost_name(volume))))
    });
    let cannot =
        |error| RequestError::Media(format!("cannot keep a redo file in {}: {error}", dir.display()));
    opened.map_err(cannot)
}

/// Opens the head, and what is written beside it; a writer obtains the head's lock first.
async fn open_head(
    shared: &Arc<Shared>,
    data: DataConfig,
    geometry: Geometry,
    (instance, node): (InstanceId, Name),
) -> Result<(), RequestError> {
    let writes = shared.target.snapshot.is_none();
    let size_bytes = geometry.size_bytes;
    let (is_shared, is_multi) = (data.shared, shared.is_multi);
    let open = move || HeadFile::open(&data, &geometry, writes);
    let head = Arc::new(tokio::task::spawn_blocking(open).await.expect("opening does not panic")?);
    let try_lock = || {
        let (head, node) = (head.clone(), node.clone());
        tokio::task::spawn_blocking(move || {
            // Trims ask for them where they cannot wait.
            head.capabilities();
            if is_shared {
                head.try_lock_on_node(instance, &node)
            } else {
                head.try_lock(is_multi.then_some(instance))
            }
        })
    };
    while writes && !try_lock().await.expect("locking does not panic")? {
        if let Some(error) = &shared.lock().ended {
            return Err(error.clone());
        }
        tracing::info!(target = %shared.target, head = %head.path().display(), "another process still has the volume's data file locked");
        tokio::time::sleep(LOCK_PAUSE).await;
    }
    loop {
        let layer = shared.layer();
        let (of, found) = (shared.clone(), move |of: &Shared| match layer {
            Some(layer) => of.heads.layers.find(layer, size_bytes),
            None => Ok(None),
        });
        let written =
            tokio::task::spawn_blocking(move || found(&of)).await.expect("opening does not panic")?;
        if shared.set_head(&head, layer, written.map(Arc::new)) {
            return Ok(());
        }
    }
}

/// What takes space from the beginning of a range on, of what was found of its parts: somewhat more than `most` runs, or all; and
/// whether it is all.
fn runs(answer: Answer, most: usize) -> (Vec<BlockRun>, bool) {
    let mut all: Vec<BlockRun> = Vec::new();
    for (len, runs) in answer.runs.into_values() {
        let is_whole = runs.iter().map(|run| run.len).sum::<u64>() == len;
        runs.into_iter().for_each(|next| join(&mut all, next));
        if !is_whole || all.len() > most {
            return (all, false);
        }
    }
    (all, true)
}

/// Adds a run, to the last one if it is of the same kind.
fn join(all: &mut Vec<BlockRun>, next: BlockRun) {
    match all.last_mut().filter(|last| (last.hole, last.zero) == (next.hole, next.zero)) {
        Some(last) => last.len += next.len,
        None => all.push(next),
    }
}

/// Puts what was read into one piece.
fn assemble(mut parts: Vec<(u64, Bytes)>, len: usize) -> Bytes {
    if let [(0, whole)] = parts.as_slice() {
        assert_eq!(whole.len(), len, "a read brings what was asked for");
        return whole.clone();
    }
    parts.sort_unstable_by_key(|(at, _)| *at);
    let mut buffer = BytesMut::with_capacity(len);
    for (at, bytes) in parts {
        assert_eq!(at, buffer.len() as u64, "parts of a read join without gaps");
        buffer.extend_from_slice(&bytes);
    }
    assert_eq!(buffer.len(), len, "a read brings what was asked for");
    buffer.freeze()
}
