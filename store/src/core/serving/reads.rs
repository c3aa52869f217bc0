//! Reads of the data files, for clients, other replicas and scrubs.
//!
//! A read begins at a [`Pin`]. When the disk answers, every entry that was not applied at the pin is laid over the answer. So the result
//! is exactly the state as of that moment, whatever was being applied meanwhile.

use std::collections::{BTreeMap, VecDeque};
use std::ops::Range;

use bytes::Bytes;
use csnap_storage::replicated::protocol::{Answer, FILE_BYTES_MAX, FileId, Refusal};
use csnap_storage::{BLOCK_BYTES, NO_MORE_DATA};

use super::Serving;
use super::clients::Asker;
use super::walk::Walk;
use crate::canary::Flaw;
use crate::core::applying::{Applying, Pin, overlap};
use crate::core::repair::{Repair, runs_of};
use crate::core::{ConnId, Consensus, Lower, Output, Turn};
use crate::disk::{Blocks, Job, READ_BYTES_MAX, sum_of};
use crate::message::{Body, Piece, Response, are_blocks};

use crate::{BLOCK, ReplicaId, blocks_around, len_of};

/// The most bytes of reads in flight.
const READING_BYTES_MAX: u64 = 8 << 20;

/// A fetch is declined while this many reads wait.
const QUEUE_MAX: usize = 4096;

#[derive(Clone, Debug)]
pub(crate) enum Reader {
    /// A client, with the exact bytes that the client wants.
    Client(Asker, Range<u64>),
    Peer(ReplicaId, u64),
    Scrub(ConnId),
    OwnScrub,
}

#[derive(Debug)]
pub(crate) struct Read {
    pub(super) reader: Reader,
    pub(super) file: FileId,
    /// Whole blocks.
    pub(super) bytes: Range<u64>,
    /// The walk that this read is a part of.
    pub(super) walk: Option<u64>,
}

impl Read {
    pub(crate) fn new(reader: Reader, file: FileId, bytes: Range<u64>) -> Self {
        Self { reader, file, bytes, walk: None }
    }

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
    /// The walks in progress, by the id of their search.
    pub(super) walks: BTreeMap<u64, Walk>,
    /// By id, each with the tick of its start.
    on_disk: BTreeMap<u64, (Read, Pin, u64)>,
    on_disk_bytes: u64,
    /// Reads that begin again once the given entry is applied.
    unsettled: VecDeque<(u64, Read)>,
    /// Reads that begin again when a block has been repaired or given up.
    damaged: Vec<Read>,
    /// Queries of size and extents. Each waits until the given entry is applied, because the overlay knows nothing of allocation.
    examinations: VecDeque<(u64, Examination)>,
    /// By id, each with the tick of its start.
    examining: BTreeMap<u64, (Asker, FileId, u64)>,
}

impl Serving {
    pub(super) fn read_for_client(&mut self, asker: Asker, file: FileId, wanted: Range<u64>) {
        let bytes = blocks_around(&(wanted.start..wanted.end.min(FILE_BYTES_MAX)));
        self.reads.queue.push_back(Read::new(Reader::Client(asker, wanted), file, bytes));
    }

    /// Only members may fetch. A replica repeats a fetch whose walk is slow, and the repetition is ignored.
    pub(crate) fn takes_fetch(&self, turn: &Turn, from: ReplicaId, id: u64) -> bool {
        turn.state().members.with_id(from).is_some()
            && !self.reads.walks.values().any(|walk| walk.answers(from, id))
    }

    /// Queues a read of a replica or a scrub. The search for data does not see the overlay, so the read waits until `at_least` is applied.
    pub(crate) fn read_piece(&mut self, lower: &mut Lower, read: Read, at_least: u64) {
        let Lower { turn, consensus, applying } = lower;
        let is_able = turn.takes_part() && !turn.is_resyncing() && are_blocks(&read.bytes);
        if is_able
            && at_least <= turn.state().index
            && self.reads.queue.len() + self.reads.unsettled.len() + self.reads.walks.len() < QUEUE_MAX
        {
            if at_least <= applying.applied() {
                self.reads.queue.push_back(read);
            } else {
                self.reads.unsettled.push_back((turn.state().index, read));
            }
        } else {
            self.decline(turn, consensus, &read);
        }
    }

