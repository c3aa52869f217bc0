//! Processes that take one file of a replicated pool from each other by fences, as exporters do with a volume. Each must read exactly
//! what it found or wrote, also when it reads the files of its host's replica directly.

use std::collections::BTreeMap;
use std::ops::Range;

use bytes::Bytes;
use csnap_storage::replicated::sums::REGION_SPAN;
use csnap_storage::{BLOCK_BYTES, Fate, Result, Run, Storage, StorageError, VolumeStorage};
use futures_util::future::join_all;

use super::file_client::{open, value_of};
use super::pool_link::SimPool;
use crate::sim::{Event, HostId, ProcId, Sim};
use crate::tasks::Tasks;

const FILE: &str = "tenancy";
/// The first blocks of a few regions, so that regions begin, fill their lists, and are dropped.
const REGIONS: usize = 3;
const REGION_BLOCKS: usize = 10;
const TAKE_OVER: u64 = 1;
const NEXT: u64 = 2;

type File = <SimPool as Storage>::File;
/// The values that each block may have. It has several after a write without an answer.
type Content = Vec<Vec<u64>>;

/// What all tenants of a world know together.
#[derive(Default)]
pub struct Tenancy {
    /// The tenants that have begun a takeover, in order.
    claimants: Vec<ProcId>,
    /// The last of them that has got the file.
    holder: Option<usize>,
    contents: BTreeMap<ProcId, Content>,
}

enum Ended {
    TookOver(File),
    Changed(Range<usize>, u64),
    Read(Range<usize>, Bytes),
}

/// See the module.
pub struct Tenant {
    id: ProcId,
    storage: SimPool,
    tasks: Tasks<Result<Ended>>,
    file: Option<File>,
    /// For a while it only reads, and so does not notice that its replica is gone.
    only_reads: bool,
}

fn run_of(tenant: ProcId) -> Run {
    u128::from(tenant.0).to_le_bytes()
}

fn offset_of(block: usize) -> u64 {
    (block / REGION_BLOCKS) as u64 * REGION_SPAN + (block % REGION_BLOCKS * BLOCK_BYTES) as u64
}

impl Tenant {
    pub(super) fn start(sim: &mut Sim, id: ProcId, host: HostId) -> Self {
        let (storage, tasks) = (sim.pool(id, host), Tasks::new(id, sim.ready.clone()));
        sim.links.get_mut(&id).expect("the pool is replicated").register(run_of(id));
        Self { id, storage, tasks, file: None, only_reads: false }
    }

    pub(super) fn on_event(&mut self, sim: &mut Sim, event: Event) {
        match event {
            Event::Start => {
                let wait = sim.rng.below(8_000_000);
                sim.tell(wait, self.id, Event::Timer(TAKE_OVER));
            }
            Event::Timer(TAKE_OVER) => self.take_over(sim),
            Event::Timer(NEXT) => self.go_on(sim),
            Event::Task(task) => {
                let Some(ended) = self.tasks.poll(task) else { return };
                match ended {
                    Ok(ended) => self.on_ended(sim, ended),
                    Err(StorageError::NoSpace { .. }) if !sim.stores.failing.is_empty() => {}
                    Err(_) if sim.stores.fenced.contains(&self.id) || sim.stores.is_overwhelmed => {
                        return sim.exit(self.id, "it has lost the file");
                    }
                    Err(error) => return sim.violation(format!("a tenant's call failed: {error}")),
                }
                let wait = sim.rng.below(6_000);
                sim.tell(wait, self.id, Event::Timer(NEXT));
            }
            _ => {}
        }
    }

    fn take_over(&mut self, sim: &mut Sim) {
        let Tenancy { claimants, holder, .. } = &mut sim.stores.tenancy;
        let (earlier, storage) = (claimants[holder.unwrap_or(0)..].to_vec(), self.storage.clone());
        claimants.push(self.id);
        self.tasks.spawn(async move {
            for tenant in earlier {
                storage.fence(run_of(tenant), Fate::Lost).await?;
            }
            let file = open(&storage, FILE).await?;
            storage.extend(&file, offset_of(REGIONS * REGION_BLOCKS)).await?;
            storage.allow_local_reads(&file);
            Ok(Ended::TookOver(file))
        });
    }

    fn go_on(&mut self, sim: &mut Sim) {
        let Some(file) = self.file.clone() else { return sim.exit(self.id, "it did not get the file") };
        self.only_reads ^= sim.rng.chance(0.005);
        let (storage, mut first) = (self.storage.clone(), sim.rng.index(REGIONS * REGION_BLOCKS));
        let region_end = (first + 1).next_multiple_of(REGION_BLOCKS);
        let blocks = first..region_end.min(first + 1 + sim.rng.index(3));
        if self.only_reads || sim.rng.chance(0.8) {
            return self.tasks.spawn(async move {
                let data = storage.read(&file, offset_of(first), blocks.len() * BLOCK_BYTES).await?;
                Ok(Ended::Read(blocks, data))
            });
        }
        let is_trim = sim.rng.chance(0.05);
        first = if is_trim { region_end - REGION_BLOCKS } else { first };
        let (blocks, value) =
            if is_trim { (first..region_end, 0) } else { (blocks, 1 + (sim.rng.next_u64() >> 2)) };
        self.content(sim)[blocks.clone()].iter_mut().for_each(|values| values.push(value));
        self.tasks.spawn(async move {
            if is_trim {
                storage.punch(&file, offset_of(first), REGION_SPAN).await?;
            } else {
                let data = Bytes::from(value.to_le_bytes().repeat(BLOCK_BYTES / 8));
                let writes = blocks.clone().map(|block| storage.write(&file, offset_of(block), data.clone()));
                join_all(writes).await.into_iter().collect::<Result<()>>()?;
            }
            Ok(Ended::Changed(blocks, value))
        });
    }

    fn content<'a>(&self, sim: &'a mut Sim) -> &'a mut Content {
        sim.stores.tenancy.contents.get_mut(&self.id).expect("it has taken over")
    }

    fn on_ended(&mut self, sim: &mut Sim, ended: Ended) {
        match ended {
            Ended::TookOver(file) => {
                let Tenancy { claimants, holder, contents } = &mut sim.stores.tenancy;
                let own = claimants.iter().position(|tenant| *tenant == self.id);
                if own > *holder {
                    let found = holder.map(|holder| contents[&claimants[holder]].clone());
                    contents.insert(self.id, found.unwrap_or(vec![vec![0]; REGIONS * REGION_BLOCKS]));
                    (*holder, self.file) = (own, Some(file));
                }
            }
            Ended::Changed(blocks, value) => self.content(sim)[blocks].fill(vec![value]),
            Ended::Read(blocks, data) => {
                assert_eq!(data.len(), blocks.len() * BLOCK_BYTES, "the file has its full size");
                for (block, found) in blocks.zip(data.chunks(BLOCK_BYTES).map(value_of)) {
                    let expected = self.content(sim)[block].clone();
                    if !expected.contains(&found) {
                        sim.violation(format!(
                            "tenant {} read {found} in block {block}, not one of {expected:?}",
                            self.id.0
                        ));
                    }
                }
            }
        }
    }
}
