//! The journal as Raft reads it. Recent entries are in memory. Older ones are loaded, a segment at a time, for a replica that catches up.

use std::cell::Cell;
use std::collections::{BTreeMap, VecDeque};

use raft::eraftpb::{ConfState, Entry, HardState, Snapshot};
use raft::{Error, GetEntriesContext, RaftState, StorageError};

use super::work::work_of_encoded;
use crate::disk::journal::{Hard, Scanned};
use crate::disk::{Head, Shape};
use crate::message;
use crate::state::State;

/// The number of loaded segments in memory: one each for two replicas that catch up.
const LOADED_MAX: usize = 2;

/// Replaced entries that are kept for `csnap store journal`.
const INVALID_MAX: usize = 8;

/// This many terms are remembered after their entries are dropped, to recognise a replica whose entries differ.
const TERMS_MAX: usize = 256;

/// The approximate memory that an entry takes, in bytes.
pub(crate) fn cost(command: &[u8]) -> u64 {
    command.len() as u64 + 256
}

/// See the module.
pub(crate) struct Log {
    /// Raft's state when the log was opened.
    initial: RaftState,
    pub(super) shape: Shape,
    last: u64,
    /// Up to `last`, without gaps, with their cost.
    recent: VecDeque<Entry>,
    recent_bytes: u64,
    /// A running total of the work: before the first recent entry, and after each.
    work: VecDeque<u64>,
    loaded: VecDeque<Vec<Entry>>,
    /// An entry that Raft has asked for, and that must be loaded from the disk.
    pub(super) wanted: Cell<Option<u64>>,
    invalid: VecDeque<message::Entry>,
}

/// Notes that the entries from `index` on have `value`.
fn begin_run(runs: &mut BTreeMap<u64, u64>, index: u64, value: u64) {
    while runs.last_key_value().is_some_and(|(start, _)| *start >= index) {
        runs.pop_last();
    }
    if runs.last_key_value().is_none_or(|(_, last)| *last != value) {
        runs.insert(index, value);
    }
}

fn run_at(runs: &BTreeMap<u64, u64>, index: u64) -> Option<u64> {
    runs.range(..=index).next_back().map(|(_, value)| *value)
}

impl Shape {
    /// Drops the entries of the segments before `first`, but none after `index`.
    pub(crate) fn drop_before(&mut self, first: u64, index: u64) {
        let kept =
            self.places.iter().find(|(_, segment)| **segment >= first).map_or(u64::MAX, |(start, _)| *start);
        self.drop_through(index.min(kept - 1));
    }

    /// Drops the entries up to `last`.
    pub(super) fn drop_through(&mut self, last: u64) {
        if last > self.dropped.0 {
            self.dropped = (last, run_at(&self.terms, last).expect("a kept entry has a term"));
            for (runs, kept) in [(&mut self.terms, TERMS_MAX), (&mut self.places, 0)] {
                let start = runs.range(..=last + 1).nth_back(kept).map_or(0, |(start, _)| *start);
                *runs = runs.split_off(&start);
            }
        }
    }

    /// A copy without the entries after `index`.
    pub(crate) fn up_to(&self, index: u64) -> Self {
        let cut =
            |runs: &BTreeMap<u64, u64>| runs.range(..=index).map(|(start, value)| (*start, *value)).collect();
        Self { dropped: self.dropped, terms: cut(&self.terms), places: cut(&self.places) }
    }
}

impl Log {
    pub(super) fn new(head: &Head, state: &State, journal: Scanned) -> Self {
        let Hard { term, vote, commit } = journal.hard;
        let hard = HardState { term, vote, commit: commit.max(state.index), ..HardState::default() };
        let learners = state.members.ids().filter_map(|(id, is_voter)| (!is_voter).then_some(id));
        let mut log = Self {
            initial: RaftState::new(hard, ConfState::from((state.members.voters(), learners))),
            shape: head.shape.clone(),
            last: state.index,
            recent: VecDeque::new(),
            recent_bytes: 0,
            work: [0].into(),
            loaded: VecDeque::new(),
            wanted: Cell::new(None),
            invalid: VecDeque::new(),
        };
        for (segment, entry) in &journal.entries {
            log.place(entry.index, *segment);
            log.append(entry.into());
        }
        log
    }

    /// Appends an entry, which replaces all entries from its index on.
    pub(super) fn append(&mut self, entry: Entry) {
        assert!((self.first_recent()..=self.last + 1).contains(&entry.index), "the log has no gaps");
        while let Some(replaced) = self.recent.pop_back_if(|last| last.index >= entry.index) {
            self.recent_bytes -= cost(&replaced.data);
            self.work.pop_back();
            self.invalid.push_front((&replaced).into());
            self.invalid.truncate(INVALID_MAX);
        }
        begin_run(&mut self.shape.terms, entry.index, entry.term);
        (self.last, self.recent_bytes) = (entry.index, self.recent_bytes + cost(&entry.data));
        self.work.push_back(self.work[self.recent.len()] + work_of_encoded(&entry.data));
        self.recent.push_back(entry);
    }

    /// The work of applying the entries after `applied`.
    pub(crate) fn work_after(&self, applied: u64) -> u64 {
        self.work[self.recent.len()] - self.work[crate::len_of(self.first_recent()..applied + 1)]
    }

