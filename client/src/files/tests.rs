//! The data path on the file system that holds temporary files. Crashes and torn writes are the simulation's part.

#![allow(clippy::disallowed_methods, reason = "tests read their own files and programs whole")]
#![allow(clippy::unwrap_used, reason = "a test")]

use std::fs::File;
use std::os::unix::fs::{FileExt, MetadataExt};
use std::path::PathBuf;

use bytes::Bytes;
use csnap_proto::message::volume::{Base, Head};
use csnap_proto::sums::{ARENA_SUMS_AT, BLOCK_BYTES, SUMMED_ARENA_BYTES, Summer};
use csnap_proto::{ChunkRange, ChunkSize, Epoch, Location, Name, Target, Term, VolumeId};
use csnap_storage::Identity;
use csnap_storage::posix::loop_device::{LoopDevice, Medium};
use csnap_storage::posix::{PosixOptions, PosixStorage, identity_of};
use csnap_storage::written::REGION_BYTES;
use futures_util::future::join_all;

use super::cache::FileId;
use super::*;
use crate::core::{IoOp, RequestKey};

const SIZE: u64 = 256 << 10;
const BLOCK: u64 = BLOCK_BYTES as u64;
const VOLUME: VolumeId = VolumeId(7);
const LAYER: Layer = layer(3);

const fn layer(epoch: u64) -> Layer {
    Layer { volume: VOLUME, epoch: Epoch(epoch) }
}

fn geometry(head: Head) -> Geometry {
    let target = Target { volume: Name::new("demo").unwrap(), snapshot: None };
    Geometry { volume: VOLUME, snapshot: None, target, size_bytes: SIZE, chunk: ChunkSize::MIN, head }
}

fn adopted(path: &std::path::Path) -> Head {
    let Identity { device, inode } = identity_of(File::open(path).unwrap()).unwrap();
    Head::Adopted { path: path.display().to_string(), device, inode }
}

/// Blocks that all differ.
fn content(blocks: u8) -> Vec<u8> {
    (1..=blocks).flat_map(|block| [block; BLOCK_BYTES]).collect()
}

struct Pool(tempfile::TempDir);

impl Pool {
    fn new() -> Self {
        let pool = Self(tempfile::tempdir().unwrap());
        std::fs::create_dir(pool.path("head")).unwrap();
        pool.create(&Layer::head(VOLUME).path()).set_len(SIZE).unwrap();
        pool
    }

    fn with_layer(blocks: u8) -> Self {
        let pool = Self::new();
        std::fs::write(pool.path(&LAYER.path()), content(blocks)).unwrap();
        pool.write_sums(blocks);
        pool
    }

    fn path(&self, path: &str) -> PathBuf {
        self.0.path().join(path)
    }

    fn create(&self, path: &str) -> File {
        File::create(self.path(path)).unwrap()
    }

    fn file(&self, path: &str) -> File {
        File::options().read(true).write(true).open(self.path(path)).unwrap()
    }

    fn write_sums(&self, blocks: u8) {
        let summer = Summer::of_layer(LAYER);
        std::fs::write(self.path(&LAYER.sums_path()), summer.page(0, &summer.sums(0, &content(blocks))))
            .unwrap();
    }

    fn damage(&self, path: &str, at: u64) {
        let mut byte = [0];
        self.file(path).read_exact_at(&mut byte, at).unwrap();
        self.file(path).write_all_at(&[byte[0] ^ 4], at).unwrap();
    }

    fn storage(&self, shared: bool) -> PosixStorage {
        PosixStorage::open(self.0.path(), PosixOptions { shared, ..PosixOptions::default() }).unwrap()
    }

    async fn head(&self, head: Head) -> Result<DataFile<PosixStorage>, RequestError> {
        DataFile::open_head(&self.storage(false), &geometry(head), true).await
    }

    async fn files(&self) -> Files<PosixStorage> {
        let files = Files::new(self.storage(false), Caches { verified: Verified::PROCESS, ..Caches::none() });
        files
            .open(&geometry(Head::Pool), None, async || unreachable!("a reader takes no lock"))
            .await
            .unwrap();
        files
    }
}

async fn read(files: &Files<PosixStorage>, id: FileId, offset: u64, len: usize) -> Result<Bytes, IoFailure> {
    files.closed.get(id).await?.read(None, offset, len).await
}

fn is_error_with<T>(result: Result<T, IoFailure>, words: &str) -> bool {
    matches!(result, Err(IoFailure::Media(reason)) if reason.contains(words))
}

