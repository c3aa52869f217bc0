//! What every storage promises, asked of every storage: both POSIX backends, buffered and direct, the simulated
//! disk, three stores, and RADOS. The tests of RADOS are ignored unless `./test rados` runs them, with a Ceph pool in `CSNAP_RADOS`.

#![allow(missing_docs, reason = "test functions are named for what they show")]
#![allow(clippy::unwrap_used, reason = "a test")]

use std::collections::BTreeMap;
use std::future::Future;

use bytes::Bytes;
use csnap_storage::pool::PoolStorage;
use csnap_storage::posix::{Backend, PosixOptions, PosixStorage};
use csnap_storage::sim::{SimDisk, SimNode, SimStorage, executor};
use csnap_storage::written::REGION_BYTES;
use csnap_storage::{Access, BLOCK_BYTES, Result, Storage, StorageError, VolumeStorage, Writer};
use csnap_store::shell::StoreConfig;
use futures_util::future::join_all;

const BLOCK: u64 = BLOCK_BYTES as u64;

fn blocks(byte: u8, count: usize) -> Bytes {
    vec![byte; count * BLOCK_BYTES].into()
}

async fn create_is_exclusive(storage: impl Storage) -> Result<()> {
    storage.create("f").await?;
    assert!(matches!(storage.create("f").await, Err(StorageError::Exists { .. })));
    storage.create_dir("d").await?;
    assert!(matches!(storage.create_dir("d").await, Err(StorageError::Exists { .. })));
    assert!(matches!(storage.open("g", Access::Read).await, Err(StorageError::NotFound { .. })));
    assert!(matches!(storage.create("nowhere/f").await, Err(StorageError::NotFound { .. })));
    Ok(())
}

async fn what_was_written_is_read(storage: impl Storage) -> Result<()> {
    let file = storage.create("f").await?;
    storage.write(&file, BLOCK, blocks(2, 3)).await?;
    storage.write(&file, 2 * BLOCK, blocks(3, 1)).await?;
    let all = storage.read(&file, 0, 4 * BLOCK_BYTES).await?;
    assert_eq!(all, [blocks(0, 1), blocks(2, 1), blocks(3, 1), blocks(2, 1)].concat());
    let reopened = storage.open("f", Access::Read).await?;
    assert_eq!(storage.read(&reopened, 0, all.len()).await?, all);
    storage.sync(&file).await
}

async fn a_write_with_its_sync_is_a_write(storage: impl Storage) -> Result<()> {
    let file = storage.create("f").await?;
    storage.write_and_sync(&file, BLOCK, blocks(2, 2)).await?;
    storage.write_and_sync(&file, 8 * BLOCK, Bytes::new()).await?;
    assert_eq!(storage.read(&file, 0, 9 * BLOCK_BYTES).await?, [blocks(0, 1), blocks(2, 2)].concat());
    let read_only = storage.open("f", Access::Read).await?;
    assert!(storage.write_and_sync(&read_only, 0, blocks(1, 1)).await.is_err());
    Ok(())
}

async fn reads_need_no_alignment(storage: impl Storage) -> Result<()> {
    let file = storage.create("f").await?;
    let content: Bytes = (0..3 * BLOCK_BYTES).map(|at| at.to_le_bytes()[0] ^ at.to_le_bytes()[1]).collect();
    storage.write(&file, 0, content.clone()).await?;
    for (offset, len) in [(0, 1), (1, 4096), (511, 2), (4095, 2), (4096, 8192), (5000, 7000), (12_287, 1)] {
        let read = storage.read(&file, offset as u64, len).await?;
        assert_eq!(read, content.slice(offset..offset + len), "{len} bytes at {offset}");
    }
    Ok(())
}

