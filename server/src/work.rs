//! What a core's outputs do to storage, as procedures: the same ones in the daemon and in the simulated world.
//!
//! A [`Workbench`] has the journal and the open files of one serving term. [`Workbench::carry_out`] does what one
//! output asks for and says what came of it as the core's next input. Outputs may be carried out side by side; the
//! journal keeps its appends in the order in which they were begun.

use std::future::ready;
use std::pin::pin;
use std::rc::Rc;

use csnap_proto::limits::CHUNK_BYTES_MIN;
use csnap_proto::message::operate::{Refusal, RefusalKind};
use csnap_proto::sums::SUMMED_ARENA_BYTES;
use csnap_proto::{Layer, StoreExtent, Term, VolumeId};
use csnap_storage::{Access, Capabilities, Fate, Run, Storage, StorageError};
use futures_util::StreamExt;
use futures_util::future::LocalBoxFuture;

use crate::arena::arena_path;
use crate::bury::{Pace, bury};
use crate::check::lock_gate;
use crate::copy::{Failure, Files, copy_out, head_path, move_versions};
use crate::core::LayerNotes;
use crate::core::canary::{Broken, Canary};
use crate::core::{CopyError, Input, Output, Piece, Task, TaskDone, run_of};
use crate::extents::Extents;
use crate::merge::{MergeFailure, MergeJob};
use crate::migrate;
use crate::state::{LayerVersions, OpenPages, Origin, State};
use crate::sums::{Naming, remove, sum_layer};
use crate::term::checkpoint::Written;
use crate::term::wait::Turns;
use crate::term::{Fatal, Journal, Pause, Pool, Position, pages};
use crate::{coherence, measure, origin};

/// What Linux says of a length beyond what the file system takes.
const EFBIG: i32 = 27;

/// What came of an output.
pub struct Done {
    /// For the core.
    pub input: Input,
    /// The state as of a position of the journal, if the output carried one: to be written with
    /// [`Workbench::checkpoint`].
    pub checkpoint: Option<(Position, Box<State>)>,
}

/// Everything of a serving term that touches storage. Clones share it.
#[derive(Clone)]
pub struct Workbench<S: Storage> {
    storage: S,
    pool: Pool<S>,
    /// The pool's path on this node, for adoption files.
    path: Rc<str>,
    journal: Journal<S>,
    files: Files<S>,
    /// Space of arenas is reserved and punched one at a time, and reported in that order: both may be about the same blocks,
    /// and the state must end with what the disk ends with.
    ground: Rc<Turns>,
    naming: Rc<Naming>,
    /// Between pieces of what is deleted.
    pause: Pause,
    /// Between pieces of what is summed or freed.
    rest: fn() -> Rest,
    broken: Broken,
}

/// Leaves it to them for as long as the piece of work since the last rest calls for.
pub type Rest = Rc<dyn Fn(Piece) -> LocalBoxFuture<'static, ()>>;

impl<S: Storage> Workbench<S> {
    /// Nothing open yet but the journal.
    pub fn new(pool: &Pool<S>, journal: Journal<S>) -> Self {
        let storage = pool.storage.clone();
        Self {
            files: Files::new(storage.clone()),
            storage,
            pool: pool.clone(),
            path: Rc::default(),
            naming: Rc::new(Naming::new(journal.term())),
            journal,
            ground: Rc::default(),
            pause: Rc::new(|| Box::pin(ready(()))),
            rest: || Rc::new(|_| Box::pin(ready(()))),
            broken: Broken::default(),
        }
    }

    /// The same, with fewer heads and arenas kept open than [`FILES_KEPT_OPEN_MAX`](crate::copy::FILES_KEPT_OPEN_MAX) of each.
    #[must_use]
    pub fn keeping_open(self, most: usize) -> Self {
        Self { files: self.files.keeping_open(most), ..self }
    }

    /// The same, with a pause between pieces of what is deleted, and with rests, made as each job begins, between those of
    /// what is summed or freed.
    #[must_use]
    pub fn pausing(self, pause: Pause, rest: fn() -> Rest) -> Self {
        Self { pause, rest, ..self }
    }

    /// The same, for a pool that lies at `path` on this node.
    #[must_use]
    pub fn at(self, path: &str) -> Self {
        Self { path: path.into(), ..self }
    }

    /// The same, with the rule that a test breaks.
    #[must_use]
    pub fn breaking(self, broken: Broken) -> Self {
        Self { files: self.files.breaking(broken), broken, ..self }
    }

