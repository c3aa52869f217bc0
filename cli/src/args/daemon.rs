//! The options of every daemon.

use std::path::PathBuf;

use clap::Args;
use csnap_admin::hosts::Hosts;

#[derive(Debug, Args)]
pub(crate) struct Daemon {
    /// Path of the node's configuration file, agent.toml.
    #[arg(long)]
    pub(crate) config: PathBuf,
    /// Exit as soon as the process with this pid exits.
    #[arg(long, hide = true)]
    pub(crate) supervisor_pid: Option<u32>,
    /// Host names that the agent has resolved.
    #[arg(long, hide = true)]
    pub(crate) resolved: Option<Hosts>,
    /// Replace the running exporter of the agent with this socket, which is told of a failure even if the file is not valid.
    #[arg(long, hide = true)]
    pub(crate) take_over: Option<PathBuf>,
}
