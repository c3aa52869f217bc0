//! Passes the board and a replica's files from a store to a client on its host.
//!
//! Descriptors travel over a socket of their own, each set with one byte. The store sends a permit's files before the permit, so the
//! client never waits for them.

use std::fs::File;
use std::io;
use std::os::fd::{AsFd, OwnedFd};
use std::sync::atomic::{AtomicBool, AtomicU64, AtomicUsize, Ordering};
use std::sync::{Arc, LazyLock};
use std::time::Duration;

use bytes::Bytes;
use csnap_transport::descriptors;
use futures_util::future::BoxFuture;
use memmap2::{MmapOptions, MmapRaw};
use rustix::fs::{MemfdFlags, SealFlags, fcntl_add_seals, memfd_create};
use rustix::net::{AddressFamily, SocketFlags, SocketType, socketpair};
use rustix::process::{Resource, getrlimit};
use tokio::io::Interest;
use tokio::net::UnixStream;
use tokio::sync::Notify;

use super::board::{Board, Words};
use super::direct::{Lent, LentFile};
use super::link::LOCAL_READ_WITHIN;
use crate::posix::{Engine, PosixFile};

/// With permits for more files, the store revokes all of them and begins again. Only the used part of the board takes memory.
const BOARD_SLOTS: usize = 1 << 16;
const WORD_BYTES: usize = size_of::<AtomicU64>();

/// Lent files take at most a quarter of the process's descriptors. Further files are read through the store.
static OPEN_MAX: LazyLock<u64> =
    LazyLock::new(|| getrlimit(Resource::Nofile).current.unwrap_or(u64::MAX) / 4);
static OPEN: AtomicUsize = AtomicUsize::new(0);

/// A mapping of a board. Its file is sealed against shrinking.
struct Mapping(MmapRaw);

impl Words for Mapping {
    fn count(&self) -> usize {
        self.0.len() / WORD_BYTES
    }

    #[allow(unsafe_code, reason = "atomics in memory that processes share")]
    fn word(&self, index: usize) -> &AtomicU64 {
        assert!(index < self.count(), "the word lies within the mapping");
        // SAFETY: a mapping begins at a page and lives as long as `self`, and every process accesses its words only as atomics.
        // A client only loads them, which needs no write permission on the processors that csnap supports.
        unsafe { AtomicU64::from_ptr(self.0.as_mut_ptr().cast::<u64>().add(index)) }
    }
}

fn board_of(mapping: MmapRaw) -> io::Result<Arc<Board>> {
    Board::new(Mapping(mapping)).map(Arc::new).ok_or(io::ErrorKind::InvalidData.into())
}

/// A store's board, with the descriptor that clients map.
pub struct SharedBoard {
    /// The store's own mapping.
    pub board: Arc<Board>,
    file: File,
}

impl SharedBoard {
    /// # Errors
    /// The process lacks memory or descriptors.
    pub fn new() -> io::Result<Self> {
        let file = File::from(memfd_create("csnap-board", MemfdFlags::CLOEXEC | MemfdFlags::ALLOW_SEALING)?);
        file.set_len((Board::words_for(BOARD_SLOTS) * WORD_BYTES) as u64)?;
        fcntl_add_seals(&file, SealFlags::SHRINK | SealFlags::GROW | SealFlags::SEAL)?;
        Ok(Self { board: board_of(MmapOptions::new().map_raw(&file)?)?, file })
    }
}

/// The store's end of the socket for descriptors.
pub struct Lender(OwnedFd);

impl Lender {
    /// Sends the other end and the board as the first byte of a new connection.
    pub(super) fn offer(connection: &UnixStream, board: &SharedBoard) -> io::Result<Self> {
        let flags = SocketFlags::CLOEXEC | SocketFlags::NONBLOCK;
        let (ours, theirs) = socketpair(AddressFamily::UNIX, SocketType::SEQPACKET, flags, None)?;
        descriptors::send(connection, &[0], &[theirs.as_fd(), board.file.as_fd()])?;
        Ok(Self(ours))
    }

    /// Sends a file's data and checksums. The byte says whether their file system suits io_uring.
    ///
    /// # Errors
    /// Nothing was sent, so the permit must not follow.
    pub fn lend(&self, [data, sums]: &[PosixFile; 2]) -> io::Result<()> {
        descriptors::send(&self.0, &[data.is_on_ring().into()], &[data.fd(), sums.fd()]).map(drop)
    }
}

/// The client's end.
pub(super) struct Borrower {
    socket: OwnedFd,
    board: Arc<Board>,
    disk: Arc<Health>,
    /// Reads what the page cache lacks. Without it, the client asks for no permits.
    pub(super) engine: Option<Engine>,
}

/// Ends the connection once a direct read has taken too long.
#[derive(Default)]
struct Health {
    is_slow: AtomicBool,
    slowed: Notify,
}

impl Borrower {
    pub(super) async fn accept(connection: &UnixStream) -> io::Result<Self> {
        let received =
            connection.async_io(Interest::READABLE, || descriptors::receive(connection, &mut [0])).await?;
        let [socket, board] = received.descriptors.try_into().map_err(|_| io::ErrorKind::InvalidData)?;
        Ok(Self {
            socket,
            board: board_of(MmapOptions::new().map_raw_read_only(&board)?)?,
            disk: Arc::default(),
            engine: None,
        })
    }

    /// The files of the permit that has just arrived.
    pub(super) fn take(&self) -> Option<Lent> {
        let (engine, mut is_on_ring) = (self.engine.as_ref()?, [0]);
        let files: [OwnedFd; 2] =
            descriptors::receive(&self.socket, &mut is_on_ring).ok()?.descriptors.try_into().ok()?;
        if OPEN.load(Ordering::Relaxed) as u64 >= *OPEN_MAX {
            return None;
        }
        let [data, sums] = files.map(|fd| {
            OPEN.fetch_add(1, Ordering::Relaxed);
            Box::new(ReplicaFile(PosixFile::lent(engine, fd, is_on_ring == [1]), Arc::clone(&self.disk)))
        });
        Some(Lent { board: Arc::clone(&self.board), data, sums })
    }

    /// Ends when the replica's disk has turned out to be slow.
    pub(super) fn slowed(&self) -> impl Future<Output = ()> + use<> {
        let disk = Arc::clone(&self.disk);
        async move {
            if !disk.is_slow.load(Ordering::Relaxed) {
                disk.slowed.notified().await;
            }
        }
    }
}

struct ReplicaFile(PosixFile, Arc<Health>);

impl Drop for ReplicaFile {
    fn drop(&mut self) {
        OPEN.fetch_sub(1, Ordering::Relaxed);
    }
}

impl ReplicaFile {
    async fn read_within(&self, offset: u64, len: usize, timeout: Duration) -> Option<Bytes> {
        tokio::runtime::Handle::try_current().ok()?;
        let read = tokio::time::timeout(timeout, self.0.read_lent(offset, len)).await;
        if read.is_err() {
            self.1.is_slow.store(true, Ordering::Relaxed);
            self.1.slowed.notify_one();
        }
        read.ok()?.ok()
    }
}

impl LentFile for ReplicaFile {
    fn try_read(&self, offset: u64, buf: &mut [u8]) -> Option<usize> {
        self.0.try_read_cached(offset, buf)
    }

    fn read(&self, offset: u64, len: usize) -> BoxFuture<'_, Option<Bytes>> {
        Box::pin(self.read_within(offset, len, LOCAL_READ_WITHIN))
    }
}
