//! A node's view of the simulated disk: [`SimStorage`] implements [`Storage`].

use std::cell::RefCell;
use std::future::Future;
use std::pin::Pin;
use std::rc::{Rc, Weak};
use std::task::{Context, Poll};

use bytes::Bytes;

use super::dir::Inode;
use super::operation::{Answer, Operation};
use super::world::{HandleId, Incarnation, Slot, World};
use super::{Caching, SimNode};
use crate::fresh::{self, HostCache};
use crate::{Access, Capabilities, Fate, Result, Run, Stat, Storage, StorageError, VolumeStorage, Writer};

/// One node's storage, in one life of that node. After the node was killed, or the power was lost, its operations
/// never complete: whoever waits for them is dead.
#[derive(Clone)]
pub struct SimStorage {
    world: Rc<RefCell<World>>,
    node: SimNode,
    incarnation: Incarnation,
    /// Empty, or a directory with a `/` at its end.
    root: String,
}

/// An open file of a [`SimStorage`].
#[derive(Clone)]
pub struct SimFile(Rc<OpenFile>);

/// An open directory of a [`SimStorage`].
#[derive(Clone)]
pub struct SimDir(SimFile);

impl SimDir {
    pub(super) fn new(directory: SimFile) -> Self {
        Self(directory)
    }

    pub(super) fn handle(&self) -> HandleId {
        self.0.handle()
    }

    pub(super) fn inode(&self) -> Inode {
        self.0.inode()
    }

    pub(super) fn path(&self) -> &str {
        self.0.path()
    }
}

struct OpenFile {
    world: Weak<RefCell<World>>,
    handle: HandleId,
    inode: Inode,
    path: String,
    access: Access,
}

impl Drop for OpenFile {
    fn drop(&mut self) {
        if let Some(world) = self.world.upgrade() {
            world.borrow_mut().close(self.handle);
        }
    }
}

impl SimFile {
    pub(super) fn new(
        world: Weak<RefCell<World>>,
        handle: HandleId,
        inode: Inode,
        path: &str,
        access: Access,
    ) -> Self {
        Self(Rc::new(OpenFile { world, handle, inode, path: path.to_owned(), access }))
    }

    pub(super) fn handle(&self) -> HandleId {
        self.0.handle
    }

    pub(super) fn inode(&self) -> Inode {
        self.0.inode
    }

    pub(super) fn access(&self) -> Access {
        self.0.access
    }

    pub(super) fn path(&self) -> &str {
        &self.0.path
    }
}

impl SimStorage {
    pub(super) fn new(world: Rc<RefCell<World>>, node: SimNode, root: &str) -> Self {
        let incarnation = world.borrow_mut().join(node);
        let root = root.trim_matches('/');
        let root = if root.is_empty() { String::new() } else { format!("{root}/") };
        Self { world, node, incarnation, root }
    }

    fn path(&self, path: &str) -> String {
        format!("{}{path}", self.root)
    }

    async fn locate(&self, path: &str) -> String {
        fresh::before_lookup(self, path).await;
        self.path(path)
    }

    fn submit(&self, operation: Operation) -> Submission<'_> {
        Submission { storage: self, step: Step::New(operation) }
    }

    async fn unit(&self, operation: Operation) -> Result<()> {
        match self.submit(operation).await? {
            Answer::Unit => Ok(()),
            _ => unreachable!("the operation answers nothing"),
        }
    }

    async fn file(&self, operation: Operation) -> Result<SimFile> {
        match self.submit(operation).await? {
            Answer::File(file) => Ok(file),
            _ => unreachable!("opening answers a file"),
        }
    }

    async fn stat_of(&self, operation: Operation) -> Result<Stat> {
        match self.submit(operation).await? {
            Answer::Stat(stat) => Ok(stat),
            _ => unreachable!("stat answers a stat"),
        }
    }
}

/// An operation on its way. It is submitted by the first poll; dropped after that, it completes nevertheless, as on a
/// real kernel.
struct Submission<'a> {
    storage: &'a SimStorage,
    step: Step,
}

enum Step {
    New(Operation),
    InFlight(Rc<RefCell<Slot>>),
    Dead,
}

impl Future for Submission<'_> {
    type Output = Result<Answer>;

    fn poll(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Self::Output> {
        let storage = self.storage;
        let slot = match std::mem::replace(&mut self.step, Step::Dead) {
            Step::New(operation) => {
                let mut world = storage.world.borrow_mut();
                if world.incarnation(storage.node) != storage.incarnation {
                    return Poll::Pending;
                }
                if !world.stepped {
                    let answer = world.perform_now(storage.node, &operation);
                    // The operation may hold the last handle of its file, which asks for the world when it goes.
                    drop(world);
                    return Poll::Ready(answer);
                }
                world.submit(storage.node, operation)
            }
            Step::InFlight(slot) => slot,
            Step::Dead => return Poll::Pending,
        };
        if let Some(answer) = slot.borrow_mut().answer.take() {
            return Poll::Ready(answer);
        }
        slot.borrow_mut().waker = Some(context.waker().clone());
        self.step = Step::InFlight(slot);
        Poll::Pending
    }
}

