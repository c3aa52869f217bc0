//! The writer of a thin volume, whose chunks lie in layers once it had a snapshot, or is a clone.
//!
//! [`Places`] has where chunks lie; what is not known is asked for. Only what lies in the layer of the current epoch may be
//! overwritten. Any other chunk is *raised* by the first write to it: the new content goes to that layer, and with it the rest of
//! the chunk from where it was. Then it is [`Unsaid`] until it is durable and the server has heard of it, and a flush waits for that,
//! unless the storage keeps [notes].
//!
//! Invariants: a chunk that is being raised is not changed otherwise; an epoch does not end before the server has heard of
//! everything that was raised in it; it hears of no chunk while a read may still be at its old place, which may be punched
//! from then on; no read is under way while the volume may be rolled back to a snapshot.

mod ahead;
mod claims;
mod commit;
mod multi;
mod notes;
mod places;
mod reads;
mod unsaid;

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;

use csnap_proto::limits::{CHUNKS_PER_MESSAGE_MAX, CHUNKS_PER_PAGE};
use csnap_proto::message::operate::{Refusal, RefusalKind};
use csnap_proto::message::volume::{ClaimMode, Extent, Geometry, Place, ToServer};
use csnap_proto::{Chunk, ChunkRange, ChunkSize, Epoch, Layer, RequestId, Time, VolumeId};

pub use self::ahead::ChunksAhead;
use self::claims::Claims;
use self::notes::Notes;
use self::places::{Places, page_range, pages_of};
pub(super) use self::reads::Located;
use self::unsaid::Unsaid;
use super::syncs::SyncFor;
use super::{
    Canary, Carry, ClientCore, Content, IoFailure, IoFor, IoId, IoOp, Op, Output, QUERIES_IN_FLIGHT_MAX,
    Request, RequestError, RequestKey,
};

/// Pages asked for in one message.
const PAGES_PER_MESSAGE: usize = (CHUNKS_PER_MESSAGE_MAX / CHUNKS_PER_PAGE) as usize;

/// Raises of which the server has not heard. Half as many start a sync, so that it can; beyond, writes wait.
const UNSAID_MAX: usize = 1 << 17;

/// See the module.
#[derive(Debug)]
pub(super) struct Layers {
    volume: VolumeId,
    chunk: ChunkSize,
    size_bytes: u64,
    places: Places,
    unsaid: Unsaid,
    /// Runs of chunks that are being raised, apart from each other, by the first.
    raising: BTreeMap<Chunk, Raising>,
    /// Writes wait for the server to hear of raises.
    is_full: bool,
    /// Reads that wait to know where chunks lie.
    waiting: BTreeSet<RequestKey>,
    /// Something came that they, or writes, may have waited for.
    look_again: bool,
    /// Pages that somebody waits for and that were not asked for.
    wanted: BTreeSet<u64>,
    asked: BTreeMap<RequestId, Vec<u64>>,
    /// How many reads are under way that began when this was the last raise.
    reading: BTreeMap<u64, usize>,
    /// Up to which raise each sync under way makes all durable.
    syncing: BTreeMap<IoId, u64>,
    /// Flushes whose sync is over, and raises of one of several writers, with the last raise that the server has to hear of.
    unheard: Vec<(u64, RequestKey)>,
    /// The volume is about to be rolled back, or was to be: in the next epoch chunks may lie elsewhere.
    may_be_rolled_back: bool,
    /// Of one of several writers.
    claims: Option<Claims>,
    /// Of a sole writer, if the storage keeps them.
    notes: Option<Notes>,
    /// Something was raised here in this epoch, so nobody need make its layer.
    has_file: bool,
}

/// A write that raises chunks.
#[derive(Debug)]
struct Raising {
    count: u64,
    /// Those that were not in the layer yet.
    fresh: Vec<ChunkRange>,
    /// It also copies chunks ahead of a log.
    copies_ahead: bool,
    /// The last of its chunks, until the shell takes them.
    reserved: ChunksAhead,
    /// The bytes that it writes, and whether they have got a note.
    bytes: Range<u64>,
    is_noted: bool,
}

