//! Reads of a snapshot: two messages for what lies in the store, four for what is still on the origin. Where a request asks what
//! takes space, each place is asked that instead of being read; what the origin says counts as late as its content.
//!
//! A read is cut into pieces of at most a message's chunks; waiting pieces share a message. Message 2 says where they lie.
//! What came from the origin counts only after message 4, on the connection and term of message 2: on a Retry or a broken
//! connection it is read again from message 1, and only when every I/O of the first try has returned, so that no late one
//! writes into the buffer of the second.
//!
//! A Retry says that a writer was granted some chunk of the message meanwhile. What it carried is asked for in messages of
//! half as many chunks, so a chunk is read again at most once for each halving and, alone in its message, once more: by
//! then it lies in the store. New reads begin with the last size that was too large, halved, and twice that after each
//! message that came through.
//!
//! With locks ([`super::locks`]) there is no message 4: what came from the origin counts as what came from the store.
//!
//! Places that are final are kept ([`super::known`]): what lies there is read again without any message. Of a thin volume, where all
//! are, a message asks for whole pages.

mod pieces;

use std::collections::{BTreeMap, VecDeque};

use csnap_proto::limits::{CHUNKS_PER_MESSAGE_MAX, RANGES_PER_MESSAGE_MAX, SNAPSHOT_READS_MAX};
use csnap_proto::message::operate::{Refusal, RefusalKind};
use csnap_proto::message::volume::{Extent, Head, Place, ToServer};
use csnap_proto::{ChunkRange, ReadId, RequestId, Time};

use self::pieces::{Piece, Trying, cut, locate, with_pages};
use super::known::Known;
use super::{
    Canary, ClientCore, IoFailure, IoFor, IoOp, Op, Output, Pending, QUERIES_IN_FLIGHT_MAX, Request,
    RequestError, RequestKey,
};

#[derive(Debug)]
pub(super) struct Reads {
    waiting: VecDeque<Piece>,
    batches: BTreeMap<ReadId, Batch>,
    /// Most chunks of a message that carries pieces of a new request.
    most_chunks: u64,
    /// The server locks what is read on the origin.
    locks: bool,
    known: Known,
    last: ReadId,
}

/// The pieces of one message 1.
#[derive(Debug)]
struct Batch {
    phase: Phase,
    pieces: Vec<Trying>,
    ios_left: usize,
    /// A message was sent for it: the server may keep something until it is over.
    is_asked: bool,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Phase {
    /// Message 1 is sent.
    Asked(RequestId),
    /// Message 2 is there, I/O is under way.
    Reading,
    /// No server will say that it counts, for the connection broke meanwhile, or nobody was asked: what is from the origin does not, and
    /// what fails is asked for.
    Unconfirmed,
    /// Message 3 is sent.
    Finishing(RequestId),
}

/// Which piece an I/O is for.
#[derive(Clone, Copy, Debug)]
pub(super) struct PieceIo {
    read: ReadId,
    index: usize,
    /// It reads the store.
    store: bool,
}

impl IoFor {
    pub(super) fn reads_store(&self) -> bool {
        matches!(self, Self::Piece(PieceIo { store: true, .. }))
    }
}

impl ClientCore {
    pub(super) fn read_snapshot(&mut self, request: Request, out: &mut Vec<Output>) {
        let chunk = self.attached.as_ref().expect("checked on arrival").geometry.chunk;
        let whole = Piece {
            request: request.key,
            status: request.op == Op::Status,
            range: chunk.covering(request.offset, request.len),
            offset: request.offset,
            len: request.len,
            buffer_at: 0,
            most_chunks: self.reads.most_chunks,
            alone: false,
            is_doubted: false,
        };
        let pieces = cut(whole, chunk);
        self.requests.insert(request.key, Pending::SnapshotRead { pieces_left: pieces.len(), failed: None });
        for piece in pieces {
            self.read_piece(piece, out);
        }
    }