#[tokio::test]
async fn a_region_is_marked_before_it_is_written_and_stays_marked() {
    for shared in [false, true] {
        let (pool, map) = (Pool::new(), VOLUME.written_map_path());
        pool.create(&map);
        pool.file(&Layer::head(VOLUME).path()).set_len(9 * REGION_BYTES).unwrap();
        let open = async |writes| {
            DataFile::open_head(&pool.storage(shared), &geometry(Head::Pool), writes).await.unwrap()
        };
        let head = open(true).await;
        assert_eq!(head.try_write(0, &[1; 4096]), Ok(false), "a mark needs a sync");
        head.write(3 * REGION_BYTES - 4096, vec![1; 8192].into()).await.unwrap();
        head.zero(0..9 * REGION_BYTES, true).await.unwrap();
        assert_eq!(head.read(3 * REGION_BYTES - 4096, 8192).await, Ok(vec![0; 8192].into()));
        assert_eq!(std::fs::read(pool.path(&map)).unwrap(), [0, 0, 0xff, 0xff]);
        // A map that takes no mark keeps the data out.
        let head = head.with_written_map(VOLUME, false).await.unwrap();
        assert!(head.write(7 * REGION_BYTES, vec![1; 4096].into()).await.is_err());
        assert_eq!(head.read(7 * REGION_BYTES, 4096).await, Ok(vec![0; 4096].into()));
    }
}

#[tokio::test]
async fn a_read_past_the_end_of_a_head_is_an_error() {
    let head = Pool::new().head(Head::Pool).await.unwrap();
    head.write(SIZE - 4096, vec![1; 4096].into()).await.unwrap();
    assert!(is_error_with(head.read(SIZE - 1, 2).await, "shorter"));
    assert!(!head.try_read(SIZE - 1, &mut [0; 2]));
}

#[tokio::test]
async fn block_status_follows_writes_and_trims() {
    let (pool, run) = (Pool::new(), BlockRun::new);
    let head = pool.head(Head::Pool).await.unwrap();
    assert_eq!(head.runs(0..SIZE, 9).await, Ok(vec![run(SIZE, true)]));
    head.write(65536, vec![1; 65536].into()).await.unwrap();
    assert_eq!(
        head.runs(4096..SIZE, 9).await,
        Ok(vec![run(61440, true), run(65536, false), run(SIZE - 131_072, true)])
    );
    assert_eq!(head.runs(4096..SIZE, 1).await, Ok(vec![run(61440, true)]), "no more than is wanted");
    head.discard(65536..98304).await.unwrap();
    assert_eq!(head.runs(0..131_072, 9).await, Ok(vec![run(98304, true), run(32768, false)]));
}

#[tokio::test]
async fn the_missing_end_of_a_truncated_head_is_no_hole() {
    let (pool, run) = (Pool::new(), BlockRun::new);
    let head = pool.head(Head::Pool).await.unwrap();
    File::options().write(true).open(pool.path(&Layer::head(VOLUME).path())).unwrap().set_len(65536).unwrap();
    let runs = Ok(vec![run(65536, true), run(SIZE - 65536, false)]);
    assert_eq!(head.runs(0..SIZE, 9).await, runs);
    assert_eq!(head.runs(131_072..SIZE, 9).await, Ok(vec![run(131_072, false)]));
    assert_eq!(head.runs_of_unchanged(0..4096, 9).await, Ok(vec![run(4096, true)]));
    assert_eq!(head.runs_of_unchanged(0..SIZE, 9).await, runs, "also after an earlier search");
    let of_thin = pool.files().await.closed.get(FileId::Layer(Layer::head(VOLUME))).await.unwrap();
    assert_eq!(of_thin.runs(0..SIZE, 9).await, runs);
    pool.file(&Layer::head(VOLUME).path()).set_len(5000).unwrap();
    assert!(of_thin.read(None, 4999, 1).await.is_ok());
    assert!(is_error_with(of_thin.read(None, 5000, 1).await, "shorter than its volume"));

    let mut clone = pool.files().await;
    clone.closed.reader =
        Reader { volume: Some(VolumeId(8)), chunk_bytes: 16 * BLOCK, ..Reader::default() }.into();
    let of_ancestor = clone.closed.get(FileId::Layer(Layer::head(VOLUME))).await.unwrap();
    assert!(of_ancestor.read(None, BLOCK, BLOCK_BYTES).await.is_ok(), "the clone may have grown");
    assert_eq!(of_ancestor.read(None, 15 * BLOCK, BLOCK_BYTES).await.unwrap(), [0; BLOCK_BYTES][..]);
    assert!(is_error_with(of_ancestor.read(None, 16 * BLOCK, 1).await, "shorter than its volume"));
}

