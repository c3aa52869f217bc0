//! For the fuzzer and the tests: a ring in memory whose content the caller chooses.

use crate::block::{self, Request};
use crate::disk::{Operation, Properties, Result};
use crate::inflight::InflightArea;
use crate::mapping::{Mapping, shared_file};
use crate::memory::{Memory, Region};
use crate::ring::{Layout, Ring, Start};

pub(crate) const MEMORY_BYTES: u64 = 8192;
pub(crate) const LAYOUT: Layout =
    Layout { size: 8, available: 0, used: 24, descriptors: 96, has_event_index: true };
pub(crate) const DISK: Properties = Properties { serial: [b's'; 20], read_only: false, block_bytes: 512 };

/// Serves a guest whose memory, in two regions, begins with `content`. Requests complete out of order, and may overwrite their own
/// ring. After a few of them, the process restarts.
pub fn serve_any_memory(content: &[u8]) -> Result<()> {
    let (file, half) = (shared_file(MEMORY_BYTES + 4096)?, MEMORY_BYTES / 2);
    let region = |at| {
        Mapping::new(&file, at, half).map(|mapping| Region { guest_address: at, user_address: at, mapping })
    };
    let memory = Memory {
        regions: vec![region(0)?, region(half)?],
        log: Some(Mapping::new(&file, MEMORY_BYTES, 1)?),
        gaps: Vec::new(),
    };
    let area = InflightArea::open(&file, MEMORY_BYTES + 8, 1024, LAYOUT.size, &DISK.serial)?;
    memory.write(0, content)?;
    for answers in [2, 30] {
        let layout = Layout { has_event_index: content.len().is_multiple_of(2), ..LAYOUT };
        let (mut ring, mut taken) = (
            Ring::start(&memory, layout, area.queue(0, LAYOUT.size)?, &DISK.serial, Start::default())?,
            Vec::new(),
        );
        for _ in 0..answers {
            while let Some(chain) = ring.take(&memory, true)? {
                taken.push((Request::read(&memory, &chain, &DISK)?, chain));
                assert!(taken.len() <= LAYOUT.size.into(), "more requests are in flight than the ring holds");
            }
            let Some((request, chain)) = taken.pop() else { break };
            let outcome = match request {
                Request::Answered(outcome) => outcome,
                Request::ForDisk(Operation::Read { len, .. }) => Ok(vec![0; len].into()),
                Request::ForDisk(_) => Ok(bytes::Bytes::new()),
            };
            ring.give_back(&memory, chain.head, block::answer(&memory, &chain, outcome)?)?;
            ring.needs_interrupt(&memory)?;
        }
    }
    Ok(())
}
