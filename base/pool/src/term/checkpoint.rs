//! Checkpoints: the state at one position, in pieces, so that nobody has to read the journal from its beginning.
//!
//! Order of a checkpoint: [`pages`], which files they are in, pieces, footer, sync, sync of the directory; *then* a record in the
//! journal names it, at the start of the next segment; *then* the gate is seen open; *then* files that it made superfluous go.
//! Appends go on all the while. The pieces are [`frame`]s, chained; the footer holds their number and the position.
//!
//! ```text
//! footer body:
//!        0        1        2        3        4        5        6        7
//!   0  | number of pieces u64                                                  |
//!   8  | position in the term's journal u64                                    |
//! ```

use std::collections::BTreeSet;

use bytes::{Buf, BufMut, Bytes, BytesMut};
use csnap_storage::{Access, Storage, StorageError};

use super::frame::{self, BATCH_BYTES_MAX, File, Hash, Kind, Place};
use super::journal::Journal;
use super::pages::{self, PageFiles, PageWriter};
use super::pool::Pool;
use super::reader::read_frame;
use super::seal::CheckpointName;
use super::{Corrupt, Fatal, Position, Replay, TermError, names};
use crate::pages::PageFile;

const FOOTER_BYTES: usize = 16;

/// Largest piece, bytes.
pub const PIECE_BYTES_MAX: usize = BATCH_BYTES_MAX;

/// How a step of a checkpoint went that did not break the journal.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Written {
    /// It is done.
    Done,
    /// The pool is full: drop the writer, and begin anew some other time.
    NoSpace,
}

/// A checkpoint being written. Dropping it abandons it; the next one begins anew. One that ran out of space once stays
/// incomplete, whatever else it is given, and is never named.
pub struct CheckpointWriter<S: Storage> {
    journal: Journal<S>,
    file: S::File,
    number: u64,
    position: Position,
    /// What the journal had written when this began.
    begun_at_bytes: u64,
    /// Files with pages that it may refer to beside its own.
    lasting: PageFiles,
    pages: PageWriter<S>,
    named: PageFiles,
    offset: u64,
    pieces: u64,
    hash: Hash,
    /// Something did not fit: it will never be complete.
    full: bool,
}

impl<S: Storage> Journal<S> {
    /// Begins a checkpoint of the state at `position`: the caller's pieces hold exactly what the batches before it made.
    /// `None` when the pool is full.
    ///
    /// # Panics
    /// When one is being written: one at a time.
    pub async fn begin_checkpoint(&self, position: Position) -> Result<Option<CheckpointWriter<S>>, Fatal> {
        self.check()?;
        let (number, begun_at_bytes) = {
            let state = &mut *self.inner.state.borrow_mut();
            assert!(!state.checkpointing, "one checkpoint at a time");
            let before = state.checkpoint.filter(|name| name.term == self.term());
            assert!(before.is_none_or(|name| name.position <= position), "checkpoints go forward");
            state.checkpointing = true;
            state.checkpoints_begun += 1;
            (state.checkpoints_begun - 1, state.written_bytes)
        };
        let lasting = self.page_files().await;
        match self.inner.pool.storage.create(&names::checkpoint(self.term(), number)).await {
            Ok(file) => Ok(Some(CheckpointWriter {
                journal: self.clone(),
                file,
                number,
                position,
                begun_at_bytes,
                lasting,
                pages: PageWriter::new(&self.inner.pool.storage),
                named: PageFiles::new(),
                offset: 0,
                pieces: 0,
                hash: Hash::default(),
                full: false,
            })),
            Err(error) => {
                let mut state = self.inner.state.borrow_mut();
                state.checkpointing = false;
                state.checkpoint_starved = matches!(error, StorageError::NoSpace { .. });
                drop(state);
                match error {
                    StorageError::NoSpace { .. } => Ok(None),
                    error => Err(self.fail(error.into())),
                }
            }
        }
    }
}

