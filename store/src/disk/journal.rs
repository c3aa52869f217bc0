//! The journal on disk: numbered segments of records, in files that are reused.
//!
//! A record begins at a block. Its header names the replica, the segment and its own number, so that nothing left over in a file, and no
//! guest's data, passes for one. A record is written only when the one before is durable, so only the last can be torn. An entry
//! replaces all earlier entries with its index or a higher one.

use std::cell::RefCell;
use std::collections::BTreeMap;

use bytes::{Buf, BufMut, Bytes};
use csnap_storage::{BLOCK_BYTES, VolumeStorage};
use serde::{Deserialize, Serialize};

use super::{Checkpoint, DiskError, Result, open_or_create, private, sync_dir};
use crate::message::Entry;
use crate::{ReplicaId, len_of};

pub(super) const DIR: &str = "journal";

const HEADER_BYTES: usize = 36;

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
    (HEADER_BYTES + body.len()).next_multiple_of(BLOCK_BYTES)
}

/// A whole record.
#[must_use]
pub fn record(id: ReplicaId, at: Position, body: &[u8]) -> Bytes {
    let mut record = Vec::with_capacity(record_bytes(body));
    [id, at.segment, at.number].into_iter().for_each(|number| record.put_u64_le(number));
    record.put_u32_le(u32::try_from(body.len()).expect("records are bounded"));
    record.put_u32_le(crc32c::crc32c(body));
    record.put_u32_le(crc32c::crc32c(&record));
    record.extend_from_slice(body);
    record.resize(record_bytes(body), 0);
    record.into()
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

/// The records of a segment, up to the first that is not whole.
fn records(id: ReplicaId, segment: u64, file: &[u8]) -> impl Iterator<Item = Record> {
    let at = move |start: usize| {
        let header = header(id, file.get(start..)?).filter(|header| header.segment == segment)?;
        let body = file[start + HEADER_BYTES..]
            .get(..header.len)
            .filter(|body| crc32c::crc32c(body) == header.sum)?;
        let (hard, entries) = postcard::from_bytes(body).ok()?;
        Some(Record { number: header.number, bytes: start..start + record_bytes(body), hard, entries })
    };
    std::iter::successors(at(0), move |record| at(record.bytes.end))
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

/// The journal's files.
pub(super) struct Slots<S: VolumeStorage> {
    storage: S,
    segment_bytes: u64,
    /// The one that was written last.
    open: RefCell<Option<(u64, S::File)>>,
}

fn path_of(slot: u64) -> String {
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
            _ => {
                let file = open_or_create(&self.storage, &path_of(slot)).await?;
                sync_dir(&self.storage, &private(DIR)).await?;
                file
            }
        };
        self.storage.write_and_sync(&file, offset, record).await?;
        self.open.replace(Some((slot, file)));
        Ok(())
    }

    async fn read(&self, slot: u64, bytes_max: u64) -> Result<Bytes> {
        let file = self.storage.open(&path_of(slot), csnap_storage::Access::Read).await?;
        let size = self.storage.stat_file(&file).await?.size_bytes;
        Ok(self.storage.read(&file, 0, len_of(0..size.min(bytes_max))).await?)
    }

    pub(super) async fn load(&self, id: ReplicaId, slot: u64, segment: u64) -> Result<Vec<Entry>> {
        let mut entries = Vec::new();
        records(id, segment, &self.read(slot, 1 << 30).await?)
            .for_each(|record| extend(&mut entries, (), record.entries));
        Ok(entries.into_iter().map(|((), entry)| entry).collect())
    }

    pub(super) async fn scan(&self, Checkpoint { head, state }: &Checkpoint) -> Result<Scanned> {
        let damaged = Err(DiskError::Damaged("the journal"));
        let mut found = Scanned {
            hard: head.hard,
            next: Position { segment: head.resume, ..Position::default() },
            ..Scanned::default()
        };
        for slot in self.numbers().await? {
            let first = header(head.id, &self.read(slot, HEADER_BYTES as u64).await?);
            found
                .slots
                .extend(first.filter(|first| first.segment >= head.first).map(|first| (first.segment, slot)));
        }
        let mut last = None;
        for ((&segment, &slot), expected) in found.slots.range(head.resume..).zip(head.resume..) {
            let file = self.read(slot, 1 << 30).await?;
            found.next = Position { segment, offset: 0, ..found.next };
            for record in records(head.id, segment, &file) {
                if last.is_some() && record.number != found.next.number {
                    return damaged;
                }
                (found.hard, found.next) = (
                    record.hard,
                    Position { segment, offset: record.bytes.end as u64, number: record.number + 1 },
                );
                extend(&mut found.entries, segment, record.entries);
                last = Some((
                    slot,
                    record.bytes.start as u64,
                    Bytes::copy_from_slice(&file[record.bytes.start..record.bytes.end.min(file.len())]),
                ));
            }
            // Beyond the torn record, nothing was ever written.
            let mut later = file.chunks(BLOCK_BYTES).skip(len_of(0..found.next.offset) / BLOCK_BYTES + 1);
            if segment != expected
                || later.any(|block| header(head.id, block).is_some_and(|header| header.segment == segment))
            {
                return damaged;
            }
        }
        found.entries.retain(|(_, entry)| entry.index > state.index);
        let is_whole =
            found.entries.iter().zip(state.index + 1..).all(|((_, entry), index)| entry.index == index);
        if !is_whole || found.hard.commit > state.index + found.entries.len() as u64 {
            return damaged;
        }
        // It may be only in the page cache, where a failed sync has even marked it clean.
        if let Some((slot, offset, record)) = last {
            self.append(slot, offset, record).await?;
        }
        Ok(found)
    }
}
