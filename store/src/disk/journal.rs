//! The journal on disk: numbered segments of records, in files that are reused.
//!
//! A record begins at a block. Its header names the replica, the segment and its own number, so that nothing left over in a file, and no
//! guest's data, passes for one. A record is written only when the one before is durable, so only the last can be torn. An entry
//! replaces all earlier entries with its index or a higher one.

use std::cell::RefCell;
use std::collections::BTreeMap;

use bytes::{Buf, BufMut, Bytes};
use csnap_storage::{AlignedBuffer, BLOCK_BYTES, VolumeStorage};
use postcard::ser_flavors::Size;
use serde::{Deserialize, Serialize};

use super::main::padded;
use super::{Checkpoint, Head, Result, if_found, private, sync_dir};
use crate::ReplicaId;
use crate::message::Entry;

pub(super) const DIR: &str = "journal";

const HEADER_BYTES: usize = 36;

/// No more of a file is read, whatever has happened to its size.
const FILE_BYTES_MAX: u64 = 64 << 20;

/// What Raft must remember besides the entries.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[allow(missing_docs, reason = "as in Raft")]
pub struct Hard {
    pub term: u64,
    pub vote: ReplicaId,
    pub commit: u64,
}

/// Where a record goes.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
#[allow(missing_docs, reason = "as they say")]
pub struct Position {
    pub segment: u64,
    pub offset: u64,
    pub number: u64,
}

/// The body of a record.
#[must_use]
pub fn body(hard: Hard, entries: &[Entry]) -> Bytes {
    crate::encode(&(hard, entries))
}

/// The length of the record with this body.
#[must_use]
pub fn record_bytes(body: &[u8]) -> usize {
    with_header(body.len())
}

/// A whole record.
#[must_use]
pub fn record(id: ReplicaId, at: Position, body: &[u8]) -> Bytes {
    record_with(id, at, body.len(), |room| room.copy_from_slice(body))
}

/// A body that is not encoded yet, so that its data is copied only into the record.
pub(crate) struct Draft<'a> {
    content: (Hard, &'a [Entry]),
    len: usize,
}

impl<'a> Draft<'a> {
    pub(crate) fn new(hard: Hard, entries: &'a [Entry]) -> Self {
        let len = postcard::serialize_with_flavor(&(hard, entries), Size::default());
        Self { content: (hard, entries), len: len.expect("counting does not fail") }
    }

    pub(crate) fn record_bytes(&self) -> usize {
        with_header(self.len)
    }

    pub(crate) fn record(&self, id: ReplicaId, at: Position) -> Bytes {
        record_with(id, at, self.len, |room| {
            postcard::to_slice(&self.content, room).expect("it was measured");
        })
    }
}

fn with_header(body_bytes: usize) -> usize {
    (HEADER_BYTES + body_bytes).next_multiple_of(BLOCK_BYTES)
}

/// A record in memory that direct I/O accepts.
fn record_with(id: ReplicaId, at: Position, body_bytes: usize, fill: impl FnOnce(&mut [u8])) -> Bytes {
    let mut record = AlignedBuffer::recycled(with_header(body_bytes));
    let (header, rest) = record.as_mut_slice().split_at_mut(HEADER_BYTES);
    let (body, padding) = rest.split_at_mut(body_bytes);
    fill(body);
    padding.fill(0);
    let (fields, sum) = header.split_last_chunk_mut().expect("it ends with its checksum");
    let mut room = &mut *fields;
    [id, at.segment, at.number].into_iter().for_each(|number| room.put_u64_le(number));
    room.put_u32_le(u32::try_from(body_bytes).expect("records are bounded"));
    room.put_u32_le(crc32c::crc32c(body));
    *sum = crc32c::crc32c(fields).to_le_bytes();
    record.freeze()
}

struct Header {
    segment: u64,
    number: u64,
    len: usize,
    sum: u32,
}

fn header(id: ReplicaId, bytes: &[u8]) -> Option<Header> {
    let (mut fields, sum) = bytes.get(..HEADER_BYTES)?.split_last_chunk()?;
    (crc32c::crc32c(fields) == u32::from_le_bytes(*sum) && fields.get_u64_le() == id).then(|| Header {
        segment: fields.get_u64_le(),
        number: fields.get_u64_le(),
        len: fields.get_u32_le() as usize,
        sum: fields.get_u32_le(),
    })
}

