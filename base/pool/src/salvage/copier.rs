//! Moves bytes from the pool's files to an image. It skips holes and zeros, verifies checksums where there are any, and turns every
//! failure to read into a doubt about the image.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::ops::Range;

use csnap_proto::blob::is_zero;
use csnap_proto::sums::{ARENA_SUMS_AT, BLOCK_BYTES, SUMMED_ARENA_BYTES, SUMS_PER_PAGE, Summer, sums_in};
use csnap_proto::{Epoch, Layer, Term, VolumeId};
use csnap_storage::checksums::Checksums;
use csnap_storage::{Access, Identity, Storage, StorageError};

use crate::arena::arena_path;
use crate::extents::Extents;
use crate::origin::{self, Owner};
use crate::state::Origin;

const BLOCK: u64 = BLOCK_BYTES as u64;

/// Files that stay open.
const OPEN_MAX: usize = 64;

/// A file with data.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum File {
    Layer(Layer),
    Arena(Term, u32),
    Adopted { volume: VolumeId, path: String, device: u64, inode: u64 },
}

impl File {
    pub(super) fn head(volume: VolumeId, origin: &Origin) -> Self {
        match origin.clone() {
            Origin::Pool => Self::Layer(Layer::head(volume)),
            Origin::Adopted { path, device, inode } => Self::Adopted { volume, path, device, inode },
        }
    }

    fn path(&self) -> String {
        match self {
            Self::Layer(layer) => layer.path(),
            Self::Arena(term, arena) => arena_path(*term, *arena),
            Self::Adopted { path, .. } => path.clone(),
        }
    }
}

#[derive(Clone)]
struct Open<F> {
    content: F,
    size_bytes: u64,
    /// The parts that may hold data.
    extents: std::rc::Rc<Extents>,
    /// The file with its checksums, and where they begin.
    sums: Option<(Summer, F, u64)>,
}

pub(super) struct Copier<'a, S: Storage> {
    storage: &'a S,
    write: &'a mut dyn FnMut(u64, &[u8]) -> io::Result<()>,
    /// `None` for a file that cannot be opened.
    open: BTreeMap<File, Option<Open<S::File>>>,
    /// See [`Self::allow_holes`].
    punched: BTreeSet<File>,
    doubts: BTreeSet<String>,
}

impl<'a, S: Storage> Copier<'a, S> {
    pub(super) fn new(storage: &'a S, write: &'a mut dyn FnMut(u64, &[u8]) -> io::Result<()>) -> Self {
        Self { storage, write, open: BTreeMap::new(), punched: BTreeSet::new(), doubts: BTreeSet::new() }
    }

    pub(super) fn doubt(&mut self, why: impl Into<String>) {
        self.doubts.insert(why.into());
    }

    /// The file is read where it may be dead. A merge punches the chunks that it has moved, and leaves their checksums.
    pub(super) fn allow_holes(&mut self, file: File) {
        self.punched.insert(file);
    }

    pub(super) fn into_doubts(self) -> Vec<String> {
        self.doubts.into_iter().collect()
    }

    /// Doubts the image unless the file has `size_bytes`, or checksums that tell what it has lost.
    pub(super) async fn expect_size(&mut self, file: &File, size_bytes: u64) {
        let is_short = |open: Open<S::File>| match file {
            File::Arena(..) => open.size_bytes < SUMMED_ARENA_BYTES,
            File::Layer(_) | File::Adopted { .. } => open.size_bytes < size_bytes && open.sums.is_none(),
        };
        if self.open(file).await.is_some_and(is_short) {
            self.doubt(format!("{} is shorter than it should be", file.path()));
        }
    }

    /// The first offset from `from` on where the file, or its checksums, may have data.
    pub(super) async fn next_data(&mut self, file: &File, from: u64) -> Option<u64> {
        let open = self.open(file).await?;
        let data = async {
            let at = open.extents.next(from).filter(|at| *at < open.size_bytes)?;
            self.storage.next_data(&open.content, at).await.unwrap_or(Some(at))
        };
        // Data that the file has lost, by a cut or a hole, is found only through its checksums.
        let summed = async {
            let (summer, sums, _) = open.sums.as_ref().filter(|(summer, ..)| summer.has_holes())?;
            let mut sums = Checksums::new(self.storage, sums, 0, *summer);
            let page = sums.next_page(from / BLOCK / SUMS_PER_PAGE).await.ok()??;
            Some(from.max(page * SUMS_PER_PAGE * BLOCK)).filter(|_| self.storage.capabilities().holes)
        };
        [data.await, summed.await].into_iter().flatten().min()
    }

    /// Copies the bytes of `file` from offset `from` on, which begins a block, to the range `to` of the image.
    pub(super) async fn copy(&mut self, file: File, from: u64, to: Range<u64>) -> io::Result<()> {
        self.copy_noting(file, from, to, &mut |_| {}).await
    }