async fn reads_end_at_the_end_of_the_file(storage: impl Storage) -> Result<()> {
    let file = storage.create("f").await?;
    assert!(storage.read(&file, 0, 100).await?.is_empty());
    storage.write(&file, 0, blocks(1, 2)).await?;
    storage.set_len(&file, 5000).await?;
    assert_eq!(storage.read(&file, 0, 100_000).await?.len(), 5000);
    assert_eq!(storage.read(&file, 4990, 100).await?, vec![1; 10]);
    assert!(storage.read(&file, 5000, 10).await?.is_empty());
    assert!(storage.read(&file, 1 << 40, 10).await?.is_empty());
    assert!(storage.read(&file, 0, 0).await?.is_empty());
    Ok(())
}

async fn sizes_are_sparse(storage: impl Storage) -> Result<()> {
    let file = storage.create("f").await?;
    storage.set_len(&file, 1 << 40).await?;
    storage.write(&file, 1 << 39, blocks(1, 1)).await?;
    let stat = storage.stat("f").await?;
    assert_eq!(stat.size_bytes, 1 << 40);
    // Without the capability it is an upper bound, which may count whole regions.
    let most = if storage.capabilities().allocation { (1 << 20) - 1 } else { REGION_BYTES };
    assert!(stat.allocated_bytes <= most, "{} bytes allocated", stat.allocated_bytes);
    assert!(!stat.is_dir);
    assert_eq!(storage.stat_file(&file).await?, stat);
    assert_eq!(storage.read(&file, 1 << 38, 10).await?, vec![0; 10]);
    Ok(())
}

async fn data_is_found_between_holes(storage: impl Storage) -> Result<()> {
    let file = storage.create("f").await?;
    assert_eq!(storage.next_data(&file, 0).await?, None);
    storage.set_len(&file, 1 << 30).await?;
    let places = [1 << 20, 1 << 29];
    for place in places {
        storage.write(&file, place, blocks(1, 2)).await?;
    }
    storage.sync(&file).await?;
    let mut found = Vec::new();
    let mut at = 0;
    // A medium may say that there is data where there is none, never the other way round.
    while let Some(next) = storage.next_data(&file, at).await? {
        assert!(next >= at && next < 1 << 30);
        found.push(next);
        at = next + (1 << 20);
    }
    assert!(places.iter().all(|place| found.iter().any(|at| (at..&(at + (1 << 20))).contains(&place))));
    assert_eq!(storage.next_data(&file, 1 << 30).await?, None);
    Ok(())
}

async fn cut_off_content_does_not_come_back(storage: impl Storage) -> Result<()> {
    let file = storage.create("f").await?;
    storage.write(&file, 0, blocks(1, 2)).await?;
    storage.set_len(&file, 100).await?;
    storage.set_len(&file, 2 * BLOCK).await?;
    let read = storage.read(&file, 0, 2 * BLOCK_BYTES).await?;
    assert!(read[..100].iter().all(|byte| *byte == 1) && read[100..].iter().all(|byte| *byte == 0));
    Ok(())
}

async fn reserving_takes_space_and_punching_gives_it_back(storage: impl Storage) -> Result<()> {
    let file = storage.create("f").await?;
    storage.set_len(&file, 1 << 20).await?;
    storage.reserve(&file, 0, 1 << 19).await?;
    let stat = storage.stat_file(&file).await?;
    assert_eq!(stat.size_bytes, 1 << 20);
    assert!(stat.allocated_bytes >= 1 << 19 || !storage.capabilities().reserve);
    assert_eq!(storage.read(&file, 0, 1 << 19).await?, vec![0; 1 << 19]);
    storage.write(&file, 0, blocks(1, 4)).await?;
    storage.punch(&file, BLOCK, 2 * BLOCK).await?;
    let read = storage.read(&file, 0, 4 * BLOCK_BYTES).await?;
    assert_eq!(read, [blocks(1, 1), blocks(0, 2), blocks(1, 1)].concat());
    storage.punch(&file, 0, 1 << 20).await?;
    let stat = storage.stat_file(&file).await?;
    assert_eq!(stat.size_bytes, 1 << 20);
    assert!(stat.allocated_bytes < 1 << 19 || !storage.capabilities().allocation);
    Ok(())
}

