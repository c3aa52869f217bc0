//! A pool on a shared file system or in Ceph, as one host sees it.

use std::path::Path;

use anyhow::Context;
use csnap::Code;
use csnap_admin::installed::Installed;
use csnap_admin::{code_of, fail, pool};
use csnap_server::term::names;
use csnap_storage::Storage;
use csnap_storage::pool::is_directory;
use csnap_storage::posix::directory;

use super::files::{self, PUBLIC};

/// The id of the shared pool at `path`, which is created if need be.
pub(crate) async fn open_or_create(path: &Path) -> anyhow::Result<String> {
    if let Some(parent) = path.parent().filter(|parent| parent.is_absolute() && !directory::exists(parent)) {
        fail!(
            NotFound,
            "{} does not exist; mount the shared file system on this host first",
            parent.display()
        );
    }
    pool::check_is_no_replica(path).with_context(|| format!("pool {}", path.display()))?;
    match pool::open(path).await {
        Ok(pool) if pool.toml.shared => Ok(pool.id().to_string()),
        Ok(_) => fail!(
            Invalid,
            "the pool {} was created without --shared, so only one host can use it; choose a new directory",
            path.display()
        ),
        Err(_) => Ok(pool::create_at(path, true).await?.0.to_string()),
    }
}

/// Refuses a pool that another cluster serves. The two servers would depose each other, and give one volume to two guests.
pub(crate) async fn check_is_unserved(path: &Path) -> anyhow::Result<()> {
    match pool::expect_unserved(path).await {
        Err(error) if code_of(&error) == Code::Busy => fail!(
            Busy,
            "another cluster serves the pool {}; choose another place, or stop that cluster's agents first",
            path.display()
        ),
        checked => checked,
    }
}

/// Returns whether no server has ever run on the pool, which then has only the term that created it.
pub(crate) async fn check(path: &Path, id: &str) -> anyhow::Result<bool> {
    let cure = if is_directory(path) {
        "mount the shared file system at the same path as on the other hosts"
    } else {
        "use the same Ceph cluster as the other hosts"
    };
    let pool = pool::open(path).await.with_context(|| format!("cannot find the cluster's pool ({cure})"))?;
    if pool.id().to_string() != id {
        fail!(Invalid, "{} holds another pool than the cluster's; {cure}", path.display());
    }
    if let Some(why) = pool::probe(path, true).await?.refusal() {
        fail!(Invalid, "this host cannot use the pool {}: {why}", path.display());
    }
    Ok(tokio::task::LocalSet::new().run_until(pool.storage.list(names::TERMS)).await?.len() <= 1)
}

/// Makes the agent refuse any other pool at that path, such as one beneath the mount point. A replicated pool has no `id`.
pub(crate) fn remember(layout: &Installed, id: &str) -> anyhow::Result<()> {
    if !id.is_empty() {
        files::write(&layout.pool_id_file(), &format!("{id}\n"), PUBLIC, None)?;
    }
    Ok(())
}

/// The first host gives the new pool to the service user. The others must have the same id for that user.
pub(crate) fn give(pool: &Path, is_unused: bool, uid: u32, gid: u32) -> anyhow::Result<()> {
    match directory::owner(pool)? {
        owner if owner == uid => Ok(()),
        0 if is_unused => directory::give(pool, uid, gid)
            .with_context(|| format!("cannot give {} to the user csnap", pool.display())),
        owner => fail!(
            Denied,
            "{} belongs to user id {owner}, but the services run as csnap, id {uid}; give that user the same id on every host, and make it the pool's owner",
            pool.display()
        ),
    }
}
