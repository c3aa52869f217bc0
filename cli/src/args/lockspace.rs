//! The command line of `csnap lockspace`.

use std::net::SocketAddr;

use clap::{Args, Subcommand};
use csnap::Name;

use super::at::At;

/// What to do with lockspaces, and where.
#[derive(Debug, Args)]
#[command(mut_arg("lockd", |arg| arg.global(true).alias("at")))]
pub(crate) struct Lockspaces {
    #[command(flatten)]
    pub(crate) at: At,
    #[command(subcommand)]
    pub(crate) action: Action,
}

#[derive(Debug, Subcommand)]
pub(crate) enum Action {
    /// List the group's lockspaces.
    #[command(visible_alias = "ls")]
    List,
    /// Create a lockspace.
    Create {
        /// Name of the new lockspace.
        name: Name,
        /// Succeed without a change if the group has a lockspace of that name, in any state.
        #[arg(long)]
        if_not_exists: bool,
    },
    /// Migrate a lockspace, with its sessions, locks and keys, to another lockd group.
    Migrate {
        /// Lockspace to migrate.
        name: Name,
        /// Client addresses of the destination group's lockds.
        #[arg(long, required = true, value_delimiter = ',', value_name = "ADDR[,ADDR…]", value_parser = csnap_admin::hosts::socket_address)]
        to: Vec<SocketAddr>,
    },
    /// Abort a migration, unless the lockspace is already forwarded.
    Abort {
        /// Lockspace that is being migrated.
        name: Name,
    },
    /// Activate a fully imported lockspace whose source group is permanently lost.
    Activate {
        /// Lockspace to activate.
        name: Name,
        /// Confirm that no lockd of the source group will ever run again. Required.
        #[arg(long)]
        source_is_lost: bool,
    },
    /// Discard the imported copy of a lockspace that its source group still serves.
    Discard {
        /// Lockspace to discard.
        name: Name,
        /// Confirm that the source group serves the lockspace. Required.
        #[arg(long)]
        source_serves: bool,
    },
}
