//! Reads the content of one image: in order for a restore, or at random for a guest.

use std::collections::{BTreeSet, VecDeque};
use std::ops::Range;
use std::sync::Arc;

use bytes::Bytes;
use futures_util::stream::BoxStream;
use futures_util::{StreamExt, TryStreamExt, stream};
use parking_lot::Mutex;

use super::repository::{REQUESTS_AT_ONCE, Repository, Span, damaged, missing};
use super::slab::{SLAB_BLOCKS, Slabs};
use crate::Result;
use crate::format::{
    BLOCK, BLOCK_BYTES, BackupId, Frame, Image, Index, IndexName, Map, Place, REGION_BLOCKS, REGION_BYTES,
    narrow,
};

/// About this much of the packs is on its way at once.
const FETCH_BYTES: u64 = 48 << 20;
const DECODES_AT_ONCE: usize = 8;

/// At most 64 MiB of frames.
const CACHED_MAX: usize = 256;

/// A part of an image.
#[derive(Clone, Debug)]
pub enum Piece {
    /// Data, and its offset.
    Data(u64, Bytes),
    /// Bytes that are zeros.
    Zeros(Range<u64>),
}

/// One image of one backup. It is cheap to clone.
#[derive(Clone)]
pub struct Reader {
    repository: Repository,
    pub(super) index: Arc<Index>,
    slabs: Slabs,
}

impl Repository {
    /// Opens an image of the backup `id`.
    pub async fn reader(&self, id: BackupId, image: &Image) -> Result<Reader> {
        let name = IndexName::complete(id, image.token);
        match self.index(name).await? {
            Some(index) if index.size_bytes == image.size_bytes => {
                Ok(Reader { repository: self.clone(), index: Arc::new(index), slabs: Slabs::default() })
            }
            Some(_) => Err(damaged(&name.path())),
            None => Err(missing(&name.path())),
        }
    }
}

impl Reader {
    /// The size of the image.
    #[must_use]
    pub fn size_bytes(&self) -> u64 {
        self.index.size_bytes
    }

