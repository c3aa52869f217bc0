//! What a volume must hold: every change goes to the export and to a copy in memory.

use std::ops::Range;

use csnap_processes::nbd::{NO_HOLE, Nbd, TRIM, WRITE_ZEROES};

pub(crate) const KIB: usize = 1 << 10;
pub(crate) const MIB: usize = 1 << 20;

#[derive(Clone)]
pub(crate) struct Image(Vec<u8>);

impl Image {
    pub(crate) fn zeros(len: usize) -> Self {
        Self(vec![0; len])
    }

    pub(crate) fn grow(&mut self, len: usize) {
        self.0.resize(len, 0);
    }

    /// Writes a pattern that differs by `stamp` and by sector.
    pub(crate) fn write(&mut self, nbd: &mut Nbd, bytes: Range<usize>, stamp: u8) {
        for (at, sector) in (bytes.start / 512..).zip(self.0[bytes.clone()].chunks_mut(512)) {
            sector.fill(stamp);
            sector[0] = at as u8;
        }
        for (at, piece) in (bytes.start..).step_by(MIB).zip(self.0[bytes].chunks(MIB)) {
            assert_eq!(nbd.write(at as u64, piece), 0, "the write at {at} failed");
        }
        assert_eq!(nbd.flush(), 0, "a flush failed");
    }

    pub(crate) fn zero(&mut self, nbd: &mut Nbd, bytes: Range<usize>, may_punch: bool) {
        let flags = if may_punch { 0 } else { NO_HOLE };
        nbd.send_with_flags(flags, WRITE_ZEROES, bytes.start as u64, bytes.len() as u32);
        assert_eq!((nbd.reply().1, nbd.flush()), (0, 0), "zeroing failed");
        self.0[bytes].fill(0);
    }

    /// Each trimmed block reads as zeros or as before, and from then on always the same.
    pub(crate) fn trim(&mut self, nbd: &mut Nbd, bytes: Range<usize>) {
        nbd.send(TRIM, bytes.start as u64, bytes.len() as u32, &[]);
        assert_eq!((nbd.reply().1, nbd.flush()), (0, 0), "the trim failed");
        let found = nbd.read(bytes.start as u64, bytes.len()).expect("a read");
        for (found, known) in found.chunks(4 * KIB).zip(self.0[bytes].chunks_mut(4 * KIB)) {
            assert!(found == known || found == [0; 4 * KIB], "a trim made up data");
            known.copy_from_slice(found);
        }
    }

    #[track_caller]
    pub(crate) fn assert_in(&self, nbd: &mut Nbd) {
        assert_eq!(nbd.size_bytes, self.0.len() as u64);
        for (at, known) in (0..).step_by(MIB).zip(self.0.chunks(MIB)) {
            let found = nbd.read(at as u64, known.len());
            let found = found.unwrap_or_else(|error| panic!("the read at {at} failed with error {error}"));
            if found != known {
                let first = found.iter().zip(known).take_while(|(found, known)| found == known).count();
                panic!("byte {} is {:#x}, not {:#x}", at + first, found[first], known[first]);
            }
        }
    }
}
