//! Exports every backup of a repository over NBD, read-only. Blocks are fetched as they are read.

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;
use std::sync::Arc;

use anyhow::Context;
use bytes::Bytes;
use csnap_backup::core::history::History;
use csnap_backup::core::{Cache, Reader};
use csnap_backup::format::{BackupId, Image};
use csnap_nbd::shell::{Listener, serve};
use csnap_nbd::{
    Bitmap, Bitmaps, BlockExtent, ErrorKind, Export, ExportError, ExportInfo, Exports, Listed, OpenError,
    Zeroing,
};
use futures_util::future::select;
use tokio::sync::Mutex;

use super::catalog::find;
use super::handle::{Repository, target_of};
use super::pins::Pins;
use crate::error::{Code, Result, code_of, one_line};
use crate::event::Events;

impl Repository {
    /// Listens on a unix socket. Returns its URI, and a future that serves until it is dropped.
    ///
    /// An export's name is that of a backup, among those that exist now. So a client that reconnects gets the same content.
    pub async fn serve(&self, socket: &Path) -> Result<(String, impl Future<Output = ()> + Send + use<>)> {
        self.serve_until(socket, std::future::pending()).await
    }

    /// The same, until `stop` is ready. The backups that were opened can then be pruned at once, and not only half an hour later.
    pub async fn serve_until<S: Future<Output = ()> + Send>(
        &self,
        socket: &Path,
        stop: S,
    ) -> Result<(String, impl Future<Output = ()> + Send + use<S>)> {
        let (history, cache, opened) = (self.history().await?, Arc::default(), Mutex::default());
        let listen = || {
            let listener = Listener::unix(&std::path::absolute(socket)?)?;
            listener.uri().map(|uri| (uri, listener))
        };
        let (uri, listener) = listen().with_context(|| format!("cannot listen on {}", socket.display()))?;
        let backups =
            Arc::new(Backups { repository: self.clone(), history, pins: Pins::new(self)?, cache, opened });
        let serving = serve::<_, Backups>(vec![listener], backups.clone(), None, std::future::pending());
        Ok((uri, async move {
            backups.pins.during(async { drop(select(Box::pin(serving), Box::pin(stop)).await) }).await
        }))
    }
}

struct Backups {
    repository: Repository,
    history: History,
    pins: Pins,
    cache: Arc<Cache>,
    /// What each name meant when it was first used. A name such as `VOL@-1h` would otherwise move on.
    opened: Mutex<BTreeMap<String, (BackupId, Image)>>,
}

impl Backups {
    async fn find(&self, name: &str) -> Result<(BackupId, Image), OpenError> {
        let mut opened = self.opened.lock().await;
        if !opened.contains_key(name) {
            let found = find(&self.history, name).map_err(|error| match code_of(&error) {
                Code::NotFound => OpenError::NotFound(one_line(&error)),
                _ => OpenError::Refused(one_line(&error)),
            })?;
            opened.insert(name.to_owned(), (found.id, found.image.clone()));
        }
        Ok(opened[name].clone())
    }
}

impl Exports for Backups {
    type Export = Served;

    async fn list(&self) -> Result<Vec<Listed>, OpenError> {
        let images = self.history.records.values().flat_map(|record| record.members());
        let names: BTreeSet<_> = images.map(|image| target_of(image).to_string()).collect();
        Ok(names.into_iter().map(|name| Listed { name, description: String::new() }).collect())
    }

    async fn info(&self, name: &str) -> Result<ExportInfo, OpenError> {
        let (id, image) = self.find(name).await?;
        Ok(ExportInfo {
            name: name.to_owned(),
            description: format!("{} in the backup {id}", target_of(&image)),
            size_bytes: image.size_bytes,
            read_only: true,
            block_min: 1,
            block_preferred: 4096,
            multi_conn: true,
            fast_zero: false,
        })
    }

    async fn bitmaps(&self, _: &str, _: &Bitmaps) -> Result<Vec<Bitmap>, OpenError> {
        Ok(Vec::new())
    }

    async fn open(&self, name: &str) -> Result<(ExportInfo, Arc<Served>), OpenError> {
        let (id, image) = self.find(name).await?;
        self.pins.add(vec![id]).await;
        let reader = self
            .repository
            .core
            .reader(id, &image)
            .await
            .map_err(|error| OpenError::Refused(error.to_string()))?;
        let served =
            Served { reader, cache: self.cache.clone(), events: self.repository.cluster.events.clone() };
        Ok((self.info(name).await?, Arc::new(served)))
    }

    async fn release(&self, _: Arc<Served>) {}
}

struct Served {
    reader: Reader,
    cache: Arc<Cache>,
    events: Events,
}

impl Served {
    fn failed(&self, error: &csnap_backup::Error) -> ExportError {
        self.events.notice(&format!("a read has failed: {error}"));
        ExportError::new(ErrorKind::Io, error.to_string())
    }
}

fn read_only() -> ExportError {
    ExportError::new(ErrorKind::ReadOnly, "a backup is read-only")
}

impl Export for Served {
    fn size_bytes(&self) -> u64 {
        self.reader.size_bytes()
    }

    async fn read(&self, offset: u64, len: usize) -> Result<Bytes, ExportError> {
        self.reader.read(&self.cache, offset..offset + len as u64).await.map_err(|error| self.failed(&error))
    }

    async fn block_status(
        &self,
        offset: u64,
        _: u64,
        extents_max: usize,
    ) -> Result<Vec<BlockExtent>, ExportError> {
        let extents = self.reader.extents(&self.cache, offset).await.map_err(|error| self.failed(&error))?;
        let extent = |(len, has_data): (u64, bool)| BlockExtent { len, hole: !has_data, zero: !has_data };
        Ok(extents.into_iter().take(extents_max).map(extent).collect())
    }

    async fn flush(&self) -> Result<(), ExportError> {
        Ok(())
    }

    async fn write(&self, _: u64, _: Bytes) -> Result<(), ExportError> {
        Err(read_only())
    }

    async fn trim(&self, _: u64, _: u64) -> Result<(), ExportError> {
        Err(read_only())
    }

    async fn write_zeroes(&self, _: u64, _: u64, _: Zeroing) -> Result<(), ExportError> {
        Err(read_only())
    }
}
