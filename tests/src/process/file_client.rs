//! A client of a replicated pool that reads, writes, creates, links and unlinks, one call at a time, and records its history. In a world
//! with nodes it only creates the pool.

use csnap_server::term::create_pool;
use csnap_storage::sim::SimDisk;
use csnap_storage::{Access, Result, Storage, StorageError, VolumeStorage};

use super::pool_link::SimPool;
use crate::history::{CallNumber, FileCall};
use crate::sim::{Event, HostId, ProcId, Sim};
use crate::tasks::Tasks;

/// The file whose slots are registers. Each slot lies across two blocks, and shares them with its neighbours.
const FILE: &str = "registers";
const SLOT_WORDS: usize = 700;
const OBJECTS: u64 = 3;

/// Bulk that nobody reads before the end, so that journals fill.
const BULK: &str = "bulk";

const NEXT: u64 = 1;

/// See the module.
pub struct FileClient {
    id: ProcId,
    storage: SimPool,
    tasks: Tasks<Result<(Option<CallNumber>, u64)>>,
    /// Calls that were answered.
    pub answered: u64,
}

pub(super) async fn open(storage: &SimPool, path: &str) -> Result<<SimPool as Storage>::File> {
    match storage.open(path, Access::ReadWrite).await {
        Err(StorageError::NotFound { .. }) => match storage.create(path).await {
            Err(StorageError::Exists { .. }) => storage.open(path, Access::ReadWrite).await,
            created => created,
        },
        opened => opened,
    }
}

/// 1 for success, and 0 for the error that is an answer.
fn flag<T>(result: Result<T>) -> Result<u64> {
    match result {
        Ok(_) => Ok(1),
        Err(StorageError::Exists { .. } | StorageError::NotFound { .. }) => Ok(0),
        Err(error) => Err(error),
    }
}

/// Nobody writes `u64::MAX`, so the judge finds a torn read.
pub(super) fn value_of(slot: &[u8]) -> u64 {
    let words = slot.as_chunks().0;
    let is_whole = words.windows(2).all(|pair| pair[0] == pair[1]);
    if is_whole { words.first().map_or(0, |word| u64::from_le_bytes(*word)) } else { u64::MAX }
}

/// Adds to the history a read of each register from a stopped replica's directory, if that is a pool or `must_be_pool`.
pub(crate) fn record_reads_of(sim: &mut Sim, disk: &SimDisk, must_be_pool: bool) {
    for object in 0..OBJECTS {
        let slot = disk.peek_at(FILE, 8 * SLOT_WORDS as u64 * object, 8 * SLOT_WORDS);
        if slot.is_some() || must_be_pool {
            let number = sim.history.call_file(object, FileCall::Read);
            sim.history.answer_file(number, value_of(&slot.unwrap_or_default()));
        }
    }
}

/// With `skips_holes`, a read first asks where the data is, as a backup does.
async fn perform(storage: &SimPool, object: u64, call: FileCall, skips_holes: bool) -> Result<u64> {
    let (file, offset, name) =
        (open(storage, FILE).await?, 8 * SLOT_WORDS as u64 * object, format!("name{object}"));
    // The file was opened during this call, so a local read must be linearizable too.
    if object > 0 {
        storage.allow_local_reads(&file);
    }
    match call {
        FileCall::Write(value) => {
            storage.write(&file, offset, value.to_le_bytes().repeat(SLOT_WORDS).into()).await.map(|()| 1)
        }
        FileCall::Read if skips_holes && storage.next_data(&file, offset).await? != Some(offset) => Ok(0),
        FileCall::Read => Ok(value_of(&storage.read(&file, offset, 8 * SLOT_WORDS).await?)),
        FileCall::Create => flag(storage.create(&name).await),
        FileCall::Link => flag(storage.link(FILE, &name).await),
        FileCall::Unlink => flag(storage.unlink(&name).await),
        FileCall::Look => flag(storage.stat(&name).await),
    }
}

async fn churn(storage: &SimPool, [kind, offset, len]: [u64; 3], byte: u8) -> Result<()> {
    let file = open(storage, BULK).await?;
    match kind {
        0 => storage.set_len(&file, offset).await,
        1 | 2 => storage.punch(&file, offset, len).await,
        _ => storage.write(&file, offset, (0..len).map(|_| byte).collect()).await,
    }
}

impl FileClient {
    pub(super) fn start(sim: &mut Sim, id: ProcId, host: HostId) -> Self {
        Self { id, storage: sim.pool(id, host), tasks: Tasks::new(id, sim.ready.clone()), answered: 0 }
    }

    pub(crate) fn is_idle(&self) -> bool {
        self.tasks.is_empty()
    }

    pub(super) fn on_event(&mut self, sim: &mut Sim, event: Event) {
        let storage = self.storage.clone();
        match event {
            Event::Start if sim.plan.nodes > 0 => {
                let settings = sim.plan.pool.clone();
                self.tasks.spawn(async move {
                    create_pool(&storage, &settings).await.expect("new stores take a pool");
                    Ok((None, 0))
                });
            }
            Event::Start | Event::Timer(NEXT) if sim.rng.chance(0.3) => {
                let (what, byte) = (
                    [20, 3 << 20, 40_000].map(|most| sim.rng.below(most)),
                    sim.rng.next_u64().to_le_bytes()[0],
                );
                self.tasks.spawn(async move { churn(&storage, what, byte).await.map(|()| (None, 0)) });
            }
            Event::Start | Event::Timer(NEXT) => {
                let (write, read) = (FileCall::Write(sim.rng.next_u64() >> 1), FileCall::Read);
                let calls = [
                    write,
                    write,
                    read,
                    read,
                    read,
                    FileCall::Create,
                    FileCall::Link,
                    FileCall::Unlink,
                    FileCall::Look,
                ];
                let (object, call) = (sim.rng.below(OBJECTS), calls[sim.rng.index(calls.len())]);
                let (number, skips_holes) = (sim.history.call_file(object, call), sim.rng.chance(0.3));
                self.tasks.spawn(async move {
                    perform(&storage, object, call, skips_holes).await.map(|answer| (Some(number), answer))
                });
            }
            Event::Task(task) => match self.tasks.poll(task) {
                Some(Ok(_)) if sim.plan.nodes > 0 => sim.exit(self.id, "the pool is made"),
                Some(Ok((number, answer))) => {
                    number.into_iter().for_each(|number| sim.history.answer_file(number, answer));
                    self.answered += 1;
                    sim.tally.did("file calls", 1);
                    // Now and then it is idle for long, and does not notice that its leader is gone.
                    let most = if sim.rng.chance(0.02) { 3_000_000 } else { 30_000 };
                    let wait = sim.rng.below(most);
                    sim.tell(wait, self.id, Event::Timer(NEXT));
                }
                // What is unanswered in the history may or may not have happened.
                Some(Err(StorageError::NoSpace { .. })) if !sim.stores.failing.is_empty() => {
                    sim.tell(30_000, self.id, Event::Timer(NEXT))
                }
                Some(Err(error))
                    if sim.stores.is_overwhelmed
                        && error.to_string().contains("damaged on every replica") =>
                {
                    sim.tell(30_000, self.id, Event::Timer(NEXT))
                }
                Some(Err(error)) => sim.violation(format!("a call to the stores failed: {error}")),
                None => {}
            },
            _ => {}
        }
    }
}