    /// Reads a piece, or has it wait for a message that asks where it lies.
    fn read_piece(&mut self, piece: Piece, out: &mut Vec<Output>) {
        let chunk = self.attached.as_ref().expect("only an attached session reads").geometry.chunk;
        let counts = !piece.is_doubted && self.link.ready().is_some();
        let Some(extents) = self.reads.known.find(piece.range, chunk).filter(|_| counts) else {
            return self.reads.waiting.push_back(piece);
        };
        let pieces = vec![Trying::from(piece)];
        let ios = locate(&pieces, &extents, chunk).expect("what is known covers the piece");
        let read = self.reads.next_id();
        self.reads
            .batches
            .insert(read, Batch { phase: Phase::Unconfirmed, pieces, ios_left: 0, is_asked: false });
        self.start_reading(read, ios, out);
    }

    /// Something is known now that those who wait may have waited for.
    pub(super) fn read_waiting(&mut self, out: &mut Vec<Output>) {
        for piece in std::mem::take(&mut self.reads.waiting) {
            self.read_piece(piece, out);
        }
    }

    pub(super) fn go_on_reading(&mut self, now: Time, out: &mut Vec<Output>) {
        let asked = |batch: &&Batch| matches!(batch.phase, Phase::Asked(_));
        let unfinished = |batch: &&Batch| batch.is_asked;
        while !self.is_put_off(now)
            && self.end.is_none()
            && self.link.ready().is_some()
            && !self.reads.waiting.is_empty()
            && self.reads.batches.values().filter(unfinished).count() < SNAPSHOT_READS_MAX
            && self.reads.batches.values().filter(asked).count() < QUERIES_IN_FLIGHT_MAX
        {
            let pages = self.thin_pages();
            let pieces = self.reads.next_batch(pages);
            let ranges = pieces.iter().map(|trying| trying.asked).collect();
            let read = self.reads.next_id();
            let id = self.send(ToServer::QuerySnapshotRead { read, ranges }, out).expect("the link is ready");
            let phase = Phase::Asked(id);
            self.reads.batches.insert(read, Batch { phase, pieces, ios_left: 0, is_asked: true });
        }
    }

    pub(super) fn on_snapshot_read(
        &mut self,
        now: Time,
        id: RequestId,
        read: ReadId,
        extents: &[Extent],
        out: &mut Vec<Output>,
    ) {
        let Some(batch) = self.reads.batches.get_mut(&read).filter(|batch| batch.phase == Phase::Asked(id))
        else {
            return;
        };
        let chunk = self.attached.as_ref().expect("only an attached session reads").geometry.chunk;
        let Some(ios) = locate(&batch.pieces, extents, chunk) else {
            return self.break_off(now, "extents that do not cover the ranges asked for", out);
        };
        batch.phase = Phase::Reading;
        extents.iter().for_each(|extent| self.reads.known.learn(extent, chunk));
        self.start_reading(read, ios, out);
        if extents.iter().any(|extent| extent.place != Place::Origin) {
            self.read_waiting(out);
        }
    }

    /// Starts the I/O of a batch.
    fn start_reading(&mut self, read: ReadId, ios: Vec<(usize, IoOp)>, out: &mut Vec<Output>) {
        let batch = self.reads.batches.get_mut(&read).expect("the caller looked it up");
        batch.ios_left = ios.len();
        for (index, op) in &ios {
            let trying = &mut batch.pieces[*index];
            trying.ios_left += 1;
            trying.origin |= matches!(op, IoOp::HeadRead { .. } | IoOp::Runs { place: Place::Origin, .. });
        }
        for (index, op) in ios {
            let store = matches!(op, IoOp::StoreRead { .. });
            self.start_io(IoFor::Piece(PieceIo { read, index, store }), op, out);
        }
    }

    /// Where a range of a snapshot begins, if all of it lies in one piece and that is known.
    pub(super) fn find_known(&self, range: ChunkRange) -> Option<Extent> {
        let counts = self.link.ready().is_some() && self.end.is_none() && !self.release.begun();
        let chunk = self.attached.as_ref().filter(|_| counts)?.geometry.chunk;
        self.reads.known.first_run(range, chunk)
    }