impl Layers {
    pub(super) fn new(geometry: &Geometry, cache_bytes: usize, is_multi: bool, keeps_notes: bool) -> Self {
        let (unsaid, raising, is_full, waiting, look_again, wanted, asked) = Default::default();
        let (reading, syncing, unheard, may_be_rolled_back) = Default::default();
        Self {
            volume: geometry.volume,
            chunk: geometry.chunk,
            size_bytes: geometry.size_bytes,
            places: Places::new(cache_bytes),
            unsaid,
            raising,
            is_full,
            waiting,
            look_again,
            wanted,
            asked,
            reading,
            syncing,
            unheard,
            may_be_rolled_back,
            claims: is_multi.then(Claims::default),
            notes: (keeps_notes && !is_multi).then(Notes::default),
            has_file: false,
        }
    }

    /// Everything lies on the head.
    pub(super) fn start_at_head(&mut self) {
        self.places.start_at(Place::Layer(Layer::head(self.volume)));
    }

    /// Those chunks of `range` that are known to be at `from` have moved.
    pub(super) fn relocate(&mut self, range: ChunkRange, from: Place, to: Place) {
        for part in pages_of(range).filter_map(|page| page_range(page).meet(range)) {
            for (run, _) in self.places.runs(part).into_iter().flatten().filter(|(_, place)| *place == from) {
                self.places.set(run, to);
            }
        }
    }

    /// The start of `range`, up to the first chunk whose copy-up the server may not have recorded.
    pub(super) fn before_uncommitted(&self, range: ChunkRange) -> ChunkRange {
        let end = self.unsaid.meeting(range).next().map_or(range.end(), |copied| copied.first);
        ChunkRange { count: end.0.saturating_sub(range.first.0), ..range }
    }

    /// The volume got larger.
    pub(super) fn grow(&mut self, size_bytes: u64) {
        self.size_bytes = size_bytes;
        self.places.forget();
    }

    /// The server has heard of everything.
    fn is_settled(&self) -> bool {
        self.unsaid.len() == 0
            && self.raising.is_empty()
            && self.notes.as_ref().is_none_or(Notes::are_all_dropped)
    }

    /// With notes, a guest's flush gives the server no reason to hear of anything sooner.
    pub(super) fn on_sync_begun(&mut self, io: IoId, is_flush: bool) {
        if !is_flush || self.notes.is_none() {
            self.syncing.insert(io, self.unsaid.last());
        }
    }

    pub(super) fn on_sync_done(&mut self, io: IoId, is_good: bool) {
        if let Some(number) = self.syncing.remove(&io).filter(|_| is_good) {
            self.unsaid.made_durable(number);
        }
    }

    /// The connection is gone, with everything that was asked over it.
    pub(super) fn on_broken(&mut self) {
        self.asked.clear();
        self.unsaid.say_again();
        self.look_again = true;
    }

    /// Whether chunks may lie elsewhere as soon as the next epoch has begun, without this writer's doing.
    fn may_move(&self) -> bool {
        self.may_be_rolled_back || self.claims.is_some()
    }

    fn is_raising(&self, range: ChunkRange) -> bool {
        let last = self.raising.range(..range.end()).next_back();
        last.is_some_and(|(first, raising)| first.0 + raising.count > range.first.0)
    }

    /// Where the chunks of a range lie; if that is not known, it will be asked for.
    fn locate(&mut self, key: RequestKey, range: ChunkRange) -> Option<Vec<(ChunkRange, Place)>> {
        let found = self.places.runs(range);
        // Another writer may take long, and pages that were fetched meanwhile would only evict those of other requests.
        if self.claims.as_ref().is_some_and(|claims| claims.is_waiting(key)) {
            self.places.end_reservation(key);
        } else if found.is_none() {
            self.places.reserve(key, range);
            for page in pages_of(range) {
                let is_known = self.places.get(page_range(page).first).is_some();
                if !is_known && !self.asked.values().flatten().any(|asked| *asked == page) {
                    self.wanted.insert(page);
                }
            }
        }
        found
    }

    /// Reserved pages come first: the others may be evicted and wanted again without end.
    fn next_wanted(&mut self) -> Option<u64> {
        let page = *self.wanted.range(self.places.reserved_pages()).next().or(self.wanted.first())?;
        self.wanted.take(&page)
    }

    /// The chunks of a page that the volume has.
    fn part_of(&self, page: u64) -> ChunkRange {
        let (range, chunks) = (page_range(page), self.chunk.chunks_in(self.size_bytes));
        ChunkRange { count: range.count.min(chunks - range.first.0), ..range }
    }

    fn learn(&mut self, page: u64, extents: &[Extent], own: Layer) {
        self.places.learn(page, extents);
        let part = self.part_of(page);
        for raised in self.unsaid.meeting(part).filter_map(|raised| raised.meet(part)) {
            self.places.set(raised, Place::Layer(own));
        }
    }

