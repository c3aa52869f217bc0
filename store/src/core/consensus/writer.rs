//! Writes the journal, one record at a time. Entries that arrive during a write go into the next record.

use std::collections::{BTreeMap, VecDeque};

use super::Consensus;
use super::log::cost;
use crate::canary::Flaw;
use crate::core::{Output, Turn};
use crate::disk::Job;
use crate::disk::journal::{Draft, Hard, Position, Scanned};
use crate::message::Entry;

/// The window: a replica takes no entries while this many segments lie after its checkpoint. That bounds memory and recovery time.
pub(crate) const WINDOW_SEGMENTS: u64 = 6;

/// See the module.
pub(super) struct Writer {
    pub(super) next: Position,
    /// The file of each segment that is kept.
    pub(super) slots: BTreeMap<u64, u64>,
    /// The last entry that has a segment.
    placed: u64,
    queue: VecDeque<Queued>,
    queued_bytes: u64,
    in_flight: Option<InFlight>,
    /// The duration of the slowest recent write. The value halves with each faster write.
    recent_ticks: u64,
    /// The entry for which a segment is being loaded, and the tick at which the load began.
    loading: Option<(u64, u64)>,
}

/// The number of one of Raft's batches, and whether it has a new term or vote.
pub(super) type Batch = (u64, bool);

enum Queued {
    Entry(Entry),
    End(Batch),
}

struct InFlight {
    since: u64,
    /// The segment and the offset at which the record ends.
    end: (u64, u64),
    batches: Vec<Batch>,
}

impl Writer {
    pub(super) fn new(journal: &Scanned, last: u64) -> Self {
        let (next, slots) = (journal.next, journal.slots.clone());
        Self {
            next,
            slots,
            placed: last,
            queue: VecDeque::new(),
            queued_bytes: 0,
            in_flight: None,
            recent_ticks: 0,
            loading: None,
        }
    }

    pub(super) fn push(&mut self, entries: impl Iterator<Item = Entry>, batch: u64, is_promise: bool) {
        for entry in entries {
            self.queued_bytes += cost(&entry.command);
            self.queue.push_back(Queued::Entry(entry));
        }
        self.queue.push_back(Queued::End((batch, is_promise)));
    }

    /// Raft's batches that are not durable yet, oldest first.
    pub(super) fn batches(&self) -> impl DoubleEndedIterator<Item = Batch> {
        let in_flight = self.in_flight.iter().flat_map(|record| record.batches.iter().copied());
        in_flight.chain(
            self.queue
                .iter()
                .filter_map(|queued| if let Queued::End(batch) = queued { Some(*batch) } else { None }),
        )
    }

    pub(super) fn last_batch(&self) -> Option<Batch> {
        self.batches().next_back()
    }

    pub(super) fn is_idle(&self) -> bool {
        self.in_flight.is_none() && self.queue.is_empty() && self.loading.is_none()
    }

    pub(super) fn busy_since(&self) -> Option<u64> {
        self.in_flight.as_ref().map(|record| record.since)
    }

    /// How long journal writes take at present.
    pub(super) fn write_ticks(&self, now: u64) -> u64 {
        self.recent_ticks.max(self.busy_since().map_or(0, |since| now - since))
    }

    pub(super) fn loading_since(&self) -> Option<u64> {
        self.loading.map(|(_, since)| since)
    }

    /// Ends the present segment, so that a restart soon needs none of the records so far.
    pub(super) fn end_segment(&mut self) {
        if self.next.offset > 0 {
            (self.next.segment, self.next.offset) = (self.next.segment + 1, 0);
        }
    }

    /// The first entry that the queue will write. Until then, the journal may have older entries from that index on.
    fn first_queued(&self) -> Option<u64> {
        let index =
            |queued: &Queued| if let Queued::Entry(entry) = queued { Some(entry.index) } else { None };
        self.queue.iter().filter_map(index).min()
    }
}

impl Consensus {
    pub(crate) fn hard(&self, turn: &Turn) -> Hard {
        Hard { term: self.raft.raft.term, vote: self.raft.raft.vote, commit: turn.state().index }
    }

    /// The segment with the entry after `index`, or the one that will have it.
    pub(crate) fn segment_after(&self, index: u64) -> u64 {
        let found = self.raft.store().segment_of(index + 1).filter(|_| index < self.writer.placed);
        found.unwrap_or(self.writer.next.segment)
    }

