//! A thin volume without data, and the server that has its map.

use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::Context;
use csnap_proto::limits::CHUNKS_PER_MESSAGE_MAX;
use csnap_proto::{
    Chunk, ChunkRange, ChunkSize, Epoch, Name, PoolId, RequestToken, Term, Time, VolumeId, WallMillis,
};
use csnap_server::replay::StateReplay;
use csnap_server::state::{MapMemory, Origin, Record, State};
use csnap_server::term::{Follower, Pool, PoolToml, Prepared, create_pool, open_pool, take_over};
use csnap_server::work::Workbench;
use csnap_storage::posix::{PosixOptions, PosixStorage};

const POOL: PoolId = PoolId([1; 16]);

/// Records are appended in so many bytes.
const BATCH_BYTES: usize = 256 << 10;

/// Versions in one slice of reaping, as the server has it.
const SLICE_VERSIONS: usize = 2048;

pub(crate) struct Map {
    pub(crate) state: State,
    pub(crate) volume: VolumeId,
    directory: PathBuf,
    pool: Pool<PosixStorage>,
    bench: Workbench<PosixStorage>,
    memory: MapMemory,
    batch: Vec<u8>,
}

fn storage(directory: &Path) -> anyhow::Result<PosixStorage> {
    Ok(PosixStorage::open(directory, PosixOptions::default())?)
}

fn memory(cache_bytes: u64) -> MapMemory {
    MapMemory { cache_bytes, ..MapMemory::default() }
}

/// A server begins to serve the pool, with nothing read of it before.
pub(crate) async fn open(directory: &Path, term: Term, cache_bytes: u64) -> anyhow::Result<Map> {
    let pool = open_pool(&storage(directory)?).await?;
    serve(directory, pool, term, memory(cache_bytes)).await
}

async fn serve(
    directory: &Path,
    pool: Pool<PosixStorage>,
    term: Term,
    memory: MapMemory,
) -> anyhow::Result<Map> {
    let follower = Follower::new(&pool, StateReplay::within(memory, pool.id()));
    let taken = take_over(&pool, term, follower, || Time(0)).await?;
    let bench = Workbench::new(&pool, taken.journal);
    let volume = VolumeId::new(Term(1), 0).context("the first one")?;
    let (directory, state) = (directory.to_owned(), taken.replay.into_state());
    Ok(Map { state, volume, directory, pool, bench, memory, batch: Vec::new() })
}

impl Map {
    pub(crate) async fn new(directory: &Path, chunks: u64, cache_bytes: u64) -> anyhow::Result<Self> {
        let pool = create_pool(&storage(directory)?, &PoolToml::new(POOL, false)).await?;
        let mut map = serve(directory, pool, Term(1), memory(cache_bytes)).await?;
        map.record(&Record::TermBegin { term: Term(1), node: Name::new("bench")? }).await?;
        map.create(map.volume, chunks, None).await?;
        map.snapshot().await?;
        Ok(map)
    }

    async fn create(
        &mut self,
        volume: VolumeId,
        chunks: u64,
        parent: Option<(VolumeId, Epoch)>,
    ) -> anyhow::Result<()> {
        self.record(&Record::VolumeCreate {
            id: volume,
            name: Name::new(volume.file_name())?,
            size_bytes: chunks * ChunkSize::THIN.bytes(),
            chunk: ChunkSize::THIN,
            origin: Origin::Pool,
            created: WallMillis(0),
            importer: None,
        })
        .await?;
        let from = if parent.is_some() { Epoch::FIRST } else { Epoch::FIRST.next() };
        self.record(&Record::VolumeThin { volume, from, parent }).await
    }

    /// How long a clone of the last snapshot takes to be durable; it is deleted again.
    pub(crate) async fn time_clone(&mut self, chunks: u64) -> anyhow::Result<Duration> {
        let volume = VolumeId::new(Term(1), 1).context("the second one")?;
        let last = self.state.youngest_live_snapshot(self.volume).context("there is one")?;
        let began = crate::now();
        self.create(volume, chunks, Some((self.volume, last))).await?;
        self.append().await?;
        let took = began.elapsed();
        self.record(&Record::VolumeDelete { volume }).await?;
        self.append().await?;
        Ok(took)
    }

    async fn record(&mut self, record: &Record) -> anyhow::Result<()> {
        self.state.apply(record)?;
        self.state.tidy();
        self.batch = record.encode_onto(std::mem::take(&mut self.batch));
        if self.batch.len() >= BATCH_BYTES {
            self.append().await?;
        }
        if self.bench.journal().wants_checkpoint() || self.state.wants_checkpoint() {
            self.checkpoint().await?;
        }
        Ok(())
    }

    async fn append(&mut self) -> anyhow::Result<()> {
        let prepared = self.bench.journal().prepare_segment(async || {}).await?;
        anyhow::ensure!(prepared == Prepared::Ready, "no space for the journal");
        self.bench.journal().append(std::mem::take(&mut self.batch)).await?;
        Ok(())
    }

