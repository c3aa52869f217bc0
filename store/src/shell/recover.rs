//! `csnap store recover`, on the host of a stopped store.

use std::time::UNIX_EPOCH;

use anyhow::{Context, bail};
use csnap_storage::posix::{PosixOptions, PosixStorage};
use tokio::time::{Instant, sleep};

use super::{LOCK_WITHIN, StoreConfig};
use crate::core::TICK;
use crate::disk::{DiskError, Remains, Survivor};

/// A replica that is locked and read, and whose data is not changed yet.
pub struct Recovery {
    survivor: Survivor<PosixStorage>,
    config: StoreConfig,
}

impl Recovery {
    /// Reads the replica.
    ///
    /// # Errors
    /// One line for people, if its store runs or there is nothing to recover from.
    pub async fn prepare(config: StoreConfig) -> anyhow::Result<Self> {
        let dir = config.dir.display();
        let storage = PosixStorage::open(&config.dir, PosixOptions::default())?;
        let until = Instant::now() + LOCK_WITHIN;
        let opened = loop {
            match Box::pin(Survivor::open(
                storage.clone(),
                &config.node,
                crate::shell::config::sizes(&config),
            ))
            .await
            {
                Err(DiskError::InUse) if Instant::now() < until => sleep(TICK).await,
                opened => break opened,
            }
        };
        match opened {
            Ok(Some(survivor)) => Ok(Self { survivor, config }),
            Ok(None) => bail!("{dir} holds no complete copy of a pool; recover from another replica"),
            Err(DiskError::InUse) => bail!("the store of {} is running; stop it first", config.node),
            Err(damage @ DiskError::Damaged(_)) => bail!("{dir}: {damage}; recover from another replica"),
            Err(error) => bail!("{dir}: {error}"),
        }
    }

    /// What the pool would go on from.
    #[must_use]
    pub fn remains(&self) -> Remains {
        self.survivor.remains()
    }

    /// Makes the replica the only member of a new group.
    ///
    /// # Errors
    /// If the disk fails. The recovery can then be repeated.
    pub async fn run(self) -> anyhow::Result<()> {
        let (group, now) = (getrandom::u64()?.max(1), UNIX_EPOCH.elapsed().unwrap_or_default().as_secs());
        let recovered = Box::pin(self.survivor.recover(group, now, self.config.address())).await;
        recovered.with_context(|| self.config.dir.display().to_string())
    }
}
