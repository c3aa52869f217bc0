//! What a term deletes: files that its newest checkpoint made superfluous, its own and every earlier term's.
//!
//! Only after the record that names the checkpoint was durable and the gate was *then* seen open: whoever takes over
//! closes the gate first and looks afterwards, so it finds that record and needs none of these files. A `successor` and a
//! `gate` are never deleted: they are the chain, and the fence. In a full pool, what holds nothing goes before that
//! ([`release_unused`]).
//!
//! Large files go piece by piece ([`give_back`]), so that nobody's sync waits for a whole segment to be discarded; but see
//! [`pace`](super::pace).

use csnap_proto::Term;
use csnap_storage::{Access, BLOCK_BYTES, Storage, StorageError, give_back};

use super::canary::Canary;
use super::journal::Journal;
use super::pace::{PIECE_BYTES, Pace};
use super::pages::{self, PageFiles};
use super::{Fatal, Position, names, room};
use crate::pages::PageFile;

impl<S: Storage> Journal<S> {
    /// Looks at the gate and deletes what the newest checkpoint of this term made superfluous, with a `pause` after each piece.
    /// Interrupted anywhere it leaves superfluous files, which go with the next checkpoint. One at a time, like checkpoints.
    ///
    /// # Errors
    /// When the medium fails, or a later term has begun.
    pub async fn reclaim(&self, pause: impl AsyncFn()) -> Result<(), Fatal> {
        let pace = self.pace(pause);
        self.check()?;
        let newest = self.inner.state.borrow().checkpoint.filter(|name| name.term == self.term());
        let Some(newest) = newest else { return Ok(()) };
        if !self.gate_open().await? {
            return Err(self.fail(Fatal::Deposed(self.term())));
        }
        let gone = own_files(self, newest.position, newest.number, &pace).await;
        gone.map_err(|error| self.fail(error.into()))?;
        if !self.inner.state.borrow().earlier_reclaimed {
            earlier_terms(self, &pace).await.map_err(|error| self.fail(error.into()))?;
            self.inner.state.borrow_mut().earlier_reclaimed = true;
        }
        earlier_pages(self, &pace).await.map_err(|error| self.fail(error.into()))
    }
}

async fn own_files<S: Storage>(
    journal: &Journal<S>,
    position: Position,
    newest: u64,
    pace: &Pace<impl AsyncFn()>,
) -> Result<(), StorageError> {
    let (storage, term) = (&journal.inner.pool.storage, journal.term());
    let directory = &journal.inner.directory;
    let first_kept = {
        let state = &mut *journal.inner.state.borrow_mut();
        let kept = &state.kept;
        // The segment in which the position lies, and everything after it, is read again.
        let index = kept
            .iter()
            .rposition(|(_, first)| *first <= position)
            .expect("segment 0 starts at 0, and a later first is kept");
        state.kept.drain(..index);
        state.kept[0].0
    };
    for segment in names::numbered(storage, term, "journal-").await? {
        if segment < first_kept {
            remove(journal, directory, &names::journal(term, segment), pace).await?;
        }
    }
    for number in names::numbered(storage, term, "checkpoint-").await? {
        if number < newest {
            remove(journal, directory, &names::checkpoint(term, number), pace).await?;
        }
    }
    for file in pages::unnamed(term, &names::numbered(storage, term, "pages-").await?, &named(journal)) {
        remove(journal, directory, &names::pages(file), pace).await?;
    }
    for end in names::numbered(storage, term, "claim-").await? {
        unlink(storage, &names::claim(term, Term(end))).await?;
    }
    Ok(())
}

