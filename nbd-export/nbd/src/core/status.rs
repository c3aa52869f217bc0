//! BLOCK_STATUS: an export's extents made fit for the wire.

use super::limits::STATUS_EXTENTS_MAX;
use super::wire::{allocation, bitmap, shared};
use crate::export::{BlockExtent, ChangedExtent};

/// One extent as the protocol carries it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Descriptor {
    /// Bytes; not zero.
    pub len: u64,
    /// See [`allocation`] and [`bitmap`].
    pub flags: u32,
}

/// An extent as an export has it.
pub trait Extent {
    /// Length in bytes, and the protocol's flags.
    fn told(&self) -> (u64, u32);
}

impl Extent for BlockExtent {
    fn told(&self) -> (u64, u32) {
        let hole = if self.hole { allocation::HOLE } else { 0 };
        let zero = if self.zero { allocation::ZERO } else { 0 };
        (self.len, hole | zero)
    }
}

impl Extent for ChangedExtent {
    fn told(&self) -> (u64, u32) {
        (self.len, if self.changed { bitmap::DIRTY } else { 0 })
    }
}

/// Whose the space of a run is.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Owned {
    len: u64,
    /// It takes space.
    is_there: bool,
    /// It was written since the last snapshot.
    is_own: bool,
}

impl Owned {
    /// Puts both together, as far as both go.
    #[must_use]
    pub fn of(blocks: &[BlockExtent], changed: &[ChangedExtent]) -> Vec<Self> {
        let (mut blocks, mut changed) = (blocks.iter().copied(), changed.iter().copied());
        let (mut block, mut change) = (blocks.next(), changed.next());
        let mut runs = Vec::new();
        while let (Some(a), Some(b)) = (&mut block, &mut change) {
            let len = a.len.min(b.len);
            runs.push(Self { len, is_there: !a.hole, is_own: b.changed });
            (a.len, b.len) = (a.len - len, b.len - len);
            if a.len == 0 {
                block = blocks.next();
            }
            if b.len == 0 {
                change = changed.next();
            }
        }
        runs
    }

    /// As `qemu:allocation-depth` has it.
    #[must_use]
    pub fn depth(&self) -> Descriptor {
        let flags = if !self.is_there {
            0
        } else if self.is_own {
            1
        } else {
            2
        };
        Descriptor { len: self.len, flags }
    }

    /// As `csnap:shared` has it.
    #[must_use]
    pub fn shared(&self) -> Descriptor {
        let flags = if self.is_there && !self.is_own { shared::SHARED } else { 0 };
        Descriptor { len: self.len, flags }
    }
}

impl Extent for Descriptor {
    fn told(&self) -> (u64, u32) {
        (self.len, self.flags)
    }
}

/// The answer to a request of `len` bytes: neighbours of equal state merged, nothing beyond the request, one extent if
/// `one`, at most [`STATUS_EXTENTS_MAX`]. Empty only if `extents` tell nothing of the range (a bug of the export).
#[must_use]
pub fn describe<E: Extent>(extents: &[E], len: u64, one: bool) -> Vec<Descriptor> {
    let mut answer: Vec<Descriptor> = Vec::new();
    let mut left = len;
    for extent in extents {
        let (len, flags) = extent.told();
        let len = len.min(left);
        if len == 0 {
            continue;
        }
        let full = answer.len() == if one { 1 } else { STATUS_EXTENTS_MAX };
        match answer.last_mut() {
            Some(last) if last.flags == flags => last.len += len,
            _ if full => break,
            _ => answer.push(Descriptor { len, flags }),
        }
        left -= len;
    }
    answer
}

#[cfg(test)]
mod tests {
    use super::*;

    const DATA: BlockExtent = BlockExtent { len: 4096, hole: false, zero: false };
    const HOLE: BlockExtent = BlockExtent { len: 8192, hole: true, zero: true };

    #[test]
    fn equal_neighbours_are_one_extent_and_nothing_reaches_beyond_the_request() {
        let got = describe(&[DATA, DATA, HOLE, HOLE, DATA], 20480, false);
        assert_eq!(got, [Descriptor { len: 8192, flags: 0 }, Descriptor { len: 12288, flags: 3 }]);
    }

    #[test]
    fn one_means_one() {
        assert_eq!(describe(&[HOLE, HOLE, DATA], 1 << 20, true), [Descriptor { len: 16384, flags: 3 }]);
        let endless = BlockExtent { len: u64::MAX, ..HOLE };
        assert_eq!(describe(&[endless], 100, true), [Descriptor { len: 100, flags: 3 }]);
        assert_eq!(describe(&[endless], u64::MAX, false), [Descriptor { len: u64::MAX, flags: 3 }]);
    }

    #[test]
    fn space_is_nobodys_its_own_or_shared() {
        let changed = |len, changed| ChangedExtent { len, changed };
        let runs = Owned::of(&[DATA, HOLE, DATA, DATA], &[changed(8192, true), changed(12288, false)]);
        let told = |one: fn(&Owned) -> Descriptor| {
            let all: Vec<Descriptor> = runs.iter().map(one).collect();
            describe(&all, u64::MAX, false).iter().map(|run| (run.len, run.flags)).collect::<Vec<_>>()
        };
        assert_eq!(told(Owned::depth), [(4096, 1), (8192, 0), (8192, 2)]);
        assert_eq!(told(Owned::shared), [(12288, 0), (8192, 1)]);
    }

    #[test]
    fn answers_are_bounded() {
        let checkered: Vec<_> = [DATA, HOLE].repeat(STATUS_EXTENTS_MAX);
        assert_eq!(describe(&checkered, u64::MAX, false).len(), STATUS_EXTENTS_MAX);
    }

    #[test]
    fn empty_extents_tell_nothing() {
        assert_eq!(describe(&[BlockExtent { len: 0, ..DATA }], 10, false), []);
    }
}
