//! The pools of a cluster. Each has its own agents, server and volumes, so a handle on a pool is a [`Cluster`] too.

use crate::cluster::Cluster;
use crate::error::{Result, fail};
use csnap_admin::PoolName;
use csnap_admin::installed::Installed;

impl Cluster {
    /// The name of this handle's pool. That of a cluster's first pool is `default`.
    #[must_use]
    pub fn pool_name(&self) -> String {
        self.own_pool().to_string()
    }

    #[doc(hidden)]
    pub fn own_pool(&self) -> PoolName {
        Installed::running_in(self.dir()).map_or(PoolName::FIRST, |node| node.pool)
    }

    /// A handle on each pool of the cluster: the first one, and then the others by name. Asks no daemon.
    #[must_use]
    pub fn pools(&self) -> Vec<Self> {
        match Installed::running_in(self.dir()) {
            Some(node) => node.pools().into_iter().map(|pool| self.at(pool.run)).collect(),
            None => vec![self.clone()],
        }
    }

    /// A handle on the pool of this name.
    ///
    /// ```
    /// let cluster = csnap::Cluster::new("/nowhere");
    /// assert!(cluster.pool("default").is_ok());
    /// assert_eq!(cluster.pool("ssd").unwrap_err().code(), csnap::Code::NotFound);
    /// ```
    pub fn pool(&self, name: &str) -> Result<Self> {
        let all = self.pools();
        match all.iter().find(|pool| pool.pool_name() == name) {
            Some(pool) => Ok(pool.clone()),
            None => {
                let names = Vec::from_iter(all.iter().map(Self::pool_name)).join(", ");
                fail!(NotFound, "this host has no pool named {name:?}; it has {names}")
            }
        }
    }
}
