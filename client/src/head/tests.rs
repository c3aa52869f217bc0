//! Heads on the file system that temporary files are on; the direct tests say so and pass where that has no direct I/O, and
//! those of block devices where nobody may have a loop device.

use std::fs::File;

use csnap_proto::{ChunkSize, Epoch, Name, Target, VolumeId};
use csnap_storage::posix::identity_of;
use csnap_storage::posix::loop_device::{LoopDevice, Medium};
use proptest::prelude::*;

use super::*;

const SIZE: u64 = 256 << 10;
const BACKLOG_BYTES: usize = 40 << 20;

struct Pool {
    dir: tempfile::TempDir,
}

impl Pool {
    fn new() -> Self {
        let dir = tempfile::tempdir().expect("a directory");
        std::fs::create_dir(dir.path().join("head")).expect("fresh");
        let pool = Self { dir };
        File::create(pool.head()).expect("fresh").set_len(SIZE).expect("sparse");
        pool
    }

    fn head(&self) -> PathBuf {
        self.dir.path().join("head").join(VolumeId(7).file_name())
    }

    fn geometry(&self, head: Head) -> Geometry {
        let target = Target { volume: Name::new("demo").expect("a name"), snapshot: None };
        Geometry {
            volume: VolumeId(7),
            snapshot: None,
            target,
            size_bytes: SIZE,
            chunk: ChunkSize::MIN,
            head,
        }
    }

    fn layers(&self) -> Layers {
        Layers::new(DataConfig { pool: self.dir.path().to_owned(), shared: false })
    }

    fn open(&self, shared: bool) -> Result<HeadFile, RequestError> {
        let config = DataConfig { pool: self.dir.path().to_owned(), shared };
        HeadFile::open(&config, &self.geometry(Head::Pool), true)
    }

    /// A head that is a device.
    fn adopt(&self, device: &LoopDevice) -> HeadFile {
        let path = device.path().display().to_string();
        let Identity { device, inode } = identity_of(File::open(&path).expect("exists")).expect("open");
        let config = DataConfig { pool: self.dir.path().to_owned(), shared: false };
        let adopted = self.geometry(Head::Adopted { path, device, inode });
        HeadFile::open(&config, &adopted, true).expect("opens")
    }

    /// `None` where the file system has no direct I/O.
    fn open_direct(&self) -> Option<HeadFile> {
        let head = self.open(true).ok()?;
        head.read(0, 1).is_ok().then_some(head)
    }
}

#[test]
fn a_written_region_is_marked_first_and_stays_marked() {
    use csnap_storage::written::REGION_BYTES;
    for shared in [false, true] {
        let pool = Pool::new();
        let map = pool.dir.path().join(VolumeId(7).written_map_path());
        File::create(&map).expect("fresh");
        File::create(pool.head()).expect("ours").set_len(9 * REGION_BYTES).expect("sparse");
        let head = pool.open(shared).expect("opens");
        head.capabilities.set(Capabilities::NONE).expect("it was not probed yet");
        assert_eq!(head.try_write(0, &[1; 4096]), Ok(false), "a mark needs a sync");
        head.write(3 * REGION_BYTES - 4096, &[1; 8192]).expect("writes");
        head.zero(0, 9 * REGION_BYTES, true).expect("zeroes");
        assert_eq!(head.read(3 * REGION_BYTES - 4096, 8192), Ok(vec![0; 8192].into()));
        let runs = head.runs(0, 9 * REGION_BYTES, 9).expect("the map is there");
        let regions: Vec<_> = runs.iter().map(|run| (run.len / REGION_BYTES, run.zero)).collect();
        assert_eq!(regions, [(2, true), (2, false), (5, true)]);
        assert_eq!(std::fs::read(&map).expect("it is there"), [0, 0, 0xff, 0xff]);
        // A map that takes no mark keeps the data out.
        let written = WrittenMap::open(&map, false, shared).expect("opens");
        let head = HeadFile { written, ..head };
        assert!(head.write(7 * REGION_BYTES, &[1; 4096]).is_err());
        assert_eq!(head.read(7 * REGION_BYTES, 4096), Ok(vec![0; 4096].into()));
    }
}