    pub(crate) fn file_to_evict(&self, job: &Job) -> Option<FileId> {
        let read = match job {
            Job::Read { id, .. } => &self.reads.on_disk.get(id)?.0,
            Job::Examine { id, .. } => &self.reads.walks.get(id)?.read,
            _ => return None,
        };
        let is_scrub = matches!(read.reader, Reader::Scrub(_) | Reader::OwnScrub);
        (is_scrub && read.walk.is_none() && read.bytes.start == 0).then_some(read.file)
    }

    fn decline(&mut self, turn: &mut Turn, consensus: &Consensus, read: &Read) {
        // A walk is declined once, with the first of its parts.
        if read.walk.is_some_and(|walk| self.reads.walks.remove(&walk).is_none()) {
            return;
        }
        match read.reader {
            Reader::OwnScrub => self.scrubbed = Some((read.file, None)),
            Reader::Peer(to, id) => {
                consensus.send(turn, to, Body::Fetched { id, piece: None, is_busy: false })
            }
            Reader::Scrub(conn) => turn.output(Output::Respond { conn, response: Response::Again }),
            // A client of the leader was already redirected when this replica lost the lead.
            Reader::Client(asker, _) => self.give_up_if_local(turn, consensus, asker),
        }
    }

    pub(super) fn examine(
        &mut self,
        turn: &Turn,
        applying: &Applying,
        asker: Asker,
        file: FileId,
        extents: Option<(Range<u64>, usize)>,
    ) {
        let is_changing =
            !applying.overlay().touching(file, &(0..FILE_BYTES_MAX), applying.applied()).is_empty();
        let examination = Examination { asker, file, extents };
        if is_changing {
            self.reads.examinations.push_back((turn.state().index, examination));
        } else {
            self.reads.examinations.push_front((0, examination));
        }
    }

    /// The oldest entry whose application a client's read or examination waits for.
    pub(super) fn entry_awaited_by_reads(&self, applying: &Applying) -> Option<u64> {
        // A repair is written between two jobs of the applier, so it waits for the one in flight.
        if !applying.is_idle() && self.reads.damaged.iter().any(Read::is_of_client) {
            return Some(applying.begun());
        }
        let read = self.reads.unsettled.iter().find(|(_, read)| read.is_of_client());
        let examination = self.reads.examinations.front().map(|(index, _)| *index);
        read.map(|(index, _)| *index)
            .into_iter()
            .chain(examination)
            .filter(|index| *index > applying.applied())
            .min()
    }

    pub(crate) fn go_on_reading(&mut self, lower: &mut Lower) {
        let Lower { turn, consensus, applying } = lower;
        let applied = applying.applied();
        while let Some((_, read)) = self.reads.unsettled.pop_front_if(|(index, _)| *index <= applied) {
            self.reads.queue.push_front(read);
        }
        while let Some((_, Examination { asker, file, extents })) =
            self.reads.examinations.pop_front_if(|(index, _)| *index <= applied)
        {
            self.reads.last_id += 1;
            self.reads.examining.insert(self.reads.last_id, (asker, file, turn.ticks()));
            let extents = extents.map(|(bytes, most)| (bytes.start.min(FILE_BYTES_MAX)..bytes.end, most));
            turn.output(Output::Start(Job::Examine { id: self.reads.last_id, file, extents }));
        }
        while let Some(read) = self.reads.queue.pop_front_if(|_| self.reads.on_disk_bytes < READING_BYTES_MAX)
        {
            if turn.is_resyncing()
                || matches!(read.reader, Reader::Client(asker, _) if !self.is_connected(asker))
            {
                self.decline(turn, consensus, &read);
                continue;
            }
            self.reads.last_id += 1;
            if read.cost() > READ_BYTES_MAX {
                self.begin_walk(turn, self.reads.last_id, read);
                continue;
            }
            self.reads.on_disk_bytes += read.cost();
            turn.output(Output::Start(Job::Read {
                id: self.reads.last_id,
                file: read.file,
                bytes: read.bytes.clone(),
            }));
            self.reads.on_disk.insert(self.reads.last_id, (read, applying.pin(), turn.ticks()));
        }
    }

