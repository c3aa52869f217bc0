//! The guest's physical address space.
//!
//! Invariant: during a migration, each page that is written is then marked in the dirty log.

use std::ops::Range;
use std::sync::atomic::{AtomicU8, Ordering};

use vm_memory::VolatileMemory;

use crate::disk::{Error, Result};
use crate::mapping::Mapping;

/// One bit of the log stands for this many bytes, on every architecture.
const LOG_PAGE: u64 = 4096;

/// As many as KVM has slots.
pub(crate) const REGIONS_MAX: usize = 509;

const OUTSIDE: Error = Error::Violation("an address is outside the guest's memory");

pub(crate) struct Region {
    pub(crate) guest_address: u64,
    /// Where the hypervisor has it, which is how it names the rings.
    pub(crate) user_address: u64,
    pub(crate) mapping: Mapping,
}

#[derive(Default)]
pub(crate) struct Memory {
    /// Each ends below 2^63, so that no sum of an address and a length overflows.
    pub(crate) regions: Vec<Region>,
    pub(crate) log: Option<Mapping>,
    /// Ranges that were removed and not added again. QEMU changes a region by removing it and adding it, with any delay in between. So
    /// a request that touches a gap waits.
    pub(crate) gaps: Vec<Range<u64>>,
}

impl Memory {
    pub(crate) fn touches_gap(&self, address: u64, len: u64) -> bool {
        self.gaps.iter().any(|gap| gap.start < address + len && address < gap.end)
    }

    pub(crate) fn remove(&mut self, range: Range<u64>) {
        self.regions.retain(|region| region.guest_address != range.start);
        self.close_gaps(&range);
        self.gaps.push(range);
    }

    pub(crate) fn close_gaps(&mut self, range: &Range<u64>) {
        let rest =
            |gap: &Range<u64>| [gap.start..gap.end.min(range.start), gap.start.max(range.end)..gap.end];
        let newest = &self.gaps[self.gaps.len().saturating_sub(REGIONS_MAX)..];
        self.gaps = newest.iter().flat_map(rest).filter(|gap| !gap.is_empty()).collect();
    }

    pub(crate) fn guest_address(&self, user_address: u64) -> Result<u64> {
        let translate = |region: &Region| {
            let at = user_address.checked_sub(region.user_address).filter(|at| *at < region.mapping.len)?;
            Some(region.guest_address + at)
        };
        self.regions.iter().find_map(translate).ok_or(OUTSIDE)
    }

    fn find(&self, address: u64) -> Result<(&Mapping, u64)> {
        let mut all =
            self.regions.iter().map(|region| (&region.mapping, address.wrapping_sub(region.guest_address)));
        all.find(|(mapping, at)| *at < mapping.len).ok_or(OUTSIDE)
    }

    /// A buffer may span adjacent regions.
    fn in_parts(
        &self,
        address: u64,
        len: usize,
        mut each: impl FnMut(&Mapping, u64, Range<usize>) -> Result<()>,
    ) -> Result<()> {
        let mut done = 0;
        while done < len {
            let (mapping, at) = self.find(address + done as u64)?;
            let count = usize::try_from(mapping.len - at).unwrap_or(usize::MAX).min(len - done);
            each(mapping, at, done..done + count)?;
            done += count;
        }
        Ok(())
    }

    pub(crate) fn read(&self, address: u64, into: &mut [u8]) -> Result<()> {
        self.in_parts(address, into.len(), |mapping, at, part| mapping.read(at, &mut into[part]))
    }

    pub(crate) fn write(&self, address: u64, data: &[u8]) -> Result<()> {
        self.in_parts(address, data.len(), |mapping, at, part| {
            mapping.write(at, &data[part.clone()])?;
            self.mark_dirty(address + part.start as u64..address + part.end as u64)
        })
    }

    pub(crate) fn load(&self, address: u64) -> Result<u16> {
        self.find(address).and_then(|(mapping, at)| mapping.load(at)).map(u16::from_le)
    }

    pub(crate) fn store(&self, address: u64, value: u16) -> Result<()> {
        self.find(address).and_then(|(mapping, at)| mapping.store(at, value.to_le()))?;
        self.mark_dirty(address..address + 2)
    }

    pub(crate) fn mark_all_dirty(&self) -> Result<()> {
        const ONES: &[u8] = &[u8::MAX; 4096];
        let Some(log) = &self.log else { return Ok(()) };
        for Region { guest_address, mapping, .. } in &self.regions {
            let end = (guest_address + mapping.len).div_ceil(8 * LOG_PAGE).min(log.len);
            for at in (guest_address / (8 * LOG_PAGE)..end).step_by(ONES.len()) {
                log.write(at, &ONES[..usize::try_from(end - at).unwrap_or(usize::MAX).min(ONES.len())])?;
            }
        }
        Ok(())
    }

    pub(crate) fn mark_dirty(&self, bytes: Range<u64>) -> Result<()> {
        let Some(log) = &self.log else { return Ok(()) };
        for page in bytes.start / LOG_PAGE..bytes.end.div_ceil(LOG_PAGE) {
            log.with(page / 8, 1, |byte| {
                Some(byte.get_atomic_ref::<AtomicU8>(0).ok()?.fetch_or(1 << (page % 8), Ordering::SeqCst))
            })?;
        }
        Ok(())
    }
}
