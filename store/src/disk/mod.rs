//! A replica's directory, and the jobs that the core has done in it.
//!
//! ```text
//! .replica/checkpoint   with .replica/deltas: the state as of the last entry that is synced in the main store
//! .replica/progress     how far the checkpoints and the journal have come
//! .replica/journal/N    preallocated files, each of which holds one segment at a time
//! .replica/files/ID     the main store; .replica/sums/ID has a checksum for each block
//! .replica/ballast      space that is given up when the disk fills
//! pool.toml, head/, …   after a clean stop only: links that make this an ordinary pool
//! ```

pub(crate) mod ballast;
mod checkpoint;
pub mod journal;
mod main;
mod migrate;
mod open;
mod progress;
mod recover;
mod sectors;
mod view;
mod written;

use std::cell::Cell;
use std::collections::BTreeSet;
use std::ops::Range;
use std::sync::Arc;

use bytes::Bytes;
use csnap_proto::Name;
use csnap_storage::replicated::board::Board;
use csnap_storage::replicated::protocol::{Answer, FileId, Permit};
use csnap_storage::replicated::shown_notes::ShownNotes;
use csnap_storage::{Access, StorageError, VolumeStorage};

pub use self::checkpoint::{Checkpoint, Encoded, Head, Shape, pool_of, term_of};
use self::journal::Scanned;
pub use self::main::Blocks;
use self::main::Main;
pub(crate) use self::main::{READ_BYTES_MAX, edges_of, is_batched};
use self::progress::ProgressFile;
pub use self::recover::{Remains, Survivor, follows_recovery};
use crate::message::{Entry, Piece};
use crate::state::{Effect, Names, PRIVATE};
pub use csnap_storage::replicated::sums::sum_of;