#[tokio::test]
async fn every_sync_during_and_after_a_failed_one_fails_and_nobody_reads_what_it_lost() {
    for first in ["sync", "gentle sync", "writeback"] {
        let (pool, medium) = (Pool::new(), Medium::new(40 << 20));
        let device = LoopDevice::on(medium.path(), 512);
        let head = pool.head(adopted(device.path())).await.unwrap();
        head.write(0, vec![1; 4096].into()).await.unwrap();
        head.sync().await.unwrap();
        medium.take_no_more();
        head.write(0, vec![2; 40 << 20].into()).await.expect("the cache takes it");
        let failed = match first {
            "sync" => join_all([head.sync(), head.sync(), head.sync()]).await,
            "gentle sync" => vec![head.sync_gently().await],
            _ => vec![head.write_back().await],
        };
        assert!(failed.iter().all(Result::is_err), "{first}: {failed:?}");
        head.forget_unwritten().await;
        assert!(head.sync().await.is_err(), "{first}");
        assert_eq!(head.read(0, 4096).await.unwrap(), vec![1; 4096], "{first}");
    }
}

#[tokio::test]
async fn an_origin_that_was_replaced_is_refused_and_a_missing_head_is_named() {
    let pool = Pool::new();
    pool.create("disk.img").set_len(SIZE).unwrap();
    let Head::Adopted { path, device, inode } = adopted(&pool.path("disk.img")) else { unreachable!() };
    let open = async |device, inode| pool.head(Head::Adopted { path: path.clone(), device, inode }).await;
    assert!(open(device, inode).await.is_ok() && open(device + 1, inode).await.is_ok());
    assert!(
        matches!(open(device, inode + 1).await, Err(RequestError::Media(reason)) if reason.contains("not the origin"))
    );
    std::fs::remove_file(pool.path(&Layer::head(VOLUME).path())).unwrap();
    assert!(
        matches!(pool.head(Head::Pool).await, Err(RequestError::Media(reason)) if reason.contains("00000000-00000007"))
    );
}

#[tokio::test]
async fn a_writer_that_finds_a_layer_rewrites_its_inode_and_keeps_its_length() {
    let pool = Pool::new();
    let made = pool.create(&LAYER.path());
    made.set_len(2 * SIZE).unwrap();
    made.set_modified(std::time::UNIX_EPOCH).unwrap();
    let files = pool.files().await;
    assert!(files.find_layer(&ActiveLayer::new(LAYER)).await.unwrap().is_some());
    let inode = made.metadata().unwrap();
    assert!(inode.mtime() > 0, "no sync would write a length that an earlier one failed to");
    assert_eq!(inode.len(), 2 * SIZE);
}

#[tokio::test]
async fn layers_that_were_removed_are_closed_as_others_are_opened() {
    let pool = Pool::new();
    let files = pool.files().await;
    for epoch in 1..=20 {
        pool.create(&layer(epoch).path());
        files.closed.get(FileId::Layer(layer(epoch))).await.unwrap();
        if epoch > 1 {
            std::fs::remove_file(pool.path(&layer(epoch).path())).unwrap();
        }
    }
    let open: Vec<u64> =
        (1..=20).filter(|epoch| files.closed.if_open(FileId::Layer(layer(*epoch))).is_some()).collect();
    assert_eq!(open, [1, 20]);
}

#[tokio::test]
async fn damage_fails_the_reads_that_touch_it_even_if_they_passed_before() {
    let (pool, id) = (Pool::with_layer(8), FileId::Layer(LAYER));
    let files = pool.files().await;
    assert_eq!(read(&files, id, 0, 8 * BLOCK_BYTES).await.unwrap(), content(8));
    pool.damage(&LAYER.path(), 3 * BLOCK + 77);
    for (offset, len) in [(0, 3 * BLOCK_BYTES), (4 * BLOCK, 4 * BLOCK_BYTES), (100, 5)] {
        assert_eq!(read(&files, id, offset, len).await.unwrap(), content(8)[as_len(offset)..][..len]);
    }
    for (offset, len) in [(0, 8 * BLOCK_BYTES), (3 * BLOCK, BLOCK_BYTES), (4 * BLOCK - 1, 2), (3 * BLOCK, 1)]
    {
        assert!(
            is_error_with(read(&files, id, offset, len).await, "4096 bytes at 12288"),
            "{len} bytes at {offset}"
        );
    }
    assert!(!files.closed.if_open(id).unwrap().try_read(3 * BLOCK, &mut [0; BLOCK_BYTES]));
}

#[tokio::test]
async fn a_block_that_was_misplaced_or_lost_is_damage_and_not_a_hole() {
    for wrong in [1, 0] {
        let pool = Pool::with_layer(3);
        pool.file(&LAYER.path()).write_all_at(&[wrong; BLOCK_BYTES], BLOCK).unwrap();
        assert!(read(&pool.files().await, FileId::Layer(LAYER), BLOCK, BLOCK_BYTES).await.is_err());
    }
    let pool = Pool::with_layer(3);
    pool.file(&LAYER.path()).set_len(2 * BLOCK).unwrap();
    for (block, is_hole) in [(2, false), (3, true)] {
        let layer = pool.files().await.closed.get(FileId::Layer(LAYER)).await.unwrap();
        assert_eq!(layer.runs(block * BLOCK..1 << 30, 1).await.unwrap()[0].zero, is_hole);
    }
}