async fn reserving_does_not_grow_the_file(storage: impl Storage) -> Result<()> {
    let file = storage.create("f").await?;
    storage.reserve(&file, 0, 1 << 20).await?;
    assert_eq!(storage.stat_file(&file).await?.size_bytes, 0);
    Ok(())
}

async fn links_are_exclusive_and_share_content(storage: impl Storage) -> Result<()> {
    let file = storage.create("f").await?;
    storage.link("f", "g").await?;
    assert!(matches!(storage.link("f", "g").await, Err(StorageError::Exists { .. })));
    assert!(matches!(storage.link("nothing", "h").await, Err(StorageError::NotFound { .. })));
    storage.write(&file, 0, blocks(1, 1)).await?;
    storage.unlink("f").await?;
    let linked = storage.open("g", Access::Read).await?;
    assert_eq!(storage.read(&linked, 0, BLOCK_BYTES).await?, blocks(1, 1));
    Ok(())
}

async fn rename_replaces(storage: impl Storage) -> Result<()> {
    for (path, byte) in [("old", 1), ("new", 2)] {
        let file = storage.create(path).await?;
        storage.write(&file, 0, blocks(byte, 1)).await?;
    }
    storage.rename("new", "old").await?;
    assert_eq!(storage.list("").await?, ["old"]);
    let file = storage.open("old", Access::Read).await?;
    assert_eq!(storage.read(&file, 0, 1).await?, vec![2]);
    assert!(matches!(storage.rename("new", "old").await, Err(StorageError::NotFound { .. })));
    Ok(())
}

async fn directories_list_their_names_in_order(storage: impl Storage) -> Result<()> {
    storage.create_dir("d").await?;
    assert!(storage.stat("d").await?.is_dir);
    for name in ["b", "c", "a"] {
        storage.create(&format!("d/{name}")).await?;
    }
    storage.create_dir("d/e").await?;
    assert_eq!(storage.list("d").await?, ["a", "b", "c", "e"]);
    assert_eq!(storage.list("").await?, ["d"]);
    assert!(matches!(storage.remove_dir("d").await, Err(StorageError::Io { errno: 39, .. })));
    storage.remove_dir("d/e").await?;
    for name in ["a", "b", "c"] {
        storage.unlink(&format!("d/{name}")).await?;
    }
    storage.sync_dir(&storage.open_dir("d").await?).await?;
    storage.remove_dir("d").await?;
    storage.sync_dir(&storage.open_dir("").await?).await?;
    assert!(storage.list("").await?.is_empty());
    assert!(matches!(storage.list("d").await, Err(StorageError::NotFound { .. })));
    Ok(())
}

async fn an_unlinked_file_lives_while_it_is_open(storage: impl Storage) -> Result<()> {
    let file = storage.create("f").await?;
    storage.write(&file, 0, blocks(1, 1)).await?;
    storage.unlink("f").await?;
    storage.sync_dir(&storage.open_dir("").await?).await?;
    assert_eq!(storage.read(&file, 0, 1).await?, vec![1]);
    storage.write(&file, 0, blocks(2, 1)).await
}

async fn a_lock_belongs_to_the_open_file(storage: impl Storage) -> Result<()> {
    let first = storage.create("f").await?;
    let second = storage.open("f", Access::ReadWrite).await?;
    assert!(storage.try_lock(&first).await?);
    assert!(storage.try_lock(&first).await?, "the holder has it already");
    assert!(!storage.try_lock(&second).await?);
    let clone = first.clone();
    drop(first);
    assert!(!storage.try_lock(&second).await?);
    drop(clone);
    assert!(storage.try_lock(&second).await?);
    storage.unlock(&second).await?;
    let third = storage.open("f", Access::ReadWrite).await?;
    assert!(storage.try_lock(&third).await?);
    Ok(())
}

async fn a_file_opened_for_reading_is_not_written(storage: impl Storage) -> Result<()> {
    storage.create("f").await?;
    let file = storage.open("f", Access::Read).await?;
    assert!(matches!(storage.write(&file, 0, blocks(1, 1)).await, Err(StorageError::Io { .. })));
    Ok(())
}

