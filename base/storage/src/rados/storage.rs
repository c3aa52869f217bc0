//! [`RadosStorage`] and its implementation of the storage traits.

use std::ops::Range;

use bytes::Bytes;
use rustix::io::Errno;

use super::connection::Connection;
use super::file::Handle;
use super::names::Entry;
use super::operation::Objects;
use super::{Address, Outcome, RadosFile, error, explained};
use crate::handles::Lock;
use crate::{
    Access, Capabilities, FREE_BYTES_UNKNOWN, Fate, Identity, NO_MORE_DATA, Result, Run, Stat, Storage,
    VolumeStorage, Writer,
};

/// A namespace of a Ceph pool. Clones are the same storage.
#[derive(Clone)]
pub struct RadosStorage {
    pub(super) objects: Objects,
}

impl RadosStorage {
    /// Holes and allocation are known only in whole objects. That finds the data of a sparse file, but is no measure of a layer's space.
    pub const CAPABILITIES: Capabilities =
        Capabilities { reserve: false, zero: false, allocation: false, fence: true, ..Capabilities::ALL };

    /// Opens the storage, for at most so many operations at once. All storages of a process share one connection.
    ///
    /// # Errors
    /// If librados is missing, or Ceph cannot be reached or refuses.
    pub async fn open(address: &Address, operations_max: usize) -> Result<Self> {
        Ok(Self { objects: Objects::new(Connection::to(address).await?, operations_max) })
    }

    /// Whether a server, active or standby, runs on the pool. A frozen one is not noticed.
    ///
    /// # Errors
    /// If Ceph refuses.
    pub async fn has_servers(&self) -> Result<bool> {
        self.objects.connection.has_watchers().await.map_err(|errno| error("news", "notify", errno))
    }

    async fn open_file(&self, path: &str, access: Access, is_data: bool) -> Result<RadosFile> {
        if path.starts_with('/') {
            return Err(explained(
                path,
                "open",
                Errno::OPNOTSUPP,
                "a RADOS pool cannot adopt an origin; copy it with --from",
            ));
        }
        let id = at(path, "open", self.objects.look_up(path).await.and_then(Entry::file))?;
        let size = at(path, "open", self.objects.size(id).await)?;
        Ok(self.objects.handle(id, path, size, access == Access::ReadWrite, is_data))
    }

    async fn create_file(&self, path: &str, is_data: bool) -> Result<RadosFile> {
        let id = at(path, "create", self.objects.create_header().await)?;
        let named = self.objects.insert(path, Entry::File(id)).await;
        if named.is_err() {
            let _ = self.objects.remove_file(id).await;
        }
        at(path, "create", named.map(|()| self.objects.handle(id, path, 0, true, is_data)))
    }

    async fn stat_of(&self, id: u64, size_bytes: u64) -> Outcome<Stat> {
        let allocated_bytes = self.objects.allocated_bytes(id, size_bytes).await?;
        Ok(Stat { size_bytes, allocated_bytes, identity: Identity { device: 0, inode: id }, is_dir: false })
    }

    /// Removes a file that has no name, unless this process has it open.
    async fn collect(&self, id: u64) -> Outcome<()> {
        if !self.objects.connection.files.is_open(id) {
            self.objects.remove_file(id).await?;
            self.objects.forget_garbage(id).await?;
        }
        Ok(())
    }

    /// What is left stays listed for [`Storage::collect_garbage`].
    async fn try_collect(&self, orphan: Option<u64>) {
        if let Some(id) = orphan {
            let _ = self.collect(id).await;
        }
    }
}

fn at<T>(path: &str, what: &'static str, outcome: Outcome<T>) -> Result<T> {
    outcome.map_err(|errno| error(path, what, errno))
}

fn writable<'a>(file: &'a RadosFile, what: &'static str) -> Result<&'a Handle> {
    if file.0.may_write { Ok(&file.0) } else { Err(error(&file.0.path, what, Errno::BADF)) }
}

impl Storage for RadosStorage {
    type File = RadosFile;
    type Dir = ();

    fn capabilities(&self) -> Capabilities {
        Self::CAPABILITIES
    }

    async fn open(&self, path: &str, access: Access) -> Result<RadosFile> {
        self.open_file(path, access, false).await
    }