    /// Chunks of a snapshot, if all of them have final places: those of a thin volume.
    fn thin_pages(&self) -> Option<u64> {
        let geometry = &self.attached.as_ref()?.geometry;
        let is_thin = matches!(geometry.head, Head::Thin { .. });
        is_thin.then(|| geometry.chunk.chunks_in(geometry.size_bytes))
    }

    /// Those chunks of `range` that are known to be at `from` have moved.
    pub(super) fn relocate_known(&mut self, range: ChunkRange, from: Place, to: Place) {
        let Some(chunk) = self.geometry().map(|geometry| geometry.chunk) else { return };
        for range in range.chunks().map(ChunkRange::one) {
            if self.reads.known.first_run(range, chunk).is_some_and(|known| known.place == from) {
                self.reads.known.learn(&Extent { range, place: to }, chunk);
            }
        }
    }

    /// Nothing counts any more of what was known of places.
    pub(super) fn forget_places(&mut self) {
        if !self.config.canaries.breaks(Canary::KeepFreedPlaces) {
            self.reads.known.forget();
        }
    }

    pub(super) fn on_piece_done(
        &mut self,
        io: PieceIo,
        result: Result<(), IoFailure>,
        out: &mut Vec<Output>,
    ) {
        let early = self.config.canaries.breaks(Canary::CompleteReadAtMessage2);
        let batch = self.reads.batches.get_mut(&io.read).expect("a batch stays while its I/O is in flight");
        batch.ios_left -= 1;
        let batch_done = batch.ios_left == 0;
        let broken = batch.phase == Phase::Unconfirmed;
        let trying = &mut batch.pieces[io.index];
        trying.ios_left -= 1;
        if let Err(failure) = result {
            trying.failed = Some(failure.into());
        }
        // A place may be gone for a session that the server gave up: while the connection is broken, a failure proves
        // nothing yet and the piece is read again.
        let is_confirmed = !trying.origin || (self.reads.locks && self.link.ready().is_some());
        let counts = if broken {
            is_confirmed && trying.failed.is_none()
        } else {
            is_confirmed || trying.failed.is_some()
        };
        if trying.ios_left == 0 && (counts || early) {
            trying.over = true;
            let (request, failed) = (trying.piece.request, trying.failed.clone());
            self.on_piece_over(request, failed, out);
        }
        if batch_done {
            self.on_batch_read(io.read, out);
        }
    }

    /// All I/O of a batch returned: message 3, or over, or again.
    fn on_batch_read(&mut self, read: ReadId, out: &mut Vec<Output>) {
        let batch = &self.reads.batches[&read];
        let (is_broken, is_of_origin) = (batch.phase == Phase::Unconfirmed, batch.is_of_origin());
        if is_of_origin && self.reads.locks && !self.end_locked(read, out) {
            return;
        }
        if is_broken {
            return self.read_again(read, out);
        }
        if !is_of_origin || self.reads.locks {
            self.reads.batches.remove(&read);
            return self.reads.grow();
        }
        // Without a connection the batch is not whole, and is read anew.
        let Some(id) = self.send(ToServer::FinishSnapshotRead { read }, out) else {
            return self.read_again(read, out);
        };
        self.reads.batches.get_mut(&read).expect("looked up above").phase = Phase::Finishing(id);
    }

    /// What a batch has read of the origin counts: nobody could write there.
    pub(super) fn confirm_locked(&mut self, read: ReadId, out: &mut Vec<Output>) {
        let batch = self.reads.batches.get_mut(&read).expect("the caller looked it up");
        let mut over = Vec::new();
        for trying in batch.pieces.iter_mut().filter(|t| t.origin && !t.over && t.failed.is_none()) {
            trying.over = true;
            over.push(trying.piece.request);
        }
        over.into_iter().for_each(|request| self.on_piece_over(request, None, out));
    }

    /// Ends batches that were read while no server had the session.
    pub(super) fn end_unheard(&mut self, out: &mut Vec<Output>) {
        let idle =
            self.reads.batches.iter().filter(|(_, b)| b.phase == Phase::Unconfirmed && b.ios_left == 0);
        let reads: Vec<ReadId> = idle.map(|(read, _)| *read).collect();
        reads.into_iter().for_each(|read| self.on_batch_read(read, out));
    }

