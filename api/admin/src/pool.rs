//! Opens, probes and creates pools.

use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Context, bail, ensure};
use csnap_pool::check::served_by;
use csnap_pool::term::{Pool, PoolError, PoolToml, create_pool, names, open_pool};
use csnap_proto::PoolId;
use csnap_proto::message::local::{FromAgent, ToAgent};
use csnap_storage::pool::{Location, PoolStorage, is_directory};
use csnap_storage::posix::probe::{self, Report, Verdict};
use csnap_storage::posix::{Backend, PosixOptions, directory};
use csnap_storage::rados::{self, RadosStorage};
use csnap_storage::replicated::ReplicatedStorage;
use csnap_transport::os::draw;

use super::agents;
use super::process::notice;
use super::stores::Stores;
use crate::error::fail;

/// Smallest unit of I/O past the page cache, bytes.
const SECTOR_BYTES: u64 = 512;

/// Opens the pool at `path`, past the page cache if it says that hosts share it.
pub async fn open(path: &Path) -> anyhow::Result<Pool<PoolStorage>> {
    let opened = csnap_pool::open_any_pool(path, Backend::Auto).await;
    opened.with_context(|| format!("pool {}", path.display()))
}

/// Refuses an address that is malformed, or that this host has no library for.
pub fn check_address(path: &Path) -> anyhow::Result<()> {
    match Location::of(path)
        .and_then(|at| if matches!(at, Location::Rados(_)) { rados::load_library() } else { Ok(()) })
    {
        Err(why) => fail!(Invalid, "pool {}: {why}", path.display()),
        Ok(()) => Ok(()),
    }
}

/// A directory as an absolute path, or an address as it is.
pub fn absolute(path: &Path) -> anyhow::Result<PathBuf> {
    check_address(path)?;
    Ok(if is_directory(path) { std::path::absolute(path)? } else { path.to_owned() })
}

/// Whether a file that exists lies in the pool.
pub fn contains(pool: &Path, file: &Path) -> anyhow::Result<bool> {
    Ok(is_directory(pool) && directory::contains(pool, file)?)
}

/// Also true of a copy that has a replica's notes, because a server would not adopt those.
fn is_replica(path: &Path) -> bool {
    is_directory(path)
        && (directory::exists(&path.join(csnap_control::store::PRIVATE))
            || contains(path, &path.join(csnap_storage::replicated::shown_notes::PATH)).unwrap_or(false))
}

/// For whatever would run a server on `path`.
pub fn check_is_no_replica(path: &Path) -> anyhow::Result<()> {
    if is_replica(path) {
        fail!(
            Invalid,
            "this is a store's replica; use its pool as replicated://HOST:PORT, or copy its volumes out with csnap salvage"
        );
    }
    Ok(())
}

/// Opens the storage at `path` for a new pool. A directory is created, closed to other users.
pub async fn open_for_creation(path: &Path, shared: bool) -> anyhow::Result<PoolStorage> {
    check_address(path)?;
    check_is_no_replica(path)?;
    if is_directory(path) {
        directory::create(path).with_context(|| format!("cannot create {}", path.display()))?;
    }
    Ok(PoolStorage::open(path, PosixOptions { shared, ..PosixOptions::default() }).await?)
}

/// Creates a pool in `storage`, which lies at `path`, unless that cannot hold it. Also returns what the storage can do.
pub async fn create(
    storage: &PoolStorage,
    path: &Path,
    shared: bool,
) -> anyhow::Result<(Pool<PoolStorage>, Report)> {
    let shared = shared || !is_directory(path);
    let report = probe(path, shared).await?;
    if let Some(why) = report.refusal() {
        bail!("{why}");
    }
    // In an existing pool, a new list of processes would lack those that run.
    if let PoolStorage::Rados(rados) = storage
        && matches!(open_pool(storage).await, Err(PoolError::NotAPool | PoolError::HalfMade))
    {
        rados.prepare().await?;
    }
    let toml = PoolToml::for_storage(PoolId(draw()), shared, report.capabilities);
    Ok((create_pool(storage, &toml).await?, report))
}

/// Creates a pool, and says what its storage lacks. Returns its id, and whether it is shared.
pub async fn create_at(path: &Path, shared: bool) -> anyhow::Result<(PoolId, bool)> {
    check_address(path)?;
    let created = async { create(&open_for_creation(path, shared).await?, path, shared).await };
    let (made, report) = created.await.with_context(|| format!("pool {}", path.display()))?;
    for row in &report.rows {
        if let Verdict::Missing(instead) = &row.verdict {
            notice(format_args!("this file system lacks \"{}\": {instead}", row.property));
        }
    }
    if shared && report.mount.kind == "fuse.glusterfs" {
        notice(format_args!("if you have not yet, {}", report.mount.coherence_cure()));
    }
    if !shared && report.mount.is_networked() {
        notice(format_args!("only one host may use this pool; for several hosts, create it with --shared"));
    }
    Ok((made.id(), made.toml.shared))
}

