//! The roots in a pool.
//!
//! ```text
//! keys/<root>.a, keys/<root>.b   two copies, each of one block
//! keys/by-default                new volumes are encrypted
//! ```
//!
//! A copy is overwritten in place, so that the former content is gone. Invariant: one copy is durable before the other is touched.

use std::collections::BTreeSet;

use csnap_pool::sidefile;
use csnap_pool::term::names::KEYS;
use csnap_proto::PoolId;
use csnap_storage::{Access, BLOCK_BYTES, Storage, StorageError};

use crate::{DataKey, Home, KeyError, KeyId, KeyLabel, Keyring, Result, Root, Secret, Succession, VolumeKey};

const BY_DEFAULT: &str = "keys/by-default";

fn paths(id: KeyId) -> [String; 2] {
    ["a", "b"].map(|copy| format!("{KEYS}/{id}.{copy}"))
}

/// `None` for a copy that is missing or damaged. One that cannot be read counts so too, unless the other is no better.
async fn copies<S: Storage>(storage: &S, id: KeyId) -> Result<[Option<Root>; 2]> {
    let (mut found, mut failure) = ([None, None], None);
    for (copy, path) in found.iter_mut().zip(paths(id)) {
        match sidefile::read(storage, &path, BLOCK_BYTES).await {
            Ok(bytes) => {
                *copy = bytes
                    .and_then(|bytes| String::from_utf8(bytes).ok()?.parse().ok())
                    .filter(|it: &Root| it.id == id)
            }
            Err(error) => failure = Some(error),
        }
    }
    failure.filter(|_| found == [None, None]).map_or(Ok(found), |error| Err(error.into()))
}

async fn find<S: Storage>(storage: &S, id: KeyId) -> Result<Option<Root>> {
    Ok(copies(storage, id).await?.into_iter().flatten().max_by_key(|root| root.revision))
}

pub async fn roots<S: Storage>(storage: &S) -> Result<Vec<Root>> {
    let (names, mut roots) = (sidefile::list(storage, KEYS).await?, Vec::new());
    for id in BTreeSet::from_iter(names.iter().filter_map(|name| name.split_once('.')?.0.parse().ok())) {
        roots.extend(find(storage, id).await?);
    }
    Ok(roots)
}

/// Writes the copies that differ from `root`, the worse one first.
pub async fn save<S: Storage>(storage: &S, root: &Root) -> Result<()> {
    let mut outdated = Vec::from_iter(copies(storage, root.id).await?.into_iter().zip(paths(root.id)));
    outdated.retain(|(copy, _)| copy.as_ref() != Some(root));
    outdated.sort_by_key(|(copy, _)| copy.as_ref().map(|it| it.revision));
    for (_, path) in outdated {
        let directory = sidefile::directory(storage, KEYS).await?;
        let file = match storage.create(&path).await {
            Err(StorageError::Exists { .. }) => storage.open(&path, Access::ReadWrite).await?,
            created => created?,
        };
        storage.write_and_sync(&file, 0, format!("{:\n<BLOCK_BYTES$}", root.to_string()).into()).await?;
        storage.sync_dir(&directory).await?;
    }
    Ok(())
}

/// Takes over the root of a volume from another pool.
pub async fn adopt<S: Storage>(storage: &S, pool: PoolId, root: &Root, keyring: &Keyring) -> Result<()> {
    let pools = [(pool, roots(storage).await?)];
    let own = Succession::of(&pools, keyring);
    let stays = |present: &&Root| present.id == root.id && !root.replaces(present, pool, keyring, &own);
    save(storage, pools[0].1.iter().find(stays).unwrap_or(root)).await
}

/// The root for a pool's new volumes. With a master key that the pool has not had, it is a new one.
pub async fn newest<S: Storage>(storage: &S, pool: PoolId, master: Option<&Secret>) -> Result<Option<Root>> {
    let mut own = roots(storage).await?;
    own.retain(|root| root.made_for.0 == pool);
    own.sort_by_key(|root| root.number);
    let Some(master) = master.filter(|master| own.iter().all(|root| root.made_for.1 != master.id())) else {
        return Ok(own.pop());
    };
    let root = Root::new(pool, own.last().map_or(0, |last| last.number.saturating_add(1)), master);
    save(storage, &root).await.map(|()| Some(root))
}

pub async fn key_of<S: Storage>(storage: &S, label: KeyLabel) -> Result<VolumeKey> {
    let [one, other] = paths(label.root);
    let lost = || {
        KeyError::Damaged(format!(
            "it is encrypted, and the pool has lost both {one} and {other}; restore one of them"
        ))
    };
    Ok(VolumeKey { label, root: find(storage, label.root).await?.ok_or_else(lost)? })
}

pub async fn unlock<S: Storage>(storage: &S, label: KeyLabel, home: &Home) -> Result<DataKey> {
    match key_of(storage, label).await?.open(&home.load()?) {
        // A change of the key may have ended between the two reads.
        Err(KeyError::Missing(_)) => key_of(storage, label).await?.open(&home.load()?),
        opened => opened,
    }
}

pub async fn encrypts_by_default<S: Storage>(storage: &S) -> Result<bool> {
    match storage.stat(BY_DEFAULT).await {
        Err(StorageError::NotFound { .. }) => Ok(false),
        found => Ok(found.map(|_| true)?),
    }
}

pub async fn encrypt_by_default<S: Storage>(storage: &S, is_on: bool) -> Result<()> {
    let directory = sidefile::directory(storage, KEYS).await?;
    match if is_on { storage.create(BY_DEFAULT).await.map(drop) } else { storage.unlink(BY_DEFAULT).await } {
        Ok(()) | Err(StorageError::Exists { .. } | StorageError::NotFound { .. }) => {
            Ok(storage.sync_dir(&directory).await?)
        }
        Err(error) => Err(error.into()),
    }
}
