//! Torn or corrupt: what the end of a journal is.
//!
//! A frame is begun only after all before it were synced. So if any valid frame lies behind a damaged one, the damaged one
//! was durable once, somebody may have been promised what it says, and cutting it off would break the promise: that is
//! corruption, and is refused. If nothing valid lies behind, the damaged one is the write that never finished.
//!
//! Each segment says how far its records may lie ([`reach`]), and no more of it is looked through, so that a takeover
//! does not read segments of zeros. What says so lies apart from the records: where it cannot be read, all of the segment is looked
//! through.

use csnap_proto::Term;
use csnap_storage::{Access, BLOCK_BYTES, Storage, StorageError};

use super::canary::Canary;
use super::frame;
use super::pool::Pool;
use super::reach::{self, Found};
use super::reader::{Cursor, place};
use super::{TermError, names};

/// Read at once, bytes.
const SCAN_BYTES: usize = 1 << 20;

/// Looks through all that lies behind `cursor`, where no valid frame was found, for a valid one; describes the first.
/// The term may be writing on meanwhile: the caller looks at `cursor` once more before it believes in corruption.
pub async fn evidence_behind<S: Storage>(
    pool: &Pool<S>,
    term: Term,
    cursor: &Cursor,
) -> Result<Option<String>, TermError> {
    if pool.canaries.breaks(Canary::CorruptAsTorn) {
        return Ok(None);
    }
    for segment in names::numbered(&pool.storage, term, "journal-").await? {
        if segment >= cursor.segment {
            let from = if segment == cursor.segment { cursor.offset } else { 0 };
            if let Some(found) = scan(pool, term, segment, from).await? {
                return Ok(Some(found));
            }
        }
    }
    Ok(None)
}

async fn scan<S: Storage>(
    pool: &Pool<S>,
    term: Term,
    segment: u64,
    from: u64,
) -> Result<Option<String>, TermError> {
    let file = match pool.storage.open(&names::journal(term, segment), Access::Read).await {
        Err(StorageError::NotFound { .. }) => return Ok(None),
        file => file?,
    };
    let start = place(pool, term, segment, 0);
    let end = match reach::read(&pool.storage, &file, &start).await? {
        Found::Reach(reach) if from < reach.durable => {
            let path = names::journal(term, segment);
            return Ok(Some(format!(
                "{path} says that its records up to byte {} were durable",
                reach.durable
            )));
        }
        Found::Reach(reach) => reach.end,
        // Made ahead and never begun.
        Found::Nothing if from == 0 && is_blank(&pool.storage.read(&file, 0, BLOCK_BYTES).await?) => {
            return Ok(None);
        }
        Found::Nothing | Found::Unknown => u64::MAX,
    };
    let mut offset = from;
    while offset < end {
        let wanted = usize::try_from(end - offset).unwrap_or(SCAN_BYTES).min(SCAN_BYTES);
        let bytes = pool.storage.read(&file, offset, wanted).await?;
        for start in (0..bytes.len()).step_by(BLOCK_BYTES) {
            let Ok(length) = frame::peek(&bytes[start..]) else { continue };
            let place = place(pool, term, segment, offset + start as u64);
            let whole = if start + length <= bytes.len() {
                bytes.slice(start..)
            } else {
                pool.storage.read(&file, place.offset, length).await?
            };
            if let Ok(found) = frame::decode(&place, &whole) {
                return Ok(Some(format!("record {} of the journal is whole at {place}", found.sequence)));
            }
        }
        if bytes.len() < wanted {
            return Ok(None);
        }
        offset += bytes.len() as u64;
    }
    Ok(None)
}

fn is_blank(bytes: &[u8]) -> bool {
    bytes.iter().all(|byte| *byte == 0)
}