async fn free_space_is_known(storage: impl Storage) -> Result<()> {
    assert!(storage.free_bytes().await? > 0);
    Ok(())
}

async fn large_transfers_are_whole(storage: impl Storage) -> Result<()> {
    let file = storage.create("f").await?;
    let content: Bytes = (0..8 << 20).map(|at: u32| (at.wrapping_mul(2_654_435_761) >> 24) as u8).collect();
    storage.write(&file, 0, content.clone()).await?;
    storage.sync(&file).await?;
    assert_eq!(storage.read(&file, 0, content.len()).await?, content);
    Ok(())
}

async fn a_data_file_is_created_once_and_holds_what_was_written(storage: impl VolumeStorage) -> Result<()> {
    let file = storage.create_data("f").await?;
    assert!(matches!(storage.create_data("f").await, Err(StorageError::Exists { .. })));
    assert!(matches!(storage.open_data("g", Access::Read).await, Err(StorageError::NotFound { .. })));
    storage.extend(&file, 4 * BLOCK).await?;
    storage.write(&file, BLOCK, blocks(1, 2)).await?;
    if !storage.try_write(&file, 2 * BLOCK, &blocks(2, 1))? {
        assert_eq!(
            storage.read(&file, 2 * BLOCK, BLOCK_BYTES).await?,
            blocks(1, 1),
            "a refused write changes nothing"
        );
        storage.write(&file, 2 * BLOCK, blocks(2, 1)).await?;
    }
    storage.write_back(&file, || true).await?;
    storage.sync_gently(&file, || true).await?;
    storage.sync_with_length(&file).await?;
    storage.forget_unwritten(&file).await;
    let (reader, all) = (
        storage.open_data("f", Access::Read).await?,
        [blocks(0, 1), blocks(1, 1), blocks(2, 1), blocks(0, 1)].concat(),
    );
    assert_eq!(storage.read(&reader, 0, 5 * BLOCK_BYTES).await?, all);
    let mut cached = vec![9; 5 * BLOCK_BYTES];
    assert!(storage.try_read(&reader, 0, &mut cached).is_none_or(|count| cached[..count] == all));
    assert!(storage.write(&reader, 0, blocks(1, 1)).await.is_err());
    Ok(())
}

async fn extending_cuts_nothing_off(storage: impl VolumeStorage) -> Result<()> {
    let file = storage.create_data("f").await?;
    for (len, size_bytes) in [(8 * BLOCK, 8 * BLOCK), (BLOCK, 8 * BLOCK), (1 << 40, 1 << 40)] {
        storage.extend(&file, len).await?;
        let stat = storage.stat_file(&file).await?;
        assert!(stat.size_bytes == size_bytes && stat.allocated_bytes < 1 << 20, "{stat:?}");
    }
    Ok(())
}

async fn zeroing_and_discarding_stay_within_their_range(storage: impl VolumeStorage) -> Result<()> {
    let file = storage.create_data("f").await?;
    storage.write(&file, 0, blocks(1, 7)).await?;
    storage.zero(&file, BLOCK..2 * BLOCK, true).await?;
    storage.zero(&file, 3 * BLOCK..4 * BLOCK, false).await?;
    storage.discard(&file, 5 * BLOCK..6 * BLOCK).await?;
    let found = storage.read(&file, 0, 8 * BLOCK_BYTES).await?;
    let with_discarded = |byte| [1, 0, 1, 0, 1, byte, 1].map(|byte| blocks(byte, 1)).concat();
    assert!(found == with_discarded(0) || found == with_discarded(1));
    Ok(())
}

