//! The files of one attachment, and the I/O that the core asks for.
//!
//! Everything here goes through [`VolumeStorage`] and needs no runtime, so the simulation runs this very code on its simulated disk.
//!
//! - [`Files`] opens and locks the head, and tracks the layer that is written; `perform` carries out an [`IoOp`](crate::core::IoOp);
//! - `data`: one open file; `length`: its truncation; `layer`: creating and finding the active layer; `written`: the written-region map;
//! - `closed`: files that no longer change, read with their checksums; `cache`, `verified`: what is kept of them;
//! - `merge`: reads that share one I/O; `runs`: block status; `origin`: whether an adopted origin may be used.

mod cache;
mod closed;
mod data;
mod layer;
mod length;
mod merge;
mod origin;
mod perform;
mod runs;
#[cfg(test)]
mod tests;
mod verified;
mod written;

use std::sync::Arc;

use csnap_proto::Layer;
use csnap_proto::message::volume::Geometry;
use csnap_storage::{StorageError, VolumeStorage, Writer};
use parking_lot::{Mutex, MutexGuard};
use tokio::sync::{Semaphore, SetOnce};

use self::closed::{ClosedFiles, Reader};
pub use self::data::DataFile;
use self::layer::ActiveLayer;
pub use self::merge::merge_reads;
pub(crate) use self::perform::RUNS_MAX;
pub use self::perform::{Found, Host, Job};
pub use self::runs::BlockRun;
pub(crate) use self::runs::RunList;
pub use self::verified::Verified;
use crate::core::{IoFailure, RequestError};

/// What the attachments of a process share.
#[derive(Clone, Debug)]
pub struct Caches {
    /// A permit for each layer or arena that may be kept open.
    pub open_files: Arc<Semaphore>,
    /// Checksums that were found to match.
    pub verified: Verified,
}

impl Caches {
    /// Each attachment keeps a few files open, and nothing is shared.
    #[must_use]
    pub fn none() -> Self {
        Self { open_files: Arc::new(Semaphore::new(0)), verified: Verified::NONE }
    }
}

/// Deliberate breaks of safety rules, so that tests can show that they would notice.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Canary {
    /// Take the length of an existing layer for durable.
    TrustLength,
    /// Write to a new layer whose name is not durable.
    SkipDirectorySync,
    /// Touch a volume without having learnt of fences, as with an old OSD map.
    IgnoreFences,
}

/// See the module.
pub struct Files<S: VolumeStorage> {
    storage: S,
    state: Mutex<State<S>>,
    /// Set when the head is open, or never will be.
    is_settled: SetOnce<()>,
    closed: ClosedFiles<S>,
    /// See [`Self::fail_syncs`].
    inherited_failure: SetOnce<IoFailure>,
    /// Always `None` without the feature `canary`.
    canary: Option<Canary>,
}

struct State<S: VolumeStorage> {
    /// `None` while it is being opened.
    head: Option<Result<Arc<DataFile<S>>, IoFailure>>,
    /// Of a thin volume that has had a snapshot, or is a clone: writes go here instead of to the head.
    layer: Option<Arc<ActiveLayer<S>>>,
    size_bytes: u64,
    is_one_of_several: bool,
    is_sole_writer: bool,
}

impl<S: VolumeStorage> Files<S> {
    /// Nothing is open yet. I/O waits for [`Self::open`].
    pub fn new(storage: S, caches: Caches) -> Self {
        let state =
            State { head: None, layer: None, size_bytes: 0, is_one_of_several: false, is_sole_writer: false };
        Self {
            closed: ClosedFiles::new(storage.clone(), caches),
            storage,
            state: Mutex::new(state),
            is_settled: SetOnce::new(),
            inherited_failure: SetOnce::new(),
            canary: None,
        }
    }

    /// With `true`, a read fails if the checksums of its layer are corrupt.
    #[must_use]
    pub fn demanding_checksums(mut self, demands: bool) -> Self {
        self.closed.demands_checksums = demands;
        self
    }

    /// The same, with a safety rule broken.
    #[cfg(feature = "canary")]
    #[must_use]
    pub fn breaking(self, canary: Option<Canary>) -> Self {
        Self { canary, ..self }
    }

