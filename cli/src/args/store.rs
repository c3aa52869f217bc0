//! `csnap store`: the daemon with `--config`, an operator's commands without.

use std::net::SocketAddr;
use std::path::PathBuf;

use clap::{Args, Subcommand};
use csnap_proto::Name;

use super::daemon::Daemon;

#[derive(Debug, Args)]
#[command(subcommand_negates_reqs = true, arg_required_else_help = true)]
pub(crate) struct Store {
    /// Run a store with this configuration file, store.toml.
    #[arg(long, required = true)]
    config: Option<PathBuf>,
    /// Exit as soon as the process with this pid exits.
    #[arg(long, hide = true, requires = "config")]
    supervisor_pid: Option<u32>,
    #[command(subcommand)]
    pub(crate) action: Option<StoreAction>,
}

impl Store {
    pub(crate) fn daemon(&self) -> Option<Daemon> {
        Some(Daemon {
            config: self.config.clone()?,
            supervisor_pid: self.supervisor_pid,
            resolved: None,
            take_over: None,
        })
    }
}

#[derive(Debug, Args)]
pub(crate) struct StoresAt {
    /// The pool, as `replicated://HOST:PORT,…`. By default it is found under --dir.
    #[arg(long)]
    pub(crate) pool: Option<PathBuf>,
}

#[derive(Debug, Subcommand)]
pub(crate) enum StoreAction {
    /// Show the replicas: their states, their lag, and the progress of a resync.
    Show {
        #[command(flatten)]
        at: StoresAt,
    },
    /// Add a replica.
    ///
    /// Its store must run, with an empty directory. It gets a full copy in the background, and counts for the quorum once that is
    /// complete. A node that only has a new disk needs no command.
    Add {
        /// The new store's node name and address.
        #[arg(value_name = "NODE=HOST:PORT", value_parser = parse_replica)]
        replica: (Name, SocketAddr),
        #[command(flatten)]
        at: StoresAt,
    },
    /// Remove a replica.
    ///
    /// Its store and its directory are left alone; stop and delete them afterwards.
    #[command(visible_alias = "rm")]
    Remove {
        /// Its node.
        node: Name,
        #[command(flatten)]
        at: StoresAt,
    },
    /// Make another replica the leader.
    Move {
        /// Its node.
        node: Name,
        #[command(flatten)]
        at: StoresAt,
    },
    /// Move this host's replica to a new disk.
    ///
    /// Mount the disk first, and add it to /etc/fstab. The replica is filled from the others while guests run, so the old disk may be
    /// dead. The only replica of a pool is copied instead, and its guests must be stopped. The old files stay, in lost+found
    /// below the old directory.
    MoveDisk {
        /// The replica's new directory, which must be empty. It may be the present one, if a new disk is mounted there.
        #[arg(value_name = "DIR")]
        to: PathBuf,
        #[command(flatten)]
        consent: super::consent::Consent,
    },
    /// List the last entries of a replica's journal, with their states.
    ///
    /// An entry is `uncommitted` while it is only in the journal, `in-progress` while it is applied to the data files, then
    /// `waiting-for-sync`, and `committed` once it is synced there. One that a new leader has replaced is `invalid`.
    Journal {
        /// The replica's node. The default is the leader.
        node: Option<Name>,
        /// How many entries to list, at most.
        #[arg(long, default_value_t = 20, value_parser = clap::value_parser!(u32).range(1..=100_000))]
        count: u32,
        #[command(flatten)]
        at: StoresAt,
    },
    /// Read every block on every replica, repair wrong checksums, and compare the replicas.
    ///
    /// Guests can go on running. Fails if damage remains, if the replicas differ, or if one is away.
    Scrub {
        #[command(flatten)]
        at: StoresAt,
    },
    /// Bring the pool back from one replica, after a majority is lost for good.
    ///
    /// On an installed cluster, `csnap cluster recover` does this and all the rest. Run it on that replica's host, with its store stopped. It says what may be lost, and asks for a confirmation. The replica
    /// keeps every entry of its journal, and becomes the only member of a new group. Writes that it did not get are lost. The other
    /// replicas can rejoin only when empty, and all guests must be restarted.
    Recover {
        /// The surviving replica's node.
        node: Name,
        /// Its store.toml. By default it is found under --dir, or in /etc/csnap.
        #[arg(long, value_name = "FILE")]
        config: Option<PathBuf>,
        /// Do not ask for a confirmation.
        #[arg(long)]
        yes: bool,
        /// Change nothing, and list the losses.
        #[arg(long)]
        dry_run: bool,
    },
}

fn parse_replica(text: &str) -> Result<(Name, SocketAddr), String> {
    let (node, address) = text.split_once('=').ok_or("expected NODE=HOST:PORT, such as n4=10.0.0.4:7003")?;
    Ok((Name::new(node).map_err(|error| error.to_string())?, csnap_admin::hosts::socket_address(address)?))
}
