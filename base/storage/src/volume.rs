//! What guest I/O needs of a driver, beyond [`Storage`].

use std::ops::Range;

use bytes::Bytes;

use crate::{Access, Capabilities, Result, Storage};

/// Identifies one run of a process: random bytes.
pub type Run = [u8; 16];

/// What [`VolumeStorage::extents`] ends with if the file has no more data.
pub const NO_MORE_DATA: Range<u64> = u64::MAX..u64::MAX;

/// A process that takes the writer lock of a volume. The server decides who may write. The lock only makes a new writer wait until
/// the last I/O of a dead one on the same host has landed.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Writer {
    /// The process.
    pub run: Run,
    /// Its node.
    pub node: String,
    /// Other processes may write the volume at the same time.
    pub is_one_of_several: bool,
}

/// A storage that holds the data of volumes.
///
/// A *data file* is one that [`Self::open_data`] or [`Self::create_data`] opened. [`Storage::write`] takes any byte range of it, and
/// overlapping changes through one handle take effect in the order in which they were first polled.
pub trait VolumeStorage: Storage {
    /// Opens a data file. An absolute path names an adopted origin, which must be a regular file or a block device.
    fn open_data(&self, path: &str, access: Access) -> impl Future<Output = Result<Self::File>> {
        self.open(path, access)
    }

    /// Creates a data file that must not exist. It belongs to the owner of its directory, whichever user creates it.
    fn create_data(&self, path: &str) -> impl Future<Output = Result<Self::File>> {
        self.create(path)
    }

    /// Opens a file for reads and for [`Storage::write_and_sync`] of whole blocks. The driver may bypass this host's cache for both.
    fn open_log(&self, path: &str) -> impl Future<Output = Result<Self::File>> {
        self.open(path, Access::ReadWrite)
    }

    /// The optional properties of one data file. An adopted origin may lie on other storage than the pool. `None` while they cannot
    /// be probed, as in a full pool.
    fn capabilities_of(&self, _file: &Self::File) -> impl Future<Output = Option<Capabilities>> {
        async { Some(self.capabilities()) }
    }

    /// Lets a copy on this host answer the reads of `file`. They still see every change through this storage, but those of others only
    /// if they ended before the file was opened, or before [`Self::expect_changes_of_others`].
    fn allow_local_reads(&self, _file: &Self::File) {}

    /// See [`Self::allow_local_reads`].
    fn expect_changes_of_others(&self) {}

    /// Fills `buf` from this host's cache, and returns the count, which is short only at the end of the file. `None` if the read
    /// would wait or fail; `buf` is then undefined.
    fn try_read(&self, _file: &Self::File, _offset: u64, _buf: &mut [u8]) -> Option<usize> {
        None
    }

    /// Writes into this host's cache. `false`, with nothing written, if that is likely to wait.
    ///
    /// # Errors
    /// As [`Storage::write`].
    fn try_write(&self, _file: &Self::File, _offset: u64, _data: &[u8]) -> Result<bool> {
        Ok(false)
    }

    /// As [`Storage::write`], and keeps a durable *note* of the range. A note never exists without its data, though a long write may
    /// leave notes of only some parts. `false` means that the data is written without a note. Only with
    /// [`Capabilities::keeps_notes`].
    ///
    /// After `true`, the note lasts until it is [dropped](Storage::drop_notes), except for the parts of its range that are zeroed.
    fn write_noted(&self, file: &Self::File, offset: u64, data: Bytes) -> impl Future<Output = Result<bool>> {
        async move { self.write(file, offset, data).await.map(|()| false) }
    }

    /// Makes a range read as zeros, by writing zeros if there is no faster way. Frees its space only if `may_punch`.
    fn zero(
        &self,
        file: &Self::File,
        bytes: Range<u64>,
        may_punch: bool,
    ) -> impl Future<Output = Result<()>> {
        async move {
            if may_punch && self.capabilities().punch {
                return self.punch(file, bytes.start, bytes.end - bytes.start).await;
            }
            for (offset, zeros) in zeros(bytes) {
                self.write(file, offset, zeros).await?;
            }
            Ok(())
        }
    }

    /// Frees the space of a range where that is possible. Each byte then reads as zero, or as before.
    fn discard(&self, file: &Self::File, bytes: Range<u64>) -> impl Future<Output = Result<()>> {
        self.punch(file, bytes.start, bytes.end - bytes.start)
    }

