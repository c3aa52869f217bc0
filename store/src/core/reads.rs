//! Reads of the main store, for clients, other replicas and the scrub.
//!
//! A read begins at a [`Pin`]. When the disk answers, every entry that was not applied at the pin is laid over the answer. So the result
//! is exactly the state as of that moment, whatever was being applied meanwhile.

use std::collections::{BTreeMap, VecDeque};
use std::ops::Range;

use bytes::Bytes;
use csnap_storage::replicated::protocol::{Answer, FILE_BYTES_MAX, FileId, Refusal};
use csnap_storage::{BLOCK_BYTES, NO_MORE_DATA};

use super::apply::Pin;
use super::clients::Asker;
use super::overlay::overlap;
use super::walk::Walk;
use super::{Canary, ConnId, Output, Store};
use crate::disk::{Blocks, Job, READ_BYTES_MAX, sum_of};
use crate::message::{Body, Piece, Response};
use crate::state::Command;
use crate::{BLOCK, ReplicaId, blocks_around, len_of};

/// The bytes of the reads that are on the disk at once.
const READING_BYTES_MAX: u64 = 8 << 20;

/// Fetches beyond so many waiting reads are put off.
const QUEUE_MAX: usize = 4096;

#[derive(Clone, Debug)]
pub(super) enum Reader {
    /// With the bytes that it wants.
    Client(Asker, Range<u64>),
    Peer(ReplicaId, u64),
    Scrub(ConnId),
    OwnScrub,
}

#[derive(Debug)]
pub(super) struct Read {
    pub(super) reader: Reader,
    pub(super) file: FileId,
    /// Whole blocks.
    pub(super) bytes: Range<u64>,
    /// The walk that it is a part of.
    pub(super) walk: Option<u64>,
}

impl Read {
    fn cost(&self) -> u64 {
        self.bytes.end - self.bytes.start
    }

    fn is_of_client(&self) -> bool {
        matches!(self.reader, Reader::Client(..))
    }
}

struct Examination {
    asker: Asker,
    file: FileId,
    extents: Option<(Range<u64>, usize)>,
}

#[derive(Default)]
pub(super) struct Reads {
    last_id: u64,
    pub(super) queue: VecDeque<Read>,
    /// By the id of their search.
    pub(super) walks: BTreeMap<u64, Walk>,
    /// By id, each with the tick of its start.
    on_disk: BTreeMap<u64, (Read, Pin, u64)>,
    on_disk_bytes: u64,
    /// They begin again once this entry is applied.
    unsettled: VecDeque<(u64, Read)>,
    /// They begin again when a block was repaired, or given up.
    damaged: Vec<Read>,
    /// They begin once this entry is applied, because the overlay knows nothing of allocation.
    examinations: VecDeque<(u64, Examination)>,
    /// By id, each with the tick of its start.
    examining: BTreeMap<u64, (Asker, FileId, u64)>,
}

impl Reads {
    pub(super) fn oldest_pin(&self) -> Option<Pin> {
        self.on_disk.values().next().map(|(_, pin, _)| *pin)
    }

    pub(super) fn busy_since(&self) -> Option<u64> {
        let examining = self.examining.values().next().map(|(.., since)| *since);
        let searching = self.walks.values().find_map(|walk| walk.searching_since);
        self.on_disk
            .values()
            .next()
            .map(|(.., since)| *since)
            .into_iter()
            .chain(examining)
            .chain(searching)
            .min()
    }

    pub(super) fn is_idle(&self) -> bool {
        self.busy_since().is_none()
    }

    pub(super) fn wait_for_applier(&self) -> bool {
        !self.unsettled.is_empty() || !self.examinations.is_empty()
    }

    pub(super) fn retry_damaged(&mut self) {
        self.queue.extend(self.damaged.drain(..));
    }
}

fn are_blocks(bytes: &Range<u64>) -> bool {
    bytes.start <= bytes.end && bytes.end <= FILE_BYTES_MAX && *bytes == blocks_around(bytes)
}

impl Piece {
    /// The parts that are zeros.
    pub(crate) fn holes(&self) -> impl Iterator<Item = Range<u64>> {
        let starts = self.runs.iter().map(|(offset, data)| offset + data.len() as u64);
        let ends = self.runs.iter().map(|(offset, _)| *offset).chain([self.bytes.end]);
        let holes = [self.bytes.start].into_iter().chain(starts).zip(ends).map(|(start, end)| start..end);
        holes.filter(|hole| !hole.is_empty())
    }

