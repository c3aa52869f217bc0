//! Data files of the POSIX driver: ranges that are not whole blocks, block devices, and writeback. Tests that need
//! a loop device pass where nobody may have one.

#![allow(clippy::disallowed_methods, reason = "tests read their own files and programs whole")]
#![allow(missing_docs, reason = "test functions are named for what they show")]
#![allow(clippy::unwrap_used, reason = "a test")]

use std::fs::File;
use std::ops::Range;

use csnap_storage::posix::loop_device::{LoopDevice, Medium};
use csnap_storage::posix::{Backend, PosixFile, PosixOptions, PosixStorage};
use csnap_storage::{Access, Storage, VolumeStorage};
use futures_util::future::try_join_all;
use proptest::prelude::*;
use tempfile::TempDir;

const SIZE: usize = 256 << 10;

const KINDS: [PosixOptions; 4] = [
    PosixOptions { shared: false, backend: Backend::Threads },
    PosixOptions { shared: true, backend: Backend::Threads },
    PosixOptions { shared: false, backend: Backend::Uring },
    PosixOptions { shared: true, backend: Backend::Uring },
];

/// A storage with the empty file `head`, on the disk that the build is on.
fn storage(options: PosixOptions) -> (TempDir, PosixStorage) {
    let dir = tempfile::tempdir_in(env!("CARGO_TARGET_TMPDIR")).unwrap();
    File::create(dir.path().join("head")).unwrap().set_len(SIZE as u64).unwrap();
    let storage = PosixStorage::open(dir.path(), options).unwrap();
    (dir, storage)
}

async fn open_device(storage: &PosixStorage, device: &LoopDevice) -> PosixFile {
    storage.open_data(device.path().to_str().unwrap(), Access::ReadWrite).await.unwrap()
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(32))]
    #[test]
    fn concurrent_writes_of_any_alignment_take_effect_in_order_and_change_nothing_else(
        writes in prop::collection::vec((0..SIZE / 4, 1..20_000usize, any::<u8>()), 1..20),
        kind in 0..KINDS.len(),
    ) {
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
        let (found, size_bytes) = runtime.block_on(async {
            let (_dir, storage) = storage(KINDS[kind]);
            let file = storage.open_data("head", Access::ReadWrite).await.unwrap();
            let write = |&(at, len, byte): &(usize, usize, u8)| storage.write(&file, at as u64, vec![byte; len].into());
            try_join_all(writes.iter().map(write)).await.unwrap();
            (storage.read(&file, 0, SIZE).await.unwrap(), storage.stat_file(&file).await.unwrap().size_bytes)
        });
        let mut model = vec![0; SIZE];
        writes.into_iter().for_each(|(at, len, byte)| model[at..at + len].fill(byte));
        prop_assert!(found == model);
        prop_assert_eq!(size_bytes, SIZE as u64);
    }
}

#[tokio::test]
async fn any_range_of_a_file_or_block_device_is_zeroed_and_trimmed() {
    for (options, sector_bytes) in
        KINDS.into_iter().flat_map(|kind| [None, Some(512), Some(4096)].map(|bytes| (kind, bytes)))
    {
        let (dir, storage) = storage(options);
        let device = sector_bytes.map(|bytes| LoopDevice::on(&dir.path().join("head"), bytes));
        let file = match &device {
            Some(device) => open_device(&storage, device).await,
            None => storage.open_data("head", Access::ReadWrite).await.unwrap(),
        };
        for Range { start, end } in [0..1, 100..400, 512..1024, 4095..4097, 4096..12288, 1000..71_000] {
            for may_punch in [Some(true), Some(false), None] {
                storage.write(&file, 0, vec![1; SIZE].into()).await.unwrap();
                match may_punch {
                    Some(may_punch) => {
                        storage.zero(&file, start as u64..end as u64, may_punch).await.unwrap()
                    }
                    None => storage.discard(&file, start as u64..end as u64).await.unwrap(),
                }
                let data = storage.read(&file, 0, SIZE).await.unwrap();
                let what = format!("{options:?}, {sector_bytes:?}, {start}..{end}, {may_punch:?}");
                assert!(data[..start].iter().chain(&data[end..]).all(|byte| *byte == 1), "{what}");
                assert!(may_punch.is_none() || data[start..end].iter().all(|byte| *byte == 0), "{what}");
            }
        }
    }
}

#[tokio::test]
async fn writeback_reaches_the_medium_and_gives_way_to_a_flush() {
    const DIRTY_BYTES: usize = 40 << 20;
    let ((_dir, storage), medium) = (storage(PosixOptions::default()), Medium::new(DIRTY_BYTES as u64));
    let device = LoopDevice::on(medium.path(), 512);
    let file = open_device(&storage, &device).await;
    let write = async |byte| storage.write(&file, 0, vec![byte; DIRTY_BYTES].into()).await.unwrap();
    write(1).await;
    storage.write_back(&file, || true).await.unwrap();
    assert!(std::fs::read(medium.path()).unwrap() == vec![1; DIRTY_BYTES]);
    write(2).await;
    storage.sync_gently(&file, || false).await.unwrap();
    assert!(
        std::fs::read(medium.path()).unwrap() == vec![2; DIRTY_BYTES],
        "a sync in a hurry is still a sync"
    );
    medium.take_no_more();
    write(3).await;
    assert_eq!(storage.write_back(&file, || false).await, Ok(()), "it has not tried");
}

#[tokio::test]
async fn an_origin_that_is_no_storage_is_refused_and_not_waited_for() {
    use rustix::fs::{CWD, FileType, Mode, OFlags, fcntl_getfl, mknodat};

    let (dir, storage) = storage(PosixOptions::default());
    mknodat(CWD, dir.path().join("fifo"), FileType::Fifo, Mode::RUSR | Mode::WUSR, 0).unwrap();
    for path in [dir.path().join("fifo"), dir.path().to_owned(), "/dev/null".into()] {
        assert!(storage.open_data(path.to_str().unwrap(), Access::Read).await.is_err(), "{path:?}");
    }
    let head = storage.open_data(dir.path().join("head").to_str().unwrap(), Access::Read).await.unwrap();
    assert!(!fcntl_getfl(head.fd()).unwrap().contains(OFlags::NONBLOCK));
}
