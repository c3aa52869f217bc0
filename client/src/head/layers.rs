//! Layers of thin volumes: the one that is written, and others that are read.

use std::collections::BTreeMap;
use std::fs::{File, OpenOptions};
use std::io;
use std::os::unix::fs::{MetadataExt, OpenOptionsExt, chown};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use csnap_proto::Layer;

use super::{ClosedLayer, DataConfig, HeadFile, failure};
use crate::core::IoFailure;

/// Layers that one attachment holds open to read: another costs an open.
const OPEN_MAX: usize = 64;

/// Where layers are, in the pool.
const HEADS: &str = "head";

/// Mode of a new layer: a pool belongs to the one user that the daemons run as.
const LAYER_MODE: u32 = 0o600;

/// Those that are read. See the module.
#[derive(Debug)]
pub(crate) struct Layers {
    config: DataConfig,
    open: Mutex<BTreeMap<Layer, Arc<ClosedLayer>>>,
}

impl Layers {
    pub(crate) fn new(config: DataConfig) -> Self {
        Self { config, open: Mutex::default() }
    }

    fn open(&self) -> MutexGuard<'_, BTreeMap<Layer, Arc<ClosedLayer>>> {
        self.open.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// A layer, if it is open: this does not wait.
    pub(crate) fn known(&self, layer: Layer) -> Option<Arc<ClosedLayer>> {
        self.open().get(&layer).cloned()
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
        let mut open = self.open();
        if open.len() >= OPEN_MAX {
            // Those of the same volume come and go together: the oldest is as good as any.
            open.pop_first();
        }
        Ok(open.entry(layer).or_insert(file).clone())
    }

    /// The layer that is written from now on, open to write, `size_bytes` long; made if it is not there.
    pub(crate) fn make(&self, layer: Layer, size_bytes: u64) -> Result<HeadFile, IoFailure> {
        if let Some(found) = self.find(layer, size_bytes)? {
            return Ok(found);
        }
        let path = self.config.pool.join(layer.path());
        let made = || -> io::Result<()> {
            let heads = File::open(self.config.pool.join(HEADS))?;
            OpenOptions::new().write(true).create_new(true).mode(LAYER_MODE).open(&path)?;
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

    /// The same, if somebody wrote to it before. One without a length was never written: its name may not be durable, and a second
    /// sync would not say so.
    pub(crate) fn find(&self, layer: Layer, size_bytes: u64) -> Result<Option<HeadFile>, IoFailure> {
        let path = self.config.pool.join(layer.path());
        match path.metadata() {
            Ok(found) if found.len() > 0 => {
                HeadFile::open_layer(&self.config, layer, size_bytes, true).map(Some)
            }
            Ok(_) => {
                std::fs::remove_file(&path).map_err(|error| failure("remove", &path, &error))?;
                Ok(None)
            }
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
            Err(error) => Err(failure("look for", &path, &error)),
        }
    }
}