    /// Whether a correct replica could have sent it for these bytes.
    pub(super) fn answers(&self, asked: &Range<u64>) -> bool {
        let follow = |at: u64, (offset, data): &(u64, Bytes)| {
            let run = *offset..offset.checked_add(data.len() as u64)?;
            (at <= run.start && are_blocks(&run)).then_some(run.end)
        };
        are_blocks(&self.bytes)
            && self.bytes.start == asked.start
            && (asked.start + 1..=asked.end).contains(&self.bytes.end)
            && self.damaged.iter().all(|block| {
                self.runs.iter().any(|(offset, data)| {
                    block.checked_sub(*offset).is_some_and(|at| at < data.len() as u64 && at % BLOCK == 0)
                })
            })
            && self.runs.iter().try_fold(asked.start, follow).is_some_and(|end| end <= self.bytes.end)
    }
}

/// The blocks that are not zeros, or are damaged.
pub(super) fn runs_of(Blocks { start, data, damaged }: &Blocks) -> Vec<(u64, Bytes)> {
    let mut runs: Vec<Range<usize>> = Vec::new();
    for (at, block) in (0..).step_by(BLOCK_BYTES).zip(data.chunks(BLOCK_BYTES)) {
        match runs.last_mut() {
            _ if *block == [0; BLOCK_BYTES] && !damaged.contains(&(start + at as u64)) => {}
            Some(run) if run.end == at => run.end += BLOCK_BYTES,
            _ => runs.push(at..at + BLOCK_BYTES),
        }
    }
    runs.into_iter().map(|run| (start + run.start as u64, data.slice(run))).collect()
}

impl Store {
    pub(super) fn read_for_client(&mut self, asker: Asker, file: FileId, wanted: Range<u64>) {
        let bytes = blocks_around(&(wanted.start..wanted.end.min(FILE_BYTES_MAX)));
        self.reads.queue.push_back(Read { reader: Reader::Client(asker, wanted), file, bytes, walk: None });
    }

    pub(super) fn on_fetch(
        &mut self,
        from: ReplicaId,
        id: u64,
        file: FileId,
        bytes: Range<u64>,
        at_least: u64,
    ) {
        // A slow walk is asked for again.
        if self.state.members.with_id(from).is_some()
            && !self.reads.walks.values().any(|walk| walk.answers(from, id))
        {
            self.read_piece(Read { reader: Reader::Peer(from, id), file, bytes, walk: None }, at_least);
        }
    }

    pub(super) fn read_for_scrub(&mut self, conn: ConnId, file: FileId, bytes: Range<u64>, at_least: u64) {
        self.read_piece(Read { reader: Reader::Scrub(conn), file, bytes, walk: None }, at_least);
    }

    /// The search for data does not see the overlay, so the main store itself must have `at_least`.
    pub(super) fn read_piece(&mut self, read: Read, at_least: u64) {
        let is_able = self.takes_part() && self.resync.is_none() && are_blocks(&read.bytes);
        if is_able
            && at_least <= self.state.index
            && self.reads.queue.len() + self.reads.unsettled.len() + self.reads.walks.len() < QUEUE_MAX
        {
            if at_least <= self.applier.applied {
                self.reads.queue.push_back(read);
            } else {
                self.reads.unsettled.push_back((self.state.index, read));
            }
        } else {
            self.put_off(&read);
        }
    }

    /// The file whose scrub begins with this job. The caller passes it to [`Disk::evict`](crate::disk::Disk::evict) first, or the cache
    /// would hide damage on the device.
    #[must_use]
    pub fn file_to_evict(&self, job: &Job) -> Option<FileId> {
        let read = match job {
            Job::Read { id, .. } => &self.reads.on_disk.get(id)?.0,
            Job::Examine { id, .. } => &self.reads.walks.get(id)?.read,
            _ => return None,
        };
        let is_scrub = matches!(read.reader, Reader::Scrub(_) | Reader::OwnScrub);
        (is_scrub && read.walk.is_none() && read.bytes.start == 0).then_some(read.file)
    }

    fn put_off(&mut self, read: &Read) {
        // A walk is put off once, with the first of its parts.
        if read.walk.is_some_and(|walk| self.reads.walks.remove(&walk).is_none()) {
            return;
        }
        match read.reader {
            Reader::OwnScrub => self.on_scrubbed(read.file, None),
            Reader::Peer(to, id) => self.send(to, Body::Fetched { id, piece: None, is_busy: false }),
            Reader::Scrub(conn) => self.out.push(Output::Respond { conn, response: Response::Again }),
            // Any other was redirected when this replica lost the lead.
            Reader::Client(asker, _) => self.give_up_if_local(asker),
        }
    }