struct Record {
    number: u64,
    /// In its file.
    bytes: std::ops::Range<usize>,
    hard: Hard,
    entries: Vec<Entry>,
}

/// The whole records of a segment, also those that follow damage.
fn records(id: ReplicaId, segment: u64, file: &[u8]) -> impl Iterator<Item = Record> {
    let at = move |start: usize| {
        let header = header(id, file.get(start..)?).filter(|header| header.segment == segment)?;
        let body = file[start + HEADER_BYTES..]
            .get(..header.len)
            .filter(|body| crc32c::crc32c(body) == header.sum)?;
        let (hard, entries) = postcard::from_bytes(body).ok()?;
        Some(Record { number: header.number, bytes: start..start + record_bytes(body), hard, entries })
    };
    let next = move |start: usize| (start..file.len()).step_by(BLOCK_BYTES).find_map(at);
    std::iter::successors(next(0), move |record| next(record.bytes.end))
}

/// The segment and the offset at which a record of this replica ends.
pub(super) fn end_of(id: ReplicaId, offset: u64, record: &[u8]) -> (u64, u64) {
    (header(id, record).expect("the core made it").segment, offset + record.len() as u64)
}

/// Adds entries to a list in which they may replace a tail.
fn extend<T>(list: &mut Vec<(T, Entry)>, tag: T, entries: Vec<Entry>)
where
    T: Copy,
{
    if let Some(first) = entries.first() {
        list.truncate(list.partition_point(|(_, entry)| entry.index < first.index));
    }
    list.extend(entries.into_iter().map(|entry| (tag, entry)));
}

/// The journal after a checkpoint.
#[derive(Debug, Default)]
pub struct Scanned {
    /// The latest.
    pub hard: Hard,
    /// Each with its segment.
    pub entries: Vec<(u64, Entry)>,
    /// The file of each segment that is kept.
    pub slots: BTreeMap<u64, u64>,
    /// Of the next record.
    pub next: Position,
}

/// What a scan finds.
pub(super) struct Scan {
    /// After damage, it has the entries up to the first that is missing.
    pub(super) journal: Scanned,
    /// Nothing is missing before the last record.
    pub(super) is_whole: bool,
    /// The segment and the offset at which the last record ends.
    pub(super) end: (u64, u64),
    /// That record, with its file and offset.
    pub(super) last: Option<(u64, u64, Bytes)>,
}

/// The journal's files.
pub(super) struct Slots<S: VolumeStorage> {
    storage: S,
    segment_bytes: u64,
    /// The one that was written last.
    open: RefCell<Option<(u64, S::File)>>,
}

pub(super) fn path_of(slot: u64) -> String {
    private(format_args!("{DIR}/{slot}"))
}

impl<S: VolumeStorage> Slots<S> {
    pub(super) fn new(storage: S, segment_bytes: u64) -> Self {
        Self { storage, segment_bytes, open: RefCell::default() }
    }

    async fn numbers(&self) -> Result<Vec<u64>> {
        Ok(self.storage.list(&private(DIR)).await?.iter().filter_map(|name| name.parse().ok()).collect())
    }

    /// Creates the first `count` files, as far as they take less than half of the free space.
    pub(super) async fn preallocate(&self, count: u64) -> Result<()> {
        let (present, room) =
            (self.numbers().await?, self.storage.free_bytes().await? / 2 / self.segment_bytes);
        for slot in (0..count.min(room)).filter(|slot| !present.contains(slot)) {
            let file = self.storage.create(&path_of(slot)).await?;
            self.storage.set_len(&file, self.segment_bytes).await?;
            self.storage.reserve(&file, 0, self.segment_bytes).await?;
        }
        Ok(sync_dir(&self.storage, &private(DIR)).await?)
    }

    pub(super) async fn append(&self, slot: u64, offset: u64, record: Bytes) -> Result<()> {
        let file = match self.open.take() {
            Some((open, file)) if open == slot => file,
            _ => Box::pin(self.open_to_append(slot)).await?,
        };
        self.storage.write_and_sync(&file, offset, record).await?;
        self.open.replace(Some((slot, file)));
        Ok(())
    }

