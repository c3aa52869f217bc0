//! How volumes are attached.

use std::path::{Path, PathBuf};
use std::sync::Arc;

use csnap_keys::{Cipher, Home, KeyError};
use csnap_proto::message::label::{KEY, Labels};
use csnap_proto::message::volume::Geometry;
use csnap_proto::{InstanceId, Name, Term, VolumeId, redo};
use csnap_storage::Capabilities;
use csnap_storage::pool::{self, PoolStorage};
use csnap_storage::posix::{Backend, Engine, probe};
use tokio::runtime::Handle;
use tokio::sync::watch;

use super::link::ServerSource;
use crate::core::{Canaries, IoFailure, RequestError, UNIQUE_CACHE_BYTES, WRITEBACK_BYTES};

/// With whom a volume is written; they all say the same.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Sharing {
    /// With nobody.
    Alone,
    /// One node at a time: see [`Volume::wanted`](super::Volume::wanted).
    InTurn,
    /// Several nodes at the same time, as a disk that they all see: what is over on one is read by all, and is durable with a
    /// flush on any. Changes are of whole blocks of 4 KiB.
    Multi,
}

/// How volumes are attached; one for all of a process.
#[derive(Clone, Debug)]
pub struct ClientConfig {
    /// Where connected server sockets come from.
    pub source: ServerSource,
    /// The newest term that serves, as far as this process is told. Without such news a frozen server is waited for until it has left
    /// a Renew unanswered.
    pub serves: watch::Receiver<Term>,
    /// The pool's directory on this node, or its address.
    pub pool: PathBuf,
    /// Several hosts use the pool: direct I/O.
    pub shared: bool,
    /// Node of this process, for people.
    pub node: Name,
    /// This run of this process.
    pub instance: InstanceId,
    /// With whom volumes are written.
    pub sharing: Sharing,
    /// Snapshots are read with three messages instead of four: the server locks what is read where the volume's writer may want
    /// it next, who waits for a reader that does not go on.
    pub locks_reads: bool,
    /// A read fails if the checksums of its layer are corrupt. Whatever makes a copy sets this.
    pub demands_checksums: bool,
    /// Bound of what is kept of the chunks of one volume or snapshot, bytes.
    pub unique_cache_bytes: usize,
    /// Fewest written bytes after which writeback is started; 0 for never.
    pub writeback_bytes: u64,
    /// Where writers of thin volumes keep redo files for the agent of this node; if nowhere, what was not flushed may be lost with
    /// this process.
    pub redo: Option<PathBuf>,
    /// The volume that is read and written as plaintext. Without it, an attachment has the bytes as they are stored.
    pub cipher: Option<(VolumeId, Arc<Cipher>)>,
    /// Deliberate breaks, for tests of the tests.
    pub canaries: Canaries,
}

impl ClientConfig {
    /// With defaults for everything that has one.
    #[must_use]
    pub fn new(source: ServerSource, pool: PathBuf, node: Name, instance: InstanceId) -> Self {
        let ServerSource::Agents(agents) = &source;
        let redo = agents.last().map(|agent| redo::directory(agent));
        Self {
            source,
            serves: watch::channel(Term(0)).1,
            redo,
            pool,
            shared: false,
            node,
            instance,
            sharing: Sharing::Alone,
            locks_reads: false,
            demands_checksums: false,
            unique_cache_bytes: UNIQUE_CACHE_BYTES,
            writeback_bytes: WRITEBACK_BYTES,
            cipher: None,
            canaries: Canaries::default(),
        }
    }

    /// For attaching a volume with these labels, or one of its snapshots, as plaintext.
    ///
    /// # Errors
    /// It is encrypted, and this host cannot open its key.
    pub async fn unlocking(&self, volume: VolumeId, labels: &Labels) -> Result<Self, KeyError> {
        let Some(label) = labels.get(KEY) else { return Ok(self.clone()) };
        let ServerSource::Agents(agents) = &self.source;
        let home = Home::of(agents.last().and_then(|socket| socket.parent()).unwrap_or(Path::new("")));
        let pool = PoolStorage::open_briefly(&self.pool, self.shared).await?;
        let key = csnap_keys::pool::unlock(&pool, label.parse()?, &home).await?;
        Ok(Self { cipher: Some((volume, Arc::new(Cipher::new(&key)))), ..self.clone() })
    }

    /// What the pool's file system can do. The first call in a process blocks for a probe.
    ///
    /// # Errors
    /// The probe could not run, as in a full pool.
    pub fn capabilities(&self) -> std::io::Result<Capabilities> {
        let fixed = pool::Location::of(&self.pool).ok().and_then(|location| location.capabilities());
        fixed.map_or_else(|| probe::capabilities_at(&self.pool, self.shared), Ok)
    }

    /// Whether this host's page cache can answer reads: of the pool's own files, or of a replica's.
    #[must_use]
    pub fn reads_from_cache(&self) -> bool {
        !self.shared || matches!(pool::Location::of(&self.pool), Ok(pool::Location::Replicated(_)))
    }

    /// Opens the pool for one volume.
    pub(super) async fn open_pool(&self, reactor: &Reactor) -> Result<PoolStorage, RequestError> {
        Ok(PoolStorage::open_on(&reactor.engine, &self.pool, self.shared).await.map_err(IoFailure::from)?)
    }

    /// Direct I/O cannot end a file within a sector.
    pub(super) fn check_size(&self, geometry: &Geometry) -> Result<(), RequestError> {
        match self.shared && !geometry.size_bytes.is_multiple_of(512) {
            true => Err(RequestError::Invalid(
                "a volume of a shared pool must be a multiple of 512 bytes in size",
            )),
            false => Ok(()),
        }
    }
}

/// Where an attachment runs. Attachments on one reactor submit their I/O together.
#[derive(Clone, Debug)]
pub struct Reactor {
    /// Runs its tasks; has time and I/O enabled.
    pub runtime: Handle,
    /// Does its I/O.
    pub engine: Engine,
}

impl Reactor {
    /// The current runtime, with an engine of its own.
    ///
    /// # Errors
    /// `backend` asks for io_uring, which is not available.
    pub fn current(backend: Backend) -> Result<Self, RequestError> {
        Ok(Self { runtime: Handle::current(), engine: Engine::new(backend).map_err(IoFailure::from)? })
    }
}