    /// The new content of a chunk takes along what lies before byte `from` in it, unless it is `own` already.
    fn before(&self, from: u64, places: &[(ChunkRange, Place)], own: Place) -> Carry {
        let start = self.chunk.offset_of(self.chunk.chunk_at(from));
        match places.first() {
            Some((_, place)) if *place != own => Carry { place: *place, len: from - start },
            _ => Carry::NOTHING,
        }
    }

    /// The same for what lies behind, from byte `to` on.
    fn after(&self, to: u64, places: &[(ChunkRange, Place)], own: Place) -> Carry {
        let end = to.next_multiple_of(self.chunk.bytes()).min(self.size_bytes);
        match places.last() {
            Some((_, place)) if *place != own => Carry { place: *place, len: end - to },
            _ => Carry::NOTHING,
        }
    }
}

impl ClientCore {
    /// The layer that is written, if chunks lie in layers.
    pub(super) fn layer(&self) -> Option<Layer> {
        self.layers.as_ref()?;
        self.attached.as_ref().and_then(|attached| attached.geometry.layer(attached.epoch))
    }

    /// Whether all chunks of a range lie in the layer that is written.
    pub(super) fn owns(&mut self, range: ChunkRange, layer: Layer) -> bool {
        let own = Place::Layer(layer);
        self.layers
            .as_mut()
            .is_some_and(|layers| layers.places.all_at(range, own) && !layers.is_unheard(range))
    }

    /// Whether the server has yet to record a copy-up, whose write would be lost if this process were fenced. `None` once the
    /// attachment has failed, which drops such writes.
    #[must_use]
    pub fn has_uncommitted(&self) -> Option<bool> {
        self.layers.as_ref().filter(|_| self.end.is_none()).map(|layers| layers.unsaid.len() > 0)
    }

    fn layers(&mut self) -> &mut Layers {
        self.layers.as_mut().expect("only the writer of a thin volume comes here")
    }

    /// Does for a thin volume whatever the last event made possible.
    pub(super) fn go_on_layers(&mut self, out: &mut Vec<Output>) {
        let Some(layers) = &mut self.layers else { return };
        if std::mem::take(&mut layers.look_again) {
            layers.wanted.clear();
            self.writes.look_again = true;
            let waiting: Vec<RequestKey> = self.layers().waiting.iter().copied().collect();
            waiting.into_iter().for_each(|key| self.locate(key, out));
        }
        if self.end.is_some() || self.link.ready().is_none() {
            return;
        }
        self.say(out);
        let layers = self.layers();
        let needs_sync = layers.unsaid.durable() < layers.unsaid.last();
        let is_urgent = layers.claims.is_some() || layers.unsaid.len() >= UNSAID_MAX / 2;
        if is_urgent && needs_sync && layers.syncing.is_empty() {
            self.start_io(IoFor::Sync(SyncFor::Room), IoOp::SYNC, out);
        }
    }

