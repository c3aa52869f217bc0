//! The joining node's half of the coherence test.
//!
//! This node and the server of another node take turns on test files. Each step first fills the reader's cache with the old state,
//! so that a client which answers from its cache fails at once. A stale read of a gate would let a deposed server act.

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use csnap_proto::Name;
use csnap_proto::message::operate::{OperatorReply, OperatorRequest, ProbeStep, RefusalKind};
use csnap_storage::pool::{PoolFile, PoolStorage};
use csnap_storage::posix::probe::Mount;
use csnap_storage::{Access, BLOCK_BYTES, Storage, StorageError};
use tokio::sync::Mutex;
use tracing::{error, info, warn};

use super::server::{Call, Caller};
use super::{Event, Events, draw};
use crate::core::{Coherence, Input};

/// A cache may miss a file by chance, but not all of them. GlusterFS caches content only when it first looks a file up, so further
/// rounds on one file are no further chances.
const FILES: usize = 6;

/// Rounds of each step on one file.
const ROUNDS: u8 = 2;

/// A test that takes longer is given up and run again: the server or the mount hangs.
const TEST_WITHIN: Duration = Duration::from_secs(30);

/// Runs tests, one at a time.
pub(super) struct Tester {
    /// With the last result, so that a failure that repeats is logged once.
    caller: Arc<Mutex<(Caller, Coherence)>>,
    pool: PathBuf,
    events: Events,
}

impl Tester {
    pub(super) fn new(caller: Caller, pool: PathBuf, events: Events) -> Self {
        Self { caller: Arc::new(Mutex::new((caller, Coherence::Interrupted))), pool, events }
    }

    /// Tests with the server of `node`, which listens on `tcp`.
    pub(super) fn start(&self, node: Name, tcp: String) {
        let (caller, pool, events) = (self.caller.clone(), self.pool.clone(), self.events.clone());
        tokio::spawn(async move {
            let (caller, last) = &mut *caller.lock().await;
            let result = match tokio::time::timeout(TEST_WITHIN, test(caller, &pool, &tcp)).await {
                Ok(Ok(())) => Coherence::Passed,
                Ok(Err(Stop::Stale(what))) => Coherence::Failed(explain(pool, &node, what).await),
                Ok(Err(Stop::Skipped(why))) => Coherence::Skipped(why),
                Ok(Err(Stop::Interrupted)) | Err(_) => Coherence::Interrupted,
            };
            match &result {
                same if same == last => {}
                Coherence::Passed => info!("this node and node {node} see each other's writes"),
                Coherence::Failed(why) => error!("the pool's storage is refused: {why}"),
                Coherence::Skipped(why) => warn!("cannot test coherence with node {node} yet: {why}"),
                Coherence::Interrupted => {}
            }
            *last = result.clone();
            let _ = events.send(Event::Input(Input::CoherenceTested(result))).await;
        });
    }
}

async fn explain(pool: PathBuf, peer: &Name, what: &str) -> String {
    let mount = tokio::task::spawn_blocking(move || Mount::of(&pool)).await.ok().and_then(Result::ok);
    let cure = mount.map_or("check the mount", |mount| mount.coherence_cure());
    format!("it is not coherent with node {peer} ({what}); {cure}")
}

/// Why a test did not pass.
enum Stop {
    Stale(&'static str),
    Skipped(String),
    Interrupted,
}

impl From<StorageError> for Stop {
    fn from(error: StorageError) -> Self {
        match error {
            StorageError::NotFound { .. } => Self::Stale("a file created there is not found here"),
            error => Self::Skipped(error.to_string()),
        }
    }
}

async fn test(caller: &mut Caller, pool: &Path, tcp: &str) -> Result<(), Stop> {
    let storage = super::pool::open(pool, true).await?;
    let id = u64::from_le_bytes(draw());
    let call = caller.call(tcp).await.map_err(|_| Stop::Interrupted)?;
    let mut peer = Peer { caller, call, id };
    for _ in 0..FILES {
        let result = take_turns(&storage, &mut peer).await;
        let _ = storage.unlink(&ProbeStep::path(peer.id)).await;
        result?;
        peer.id = peer.id.wrapping_add(1);
    }
    Ok(())
}

async fn take_turns(storage: &PoolStorage, peer: &mut Peer<'_>) -> Result<(), Stop> {
    let path = ProbeStep::path(peer.id);
    let _ = storage.stat(&path).await; // Caches that the name does not exist.
    peer.ask(ProbeStep::Create).await?;
    peer.ask(ProbeStep::Write { block: 0, byte: 0 }).await?;
    let file = storage.open(&path, Access::ReadWrite).await?;
    let expect = |found, byte, what| if found == Some(byte) { Ok(()) } else { Err(Stop::Stale(what)) };
    for round in 1..=ROUNDS {
        read(storage, &file, 0).await?;
        peer.ask(ProbeStep::Write { block: 0, byte: round }).await?;
        expect(read(storage, &file, 0).await?, round, "a read here misses a write there")?;

        peer.ask(ProbeStep::Read { block: 0 }).await?;
        storage.write(&file, 0, vec![!round; BLOCK_BYTES].into()).await?;
        expect(peer.ask(ProbeStep::Read { block: 0 }).await?, !round, "a read there misses a write here")?;

        read(storage, &file, round).await?;
        peer.ask(ProbeStep::Write { block: round, byte: round }).await?;
        expect(read(storage, &file, round).await?, round, "a file extended there keeps its size here")?;
    }
    Ok(())
}

async fn read(storage: &PoolStorage, file: &PoolFile, block: u8) -> Result<Option<u8>, StorageError> {
    Ok(storage.read(file, u64::from(block) * BLOCK_BYTES as u64, BLOCK_BYTES).await?.first().copied())
}

/// The server on the other node.
struct Peer<'a> {
    caller: &'a mut Caller,
    call: Call,

    id: u64,
}

impl Peer<'_> {
    async fn ask(&mut self, step: ProbeStep) -> Result<Option<u8>, Stop> {
        match self.caller.operate(&mut self.call, OperatorRequest::Probe { id: self.id, step }).await {
            Ok(Ok(OperatorReply::Probed(found))) => Ok(found),
            Ok(Err(refusal)) if refusal.kind != RefusalKind::Busy => Err(Stop::Skipped(refusal.reason)),
            _ => Err(Stop::Interrupted),
        }
    }
}
