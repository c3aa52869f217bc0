//! What the holder of a volume does to its head, beside the requests of guests: the file grows with the volume, and gets what a
//! clone has of its parent, or what was sent.

use bytes::Bytes;
use csnap_client::core::{Input, Op, Request, RequestKey};
use csnap_storage::sim::{SimFile, SimStorage};
use csnap_storage::{Storage, StorageError};

use super::{Ended, ExporterProc, Running};
use crate::model::Stamp;
use crate::sim::Sim;

/// Written at once, bytes.
const PIECE_BYTES: usize = 64 << 10;

/// See the module.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum HeadWork {
    /// It gets so many bytes, if it has fewer.
    Extend(u64),
    /// It holds this from its start on.
    Fill(Vec<u8>),
}

impl ExporterProc {
    pub(super) fn work_on_head(&mut self, sim: &mut Sim, number: u64, work: HeadWork) {
        let Some(attachment) = self.attachments.get_mut(&number) else { return };
        let Some(head) = attachment.lock.clone().filter(|_| attachment.released.is_none()) else { return };
        sim.note(|| format!("attachment {number} works on its head"));
        let (storage, syncs) = (self.storage.clone(), !sim.plan.canaries.flat_without_sync);
        self.tasks.spawn(async move {
            let result = match work {
                HeadWork::Extend(size_bytes) => extend(&storage, &head, size_bytes).await,
                HeadWork::Fill(content) => fill(&storage, &head, content, syncs).await,
            };
            Ended::Head { attachment: number, result }
        });
    }

    /// Writes a piece of a stream to a copy.
    pub(super) fn put(&mut self, sim: &mut Sim, number: u64, offset: u64, buffer: Vec<u8>) {
        let Some(attachment) = self.attachments.get_mut(&number) else { return };
        attachment.last_key += 1;
        let (key, op, len) = (RequestKey(attachment.last_key), Op::Write { fua: false }, buffer.len() as u64);
        let (asked, since, stamp) = (sim.instant(), sim.now(), Stamp::NEW);
        attachment
            .requests
            .insert(key, Running { op, offset, len, asked, since, stamp, buffer, writing: false });
        self.step(sim, number, Input::Request(Request { key, op, offset, len }));
    }

    pub(super) fn on_head(&mut self, sim: &mut Sim, number: u64, result: Result<(), StorageError>) {
        let Some(attachment) = self.attachments.get_mut(&number) else { return };
        match result {
            Ok(()) => attachment.head_works += 1,
            Err(error) => {
                sim.note(|| format!("attachment {number} cannot work on its head: {error}"));
                attachment.has_failed = true;
            }
        }
    }
}

async fn extend(storage: &SimStorage, head: &SimFile, size_bytes: u64) -> Result<(), StorageError> {
    if storage.stat_file(head).await?.size_bytes < size_bytes {
        storage.set_len(head, size_bytes).await?;
        storage.sync(head).await?;
    }
    Ok(())
}

async fn fill(
    storage: &SimStorage,
    head: &SimFile,
    content: Vec<u8>,
    syncs: bool,
) -> Result<(), StorageError> {
    for (piece, offset) in content.chunks(PIECE_BYTES).zip((0..).step_by(PIECE_BYTES)) {
        if piece.iter().any(|byte| *byte != 0) {
            storage.write(head, offset, Bytes::copy_from_slice(piece)).await?;
        }
    }
    if syncs { storage.sync(head).await } else { Ok(()) }
}
