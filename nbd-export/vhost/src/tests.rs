//! Rings under crashes and hostile guests. `tests/guest/vhost` has a real QEMU.

use std::os::fd::OwnedFd;

use crate::block::{self, Failure, Request};
use crate::disk::{Operation, Result};
use crate::inflight::InflightArea;
use crate::mapping::{Mapping, shared_file};
use crate::memory::{Memory, Region};
use crate::ring::{Ring, Start};
use crate::testing::{DISK, LAYOUT, MEMORY_BYTES};

const NEXT: u16 = 1;
const WRITE: u16 = 2;
const INDIRECT: u16 = 4;

/// A header of zeros, which asks for a read at sector 0, and one that asks for a write there.
const READ_HEADER: u64 = 1024;
const WRITE_HEADER: u64 = 1040;

struct Guest {
    file: OwnedFd,
    memory: Memory,
    area: InflightArea,
}

impl Guest {
    /// Each descriptor is an address, a length, flags, and the next one.
    fn new(descriptors: &[(u64, u32, u16, u16)], heads: &[u16]) -> Self {
        let file = shared_file(MEMORY_BYTES).unwrap();
        let region = Region {
            guest_address: 0,
            user_address: 0,
            mapping: Mapping::new(&file, 0, MEMORY_BYTES).unwrap(),
        };
        let memory = Memory { regions: vec![region], ..Memory::default() };
        for (at, (address, len, flags, next)) in (LAYOUT.descriptors..).step_by(16).zip(descriptors) {
            let fields =
                [&address.to_le_bytes()[..], &len.to_le_bytes(), &flags.to_le_bytes(), &next.to_le_bytes()];
            memory.write(at, &fields.concat()).unwrap();
        }
        for (at, word) in
            (LAYOUT.available..).step_by(2).zip([&[0, heads.len().try_into().unwrap()], heads].concat())
        {
            memory.store(at, word).unwrap();
        }
        memory.store(WRITE_HEADER, 1).unwrap();
        Self {
            file,
            memory,
            area: InflightArea::open(&shared_file(4096).unwrap(), 0, 4096, 8, &DISK.serial).unwrap(),
        }
    }

    fn start(&self) -> Ring {
        self.start_with(&self.area, &DISK.serial).unwrap()
    }

    fn start_with(&self, area: &InflightArea, serial: &[u8]) -> Result<Ring> {
        Ring::start(&self.memory, LAYOUT, area.queue(0, LAYOUT.size)?, serial, Start::default())
    }

    fn take_all(&self, ring: &mut Ring) -> Vec<u16> {
        std::iter::from_fn(|| Some(ring.take(&self.memory, true).unwrap()?.head)).collect()
    }

    fn requests(&self) -> Result<Vec<Request>> {
        let mut ring = self.start();
        let chains = std::iter::from_fn(|| ring.take(&self.memory, true).transpose());
        chains.map(|chain| Request::read(&self.memory, &chain?, &DISK)).collect()
    }
}

#[test]
fn after_a_crash_at_any_store_exactly_the_unanswered_requests_are_repeated_in_their_order() {
    for stores in 0..=3 {
        let guest = Guest::new(&[], &[5, 1, 7, 3]);
        let mut ring = guest.start();
        assert_eq!(guest.take_all(&mut ring), [5, 1, 7, 3]);
        ring.give_back(&guest.memory, 3, 0).unwrap();
        let inflight = guest.area.queue(0, LAYOUT.size).unwrap();
        let steps: [&dyn Fn() -> Result<()>; 3] =
            [&|| inflight.on_returning(7, 2), &|| guest.memory.store(LAYOUT.used + 2, 2), &|| {
                inflight.on_returned(7)
            }];
        steps[..stores].iter().for_each(|step| step().unwrap());
        for _crash in 0..2 {
            assert_eq!(guest.take_all(&mut guest.start()), [5, 1, 7][..if stores < 2 { 3 } else { 2 }]);
        }
        // The canary: the rings alone lead to other requests.
        inflight.on_stopped().unwrap();
        let mut forgetful = guest.start();
        assert!(!guest.take_all(&mut forgetful).contains(&5));
    }
}

#[test]
fn a_guest_is_never_given_another_disk() {
    let file = shared_file(4096).unwrap();
    assert_eq!(
        [1, 2, 1].map(|serial| InflightArea::open(&file, 0, 4096, 8, &[serial; 20]).is_ok()),
        [true, false, true]
    );
}

#[test]
fn malformed_chains_are_refused() {
    let (header, status) = ((READ_HEADER, 16, NEXT, 1), (2048, 513, WRITE, 0));
    for (descriptors, heads, why) in [
        (&[header, (2048, 0, WRITE | NEXT, 1)][..], &[0][..], "loops"),
        (&[(LAYOUT.descriptors, 16, INDIRECT, 0)], &[0], "nested"),
        (&[(1 << 40, 16, INDIRECT, 0)], &[0], "outside the guest's memory"),
        (&[header, (u64::MAX, 2, WRITE, 0)], &[0], "outside the guest's memory"),
        (&[(READ_HEADER, 16, NEXT, 8)], &[0], "outside its table"),
        (&[(2048, 1, WRITE | NEXT, 1), (READ_HEADER, 16, 0, 0)], &[0], "follows a writable"),
        (&[(READ_HEADER, 16, 0, 0)], &[0], "lacks its header or its status"),
        (&[header, status], &[0, 0], "twice"),
        (&[header, status], &[8], "outside the descriptor table"),
        (&[header, status], &[0; 9], "jumped"),
    ] {
        let error = Guest::new(descriptors, heads).requests().unwrap_err().to_string();
        assert!(error.contains(why), "{why}: {error}");
    }
}

