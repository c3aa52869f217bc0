//! The host daemon. It runs as root, because it writes `/etc/csnap` and starts the other daemons.
//! Guests depend on it only while it is the `relay` around a failed link.
//!
//! - `gossip` exchanges the record with the other hosts, and `serve` answers them and the commands;
//! - `apply` makes this host's files and daemons agree with the record;
//! - on one host, `authority` signs certificates, and `conduct` changes the `groups` of lockd and of the stores.

mod apply;
mod authority;
mod conduct;
mod gossip;
pub(super) mod groups;
mod last_copy;
mod relay;
mod serve;
mod state;

use std::path::Path;
use std::rc::Rc;

use anyhow::Context;
use tokio::task::LocalSet;

pub(super) use self::apply::Applied;
pub(super) use self::authority::renew_expired;
use self::state::Daemon;
use super::services::Manager;
use crate::{args, binary, daemon};

/// `csnap host`
pub(crate) fn run(options: &args::Daemon) -> anyhow::Result<()> {
    daemon::start(options)?;
    let file = std::path::absolute(&options.config)?;
    let root = file.ancestors().nth(3).filter(|_| file.ends_with("etc/csnap/operator.toml"));
    let root = root.context("--config must be the etc/csnap/operator.toml of an installed host")?;
    let has_systemd =
        root == Path::new("/") && options.supervisor_pid.is_none() && sd_notify::booted().unwrap_or(false);
    let manager = if has_systemd { Manager::Systemd } else { Manager::Supervisor(root.to_owned()) };
    daemon::block_on(LocalSet::new().run_until(Box::pin(async {
        let host = Rc::new(Daemon::open(manager)?);
        let listener = serve::listen(&host.layout).await?;
        tokio::select! {
            () = daemon::ready_until(daemon::shutdown()?) => Ok(()),
            () = binary::replaced() => Ok(()),
            never = serve::run(&host, listener) => match never {},
            never = gossip::run(&host) => match never {},
            never = apply::run(&host) => match never {},
            never = authority::run(&host) => match never {},
            never = conduct::run(&host) => match never {},
        }
    })))
}