    async fn open_origin(&self, path: &str) -> Result<RadosFile> {
        self.open_file(&format!("/{}", path.trim_start_matches('/')), Access::Read, true).await
    }

    async fn create(&self, path: &str) -> Result<RadosFile> {
        self.create_file(path, false).await
    }

    async fn create_dir(&self, path: &str) -> Result<()> {
        at(path, "mkdir", self.objects.insert(path, Entry::Directory).await)
    }

    async fn list(&self, path: &str) -> Result<Vec<String>> {
        at(path, "list", self.objects.list(path).await)
    }

    async fn stat(&self, path: &str) -> Result<Stat> {
        let stat = async {
            match self.objects.look_up(path).await? {
                Entry::File(id) => self.stat_of(id, self.objects.size(id).await?).await,
                Entry::Directory => Ok(Stat {
                    size_bytes: 0,
                    allocated_bytes: 0,
                    identity: Identity { device: 0, inode: 0 },
                    is_dir: true,
                }),
            }
        };
        at(path, "stat", stat.await.map_err(|errno| if errno == Errno::STALE { Errno::NOENT } else { errno }))
    }

    async fn stat_file(&self, file: &RadosFile) -> Result<Stat> {
        let size = at(&file.0.path, "stat", self.objects.refresh_size(&file.0).await)?;
        at(&file.0.path, "stat", self.stat_of(file.0.id, size).await)
    }

    async fn unlink(&self, path: &str) -> Result<()> {
        self.try_collect(at(path, "unlink", self.objects.unlink(path).await)?).await;
        Ok(())
    }

    async fn remove_dir(&self, path: &str) -> Result<()> {
        at(path, "rmdir", self.objects.remove_dir(path).await)
    }

    async fn link(&self, from: &str, to: &str) -> Result<()> {
        at(to, "link", self.objects.link(from, to).await)
    }

    async fn rename(&self, from: &str, to: &str) -> Result<()> {
        self.try_collect(at(from, "rename", self.objects.rename(from, to).await)?).await;
        Ok(())
    }

    async fn open_dir(&self, path: &str) -> Result<()> {
        at(path, "open", self.objects.expect_directory(path).await)
    }

    async fn sync_dir(&self, (): &()) -> Result<()> {
        Ok(())
    }

    async fn read(&self, file: &RadosFile, offset: u64, len: usize) -> Result<Bytes> {
        at(&file.0.path, "read", self.objects.read_file(&file.0, offset, len).await)
    }

    fn read_now(&self, file: &RadosFile, offset: u64, len: usize) -> Result<Bytes> {
        // With slots of its own: tasks of this very thread may be next in line for the others.
        let objects = Objects::new(self.objects.connection, 1);
        at(&file.0.path, "read", crate::wait::block_on(objects.read_file(&file.0, offset, len)))
    }

    async fn next_data(&self, file: &RadosFile, offset: u64) -> Result<Option<u64>> {
        let extents = at(&file.0.path, "seek", self.objects.extents(&file.0, offset, 1).await)?;
        Ok(extents.into_iter().find(|extent| *extent != NO_MORE_DATA).map(|extent| extent.start))
    }

    async fn next_data_each(&self, file: &RadosFile, offsets: Vec<u64>) -> Result<Vec<Option<u64>>> {
        let mut extents = at(&file.0.path, "seek", self.objects.extents(&file.0, 0, usize::MAX).await)?;
        extents.pop();
        let next = |offset: u64| {
            Some(offset.max(extents.get(extents.partition_point(|extent| extent.end <= offset))?.start))
        };
        Ok(offsets.into_iter().map(next).collect())
    }

    async fn write(&self, file: &RadosFile, offset: u64, data: Bytes) -> Result<()> {
        at(
            &file.0.path,
            "write",
            self.objects.write_file(writable(file, "write")?, offset, data, false).await,
        )
    }

    async fn notes(&self, file: &RadosFile) -> Result<Vec<Range<u64>>> {
        at(&file.0.path, "read notes", self.objects.notes(&file.0).await)
    }

    async fn drop_notes(&self, file: &RadosFile, ranges: Vec<Range<u64>>) -> Result<()> {
        let mut slots = file.0.notes.lock();
        ranges.iter().for_each(|bytes| slots.free(bytes));
        Ok(())
    }

