//! What a server authenticates its clients with, and which origins it adopts.

use std::path::{Path, PathBuf};

use anyhow::Context;
use csnap_control::node::NodeConfig;
use csnap_proto::Term;
use csnap_proto::message::operate::{Refusal, RefusalKind};
use csnap_storage::posix::directory;
use csnap_storage::{BLOCK_BYTES, Storage, StorageError};
use csnap_transport::Tls;
use csnap_transport::handshake::{Credentials, PoolSecret, SECRET_FILE};

use crate::sidefile::{self, Draft};
use crate::term::{Pool, names};

/// Loads the credentials while the server stands by. `None` if the pool has no secret yet.
pub(super) async fn credentials<S: Storage>(
    config: &NodeConfig,
    pool: &Pool<S>,
) -> anyhow::Result<Option<Credentials>> {
    if let Some(tls) = &config.tls {
        return Ok(Some(Credentials::Tls(Tls::load(tls).map_err(anyhow::Error::msg)?)));
    }
    hide_secret(config.pool.clone());
    read_secret(&pool.storage).await
}

async fn read_secret<S: Storage>(storage: &S) -> anyhow::Result<Option<Credentials>> {
    let content =
        sidefile::read(storage, SECRET_FILE, BLOCK_BYTES).await.context("cannot read the pool's secret")?;
    anyhow::ensure!(
        content.as_ref().is_none_or(|content| content.len() == BLOCK_BYTES),
        "the file `{SECRET_FILE}` in the pool is damaged; delete it, and csnap creates a new one"
    );
    Ok(content.map(|content| Credentials::Secret(PoolSecret::new(&content))))
}

/// Gives a pool its secret. Only a server that has taken over does this, so the secret never changes under one that serves.
pub(super) async fn create_secret<S: Storage>(pool: &Pool<S>, term: Term) -> anyhow::Result<Credentials> {
    let storage = &pool.storage;
    if let Some(credentials) = read_secret(storage).await? {
        return Ok(credentials);
    }
    let content = csnap_transport::os::draw::<BLOCK_BYTES>().to_vec();
    let created = async {
        let root = storage.open_dir(names::ROOT).await?;
        Draft::begin(storage, SECRET_FILE, term).await?.create(content).await?;
        storage.sync_dir(&root).await
    };
    match created.await {
        Err(StorageError::NoSpace { .. }) => {
            tracing::warn!("the pool is too full for a secret; its id stands in")
        }
        created => created.context("cannot create the pool's secret")?,
    }
    let id = || Credentials::Secret(PoolSecret::new(pool.id().to_string().as_bytes()));
    Ok(read_secret(storage).await?.unwrap_or_else(id))
}

/// A pool that was restored without its permissions would show the secret to every user.
fn hide_secret(pool: PathBuf) {
    tokio::task::spawn_blocking(move || {
        let Some(hidden) = directory::hide(&pool, SECRET_FILE) else { return };
        let now = hidden.map_or_else(|error| format!("and still can ({error})"), |()| "until now".to_owned());
        tracing::warn!(
            "other users could read {}/{SECRET_FILE} {now}; run chmod -R o= on the pool",
            pool.display()
        );
    });
}

/// Refuses an origin that the daemons may not write, or that is not below one of `dirs`.
pub(super) async fn check_origin(path: String, dirs: Option<Vec<PathBuf>>) -> Result<(), Refusal> {
    if let Some(dirs) = dirs {
        check_is_below(path.clone(), dirs).await?;
    }
    let reason = format!(
        "{path} cannot be written by csnap's daemons, which run as user {}",
        rustix::process::geteuid().as_raw()
    );
    match tokio::task::spawn_blocking(move || rustix::fs::access(&path, rustix::fs::Access::WRITE_OK)).await {
        Ok(Err(rustix::io::Errno::ACCESS)) => Err(Refusal::new(RefusalKind::Denied, reason)),
        _ => Ok(()),
    }
}

async fn check_is_below(path: String, dirs: Vec<PathBuf>) -> Result<(), Refusal> {
    let listed = dirs.iter().map(|dir| dir.display().to_string()).collect::<Vec<_>>().join(", ");
    let reason = format!("{path} is not below origin_dirs ([{listed}]) in the serving node's agent.toml");
    match tokio::task::spawn_blocking(move || is_below(Path::new(&path), &dirs)).await {
        Ok(true) => Ok(()),
        _ => Err(Refusal::new(RefusalKind::Denied, reason)),
    }
}

/// A link counts as what it leads to. Links in `/dev`, which only root makes, also count where they lie.
fn is_below(path: &Path, dirs: &[PathBuf]) -> bool {
    let link = path.parent().and_then(|parent| Some(parent.canonicalize().ok()?.join(path.file_name()?)));
    let device_link = link.filter(|link| link.starts_with("/dev") && !link.starts_with("/dev/shm"));
    let mut places = path.canonicalize().into_iter().chain(device_link);
    places
        .any(|place| dirs.iter().filter_map(|dir| dir.canonicalize().ok()).any(|dir| place.starts_with(dir)))
}
