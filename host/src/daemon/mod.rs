//! The host daemon. It runs as root, because it writes `/etc/csnap` and starts the other daemons.
//! Guests depend on it only while it is the `relay` around a failed link.
//!
//! - `gossip` exchanges the record with the other hosts, and `serve` answers them and the commands;
//! - `apply` makes this host's files and daemons agree with the record;
//! - on one host, `authority` signs certificates, and `conduct` changes the groups of lockd and of the stores.

mod apply;
mod authority;
mod conduct;
mod gossip;
mod last_copy;
mod relay;
mod serve;
mod state;

use std::path::Path;
use std::rc::Rc;

use anyhow::Context;
use csnap::internal::{binary, process};
use tokio::task::LocalSet;

use self::state::Daemon;
use crate::machine::services::Manager;

/// `csnap host`
pub fn run(config: &Path, release: &'static str, is_supervised: bool) -> anyhow::Result<()> {
    let file = std::path::absolute(config)?;
    let root = file.ancestors().nth(3).filter(|_| file.ends_with("etc/csnap/operator.toml"));
    let root = root.context("--config must be the etc/csnap/operator.toml of an installed host")?;
    let has_systemd = root == Path::new("/") && !is_supervised && sd_notify::booted().unwrap_or(false);
    let manager = if has_systemd { Manager::Systemd } else { Manager::Supervisor(root.to_owned()) };
    process::block_on(LocalSet::new().run_until(Box::pin(async {
        let host = Rc::new(Daemon::open(manager, release)?);
        let listener = serve::listen(&host.layout).await?;
        tokio::select! {
            () = process::ready_until(process::shutdown()?) => Ok(()),
            () = binary::replaced() => Ok(()),
            never = serve::run(&host, listener) => match never {},
            never = gossip::run(&host) => match never {},
            never = apply::run(&host) => match never {},
            never = authority::run(&host) => match never {},
            never = conduct::run(&host) => match never {},
        }
    })))
}