    /// Begins a waiting change that has chunks to raise, if it can begin.
    pub(super) fn raise(&mut self, key: RequestKey, layer: Layer, out: &mut Vec<Output>) {
        let Request { op, offset, len, .. } = self.write(key).request();
        if self.would_remove_notes(key) {
            return;
        }
        let skips_rest = self.config.canaries.breaks(Canary::RaiseWithoutRest);
        let may_note = self.keeps_notes() && self.are_notes_adopted;
        let layers = self.layers();
        let (chunk, own) = (layers.chunk, Place::Layer(layer));
        let range = chunk.covering(offset, len);
        layers.is_full |= layers.unsaid.len() >= UNSAID_MAX;
        if layers.is_raising(range) || layers.is_full {
            return;
        }
        let Some(places) = layers.locate(key, range) else { return };
        if !layers.claim(key, range, ClaimMode::Exclusive) {
            return;
        }
        let (mut from, mut to) = (offset, offset + len);
        let (mut before, mut after) = (layers.before(from, &places, own), layers.after(to, &places, own));
        let content = match op {
            Op::Trim { .. } => {
                // Not worth a copy of the rest: a chunk that is trimmed in part stays where it is.
                let chunk_bytes = chunk.bytes();
                if before.len > 0 {
                    from = from.next_multiple_of(chunk_bytes);
                }
                if after.len > 0 {
                    to -= to % chunk_bytes;
                }
                (before, after) = (Carry::NOTHING, Carry::NOTHING);
                Content::Zeros { may_punch: true }
            }
            Op::WriteZeroes { may_punch, .. } => Content::Zeros { may_punch },
            _ => Content::Data,
        };
        self.writes.leave_queue(key);
        if from >= to {
            return self.end_write(key, Ok(()), out);
        }
        let range = chunk.covering(from, to - from);
        let fresh = places.iter().filter(|(_, place)| *place != own);
        let fresh = Vec::from_iter(fresh.filter_map(|(run, _)| run.meet(range)));
        let mut reserved = ChunksAhead::default();
        // One write stores everything, so it cannot skip the rest of a chunk that is already in the layer.
        if let Some(wanted) =
            self.ahead_of(key).filter(|wanted| chunk.offset_of(wanted.first) == to + after.len)
        {
            reserved = self.layers().copyable(wanted, own);
            self.logs.on_copied(ChunkRange { count: reserved.count, ..wanted });
        }
        if skips_rest {
            (before, after) = (Carry::NOTHING, Carry::NOTHING);
            reserved.runs.clear();
        }
        self.on_issued(key, reserved.runs.iter().chain([&before, &after]).map(|carry| carry.len).sum());
        let bytes = from - before.len..to + after.len;
        // A note counts only for whole chunks, and the last chunk of a volume may be short.
        let wants_note =
            may_note && content == Content::Data && chunk.offset_of(range.end()) <= self.layers().size_bytes;
        let raising = Raising {
            count: range.count + reserved.count,
            fresh,
            copies_ahead: false,
            reserved,
            bytes,
            is_noted: false,
        };
        self.layers().raising.insert(range.first, raising);
        let op = IoOp::Raise {
            request: key,
            layer,
            range,
            offset: from,
            len: to - from,
            buffer_at: from - offset,
            content,
            before,
            after,
            wants_note,
        };
        self.start_io(IoFor::Raise(key, range), op, out);
    }

    pub(super) fn on_raised(
        &mut self,
        key: RequestKey,
        range: ChunkRange,
        result: Result<(), IoFailure>,
        out: &mut Vec<Output>,
    ) {
        let (own, has_ended) = (self.layer(), self.end.is_some());
        let answers_early = self.config.canaries.breaks(Canary::AnswerWithoutNote);
        let layers = self.layers();
        let raising = layers.raising.remove(&range.first).expect("it was noted when it began");
        layers.look_again = true;
        // The cause may lie in chunks that the write does not need.
        if result.is_err() && raising.copies_ahead && !has_ended {
            self.on_returned(key);
            return self.requeue(key);
        }
        if let (Ok(()), Some(own)) = (&result, own.map(Place::Layer)) {
            layers.places.set(range, own);
            // Of an attachment that ended nobody will hear.
            if !has_ended {
                layers.unsaid.add(&raising.fresh);
                layers.on_copied_up(raising.is_noted.then_some(raising.bytes));
            }
            layers.has_file = true;
            if layers.is_unheard(range) && !answers_early {
                layers.unheard.push((layers.unsaid.last(), key));
                return self.on_returned(key);
            }
        }
        self.on_write_done(key, result, out);
    }

    /// Asks where chunks lie that reads and writes wait for, once those had their turn.
    pub(super) fn ask_where(&mut self, now: Time, out: &mut Vec<Output>) {
        let may_ask = self.end.is_none() && self.link.ready().is_some() && !self.is_put_off(now);
        if self.layers.is_none() || !may_ask {
            return;
        }
        while self.layers().asked.len() < QUERIES_IN_FLIGHT_MAX && !self.layers().wanted.is_empty() {
            let layers = self.layers();
            let mut pages: Vec<u64> =
                std::iter::from_fn(|| layers.next_wanted()).take(PAGES_PER_MESSAGE).collect();
            pages.sort_unstable();
            let ranges = pages.iter().map(|page| layers.part_of(*page)).collect();
            let id = self.send(ToServer::QueryMap { ranges }, out).expect("the caller saw a connection");
            self.layers().asked.insert(id, pages);
        }
    }