    /// The pieces that turn the image `since`, or zeros, into this one, in order. The next region is read while one is consumed.
    #[must_use]
    pub fn pieces(&self, since: Option<&Self>) -> BoxStream<'static, Result<Piece>> {
        self.pieces_from(since, 0)
    }

    /// The same, without the regions that end before `offset`.
    #[must_use]
    pub fn pieces_from(&self, since: Option<&Self>, offset: u64) -> BoxStream<'static, Result<Piece>> {
        let new = self.clone();
        let old = since.cloned().unwrap_or_else(|| Self { index: Arc::default(), ..self.clone() });
        let mut regions: BTreeSet<u64> =
            new.index.maps.keys().chain(old.index.maps.keys()).copied().collect();
        regions.retain(|region| {
            *region >= offset / REGION_BYTES && new.index.maps.get(region) != old.index.maps.get(region)
        });
        let state = (regions, [(new.clone(), None), (old, None)]);
        let maps = stream::try_unfold(state, |(mut regions, mut sides)| async move {
            let Some(region) = regions.pop_first() else { return Ok(None) };
            let [(new, new_span), (old, old_span)] = &mut sides;
            let maps = (region, new.map(new_span, region).await?, old.map(old_span, region).await?);
            Ok(Some((maps, (regions, sides))))
        });
        maps.map_ok(move |(region, map, old)| {
            let reader = new.clone();
            new.repository.host.start(async move { reader.region(region, &map, &old).await })
        })
        .try_buffered(2)
        .map_ok(|pieces| stream::iter(pieces).map(Ok))
        .try_flatten()
        .boxed()
    }

    pub(super) async fn map(&self, span: &mut Option<Span>, region: u64) -> Result<Map> {
        fn place_of((_, place): (&u64, &Place)) -> Place {
            *place
        }
        let Some(place) = self.index.maps.get(&region) else { return Ok(Map::default()) };
        self.repository.map(span, *place, &mut self.index.maps.range(region..).map(place_of)).await
    }

    /// Where a region differs from its `old` map.
    pub(super) async fn region(&self, region: u64, map: &Map, old: &Map) -> Result<Vec<Piece>> {
        let offset_of = |block: u16| region * REGION_BYTES + u64::from(block) * BLOCK;
        let changed: Vec<u16> = (0..REGION_BLOCKS)
            .filter(|block| map.origin(*block) != old.origin(*block) && offset_of(*block) < self.size_bytes())
            .collect();
        let wanted: Vec<u16> = changed.iter().copied().filter(|block| map.has_data(*block)).collect();
        let mut slabs = self.blocks(map, &wanted).await?.into_iter();
        let (mut data, mut pieces) = (Bytes::new(), Vec::new());
        for blocks in changed.chunk_by(|a, b| a + 1 == *b && map.has_data(*a) == map.has_data(*b)) {
            let mut at = offset_of(blocks[0]);
            let end = (at + blocks.len() as u64 * BLOCK).min(self.size_bytes());
            if !map.has_data(blocks[0]) {
                pieces.push(Piece::Zeros(at..end));
                continue;
            }
            while at < end {
                if data.is_empty() {
                    data = slabs.next().expect("every block with data was read");
                }
                let length = data.len().min(narrow(end - at));
                pieces.push(Piece::Data(at, data.split_to(length)));
                at += length as u64;
            }
        }
        Ok(pieces)
    }

    /// The data of ascending blocks, without gaps, in slabs. It takes one request for each run.
    async fn blocks(&self, map: &Map, wanted: &[u16]) -> Result<Vec<Bytes>> {
        let (repository, runs) = (&self.repository, map.locate(wanted.iter().copied()));
        let ends = |run: &[(Place, Vec<u16>)]| (run[0].0, run[run.len() - 1].0);
        let total: u64 = runs.iter().map(|run| ends(run)).map(|(a, b)| b.range().end - a.range().start).sum();
        // Two regions are read at a time.
        let at_once =
            narrow::<usize, _>(FETCH_BYTES / 2 * runs.len() as u64 / total.max(1)).clamp(1, REQUESTS_AT_ONCE);
        let fetch = |run: Vec<(Place, Vec<u16>)>| async move {
            let (first, last) = ends(&run);
            let span = repository.fetch(first, last).await?;
            Result::<_>::Ok(
                stream::iter(run)
                    .map(move |(place, blocks)| Result::<_>::Ok((place, span.blob(place), blocks))),
            )
        };
        let decode = |(place, blob, blocks)| {
            let own = repository.clone();
            repository.host.start(async move { Ok((place, own.unpack(place, blob, Frame::decode)?, blocks)) })
        };
        let mut frames = stream::iter(runs)
            .map(fetch)
            .buffer_unordered(at_once)
            .try_flatten()
            .map_ok(decode)
            .try_buffered(DECODES_AT_ONCE);
        let mut slabs = Vec::from_iter(wanted.chunks(SLAB_BLOCKS).map(|part| self.slabs.take(part.len())));
        let mut filled = 0;
        while let Some((place, frame, blocks)) = frames.try_next().await? {
            for block in blocks {
                let nth = wanted.binary_search(&block).expect("it was asked for");
                slabs[nth / SLAB_BLOCKS].set(nth % SLAB_BLOCKS, block_of(&frame, place, block)?);
                filled += 1;
            }
        }
        assert_eq!(filled, wanted.len(), "no slab keeps earlier data");
        Ok(slabs.into_iter().map(Bytes::from_owner).collect())
    }

    async fn cached_map(&self, cache: &Cache, region: u64) -> Result<Option<Arc<Map>>> {
        let Some(place) = self.index.maps.get(&region) else { return Ok(None) };
        cache.maps.get(&self.repository, *place, |plain| Map::decode(&plain)).await.map(Some)
    }

    /// Any bytes within the image.
    pub async fn read(&self, cache: &Cache, bytes: Range<u64>) -> Result<Bytes> {
        let start = bytes.start - bytes.start % BLOCK;
        let mut data = vec![0; narrow(bytes.end.next_multiple_of(BLOCK) - start)];
        for region in start / REGION_BYTES..bytes.end.div_ceil(REGION_BYTES) {
            let Some(map) = self.cached_map(cache, region).await? else { continue };
            let origin = region * REGION_BYTES;
            let number =
                |at: u64| narrow::<u16, _>(at.saturating_sub(origin).min(REGION_BYTES).div_ceil(BLOCK));
            let read = |(place, blocks): (Place, Vec<u16>)| async move {
                cache
                    .frames
                    .get(&self.repository, place, Frame::decode)
                    .await
                    .map(|frame| (place, frame, blocks))
            };
            let frames = map.locate(number(start)..number(bytes.end)).concat();
            let mut frames = stream::iter(frames).map(read).buffer_unordered(REQUESTS_AT_ONCE);
            while let Some((place, frame, blocks)) = frames.try_next().await? {
                for block in blocks {
                    let at: usize = narrow(origin + u64::from(block) * BLOCK - start);
                    data[at..at + BLOCK_BYTES].copy_from_slice(block_of(&frame, place, block)?);
                }
            }
        }
        Ok(Bytes::from(data).slice(narrow::<usize, _>(bytes.start - start)..narrow(bytes.end - start)))
    }

    /// One or more extents from `offset` on, which is within the image: their lengths, and whether they hold data.
    pub async fn extents(&self, cache: &Cache, offset: u64) -> Result<Vec<(u64, bool)>> {
        let region = offset / REGION_BYTES;
        let Some(map) = self.cached_map(cache, region).await? else {
            let next =
                self.index.maps.range(region..).next().map_or(u64::MAX, |(next, _)| next * REGION_BYTES);
            return Ok(vec![(next.min(self.size_bytes()) - offset, false)]);
        };
        let (mut at, mut extents) = (offset, Vec::<(u64, bool)>::new());
        while at < self.size_bytes() && at / REGION_BYTES == region {
            let has_data = map.has_data(narrow(at % REGION_BYTES / BLOCK));
            let length = (BLOCK - at % BLOCK).min(self.size_bytes() - at);
            match extents.last_mut().filter(|last| last.1 == has_data) {
                Some(last) => last.0 += length,
                None => extents.push((length, has_data)),
            }
            at += length;
        }
        Ok(extents)
    }
}