    pub(super) fn examine(&mut self, asker: Asker, file: FileId, extents: Option<(Range<u64>, usize)>) {
        let is_changing = !self.overlay.touching(file, &(0..FILE_BYTES_MAX), self.applier.applied).is_empty();
        let examination = Examination { asker, file, extents };
        if is_changing {
            self.reads.examinations.push_back((self.state.index, examination));
        } else {
            self.reads.examinations.push_front((0, examination));
        }
    }

    /// The oldest entry whose application a client's read or examination waits for.
    pub(super) fn entry_awaited_by_reads(&self) -> Option<u64> {
        // A repair is written between two jobs of the applier, so it waits for the one in flight.
        if !self.applier.is_idle() && self.reads.damaged.iter().any(Read::is_of_client) {
            return Some(self.applier.begun());
        }
        let read = self.reads.unsettled.iter().find(|(_, read)| read.is_of_client());
        let examination = self.reads.examinations.front().map(|(index, _)| *index);
        read.map(|(index, _)| *index)
            .into_iter()
            .chain(examination)
            .filter(|index| *index > self.applier.applied)
            .min()
    }

    pub(super) fn go_on_reading(&mut self) {
        let applied = self.applier.applied;
        while let Some((_, read)) = self.reads.unsettled.pop_front_if(|(index, _)| *index <= applied) {
            self.reads.queue.push_front(read);
        }
        while let Some((_, Examination { asker, file, extents })) =
            self.reads.examinations.pop_front_if(|(index, _)| *index <= applied)
        {
            self.reads.last_id += 1;
            self.reads.examining.insert(self.reads.last_id, (asker, file, self.ticks));
            let extents = extents.map(|(bytes, most)| (bytes.start.min(FILE_BYTES_MAX)..bytes.end, most));
            self.out.push(Output::Start(Job::Examine { id: self.reads.last_id, file, extents }));
        }
        while let Some(read) = self.reads.queue.pop_front_if(|_| self.reads.on_disk_bytes < READING_BYTES_MAX)
        {
            if self.resync.is_some()
                || matches!(read.reader, Reader::Client(asker, _) if !self.is_connected(asker))
            {
                self.put_off(&read);
                continue;
            }
            self.reads.last_id += 1;
            if read.cost() > READ_BYTES_MAX {
                self.begin_walk(self.reads.last_id, read);
                continue;
            }
            self.reads.on_disk_bytes += read.cost();
            self.out.push(Output::Start(Job::Read {
                id: self.reads.last_id,
                file: read.file,
                bytes: read.bytes.clone(),
            }));
            self.reads.on_disk.insert(self.reads.last_id, (read, self.applier.pin(), self.ticks));
        }
    }

    pub(super) fn on_examined(&mut self, id: u64, answer: Answer) {
        let Some((asker, file, _)) = self.reads.examining.remove(&id) else {
            return self.on_searched(id, answer);
        };
        let outcome = match (self.state.names.size(file), answer) {
            (Err(refusal), _) => Err(refusal),
            (Ok(size_bytes), Answer::Stat { allocated_bytes, .. }) => {
                Ok(Answer::Stat { size_bytes, allocated_bytes })
            }
            (Ok(size), Answer::Extents(extents)) => {
                let within = |extent: Range<u64>| if extent.start < size { extent } else { NO_MORE_DATA };
                let mut extents: Vec<_> = extents.into_iter().map(within).collect();
                extents.dedup();
                Ok(Answer::Extents(extents))
            }
            (Ok(_), _) => unreachable!("the disk answers what it was asked"),
        };
        self.answer(asker, outcome);
    }

    /// Those of the blocks that no entry changes which is still to be replayed.
    fn not_torn(&self, file: FileId, blocks: &[u64]) -> Vec<u64> {
        let mut blocks = blocks.to_vec();
        if !blocks.is_empty() {
            let mut state = self.state.clone();
            for entry in self.raft.store().recent().filter(|entry| entry.index > self.state.index) {
                state.index = entry.index;
                if let Some(Command::Change { session, number, answered, change }) =
                    Command::decode(&entry.data)
                    && let Some((changed, effect)) = state.apply(session, number, answered, change).effect
                    && changed == file
                {
                    blocks.retain(|block| !blocks_around(&effect.bytes()).contains(block));
                }
            }
        }
        blocks
    }