    async fn open_to_append(&self, slot: u64) -> Result<S::File> {
        let path = path_of(slot);
        let file = match if_found(self.storage.open_log(&path).await)? {
            Some(file) => file,
            None => {
                self.storage.create(&path).await?;
                self.storage.open_log(&path).await?
            }
        };
        // Before Linux 6.7, ext4 may lose the length that a direct, synchronous write has added.
        if self.storage.stat_file(&file).await?.size_bytes < self.segment_bytes {
            self.storage.set_len(&file, self.segment_bytes).await?;
            self.storage.sync(&file).await?;
        }
        sync_dir(&self.storage, &private(DIR)).await?;
        Ok(file)
    }

    /// A missing file is empty. Reads take the same way as appends, or a cache could keep what an append has replaced.
    async fn read(&self, slot: u64, bytes_max: u64) -> Result<Bytes> {
        let Some(file) = if_found(self.storage.open_log(&path_of(slot)).await)? else {
            return Ok(Bytes::new());
        };
        let size = self.storage.stat_file(&file).await?.size_bytes;
        Ok(super::sectors::read(&self.storage, &file, 0..size.min(bytes_max)).await?.0)
    }

    /// The entries of a segment, up to the first damage.
    pub(super) async fn load(&self, id: ReplicaId, slot: u64, segment: u64) -> Result<Vec<Entry>> {
        let (file, mut entries, mut end) = (self.read(slot, FILE_BYTES_MAX).await?, Vec::new(), 0);
        records(id, segment, &file)
            .take_while(|record| std::mem::replace(&mut end, record.bytes.end) == record.bytes.start)
            .for_each(|record| extend(&mut entries, (), record.entries));
        Ok(entries.into_iter().map(|((), entry)| entry).collect())
    }

    /// The file of each segment that is kept. A thorough search also finds a segment whose first header is damaged.
    async fn find_segments(&self, head: &Head, is_thorough: bool) -> Result<BTreeMap<u64, u64>> {
        let mut slots = BTreeMap::new();
        for slot in self.numbers().await? {
            let mut segment =
                header(head.id, &self.read(slot, HEADER_BYTES as u64).await?).map(|first| first.segment);
            if segment.is_none() && is_thorough && self.has_data(slot).await? {
                let file = self.read(slot, FILE_BYTES_MAX).await?;
                segment =
                    file.chunks(BLOCK_BYTES).filter_map(|block| Some(header(head.id, block)?.segment)).max();
            }
            slots.extend(segment.filter(|segment| *segment >= head.first).map(|segment| (segment, slot)));
        }
        Ok(slots)
    }

    async fn has_data(&self, slot: u64) -> Result<bool> {
        let file = self.storage.open(&path_of(slot), csnap_storage::Access::Read).await?;
        Ok(self.storage.next_data(&file, 0).await?.is_some())
    }

    pub(super) async fn scan(
        &self,
        Checkpoint { head, state }: &Checkpoint,
        is_thorough: bool,
    ) -> Result<Scan> {
        let mut found = Scanned {
            hard: head.hard,
            next: Position { segment: head.resume, ..Position::default() },
            slots: self.find_segments(head, is_thorough).await?,
            entries: Vec::new(),
        };
        let (mut is_whole, mut end, mut last) = (true, (head.resume, 0), None);
        for ((&segment, &slot), expected) in found.slots.range(head.resume..).zip(head.resume..) {
            let file = self.read(slot, FILE_BYTES_MAX).await?;
            found.next = Position { segment, offset: 0, ..found.next };
            is_whole &= segment == expected;
            for Record { number, bytes, hard, entries } in records(head.id, segment, &file) {
                is_whole &= bytes.start as u64 == found.next.offset
                    && (last.is_none() || number == found.next.number);
                (found.hard, end) = (hard, (segment, bytes.end as u64));
                found.next = Position { segment, offset: end.1, number: number + 1 };
                extend(&mut found.entries, segment, entries);
                // The file may end within the record's padding.
                let record = file.slice(bytes.start..bytes.end.min(file.len()));
                last = Some((slot, bytes.start as u64, padded(record, bytes.len())));
            }
        }
        found.entries.retain(|(_, entry)| entry.index > state.index);
        let in_order = found
            .entries
            .iter()
            .zip(state.index + 1..)
            .take_while(|((_, entry), index)| entry.index == *index)
            .count();
        is_whole &= in_order == found.entries.len() && found.hard.commit <= state.index + in_order as u64;
        found.entries.truncate(in_order);
        Ok(Scan { journal: found, is_whole, end, last })
    }
}