#[tokio::test]
async fn corrupt_checksums_fail_no_read() {
    let pool = Pool::with_layer(4);
    pool.damage(&LAYER.sums_path(), 6);
    assert_eq!(
        read(&pool.files().await, FileId::Layer(LAYER), 0, 4 * BLOCK_BYTES).await,
        Ok(content(4).into())
    );
}

#[tokio::test]
async fn checksums_that_are_written_later_are_found() {
    let (pool, id) = (Pool::with_layer(4), FileId::Layer(LAYER));
    std::fs::remove_file(pool.path(&LAYER.sums_path())).unwrap();
    let files = pool.files().await;
    let layer = files.closed.get(id).await.unwrap();
    let is_read =
        async || layer.try_read(0, &mut [0; BLOCK_BYTES]) || layer.read(None, 0, BLOCK_BYTES).await.is_ok();
    for _ in 0..10 {
        assert!(is_read().await);
    }
    pool.write_sums(4);
    pool.damage(&LAYER.path(), 0);
    let mut reads = 0;
    while is_read().await {
        reads += 1;
        assert!(reads < 20, "the damage goes unnoticed");
    }
}

#[tokio::test]
async fn an_arena_is_verified_if_it_has_checksums_and_must_be_long_enough() {
    let at = Location { term: Term(3), arena: 1, block: 0 };
    let (pool, id, summer) = (Pool::new(), FileId::from(at), Summer::of_arena(at.term, at.arena));
    std::fs::create_dir_all(pool.path("store/3")).unwrap();
    let arena = pool.create("store/3/1");
    arena.write_all_at(&content(4), 0).unwrap();
    pool.damage("store/3/1", 2 * BLOCK + 9);
    let files = pool.files().await;
    assert!(read(&files, id, 0, 4 * BLOCK_BYTES).await.is_ok(), "an earlier release wrote it");
    assert!(is_error_with(read(&files, id, 0, 5 * BLOCK_BYTES).await, "shorter"));

    arena.set_len(SUMMED_ARENA_BYTES).unwrap();
    arena.write_all_at(&summer.page(0, &summer.sums(0, &content(4))), ARENA_SUMS_AT).unwrap();
    let files = pool.files().await;
    assert_eq!(read(&files, id, 100, 2 * BLOCK_BYTES - 100).await.unwrap(), content(2)[100..]);
    assert!(is_error_with(read(&files, id, 2 * BLOCK, 1).await, "store/3/1"));
    assert!(!files.closed.if_open(id).unwrap().try_read(BLOCK, &mut [0; 2 * BLOCK_BYTES]));
    assert!(read(&files, id, 100 * BLOCK, BLOCK_BYTES).await.is_ok(), "a block without a checksum");
}

struct NoParent;

impl Host for NoParent {
    async fn read_base(&self, _: Base, _: std::ops::Range<u64>) -> Result<Bytes, IoFailure> {
        unreachable!()
    }

    async fn base_runs(&self, _: Base, _: std::ops::Range<u64>) -> Result<Vec<BlockRun>, IoFailure> {
        unreachable!()
    }

    fn record_copy_up(&self, _: Layer, _: ChunkRange) -> Result<(), IoFailure> {
        unreachable!()
    }

    fn discard_records(&self) {}
}

#[tokio::test]
async fn close_runs_share_one_read_and_only_their_own_blocks_are_verified() {
    let pool = Pool::with_layer(32);
    pool.damage(&LAYER.path(), BLOCK);
    pool.damage(&LAYER.path(), 4 * BLOCK);
    let (files, request) = (pool.files().await, RequestKey(1));
    let read = |block: u64| IoOp::LayerRead {
        request,
        layer: LAYER,
        offset: block * BLOCK,
        len: BLOCK,
        buffer_at: 0,
    };
    let mut jobs = [0, 2, 4, 30].map(|block| files.job(read(block), Bytes::new()));
    merge_reads(jobs.iter_mut());
    let [first, second, damaged, far] = jobs;
    let is = |found, byte| matches!(found, Ok(Found::Data(data)) if data == vec![byte; BLOCK_BYTES]);
    assert!(is(files.perform(first, &NoParent).await, 1));
    // Too late for the runs that were read with the first.
    pool.damage(&LAYER.path(), 2 * BLOCK);
    pool.damage(&LAYER.path(), 30 * BLOCK);
    assert!(is(files.perform(second, &NoParent).await, 3));
    assert!(is_error_with(files.perform(damaged, &NoParent).await, "bytes at 16384"));
    assert!(is_error_with(files.perform(far, &NoParent).await, "bytes at 122880"));
}