    fn state(&self) -> MutexGuard<'_, State<S>> {
        self.state.lock()
    }

    /// From now on writes go to this layer, which the first of them creates.
    pub fn set_layer(&self, layer: Layer) {
        self.state().layer = Some(Arc::new(ActiveLayer::new(layer)));
    }

    /// Sets the length of the layers that are created from now on.
    pub fn set_size(&self, size_bytes: u64) {
        self.state().size_bytes = size_bytes;
        // Whoever grows a volume prepares the new part of its head.
        self.storage.expect_changes_of_others();
    }

    fn read_locally_if_sole_writer(&self, file: &DataFile<S>) {
        if self.state().is_sole_writer {
            file.allow_local_reads();
        }
    }

    /// Opens the head, and the active layer if that exists. A `writer` first takes the head's lock, and calls `pause` between attempts.
    ///
    /// Even the sync of a drain waits for this, though nothing was written yet: a dead writer may have left unsynced data, or still
    /// have writes in flight.
    ///
    /// # Errors
    /// A file cannot be opened or locked, or `pause` failed. All I/O then fails too.
    pub async fn open<P: Future<Output = Result<(), RequestError>>>(
        &self,
        geometry: &Geometry,
        writer: Option<&Writer>,
        pause: impl Fn() -> P,
    ) -> Result<(), RequestError> {
        let are_layers_final = writer.map_or(geometry.snapshot.is_some(), |writer| !writer.is_one_of_several);
        self.closed.reader.get_or_init(|| Reader {
            volume: Some(geometry.volume),
            chunk_bytes: geometry.chunk.bytes(),
            are_layers_final,
            demands_checksums: self.closed.demands_checksums,
        });
        let opened = async {
            // The last writer may have been fenced, with writes on their way.
            if self.canary != Some(Canary::IgnoreFences) {
                self.storage.learn_fences().await.map_err(IoFailure::from)?;
            }
            let head = DataFile::open_head(&self.storage, geometry, writer.is_some()).await?;
            if let Some(writer) = writer {
                head.expect_length(head.length().await?, geometry.size_bytes);
                head.record_length(geometry.size_bytes).await;
                self.state().is_one_of_several = writer.is_one_of_several;
                self.state().is_sole_writer = !writer.is_one_of_several;
                while !head.try_lock(writer).await? {
                    pause().await?;
                }
                self.storage.expect_changes_of_others();
                self.read_locally_if_sole_writer(&head);
            }
            loop {
                let layer = self.state().layer.clone();
                if let Some(layer) = &layer {
                    self.find_layer(layer).await?;
                }
                let mut state = self.state();
                // Otherwise a snapshot was taken meanwhile.
                if state.layer.as_ref().map(|now| now.id) == layer.map(|then| then.id) {
                    state.head.get_or_insert(Ok(Arc::new(head)));
                    let _ = self.is_settled.set(());
                    return Ok(());
                }
            }
        };
        opened.await.inspect_err(|error: &RequestError| self.fail(error))
    }

    /// The head will not be opened, so I/O fails with `error`.
    pub fn fail(&self, error: &RequestError) {
        self.state().head.get_or_insert_with(|| Err(IoFailure::Media(error.to_string())));
        let _ = self.is_settled.set(());
    }

    /// Another process took the kernel's one report of lost data, so every sync here must fail, whichever layer is written by now.
    pub(crate) fn fail_syncs(&self, why: &str) {
        let _ = self.inherited_failure.set(IoFailure::Media(why.to_owned()));
    }

    /// The head, while it is open.
    pub fn head(&self) -> Option<Arc<DataFile<S>>> {
        self.state().head.as_ref()?.as_ref().ok().cloned()
    }

    /// The file that writes go to, if it is open.
    pub fn written(&self) -> Option<Arc<DataFile<S>>> {
        let state = self.state();
        let head = state.head.as_ref()?.as_ref().ok()?;
        state.layer.as_ref().map_or(Some(head), |layer| layer.file.get()).cloned()
    }

    /// Closes the files that are only read, because a deleted file takes space while it is open. They are reopened on demand.
    pub fn close_unwritten(&self) {
        self.closed.clear();
    }

    /// The server has moved chunks out of these layers, and so has changed another closed layer.
    pub fn on_merged(&self, sources: &[Layer]) {
        if !sources.is_empty() {
            self.storage.expect_changes_of_others();
        }
        sources.iter().for_each(|source| self.closed.close(*source));
    }

    /// Closes everything and releases the head's lock. No write is in flight.
    pub async fn close(&self) {
        let head = self.state().head.replace(Err(IoFailure::Media(RequestError::Released.to_string())));
        self.state().layer = None;
        let _ = self.is_settled.set(());
        self.closed.clear();
        if let Some(Ok(head)) = head {
            head.unlock().await;
        }
    }
}

impl From<StorageError> for IoFailure {
    fn from(error: StorageError) -> Self {
        match error {
            StorageError::NoSpace { .. } => Self::NoSpace,
            error if error.is_of_process() => Self::Process(error.to_string()),
            error => Self::Media(error.to_string()),
        }
    }
}

pub(crate) fn as_len(bytes: u64) -> usize {
    usize::try_from(bytes).expect("a request fits in memory")
}

/// `data`, with zeros behind it up to `len` bytes.
pub(crate) fn padded(data: bytes::Bytes, len: usize) -> bytes::Bytes {
    if data.len() == len {
        return data;
    }
    let mut whole = vec![0; len];
    whole[..data.len()].copy_from_slice(&data);
    whole.into()
}