    /// The same, and tells `found` the offset in the image of each block that is not zeros.
    pub(super) async fn copy_noting(
        &mut self,
        file: File,
        from: u64,
        to: Range<u64>,
        found: &mut dyn FnMut(u64),
    ) -> io::Result<()> {
        let (mut at, end) = (from, from + to.end.saturating_sub(to.start));
        let Some(open) = self.open(&file).await else { return Ok(()) };
        self.expect_size(&file, end).await;
        while at < end
            && let Some(data) = self.next_data(&file, at).await.filter(|data| *data < end)
        {
            // As far as one page of checksums reaches.
            let first = data / BLOCK;
            let blocks = first..end.div_ceil(BLOCK).min((first / SUMS_PER_PAGE + 1) * SUMS_PER_PAGE);
            at = blocks.end * BLOCK;
            let content = self.read(&file, &open, blocks).await;
            let offset = to.start + (first * BLOCK - from);
            let length =
                usize::try_from(to.end - offset).map_or(content.len(), |left| left.min(content.len()));
            let blocks: Vec<bool> = content[..length].chunks(BLOCK_BYTES).map(is_zero).collect();
            let mut start = 0;
            for run in blocks.chunk_by(|a, b| a == b) {
                let stop = length.min(start + run.len() * BLOCK_BYTES);
                if !run[0] {
                    (self.write)(offset + start as u64, &content[start..stop])?;
                    (start..stop).step_by(BLOCK_BYTES).for_each(|block| found(offset + block as u64));
                }
                start = stop;
            }
        }
        Ok(())
    }

    /// Whole blocks that one page of checksums covers. What cannot be read is zeros.
    async fn read(&mut self, file: &File, open: &Open<S::File>, blocks: Range<u64>) -> Vec<u8> {
        let length = usize::try_from((blocks.end - blocks.start) * BLOCK).expect("a page covers 4 MiB");
        let mut content = match self.storage.read(&open.content, blocks.start * BLOCK, length).await {
            Ok(content) => content.to_vec(),
            Err(error) => {
                self.doubt(error.to_string());
                Vec::new()
            }
        };
        content.resize(length, 0);
        if let Some((summer, sums, sums_at)) = &open.sums {
            let number = blocks.start / SUMS_PER_PAGE;
            let mut sums = Checksums::new(self.storage, sums, *sums_at, *summer);
            let page = sums.page(number).await.unwrap_or_default();
            let known = sums_in(&page).skip((blocks.start % SUMS_PER_PAGE) as usize);
            let may_be_punched = self.punched.contains(file);
            let differs = |(known, found)| {
                known != found && !summer.is_silent(known) && !(may_be_punched && found == 0)
            };
            if summer.may_accuse(number, &page) && known.zip(summer.sums(blocks.start, &content)).any(differs)
            {
                self.doubt(format!("{} has blocks that fail their checksum", file.path()));
            }
        }
        content
    }

    async fn open(&mut self, file: &File) -> Option<Open<S::File>> {
        if let Some(known) = self.open.get(file) {
            return known.clone();
        }
        if self.open.len() == OPEN_MAX {
            self.open.clear();
        }
        let opened = self.open_anew(file).await.map_err(|error| self.doubt(error.to_string())).ok();
        self.open.insert(file.clone(), opened.clone());
        opened
    }

    async fn open_anew(&mut self, file: &File) -> Result<Open<S::File>, StorageError> {
        let (storage, path) = (self.storage, file.path());
        let content = match file {
            File::Adopted { .. } => storage.open_origin(&path).await?,
            File::Layer(_) | File::Arena(..) => storage.open(&path, Access::Read).await?,
        };
        let stat = storage.stat_file(&content).await?;
        let (mut extents, mut sums) = (None, None);
        match *file {
            File::Layer(layer) => {
                if layer.epoch == Epoch::BEFORE_ALL {
                    extents = Extents::of_head(storage, layer.volume).await.ok().flatten();
                }
                let file = storage.open(&layer.sums_path(), Access::Read).await.ok();
                sums = file.map(|file| (Summer::of_layer(layer), file, 0));
            }
            File::Arena(term, arena) => {
                sums = Some((Summer::of_arena(term, arena), content.clone(), ARENA_SUMS_AT))
            }
            File::Adopted { volume, device, inode, .. } => {
                let is_copy = matches!(origin::owner(storage, volume).await, Ok(Owner::Other(_)));
                if is_copy || !stat.identity.is_still(Identity { device, inode }) {
                    self.doubt(format!(
                        "{path} and the pool may be of different times, since one of them is a copy"
                    ));
                }
            }
        }
        Ok(Open {
            content,
            size_bytes: stat.size_bytes,
            extents: extents.unwrap_or_else(Extents::all).into(),
            sums,
        })
    }
}
