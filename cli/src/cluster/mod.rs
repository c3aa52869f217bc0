//! `csnap cluster`, and the host daemon.
//!
//! - `core`: the member record and the decisions about it, without I/O;
//! - `host`: the daemon that keeps the record on each host, and makes the host agree with it; `wire`: its protocol;
//! - `plan` makes a bundle for each host, and `install` unpacks one; `join` does both with a `token`;
//! - `members` and `upgrade`: the commands that talk to the host daemons;
//! - `files`, `services` and `supervise`: a host's configuration and its daemons; `online`: its boot and shutdown.

mod bundle;
mod core;
mod files;
mod host;
mod install;
mod join;
mod members;
mod online;
mod plan;
pub(crate) mod replica_dir;
mod services;
mod supervise;
mod token;
mod upgrade;
mod wire;

use std::path::Path;

use self::core::changes::Change;
pub(crate) use self::host::run as run_host;
pub(crate) use self::members::create_record_if_missing;
pub(crate) use self::supervise::supervise;
use crate::args::Cluster;

pub(crate) async fn run(dir: &Path, json: bool, command: Cluster) -> anyhow::Result<()> {
    match command {
        Cluster::Init { pool, replicated, out, certificate_lifetime, hosts } => {
            let is_replicated = replicated.is_some();
            plan::init(
                json,
                &pool.or(replicated).unwrap_or_default(),
                is_replicated,
                &out,
                certificate_lifetime,
                hosts,
            )
            .await
        }
        Cluster::Add { host, out } => plan::add(json, &out.map_or_else(|| plan::find(dir), Ok)?, host),
        Cluster::Install { bundle, root } => install::run(json, &bundle, root.as_deref()).await,
        Cluster::Token { host, expires } => members::token(dir, json, host, expires).await,
        Cluster::Join { token, root } => join::run(json, &token, root.as_deref()).await,
        Cluster::Show => members::show(dir, json).await,
        Cluster::Replace { old, with } => {
            members::change(dir, json, Change::Replace { old, new: with }).await
        }
        Cluster::Remove { host } => members::change(dir, json, Change::Remove(host)).await,
        Cluster::SetAddress { host } => {
            let resolved =
                Some(wire::resolve(&host, 0).await?.ip()).filter(|ip| ip.to_string() != host.address);
            members::change(dir, json, Change::SetAddress(host, resolved)).await
        }
        Cluster::SetAuthority { directory } => members::set_authority(dir, json, &directory).await,
        Cluster::Upgrade => upgrade::run(dir, json).await,
        Cluster::WaitOnline => online::wait(dir).await,
        Cluster::GoOffline => online::go_offline(dir).await,
        Cluster::Supervise { .. } => anyhow::bail!("a daemon is not a command"),
    }
}