async fn a_note_comes_with_its_data(storage: impl VolumeStorage) -> Result<()> {
    let file = storage.create_data("f").await?;
    storage.write(&file, 0, blocks(1, 1)).await?;
    if storage.capabilities().keeps_notes() {
        let places = [2 * BLOCK, 9 << 20];
        let noted = join_all(places.map(|place| storage.write_noted(&file, place, blocks(2, 2)))).await;
        assert!(noted.into_iter().all(Result::unwrap));
        let other = storage.open("f", Access::Read).await?;
        let mut notes = storage.notes(&other).await?;
        notes.sort_by_key(|note| note.start);
        assert_eq!(notes, places.map(|place| place..place + 2 * BLOCK));
        assert_eq!(storage.read(&other, places[1], 2 * BLOCK_BYTES).await?, blocks(2, 2));
        storage.drop_notes(&file, vec![notes[0].clone()]).await?;
        assert!(storage.notes(&other).await?.contains(&notes[1]));
    } else {
        assert_eq!(storage.notes(&file).await?, []);
    }
    Ok(())
}

async fn extents_cover_all_data(storage: impl VolumeStorage) -> Result<()> {
    let (file, places) = (storage.create_data("f").await?, [5 << 20, 1 << 29]);
    storage.extend(&file, 1 << 30).await?;
    for place in places {
        storage.write(&file, place, blocks(1, 2)).await?;
    }
    if storage.capabilities_of(&file).await.is_some_and(|can| can.holes) {
        let extents = storage.extents(&file, 0..1 << 30, 9).await?;
        assert!(extents.is_sorted_by(|a, b| a.end <= b.start) && extents[0].start > 0, "{extents:?}");
        let is_covered =
            |place: &u64| extents.iter().any(|data| data.start <= *place && place + 2 * BLOCK <= data.end);
        assert!(places.iter().all(is_covered), "{extents:?}");
    }
    Ok(())
}

async fn single_bytes_are_set_beside_those_of_another_handle(storage: impl VolumeStorage) -> Result<()> {
    let (ours, theirs) = (storage.create_data("f").await?, storage.open_data("f", Access::ReadWrite).await?);
    storage.set_bytes_and_sync(&ours, vec![1, 4], 7).await?;
    storage.set_bytes_and_sync(&theirs, vec![2], 8).await?;
    assert_eq!(storage.read(&ours, 0, 5).await?, [0, 7, 8, 0, 7][..]);
    Ok(())
}

async fn a_writer_keeps_out_the_next_one_of_its_node(storage: impl VolumeStorage) -> Result<()> {
    let writer = |run| Writer { run: [run; 16], node: "n1".to_owned(), is_one_of_several: false };
    let (first, second) = (storage.create_data("f").await?, storage.open_data("f", Access::ReadWrite).await?);
    assert!(storage.try_lock_writer(&first, &writer(1)).await?);
    assert!(!storage.try_lock_writer(&second, &writer(2)).await?);
    assert!(storage.may_be_written(&second, Some([1; 16])).await?);
    storage.unlock_writer(&first).await?;
    assert!(!storage.may_be_written(&second, Some([1; 16])).await?);
    assert!(storage.try_lock_writer(&second, &writer(2)).await?);
    Ok(())
}

async fn of_racing_creates_and_links_one_wins(storage: impl Storage) -> Result<()> {
    storage.create("f").await?;
    let creates = join_all((0..8).map(|_| async { storage.create("created").await.map(drop) })).await;
    let links = join_all((0..8).map(|_| storage.link("f", "linked"))).await;
    for race in [creates, links] {
        assert_eq!(
            race.iter().filter(|result| matches!(result, Err(StorageError::Exists { .. }))).count(),
            7,
            "{race:?}"
        );
    }
    Ok(())
}

async fn a_directory_moves_with_its_files_but_not_over_others(storage: impl Storage) -> Result<()> {
    for dir in ["a", "b"] {
        storage.create_dir(dir).await?;
        storage.write(&storage.create(&format!("{dir}/{dir}")).await?, 0, blocks(1, 1)).await?;
    }
    assert!(storage.rename("a", "b").await.is_err());
    storage.rename("a", "c").await?;
    assert_eq!([storage.list("").await?, storage.list("c").await?], [&["b", "c"][..], &["a"]]);
    assert_eq!(storage.stat("c/a").await?.size_bytes, BLOCK);
    Ok(())
}

