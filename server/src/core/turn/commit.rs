//! Orders the server's effects: first the records are durable, then the gate is read as open, then the effects run.
//!
//! Records and the effects that rely on them are gathered in batches. A batch is appended to the journal and synced. Then the
//! term's gate is read, and only an open gate releases the batch's effects. An answer without a record of its own also waits in
//! the open batch, because it may rely on any earlier record.
//!
//! Batches are appended one at a time, in order. The gate read that releases a batch begins after the batch is durable.

use std::collections::VecDeque;

use crate::core::{BatchId, Output};
use crate::state::Record;

/// A batch of this size takes no further step's records. One step adds only a few records of at most
/// [`crate::state::RECORD_BYTES_MAX`], so the journal's own limit is never reached.
const BATCH_BYTES_ENOUGH: usize = crate::term::BATCH_BYTES_MAX / 4;

/// Batches on their way from decision to effect.
#[derive(Debug, Default)]
pub(super) struct Pipeline {
    last: u64,
    /// The newest batch that was durable when the gate was then read as open.
    settled: BatchId,
    /// The open batch is full, so the next record or effect begins another.
    closed: bool,
    /// The batches that wait for the journal. The last one is open.
    gathering: VecDeque<Batch>,
    /// The batch that is being appended.
    appending: Option<Batch>,
    /// Durable, waiting for the gate, oldest first.
    at_gate: VecDeque<Batch>,
}

#[derive(Debug)]
struct Batch {
    id: BatchId,
    body: Vec<u8>,
    effects: Vec<Output>,
}

impl Pipeline {
    /// Adds a record, which has been applied to the state in memory.
    pub(super) fn record(&mut self, record: &Record) {
        let batch = self.open();
        let body = std::mem::take(&mut batch.body);
        batch.body = record.encode_onto(body);
    }

    /// Adds an effect to the open batch.
    pub(super) fn then(&mut self, effect: Output) {
        self.open().effects.push(effect);
    }

    /// Closes the open batch if it is large enough.
    pub(super) fn part(&mut self) {
        self.closed = self.gathering.back().is_some_and(|batch| batch.body.len() >= BATCH_BYTES_ENOUGH);
    }

    /// The id of the open batch.
    pub(super) fn mark(&mut self) -> BatchId {
        self.open().id
    }

    /// The last batch that was begun.
    pub(super) fn newest(&self) -> BatchId {
        BatchId(self.last)
    }

    /// Whether a marked batch is settled.
    pub(super) fn is_settled(&self, mark: BatchId) -> bool {
        assert!(mark.0 <= self.last, "a mark names a batch that has begun");
        mark <= self.settled
    }

    fn open(&mut self) -> &mut Batch {
        if self.gathering.is_empty() || self.closed {
            self.closed = false;
            self.last += 1;
            self.gathering.push_back(Batch { id: BatchId(self.last), body: Vec::new(), effects: Vec::new() });
        }
        self.gathering.back_mut().expect("one was just made")
    }

    /// Starts the next batch if the journal is free. A batch without records is appended only if `append` is set. Returns
    /// whether the journal will then hold exactly the state in memory.
    pub(super) fn start(&mut self, append: bool, out: &mut Vec<Output>) -> bool {
        if self.appending.is_some() {
            return false;
        }
        let Some(mut batch) = self.gathering.pop_front() else { return false };
        if batch.body.is_empty() && !append {
            out.push(Output::ReadGate { batch: batch.id });
            self.at_gate.push_back(batch);
            return false;
        }
        let body = std::mem::take(&mut batch.body);
        out.push(Output::Append { batch: batch.id, body, checkpoint: None });
        self.appending = Some(batch);
        self.gathering.is_empty()
    }

    /// The batch that was given to the journal is durable.
    pub(super) fn appended(&mut self, id: BatchId, out: &mut Vec<Output>) {
        let batch =
            self.appending.take_if(|batch| batch.id == id).expect("the journal answers what it was given");
        assert!(self.at_gate.back().is_none_or(|older| older.id < id), "batches become durable in order");
        out.push(Output::ReadGate { batch: id });
        self.at_gate.push_back(batch);
    }

    /// Releases the effects of batch `id` and of every older batch.
    pub(super) fn gate_open(&mut self, id: BatchId, out: &mut Vec<Output>) {
        let mut undurable = self.appending.iter().chain(self.gathering.front());
        assert!(undurable.all(|batch| batch.id > id), "the gate is read only for a durable batch");
        self.settled = self.settled.max(id);
        while let Some(batch) = self.at_gate.pop_front_if(|batch| batch.id <= id) {
            out.extend(batch.effects);
        }
    }

    /// Whether no batch is open or in flight.
    pub(super) fn is_idle(&self) -> bool {
        self.gathering.is_empty() && self.appending.is_none() && self.at_gate.is_empty()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::core::ConnId;

    fn effect(n: u64) -> Output {
        Output::Close { conn: ConnId(n), reason: None }
    }

    fn record() -> Record {
        Record::SessionEnd { session: csnap_proto::SessionId([1; 16]) }
    }

    #[test]
    fn an_effect_waits_for_its_record_and_then_for_the_gate() {
        let mut pipeline = Pipeline::default();
        let mut out = Vec::new();
        pipeline.record(&record());
        pipeline.then(effect(1));
        assert!(pipeline.start(false, &mut out));
        assert!(matches!(out[..], [Output::Append { batch: BatchId(1), .. }]));
        out.clear();
        pipeline.appended(BatchId(1), &mut out);
        assert!(matches!(out[..], [Output::ReadGate { batch: BatchId(1) }]));
        out.clear();
        pipeline.gate_open(BatchId(1), &mut out);
        assert!(matches!(out[..], [Output::Close { conn: ConnId(1), .. }]));
        assert!(pipeline.is_idle());
    }

    #[test]
    fn an_answer_without_a_record_waits_for_the_append_before_it() {
        let mut pipeline = Pipeline::default();
        let mut out = Vec::new();
        pipeline.record(&record());
        pipeline.start(false, &mut out);
        pipeline.then(effect(2));
        out.clear();
        assert!(!pipeline.start(false, &mut out) && out.is_empty());
        pipeline.appended(BatchId(1), &mut out);
        pipeline.start(false, &mut out);
        out.clear();
        pipeline.gate_open(BatchId(2), &mut out);
        assert!(matches!(out[..], [Output::Close { conn: ConnId(2), .. }]));
    }
}
