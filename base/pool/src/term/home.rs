//! Where a term lives: its directory and its gate, both held open from before anything else is made in them.
//!
//! Terms that take over sync each other's directories, and such a sync may fail, which loses what *we* made there. Only who had
//! the directory open is told ([`Storage::sync_dir`]).

use csnap_proto::Term;
use csnap_storage::{Storage, StorageError};

use super::gate::Gate;
use super::{TermError, names, room};

/// A term's own directory, open.
pub(super) struct Home<S: Storage> {
    /// Its gate, open.
    pub(super) gate: Gate<S>,
    pub(super) directory: S::Dir,
}

impl<S: Storage> Home<S> {
    /// Makes it, durably. A directory that exists means that the number was used: a term is one process, never two. In a full
    /// pool the directory and the gate are those of a room.
    pub(super) async fn make(storage: &S, term: Term) -> Result<Self, TermError> {
        let (path, terms) = (names::term_dir(term), storage.open_dir(names::TERMS).await?);
        // Journals, gates and rooms are overwritten in a full pool. An older release may have created this directory.
        storage.overwrite_in_place(&terms).await;
        match storage.create_dir(&path).await {
            Err(StorageError::Exists { .. }) => return Err(TermError::Used(term)),
            Err(full @ StorageError::NoSpace { .. }) => return room::move_in(storage, term, full).await,
            created => created?,
        }
        let directory = storage.open_dir(&path).await?;
        match Gate::create(storage, term).await {
            Ok(gate) => {
                // Both directories last: a file system with a journal writes it once for all that was made.
                storage.sync_dir(&directory).await?;
                storage.sync_dir(&terms).await?;
                Ok(Self { gate, directory })
            }
            Err(full @ StorageError::NoSpace { .. }) => {
                // Nobody heard of it yet; an empty directory makes way.
                storage.unlink(&names::gate(term)).await?;
                room::move_in(storage, term, full).await
            }
            Err(error) => Err(error.into()),
        }
    }

    /// One that was there before us.
    pub(super) async fn open(storage: &S, term: Term) -> Result<Self, StorageError> {
        let directory = storage.open_dir(&names::term_dir(term)).await?;
        Ok(Self { gate: Gate::open(storage, term).await?, directory })
    }
}
