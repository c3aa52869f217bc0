//! What the holder of a volume does to its head, beside the requests of guests: the file grows with the volume, and gets what a
//! clone has of its parent, or what was sent.

use bytes::Bytes;
use csnap_client::core::{Input, IoFailure, Op, Request, RequestKey};
use csnap_client::files::DataFile;

use super::{Ended, ExporterProc, Running};
use crate::model::Stamp;
use crate::process::pool_link::SimPool;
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
        let Some(head) = attachment.files.head().filter(|_| attachment.released.is_none()) else { return };
        sim.note(|| format!("attachment {number} works on its head"));
        let syncs = !sim.plan.canaries.flat_without_sync;
        self.tasks.spawn(async move {
            let result = match work {
                HeadWork::Extend(size_bytes) => head.extend(size_bytes, false).await,
                HeadWork::Fill(content) => fill(&head, content, syncs).await,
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

    pub(super) fn on_head(&mut self, sim: &mut Sim, number: u64, result: Result<(), IoFailure>) {
        let Some(attachment) = self.attachments.get_mut(&number) else { return };
        match result {
            Ok(()) => attachment.head_works += 1,
            Err(error) => {
                sim.note(|| format!("attachment {number} cannot work on its head: {error:?}"));
                attachment.has_failed = true;
            }
        }
    }
}

async fn fill(head: &DataFile<SimPool>, content: Vec<u8>, syncs: bool) -> Result<(), IoFailure> {
    for (piece, offset) in content.chunks(PIECE_BYTES).zip((0..).step_by(PIECE_BYTES)) {
        if piece.iter().any(|byte| *byte != 0) {
            head.write(offset, Bytes::copy_from_slice(piece)).await?;
        }
    }
    if syncs { head.sync().await } else { Ok(()) }
}