async fn earlier_terms<S: Storage>(
    journal: &Journal<S>,
    pace: &Pace<impl AsyncFn()>,
) -> Result<(), StorageError> {
    let storage = &journal.inner.pool.storage;
    room::clear_earlier(storage, journal.term()).await?;
    for term in names::terms(storage).await?.into_iter().take_while(|term| *term < journal.term()) {
        let path = names::term_dir(term);
        let directory = storage.open_dir(&path).await?;
        let pages = names::numbered(storage, term, "pages-").await?;
        for name in storage.list(&path).await? {
            if name != "successor" && name != "gate" && !name.starts_with("pages-") {
                remove(journal, &directory, &format!("{path}/{name}"), pace).await?;
            }
        }
        let pages = pages.into_iter().map(|number| PageFile { term, number });
        journal.inner.state.borrow_mut().earlier_pages.extend(pages);
    }
    Ok(())
}

/// Deletes files with pages of earlier terms that the newest checkpoint does not name any more.
async fn earlier_pages<S: Storage>(
    journal: &Journal<S>,
    pace: &Pace<impl AsyncFn()>,
) -> Result<(), StorageError> {
    let storage = &journal.inner.pool.storage;
    let (named, known) = (named(journal), journal.inner.state.borrow().earlier_pages.clone());
    for file in known.into_iter().filter(|file| !named.contains_key(file)) {
        let directory = storage.open_dir(&names::term_dir(file.term)).await?;
        remove(journal, &directory, &names::pages(file), pace).await?;
        journal.inner.state.borrow_mut().earlier_pages.remove(&file);
    }
    Ok(())
}

/// The files with pages that the newest checkpoint names.
fn named<S: Storage>(journal: &Journal<S>) -> PageFiles {
    journal.inner.state.borrow().page_files.clone().expect("the newest checkpoint is this term's")
}

/// Deletes the segments that terms before `term` made ready and never began, for want of space. Without a frame at its start
/// a segment holds nothing of its term's journal, and what a deposed server still writes there counts for nobody: the Seal
/// of `term`, which serves, says where that journal ends.
pub(super) async fn release_unused<S: Storage>(storage: &S, term: Term) -> Result<(), StorageError> {
    for earlier in names::terms(storage).await?.into_iter().take_while(|earlier| *earlier < term) {
        let directory = storage.open_dir(&names::term_dir(earlier)).await?;
        for segment in names::numbered(storage, earlier, "journal-").await?.into_iter().rev() {
            let path = names::journal(earlier, segment);
            let first = match storage.open(&path, Access::Read).await {
                Err(StorageError::NotFound { .. }) => continue,
                file => storage.read(&file?, 0, BLOCK_BYTES).await?,
            };
            if first.iter().any(|byte| *byte != 0) {
                break;
            }
            unlink(storage, &path).await?;
            // Space is free for certain once the name is gone for good.
            storage.sync_dir(&directory).await?;
        }
    }
    Ok(())
}

/// Deletes a file, and gives its space back piece by piece. First its name goes for good: nobody ever finds part of it. What may
/// have another name, where it is whole and may be the journal of a later term, only loses this one. So does any file
/// in a hurry; its name may come back with a power cut, and goes with a later term then.
async fn remove<S: Storage>(
    journal: &Journal<S>,
    directory: &S::Dir,
    path: &str,
    pace: &Pace<impl AsyncFn()>,
) -> Result<(), StorageError> {
    let pool = &journal.inner.pool;
    let storage = &pool.storage;
    let may_shrink = names::is_the_only_one(path) || pool.canaries.breaks(Canary::ShrinkWhatIsLinked);
    let pause = match pace {
        Pace::Gentle(pause) if may_shrink => pause,
        _ => return unlink(storage, path).await,
    };
    let file = match storage.open(path, Access::ReadWrite).await {
        Err(StorageError::NotFound { .. }) => return Ok(()),
        file => file?,
    };
    unlink(storage, path).await?;
    storage.sync_dir(directory).await?;
    // What does not go so, as in a pool too full for it, goes with the file when it closes.
    let _ = give_back(storage, &file, PIECE_BYTES as u64, pause).await;
    Ok(())
}

async fn unlink<S: Storage>(storage: &S, path: &str) -> Result<(), StorageError> {
    match storage.unlink(path).await {
        Err(StorageError::NotFound { .. }) => Ok(()),
        done => done,
    }
}
