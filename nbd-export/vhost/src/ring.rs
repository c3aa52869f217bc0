//! One split virtqueue (virtio 1.2, section 2.7). The crate `virtio-queue` cannot walk a chain again after a crash, so this does.
//!
//! Invariant: the next available index is the used index plus the requests that are in flight or were skipped. A new process needs
//! nothing else.

use std::collections::VecDeque;
use std::sync::atomic::{Ordering, fence};

use virtio_bindings::virtio_ring::{
    VRING_AVAIL_F_NO_INTERRUPT, VRING_DESC_F_INDIRECT, VRING_DESC_F_NEXT, VRING_DESC_F_WRITE,
};

use crate::disk::{Result, require};
use crate::inflight::Inflight;
use crate::memory::Memory;

/// The largest ring, and the longest chain.
pub(crate) const SIZE_MAX: u16 = 1024;

const DESCRIPTOR_BYTES: u32 = 16;

/// Offsets in the available and the used ring.
const INDEX: u64 = 2;
const ENTRIES: u64 = 4;

/// A stopped ring needs no kicks, so its `avail_event` holds a *stop mark*: the used index, plus this, plus a hash of the serial number.
/// The mark migrates with the guest, and shows the destination that the source has answered and logged everything.
const STOP_MARK_DISTANCE: u16 = 0x4000;
const IDENTITY: u16 = 0x7ffe;

/// Where a ring lies in the guest's memory.
#[derive(Clone, Copy)]
pub(crate) struct Layout {
    pub(crate) size: u16,
    pub(crate) descriptors: u64,
    pub(crate) available: u64,
    pub(crate) used: u64,
    pub(crate) has_event_index: bool,
}

impl Layout {
    fn available_event(&self) -> u64 {
        self.used + ENTRIES + 8 * u64::from(self.size)
    }
}

/// What a connection knows about a ring that starts.
#[derive(Clone, Copy, Default)]
pub(crate) struct Start {
    /// The next available index, if the hypervisor has told this process.
    pub(crate) base: Option<u16>,
    /// This process has stopped the ring before.
    pub(crate) is_restart: bool,
}

#[derive(Clone, Copy)]
pub(crate) struct Buffer {
    pub(crate) address: u64,
    pub(crate) len: u32,
}

/// A private copy of a request's descriptors.
pub(crate) struct Chain {
    pub(crate) head: u16,
    buffers: Vec<Buffer>,
    readable: usize,
}

impl Chain {
    pub(crate) fn touches_gap(&self, memory: &Memory) -> bool {
        self.buffers.iter().any(|buffer| memory.touches_gap(buffer.address, buffer.len.into()))
    }

    pub(crate) fn readable(&self) -> &[Buffer] {
        &self.buffers[..self.readable]
    }

    pub(crate) fn writable(&self) -> &[Buffer] {
        &self.buffers[self.readable..]
    }
}

pub(crate) struct Ring {
    layout: Layout,
    inflight: Inflight,
    /// Requests that an earlier process left, or that wait for a gap in the memory to close.
    inherited: VecDeque<u16>,
    next_available: u16,
    next_used: u16,
    identity: u16,
    /// The stop mark is still in place, so the guest does not kick.
    pub(crate) keeps_stop_mark: bool,
    /// The used index when an interrupt was last considered. An earlier process may have died before it sent one.
    considered: Option<u16>,
    /// The guest was asked to kick for the next available index.
    is_armed: bool,
}