#[test]
fn what_is_written_is_read_at_once_and_by_waiting() {
    let pool = Pool::new();
    let head = pool.open(false).expect("opens");
    let data = vec![7; 8192];
    assert_eq!(head.try_write(4096, &data), Ok(true));
    assert_eq!(head.read(4096, 8192).expect("reads"), data);
    let mut buf = vec![0; 8192];
    assert_eq!(head.try_read(4096, &mut buf), Ok(true));
    assert_eq!(buf, data);
    head.sync().expect("syncs");
}

#[test]
fn reading_beyond_the_end_is_an_error_not_zeros() {
    let pool = Pool::new();
    let head = pool.open(false).expect("opens");
    assert!(matches!(head.read(SIZE - 1, 2), Err(IoFailure::Media(reason)) if reason.contains("shorter")));
    assert_eq!(head.try_write(SIZE - 4096, &[1; 4096]), Ok(true));
    assert!(head.try_read(SIZE - 1, &mut [0; 2]).is_err());
}

#[test]
fn holes_are_found_made_and_filled() {
    let pool = Pool::new();
    let head = pool.open(false).expect("opens");
    let run = |len, hole| BlockRun { len, hole, zero: hole };
    assert_eq!(head.runs(0, SIZE, 9), Ok(vec![run(SIZE, true)]));
    head.write(65536, &[1; 65536]).expect("writes");
    assert_eq!(
        head.runs(4096, SIZE - 4096, 9),
        Ok(vec![run(61440, true), run(65536, false), run(SIZE - 131_072, true)])
    );
    assert_eq!(head.runs(4096, SIZE - 4096, 1), Ok(vec![run(61440, true)]), "no more than is wanted");
    head.punch(65536, 32768).expect("punches");
    assert_eq!(head.runs(0, 131_072, 9), Ok(vec![run(98304, true), run(32768, false)]));
    head.zero(98304 + 10, 100, false).expect("zeroes");
    let data = head.read(98304, 200).expect("reads");
    assert!(data[..10].iter().chain(&data[110..]).all(|b| *b == 1) && data[10..110].iter().all(|b| *b == 0));
}

#[test]
fn any_range_of_a_block_device_is_zeroed_and_trimmed() {
    for block_bytes in [512, 4096] {
        let pool = Pool::new();
        let Some(device) = LoopDevice::on(&pool.head(), block_bytes) else { return };
        let head = pool.adopt(&device);
        for (offset, len) in [(0, 1), (100, 300), (512, 512), (4095, 2), (4096, 8192), (1000, 70_000)] {
            check_range(&head, offset, len, true, |head| head.zero(offset as u64, len as u64, true));
            check_range(&head, offset, len, true, |head| head.zero(offset as u64, len as u64, false));
            check_range(&head, offset, len, false, |head| head.punch(offset as u64, len as u64));
        }
    }
}

#[test]
fn nobody_reads_what_a_failed_sync_lost() {
    let (pool, medium) = (Pool::new(), Medium::new(SIZE));
    let Some(device) = LoopDevice::on(medium.path(), 512) else { return };
    let head = pool.adopt(&device);
    head.write(0, &[1; 4096]).expect("writes");
    head.sync().expect("syncs");
    medium.take_no_more();
    head.write(0, &[2; 4096]).expect("writes, into the cache");
    assert!(matches!(head.sync(), Err(IoFailure::Media(_))));
    head.forget_unwritten();
    assert!(matches!(head.sync(), Err(IoFailure::Media(_))));
    assert_eq!(pool.adopt(&device).read(0, 4096).expect("reads"), vec![1; 4096]);
}

/// A head on a device with three pieces of [`backlog`], and the medium behind it.
fn with_backlog(pool: &Pool) -> Option<(HeadFile, LoopDevice, Medium)> {
    let medium = Medium::new(BACKLOG_BYTES as u64);
    let device = LoopDevice::on(medium.path(), 512)?;
    let head = pool.adopt(&device);
    head.write(0, &vec![1; BACKLOG_BYTES]).expect("writes, into the cache");
    Some((head, device, medium))
}

#[test]
fn a_backlog_reaches_the_medium_in_pieces_alone() {
    let Some((head, _device, medium)) = with_backlog(&Pool::new()) else { return };
    assert!(head.backlog.write_out(&head.file).expect("syncs"), "in pieces");
    assert!(std::fs::read(medium.path()).expect("reads") == vec![1; BACKLOG_BYTES]);
}