    /// The heads and arenas that are kept open.
    #[cfg(feature = "shell")]
    pub(crate) fn files(&self) -> &Files<S> {
        &self.files
    }

    /// The journal.
    pub fn journal(&self) -> &Journal<S> {
        &self.journal
    }

    /// What the pool's storage can do, for [`ServerCore::set_capabilities`](crate::core::ServerCore::set_capabilities).
    pub fn capabilities(&self) -> Capabilities {
        self.storage.capabilities()
    }

    /// Does what `output` asks for. `None` for outputs of which the core hears nothing.
    ///
    /// # Errors
    /// When the journal or the store cannot be trusted any more: the process must end.
    pub async fn carry_out(&self, output: Output) -> Result<Option<Done>, Fatal> {
        let mut checkpointed = None;
        let input = match output {
            Output::Append { batch, body, checkpoint } => {
                let position = self.journal.append(body).await?;
                checkpointed = checkpoint.map(|state| (position, state));
                Input::Appended { batch }
            }
            Output::ReadGate { batch } => Input::Gate { batch, open: self.journal.gate_open().await? },
            Output::CopyOut { copy, job } => {
                let result = match copy_out(&self.files, &job).await {
                    Ok(zeros) => Ok(zeros),
                    Err(Failure::Refused(error)) => Err(error),
                    Err(Failure::Fatal(error)) => return Err(error.into()),
                };
                Input::CopiedOut { copy, result }
            }
            Output::Move { blocks, moves } => {
                let failed = match move_versions(&self.files, blocks, &moves).await {
                    Ok(()) => None,
                    Err(Failure::Refused(CopyError::Origin(reason))) => Some(reason),
                    Err(Failure::Refused(CopyError::NoSpace)) => Some("no space left".to_owned()),
                    Err(Failure::Fatal(error)) => return Err(error.into()),
                };
                Input::Moved { failed }
            }
            Output::RemoveArena { term, arena } => {
                self.files.close_arena(term, arena);
                let _ = remove(&self.storage, &arena_path(term, arena)).await; // `csnap check` names one that stays.
                return Ok(None);
            }
            Output::GrowArena { extent, create } => {
                let _turn = self.ground.take().await;
                let grown = self.grow_arena(extent, create).await?;
                Input::ArenaGrown { extent, grown }
            }
            Output::Start { task, what } => Input::TaskEnded { task, done: self.perform(what).await },
            Output::Punch { extents } => {
                let _turn = self.ground.take().await;
                match self.punch(&extents).await {
                    Ok(()) => Input::Punched { extents },
                    Err(error) => Input::NotPunched { extents, reason: error.to_string() },
                }
            }
            Output::RemoveHead { volume, layers, is_read, gently_above } => {
                if !is_read {
                    let pace = self.pace(gently_above);
                    for layer in layers.iter().chain([&Layer::head(volume)]) {
                        let _ = pace.empty(&self.storage, &layer.path()).await; // What is left goes with its name.
                    }
                }
                match self.remove_head(volume, &layers).await {
                    Ok(()) => Input::HeadRemoved { volume },
                    Err(error) => Input::HeadNotRemoved { volume, reason: error.to_string() },
                }
            }
            Output::ReadPage { page } => {
                page.run().await;
                Input::PageRead
            }
            Output::Sum { layer } => self.sum(layer, None).await,
            Output::SumWithin { layer, extents } => self.sum(layer, Some(extents)).await,
            Output::Bury { burial, gently_above } => {
                let pace = self.pace(gently_above);
                // It stays where it is: not worth a server.
                let failed = bury(&self.storage, &burial, &pace, &self.naming)
                    .await
                    .err()
                    .map(|error| error.to_string());
                Input::Buried { burial, failed }
            }
            Output::Send { .. }
            | Output::Close { .. }
            | Output::Dropped { .. }
            | Output::Space { .. }
            | Output::Exit { .. } => {
                return Ok(None);
            }
        };
        Ok(Some(Done { input, checkpoint: checkpointed }))
    }

    /// Makes the copy that [`ServerCore::take_merge`](crate::core::ServerCore::take_merge) asks for.
    ///
    /// # Errors
    /// No data that anybody reads has changed.
    pub async fn merge(&self, job: MergeJob) -> Result<(), MergeFailure> {
        job.run(&self.storage, self.broken).await
    }