/// Why a replica cannot use its directory.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[allow(missing_docs, reason = "the messages say it")]
pub enum DiskError {
    #[error(transparent)]
    Storage(#[from] StorageError),
    #[error("{0} is missing or damaged")]
    Damaged(&'static str),
    #[error("the replica was written by a newer csnap; upgrade this one")]
    Newer,
    #[error("the directory contains {0}, but no replica; choose an empty one")]
    Foreign(String),
    #[error("another store is using the directory")]
    InUse,
    #[error("this is the replica of {owner}, not of {node}")]
    OfAnother { owner: Name, node: Name },
}

type Result<T> = std::result::Result<T, DiskError>;

/// The size of the journal.
#[derive(Clone, Copy, Debug)]
pub struct Sizes {
    /// Every other bound of a store is a multiple of this.
    pub segment_bytes: u64,
    /// So many are preallocated, and kept for a replica that is away.
    pub segments: u64,
    /// The replica keeps about so many descriptors open, also while it recovers. A changed file stays open until it is synced, so with
    /// too few, writes to many files need more syncs.
    pub descriptors: usize,
}

/// What the core asks for. It never has two jobs in flight that change the same thing.
#[derive(Debug)]
#[allow(missing_docs, reason = "the variants explain their fields")]
pub enum Job {
    /// Writes a record into a journal file, and syncs it.
    Append { slot: u64, offset: u64, record: Bytes },
    /// Reads the entries of a segment.
    Load { slot: u64, segment: u64 },
    /// Applies effects in order. In a replay the main store may already have them, whole or in part.
    Apply { effects: Vec<(FileId, Effect)>, is_replay: bool },
    /// Writes what another replica has sent.
    Patch(Vec<(FileId, Piece)>),
    /// Removes all other files from the main store.
    Keep(BTreeSet<FileId>),
    /// Reads whole blocks: all of a short range, or the first data of a long one.
    Read { id: u64, file: FileId, bytes: Range<u64> },
    /// Finds a file's extents in a range, or else its allocated bytes.
    Examine { id: u64, file: FileId, extents: Option<(Range<u64>, usize)> },
    /// Prepares a permit for direct reads of one zone.
    Permit { id: u64, file: FileId, zone: u64 },
    /// Syncs the main store, and then stores this checkpoint.
    Checkpoint(Encoded),
    /// Makes the directory an ordinary pool with these names, and with these notes beside it.
    Show(Names, ShownNotes),
    /// Measures the free space, and drops or restores the ballast.
    Measure,
}

/// What came of a job.
#[derive(Debug)]
#[allow(missing_docs, reason = "named after their jobs")]
pub enum Done {
    Appended,
    /// Without entries if the file has been reused.
    Loaded {
        segment: u64,
        entries: Vec<Entry>,
    },
    /// Also for `Patch` and `Keep`. With the blocks that were found damaged.
    Applied(Vec<(FileId, u64)>),
    /// Never `None`: a file that the main store lacks is empty.
    Read {
        id: u64,
        blocks: Option<Blocks>,
    },
    Examined {
        id: u64,
        answer: Option<Answer>,
    },
    /// `None` if the file cannot be read directly.
    Permit {
        id: u64,
        permit: Option<Permit>,
    },
    Checkpointed,
    Shown,
    Measured(u64),
    Failed(DiskError),
}

/// What a directory holds when it is opened.
#[derive(Debug)]
pub struct Recovered {
    /// The last one.
    pub checkpoint: Checkpoint,
    /// What follows it.
    pub journal: Scanned,
    /// With the ballast given up, if need be.
    pub free_bytes: u64,
}

/// See the module.
pub struct Disk<S: VolumeStorage> {
    storage: S,
    sizes: Sizes,
    slots: journal::Slots<S>,
    main: Main<S>,
    progress: ProgressFile<S>,
    /// `None` until a whole checkpoint was written.
    tail: Cell<Option<checkpoint::Tail>>,
    ballast_bytes: Cell<u64>,
    /// The directory still holds what a former replica has left.
    has_remains: Cell<bool>,
    _lock: S::File,
}

fn private(name: impl std::fmt::Display) -> String {
    format!("{PRIVATE}/{name}")
}

/// `None` in place of "not found".
fn if_found<T>(result: csnap_storage::Result<T>) -> csnap_storage::Result<Option<T>> {
    match result {
        Err(StorageError::NotFound { .. }) => Ok(None),
        result => result.map(Some),
    }
}

async fn open_or_create<S: VolumeStorage>(storage: &S, path: &str) -> csnap_storage::Result<S::File> {
    match if_found(storage.open(path, Access::ReadWrite).await)? {
        Some(file) => Ok(file),
        None => storage.create(path).await,
    }
}

async fn sync_dir<S: VolumeStorage>(storage: &S, path: &str) -> csnap_storage::Result<()> {
    storage.sync_dir(&storage.open_dir(path).await?).await
}

impl<S: VolumeStorage> Disk<S> {
    /// The size of the regions in which the replica has data.
    pub fn data_bytes(&self) -> u64 {
        self.main.data_bytes()
    }

    /// The space that the data files took when each was last synced.
    pub fn used_bytes(&self) -> u64 {
        self.main.used_bytes()
    }

    /// Makes the next reads of a file reach the device. See [`Store::file_to_evict`](crate::core::Store::file_to_evict).
    pub async fn evict(&self, file: FileId) {
        self.main.evict(file).await;
    }

    /// Keeps clients informed through this board. Call it before the first job.
    pub fn use_board(&self, board: Arc<Board>) {
        self.main.use_board(board);
    }

    /// The data and the checksums of a file, open for reading only. They go with a permit, and must be opened after it was prepared.
    pub async fn open_to_lend(&self, file: FileId) -> Option<[S::File; 2]> {
        self.main.open_to_lend(file).await
    }

    /// Does a job.
    pub async fn perform(&self, job: Job) -> Done {
        self.try_perform(job).await.unwrap_or_else(Done::Failed)
    }

    async fn try_perform(&self, job: Job) -> Result<Done> {
        let id = self.progress.get().id;
        Ok(match job {
            Job::Append { slot, offset, record } => {
                let end = journal::end_of(id, offset, &record);
                self.slots.append(slot, offset, record).await?;
                self.progress.on_appended(end, offset == 0).await.map(|()| Done::Appended)?
            }
            Job::Load { slot, segment } => {
                Done::Loaded { segment, entries: self.slots.load(id, slot, segment).await? }
            }
            Job::Apply { effects, is_replay } => {
                Done::Applied(Box::pin(self.main.apply(effects, is_replay)).await?)
            }
            Job::Patch(pieces) => {
                Box::pin(self.main.patch(pieces)).await.map(|()| Done::Applied(Vec::new()))?
            }
            Job::Keep(files) => self.main.keep(&files).await.map(|()| Done::Applied(Vec::new()))?,
            Job::Read { id, file, bytes } => {
                Done::Read { id, blocks: Some(self.main.read(file, bytes).await?) }
            }
            Job::Examine { id, file, extents } => {
                let answer = match extents {
                    Some((bytes, most)) => Answer::Extents(self.main.extents(file, bytes, most).await?),
                    // The size is the core's to fill in.
                    None => Answer::Stat {
                        size_bytes: 0,
                        allocated_bytes: self.main.allocated_bytes(file).await?,
                    },
                };
                Done::Examined { id, answer: Some(answer) }
            }
            Job::Permit { id, file, zone } => Done::Permit { id, permit: self.main.permit(file, zone) },
            Job::Checkpoint(bytes) => Box::pin(self.checkpoint(&bytes)).await.map(|()| Done::Checkpointed)?,
            Job::Show(names, notes) => {
                Box::pin(self.main.make_plain(names.sizes())).await?;
                Box::pin(view::show(&self.storage, &names, notes)).await.map(|()| Done::Shown)?
            }
            Job::Measure => {
                self.progress.sync_if_changed().await?;
                Done::Measured(self.measure().await?)
            }
        })
    }

    async fn checkpoint(&self, of_core: &Encoded) -> Result<()> {
        if self.has_remains.get() {
            self.hide_remains().await?;
            migrate::discard(&self.storage).await?;
        }
        let (synced, serial) =
            (self.main.sync_all(!of_core.is_delta).await?, self.progress.get().checkpoint + 1);
        self.tail.set(Some(if of_core.is_delta {
            let tail = self.tail.get().expect("the first checkpoint is whole");
            checkpoint::append(&self.storage, tail, &of_core.body(&synced.written)).await?
        } else {
            checkpoint::write(&self.storage, of_core, serial, &synced.written).await?
        }));
        self.progress.rewrite(serial).await?;
        self.main.on_checkpointed(synced);
        if self.has_remains.take() { self.main.unlink_strays().await } else { Ok(()) }
    }
}