    pub(crate) fn write_journal(&mut self, turn: &mut Turn) {
        self.load_wanted(turn);
        if self.writer.in_flight.is_some() || self.writer.queue.is_empty() {
            return;
        }
        let (mut hard, id, segment_bytes) = (self.hard(turn), turn.id(), turn.segments(1));
        let committed = self.raft.raft.raft_log.committed;
        let (writer, log) = (&mut self.writer, self.raft.mut_store());
        let (mut entries, mut batches, mut bytes) = (Vec::<Entry>::new(), Vec::new(), 0);
        while let Some(queued) =
            writer.queue.pop_front_if(|next| matches!(next, Queued::End(_)) || bytes < segment_bytes / 8)
        {
            match queued {
                Queued::End(batch) => batches.push(batch),
                Queued::Entry(entry) => {
                    bytes += cost(&entry.command);
                    entries.truncate(entries.partition_point(|earlier| earlier.index < entry.index));
                    entries.push(entry);
                }
            }
        }
        writer.queued_bytes -= bytes;
        assert!(!writer.queue.is_empty() || writer.queued_bytes == 0, "the queue's bytes are counted once");
        // Raft applies a change of the members when it is agreed. That is safe only if a replica that stores the next change also
        // stores that the one before is agreed.
        if !Flaw::StaleCommit.is_on() {
            hard.commit = writer.first_queued().map_or(committed, |first| committed.min(first - 1));
        }
        let draft = Draft::new(hard, &entries);
        let len = draft.record_bytes() as u64;
        if writer.next.offset + len > segment_bytes {
            writer.end_segment();
        }
        let at = &mut writer.next;
        if !writer.slots.contains_key(&at.segment) {
            // The same few files are overwritten while nobody lags, which spares the file system all allocation.
            let mut used: Vec<u64> = writer.slots.values().copied().collect();
            used.sort_unstable();
            let free = used.iter().zip(0..).take_while(|(slot, expected)| **slot == *expected).count();
            writer.slots.insert(at.segment, free as u64);
        }
        if let (Some(first), Some(last)) = (entries.first(), entries.last()) {
            assert!(first.index <= writer.placed + 1, "the journal has no gaps");
            log.place(first.index, at.segment);
            writer.placed = last.index;
        }
        assert!(hard.commit <= writer.placed, "the journal has what it calls agreed");
        let job =
            Job::Append { slot: writer.slots[&at.segment], offset: at.offset, record: draft.record(id, *at) };
        (at.offset, at.number) = (at.offset + len, at.number + 1);
        writer.in_flight = Some(InFlight { since: turn.ticks(), end: (at.segment, at.offset), batches });
        turn.output(Output::Start(job));
    }

    pub(crate) fn on_appended(&mut self, turn: &mut Turn) {
        let record = self.writer.in_flight.take().expect("it was asked for");
        turn.state_mut().local.runs.advance(record.end);
        self.writer.recent_ticks = (turn.ticks() - record.since).max(self.writer.recent_ticks / 2);
        self.on_durable(turn);
    }

    fn load_wanted(&mut self, turn: &mut Turn) {
        let log = self.raft.store();
        if self.writer.loading.is_some() {
            return;
        }
        let Some(index) = log.wanted.take().filter(|index| *index > log.shape.dropped.0) else { return };
        let segment = log.segment_of(index).expect("a kept entry has a segment");
        match self.writer.slots.get(&segment) {
            Some(&slot) => {
                self.writer.loading = Some((index, turn.ticks()));
                turn.output(Output::Start(Job::Load { slot, segment }));
            }
            None => self.on_damaged_segment(turn, segment),
        }
    }

    pub(crate) fn on_loaded(&mut self, turn: &mut Turn, segment: u64, entries: &[Entry]) {
        let ((wanted, _), log) =
            (self.writer.loading.take().expect("it was asked for"), self.raft.mut_store());
        log.wanted.set(None);
        if !log.keep_loaded(segment, entries, wanted) && wanted > log.shape.dropped.0 {
            self.on_damaged_segment(turn, segment);
        }
        self.resume_appends(turn);
    }

    /// Drops every entry that is not in memory. All of those are applied, and a replica that needs them resyncs instead.
    fn on_damaged_segment(&mut self, turn: &mut Turn, segment: u64) {
        turn.note(format!("segment {segment} of the journal is damaged, and is dropped"));
        let log = self.raft.mut_store();
        log.shape.drop_through(log.first_recent() - 1);
        self.writer.end_segment();
        turn.set_wants_checkpoint(true);
    }

    /// The bytes of the journal from the start of `segment`, including the entries that are still queued.
    pub(crate) fn journal_bytes_from(&self, turn: &Turn, segment: u64) -> u64 {
        let Writer { next, queued_bytes, .. } = &self.writer;
        turn.segments(next.segment - segment) + next.offset.min(turn.segments(1)) + queued_bytes
    }

    pub(crate) fn is_journal_idle(&self) -> bool {
        self.writer.is_idle()
    }

    /// The segment that takes the next record.
    pub(crate) fn next_segment(&self) -> u64 {
        self.writer.next.segment
    }

    pub(crate) fn end_segment(&mut self) {
        self.writer.end_segment();
    }

    /// Frees the segments before `first`, after a checkpoint as of entry `index`.
    pub(crate) fn drop_segments_before(&mut self, turn: &Turn, first: u64, index: u64) {
        self.writer.slots = self.writer.slots.split_off(&first);
        let is_caught_up = self.synced_everywhere(turn) >= self.raft.store().first_recent();
        let log = self.raft.mut_store();
        log.shape.drop_before(first, index);
        if is_caught_up {
            log.forget_loaded();
        }
    }
}
