//! A model of volumes and snapshots, in sectors of 1 KiB, so that sizes and trims need not be whole blocks.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;
use std::sync::Arc;

use bytes::Bytes;
use csnap_backup::Result;
use csnap_backup::core::{Cache, Changes, Content, Piece, Reader, Repository, Source, Stored};
use csnap_backup::format::{BackupId, Image, REGION_BYTES, Record, Token};
use csnap_proto::Name;
use csnap_storage::sim::Rng;
use futures_util::TryStreamExt;
use futures_util::future::BoxFuture;

use crate::bucket::run;

pub(crate) const SECTOR: u64 = 1024;
pub(crate) const REGION: u64 = REGION_BYTES / SECTOR;

/// Each sector that is not zeros repeats one number.
#[derive(Clone, Debug, Default, PartialEq)]
pub(crate) struct Disk {
    pub(crate) sectors: BTreeMap<u64, u64>,
    pub(crate) size: u64,
}

impl Disk {
    pub(crate) fn write(&mut self, sectors: Range<u64>, rng: &mut Rng) {
        self.sectors
            .extend(sectors.filter(|sector| *sector < self.size).map(|sector| (sector, rng.next_u64() | 1)));
    }

    pub(crate) fn trim(&mut self, sectors: Range<u64>) {
        self.sectors.retain(|sector, _| !sectors.contains(sector));
    }

    pub(crate) fn resize(&mut self, size: u64) {
        self.trim(size..u64::MAX);
        self.size = size;
    }

    fn bytes(&self, range: Range<u64>) -> Bytes {
        let sector =
            |sector| self.sectors.get(&sector).unwrap_or(&0).to_le_bytes().repeat(SECTOR as usize / 8);
        Vec::from_iter((range.start / SECTOR..range.end / SECTOR).map(sector)).concat().into()
    }

    /// Applies the differences between two images.
    fn restore(mut self, reader: &Reader, since: Option<&Reader>) -> Result<Self> {
        self.resize(reader.size_bytes() / SECTOR);
        for piece in run(reader.pieces(since).try_collect::<Vec<_>>())? {
            match piece {
                Piece::Zeros(range) => self.trim(range.start / SECTOR..range.end / SECTOR),
                Piece::Data(offset, data) => {
                    let number = |sector: &[u8]| u64::from_le_bytes(*sector.first_chunk().unwrap());
                    self.sectors.extend((offset / SECTOR..).zip(data.chunks(SECTOR as usize).map(number)));
                    assert!(self.bytes(offset..offset + data.len() as u64) == data, "a sector is mixed");
                }
            }
        }
        self.sectors.retain(|_, number| *number != 0);
        Ok(self)
    }
}

impl Content for Disk {
    fn read(&self, bytes: Range<u64>) -> BoxFuture<'_, Result<Bytes>> {
        assert!(bytes.end <= self.size * SECTOR, "a read beyond the end");
        Box::pin(async { Ok(self.bytes(bytes)) })
    }

    fn on_progress(&self, _: u64, _: u64) -> BoxFuture<'_, ()> {
        Box::pin(async {})
    }
}

#[derive(Clone)]
pub(crate) struct Snapshot {
    pub(crate) image: Image,
    pub(crate) disk: Arc<Disk>,
    pub(crate) is_deleted: bool,
}

#[derive(Clone)]
pub(crate) struct Cluster {
    /// With the snapshot that each is a clone of.
    pub(crate) volumes: Vec<(Disk, Option<Token>)>,
    pub(crate) snapshots: Vec<Snapshot>,
}

impl Cluster {
    pub(crate) fn new(size: u64) -> Self {
        Self { volumes: vec![(Disk { size, ..Disk::default() }, None)], snapshots: Vec::new() }
    }

    pub(crate) fn of(&self, token: Token) -> &Snapshot {
        &self.snapshots[u128::from_be_bytes(token.0) as usize]
    }

    pub(crate) fn snapshot(&mut self, volume: usize) -> Token {
        let ((disk, parent), epoch) = (self.volumes[volume].clone(), self.snapshots.len() as u64);
        let token = Token(u128::from(epoch).to_be_bytes());
        let image = Image {
            volume: Name::new(format!("v{volume}")).unwrap(),
            snapshot: Name::new(format!("s{epoch}")).unwrap(),
            volume_id: volume as u64,
            epoch,
            token,
            size_bytes: disk.size * SECTOR,
            taken_ms: epoch,
            parent,
            only_parent: false,
            settings: serde_json::Value::Null,
        };
        self.snapshots.push(Snapshot { image, disk: Arc::new(disk), is_deleted: false });
        token
    }

    pub(crate) fn back_up(&self, to: &Repository, members: &[Token]) -> BoxFuture<'static, Result<Stored>> {
        let lineage =
            |token: &Token| std::iter::successors(Some(*token), |token| self.of(*token).image.parent);
        let image = |token| Image { only_parent: !members.contains(&token), ..self.of(token).image.clone() };
        let images = BTreeSet::from_iter(members.iter().flat_map(lineage)).into_iter().map(image).collect();
        let (mut source, to) = (self.clone(), to.clone());
        Box::pin(async move { to.back_up(&Record { images, ..Record::default() }, &mut source).await })
    }

    /// Reads every image of a backup in each way, and panics if one has wrong data.
    pub(crate) fn check(&self, from: &Repository, id: BackupId, record: &Record) -> Result<()> {
        let mut previous: Option<(Reader, Disk)> = None;
        for image in &record.images {
            let (reader, expected) = (run(from.reader(id, image))?, &*self.of(image.token).disk);
            assert_eq!(Disk::default().restore(&reader, None)?, *expected, "{id}");
            if let Some((other, disk)) = previous {
                assert_eq!(disk.restore(&reader, Some(&other))?, *expected, "{id}, from another image");
            }
            let across = (expected.size.min(REGION) - 1) * SECTOR..expected.size.min(REGION + 9) * SECTOR;
            assert!(run(reader.read(&Cache::default(), across.clone()))? == expected.bytes(across), "{id}");
            previous = Some((reader, expected.clone()));
        }
        Ok(())
    }
}

impl Source for Cluster {
    fn bases<'a>(&'a mut self, image: &'a Image) -> BoxFuture<'a, Result<Vec<Token>>> {
        let image = &self.of(image.token).image;
        let older = self.snapshots[..image.epoch as usize].iter().rev();
        let older = older.filter(|it| it.image.volume_id == image.volume_id && !it.is_deleted);
        let bases = older.map(|it| it.image.token).chain(image.parent).collect();
        Box::pin(async { Ok(bases) })
    }

    fn open<'a>(
        &'a mut self,
        image: &'a Image,
        base: Option<Token>,
    ) -> BoxFuture<'a, Result<(Arc<dyn Content>, Changes)>> {
        let (new, old) =
            (self.of(image.token).disk.clone(), base.map(|it| self.of(it).disk.clone()).unwrap_or_default());
        let mut changes = Changes::default();
        for sector in BTreeSet::from_iter(new.sectors.keys().chain(old.sectors.keys())) {
            let list = match new.sectors.get(sector) {
                now if now == old.sectors.get(sector) || *sector >= new.size => continue,
                // The cluster does not always know that a range is zeros.
                None if image.epoch.is_multiple_of(2) => &mut changes.zeroed,
                _ => &mut changes.written,
            };
            match list.last_mut().filter(|last| last.end == sector * SECTOR) {
                Some(last) => last.end += SECTOR,
                None => list.push(sector * SECTOR..(sector + 1) * SECTOR),
            }
        }
        Box::pin(async { Ok((new as Arc<dyn Content>, changes)) })
    }
}
