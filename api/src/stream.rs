//! The format of send streams: a header, pieces of content, and an end marker.
//!
//! ```text
//! "csnapsnd"  version u32  then items:  length u32  item in postcard, content  blake3 of the hash before and of these (32 bytes)
//! ```
//!
//! Numbers are little endian. Each hash covers everything before it, so a changed, missing or moved item is noticed at once.

use std::io::{self, Read, Write};

use anyhow::{Context, bail};
use bytes::Bytes;
use csnap_keys::VolumeKey;
use csnap_proto::{ChunkSize, Name, RequestToken, WallMillis};
use serde::{Deserialize, Serialize};

use crate::copy::PIECE_BYTES;
use crate::error::fail;

const MAGIC: [u8; 8] = *b"csnapsnd";

/// Only the stream of an encrypted volume has the second, so that no older release takes its ciphertext for data.
const VERSION: u32 = 1;
const VERSION_WITH_KEY: u32 = 2;

/// The longest item: a piece and its description.
#[expect(clippy::cast_possible_truncation, reason = "a piece is small")]
const ITEM_BYTES_MAX: usize = (PIECE_BYTES + 1024) as usize;

/// Identifies a snapshot in every pool that has a copy of it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Identity {
    pub(crate) name: Name,
    pub(crate) token: RequestToken,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Header {
    pub(crate) snapshot: Identity,
    /// The base of an incremental stream. A full stream has every piece that is not zeros.
    pub(crate) since: Option<Identity>,
    pub(crate) size_bytes: u64,
    pub(crate) chunk: ChunkSize,
    /// When the snapshot was taken. It travels as the content of the header's item, which older releases neither write nor read.
    #[serde(skip)]
    pub(crate) created: Option<WallMillis>,
    /// The logical sector size, unless it is the default. It follows `created` in that content.
    #[serde(skip)]
    pub(crate) sector_bytes: Option<u32>,
    /// The key of the ciphertext that follows. Its text ends that content, after a sector size of 0 if that is the default.
    #[serde(skip)]
    pub(crate) key: Option<Box<VolumeKey>>,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum What {
    Header(Header),
    /// The item's content belongs at this offset.
    Data {
        offset: u64,
    },
    Zeros {
        offset: u64,
        length: u64,
    },
    End,
    /// A piece that the receiver has from an interrupted stream, with its BLAKE3 hash.
    Known {
        offset: u64,
        length: u64,
        hash: [u8; 32],
    },
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Item {
    pub(crate) what: What,
    /// Empty except for [`What::Data`].
    pub(crate) content: Bytes,
}

impl From<What> for Item {
    fn from(what: What) -> Self {
        Self { what, content: Bytes::new() }
    }
}

pub(crate) struct Writer<W> {
    to: W,
    hash: [u8; 32],
}

impl<W: Write> Writer<W> {
    pub(crate) fn new(to: W) -> Self {
        Self { to, hash: [0; 32] }
    }

    /// The header is the first item.
    pub(crate) fn put(&mut self, item: &Item) -> io::Result<()> {
        let mut body = postcard::to_stdvec(&item.what).map_err(io::Error::other)?;
        if let What::Header(Header { created, sector_bytes, key, .. }) = &item.what {
            self.to.write_all(&MAGIC)?;
            self.to.write_all(&if key.is_some() { VERSION_WITH_KEY } else { VERSION }.to_le_bytes())?;
            body.extend(created.iter().flat_map(|it| it.0.to_le_bytes()));
            body.extend(sector_bytes.or(key.as_ref().and(Some(0))).into_iter().flat_map(u32::to_le_bytes));
            body.extend(key.iter().flat_map(|key| key.to_string().into_bytes()));
        }
        body.extend_from_slice(&item.content);
        let length = u32::try_from(body.len()).map_err(io::Error::other)?;
        self.hash = next_hash(self.hash, &body);
        self.to.write_all(&length.to_le_bytes())?;
        self.to.write_all(&body)?;
        self.to.write_all(&self.hash)?;
        if item.what == What::End { self.to.flush() } else { Ok(()) }
    }
}

pub(crate) struct Reader<R> {
    from: R,
    hash: [u8; 32],
}

impl<R: Read> Reader<R> {
    pub(crate) fn new(mut from: R) -> anyhow::Result<Self> {
        let (mut magic, mut version) = ([0; 8], [0; 4]);
        from.read_exact(&mut magic).context("the input is empty or too short")?;
        if magic != MAGIC {
            fail!(Invalid, "the input is not a csnap send stream");
        }
        from.read_exact(&mut version).context("the input is too short")?;
        let version = u32::from_le_bytes(version);
        if ![VERSION, VERSION_WITH_KEY].contains(&version) {
            bail!("the format version is {version}, but this csnap reads up to version {VERSION_WITH_KEY}");
        }
        Ok(Self { from, hash: [0; 32] })
    }

    /// The next item. The items of a truncated stream are valid up to the cut.
    pub(crate) fn next(&mut self) -> anyhow::Result<Item> {
        let (mut length, mut hash) = ([0; 4], [0; 32]);
        self.from.read_exact(&mut length).context("the input is truncated")?;
        let length = usize::try_from(u32::from_le_bytes(length))?;
        if length > ITEM_BYTES_MAX {
            fail!(Damaged, "the input is damaged: invalid record of {length} bytes");
        }
        let mut body = vec![0; length];
        self.from.read_exact(&mut body).context("the input is truncated")?;
        self.from.read_exact(&mut hash).context("the input is truncated")?;
        self.hash = next_hash(self.hash, &body);
        if self.hash != hash {
            fail!(Damaged, "the input is damaged: hash mismatch");
        }
        let body = Bytes::from(body);
        let (mut what, content) = postcard::take_from_bytes(&body).context("the input is damaged")?;
        if let What::Header(header) = &mut what {
            header.created = content.first_chunk().map(|millis| WallMillis(u64::from_le_bytes(*millis)));
            header.sector_bytes = content
                .get(8..)
                .and_then(<[u8]>::first_chunk)
                .copied()
                .map(u32::from_le_bytes)
                .filter(|bytes| *bytes > 0);
            let key = content.get(12..).filter(|text| !text.is_empty()).map(String::from_utf8_lossy);
            header.key =
                key.map(|text| text.parse().map(Box::new)).transpose().map_err(crate::keys::coded)?;
            return Ok(what.into());
        }
        Ok(Item { what, content: body.slice_ref(content) })
    }

    /// Refuses data after the end marker.
    pub(crate) fn check_over(&mut self) -> anyhow::Result<()> {
        match self.from.read(&mut [0])? {
            0 => Ok(()),
            _ => bail!("extra data follows the end marker; receive one stream at a time"),
        }
    }
}

fn next_hash(before: [u8; 32], body: &[u8]) -> [u8; 32] {
    *blake3::Hasher::new().update(&before).update(body).finalize().as_bytes()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn items() -> Vec<Item> {
        let identity =
            |name: &str, n| Identity { name: Name::new(name).expect("a name"), token: RequestToken([n; 16]) };
        let header = Header {
            snapshot: identity("b", 2),
            since: Some(identity("a", 1)),
            size_bytes: 1 << 20,
            chunk: ChunkSize::MIN,
            created: Some(WallMillis(7)),
            sector_bytes: Some(4096),
            key: None,
        };
        let data = Item { what: What::Data { offset: 4096 }, content: vec![7; 4096].into() };
        vec![
            What::Header(header).into(),
            data,
            What::Zeros { offset: 0, length: 4096 }.into(),
            What::End.into(),
        ]
    }

    fn written() -> Vec<u8> {
        let mut bytes = Vec::new();
        let mut writer = Writer::new(&mut bytes);
        items().iter().for_each(|item| writer.put(item).expect("memory"));
        bytes
    }

    fn read(bytes: &[u8]) -> anyhow::Result<Vec<Item>> {
        let mut reader = Reader::new(bytes)?;
        let mut items = Vec::new();
        loop {
            let item = reader.next()?;
            let ended = item.what == What::End;
            items.push(item);
            if ended {
                return Ok(items);
            }
        }
    }

    #[test]
    fn what_is_written_is_read() {
        assert_eq!(read(&written()).expect("whole"), items());
    }

    #[test]
    fn a_stream_that_is_cut_off_or_changed_anywhere_is_not_taken() {
        let bytes = written();
        for at in 0..bytes.len() {
            assert!(read(&bytes[..at]).is_err(), "cut off at {at}");
            let mut changed = bytes.clone();
            changed[at] ^= 1;
            assert!(read(&changed).is_err(), "changed at {at}");
        }
    }
}
