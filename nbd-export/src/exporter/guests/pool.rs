//! Which pool the exporter serves, and which features that pool has.

use csnap_client::ClientConfig;
use csnap_proto::{Feature, Features};
use csnap_storage::pool::PoolStorage;
use csnap_storage::{Access, Storage};
use serde::Deserialize;

const SETTINGS_BYTES_MAX: usize = 64 << 10;

#[derive(Clone, Debug, Deserialize)]
pub(crate) struct Pool {
    pub(super) id: String,
    #[serde(default)]
    features: Vec<String>,
    /// Of a replicated pool. A recovery changes it, and fences this process.
    #[serde(skip)]
    pub(super) group: Option<u64>,
    #[serde(skip)]
    pub(super) are_writes_durable: bool,
}

impl Pool {
    pub(crate) async fn read(config: &ClientConfig) -> anyhow::Result<Self> {
        let storage = PoolStorage::open_briefly(&config.pool, false).await?;
        let file = storage.open("pool.toml", Access::Read).await?;
        let mut pool: Self =
            toml::from_str(str::from_utf8(&storage.read(&file, 0, SETTINGS_BYTES_MAX).await?)?)?;
        if let PoolStorage::Replicated(stores) = &storage {
            pool.group = stores.group();
        }
        pool.are_writes_durable = storage.capabilities().keeps_notes();
        Ok(pool)
    }

    pub(crate) fn features(&self) -> Features {
        self.features.iter().filter_map(|name| Feature::named(name)).fold(Features::NONE, Features::with)
    }

    /// Only a replicated pool has a group.
    pub(super) fn is(&self, (id, group): &(String, Option<u64>)) -> bool {
        self.id == *id && self.group.zip(*group).is_none_or(|(now, then)| now == then)
    }
}
