//! Layers of thin volumes: the one that is written, and others that are read.

use std::fs::{File, OpenOptions};
use std::io;
use std::os::unix::fs::{MetadataExt, OpenOptionsExt, chown};
use std::path::Path;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use csnap_proto::Layer;

use super::blocks::BLOCK;
use super::kept::Kept;
use super::{ClosedLayer, DataConfig, HeadFile, compared, failure, look_up, size_of_file};
use crate::core::IoFailure;

/// For each layer that is opened, so many are closed if they are gone: more than one, so that they do not pile up.
const SWEPT_PER_OPEN: usize = 2;

/// Where layers are, in the pool.
const HEADS: &str = "head";

/// Mode of a new layer: a pool belongs to the one user that the daemons run as.
const LAYER_MODE: u32 = 0o600;

/// Those that are read. See the module.
#[derive(Debug)]
pub(crate) struct Layers {
    config: DataConfig,
    open: Mutex<Kept<Arc<ClosedLayer>>>,
}

impl Layers {
    pub(crate) fn new(config: DataConfig) -> Self {
        Self { config, open: Mutex::default() }
    }

    fn open(&self) -> MutexGuard<'_, Kept<Arc<ClosedLayer>>> {
        self.open.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// A layer, if it is open: this does not wait.
    pub(super) fn known(&self, layer: Layer) -> Option<Arc<ClosedLayer>> {
        self.open().get(layer)
    }

    /// As [`ClosedLayer::try_read`]; `false` also if the layer is not open.
    pub(crate) fn try_read(&self, layer: Layer, offset: u64, buf: &mut [u8]) -> Result<bool, IoFailure> {
        let mut open = self.open();
        compared::prefetch(layer.volume, offset / BLOCK);
        let file = open.get(layer);
        drop(open);
        file.map_or(Ok(false), |file| file.try_read(offset, buf))
    }

    /// Closes them: a file that is deleted takes space as long as it is open.
    pub(crate) fn close(&self) {
        let open = std::mem::take(&mut *self.open());
        drop(open); // Outside the lock, for it may wait for the disk.
    }

    /// A layer, to read.
    pub(crate) fn get(&self, layer: Layer) -> Result<Arc<ClosedLayer>, IoFailure> {
        if let Some(file) = self.known(layer) {
            return Ok(file);
        }
        let file = Arc::new(ClosedLayer::open(&self.config, layer)?);
        self.sweep();
        let let_go = self.open().keep(layer, file.clone());
        drop(let_go);
        Ok(file)
    }

    fn sweep(&self) {
        for _ in 0..SWEPT_PER_OPEN {
            let Some((layer, file)) = self.open().next_in_turn() else { return };
            if file.is_removed() {
                self.open().remove(layer);
            }
        }
    }

    /// The layer that is written from now on, open to write; made, `size_bytes` long, if it is not there. Nobody else makes it
    /// meanwhile.
    pub(crate) fn make(&self, layer: Layer, size_bytes: u64) -> Result<HeadFile, IoFailure> {
        let path = self.config.pool.join(layer.path());
        let made = || -> io::Result<()> {
            let heads = File::open(self.config.pool.join(HEADS))?;
            let create = || OpenOptions::new().write(true).create_new(true).mode(LAYER_MODE).open(&path);
            // Unlike a look-up, this is never answered from what a host remembers of a shared directory.
            match create() {
                Err(error) if error.kind() != io::ErrorKind::AlreadyExists => return Err(error),
                Err(_) if is_made(&path, self.config.shared)? => return Ok(()),
                Err(_) => drop(std::fs::remove_file(&path).and_then(|()| create())?),
                Ok(_) => {}
            }
            // Whoever runs a command as root must not lock the daemons out.
            let owner = heads.metadata()?;
            if path.metadata()?.uid() != owner.uid() {
                chown(&path, Some(owner.uid()), Some(owner.gid()))?;
            }
            heads.sync_all()
        };
        made().map_err(|error| failure("make", &path, &error))?;
        HeadFile::open_layer(&self.config, layer, size_bytes, true)
    }

    /// The same, if somebody has made it.
    pub(crate) fn find(&self, layer: Layer, size_bytes: u64) -> Result<Option<HeadFile>, IoFailure> {
        let path = self.config.pool.join(layer.path());
        let is_made =
            is_made(&path, self.config.shared).map_err(|error| failure("look for", &path, &error))?;
        is_made.then(|| HeadFile::open_layer(&self.config, layer, size_bytes, true)).transpose()
    }
}

/// A layer gets its length when its name is durable. One without was never written, and is made anew: a second sync of the
/// directory would not say that the first one failed.
fn is_made(path: &Path, shared: bool) -> io::Result<bool> {
    match look_up(path, shared, || size_of_file(&File::open(path)?, shared)) {
        Ok(size_bytes) => Ok(size_bytes > 0),
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(false),
        Err(error) => Err(error),
    }
}