impl Ring {
    pub(crate) fn start(
        memory: &Memory,
        layout: Layout,
        mut inflight: Inflight,
        serial: &[u8],
        Start { base, is_restart }: Start,
    ) -> Result<Self> {
        require(layout.size.is_power_of_two() && layout.size <= SIZE_MAX, "a ring has an invalid size")?;
        let (flags, is_new) = (memory.load(layout.used)?, inflight.is_new()?);
        let identity =
            serial.iter().fold(0, |sum: u16, byte| sum.wrapping_add((*byte).into()).wrapping_mul(0x9e37))
                & IDENTITY;
        let next_used = memory.load(layout.used + INDEX)?;
        // Earlier releases mark a stopped ring in its flags.
        let is_marked = layout.has_event_index
            && (flags == identity
                || memory.load(layout.available_event())? == stop_mark(next_used, identity));
        require(
            is_marked || !is_new || !layout.has_event_index || (flags, next_used) == (0, 0),
            "the guest migrated while its exporter was down, or had another disk under this name",
        )?;
        let unanswered = memory.load(layout.available + INDEX)?.wrapping_sub(next_used);
        let skipped = base.map(|base| base.wrapping_sub(next_used)).filter(|skipped| *skipped <= unanswered);
        let inherited = VecDeque::from(inflight.recover(next_used, skipped.unwrap_or(0))?);
        let next_available = next_used
            .wrapping_add(inflight.skipped())
            .wrapping_add(u16::try_from(inherited.len()).expect("one for each head"));
        // An earlier process may have died between writing the ring and logging that.
        memory.mark_dirty(layout.used..layout.used + ENTRIES + 8 * u64::from(layout.size))?;
        // After a crash, QEMU also starts the rings of a paused guest, and does not stop them for a migration.
        let keeps_stop_mark = is_marked && !is_new && !is_restart && inherited.is_empty();
        let ring = Self {
            layout,
            inflight,
            inherited,
            next_available,
            next_used,
            identity,
            keeps_stop_mark,
            considered: None,
            is_armed: false,
        };
        ring.set_stop_mark(memory, keeps_stop_mark)?;
        memory.store(layout.used, 0)?;
        Ok(ring)
    }

    fn set_stop_mark(&self, memory: &Memory, is_set: bool) -> Result<()> {
        let event = if is_set { stop_mark(self.next_used, self.identity) } else { self.next_available };
        if self.layout.has_event_index { memory.store(self.layout.available_event(), event) } else { Ok(()) }
    }

    /// No request is with the disk. Returns the next available index.
    pub(crate) fn stop(self, memory: &Memory) -> u16 {
        // The memory may be gone already.
        let _ = (self.set_stop_mark(memory, true), self.inflight.on_stopped());
        self.next_available
    }

    pub(crate) fn touches_gap(&self, memory: &Memory) -> bool {
        let Layout { size, descriptors, available, used, .. } = self.layout;
        let size = u64::from(size);
        memory.touches_gap(descriptors, u64::from(DESCRIPTOR_BYTES) * size)
            || memory.touches_gap(available, ENTRIES + 2 * size + 2)
            || memory.touches_gap(used, ENTRIES + 8 * size + 2)
    }

    /// The next request. Unless it `takes_new` ones, only those that are in flight already. After `None`, the guest kicks for the next,
    /// or the hypervisor closes a gap.
    pub(crate) fn take(&mut self, memory: &Memory, takes_new: bool) -> Result<Option<Chain>> {
        if self.touches_gap(memory) {
            return Ok(None);
        }
        let head = match self.inherited.pop_front() {
            Some(head) => head,
            None if takes_new && self.has_available(memory)? => self.take_available(memory)?,
            None => return Ok(None),
        };
        let chain = self.chain(memory, head)?.filter(|chain| !chain.touches_gap(memory));
        if chain.is_none() {
            self.put_back(head);
        }
        Ok(chain)
    }

    /// Has an unanswered request taken again.
    pub(crate) fn put_back(&mut self, head: u16) {
        self.inherited.push_front(head);
    }

    fn take_available(&mut self, memory: &Memory) -> Result<u16> {
        let head = memory
            .load(self.layout.available + ENTRIES + 2 * u64::from(self.next_available % self.layout.size))?;
        if std::mem::take(&mut self.keeps_stop_mark) {
            self.set_stop_mark(memory, false)?;
        }
        self.inflight.on_taken(head)?;
        self.next_available = self.next_available.wrapping_add(1);
        Ok(head)
    }