    /// The entries from `index` on go into this segment.
    pub(super) fn place(&mut self, index: u64, segment: u64) {
        begin_run(&mut self.shape.places, index, segment);
    }

    /// The term of an entry, also of one that was dropped not long ago.
    pub(super) fn known_term(&self, index: u64) -> Option<u64> {
        raft::Storage::term(self, index)
            .ok()
            .or_else(|| run_at(&self.shape.terms, index).filter(|_| index <= self.last))
    }

    pub(super) fn segment_of(&self, index: u64) -> Option<u64> {
        run_at(&self.shape.places, index)
    }

    /// Forgets entries up to `applied`, until `bytes_max` are left.
    pub(super) fn trim(&mut self, applied: u64, bytes_max: u64) {
        while let Some(old) =
            self.recent.pop_front_if(|entry| entry.index <= applied && self.recent_bytes > bytes_max)
        {
            self.recent_bytes -= cost(&old.data);
            self.work.pop_front();
        }
    }

    /// The entries in memory, oldest first.
    pub(crate) fn recent(&self) -> impl DoubleEndedIterator<Item = message::Entry> {
        self.recent.iter().map(message::Entry::from)
    }

    /// The entries that a later leader has replaced, newest first.
    pub(crate) fn replaced(&self) -> impl Iterator<Item = &message::Entry> {
        self.invalid.iter()
    }

    pub(crate) fn shape(&self) -> &Shape {
        &self.shape
    }

    /// Keeps a segment's entries that are still valid and are not in memory. Returns whether `wanted` is among them.
    pub(super) fn keep_loaded(&mut self, segment: u64, entries: &[message::Entry], wanted: u64) -> bool {
        // The record that replaced an entry may be damaged, so only the term tells.
        let counts = |entry: &&message::Entry| {
            entry.index < self.first_recent()
                && self.segment_of(entry.index) == Some(segment)
                && self.known_term(entry.index) == Some(entry.term)
        };
        let entries: Vec<Entry> = entries.iter().filter(counts).map(Entry::from).collect();
        assert!(
            entries.windows(2).all(|pair| pair[0].index + 1 == pair[1].index),
            "loaded entries have no gaps"
        );
        let has_wanted = entries.iter().any(|entry| entry.index == wanted);
        self.loaded.push_front(entries);
        self.loaded.truncate(LOADED_MAX);
        has_wanted
    }

    pub(super) fn forget_loaded(&mut self) {
        self.loaded.clear();
    }

    pub(super) fn first_recent(&self) -> u64 {
        self.last + 1 - self.recent.len() as u64
    }
}

/// The entries before `high` that fit in `bytes_max`, but at least one.
fn limited<'a>(entries: impl Iterator<Item = &'a Entry>, high: u64, bytes_max: u64) -> Vec<Entry> {
    let mut bytes = 0;
    let fits = |entry: &&Entry| {
        let is_first = bytes == 0;
        bytes += cost(&entry.data);
        entry.index < high && (is_first || bytes <= bytes_max)
    };
    entries.take_while(fits).cloned().collect()
}

impl raft::Storage for Log {
    fn initial_state(&self) -> raft::Result<RaftState> {
        Ok(self.initial.clone())
    }

    fn entries(
        &self,
        low: u64,
        high: u64,
        max_size: impl Into<Option<u64>>,
        _: GetEntriesContext,
    ) -> raft::Result<Vec<Entry>> {
        let (bytes_max, skip) = (max_size.into().unwrap_or(u64::MAX), |first: u64| crate::len_of(first..low));
        if low <= self.shape.dropped.0 {
            return Err(Error::Store(StorageError::Compacted));
        }
        if low >= self.first_recent() {
            return Ok(limited(self.recent.range(skip(self.first_recent())..), high, bytes_max));
        }
        let loaded = self.loaded.iter().find_map(|entries| {
            let first = entries.first().filter(|first| first.index <= low)?;
            entries.get(skip(first.index)..).filter(|rest| !rest.is_empty())
        });
        // Only appends to other replicas reach back this far, and they can wait.
        loaded.map(|entries| limited(entries.iter(), high, bytes_max)).ok_or_else(|| {
            self.wanted.set(Some(low));
            Error::Store(StorageError::LogTemporarilyUnavailable)
        })
    }

    fn term(&self, index: u64) -> raft::Result<u64> {
        match self.shape.dropped {
            (dropped, term) if index == dropped => Ok(term),
            (dropped, _) if index < dropped => Err(Error::Store(StorageError::Compacted)),
            _ => run_at(&self.shape.terms, index)
                .filter(|_| index <= self.last)
                .ok_or(Error::Store(StorageError::Unavailable)),
        }
    }

    fn first_index(&self) -> raft::Result<u64> {
        Ok(self.shape.dropped.0 + 1)
    }

    fn last_index(&self) -> raft::Result<u64> {
        Ok(self.last)
    }

    /// Raft's snapshots are not used: a replica that is too far behind resyncs by itself.
    fn snapshot(&self, _request_index: u64, _to: u64) -> raft::Result<Snapshot> {
        Err(Error::Store(StorageError::SnapshotTemporarilyUnavailable))
    }
}
