//! What a pool says of itself, which nothing else repeats: whether hosts share it, and its defaults.

use std::path::{Path, PathBuf};

use anyhow::{Context, bail, ensure};
use csnap_proto::message::local::{FromAgent, ToAgent};
use csnap_proto::{ChunkSize, Feature, PoolId};
use csnap_server::term::{Pool, PoolToml};
use csnap_storage::posix::probe::{self, Report};
use csnap_storage::posix::{Backend, PosixStorage, directory};

use crate::agents;
use crate::args::Layout;
use crate::failure::fail;
use crate::operator::draw;

/// Smallest unit of I/O past the page cache, bytes.
const SECTOR_BYTES: u64 = 512;

/// Opens the pool at `path`, past the page cache if it says that hosts share it.
pub(crate) async fn open(path: &Path) -> anyhow::Result<Pool<PosixStorage>> {
    // The storage's futures are of one thread.
    let opening = csnap_server::shell::open_pool_at(path, Backend::Auto);
    let opened = tokio::task::LocalSet::new().run_until(opening).await;
    opened.with_context(|| format!("pool {}", path.display()))
}

/// Creates a pool's directory, closed to other users, unless it exists. Its parents get the usual mode.
pub(crate) fn create_directory(path: &Path) -> anyhow::Result<()> {
    directory::create(path).with_context(|| format!("cannot create {}", path.display()))
}

/// Refuses a value of `--pool` that is not a directory.
pub(crate) fn expect_directory(path: &Path) -> anyhow::Result<()> {
    ensure!(
        directory::exists(path),
        "{} is not a directory; --pool names the directory of a pool",
        path.display()
    );
    Ok(())
}

/// Tests the file system of the directory `path`.
pub(crate) fn probe(path: &Path, shared: bool) -> anyhow::Result<Report> {
    probe::probe(path, shared).with_context(|| format!("cannot probe {}", path.display()))
}

/// The settings of a new pool in the directory `path`, and what its file system can do. Fails if it cannot hold the pool.
pub(crate) fn plan(path: &Path, shared: bool) -> anyhow::Result<(PoolToml, Report)> {
    let report = probe(path, shared)?;
    if let Some(why) = report.refusal() {
        bail!("{why}");
    }
    Ok((PoolToml::for_storage(PoolId(draw()?), shared, report.capabilities), report))
}

/// Where the pool of the node is whose agent listens here.
pub(crate) async fn path_of(agent: &Path) -> anyhow::Result<PathBuf> {
    match agents::ask(agent, ToAgent::Pool, agents::ANSWER_WITHIN).await? {
        FromAgent::Pool { path } => Ok(path.into()),
        FromAgent::Failed { reason } => bail!("{reason}"),
        _ => bail!("the agent did not report the pool's path"),
    }
}

/// Fails unless the pool of this agent's node has [`Feature::Policies`].
pub(crate) async fn require_policies(agent: &Path) -> anyhow::Result<()> {
    ensure!(
        open(&path_of(agent).await?).await?.toml.features.has(Feature::Policies),
        "the pool lacks the feature \"policies\"; run csnap pool upgrade"
    );
    Ok(())
}

/// Chunk size of a new volume: `wanted`, or the pool's own, or the one of thin volumes. Its size is checked on the way.
pub(crate) async fn chunk_for(
    agent: &Path,
    wanted: Option<ChunkSize>,
    layout: Layout,
    size_bytes: u64,
) -> anyhow::Result<ChunkSize> {
    let pool = open(&path_of(agent).await?).await?;
    check_size(pool.toml.shared, size_bytes)?;
    let default = match layout {
        Layout::InPlace => ChunkSize::from_bytes(pool.toml.chunk_bytes),
        Layout::Thin => Some(ChunkSize::THIN),
    };
    wanted.or(default).context("an open pool has a checked chunk size")
}

/// The smallest valid size of a volume that holds `length` bytes.
pub(crate) fn size_for(shared: bool, length: u64) -> u64 {
    if shared { length.next_multiple_of(SECTOR_BYTES) } else { length }
}

/// Hosts that share a pool read and write past their page caches, whole sectors.
pub(crate) fn check_size(shared: bool, size_bytes: u64) -> anyhow::Result<()> {
    if shared && !size_bytes.is_multiple_of(SECTOR_BYTES) {
        let next = size_bytes.next_multiple_of(SECTOR_BYTES);
        fail!(
            Invalid,
            "in a shared pool the volume size must be a multiple of {SECTOR_BYTES} bytes; the next valid \
             size is {next}"
        );
    }
    Ok(())
}