    fn has_available(&mut self, memory: &Memory) -> Result<bool> {
        let Layout { size, available, has_event_index, .. } = self.layout;
        loop {
            let waiting = memory.load(available + INDEX)?.wrapping_sub(self.next_available);
            require(waiting <= size, "the available index has jumped")?;
            let was_armed = std::mem::replace(&mut self.is_armed, waiting == 0);
            if waiting > 0 || !has_event_index || was_armed || self.keeps_stop_mark {
                return Ok(waiting > 0);
            }
            memory.store(self.layout.available_event(), self.next_available)?;
            fence(Ordering::SeqCst);
        }
    }

    /// `None` if an indirect table lies in a gap.
    fn chain(&self, memory: &Memory, head: u16) -> Result<Option<Chain>> {
        let mut chain = Chain { head, buffers: Vec::with_capacity(4), readable: 0 };
        let (mut table, mut entries, mut is_indirect) =
            (self.layout.descriptors, u32::from(self.layout.size), false);
        let mut index = u32::from(head);
        loop {
            require(index < entries, "a descriptor lies outside its table")?;
            let mut words = [[0; 4]; 4];
            memory.read(table + u64::from(index * DESCRIPTOR_BYTES), words.as_flattened_mut())?;
            let [low, high, len, rest] = words.map(u32::from_le_bytes);
            let (address, flags, next) = (u64::from(high) << 32 | u64::from(low), rest & 0xffff, rest >> 16);
            require(address < 1 << 63, "an address is outside the guest's memory")?;
            if flags & VRING_DESC_F_INDIRECT != 0 {
                require(!is_indirect, "indirect descriptors are nested")?;
                if memory.touches_gap(address, len.into()) {
                    return Ok(None);
                }
                (table, entries, is_indirect, index) = (address, len / DESCRIPTOR_BYTES, true, 0);
                continue;
            }
            require(chain.buffers.len() < SIZE_MAX.into(), "a chain of descriptors loops, or is too long")?;
            if flags & VRING_DESC_F_WRITE == 0 {
                require(chain.writable().is_empty(), "a readable descriptor follows a writable one")?;
                chain.readable += 1;
            }
            chain.buffers.push(Buffer { address, len });
            if flags & VRING_DESC_F_NEXT == 0 {
                return Ok(Some(chain));
            }
            index = next;
        }
    }

    pub(crate) fn give_back(&mut self, memory: &Memory, head: u16, written_bytes: u32) -> Result<()> {
        let (Layout { size, used, .. }, entry) =
            (self.layout, [head.into(), written_bytes].map(u32::to_le_bytes));
        memory.write(used + ENTRIES + 8 * u64::from(self.next_used % size), entry.as_flattened())?;
        self.next_used = self.next_used.wrapping_add(1);
        self.inflight.on_returning(head, self.next_used)?;
        memory.store(used + INDEX, self.next_used)?;
        self.inflight.on_returned(head)
    }

    /// Whether the guest wants an interrupt for the requests that were given back since the last call.
    pub(crate) fn needs_interrupt(&mut self, memory: &Memory) -> Result<bool> {
        let (Layout { size, available, has_event_index, .. }, new) = (self.layout, self.next_used);
        if self.touches_gap(memory) {
            return Ok(false);
        }
        let Some(old) = self.considered.replace(new) else { return Ok(true) };
        if old == new {
            return Ok(false);
        }
        fence(Ordering::SeqCst);
        if !has_event_index {
            return Ok(u32::from(memory.load(available)?) & VRING_AVAIL_F_NO_INTERRUPT == 0);
        }
        Ok(memory.load(available + ENTRIES + 2 * u64::from(size))?.wrapping_sub(old) < new.wrapping_sub(old))
    }
}

fn stop_mark(used_index: u16, identity: u16) -> u16 {
    used_index.wrapping_add(STOP_MARK_DISTANCE + identity)
}