    pub(crate) fn on_examined(&mut self, lower: &mut Lower, id: u64, answer: Answer) {
        let Some((asker, file, _)) = self.reads.examining.remove(&id) else {
            return self.on_searched(lower, id, answer);
        };
        let outcome = match (lower.turn.state().names.size(file), answer) {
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
        self.answer(&mut lower.turn, asker, outcome);
    }

    pub(crate) fn on_read(&mut self, lower: &mut Lower, repair: &mut Repair, id: u64, mut blocks: Blocks) {
        let (read, pin, _) = self.reads.on_disk.remove(&id).expect("it was asked for");
        self.reads.on_disk_bytes -= read.cost();
        assert!(
            !self.reads.on_disk.is_empty() || self.reads.on_disk_bytes == 0,
            "a read's bytes are counted once"
        );
        if matches!(read.reader, Reader::Client(asker, _) if !self.can_answer(&lower.turn, &lower.applying, asker))
        {
            return self.decline(&mut lower.turn, &lower.consensus, &read);
        }
        let size = lower.turn.state().names.size(read.file);
        if size.is_err() {
            // The file is freed. The entry that frees the file will reach the other replica too.
            blocks = Blocks { start: read.bytes.end, data: Bytes::new(), damaged: Vec::new() };
        }
        let found = blocks.start..blocks.start + blocks.data.len() as u64;
        let effects = if Flaw::SkipOverlay.is_on() {
            Vec::new()
        } else {
            lower.applying.overlay().touching(read.file, &found, pin.index)
        };
        let covered = |block: u64| {
            effects.iter().map(move |effect| len_of(overlap(&effect.bytes(), &(block..block + BLOCK)))).max()
        };
        blocks.damaged.retain(|block| covered(*block) != Some(BLOCK_BYTES));
        // A block that was being changed in part may have been read without its checksum.
        if blocks.damaged.iter().any(|block| covered(*block).is_some_and(|len| len > 0)) {
            return self.reads.unsettled.push_back((lower.turn.state().index, read));
        }
        if !effects.is_empty() {
            let mut data = blocks.data.to_vec();
            effects.iter().for_each(|effect| effect.lay_over(&mut data, blocks.start));
            blocks.data = data.into();
        }
        // A crash may have torn the block, and then the replay heals it. But a new leader's replay can wait for the very replica that asks.
        // That replica then takes the block as damaged, and gets the content from the journal or by a repair.
        let may_be_torn =
            lower.turn.state().index < lower.applying.replay_until() && !lower.consensus.leads();
        let holds_up_replay = lower.consensus.is_raft_leader()
            && matches!(read.reader, Reader::Peer(id, _) if lower.consensus.heard_of(id).is_some_and(|heard| heard.is_behind));
        if !blocks.damaged.is_empty() && (may_be_torn && !holds_up_replay || repair.may_have_raced(pin)) {
            return if matches!(read.reader, Reader::Client(..)) {
                self.reads.queue.push_back(read)
            } else {
                self.decline(&mut lower.turn, &lower.consensus, &read)
            };
        }
        let mut damaged = blocks.damaged.clone();
        if may_be_torn && !damaged.is_empty() {
            keep_untorn(&lower.turn, &lower.consensus, read.file, &mut damaged);
        }
        let are_lost = repair.on_damage(read.file, &damaged);
        if let (Reader::Peer(to, _), Some(block)) = (&read.reader, damaged.first())
            && repair.withholds_damage(&mut lower.turn, &mut lower.consensus, *to, read.file, *block)
        {
            // The leader may just have stepped down in favour of a replica with the good copy.
            self.redirect_clients(&mut lower.turn, &mut lower.consensus);
            return self.decline(&mut lower.turn, &lower.consensus, &read);
        }
        match (&read.reader, size) {
            (Reader::Client(asker, _), Err(refusal)) => self.answer(&mut lower.turn, *asker, Err(refusal)),
            (Reader::Client(asker, wanted), Ok(size)) if blocks.damaged.is_empty() => {
                assert_eq!(found, read.bytes, "a client's read is whole");
                let wanted = len_of(blocks.start..wanted.start)
                    ..len_of(blocks.start..wanted.end.min(size).max(wanted.start));
                self.answer(&mut lower.turn, *asker, Ok(Answer::Data(blocks.data.slice(wanted))));
            }
            // A local read does not wait for the repair: its client asks the leader.
            (Reader::Client(asker, _), _) if are_lost || asker.at_least.is_some() => {
                self.answer(&mut lower.turn, *asker, Err(Refusal::Damaged))
            }
            (Reader::Client(..), _) => self.reads.damaged.push(read),
            _ => self.on_part_read(lower, read, runs_of(&blocks), blocks.damaged),
        }
    }

    /// Answers a read of another replica or of a scrub.
    pub(super) fn deliver(
        &mut self,
        lower: &mut Lower,
        read: Read,
        runs: Vec<(u64, Bytes)>,
        damaged: Vec<u64>,
    ) {
        let Lower { turn, consensus, applying } = lower;
        let mut piece =
            Piece { bytes: read.bytes, runs, damaged, index: turn.state().index.max(applying.whole_from()) };
        match read.reader {
            Reader::Peer(to, id) => {
                let body = Body::Fetched { id, piece: Some(piece), is_busy: self.is_busy(turn) };
                consensus.send(turn, to, body);
            }
            Reader::Scrub(conn) => {
                let runs = std::mem::take(&mut piece.runs);
                let sums = runs.iter().flat_map(|(offset, data)| {
                    (*offset..).step_by(BLOCK_BYTES).zip(data.chunks(BLOCK_BYTES).map(sum_of))
                });
                let response = Response::Sums(piece, sums.filter(|(_, sum)| *sum != 0).collect());
                turn.output(Output::Respond { conn, response });
            }
            Reader::OwnScrub => self.scrubbed = Some((read.file, Some(piece))),
            Reader::Client(..) => unreachable!("a client gets plain data"),
        }
    }

    pub(crate) fn oldest_pin(&self) -> Option<Pin> {
        self.reads.on_disk.values().next().map(|(_, pin, _)| *pin)
    }

    pub(crate) fn busy_since(&self) -> Option<u64> {
        let examining = self.reads.examining.values().next().map(|(.., since)| *since);
        let searching = self.reads.walks.values().find_map(|walk| walk.searching_since);
        self.reads
            .on_disk
            .values()
            .next()
            .map(|(.., since)| *since)
            .into_iter()
            .chain(examining)
            .chain(searching)
            .min()
    }

    pub(crate) fn waits_for_applier(&self) -> bool {
        !self.reads.unsettled.is_empty() || !self.reads.examinations.is_empty()
    }

    pub(crate) fn retry_damaged(&mut self, lower: &mut Lower) {
        self.reads.queue.extend(self.reads.damaged.drain(..));
        self.go_on_reading(lower);
    }
}

/// Keeps only the blocks that no entry still to be replayed changes. The other blocks may be torn, and not damaged.
fn keep_untorn(turn: &Turn, consensus: &Consensus, file: FileId, blocks: &mut Vec<u64>) {
    let mut state = turn.state().clone();
    for entry in consensus.log().recent().filter(|entry| entry.index > turn.state().index) {
        for (_, effect) in state.replay(&entry).into_iter().filter(|(changed, _)| *changed == file) {
            blocks.retain(|block| !blocks_around(&effect.bytes()).contains(block));
        }
    }
}
