//! Direct reads: a client reads the files of the replica on its own host, without the store.
//!
//! After a local read, the client asks for a [`Permit`] for that zone of the file. A direct read counts only if all five rules hold.
//! Otherwise the read goes to the store.
//!
//! 1. Before the read, the replica had applied the permit's floor, which includes every change of others that the client must see.
//! 2. Before and after the read, this process had no change of those bytes that the replica had not applied before the read.
//! 3. After the read, the store has not revoked the permit.
//! 4. The file's stamp, read last, is no older than the board showed before the read, and is of no later run of the store.
//! 5. The checksums match.
//!
//! Rules 1 and 2 prove from positions in the journal that the data is fresh; checksums only find damage. Rule 4 covers what the board
//! cannot know: a restarted store replays old entries with valid checksums, and an older copy of both files is valid in itself.

use std::collections::BTreeMap;
use std::ops::Range;
use std::sync::{Arc, Weak};

use bytes::Bytes;
use futures_util::FutureExt;
use futures_util::future::BoxFuture;
use parking_lot::Mutex;
use tokio::sync::oneshot::{self, error::TryRecvError};

use super::board::Board;
use super::canary::Flaw;
use super::protocol::{FileId, Permit};
use super::recent::Recent;
use super::sums::{
    self, Form, REGION_SPAN, SECTOR_BYTES, SECTOR_SPAN, STAMP_BYTES, ZONE_SPAN, spans, sum_of,
};
use crate::BLOCK_BYTES;

const BLOCK: u64 = BLOCK_BYTES as u64;

/// A file of the replica, open for reading.
pub trait LentFile: Send + Sync {
    /// As [`VolumeStorage::try_read`](crate::VolumeStorage::try_read).
    fn try_read(&self, offset: u64, buf: &mut [u8]) -> Option<usize>;
    /// The bytes, short at the end of the file. `None` if the disk fails or is slow.
    fn read(&self, offset: u64, len: usize) -> BoxFuture<'_, Option<Bytes>>;
}

/// What comes with a permit.
pub struct Lent {
    /// The store's board.
    pub board: Arc<Board>,
    /// The file's content.
    pub data: Box<dyn LentFile>,
    /// The file's checksums.
    pub sums: Box<dyn LentFile>,
}

struct Zone {
    permit: Permit,
    /// The storage's [era](super::horizon::Horizon::era) when it asked.
    era: u64,
}

/// The permits of one open file. The connection that brought them [clears](Self::clear) them when it ends, so that no descriptor keeps
/// the disk of a stopped store busy.
#[derive(Default)]
pub(super) struct Permits(Mutex<Held>);

#[derive(Default)]
struct Held {
    lent: Option<Arc<Lent>>,
    zones: BTreeMap<u64, Zone>,
    /// The end of the one request that is under way.
    asking: Option<oneshot::Receiver<()>>,
}

/// A request for a permit.
pub(super) struct Application {
    pub(super) permits: Weak<Permits>,
    pub(super) zone: u64,
    era: u64,
    _asking: oneshot::Sender<()>,
}

impl Application {
    pub(super) fn grant(&self, permit: Permit, lent: Lent) {
        let Some(permits) = self.permits.upgrade() else { return };
        let mut held = permits.0.lock();
        if held.lent.as_ref().is_some_and(|old| !Arc::ptr_eq(&old.board, &lent.board)) {
            held.zones.clear();
        }
        held.lent = Some(Arc::new(lent));
        held.zones.insert(self.zone, Zone { permit, era: self.era });
    }
}

impl Held {
    fn valid(&self, file: FileId, bytes: &Range<u64>, era: u64) -> Option<(&Arc<Lent>, &Permit)> {
        let number = bytes.start / ZONE_SPAN;
        let (lent, Zone { permit, .. }) =
            (self.lent.as_ref()?, self.zones.get(&number).filter(|zone| zone.era == era)?);
        (bytes.end <= permit.size_bytes && is_unrevoked(&lent.board, permit, file, number))
            .then_some((lent, permit))
    }
}

fn is_unrevoked(board: &Board, permit: &Permit, file: FileId, zone: u64) -> bool {
    board.generations(file, zone) == permit.generations || Flaw::IgnoreRevocation.is_on()
}

impl Permits {
    pub(super) fn clear(&self) {
        let mut held = self.0.lock();
        (held.lent, held.zones) = Default::default();
    }

    /// The request for a permit for these bytes. `None` if they have one, or if another request is under way.
    pub(super) fn apply(self: &Arc<Self>, file: FileId, bytes: &Range<u64>, era: u64) -> Option<Application> {
        let mut held = self.0.lock();
        let is_asking = held.asking.as_mut().is_some_and(|end| end.try_recv() == Err(TryRecvError::Empty));
        if is_asking || held.valid(file, bytes, era).is_some() {
            return None;
        }
        let (_asking, end) = oneshot::channel();
        held.asking = Some(end);
        Some(Application { permits: Arc::downgrade(self), zone: bytes.start / ZONE_SPAN, era, _asking })
    }