    /// Message 4.
    pub(super) fn on_finished(
        &mut self,
        id: RequestId,
        read: ReadId,
        confirmed: bool,
        out: &mut Vec<Output>,
    ) {
        let confirmed = confirmed || self.config.canaries.breaks(Canary::ConfirmBrokenMark);
        if self.reads.batches.get(&read).is_none_or(|batch| batch.phase != Phase::Finishing(id)) {
            return;
        }
        if !confirmed {
            self.read_smaller(read);
            return self.read_again(read, out);
        }
        let batch = self.reads.batches.remove(&read).expect("looked up above");
        self.reads.grow();
        for trying in batch.pieces.into_iter().filter(|trying| !trying.over) {
            self.on_piece_over(trying.piece.request, None, out);
        }
    }

    /// A writer was granted a chunk of the batch while it was read: the next messages for its pieces are half as large.
    fn read_smaller(&mut self, read: ReadId) {
        let chunk = self.attached.as_ref().expect("only an attached session reads").geometry.chunk;
        let batch = self.reads.batches.get_mut(&read).expect("the caller looked it up");
        let chunks: u64 = batch.pieces.iter().map(|trying| trying.piece.range.count).sum();
        let most_chunks = (chunks / 2).max(1);
        self.reads.most_chunks = most_chunks;
        let pieces = std::mem::take(&mut batch.pieces).into_iter().filter(|trying| !trying.over);
        for piece in pieces.map(|trying| trying.piece) {
            let parts = cut(Piece { most_chunks, ..piece }, chunk);
            if let Some(Pending::SnapshotRead { pieces_left, .. }) = self.requests.get_mut(&piece.request) {
                *pieces_left += parts.len() - 1;
            }
            batch.pieces.extend(parts.into_iter().map(Trying::from));
        }
    }

    /// What is not over of a batch waits for a new message 1.
    fn read_again(&mut self, read: ReadId, out: &mut Vec<Output>) {
        let batch = self.reads.batches.remove(&read).expect("the caller looked it up");
        for trying in batch.pieces.into_iter().rev().filter(|trying| !trying.over) {
            match self.end.clone() {
                None => self.reads.waiting.push_front(Piece { is_doubted: true, ..trying.piece }),
                ended => self.on_piece_over(trying.piece.request, ended, out),
            }
        }
    }

    pub(super) fn on_reads_broken(&mut self, out: &mut Vec<Output>) {
        let reads: Vec<ReadId> = self.reads.batches.keys().copied().collect();
        for read in reads.into_iter().rev() {
            let batch = self.reads.batches.get_mut(&read).expect("just listed");
            if batch.ios_left > 0 && self.config.canaries.breaks(Canary::FinishElsewhere) {
                continue;
            }
            if batch.ios_left > 0 {
                batch.phase = Phase::Unconfirmed;
            } else {
                self.read_again(read, out);
            }
        }
    }

    fn on_piece_over(&mut self, key: RequestKey, error: Option<RequestError>, out: &mut Vec<Output>) {
        let Some(Pending::SnapshotRead { pieces_left, failed }) = self.requests.get_mut(&key) else {
            unreachable!("pieces belong to pending snapshot reads");
        };
        *pieces_left -= 1;
        *failed = failed.take().or(error);
        if *pieces_left == 0 {
            let result = failed.take().map_or(Ok(()), Err);
            self.complete(key, result, out);
        }
    }