impl<S: Storage> Journal<S> {
    /// The files with pages that the newest checkpoint names.
    async fn page_files(&self) -> PageFiles {
        let (known, newest) = {
            let state = self.inner.state.borrow();
            (state.page_files.clone(), state.checkpoint)
        };
        match (known, newest) {
            (Some(known), _) => known,
            // An earlier term's. If it cannot be read, nothing lasts, and all is written anew.
            (None, Some(newest)) => {
                let named = pages::named_by(&self.inner.pool, &newest).await;
                named.ok().flatten().unwrap_or_default()
            }
            (None, None) => PageFiles::new(),
        }
    }
}

impl<S: Storage> CheckpointWriter<S> {
    /// Files with pages, and their lengths, that it may refer to: the checkpoint before it names them.
    pub fn lasting(&self) -> &PageFiles {
        &self.lasting
    }

    /// Adds a page, before anything else; says in which file it lies and where. `None` when the pool is full.
    pub async fn page(&mut self, page: &Bytes) -> Result<Option<(PageFile, u64)>, Fatal> {
        let term = self.journal.term();
        let next = || {
            let mut state = self.journal.inner.state.borrow_mut();
            state.pages_begun += 1;
            PageFile { term, number: state.pages_begun - 1 }
        };
        match self.pages.add(page, next).await {
            Ok(place) => Ok(Some(place)),
            Err(error) => self.starve(error).await.map(|_| None),
        }
    }

    /// Whether to write no more than must be: the last checkpoint found no space.
    pub fn is_starved(&self) -> bool {
        self.journal.inner.state.borrow().checkpoint_starved
    }

    /// Names the files that the pieces refer to, after the last page and before the first piece.
    ///
    /// # Panics
    /// If one of them may be deleted by now.
    pub async fn refer_to(&mut self, files: &BTreeSet<PageFile>) -> Result<Written, Fatal> {
        if files.is_empty() {
            return Ok(Written::Done);
        }
        let (lasting, new) = (&self.lasting, self.pages.files());
        let length = |file| *new.get(file).or_else(|| lasting.get(file)).expect("a file that lasts");
        self.named = files.iter().map(|file| (*file, length(file))).collect();
        let written = self.write(Kind::Pages, &pages::encode(&self.named)).await?;
        self.pieces += 1;
        Ok(written)
    }

    /// Adds a piece of at most [`PIECE_BYTES_MAX`].
    pub async fn piece(&mut self, bytes: &[u8]) -> Result<Written, Fatal> {
        assert!(bytes.len() <= PIECE_BYTES_MAX, "a piece of {} bytes", bytes.len());
        let written = self.write(Kind::Piece, bytes).await?;
        self.pieces += 1;
        Ok(written)
    }

    /// Completes it and names it in the journal. What it made superfluous goes with [`Journal::reclaim`].
    pub async fn finish(mut self) -> Result<Written, Fatal> {
        let mut footer = BytesMut::with_capacity(FOOTER_BYTES);
        footer.put_u64_le(self.pieces);
        footer.put_u64_le(self.position.0);
        if self.write(Kind::Footer, &footer).await? == Written::NoSpace {
            return Ok(Written::NoSpace);
        }
        if let Err(error) = self.pages.sync().await {
            return self.starve(error).await;
        }
        let (journal, storage) = (&self.journal, &self.journal.inner.pool.storage);
        storage.sync(&self.file).await.map_err(|error| journal.fail(error.into()))?;
        journal.sync_names().await?;
        let name = CheckpointName {
            term: journal.term(),
            number: self.number,
            position: self.position,
            hash: self.hash,
        };
        journal.name_checkpoint(name).await?;
        {
            let state = &mut *journal.inner.state.borrow_mut();
            state.checkpointed_at_bytes = self.begun_at_bytes;
            state.checkpoint_bytes = self.offset + self.pages.files().values().sum::<u64>();
            state.checkpoint_starved = false;
            state.page_files = Some(std::mem::take(&mut self.named));
        }
        Ok(Written::Done)
    }