async fn a_huge_sparse_file_is_punched_cut_and_removed_at_once(storage: impl Storage) -> Result<()> {
    const EDGE: u64 = 1 << 42;
    let file = storage.create("f").await?;
    for at in [REGION_BYTES, EDGE, 2 * EDGE] {
        storage.write(&file, at - BLOCK, blocks(1, 2)).await?;
    }
    storage.punch(&file, REGION_BYTES, EDGE - REGION_BYTES).await?;
    storage.set_len(&file, 2 * EDGE - BLOCK).await?;
    storage.set_len(&file, 3 * EDGE).await?;
    for (at, expected) in [(REGION_BYTES, [1, 0]), (EDGE, [0, 1]), (2 * EDGE, [0, 0])] {
        assert!(
            storage.read(&file, at - BLOCK, 2 * BLOCK_BYTES).await?
                == expected.map(|byte| blocks(byte, 1)).concat(),
            "at {at}"
        );
    }
    drop(file);
    storage.unlink("f").await
}

/// Ways to ask a promise of a kind of storage.
mod on {
    use super::*;

    /// A directory of its own, on the disk that the build is on.
    fn posix<F: Future<Output = Result<()>>>(options: PosixOptions, promise: impl FnOnce(PosixStorage) -> F) {
        let directory = tempfile::tempdir_in(env!("CARGO_TARGET_TMPDIR")).unwrap();
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
        runtime.block_on(async {
            promise(PosixStorage::open(directory.path(), options).unwrap()).await.unwrap();
        });
    }

    pub(super) fn threads<F: Future<Output = Result<()>>>(promise: impl FnOnce(PosixStorage) -> F) {
        posix(PosixOptions { shared: false, backend: Backend::Threads }, promise);
    }

    pub(super) fn threads_shared<F: Future<Output = Result<()>>>(promise: impl FnOnce(PosixStorage) -> F) {
        posix(PosixOptions { shared: true, backend: Backend::Threads }, promise);
    }

    pub(super) fn uring<F: Future<Output = Result<()>>>(promise: impl FnOnce(PosixStorage) -> F) {
        posix(PosixOptions { shared: false, backend: Backend::Uring }, promise);
    }

    pub(super) fn uring_shared<F: Future<Output = Result<()>>>(promise: impl FnOnce(PosixStorage) -> F) {
        posix(PosixOptions { shared: true, backend: Backend::Uring }, promise);
    }

    /// In a namespace of its own.
    pub(super) fn rados<F: Future<Output = Result<()>>>(promise: impl FnOnce(PoolStorage) -> F) {
        let name = tempfile::NamedTempFile::new().unwrap();
        let location = format!(
            "{}/{}",
            std::env::var("CSNAP_RADOS").unwrap(),
            name.path().file_name().unwrap().display()
        );
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
        runtime.block_on(async {
            promise(PoolStorage::open(location.as_ref(), PosixOptions::default()).await.unwrap())
                .await
                .unwrap();
        });
    }

    /// On three new stores, each in a thread of this process.
    pub(super) fn replicated<F: Future<Output = Result<()>>>(promise: impl FnOnce(PoolStorage) -> F) {
        let directory = tempfile::tempdir_in(env!("CARGO_TARGET_TMPDIR")).unwrap();
        let port =
            |node: &str| (node.parse().unwrap(), csnap_transport::free_port([127, 0, 0, 1].into()).unwrap());
        let ports = ["n1", "n2", "n3"].map(port);
        let replicas: BTreeMap<csnap_proto::Name, _> =
            ports.into_iter().map(|(node, port)| (node, port.local_addr().unwrap())).collect();
        let runtime = || tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
        std::thread::scope(|scope| {
            let (_running, stopped) = tokio::sync::watch::channel(());
            for node in replicas.keys() {
                let (config, mut stopped) = (
                    StoreConfig::new(node.clone(), directory.path().join(node.as_str()), replicas.clone()),
                    stopped.clone(),
                );
                let config = StoreConfig { journal_bytes: 64 << 20, ..config };
                scope.spawn(move || {
                    runtime()
                        .block_on(csnap_store::shell::run(
                            config,
                            tokio::sync::watch::channel(Vec::new()).1,
                            Box::pin(async move { _ = stopped.changed().await }),
                        ))
                        .unwrap()
                });
            }
            let location = csnap_storage::replicated::Address::location(replicas.values());
            runtime().block_on(async {
                promise(PoolStorage::open(location.as_ref(), PosixOptions::default()).await.unwrap())
                    .await
                    .unwrap()
            });
        });
    }