    /// The ranges that may hold data, in order, from `bytes.start` on. The list ends after `most` ranges, or with the first that
    /// reaches `bytes.end`, which may be [`NO_MORE_DATA`]. A long search may end it sooner, but not before its first range. Only for a
    /// file with [`Capabilities::holes`].
    fn extents(
        &self,
        file: &Self::File,
        bytes: Range<u64>,
        _most: usize,
    ) -> impl Future<Output = Result<Vec<Range<u64>>>> {
        async move {
            let rest = self.next_data(file, bytes.start).await?.map_or(NO_MORE_DATA, |start| start..u64::MAX);
            Ok(vec![rest])
        }
    }

    /// Makes the file at least `len` bytes long. Unlike [`Storage::set_len`], it cuts off nothing that another host has added.
    fn extend(&self, file: &Self::File, len: u64) -> impl Future<Output = Result<()>>;

    /// Sets single bytes to `value` and syncs. Other hosts may set neighbouring bytes at the same time.
    fn set_bytes_and_sync(
        &self,
        file: &Self::File,
        offsets: Vec<u64>,
        value: u8,
    ) -> impl Future<Output = Result<()>>;

    /// As [`Storage::sync`], and writes the file's length again, in case an earlier sync failed to.
    fn sync_with_length(&self, file: &Self::File) -> impl Future<Output = Result<()>>;

    /// As [`Self::sync_with_length`] for each of these files below the root, with few flushes of the device where that is possible.
    /// A failure counts for all of them, and for every other call of this method that runs at the same time.
    fn sync_together(&self, files: &[Self::File]) -> impl Future<Output = Result<()>> {
        sync_each(self, files)
    }

    /// As [`Storage::sync`], but leaves room for other files' I/O for as long as `has_time` returns true.
    fn sync_gently(
        &self,
        file: &Self::File,
        _has_time: impl Fn() -> bool,
    ) -> impl Future<Output = Result<()>> {
        self.sync(file)
    }

    /// Writes cached data out for as long as `has_time` returns true, so that the next sync is short. Success promises nothing. A
    /// failure counts as a failed sync.
    fn write_back(&self, file: &Self::File, has_time: impl Fn() -> bool) -> impl Future<Output = Result<()>>;

    /// After a failed sync: drops the data that the sync lost from this host's cache, so that reads show what the storage has.
    fn forget_unwritten(&self, file: &Self::File) -> impl Future<Output = ()>;

    /// Drops the file's clean pages from this host's cache, so that the next reads reach the device.
    fn evict(&self, _file: &Self::File) -> impl Future<Output = ()> {
        async {}
    }

    /// Tries to take the writer lock. If the process dies, the lock lasts until its last operation on this storage has ended.
    fn try_lock_writer(&self, file: &Self::File, writer: &Writer) -> impl Future<Output = Result<bool>>;

    /// Releases the writer lock. The caller has no write in flight.
    fn unlock_writer(&self, file: &Self::File) -> impl Future<Output = Result<()>> {
        self.unlock(file)
    }

    /// Whether I/O of a dead process may still land: of the writer `run`, or else of the holder of [`Storage::try_lock`]. The file is
    /// open for writing.
    fn may_be_written(&self, file: &Self::File, _run: Option<Run>) -> impl Future<Output = Result<bool>> {
        async move {
            let is_free = self.try_lock(file).await?;
            if is_free {
                self.unlock(file).await?;
            }
            Ok(!is_free)
        }
    }
}

pub(crate) async fn sync_each<S: VolumeStorage>(storage: &S, files: &[S::File]) -> Result<()> {
    let syncs = Vec::from_iter(files.iter().map(|file| storage.sync_with_length(file)));
    futures_util::future::join_all(syncs).await.into_iter().collect()
}

/// Zeros for a byte range, in pieces that are large enough to stream, each with its offset.
pub fn zeros(bytes: Range<u64>) -> impl Iterator<Item = (u64, Bytes)> {
    static ZEROS: std::sync::LazyLock<Bytes> =
        std::sync::LazyLock::new(|| crate::AlignedBuffer::new(1 << 20).freeze());
    bytes.clone().step_by(ZEROS.len()).map(move |at| {
        (at, ZEROS.slice(..usize::try_from(bytes.end - at).unwrap_or(usize::MAX).min(ZEROS.len())))
    })
}
