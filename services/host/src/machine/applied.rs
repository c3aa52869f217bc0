//! `applied.json`

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::path::PathBuf;

use csnap_admin::PoolName;
use csnap_admin::installed::Installed;
use csnap_proto::Name;
use serde::{Deserialize, Serialize};

use super::files::{self, Addresses, PUBLIC};
use crate::core::service::Service;

/// How far this host has followed the record.
#[derive(Default, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct Applied {
    /// Of the first pool, and of the further ones.
    pub(crate) addresses: Option<Addresses>,
    pub(crate) pools: BTreeMap<PoolName, Addresses>,
    /// Pools whose files may have other addresses than those above.
    pub(crate) outdated: BTreeSet<PoolName>,
    pub(crate) resolved: BTreeMap<Name, IpAddr>,
    /// Daemons whose file may have changed since they started. Saved before the change.
    pub(crate) restarts: BTreeSet<String>,
    /// Services whose directory has data that their group no longer counts on.
    pub(crate) obsolete: BTreeSet<Service>,
    /// The last recovery in which this host has begun each service again, and the last that each agent has followed.
    pub(crate) recovered: BTreeMap<Service, u64>,
    pub(crate) followed_recovery: BTreeMap<PoolName, u64>,
}

impl Applied {
    fn file(layout: &Installed) -> PathBuf {
        layout.config.join("applied.json")
    }

    pub(crate) fn addresses_of(&mut self, pool: PoolName) -> Option<&mut Addresses> {
        if pool.is_first() { self.addresses.as_mut() } else { self.pools.get_mut(&pool) }
    }

    /// Whether the pool's files have these addresses.
    pub(crate) fn has(&mut self, wanted: &Addresses) -> bool {
        !self.outdated.contains(&wanted.pool) && self.addresses_of(wanted.pool).is_some_and(|it| it == wanted)
    }

    pub(crate) fn set_addresses(&mut self, new: Addresses) {
        self.outdated.remove(&new.pool);
        if new.pool.is_first() { self.addresses = Some(new) } else { drop(self.pools.insert(new.pool, new)) }
    }

    pub(crate) fn mark_all_obsolete(layout: &Installed) -> anyhow::Result<()> {
        let mut applied = Self::read(layout);
        applied.obsolete.extend(files::services(layout));
        applied.write(layout)
    }

    pub(crate) fn read(layout: &Installed) -> Self {
        files::read_json(&Self::file(layout)).unwrap_or_default()
    }

    pub(crate) fn write(&self, layout: &Installed) -> anyhow::Result<()> {
        files::write(&Self::file(layout), &serde_json::to_string_pretty(self)?, PUBLIC, None).map(drop)
    }
}