    /// A query or a finish was refused. `false` if `id` is neither.
    pub(super) fn on_read_refused(
        &mut self,
        now: Time,
        id: RequestId,
        refusal: &Refusal,
        out: &mut Vec<Output>,
    ) -> bool {
        let phases = [Phase::Asked(id), Phase::Finishing(id)];
        let Some((&read, batch)) =
            self.reads.batches.iter_mut().find(|(_, batch)| phases.contains(&batch.phase))
        else {
            return false;
        };
        match refusal.kind {
            RefusalKind::Busy | RefusalKind::TimedOut => {
                self.put_off(now);
                self.read_again(read, out);
            }
            RefusalKind::Gone | RefusalKind::NotFound => {
                // Takes the batch along: none of its I/O is in flight while the server is asked.
                self.fail(RequestError::Lost(refusal.reason.clone()), out);
            }
            _ if batch.phase == Phase::Finishing(id) => self.read_again(read, out),
            _ if batch.pieces.len() > 1 => {
                batch.pieces.iter_mut().for_each(|trying| trying.piece.alone = true);
                self.read_again(read, out);
            }
            _ => {
                let batch = self.reads.batches.remove(&read).expect("just found");
                for trying in batch.pieces {
                    self.on_piece_over(
                        trying.piece.request,
                        Some(RequestError::Refused(refusal.clone())),
                        out,
                    );
                }
            }
        }
        true
    }

    /// Nothing will be read any more: pieces without I/O in flight are over.
    pub(super) fn fail_unread(&mut self, error: &RequestError, out: &mut Vec<Output>) {
        let mut over: Vec<RequestKey> = self.reads.waiting.drain(..).map(|piece| piece.request).collect();
        let idle: Vec<ReadId> = self
            .reads
            .batches
            .iter()
            .filter(|(_, batch)| batch.ios_left == 0)
            .map(|(read, _)| *read)
            .collect();
        for read in idle {
            let batch = self.reads.batches.remove(&read).expect("just listed");
            over.extend(batch.pieces.iter().filter(|trying| !trying.over).map(|trying| trying.piece.request));
        }
        for batch in self.reads.batches.values_mut() {
            batch.phase = Phase::Unconfirmed;
        }
        for key in over {
            self.on_piece_over(key, Some(error.clone()), out);
        }
    }
}

impl Batch {
    fn is_of_origin(&self) -> bool {
        self.pieces.iter().any(|trying| trying.origin)
    }
}

impl Reads {
    /// Of a session whose server locks what is read on the origin, or marks it.
    pub(super) fn new(locks: bool, cache_bytes: usize) -> Self {
        let (waiting, batches, known) = (VecDeque::new(), BTreeMap::new(), Known::new(cache_bytes));
        Self { waiting, batches, most_chunks: CHUNKS_PER_MESSAGE_MAX, locks, known, last: ReadId(0) }
    }

    /// New in this session.
    fn next_id(&mut self) -> ReadId {
        self.last = ReadId(self.last.0 + 1);
        self.last
    }

    pub(super) fn locks(&self) -> bool {
        self.locks
    }

    /// Reads of the origin that are under way, with what their messages asked for.
    pub(super) fn on_origin(&self) -> impl Iterator<Item = (ReadId, Vec<ChunkRange>)> {
        let under_way = self.batches.iter().filter(|(_, batch)| batch.ios_left > 0 && batch.is_of_origin());
        under_way.map(|(read, batch)| (*read, batch.pieces.iter().map(|trying| trying.piece.range).collect()))
    }

    /// A message came through whole: larger ones may, too.
    fn grow(&mut self) {
        self.most_chunks = (self.most_chunks * 2).min(CHUNKS_PER_MESSAGE_MAX);
    }

    /// As many waiting pieces as fit a message, and as each of them may share; of `thin` chunks with those around them.
    fn next_batch(&mut self, thin: Option<u64>) -> Vec<Trying> {
        let mut pieces: Vec<Trying> = Vec::new();
        let mut chunks = 0;
        let mut most_chunks = CHUNKS_PER_MESSAGE_MAX;
        while let Some(piece) = self.waiting.front().copied() {
            let asked = thin.map_or(piece.range, |end| with_pages(piece.range, end));
            chunks += asked.count;
            most_chunks = most_chunks.min(piece.most_chunks);
            let fits = pieces.len() < RANGES_PER_MESSAGE_MAX && chunks <= most_chunks;
            if !pieces.is_empty() && (!fits || piece.alone) {
                break;
            }
            self.waiting.pop_front();
            pieces.push(Trying { asked, ..piece.into() });
            if piece.alone {
                break;
            }
        }
        pieces
    }
}
