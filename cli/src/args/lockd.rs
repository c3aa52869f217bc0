//! `csnap lockd`: the daemon with `--config`, an operator's commands without.

use std::path::PathBuf;

use clap::{Args, Subcommand};
use csnap_proto::Name;
use csnap_proto::message::lock::ReplicaNumber;
use csnap_transport::Address;

use super::at::At;
use super::daemon::Daemon;

/// Two things under one name.
#[derive(Debug, Args)]
pub(crate) struct Lockd {
    /// Run a lockd with this configuration file, lockd.toml.
    #[arg(long)]
    config: Option<PathBuf>,
    /// Exit as soon as the process with this pid exits.
    #[arg(long, hide = true, requires = "config")]
    supervisor_pid: Option<u32>,
    #[command(subcommand)]
    action: Option<LockdAction>,
}

/// What is meant by `csnap lockd`.
#[derive(Debug)]
pub(crate) enum LockdUse {
    Daemon(Daemon),
    Action(LockdAction),
}

impl Lockd {
    /// The use, if the arguments are of one.
    pub(crate) fn usage(&self) -> Result<LockdUse, &'static str> {
        match (&self.config, &self.action) {
            (Some(config), None) => {
                let (config, supervisor_pid) = (config.clone(), self.supervisor_pid);
                Ok(LockdUse::Daemon(Daemon { config, supervisor_pid, resolved: None, take_over: None }))
            }
            (None, Some(action)) => Ok(LockdUse::Action(action.clone())),
            (Some(_), Some(_)) => Err("csnap lockd takes --config or a command, not both"),
            (None, None) => Err("csnap lockd needs a command (show, add, remove, move) or --config FILE"),
        }
    }
}

#[derive(Clone, Debug, Subcommand)]
pub(crate) enum LockdAction {
    /// Show the replicas: the leader, the voters, and which are reachable.
    Show {
        #[command(flatten)]
        at: At,
    },
    /// Add a running lockd to the group as a voter.
    ///
    /// The new lockd must not belong to a group. A lockd that lost its directory is added the same way, and
    /// replaces its old replica.
    Add {
        /// The new lockd: its client address (HOST:PORT or unix:/PATH), or its node name.
        new: Whom,
        #[command(flatten)]
        at: At,
    },
    /// Remove a replica from the group.
    #[command(visible_alias = "rm")]
    Remove {
        /// Node name, or replica number from `csnap lockd show`.
        replica: Whom,
        #[command(flatten)]
        at: At,
    },
    /// Transfer the leadership to another replica.
    ///
    /// Sessions and locks are preserved, and clients follow the new leader.
    Move {
        /// Node name, or replica number from `csnap lockd show`.
        replica: Whom,
        #[command(flatten)]
        at: At,
    },
}

/// A lockd as an operator names it.
#[derive(Clone, Debug, PartialEq, Eq, derive_more::Display)]
pub(crate) enum Whom {
    Address(Address),
    Replica(ReplicaNumber),
    Node(Name),
}

impl std::str::FromStr for Whom {
    type Err = String;
    fn from_str(text: &str) -> Result<Self, String> {
        if text.contains(':') {
            return csnap_admin::hosts::address(text).map(Self::Address);
        }
        // Sixteen hexadecimal digits could be a node's name; nobody has called one so.
        if let Ok(number) = text.parse() {
            return Ok(Self::Replica(number));
        }
        text.parse().map(Self::Node).map_err(|error: csnap_proto::NameError| error.to_string())
    }
}