    /// As a server does beside its work; here the work waits for it.
    pub(crate) async fn checkpoint(&mut self) -> anyhow::Result<()> {
        self.append().await?;
        let state = self.state.clone();
        let journal = self.bench.journal();
        anyhow::ensure!(self.bench.checkpoint(journal.position(), &state).await?, "no space");
        journal.prepare_segment(async || {}).await?;
        journal.reclaim(async || {}).await?;
        Ok(())
    }

    fn epoch(&self) -> Epoch {
        self.state.volume(self.volume).expect("made above").epoch
    }

    /// Durable when it returns.
    pub(crate) async fn snapshot(&mut self) -> anyhow::Result<()> {
        let (volume, epoch) = (self.volume, self.epoch());
        let size_bytes = self.state.volume(volume).context("made above")?.size_bytes;
        let name = Name::new(format!("s{epoch}"))?;
        let (created, token) = (WallMillis(0), RequestToken([0; 16]));
        self.record(&Record::SnapshotCreate { volume, epoch, name, size_bytes, created, token }).await?;
        self.append().await
    }

    async fn write(&mut self, ranges: Vec<ChunkRange>) -> anyhow::Result<()> {
        self.record(&Record::Raised { volume: self.volume, birth: self.epoch(), ranges }).await
    }

    pub(crate) async fn write_all(&mut self, chunks: u64) -> anyhow::Result<()> {
        for first in (0..chunks.div_ceil(CHUNKS_PER_MESSAGE_MAX)).map(|nth| nth * CHUNKS_PER_MESSAGE_MAX) {
            let count = CHUNKS_PER_MESSAGE_MAX.min(chunks - first);
            self.write(vec![ChunkRange { first: Chunk(first), count }]).await?;
        }
        Ok(())
    }

    /// So many chunks from the first to the last of `among`, evenly apart: no two make a run.
    pub(crate) async fn write_apart(&mut self, chunks: u64, among: u64) -> anyhow::Result<()> {
        let mut all = (0..chunks).map(|nth| ChunkRange::one(Chunk(nth * (among / chunks)))).peekable();
        while all.peek().is_some() {
            self.write(all.by_ref().take(32).collect()).await?;
        }
        Ok(())
    }

    pub(crate) async fn write_at_random(
        &mut self,
        chunks: u64,
        among: u64,
        snapshots: u64,
    ) -> anyhow::Result<()> {
        let mut random = Random(1);
        for _ in 0..snapshots {
            for _ in 0..(chunks / snapshots).div_ceil(32) {
                self.write((0..32).map(|_| ChunkRange::one(Chunk(random.below(among)))).collect()).await?;
            }
            self.snapshot().await?;
        }
        Ok(())
    }

    /// Another server, which has followed the journal, takes over; how long that takes.
    pub(crate) async fn hand_over(&mut self) -> anyhow::Result<Duration> {
        self.append().await?;
        let mut standby = Follower::new(&self.pool, StateReplay::within(self.memory, self.pool.id()));
        standby.advance().await?;
        let (start, term) = (crate::now(), Term(2000));
        let taken = take_over(&self.pool, term, standby, || Time(0)).await?;
        let time = start.elapsed();
        self.bench = Workbench::new(&self.pool, taken.journal);
        self.state = taken.replay.into_state();
        self.record(&Record::TermBegin { term, node: Name::new("bench")? }).await?;
        Ok(time)
    }

    /// Deletes every snapshot, durably.
    pub(crate) async fn delete_all(&mut self) -> anyhow::Result<()> {
        let epochs: Vec<Epoch> = self.state.snapshots(self.volume).map(|snapshot| snapshot.epoch).collect();
        for epoch in epochs {
            self.record(&Record::SnapshotDelete { volume: self.volume, epoch }).await?;
        }
        self.append().await
    }

    /// Takes out of the map what deleted snapshots held; how many chunks.
    pub(crate) async fn reap_all(&mut self) -> anyhow::Result<u64> {
        let mut freed = 0;
        while let Some(record) = self.state.next_reap(SLICE_VERSIONS) {
            if let Record::Reaped { dead, .. } = &record {
                freed += dead.iter().map(|run| run.range.count).sum::<u64>();
            }
            self.record(&record).await?;
        }
        Ok(freed)
    }

    /// What the pool takes, all of which is metadata.
    pub(crate) fn written_bytes(&self) -> anyhow::Result<u64> {
        let (mut bytes, mut directories) = (0, vec![self.directory.clone()]);
        while let Some(directory) = directories.pop() {
            for entry in std::fs::read_dir(directory)? {
                let (path, metadata) = {
                    let entry = entry?;
                    (entry.path(), entry.metadata()?)
                };
                if metadata.is_dir() {
                    directories.push(path);
                } else if path.file_name().is_some_and(|name| !name.to_string_lossy().starts_with("next-")) {
                    bytes += metadata.len();
                }
            }
        }
        Ok(bytes)
    }
}

/// Marsaglia's xorshift: the same writes every time.
pub(crate) struct Random(pub(crate) u64);

impl Random {
    pub(crate) fn below(&mut self, end: u64) -> u64 {
        self.0 ^= self.0 << 13;
        self.0 ^= self.0 >> 7;
        self.0 ^= self.0 << 17;
        self.0 % end
    }
}