    pub(super) fn on_read(&mut self, id: u64, mut blocks: Blocks) {
        let (read, pin, _) = self.reads.on_disk.remove(&id).expect("it was asked for");
        self.reads.on_disk_bytes -= read.cost();
        if matches!(read.reader, Reader::Client(asker, _) if !self.can_answer(asker)) {
            return self.put_off(&read);
        }
        let size = self.state.names.size(read.file);
        if size.is_err() {
            // The entry that frees it will reach the other replica too.
            blocks = Blocks { start: read.bytes.end, data: Bytes::new(), damaged: Vec::new() };
        }
        let found = blocks.start..blocks.start + blocks.data.len() as u64;
        let effects = if self.breaks(Canary::SkipOverlay) {
            Vec::new()
        } else {
            self.overlay.touching(read.file, &found, pin.index)
        };
        let covered = |block: u64| {
            effects.iter().map(move |effect| len_of(overlap(&effect.bytes(), &(block..block + BLOCK)))).max()
        };
        blocks.damaged.retain(|block| covered(*block) != Some(BLOCK_BYTES));
        // A block that was being changed in part may have been read without its checksum.
        if blocks.damaged.iter().any(|block| covered(*block).is_some_and(|len| len > 0)) {
            return self.reads.unsettled.push_back((self.state.index, read));
        }
        if !effects.is_empty() {
            let mut data = blocks.data.to_vec();
            effects.iter().for_each(|effect| effect.lay_over(&mut data, blocks.start));
            blocks.data = data.into();
        }
        // A crash may have torn the block, and then the replay heals it. But a new leader's replay can wait for the very replica that
        // asks. That one takes the block as damaged, and gets it from the journal or by a repair.
        let may_be_torn = self.state.index < self.applier.replay_until() && !self.leads();
        let holds_up_replay = self.is_raft_leader()
            && matches!(read.reader, Reader::Peer(id, _) if self.heard_of(id).is_some_and(|heard| heard.is_behind));
        if !blocks.damaged.is_empty() && (may_be_torn && !holds_up_replay || self.mender.may_have_raced(pin))
        {
            return if matches!(read.reader, Reader::Client(..)) {
                self.reads.queue.push_back(read)
            } else {
                self.put_off(&read)
            };
        }
        let damaged =
            if may_be_torn { self.not_torn(read.file, &blocks.damaged) } else { blocks.damaged.clone() };
        let are_lost = self.on_damage(read.file, &damaged);
        if let (Reader::Peer(to, _), Some(block)) = (&read.reader, damaged.first())
            && self.withholds_damage(*to, read.file, *block)
        {
            return self.put_off(&read);
        }
        match (&read.reader, size) {
            (Reader::Client(asker, _), Err(refusal)) => self.answer(*asker, Err(refusal)),
            (Reader::Client(asker, wanted), Ok(size)) if blocks.damaged.is_empty() => {
                assert_eq!(found, read.bytes, "a client's read is whole");
                let wanted = len_of(blocks.start..wanted.start)
                    ..len_of(blocks.start..wanted.end.min(size).max(wanted.start));
                self.answer(*asker, Ok(Answer::Data(blocks.data.slice(wanted))));
            }
            // A local read does not wait for the repair: its client asks the leader.
            (Reader::Client(asker, _), _) if are_lost || asker.at_least.is_some() => {
                self.answer(*asker, Err(Refusal::Damaged))
            }
            (Reader::Client(..), _) => self.reads.damaged.push(read),
            _ => self.on_part_read(read, runs_of(&blocks), blocks.damaged),
        }
    }

    /// Answers a read of another replica or of a scrub.
    pub(super) fn deliver(&mut self, read: Read, runs: Vec<(u64, Bytes)>, damaged: Vec<u64>) {
        let mut piece =
            Piece { bytes: read.bytes, runs, damaged, index: self.state.index.max(self.applier.whole_from) };
        match read.reader {
            Reader::Peer(to, id) => {
                self.send(to, Body::Fetched { id, piece: Some(piece), is_busy: self.is_busy() })
            }
            Reader::Scrub(conn) => {
                let runs = std::mem::take(&mut piece.runs);
                let sums = runs.iter().flat_map(|(offset, data)| {
                    (*offset..).step_by(BLOCK_BYTES).zip(data.chunks(BLOCK_BYTES).map(sum_of))
                });
                let response = Response::Sums(piece, sums.filter(|(_, sum)| *sum != 0).collect());
                self.out.push(Output::Respond { conn, response });
            }
            Reader::OwnScrub => self.on_scrubbed(read.file, Some(&piece)),
            Reader::Client(..) => unreachable!("a client gets plain data"),
        }
    }
}
