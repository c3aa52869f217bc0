//! Files with pages: what a state has in large maps, written once, and read whenever somebody looks there.
//!
//! `term/<T>/pages-<n>` has pages one after another and nothing else: which of its bytes count, and their hashes, know the checkpoints
//! that refer to them. A checkpoint begins with a record of all such files ([`Kind::Pages`]); it refers to new ones, and to those that the
//! checkpoint before it named. So whoever deletes what his newest checkpoint does not name deletes nothing that a later one needs.
//!
//! ```text
//! body of the record, for each file:
//!        0        1        2        3        4        5        6        7
//!   0  | term u64                                                              |
//!   8  | number u64                                                            |
//!  16  | length, bytes u64                                                     |
//! ```

use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;

use bytes::{Buf, BufMut, Bytes, BytesMut};
use csnap_proto::Term;
use csnap_storage::{Access, BLOCK_BYTES, Storage, StorageError};

use super::frame::{File, Kind, Place};
use super::names;
use super::pool::Pool;
use super::reader::read_frame;
use super::seal::CheckpointName;
use crate::pages::{PAGE_FILE_BYTES, PageFile, PageReader, ReadAt, ReadLater};

/// Pages are written together in so many bytes: guests wait while so many are packed.
const TOGETHER_BYTES: usize = 256 << 10;

const ENTRY_BYTES: usize = 24;

/// Files with pages, and their lengths, bytes.
pub type PageFiles = BTreeMap<PageFile, u64>;

pub(super) fn encode(files: &PageFiles) -> Bytes {
    let mut body = BytesMut::with_capacity(ENTRY_BYTES * files.len());
    for (file, bytes) in files {
        [file.term.0, file.number, *bytes].into_iter().for_each(|number| body.put_u64_le(number));
    }
    body.freeze()
}

/// The files of a record; `None` if it is none.
pub(super) fn decode(mut body: Bytes) -> Option<PageFiles> {
    let mut files = PageFiles::new();
    while body.len() >= ENTRY_BYTES {
        let (term, number) = (Term(body.get_u64_le()), body.get_u64_le());
        files.insert(PageFile { term, number }, body.get_u64_le());
    }
    body.is_empty().then_some(files)
}

/// The files that a checkpoint names; `None` if it is damaged where it would say so.
pub(super) async fn named_by<S: Storage>(
    pool: &Pool<S>,
    checkpoint: &CheckpointName,
) -> Result<Option<PageFiles>, StorageError> {
    let CheckpointName { term, number, .. } = *checkpoint;
    let file = pool.storage.open(&names::checkpoint(term, number), Access::Read).await?;
    let place = Place { pool: pool.id(), term, file: File::Checkpoint, number, offset: 0 };
    Ok(match read_frame(&pool.storage, &file, &place).await? {
        Ok(frame) if frame.kind == Kind::Pages => decode(frame.body),
        Ok(_) => Some(PageFiles::new()),
        Err(_) => None,
    })
}

/// Opens a file to be read, of a checkpoint that is whole.
pub async fn open<S: Storage>(storage: &S, file: PageFile) -> Result<ReadAt, StorageError> {
    Ok(open_reader(storage, file).await?.now)
}

/// The same, for reads that do not block as well.
pub async fn open_reader<S: Storage>(storage: &S, file: PageFile) -> Result<PageReader, StorageError> {
    let open = Rc::new((storage.clone(), storage.open(&names::pages(file), Access::ReadFinal).await?));
    let same = Rc::clone(&open);
    let later: ReadLater = Rc::new(move |offset, bytes| {
        let open = Rc::clone(&same);
        Box::pin(async move { open.0.read(&open.1, offset, bytes).await })
    });
    Ok(PageReader {
        now: Rc::new(move |offset, bytes| open.0.read_now(&open.1, offset, bytes)),
        later: Some(later),
    })
}

/// The new files of a checkpoint.
pub(super) struct PageWriter<S: Storage> {
    storage: S,
    /// With their lengths; pages go to the last one.
    files: Vec<(PageFile, S::File, u64)>,
    /// What is not written yet of the last one.
    buffer: BytesMut,
}

impl<S: Storage> PageWriter<S> {
    pub(super) fn new(storage: &S) -> Self {
        Self { storage: storage.clone(), files: Vec::new(), buffer: BytesMut::new() }
    }

    /// Adds a page and says where it lies; `next` gives a new file.
    pub(super) async fn add(
        &mut self,
        page: &Bytes,
        next: impl FnOnce() -> PageFile,
    ) -> Result<(PageFile, u64), StorageError> {
        if self.files.last().is_none_or(|(_, _, length)| *length >= PAGE_FILE_BYTES) {
            self.flush(true).await?;
            let id = next();
            self.files.push((id, self.storage.create(&names::pages(id)).await?, 0));
        }
        let (id, _, length) = self.files.last_mut().expect("one was just made");
        let place = (*id, *length);
        *length += page.len() as u64;
        self.buffer.extend_from_slice(page);
        if self.buffer.len() >= TOGETHER_BYTES {
            self.flush(false).await?;
        }
        Ok(place)
    }

    /// Writes whole blocks of what gathered; if that is all of the file, the last one with zeros behind.
    async fn flush(&mut self, all: bool) -> Result<(), StorageError> {
        let Some((_, file, length)) = self.files.last() else { return Ok(()) };
        let start = *length - self.buffer.len() as u64;
        let whole = self.buffer.len() / BLOCK_BYTES * BLOCK_BYTES;
        let mut blocks = self.buffer.split_to(if all { self.buffer.len() } else { whole });
        blocks.resize(blocks.len().next_multiple_of(BLOCK_BYTES), 0);
        self.storage.write(file, start, blocks.freeze()).await
    }

    /// Makes all of it durable, but for the names.
    pub(super) async fn sync(&mut self) -> Result<(), StorageError> {
        self.flush(true).await?;
        for (_, file, _) in &self.files {
            self.storage.sync(file).await?;
        }
        Ok(())
    }

    /// What was written, with the lengths.
    pub(super) fn files(&self) -> PageFiles {
        self.files.iter().map(|(id, _, length)| (*id, *length)).collect()
    }

    /// It comes to nothing: the space goes back.
    pub(super) async fn remove(&mut self) {
        for (id, ..) in self.files.drain(..) {
            let _ = self.storage.unlink(&names::pages(id)).await;
        }
        self.buffer.clear();
    }
}

/// Which of the files that a directory has beside others are not among those that are named.
pub(super) fn unnamed(term: Term, numbers: &[u64], named: &PageFiles) -> BTreeSet<PageFile> {
    let files = numbers.iter().map(|&number| PageFile { term, number });
    files.filter(|file| !named.contains_key(file)).collect()
}