    /// Takes the lock on our own gate, which says to everybody on this host that we live. The kernel gives it up when
    /// the last I/O of this process is gone: direct I/O, as on a pool that hosts share, may land after the process.
    /// On storage that can fence, registers instead, and learns of the fences of earlier servers.
    pub async fn show_life(&self) -> Result<Option<S::File>, StorageError> {
        let (registered, learnt, gate) = futures_util::future::join3(
            self.storage.register(run_of(self.journal.term())),
            self.storage.learn_fences(),
            lock_gate(&self.pool, self.journal.term()),
        )
        .await;
        let gate = registered.and(learnt).and(gate)?;
        if let Some(gate) = gate.as_ref().filter(|_| self.pool.toml.shared) {
            self.storage.keep_open(gate)?;
        }
        Ok(gate)
    }

    /// Which of these older terms' servers are dead for certain: their lock can be had. Only on a pool that one host
    /// uses; elsewhere a lock that is gone may mean a host that is out of reach.
    pub async fn find_dead(&self, terms: Vec<Term>) -> Result<Vec<Term>, StorageError> {
        let mut dead = Vec::new();
        if self.pool.toml.shared {
            return Ok(dead);
        }
        for term in terms {
            if let Some(file) = lock_gate(&self.pool, term).await? {
                self.storage.unlock(&file).await?;
                dead.push(term);
            }
        }
        Ok(dead)
    }

    /// Writes a checkpoint beside the journal; appends go on meanwhile. `false` when there was no space for it.
    pub async fn checkpoint(&self, position: Position, state: &State) -> Result<bool, Fatal> {
        let Some(mut writer) = self.journal.begin_checkpoint(position).await? else { return Ok(false) };
        let mut files: Vec<OpenPages> = Vec::new();
        let lasting = writer.lasting().clone();
        let mut unwritten = pin!(state.read_unwritten_pages(&lasting, !writer.is_starved()));
        while let Some(page) = unwritten.next().await {
            let Some((id, offset)) = writer.page(page.bytes()).await? else { return Ok(false) };
            if files.last().is_none_or(|last| last.id() != id) {
                files.push(state.begin_pages(id));
            }
            page.put(files.last().expect("there is one now"), offset);
        }
        if state.damage().is_some() {
            return Ok(false); // The core ends.
        }
        writer.refer_to(&state.page_files()).await?;
        for piece in state.checkpoint() {
            if writer.piece(&piece).await? == Written::NoSpace {
                return Ok(false);
            }
        }
        if writer.finish().await? == Written::NoSpace {
            return Ok(false);
        }
        for file in files {
            file.read_by(pages::open_reader(&self.storage, file.id()).await?);
        }
        state.settle_pages();
        Ok(true)
    }

    /// Reserves room in the store; false when the pool is full.
    async fn grow_arena(&self, extent: StoreExtent, create: bool) -> Result<bool, Fatal> {
        let (term, arena) = (extent.at.term, extent.at.arena);
        let reserved = async {
            if create {
                self.create_arena(term, arena).await?;
            }
            let file = self.files.arena(term, arena).await?.file;
            match self.storage.reserve(&file, extent.at.offset(), bytes_of(extent)).await {
                // Reserving is optional. If the storage is really broken, the writes that follow say so.
                Ok(()) | Err(StorageError::Io { .. }) => Ok(file),
                Err(error) => Err(error),
            }
        };
        let file = match reserved.await {
            Ok(file) => file,
            Err(StorageError::NoSpace { .. }) => return Ok(false),
            Err(error) => return Err(Fatal::from(error)),
        };
        // Whatever this sync says may be about copied-out data: no failure of it is a mere lack of space.
        self.storage.sync(&file).await?;
        Ok(true)
    }

    async fn create_arena(&self, term: Term, arena: u32) -> Result<(), StorageError> {
        let (path, store) = (format!("store/{}", term.0), self.storage.open_dir("store").await?);
        match self.storage.create_dir(&path).await {
            Ok(()) => self.storage.sync_dir(&store).await?,
            Err(StorageError::Exists { .. }) => {}
            Err(error) => return Err(error),
        }
        let directory = self.storage.open_dir(&path).await?;
        let file = match self.storage.create(&arena_path(term, arena)).await {
            // Only this term makes files here: one that is there was left by a growth that found no space.
            Err(StorageError::Exists { .. }) => {
                self.storage.open(&arena_path(term, arena), Access::ReadWrite).await?
            }
            file => file?,
        };
        // Its size never changes after its first sync: what a later term writes where a sync of this one failed would
        // otherwise be durable, and beyond an end that is not.
        self.storage.set_len(&file, SUMMED_ARENA_BYTES).await?;
        if self.broken.breaks(Canary::LeaveArenaUnnamed) {
            return Ok(());
        }
        self.storage.sync_dir(&directory).await
    }