impl HostCache for SimStorage {
    fn may_be_stale(&self) -> bool {
        self.world.borrow().state.caching == Caching::Stale
    }

    async fn refresh_dir(&self, dir: &str) -> Result<()> {
        let path = self.path(dir);
        let is_known = self.world.borrow_mut().caches.entry(self.node).or_default().refresh_dir(&path);
        if is_known { Ok(()) } else { Err(StorageError::NotFound { path }) }
    }

    async fn refresh_size(&self, file: &SimFile) -> Result<u64> {
        let World { caches, state, .. } = &mut *self.world.borrow_mut();
        if !state.has_file(file.inode()) {
            return Ok(0); // The node is dead, and its next operation never completes.
        }
        caches.entry(self.node).or_default().refresh_size(state, file.inode());
        Ok(state.file(file.inode()).size())
    }
}

impl Storage for SimStorage {
    type File = SimFile;
    type Dir = SimDir;

    fn capabilities(&self) -> Capabilities {
        self.world.borrow().state.capabilities
    }

    async fn open(&self, path: &str, access: Access) -> Result<SimFile> {
        self.file(Operation::Open { path: self.locate(path).await, access }).await
    }

    /// Absolute paths lie in the same tree as all others, from the disk's root.
    async fn open_origin(&self, path: &str) -> Result<SimFile> {
        self.file(Operation::Open { path: path.to_owned(), access: Access::Read }).await
    }

    async fn create(&self, path: &str) -> Result<SimFile> {
        self.file(Operation::Create { path: self.locate(path).await }).await
    }

    async fn create_dir(&self, path: &str) -> Result<()> {
        self.unit(Operation::CreateDir { path: self.locate(path).await }).await
    }

    async fn list(&self, path: &str) -> Result<Vec<String>> {
        let list = Operation::List { path: self.locate(path).await };
        if self.may_be_stale() {
            self.refresh_dir(path).await?;
        }
        match self.submit(list).await? {
            Answer::Names(names) => Ok(names),
            _ => unreachable!("list answers names"),
        }
    }

    async fn stat(&self, path: &str) -> Result<Stat> {
        self.stat_of(Operation::Stat { path: self.locate(path).await }).await
    }

    async fn stat_file(&self, file: &SimFile) -> Result<Stat> {
        if self.may_be_stale() {
            self.refresh_size(file).await?;
        }
        self.stat_of(Operation::StatFile { file: file.clone() }).await
    }

    async fn unlink(&self, path: &str) -> Result<()> {
        self.unit(Operation::Unlink { path: self.locate(path).await }).await
    }

    async fn remove_dir(&self, path: &str) -> Result<()> {
        self.unit(Operation::RemoveDir { path: self.locate(path).await }).await
    }

    async fn link(&self, from: &str, to: &str) -> Result<()> {
        self.unit(Operation::Link { from: self.locate(from).await, to: self.locate(to).await }).await
    }

    async fn rename(&self, from: &str, to: &str) -> Result<()> {
        self.unit(Operation::Rename { from: self.locate(from).await, to: self.locate(to).await }).await
    }

    async fn open_dir(&self, path: &str) -> Result<SimDir> {
        match self.submit(Operation::OpenDir { path: self.locate(path).await }).await? {
            Answer::Dir(dir) => Ok(dir),
            _ => unreachable!("opening a directory answers a directory"),
        }
    }

    async fn sync_dir(&self, dir: &SimDir) -> Result<()> {
        self.unit(Operation::SyncDir { dir: dir.clone() }).await
    }

    async fn read(&self, file: &SimFile, offset: u64, len: usize) -> Result<Bytes> {
        let read = || async {
            match self.submit(Operation::Read { file: file.clone(), offset, len }).await? {
                Answer::Bytes(bytes) => Ok(bytes),
                _ => unreachable!("read answers bytes"),
            }
        };
        fresh::read(self, file, (offset, len), read).await
    }

    fn read_now(&self, file: &SimFile, offset: u64, len: usize) -> Result<Bytes> {
        let operation = Operation::Read { file: file.clone(), offset, len };
        // The operation may hold the last handle of its file, which asks for the world when it goes.
        let answer = self.world.borrow_mut().perform_now(self.node, &operation);
        match answer? {
            Answer::Bytes(bytes) => Ok(bytes),
            _ => unreachable!("read answers bytes"),
        }
    }