    async fn write(&mut self, kind: Kind, body: &[u8]) -> Result<Written, Fatal> {
        if self.full {
            return Ok(Written::NoSpace);
        }
        let (pool, term) = (&self.journal.inner.pool, self.journal.term());
        let place =
            Place { pool: pool.id(), term, file: File::Checkpoint, number: self.number, offset: self.offset };
        let (bytes, hash) = frame::encode(&place, kind, self.pieces, self.hash, body);
        let length = bytes.len() as u64;
        match pool.storage.write(&self.file, self.offset, bytes).await {
            Ok(()) => {}
            Err(error) => return self.starve(error).await,
        }
        self.offset += length;
        self.hash = hash;
        Ok(Written::Done)
    }

    /// A write failed: for want of space, or the journal is finished.
    async fn starve(&mut self, error: StorageError) -> Result<Written, Fatal> {
        if !matches!(error, StorageError::NoSpace { .. }) {
            return Err(self.journal.fail(error.into()));
        }
        self.full = true;
        self.journal.inner.state.borrow_mut().checkpoint_starved = true;
        // What it took goes back at once to whoever needs it more.
        let storage = &self.journal.inner.pool.storage;
        let _ = storage.unlink(&names::checkpoint(self.journal.term(), self.number)).await;
        self.pages.remove().await;
        Ok(Written::NoSpace)
    }
}

impl<S: Storage> Drop for CheckpointWriter<S> {
    fn drop(&mut self) {
        self.journal.inner.state.borrow_mut().checkpointing = false;
    }
}

/// Reads the checkpoint `name` into `replay`, which is emptied first; whether it refers to files with pages.
pub async fn load<S: Storage, R: Replay>(
    pool: &Pool<S>,
    name: &CheckpointName,
    replay: &mut R,
) -> Result<bool, TermError> {
    let file = pool.storage.open(&names::checkpoint(name.term, name.number), Access::Read).await?;
    let mut place =
        Place { pool: pool.id(), term: name.term, file: File::Checkpoint, number: name.number, offset: 0 };
    let (mut pieces, mut previous, mut has_pages) = (0, Hash::default(), false);
    replay.begin_checkpoint();
    loop {
        let broken = |what: &str| TermError::from(Corrupt::at(what, place.to_string()));
        let frame = read_frame(&pool.storage, &file, &place)
            .await?
            .map_err(|_| broken("a checkpoint that the journal names is damaged here"))?;
        if frame.sequence != pieces || frame.previous != previous {
            return Err(broken("a piece out of its line"));
        }
        match frame.kind {
            Kind::Pages if pieces == 0 => {
                has_pages = true;
                let files = pages::decode(frame.body.clone()).ok_or_else(|| broken("no list of files"))?;
                for file in files.into_keys() {
                    let read =
                        pages::open_reader(&pool.storage, file).await.map_err(|error| match error {
                            StorageError::NotFound { path } => Corrupt::at(
                                "pages of the map, which the newest checkpoint names, are gone",
                                path,
                            )
                            .into(),
                            error => TermError::from(error),
                        })?;
                    replay.page_reader(file, read);
                }
            }
            Kind::Piece => {
                replay.piece(&frame.body).map_err(|corrupt| corrupt.or_at(|| place.to_string()))?
            }
            _ => {
                check_footer(&frame.body, pieces, name).map_err(broken)?;
                if frame.hash != name.hash {
                    return Err(broken("not the checkpoint that the journal names"));
                }
                break;
            }
        }
        pieces += 1;
        previous = frame.hash;
        place.offset += frame.padded_bytes();
    }
    replay.end_checkpoint().map_err(|corrupt| corrupt.or_at(|| place.to_string()))?;
    Ok(has_pages)
}

fn check_footer(body: &Bytes, pieces: u64, name: &CheckpointName) -> Result<(), &'static str> {
    let mut body = body.clone();
    if body.len() != FOOTER_BYTES {
        return Err("a footer of the wrong length");
    }
    if body.get_u64_le() != pieces || Position(body.get_u64_le()) != name.position {
        return Err("a footer that does not fit what it ends");
    }
    Ok(())
}