#[test]
fn a_write_that_is_too_long_misaligned_or_outside_the_memory_fails_alone() {
    for (address, len) in [(0, u32::MAX - 511), (0, 511), (MEMORY_BYTES - 8, 512)] {
        let guest =
            Guest::new(&[(WRITE_HEADER, 16, NEXT, 1), (address, len, NEXT, 2), (2048, 1, WRITE, 0)], &[0]);
        assert_eq!(guest.requests().unwrap(), [Request::Answered(Err(Failure::Io))]);
    }
}

#[test]
fn a_write_keeps_its_data_when_the_memory_changes_and_gets_none_when_that_shrinks() {
    let data = [(4096, 256, NEXT, 2), (4096, 256, NEXT, 3)];
    let guest = Guest::new(&[(WRITE_HEADER, 16, NEXT, 1), data[0], data[1], (2048, 1, WRITE, 0)], &[0]);
    guest.memory.write(4096, &[7; 256]).unwrap();
    let chain = guest.start().take(&guest.memory, true).unwrap().unwrap();
    let request = Request::read(&guest.memory, &chain, &DISK).unwrap();
    guest.memory.write(4096, &[8; 256]).unwrap();
    assert_eq!(request, Request::ForDisk(Operation::Write { offset: 0, data: vec![7; 512].into() }));
    rustix::fs::ftruncate(&guest.file, 4096).unwrap();
    assert_eq!(Request::read(&guest.memory, &chain, &DISK).unwrap(), Request::Answered(Err(Failure::Io)));
    assert!(guest.memory.load(0).unwrap_err().to_string().contains("shrunk"));
}

#[test]
fn a_read_that_began_before_a_migration_is_logged() {
    let mut guest = Guest::new(&[(READ_HEADER, 16, NEXT, 1), (4096, 513, WRITE, 0)], &[0]);
    let mut ring = guest.start();
    let chain = ring.take(&guest.memory, true).unwrap().unwrap();
    guest.memory.log = Some(Mapping::new(&shared_file(1).unwrap(), 0, 1).unwrap());
    let dirty = || guest.memory.log.as_ref().unwrap().load::<u8>(0).unwrap();
    assert_eq!(
        (block::answer(&guest.memory, &chain, Ok(vec![1; 512].into())).unwrap(), dirty()),
        (513, 0b10)
    );
    ring.give_back(&guest.memory, chain.head, 513).unwrap();
    assert_eq!(dirty(), 0b11);
}

#[test]
fn a_ring_runs_on_another_host_only_if_it_was_stopped_and_has_the_same_disk() {
    let guest = Guest::new(&[], &[0]);
    let arrive = |serial: &[u8]| guest.start_with(&Guest::new(&[], &[]).area, serial).is_ok();
    let mut ring = guest.start();
    assert_eq!(guest.take_all(&mut ring), [0]);
    ring.give_back(&guest.memory, 0, 0).unwrap();
    assert!(!arrive(&DISK.serial));
    ring.stop(&guest.memory);
    let mut restarted_while_paused = guest.start();
    assert!(guest.take_all(&mut restarted_while_paused).is_empty());
    assert!(!arrive(b"another disk"));
    assert!(arrive(&DISK.serial));
    // The flags of a running and of a stopped ring in release 1d5f989.
    for (flags, is_served) in [(0x8000 | 0x1570, false), (0x1570, true)] {
        guest.memory.store(LAYOUT.used, flags).unwrap();
        assert_eq!(arrive(&DISK.serial), is_served);
    }
    assert_eq!(guest.memory.load(LAYOUT.used).unwrap(), 0);
}

#[test]
fn a_request_waits_while_any_part_of_it_is_unmapped() {
    let table = LAYOUT.descriptors + 16 * u64::from(LAYOUT.size);
    let mut descriptors = [(table, 32, INDIRECT, 0); 10];
    descriptors[8..].copy_from_slice(&[(READ_HEADER, 16, NEXT, 1), (4096, 513, WRITE, 0)]);
    for at in [LAYOUT.available + 2, LAYOUT.used, LAYOUT.descriptors, table, READ_HEADER, 4600] {
        let mut guest = Guest::new(&descriptors, &[0]);
        let mut ring = guest.start();
        guest.memory.remove(at..at + 2);
        for byte in at..at + 2 {
            assert!(guest.take_all(&mut ring).is_empty());
            guest.memory.close_gaps(&(byte..byte + 1));
        }
        assert_eq!(guest.take_all(&mut ring), [0]);
    }
}