#[test]
fn a_sync_in_pieces_also_has_what_was_not_noted() {
    let Some((head, _device, medium)) = with_backlog(&Pool::new()) else { return };
    head.backlog.forget();
    head.write(0, &vec![1; BACKLOG_BYTES / 2]).expect("writes");
    head.sync_in_pieces().expect("syncs");
    assert!(std::fs::read(medium.path()).expect("reads") == vec![1; BACKLOG_BYTES]);
}

#[test]
fn a_flush_overtakes_from_when_it_waits_until_it_is_done() {
    let head = Pool::new().open(false).expect("opens");
    std::thread::scope(|scope| {
        let before_it = || {
            scope.spawn(|| head.sync().expect("syncs"));
            let mut looks = (0..10_000).inspect(|_| std::thread::sleep(std::time::Duration::from_millis(1)));
            assert!(looks.any(|_| head.backlog.is_overtaken()));
            Ok(())
        };
        head.as_sync(before_it).expect("does nothing");
    });
    assert!(!head.backlog.is_overtaken());
}

#[test]
fn no_piece_begins_while_a_flush_waits() {
    let Some((head, _device, medium)) = with_backlog(&Pool::new()) else { return };
    medium.take_no_more();
    assert_eq!(head.backlog.overtake(|| head.write_back()), Ok(()), "it has tried none");
}

#[test]
fn a_piece_that_cannot_be_written_fails_every_later_sync() {
    for first in [HeadFile::write_back, HeadFile::sync_in_pieces] {
        let Some((head, _device, medium)) = with_backlog(&Pool::new()) else { return };
        medium.take_no_more();
        assert!(matches!(first(&head), Err(IoFailure::Media(_))));
        head.forget_unwritten();
        assert!(matches!(head.sync(), Err(IoFailure::Media(_))));
    }
}

/// What `change` leaves of a head full of ones: all of them outside of its range, and none inside if it `zeroes`.
fn check_range(
    head: &HeadFile,
    offset: usize,
    len: usize,
    zeroes: bool,
    change: impl Fn(&HeadFile) -> Result<(), IoFailure>,
) {
    let size = usize::try_from(SIZE).expect("small");
    head.write(0, &vec![1; size]).expect("writes");
    assert_eq!(change(head), Ok(()), "{len} bytes at {offset}");
    let data = head.read(0, size).expect("reads");
    let (inside, end) = (&data[offset..offset + len], offset + len);
    assert!(data[..offset].iter().chain(&data[end..]).all(|byte| *byte == 1), "{len} bytes at {offset}");
    assert!(!zeroes || inside.iter().all(|byte| *byte == 0), "{len} bytes at {offset}");
}

#[test]
fn a_head_has_one_writer_until_the_last_handle_is_gone() {
    let pool = Pool::new();
    let first = std::sync::Arc::new(pool.open(false).expect("opens"));
    let second = pool.open(false).expect("opens");
    assert_eq!(first.try_lock(None), Ok(true));
    assert_eq!(second.try_lock(None), Ok(false));
    let in_flight = first.clone();
    drop(first);
    assert_eq!(second.try_lock(None), Ok(false));
    drop(in_flight);
    assert_eq!(second.try_lock(None), Ok(true));
}

#[test]
fn an_adopted_origin_that_was_replaced_is_refused() {
    let pool = Pool::new();
    let path = pool.dir.path().join("disk.img");
    let file = File::create(&path).expect("fresh");
    file.set_len(SIZE).expect("sparse");
    let Identity { device, inode } = identity_of(&file).expect("open");
    let adopted = |device, inode| Head::Adopted { path: path.display().to_string(), device, inode };
    let config = DataConfig { pool: pool.dir.path().to_owned(), shared: false };
    for host in [device, device + 1] {
        assert!(HeadFile::open(&config, &pool.geometry(adopted(host, inode)), true).is_ok());
    }
    let refused = HeadFile::open(&config, &pool.geometry(adopted(device, inode + 1)), true);
    assert!(matches!(refused, Err(RequestError::Media(reason)) if reason.contains("not the origin")));
}

