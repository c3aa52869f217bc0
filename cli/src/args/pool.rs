//! The command line of `csnap pool`.

use std::path::PathBuf;

use clap::Subcommand;
use csnap::Name;
use csnap_admin::PoolName;

#[derive(Debug, Subcommand)]
pub(crate) enum Pool {
    /// Add a further pool to the cluster, and wait until it serves.
    ///
    /// Every host can attach its volumes. Other commands choose it with --pool-name. After an interruption, repeat the command.
    Add {
        /// Up to 24 letters, digits, hyphens and underscores.
        name: PoolName,
        /// A directory that every host has mounted at this path, or `rados://[USER@]CEPH_POOL/NAME`. It is created unless it is a shared
        /// pool already.
        #[arg(long, value_name = "PATH", required_unless_present = "replicated")]
        pool: Option<PathBuf>,
        /// Keep replicas in this directory, on the hosts' own disks. It must be empty, and must exist unless it lies on a disk of its own.
        #[arg(long, value_name = "DIR", conflicts_with = "pool")]
        replicated: Option<PathBuf>,
        /// The one to five hosts that get a replica, separated by commas. In a cluster of up to three hosts, the default is all.
        #[arg(long, value_name = "NODES", value_delimiter = ',', conflicts_with = "pool")]
        hosts: Vec<Name>,
    },
    /// List the cluster's pools, with their replicas and their space.
    #[command(visible_alias = "ls")]
    List,
    /// Take an empty pool out of the cluster.
    ///
    /// Refused while the pool has volumes, also in its trash. A pool that is down may have volumes, so its removal needs --force. Its directories stay. The pool `default` cannot be removed; if it has lost all
    /// its replicas, `csnap pool add default` begins it again.
    #[command(visible_alias = "rm")]
    Remove {
        /// The pool's name.
        name: PoolName,
        #[command(flatten)]
        consent: super::consent::Consent,
    },
    /// Create a pool in an empty directory, in Ceph, or on new stores.
    ///
    /// `csnap up`, `csnap cluster init` and `csnap pool add` create their pools themselves.
    Create {
        /// The directory, which every node that uses the pool must mount; `rados://[USER@]CEPH_POOL/NAME`; or `replicated://HOST:PORT,…`.
        path: PathBuf,
        /// Allow several hosts to use the pool. All I/O then bypasses the page cache. RADOS and replicated pools are always shared.
        #[arg(long)]
        shared: bool,
        /// Succeed without a change if the directory holds a pool.
        #[arg(long)]
        if_not_exists: bool,
    },
    /// Test whether a directory's file system can hold a pool.
    ///
    /// Prints one row for each property that csnap uses: works; missing, and what csnap does instead; or fatal, and the cure.
    /// Exits with status 1 if a row is fatal. The tests use temporary files, and may run on a pool that is in use.
    Probe {
        /// An existing directory, a pool, or a rados:// or replicated:// address.
        path: PathBuf,
    },
    /// Enable the features of this release in the running pools.
    ///
    /// Refused while an agent or exporter of an older release runs. Older releases cannot use the pools afterwards.
    /// Guests are not interrupted.
    Upgrade,
}