    async fn sync(&self, _file: &RadosFile) -> Result<()> {
        Ok(())
    }

    async fn set_len(&self, file: &RadosFile, len: u64) -> Result<()> {
        at(&file.0.path, "truncate", self.objects.set_len(writable(file, "truncate")?, len).await)
    }

    async fn reserve(&self, _file: &RadosFile, _offset: u64, _len: u64) -> Result<()> {
        Ok(())
    }

    async fn punch(&self, file: &RadosFile, offset: u64, len: u64) -> Result<()> {
        at(
            &file.0.path,
            "punch",
            self.objects.punch(writable(file, "punch")?, offset..offset.saturating_add(len)).await,
        )
    }

    async fn try_lock(&self, file: &RadosFile) -> Result<bool> {
        Ok(file.0.opened.try_lock(Lock(None)))
    }

    async fn unlock(&self, file: &RadosFile) -> Result<()> {
        file.0.opened.unlock();
        Ok(())
    }

    async fn free_bytes(&self) -> Result<u64> {
        Ok(self.objects.connection.free_bytes().await.unwrap_or(FREE_BYTES_UNKNOWN))
    }

    async fn register(&self, run: Run) -> Result<()> {
        self.objects.register(run).await
    }

    async fn fence(&self, run: Run, fate: Fate) -> Result<()> {
        self.objects.fence(run, fate).await
    }

    async fn learn_fences(&self) -> Result<()> {
        at("OSD map", "update", self.objects.connection.wait_for_latest_map().await)
    }

    async fn enforce_fences(&self, file: &RadosFile) -> Result<()> {
        at(&file.0.path, "read", self.objects.touch_all(&file.0).await)
    }

    fn announce(&self) {
        self.objects.connection.announce();
    }

    fn listen(&self) -> bool {
        self.objects.connection.watch()
    }

    async fn announcement(&self) {
        self.objects.connection.next_news().await;
    }

    async fn collect_garbage(&self) -> Result<()> {
        for id in at("names", "list", self.objects.garbage().await)? {
            at("names", "remove", self.collect(id).await)?;
        }
        Ok(())
    }
}

impl VolumeStorage for RadosStorage {
    async fn open_data(&self, path: &str, access: Access) -> Result<RadosFile> {
        self.open_file(path, access, true).await
    }

    async fn create_data(&self, path: &str) -> Result<RadosFile> {
        self.create_file(path, true).await
    }

    async fn extents(&self, file: &RadosFile, bytes: Range<u64>, most: usize) -> Result<Vec<Range<u64>>> {
        let mut extents = at(&file.0.path, "seek", self.objects.extents(&file.0, bytes.start, most).await)?;
        extents.truncate(extents.partition_point(|extent| extent.end < bytes.end) + 1);
        Ok(extents)
    }

    async fn write_noted(&self, file: &RadosFile, offset: u64, data: Bytes) -> Result<bool> {
        let written = self.objects.write_file(writable(file, "write")?, offset, data, true).await;
        at(&file.0.path, "write", written).map(|()| true)
    }

    async fn extend(&self, file: &RadosFile, len: u64) -> Result<()> {
        at(&file.0.path, "extend", self.objects.extend(writable(file, "extend")?, len, Vec::new()).await)
    }

    async fn set_bytes_and_sync(&self, file: &RadosFile, offsets: Vec<u64>, value: u8) -> Result<()> {
        for offset in offsets {
            self.write(file, offset, vec![value].into()).await?;
        }
        Ok(())
    }

    async fn sync_with_length(&self, _file: &RadosFile) -> Result<()> {
        Ok(())
    }

    async fn write_back(&self, _file: &RadosFile, _has_time: impl Fn() -> bool) -> Result<()> {
        Ok(())
    }

    async fn forget_unwritten(&self, _file: &RadosFile) {}

    /// The server admits a writer only after it has fenced a dead one, so there is no other process to wait for.
    async fn try_lock_writer(&self, file: &RadosFile, writer: &Writer) -> Result<bool> {
        Ok(writer.is_one_of_several || file.0.opened.try_lock(Lock(Some(writer.run))))
    }

    async fn may_be_written(&self, file: &RadosFile, run: Option<Run>) -> Result<bool> {
        Ok(file.0.opened.is_locked_as(Lock(run)))
    }
}
