//! The progress file: how far the journal and the checkpoints have come.
//!
//! Neither can show by itself that its end is missing, or that it is an older copy. This file names only what is durable already,
//! so it may lag but never runs ahead, and an append need not wait for its sync.

use std::cell::{Cell, RefCell};

use bytes::{Buf, BufMut};
use csnap_storage::{Access, StorageError, VolumeStorage};

use super::{Result, if_found, private, sectors, sync_dir};
use crate::ReplicaId;

const FILE: &str = "progress";
const BYTES: usize = 44;

/// The file's content.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) struct Progress {
    pub(super) id: ReplicaId,
    /// How often the replica has been opened.
    pub(super) starts: u64,
    /// The serial number of the last checkpoint.
    pub(super) checkpoint: u64,
    /// The segment and the offset at which the last record ends.
    pub(super) journal: (u64, u64),
}

impl Progress {
    fn encode(self) -> Vec<u8> {
        let mut bytes = Vec::with_capacity(BYTES);
        [self.id, self.starts, self.checkpoint, self.journal.0, self.journal.1]
            .into_iter()
            .for_each(|number| bytes.put_u64_le(number));
        bytes.put_u32_le(crc32c::crc32c(&bytes));
        bytes
    }

    fn decode(bytes: &[u8]) -> Option<Self> {
        let (mut fields, sum) = bytes.get(..BYTES)?.split_last_chunk()?;
        (crc32c::crc32c(fields) == u32::from_le_bytes(*sum)).then(|| Self {
            id: fields.get_u64_le(),
            starts: fields.get_u64_le(),
            checkpoint: fields.get_u64_le(),
            journal: (fields.get_u64_le(), fields.get_u64_le()),
        })
    }

    /// `None` if the file is missing or damaged.
    pub(super) async fn read(storage: &impl VolumeStorage) -> Result<Option<Self>> {
        let Some(file) = if_found(storage.open(&private(FILE), Access::Read).await)? else { return Ok(None) };
        Ok(Self::decode(&sectors::read(storage, &file, 0..BYTES as u64).await?.0))
    }
}

/// Writes the file. Nothing is written before the first [`Self::rewrite`].
pub(super) struct ProgressFile<S: VolumeStorage> {
    storage: S,
    file: RefCell<Option<S::File>>,
    present: Cell<Progress>,
    synced: Cell<Progress>,
}

impl<S: VolumeStorage> ProgressFile<S> {
    pub(super) fn new(storage: S, progress: Progress) -> Self {
        Self { storage, file: RefCell::default(), present: progress.into(), synced: progress.into() }
    }

    pub(super) fn get(&self) -> Progress {
        self.present.get()
    }

    /// Notes the end of a record that is durable. Syncs after the first of a segment, so that no segment can vanish unnoticed.
    pub(super) async fn on_appended(&self, end: (u64, u64), is_first: bool) -> Result<()> {
        assert!(end > self.get().journal, "the journal only grows");
        self.present.set(Progress { journal: end, ..self.get() });
        self.write().await?;
        if is_first { self.sync().await } else { Ok(()) }
    }

    /// Notes a checkpoint that is durable. Opens the file by its name, which also brings back one that was deleted.
    pub(super) async fn rewrite(&self, checkpoint: u64) -> Result<()> {
        let file = match self.storage.open_data(&private(FILE), Access::ReadWrite).await {
            Err(StorageError::NotFound { .. }) => {
                let file = self.storage.create_data(&private(FILE)).await?;
                sync_dir(&self.storage, crate::state::PRIVATE).await?;
                file
            }
            opened => opened?,
        };
        self.file.replace(Some(file));
        self.present.set(Progress { checkpoint, ..self.get() });
        self.write().await?;
        self.sync().await
    }

    async fn write(&self) -> Result<()> {
        // An append and a checkpoint may write at the same time, and the older content may land last.
        loop {
            let (file, progress) = (self.file.borrow().clone().expect("it was rewritten"), self.get());
            sectors::write(&self.storage, &file, 0, progress.encode().into()).await?;
            if progress == self.get() {
                return Ok(());
            }
        }
    }

    async fn sync(&self) -> Result<()> {
        let (Some(file), progress) = (self.file.borrow().clone(), self.get()) else { return Ok(()) };
        self.storage.sync(&file).await?;
        self.synced.set(progress);
        Ok(())
    }

    /// Syncs what appends have written.
    pub(super) async fn sync_if_changed(&self) -> Result<()> {
        if self.synced.get() == self.get() { Ok(()) } else { self.sync().await }
    }
}