/// Creates the pool, finishes a half-created one, or checks that this version can use the existing one.
pub async fn create_unless_present(path: &Path) -> anyhow::Result<()> {
    let made = async {
        let storage = open_for_creation(path, false).await?;
        if matches!(open_pool(&storage).await, Err(PoolError::NotAPool | PoolError::HalfMade)) {
            match create(&storage, path, false).await {
                Err(error) if error.downcast_ref() != Some(&PoolError::Exists) => return Err(error),
                _ => {}
            }
        }
        anyhow::Ok(open_pool(&storage).await?)
    };
    made.await.map(drop).with_context(|| format!("pool {}", path.display()))
}

/// Refuses a value of `--pool` that names nothing.
pub fn expect_location(path: &Path) -> anyhow::Result<()> {
    ensure!(
        !is_directory(path) || directory::exists(path),
        "{} is not a directory; --pool names the directory of a pool",
        path.display()
    );
    ensure!(
        !is_replica(path) || directory::exists(&path.join(names::HEADS)),
        "{} is the replica of a store that runs, has crashed, or has writes that no leader confirmed; start the stores and pass --pool replicated://ADDRESS, or, if the other replicas are lost, first run csnap store recover",
        path.display()
    );
    check_address(path)
}

/// Refuses a RADOS or replicated pool that is in use. For a directory, the lock on the server's gate shows that.
pub async fn expect_unused(storage: &PoolStorage, path: &Path) -> anyhow::Result<()> {
    let is_used = match (storage, Stores::of_pool(path)) {
        (PoolStorage::Rados(storage), _) => storage.has_servers().await?,
        // This process is one of the clients.
        (_, Some(stores)) => stores.survey().await.0.is_ok_and(|view| view.clients > 1),
        _ => false,
    };
    if is_used { in_use(path) } else { Ok(()) }
}

/// Refuses a pool that another cluster serves. Two lock managers would each anoint a server.
pub async fn expect_unserved(path: &Path) -> anyhow::Result<()> {
    let pool = open(path).await?;
    expect_unused(&pool.storage, path).await?;
    // A server that was just killed holds its lock until it has exited.
    for _ in 0..20 {
        // The server that takes over explains a damaged pool better.
        if !matches!(served_by(&pool).await, Ok(Some(_))) {
            return Ok(());
        }
        tokio::time::sleep(Duration::from_millis(100)).await;
    }
    in_use(path)
}

fn in_use(path: &Path) -> anyhow::Result<()> {
    fail!(Busy, "pool {} is in use; stop the agents on all nodes first", path.display())
}

/// Tests the file system of the directory `path`, or the storage at that address.
pub async fn probe(path: &Path, shared: bool) -> anyhow::Result<Report> {
    check_address(path)?;
    let probed = match Location::of(path).map_err(anyhow::Error::msg)? {
        // Each store has tested its own file system.
        Location::Replicated(address) => {
            let opened = ReplicatedStorage::open(&address).await;
            opened
                .map(|_| Report::of_driver("replicated", Vec::new(), ReplicatedStorage::CAPABILITIES))
                .map_err(Into::into)
        }
        Location::Rados(address) => {
            async { anyhow::Ok(RadosStorage::open(&address, 1).await?.report().await?) }.await
        }
        Location::Directory => probe::probe(path, shared).map_err(Into::into),
    };
    probed.with_context(|| format!("cannot probe {}", path.display()))
}

/// The location of the pool of this agent's node.
pub async fn path_of(agent: &Path) -> anyhow::Result<PathBuf> {
    match agents::ask(agent, ToAgent::Pool, agents::LAST_RESORT_WITHIN).await? {
        FromAgent::Pool { path } => Ok(path.into()),
        FromAgent::Failed { reason } => bail!("{reason}"),
        _ => bail!("the agent did not report the pool's path"),
    }
}

/// The smallest valid size of a volume that holds `length` bytes.
pub fn size_for(shared: bool, length: u64) -> u64 {
    if shared { length.next_multiple_of(SECTOR_BYTES) } else { length }
}

/// Hosts that share a pool read and write past their page caches, whole sectors.
pub fn check_size(shared: bool, size_bytes: u64) -> anyhow::Result<()> {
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
