//! The serving node's half of the coherence test: it reads and writes a block of a test file when a joining node asks it to.

use csnap_proto::message::operate::ProbeStep;
use csnap_storage::{Access, BLOCK_BYTES, Storage, StorageError};

use crate::core::TaskDone;

/// Does one step on the test file of `id`. A write is not synced: several writers of a volume must see each other's writes at once.
pub(crate) async fn perform<S: Storage>(
    storage: &S,
    id: u64,
    step: ProbeStep,
) -> Result<TaskDone, StorageError> {
    let path = ProbeStep::path(id);
    let file = match step {
        ProbeStep::Create => storage.create(&path).await?,
        ProbeStep::Write { .. } | ProbeStep::Read { .. } => storage.open(&path, Access::ReadWrite).await?,
    };
    let offset = |block: u8| u64::from(block) * BLOCK_BYTES as u64;
    let found = match step {
        ProbeStep::Create => None,
        ProbeStep::Write { block, byte } => {
            storage.write(&file, offset(block), vec![byte; BLOCK_BYTES].into()).await?;
            None
        }
        ProbeStep::Read { block } => storage.read(&file, offset(block), BLOCK_BYTES).await?.first().copied(),
    };
    Ok(TaskDone::Probed(found))
}
