//! The host daemon. It runs as root, because it writes `/etc/csnap` and starts the other daemons.
//! Guests depend on it only while it is the `relay` around a failed link.
//!
//! - `gossip` exchanges the record, the `repositories` and the `keys` with the other hosts, and `serve` answers them and the commands;
//! - `certificates` and `apply` make this host's files and daemons agree with the record, through `duties`, `pools` and `leave`;
//! - on one host, `authority` signs certificates, `admit` accepts changes, and `conduct` changes the groups of lockd and of the stores;
//! - `recover` goes on without a majority, and `fence` releases what a former host has held;
//! - `boot` starts the daemons whose mounts come late;
//! - `notify` tells the operator of problems, and `viewers` runs commands for the users who may only look.

mod admit;
mod apply;
mod authority;
mod boot;
mod certificates;
mod conduct;
mod duties;
mod fence;
mod gossip;
pub(crate) mod keys;
mod last_copy;
mod leave;
mod notify;
mod pools;
mod recover;
mod relay;
mod repositories;
mod serve;
mod state;
mod viewers;

use std::path::Path;
use std::rc::Rc;
use std::time::Duration;

use anyhow::Context;
use csnap_admin::{binary, process};
use tokio::task::LocalSet;
use tokio::time::timeout;

use self::state::Daemon;
use crate::machine::services::Manager;

/// A little longer than the attempt to reach a host that is off.
const FIRST_ROUND_WITHIN: Duration = Duration::from_secs(4);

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
        let shutdown = process::shutdown()?;
        // systemd starts the other daemons after this one, so a host that was removed in its absence starts none.
        let ready_until_shutdown = async {
            if host.record().is_ok() {
                let _ = timeout(FIRST_ROUND_WITHIN, host.has_asked_all()).await;
            }
            process::ready_until(shutdown).await;
        };
        tokio::select! {
            biased;
            () = host.is_revoked.notified() => {}
            () = ready_until_shutdown => return Ok(()),
            () = binary::replaced() => return Ok(()),
            never = serve::run(&host, listener) => match never {},
            never = boot::run(&host) => match never {},
            never = gossip::run(&host) => match never {},
            never = certificates::run(&host) => match never {},
            never = apply::run(&host) => match never {},
            never = authority::run(&host) => match never {},
            never = keys::run(&host) => match never {},
            never = notify::run(&host) => match never {},
            never = viewers::run(&host) => match never {},
            never = conduct::run(&host) => match never {},
        }
        leave::at_once(&host).await
    })))
}