    pub(super) fn on_map(&mut self, now: Time, id: RequestId, extents: &[Extent], out: &mut Vec<Output>) {
        let own = self.layer();
        let pages = self.layers.as_mut().and_then(|layers| layers.asked.remove(&id));
        let (Some(pages), Some(own)) = (pages, own) else { return };
        let layers = self.layers();
        layers.look_again = true;
        let mut extents = extents;
        for page in pages {
            let part = layers.part_of(page);
            let mine = extents.partition_point(|extent| extent.range.first < part.end());
            let (of_page, rest) = extents.split_at(mine);
            if !covers(of_page, part) {
                return self.break_off(now, "a map that does not cover what was asked for", out);
            }
            extents = rest;
            layers.learn(page, of_page, own);
        }
        if !extents.is_empty() {
            self.break_off(now, "a map of more than was asked for", out);
        }
    }

    /// A question for places was refused, or what was said of raises. `false` if `id` is neither.
    pub(super) fn on_layers_refused(
        &mut self,
        now: Time,
        id: RequestId,
        refusal: &Refusal,
        out: &mut Vec<Output>,
    ) -> bool {
        let Some(layers) = &mut self.layers else { return false };
        let was_asked = layers.asked.remove(&id).is_some();
        if !was_asked && !layers.unsaid.is_said(id) {
            return false;
        }
        layers.look_again = true;
        match refusal.kind {
            RefusalKind::Busy | RefusalKind::TimedOut => {
                layers.unsaid.say_again();
                self.put_off(now);
            }
            _ => self.fail(RequestError::Lost(refusal.reason.clone()), out),
        }
        true
    }

    /// Nothing will be begun any more.
    pub(super) fn fail_located(&mut self, error: &RequestError, out: &mut Vec<Output>) {
        let Some(layers) = &mut self.layers else { return };
        let mut over: Vec<RequestKey> = layers.unheard.drain(..).map(|(_, key)| key).collect();
        over.extend(std::mem::take(&mut layers.waiting));
        layers.unsaid = Unsaid::default();
        layers.notes.iter_mut().for_each(Notes::abandon);
        over.into_iter().for_each(|key| self.complete(key, Err(error.clone()), out));
    }

    /// Whether an epoch may begin at any moment, or has, in which chunks lie elsewhere. So reads wait, as writes do.
    pub(super) fn reads_wait(&self) -> bool {
        self.stop.may_have_answered() && self.layers.as_ref().is_some_and(Layers::may_move)
    }

    /// Whether reads are under way that must be over before that.
    pub(super) fn is_read_over_move(&self) -> bool {
        self.layers.as_ref().is_some_and(|layers| layers.may_move() && !layers.reading.is_empty())
    }

    /// Writes may go on, and so may reads.
    pub(super) fn open_reads(&mut self) {
        if let Some(layers) = &mut self.layers {
            layers.look_again = true;
        }
    }

    /// The next epoch may be that of a volume that was rolled back. It counts also if it is heard of on another connection.
    pub(super) fn expect_rollback(&mut self) {
        if let Some(layers) = &mut self.layers {
            layers.may_be_rolled_back = true;
        }
    }

    /// Another epoch began, after `before`: what is written from now on goes elsewhere.
    pub(super) fn enter_layer(&mut self, before: Epoch, out: &mut Vec<Output>) {
        let Some(layer) = self.layer() else { return };
        let was_plain = self.attached.as_ref().is_some_and(|a| a.geometry.layer(before).is_none());
        if was_plain {
            self.layers().start_at_head();
        }
        let keeps = self.config.canaries.breaks(Canary::KeepPlacesOverRollback);
        if std::mem::take(&mut self.layers().may_be_rolled_back) && !keeps {
            self.layers().places.forget();
            out.push(Output::PlacesForgotten);
        }
        self.layers().look_again = true;
        self.layers().has_file = false;
        out.push(Output::NewLayer { layer });
    }

    /// The first chunks of a range of a thin volume that lie in one place, if that is known.
    pub(super) fn find_layer(&mut self, range: ChunkRange) -> Option<Extent> {
        if self.reads_wait() {
            return None;
        }
        self.layers.as_mut()?.places.first_run(range).filter(|run| self.is_still_at(run.range, run.place))
    }
}

/// Whether an answer covers `range`, with places that a thin volume has.
fn covers(extents: &[Extent], range: ChunkRange) -> bool {
    let mut next = range.first;
    for extent in extents {
        let is_place = matches!(extent.place, Place::Layer(_) | Place::Base(_) | Place::Zero);
        if !is_place || extent.range.first != next || extent.range.count > range.end().0 - next.0 {
            return false;
        }
        next = extent.range.end();
    }
    next == range.end()
}
