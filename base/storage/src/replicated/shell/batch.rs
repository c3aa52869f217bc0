//! Writes that wait for the same moment to be sent become one change, and so one entry of the journal. No write waits for another.

use std::sync::Arc;

use bytes::Bytes;
use tokio::sync::oneshot;

use super::horizon::Horizon;
use super::protocol::{Answer, Change, Outcome, PIECE_BYTES, ROWS_MAX, Row};
use crate::BLOCK_BYTES;

/// Who waits for a call, or for one row of a batch.
pub(super) struct Caller {
    pub(super) tell: oneshot::Sender<Outcome>,
    /// Advanced before the caller, or anybody else, can learn of the outcome.
    pub(super) horizon: Arc<Horizon>,
}

/// The writes that have no number yet.
#[derive(Default)]
pub(super) struct Batch {
    rows: Vec<Row>,
    data: Vec<Bytes>,
    bytes: usize,
    callers: Vec<Caller>,
}

fn is_aligned(row: &Row) -> bool {
    (row.offset | u64::from(row.len)).is_multiple_of(BLOCK_BYTES as u64)
}

impl Batch {
    pub(super) fn is_empty(&self) -> bool {
        self.rows.is_empty()
    }

    /// An unaligned write stays alone, because it takes a replica much longer to apply.
    pub(super) fn has_room_for(&self, row: &Row) -> bool {
        self.rows.first().is_none_or(|first| is_aligned(first) && is_aligned(row))
            && self.rows.len() < ROWS_MAX
            && self.bytes + row.len as usize <= PIECE_BYTES
    }

    pub(super) fn push(&mut self, row: Row, data: Bytes, caller: Caller) {
        self.bytes += data.len();
        self.rows.push(row);
        self.data.push(data);
        self.callers.push(caller);
    }

    pub(super) fn finish(mut self) -> (Change, Vec<Caller>) {
        let data = if self.data.len() == 1 { self.data.remove(0) } else { self.data.concat().into() };
        (Change::Writes { rows: self.rows, data }, self.callers)
    }
}

/// What the caller of one row learns of its batch's outcome: [`Answer::Done`], a refusal, or [`Answer::Rows`] if its note is missing.
pub(super) fn outcome_of_row(outcome: &Outcome, row: usize) -> Outcome {
    match outcome {
        Ok(Answer::Rows(rows)) if let Some(row) = rows.get(row) => {
            row.map(|is_noted| if is_noted { Answer::Done } else { Answer::Rows(vec![*row]) })
        }
        outcome => outcome.clone(),
    }
}