    /// `None` unless the rules allow the read to begin.
    pub(super) fn begin<'a>(
        &self,
        file: FileId,
        wanted: Range<u64>,
        era: u64,
        recent: &'a Recent,
    ) -> Option<DirectRead<'a>> {
        let (lent, permit) = self
            .0
            .lock()
            .valid(file, &wanted, era)
            .map(|(lent, permit)| (Arc::clone(lent), permit.clone()))?;
        let blocks = wanted.start - wanted.start % BLOCK..wanted.end.checked_next_multiple_of(BLOCK)?;
        let (applied, stamp) = (lent.board.applied(), lent.board.stamp(permit.stamp_slot));
        let read = DirectRead { file, wanted, blocks, lent, permit, recent, applied, stamp };
        let has_floor = applied >= read.permit.floor || Flaw::ReadBelowFloor.is_on();
        (spans(&read.blocks, ZONE_SPAN).count() == 1 && has_floor && read.has_own_changes()).then_some(read)
    }
}

/// One direct read.
pub(super) struct DirectRead<'a> {
    file: FileId,
    wanted: Range<u64>,
    /// The whole blocks around those bytes.
    blocks: Range<u64>,
    lent: Arc<Lent>,
    permit: Permit,
    recent: &'a Recent,
    /// What the board showed before the read.
    applied: u64,
    stamp: u64,
}

fn len_of(bytes: &Range<u64>) -> usize {
    usize::try_from(bytes.end - bytes.start).expect("a read fits in memory")
}

/// Fills `buf`, with zeros beyond the end of the file.
async fn fill(file: &dyn LentFile, offset: u64, buf: &mut [u8], may_wait: bool) -> Option<()> {
    let count = match file.try_read(offset, buf) {
        None if may_wait => {
            let found = file.read(offset, buf.len()).await?;
            buf[..found.len()].copy_from_slice(&found);
            found.len()
        }
        count => count?,
    };
    buf[count..].fill(0);
    Some(())
}

impl DirectRead<'_> {
    fn has_own_changes(&self) -> bool {
        self.recent.are_applied(self.file, &self.blocks, self.applied) || Flaw::ReadBeforeOwnChange.is_on()
    }

    fn wanted_in_blocks(&self) -> Range<usize> {
        len_of(&(self.blocks.start..self.wanted.start))..len_of(&(self.blocks.start..self.wanted.end))
    }

    /// Fills `out` from the page cache.
    pub(super) fn try_fill(&self, out: &mut [u8]) -> Option<()> {
        let read = async |blocks: &mut [u8]| {
            fill(&*self.lent.data, self.blocks.start, blocks, false).await?;
            self.check(blocks, false).await
        };
        if self.wanted == self.blocks {
            return read(out).now_or_never()?;
        }
        let mut blocks = vec![0; len_of(&self.blocks)];
        read(&mut blocks).now_or_never()??;
        out.copy_from_slice(&blocks[self.wanted_in_blocks()]);
        Some(())
    }

    /// Waits for the disk if it must.
    pub(super) async fn read(&self) -> Option<Bytes> {
        let len = len_of(&self.blocks);
        let mut blocks = self.lent.data.read(self.blocks.start, len).await?;
        if blocks.len() < len {
            blocks = [&blocks[..], &vec![0; len - blocks.len()]].concat().into();
        }
        self.check(&blocks, true).await.map(|()| blocks.slice(self.wanted_in_blocks()))
    }

    /// The rules that apply after the data was read.
    async fn check(&self, mut data: &[u8], may_wait: bool) -> Option<()> {
        for sector in spans(&self.blocks, SECTOR_SPAN).filter(|_| !Flaw::SkipChecksums.is_on()) {
            let part =
                self.blocks.start.max(sector * SECTOR_SPAN)..self.blocks.end.min((sector + 1) * SECTOR_SPAN);
            self.verify(part.start, data.split_off(..len_of(&part))?, may_wait).await?;
        }
        let mut stamp = [0; STAMP_BYTES];
        fill(&*self.lent.sums, 0, &mut stamp, may_wait).await?;
        let stamp = sums::decode_stamp(self.permit.replica, self.file, &stamp);
        let is_of_this_run = stamp.is_some_and(|stamp| (self.stamp..self.permit.stamps_end).contains(&stamp));
        let is_valid = (is_of_this_run || Flaw::IgnoreStamp.is_on())
            && is_unrevoked(&self.lent.board, &self.permit, self.file, self.blocks.start / ZONE_SPAN)
            && self.has_own_changes();
        is_valid.then_some(())
    }

    /// Compares blocks that one sector of a page covers with their checksums.
    async fn verify(&self, start: u64, data: &[u8], may_wait: bool) -> Option<()> {
        let (region, sector, mut bytes) = (start / REGION_SPAN, start / SECTOR_SPAN, [0; SECTOR_BYTES]);
        let mut found = data.chunks(BLOCK_BYTES).map(sum_of);
        let listed = match self.permit.forms.of(region) {
            None => Some(Vec::new()),
            Some(Form::List) => {
                fill(&*self.lent.sums, sums::list_at(region), &mut bytes, may_wait).await?;
                sums::decode_list(self.file, region, &bytes)?
            }
            Some(Form::Page) => None,
        };
        let matches = if let Some(listed) = listed {
            let stored =
                |at: u64| listed.binary_search_by_key(&at, |(at, _)| *at).map_or(0, |row| listed[row].1);
            found.zip((start..).step_by(BLOCK_BYTES)).all(|(sum, at)| sum == stored(at))
        } else {
            fill(&*self.lent.sums, self.permit.layout.sector_at(sector), &mut bytes, may_wait).await?;
            let mut stored = sums::decode(self.file, sector, &bytes)?.skip(sums::index_in_sector(start));
            found.all(|sum| Some(sum) == stored.next())
        };
        matches.then_some(())
    }
}