#[test]
fn a_missing_head_says_which() {
    let pool = Pool::new();
    std::fs::remove_file(pool.head()).expect("was there");
    assert!(
        matches!(pool.open(false), Err(RequestError::Media(reason)) if reason.contains("00000000-00000007"))
    );
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(32))]
    #[test]
    fn direct_writes_of_any_alignment_change_nothing_else(
        writes in prop::collection::vec((0..SIZE - 1, 1..20_000usize, any::<u8>()), 1..20),
    ) {
        let pool = Pool::new();
        let Some(head) = pool.open_direct() else {
            println!("no direct I/O here");
            return Ok(());
        };
        let mut model = vec![0u8; usize::try_from(SIZE).expect("small")];
        for (offset, len, byte) in writes {
            let at = usize::try_from(offset).expect("small");
            let len = len.min(model.len() - at);
            model[at..at + len].fill(byte);
            head.write(offset, &model[at..at + len]).expect("writes");
            prop_assert_eq!(&head.read(offset, len).expect("reads")[..], &model[at..at + len]);
            prop_assert_eq!(head.try_write(offset, &[0]), Ok(false));
        }
        prop_assert_eq!(&head.read(0, model.len()).expect("reads")[..], &model[..]);
        prop_assert_eq!(pool.head().metadata().expect("exists").len(), SIZE);
    }
}

#[test]
fn direct_writers_of_one_block_do_not_undo_each_other() {
    let pool = Pool::new();
    let Some(head) = pool.open_direct() else {
        println!("no direct I/O here");
        return;
    };
    std::thread::scope(|scope| {
        for part in 0..8u8 {
            let head = &head;
            scope.spawn(move || {
                for _ in 0..20 {
                    head.write(u64::from(part) * 1000, &[part + 1; 1000]).expect("writes");
                }
            });
        }
    });
    let data = head.read(0, 8000).expect("reads");
    for (part, bytes) in data.chunks(1000).enumerate() {
        assert!(bytes.iter().all(|byte| usize::from(*byte) == part + 1), "part {part}");
    }
}

#[test]
fn a_path_that_leads_to_no_storage_is_refused_and_not_waited_for() {
    use rustix::fs::{CWD, FileType, Mode, mknodat};

    let directory = tempfile::tempdir().expect("a directory");
    let at = |name: &str| directory.path().join(name);
    mknodat(CWD, at("fifo"), FileType::Fifo, Mode::RUSR | Mode::WUSR, 0).expect("a FIFO");
    for path in [at("fifo"), directory.path().to_owned(), "/dev/null".into()] {
        assert!(open_data(&path, false, false).is_err(), "{path:?}");
    }
    std::fs::write(at("head"), b"x").expect("a file");
    let head = open_data(&at("head"), true, false).expect("a head");
    assert!(!rustix::fs::fcntl_getfl(&head).expect("its flags").contains(OFlags::NONBLOCK));
}

fn layer(epoch: u64) -> Layer {
    Layer { volume: VolumeId(7), epoch: Epoch(epoch) }
}

#[test]
fn whoever_finds_a_layer_changes_its_inode_and_not_its_length() {
    let pool = Pool::new();
    let made = pool.layers().make(layer(2), 2 * SIZE).expect("there is room").file;
    made.set_modified(std::time::UNIX_EPOCH).expect("it is ours");
    pool.layers().find(layer(2), SIZE).expect("opens").expect("it was made");
    let inode = made.metadata().expect("it is open");
    assert!(inode.mtime() > 0, "no sync would write a length that an earlier one failed to");
    assert_eq!(inode.len(), 2 * SIZE);
}

#[test]
fn layers_that_were_removed_are_closed_as_others_are_opened() {
    let pool = Pool::new();
    let layers = pool.layers();
    for epoch in 1..=20 {
        let path = pool.dir.path().join(layer(epoch).path());
        File::create(&path).expect("fresh");
        layers.get(layer(epoch)).expect("opens");
        if epoch > 1 {
            std::fs::remove_file(path).expect("it is there");
        }
    }
    let open: Vec<u64> = (1..=20).filter(|epoch| layers.known(layer(*epoch)).is_some()).collect();
    assert_eq!(open, [1, 20]);
}
