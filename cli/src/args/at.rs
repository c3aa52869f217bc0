//! The options that say which lockds and which lockspace a command uses.

use std::path::Path;

use clap::Args;
use csnap::Name;
use csnap_admin::{hosts, lockds};
use csnap_lockd::client::Lockds;
use csnap_transport::Address;

/// The option of every command that talks to lockd.
#[derive(Clone, Debug, Default, Args)]
pub(crate) struct At {
    /// Addresses of the lockds, each HOST:PORT or unix:/PATH. By default they are found under --dir.
    #[arg(long = "lockd", env = "CSNAP_LOCKD", value_name = "ADDRESS,…", value_delimiter = ',', value_parser = hosts::address)]
    lockd: Option<Vec<Address>>,
}

impl At {
    pub(crate) fn find(&self, dir: &Path) -> anyhow::Result<Lockds> {
        lockds::find(dir, self.lockd.as_deref().unwrap_or_default())
    }
}

/// The option of commands about what is in a lockspace.
#[derive(Clone, Debug, Default, Args)]
pub(crate) struct In {
    /// Lockspace to use. The default is `default`, which csnap itself uses.
    #[arg(long = "space", env = "CSNAP_LOCKSPACE", value_name = "NAME")]
    pub(crate) space: Option<Name>,
}
