//! How fast a term makes and deletes files in the background.
//!
//! As a rule piece by piece, with pauses, so that no guest's sync waits long. But where servers die before they are through, each
//! leaves one journal more, which takes space and which the next one may have to read. A term that finds such a pile hurries, with
//! as few waits for the disk as can be, until the pile is gone.

use csnap_storage::{Storage, StorageError};

use super::journal::Journal;
use super::{Fatal, names};

/// Earlier terms with a journal that are a pile.
pub const PILE_TERMS: usize = 8;

/// What is written and synced, or given back, at once, bytes. Whatever else is synced meanwhile may have to wait for it.
pub(super) const PIECE_BYTES: usize = 256 << 10;

/// How a file is made or deleted.
pub(super) enum Pace<P> {
    /// Piece by piece, with this pause after each.
    Gentle(P),
    /// As a whole.
    Hurried,
}

impl<S: Storage> Journal<S> {
    /// Looks whether earlier terms left a pile of journals; if so this term [`hurries`](Journal::hurries). The files decide, not
    /// the age of the newest checkpoint: its writer may have died before it deleted any.
    ///
    /// # Errors
    /// When the medium fails.
    pub async fn look_for_pile(&self) -> Result<(), Fatal> {
        let found = self.is_behind_a_pile().await.map_err(|error| self.fail(error.into()))?;
        self.inner.state.borrow_mut().behind_a_pile = found;
        Ok(())
    }

    /// Whether this term found a pile and has not deleted it yet: it makes segments and deletes files whole, without pauses.
    #[must_use]
    pub fn hurries(&self) -> bool {
        let state = self.inner.state.borrow();
        state.behind_a_pile && !state.earlier_reclaimed
    }

    /// The pace of what begins now.
    pub(super) fn pace<P>(&self, pause: P) -> Pace<P> {
        if self.hurries() { Pace::Hurried } else { Pace::Gentle(pause) }
    }

    /// Journals go oldest first, so one look is enough. If it meets a term that died before it had one, the next term sees the pile.
    async fn is_behind_a_pile(&self) -> Result<bool, StorageError> {
        let storage = &self.inner.pool.storage;
        let earlier = names::terms(storage).await?.into_iter().filter(|term| *term < self.term());
        match earlier.rev().nth(PILE_TERMS - 1) {
            Some(term) => Ok(!names::numbered(storage, term, "journal-").await?.is_empty()),
            None => Ok(false),
        }
    }
}