    async fn write(&self, file: &SimFile, offset: u64, data: Bytes) -> Result<()> {
        self.unit(Operation::Write { file: file.clone(), offset, data, is_noted: false }).await
    }

    async fn sync(&self, file: &SimFile) -> Result<()> {
        self.unit(Operation::Sync { file: file.clone() }).await
    }

    async fn set_len(&self, file: &SimFile, len: u64) -> Result<()> {
        self.unit(Operation::SetLen { file: file.clone(), len }).await
    }

    async fn reserve(&self, file: &SimFile, offset: u64, len: u64) -> Result<()> {
        self.unit(Operation::Reserve { file: file.clone(), offset, len }).await
    }

    async fn next_data(&self, file: &SimFile, offset: u64) -> Result<Option<u64>> {
        match self.submit(Operation::NextData { file: file.clone(), offset }).await? {
            Answer::Offset(next) => Ok(next),
            _ => unreachable!("a search answers an offset"),
        }
    }

    async fn punch(&self, file: &SimFile, offset: u64, len: u64) -> Result<()> {
        self.unit(Operation::Punch { file: file.clone(), offset, len }).await
    }

    async fn try_lock(&self, file: &SimFile) -> Result<bool> {
        match self.submit(Operation::TryLock { file: file.clone() }).await? {
            Answer::Flag(taken) => Ok(taken),
            _ => unreachable!("locking answers whether it took the lock"),
        }
    }

    async fn unlock(&self, file: &SimFile) -> Result<()> {
        self.unit(Operation::Unlock { file: file.clone() }).await
    }

    async fn free_bytes(&self) -> Result<u64> {
        match self.submit(Operation::FreeBytes).await? {
            Answer::Count(bytes) => Ok(bytes),
            _ => unreachable!("the question is answered with a count"),
        }
    }

    /// Takes no time.
    async fn register(&self, run: Run) -> Result<()> {
        self.world.borrow_mut().fences.registered.insert(run, self.node);
        Ok(())
    }

    async fn fence(&self, run: Run, fate: Fate) -> Result<()> {
        if fate == Fate::Finished { Ok(()) } else { self.unit(Operation::Fence { run }).await }
    }

    async fn learn_fences(&self) -> Result<()> {
        if self.capabilities().fence { self.unit(Operation::LearnFences).await } else { Ok(()) }
    }

    async fn notes(&self, file: &SimFile) -> Result<Vec<std::ops::Range<u64>>> {
        self.read(file, 0, 1).await?;
        Ok(self.world.borrow().fences.notes.get(&file.inode()).cloned().unwrap_or_default())
    }

    async fn enforce_fences(&self, file: &SimFile) -> Result<()> {
        self.read(file, 0, 1).await.map(drop)
    }
}

/// Writes are whole blocks here, as guests of the simulation make them. Nothing is ever cached.
impl VolumeStorage for SimStorage {
    async fn write_noted(&self, file: &SimFile, offset: u64, data: Bytes) -> Result<bool> {
        self.unit(Operation::Write { file: file.clone(), offset, data, is_noted: true }).await.map(|()| true)
    }

    async fn extend(&self, file: &SimFile, len: u64) -> Result<()> {
        self.unit(Operation::Extend { file: file.clone(), len }).await
    }

    async fn set_bytes_and_sync(&self, file: &SimFile, offsets: Vec<u64>, value: u8) -> Result<()> {
        for offset in offsets {
            self.unit(Operation::SetByte { file: file.clone(), offset, value }).await?;
        }
        let synced = self.sync(file).await;
        if synced.is_err() {
            self.forget_unwritten(file).await;
        }
        synced
    }

    async fn sync_with_length(&self, file: &SimFile) -> Result<()> {
        self.extend(file, 0).await?;
        self.sync(file).await
    }

    /// Takes time, and makes nothing durable.
    async fn write_back(&self, file: &SimFile, _has_time: impl Fn() -> bool) -> Result<()> {
        self.stat_file(file).await.map(drop)
    }

    async fn forget_unwritten(&self, file: &SimFile) {
        let state = &mut self.world.borrow_mut().state;
        if state.has_file(file.inode()) {
            state.file_mut(file.inode()).forget_unwritten();
        }
    }

    /// A killed node leaves no I/O in flight, so one of several writers needs no lock.
    async fn try_lock_writer(&self, file: &SimFile, writer: &Writer) -> Result<bool> {
        Ok(writer.is_one_of_several || self.try_lock(file).await?)
    }
}