    async fn punch(&self, extents: &[StoreExtent]) -> Result<(), StorageError> {
        for extent in extents {
            let arena = self.files.arena(extent.at.term, extent.at.arena).await?;
            self.storage.punch(&arena.file, extent.at.offset(), bytes_of(*extent)).await?;
            let first = u64::from(extent.at.block);
            let none = (first..first + u64::from(extent.blocks)).map(|block| (block, 0));
            arena.write_sums(&self.storage, none).await?;
        }
        Ok(())
    }

    fn pace(&self, gently_above: Option<u64>) -> Pace {
        Pace { gently_above, pause: self.pause.clone(), rest: (self.rest)(), broken: self.broken }
    }

    async fn remove_head(&self, volume: VolumeId, layers: &[Layer]) -> Result<(), StorageError> {
        self.files.close_head(volume);
        let heads = self.storage.open_dir("head").await?;
        for layer in layers.iter().chain([&Layer::head(volume)]) {
            self.naming.remove_layer(&self.storage, *layer).await?;
        }
        if self.pool.toml.maps_written_regions() {
            remove(&self.storage, &volume.written_map_path()).await?;
        }
        if self.broken.breaks(Canary::LeaveRemovalUnsynced) {
            return Ok(());
        }
        self.storage.sync_dir(&heads).await
    }

    async fn sum(&self, layer: Layer, extents: Option<Extents>) -> Input {
        let rest = (self.rest)();
        // A gate that cannot be read has failed the journal: the next append ends the server.
        let is_open = async || self.journal.gate_open().await.unwrap_or(false);
        let pause = async || rest(Piece::Summed).await;
        let summed = async {
            let extents = match extents {
                None if layer == Layer::head(layer.volume) && self.pool.toml.maps_written_regions() => {
                    Extents::of_head(&self.storage, layer.volume).await?
                }
                extents => extents,
            };
            sum_layer(
                &self.storage,
                layer,
                &extents.unwrap_or_else(Extents::all),
                &self.naming,
                is_open,
                pause,
            )
            .await
        };
        Input::Summed { layer, failed: summed.await.err().map(|error| error.to_string()) }
    }

    async fn perform(&self, task: Task) -> TaskDone {
        let done = match task {
            Task::CreateHead { volume, size_bytes } => self.create_head(volume, size_bytes).await,

            Task::Adopt(adopt) => {
                self.files.close_head(adopt.volume);
                origin::adopt(&self.storage, self.journal.term(), adopt, &self.path).await
            }
            Task::EnableFeatures(features) => {
                migrate::add_features(&self.storage, self.journal.term(), features)
                    .await
                    .map(|()| TaskDone::Done)
            }
            Task::SyncHead { volume, origin, layer } => self.sync_head(volume, &origin, layer).await,
            Task::Measure => measure::measure(&self.storage).await,
            Task::Probe { id, step } => coherence::perform(&self.storage, id, step).await,
            Task::MeasureFree => self.storage.free_bytes().await.map(|bytes| TaskDone::Free { bytes }),
            Task::FindHoles { among } => self.find_holes(among).await.map(TaskDone::Holes),
            Task::Fence { runs, fate, layers, noted } => {
                self.fence(runs, fate, layers, noted).await.map(TaskDone::Fenced)
            }
            Task::DropNotes(notes) => self.drop_notes(notes).await.map(|()| TaskDone::Done),
            Task::PowerOff { .. } => {
                Ok(TaskDone::Failed(Refusal::new(RefusalKind::Invalid, "no fence agent is configured")))
            }
        };
        done.unwrap_or_else(|error| TaskDone::Failed(refusal(&error)))
    }

    /// After the fence, this lookup also keeps a fenced process from creating the layer.
    async fn open_layer_if_any(&self, layer: Layer) -> Result<Option<S::File>, StorageError> {
        match self.storage.open(&layer.path(), Access::Read).await {
            Err(StorageError::NotFound { .. }) => Ok(None),
            file => file.map(Some),
        }
    }

