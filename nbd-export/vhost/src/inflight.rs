//! The requests that were taken from the rings and not returned, in memory that the hypervisor keeps while the exporter restarts.
//!
//! A later release reads this layout. Numbers are of 64 bits, in the host's order.
//!
//! ```text
//! header      "csnap 1\0", the disk's serial number, and padding to 32 bytes
//! each queue  the request that is being returned: 1 << 32 | the used index after it << 16 | its head;
//!             or 1 if there is none; or 2 if the queue was stopped; or 0 if it has never run.
//!             The top 16 bits count the available entries that the hypervisor's ring base has skipped
//!             for each of 1024 heads: its place in the order of arrival; or 0 if it is not in flight
//! ```

use std::os::fd::OwnedFd;
use std::sync::Arc;

use crate::disk::{Result, require};
use crate::mapping::Mapping;

const MAGIC: &[u8; 8] = b"csnap 1\0";
const HEADER_BYTES: u64 = 32;
const NONE_RETURNING: u64 = 1;
const STOPPED: u64 = 2;
const SKIPPED_SHIFT: u32 = 48;

/// Of all queues of a device.
pub(crate) struct InflightArea {
    mapping: Arc<Mapping>,
    queue_size: u16,
}

impl InflightArea {
    pub(crate) fn bytes(queues: u16, queue_size: u16) -> u64 {
        HEADER_BYTES + u64::from(queues) * 8 * (1 + u64::from(queue_size))
    }

    pub(crate) fn open(
        file: &OwnedFd,
        offset: u64,
        len: u64,
        queue_size: u16,
        serial: &[u8; 20],
    ) -> Result<Self> {
        let (mapping, mut found) = (Mapping::new(file, offset, len)?, [0; 28]);
        if mapping.load::<u64>(0)? == 0 {
            mapping.write(8, serial)?;
            mapping.store(0, u64::from_ne_bytes(*MAGIC))?;
        }
        mapping.read(0, &mut found)?;
        require(
            found.starts_with(MAGIC) && found.ends_with(serial),
            "the guest had another disk under this name",
        )?;
        Ok(Self { mapping: Arc::new(mapping), queue_size })
    }

    pub(crate) fn queue(&self, index: u16, size: u16) -> Result<Inflight> {
        require(size <= self.queue_size, "a ring is too large")?;
        Ok(Inflight {
            mapping: self.mapping.clone(),
            start: Self::bytes(index, self.queue_size),
            size,
            arrivals: 0,
            skipped: 0,
        })
    }
}

/// Of one queue. The process may die between any two of its stores.
pub(crate) struct Inflight {
    mapping: Arc<Mapping>,
    start: u64,
    size: u16,
    arrivals: u64,
    skipped: u16,
}

impl Inflight {
    fn slot(&self, head: u16) -> u64 {
        self.start + 8 * (1 + u64::from(head))
    }

    fn returning(head: u16, used_index: u16) -> u64 {
        1 << 32 | u64::from(used_index) << 16 | u64::from(head)
    }

    fn set_state(&self, state: u64) -> Result<()> {
        self.mapping.store(self.start, u64::from(self.skipped) << SKIPPED_SHIFT | state)
    }

    /// Forgets all requests.
    pub(crate) fn on_stopped(&self) -> Result<()> {
        (0..self.size).try_for_each(|head| self.mapping.store(self.slot(head), 0_u64))?;
        self.mapping.store(self.start, STOPPED)
    }

    pub(crate) fn skipped(&self) -> u16 {
        self.skipped
    }

    /// Whether no process has used it yet.
    pub(crate) fn is_new(&self) -> Result<bool> {
        Ok(self.mapping.load::<u64>(self.start)? == 0)
    }

    /// The requests that an earlier process left, in their order. `skipped` applies only if the queue was not running.
    pub(crate) fn recover(&mut self, used_index: u16, skipped: u16) -> Result<Vec<u16>> {
        let (state, mut left): (u64, _) = (self.mapping.load(self.start)?, Vec::new());
        let returning = state & ((1 << SKIPPED_SHIFT) - 1);
        self.skipped = if matches!(state, 0 | STOPPED) { skipped } else { (state >> SKIPPED_SHIFT) as u16 };
        for head in 0..self.size {
            if returning == Self::returning(head, used_index) {
                self.on_returned(head)?;
            }
            left.extend(
                Some((self.mapping.load::<u64>(self.slot(head))?, head)).filter(|(arrival, _)| *arrival > 0),
            );
        }
        self.set_state(NONE_RETURNING)?;
        left.sort_unstable();
        self.arrivals = left.last().map_or(0, |(arrival, _)| *arrival);
        Ok(left.into_iter().map(|(_, head)| head).collect())
    }

    pub(crate) fn on_taken(&mut self, head: u16) -> Result<()> {
        require(head < self.size, "a request begins outside the descriptor table")?;
        require(self.mapping.load::<u64>(self.slot(head))? == 0, "a request was submitted twice")?;
        self.arrivals = self.arrivals.saturating_add(1);
        self.mapping.store(self.slot(head), self.arrivals)
    }

    /// The request counts as returned from the moment that the guest's used index is `used_index`.
    pub(crate) fn on_returning(&self, head: u16, used_index: u16) -> Result<()> {
        self.set_state(Self::returning(head, used_index))
    }

    pub(crate) fn on_returned(&self, head: u16) -> Result<()> {
        self.mapping.store(self.slot(head), 0_u64)?;
        self.set_state(NONE_RETURNING)
    }
}