fn block_of(frame: &Frame, place: Place, block: u16) -> Result<&[u8]> {
    frame.block(block).ok_or_else(|| damaged(&place.pack.path()))
}

/// The maps and frames that were read last, of any image of one repository.
pub struct Cache {
    maps: Recent<Map>,
    frames: Recent<Frame>,
}

impl Default for Cache {
    fn default() -> Self {
        Self { maps: Recent(Mutex::default()), frames: Recent(Mutex::default()) }
    }
}

/// Locked while its blob is fetched, so that concurrent reads fetch it once.
type Slot<T> = Arc<futures_util::lock::Mutex<Option<Arc<T>>>>;

struct Recent<T>(Mutex<VecDeque<(Place, Slot<T>)>>);

impl<T> Recent<T> {
    fn slot(&self, place: Place) -> Slot<T> {
        let mut recent = self.0.lock();
        let found = recent.iter().position(|(other, _)| *other == place).and_then(|at| recent.remove(at));
        let slot = found.map(|(_, slot)| slot).unwrap_or_default();
        recent.push_front((place, slot.clone()));
        recent.truncate(CACHED_MAX);
        slot
    }

    async fn get(&self, from: &Repository, place: Place, decode: fn(Vec<u8>) -> Option<T>) -> Result<Arc<T>> {
        let slot = self.slot(place);
        let mut slot = slot.lock().await;
        if let Some(known) = &*slot {
            return Ok(known.clone());
        }
        let decoded = from.unpack(place, from.fetch(place, place).await?.blob(place), decode)?;
        Ok(slot.insert(Arc::new(decoded)).clone())
    }
}