    async fn drop_notes(&self, notes: LayerNotes) -> Result<(), StorageError> {
        for (layer, ranges) in notes {
            if let Some(file) = self.open_layer_if_any(layer).await? {
                self.storage.drop_notes(&file, ranges).await?;
            }
        }
        Ok(())
    }

    async fn fence(
        &self,
        runs: Vec<Run>,
        fate: Fate,
        layers: Vec<Layer>,
        noted: Vec<Layer>,
    ) -> Result<LayerNotes, StorageError> {
        for run in runs {
            self.storage.fence(run, fate).await?;
        }
        self.storage.learn_fences().await?;
        for layer in layers {
            if let Some(file) = self.open_layer_if_any(layer).await? {
                self.storage.enforce_fences(&file).await?;
            }
        }
        let mut found = Vec::new();
        for layer in noted {
            if let Some(file) = self.open_layer_if_any(layer).await? {
                found.push((layer, self.storage.notes(&file).await?));
            }
        }
        Ok(found)
    }

    async fn find_holes(&self, among: Vec<LayerVersions>) -> Result<Vec<LayerVersions>, StorageError> {
        (self.pause)().await;
        let mut holes = Vec::new();
        for versions in among {
            holes.extend(measure::find_holes(&self.storage, versions).await?);
        }
        Ok(holes)
    }

    async fn create_head(&self, volume: VolumeId, size_bytes: u64) -> Result<TaskDone, StorageError> {
        let (path, heads) = (head_path(volume), self.storage.open_dir("head").await?);
        let file = self.storage.create(&path).await?;
        let made = async {
            self.storage.set_len(&file, size_bytes).await?;
            if self.pool.toml.maps_written_regions() {
                self.storage.sync(&self.storage.create(&volume.written_map_path()).await?).await?;
            }
            if !self.broken.breaks(Canary::LeaveHeadUnsynced) {
                self.storage.sync(&file).await?;
            }
            if self.broken.breaks(Canary::LeaveHeadUnnamed) {
                return Ok(());
            }
            self.storage.sync_dir(&heads).await
        };
        if let Err(error) = made.await {
            // Nobody refers to it; a failure to tidy up leaves an empty file that `csnap check` names.
            let _ = self.storage.unlink(&path).await;
            if self.pool.toml.maps_written_regions() {
                let _ = self.storage.unlink(&volume.written_map_path()).await;
            }
            return too_large(&error, size_bytes).map_or(Err(error), |refusal| Ok(TaskDone::Failed(refusal)));
        }
        Ok(TaskDone::Done)
    }

    async fn sync_head(
        &self,
        volume: VolumeId,
        origin: &Origin,
        layer: Option<Layer>,
    ) -> Result<TaskDone, StorageError> {
        let file = match layer {
            None => self.files.head(volume, origin).await?,
            Some(layer) => match self.storage.open(&layer.path(), Access::ReadWrite).await {
                Err(StorageError::NotFound { .. }) => return Ok(TaskDone::Done),
                file => file?,
            },
        };
        if self.broken.breaks(Canary::SkipHeadSync) {
            return Ok(TaskDone::Done);
        }
        // What could not be opened was not synced, and may be another time; a sync that failed is final.
        let synced = self.storage.sync(&file).await;
        Ok(synced
            .map_or_else(|error| TaskDone::SyncFailed { reason: error.to_string() }, |()| TaskDone::Done))
    }
}

fn bytes_of(extent: StoreExtent) -> u64 {
    u64::from(extent.blocks) * CHUNK_BYTES_MIN
}

/// A head that the file system has no room for in one file, whatever is free.
fn too_large(error: &StorageError, size_bytes: u64) -> Option<Refusal> {
    let is_size = matches!(error, StorageError::Io { errno: EFBIG, .. });
    let reason = format!(
        "the pool's file system takes no file of {size_bytes} bytes; choose a smaller size, or a pool on another file system"
    );
    is_size.then(|| Refusal::new(RefusalKind::Invalid, reason))
}

fn refusal(error: &StorageError) -> Refusal {
    let kind = match error {
        StorageError::NotFound { .. } => RefusalKind::NotFound,
        StorageError::Exists { .. } => RefusalKind::Exists,
        StorageError::NoSpace { .. } => RefusalKind::NoSpace,
        StorageError::Io { .. } => RefusalKind::Media,
    };
    Refusal::new(kind, error.to_string())
}