    pub(super) fn simulated<F: Future<Output = Result<()>>>(promise: impl FnOnce(SimStorage) -> F) {
        executor::run(promise(SimDisk::new(1).storage(SimNode(1)))).unwrap();
    }
}

/// One module of tests for a kind of storage, with a test for each promise.
macro_rules! conformance {
    ($kind:ident, $is_ignored:meta; $($promise:ident)*) => {
        mod $kind {
            $(#[test]
            #[cfg_attr($is_ignored, ignore = "needs an outside system")]
            fn $promise() {
                super::on::$kind(|storage| super::$promise(storage));
            })*
        }
    };
    ($kind:ident) => {
        conformance!($kind, any());
    };
    ($kind:ident, $is_ignored:meta) => {
        conformance! { $kind, $is_ignored;
            of_racing_creates_and_links_one_wins a_directory_moves_with_its_files_but_not_over_others
            a_huge_sparse_file_is_punched_cut_and_removed_at_once
            create_is_exclusive what_was_written_is_read reads_need_no_alignment reads_end_at_the_end_of_the_file
            sizes_are_sparse data_is_found_between_holes cut_off_content_does_not_come_back reserving_takes_space_and_punching_gives_it_back
            reserving_does_not_grow_the_file links_are_exclusive_and_share_content rename_replaces
            directories_list_their_names_in_order an_unlinked_file_lives_while_it_is_open
            a_lock_belongs_to_the_open_file a_file_opened_for_reading_is_not_written free_space_is_known
            large_transfers_are_whole a_write_with_its_sync_is_a_write
            a_data_file_is_created_once_and_holds_what_was_written extending_cuts_nothing_off
            zeroing_and_discarding_stay_within_their_range extents_cover_all_data a_note_comes_with_its_data
            single_bytes_are_set_beside_those_of_another_handle a_writer_keeps_out_the_next_one_of_its_node
        }
    };
}

conformance!(threads);
conformance!(threads_shared);
conformance!(uring);
conformance!(uring_shared);
conformance!(simulated);
conformance!(replicated);
conformance!(rados, all());

mod full_rados {
    use super::*;

    fn set_quota(bytes: &str) {
        let words = ["osd", "pool", "set-quota", "small", "max_bytes", bytes];
        assert!(std::process::Command::new("ceph").args(words).status().unwrap().success());
    }

    /// Each write takes the key of the note before it, so the key is gone only if the failed write has removed it.
    #[tokio::test]
    #[ignore = "needs an outside system"]
    async fn a_write_that_fails_leaves_no_note() {
        let location = std::env::var("CSNAP_RADOS").unwrap().replace("volumes", "small") + "/notes";
        let storage = PoolStorage::open(location.as_ref(), PosixOptions::default()).await.unwrap();
        let file = storage.create_data("f").await.unwrap();
        let write = async || {
            storage.write_noted(&file, 0, blocks(1, 1)).await?;
            storage.drop_notes(&file, std::iter::once(0..BLOCK).collect()).await
        };
        write().await.unwrap();
        set_quota("1");
        while write().await.is_ok() {}
        let notes = storage.notes(&file).await;
        set_quota("0");
        assert_eq!(notes.unwrap(), []);
    }
}
