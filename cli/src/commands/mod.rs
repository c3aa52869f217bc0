//! The operator's commands: each asks an agent or the server, and shows the answer.

mod attach;
mod backup;
pub(crate) mod cert;
mod check;
pub(crate) mod config;
pub(crate) mod content;
mod diff;
mod du;
mod flatten;
pub(crate) mod guest;
mod history;
mod import;
mod lineage;
pub(crate) mod lockd;
pub(crate) mod lockspace;
mod manual;
mod node;
mod origin;
pub(crate) mod pool;
mod receive;
mod resize;
mod rollback;
mod salvage;
pub(crate) mod schedule;
mod send;
mod server;
pub(crate) mod snapshot;
pub(crate) mod status;
mod stream;
mod tree;
mod verify;
pub(crate) mod volume;

pub(crate) use attach::uri as attach_uri;

use std::path::Path;

use anyhow::{Context, bail};
use serde_json::json;

use crate::args::{Command, Config, LockdUse, ServerUse};
use crate::{cluster, device, monitor, output, stores};

/// Runs a command other than `up` and the daemons.
pub(crate) fn run(dir: &Path, json: bool, command: Command) -> anyhow::Result<()> {
    // An installation brings its own certificate.
    if !matches!(command, Command::Cluster(crate::args::Cluster::Install { .. })) {
        stores::use_certificate_under(dir);
    }
    let shows_stores = matches!(command, Command::Top | Command::Status { .. } | Command::Store(_));
    block_on(async {
        tokio::select! {
            result = Box::pin(dispatch(dir, json, command)) => result,
            never = stores::explain_wait(dir), if !shows_stores => match never {},
        }
    })
}

/// Until it is done, or Ctrl-C.
pub(crate) fn block_on<T>(command: impl Future<Output = anyhow::Result<T>>) -> anyhow::Result<T> {
    // Two threads: an import reads its file while the volume's own tasks go on.
    let runtime = tokio::runtime::Builder::new_multi_thread().worker_threads(2).enable_all().build();
    let runtime = runtime.context("cannot start")?;
    let result = runtime.block_on(async {
        tokio::select! {
            result = command => result,
            _ = tokio::signal::ctrl_c() => bail!("interrupted; the request may still complete"),
        }
    });
    // Tasks that wait for nobody's answer must not hold the command up.
    runtime.shutdown_background();
    result
}

async fn dispatch(dir: &Path, json: bool, command: Command) -> anyhow::Result<()> {
    match command {
        Command::Volume(volume) => volume::run(dir, json, volume).await,
        Command::Snapshot(snapshot) => snapshot::run(dir, json, snapshot).await,
        Command::Schedule(schedule) => schedule::run(dir, json, schedule).await,
        Command::History => history::run(dir, json).await,
        Command::Metrics => monitor::metrics::run(dir).await,
        Command::Top => monitor::top::run(dir, json).await,
        Command::Cluster(command) => cluster::run(dir, json, command).await,
        Command::Config(Config::Check { file }) => config::run(&file, json),
        Command::Completions { shell } => manual::completions(shell),
        Command::Manpages { to } => manual::pages(&to),
        Command::Du { volume, why } => du::run(dir, json, volume, why).await,
        Command::Scrub { volume } => verify::scrub(dir, json, volume).await,
        Command::Attach(attach) => attach::run(dir, json, &attach).await,
        Command::Qemu(disk) => guest::qemu(dir, json, &disk).await,
        Command::Libvirt(disk) => guest::libvirt(dir, json, &disk).await,
        Command::Node(node) => node::run(dir, json, node).await,
        Command::Cert(cert) => cert::run(dir, json, cert),
        Command::Lockspace(lockspace) => lockspace::run(dir, json, lockspace).await,
        Command::Pool(pool) => pool::run(dir, json, pool).await,
        Command::Server(server) => match server.usage() {
            Ok(ServerUse::Action(action)) => server::run(dir, json, action).await,
            Ok(ServerUse::Daemon(_)) | Err(_) => bail!("csnap server needs a command"),
        },
        Command::Lockd(lockd) => match lockd.usage() {
            Ok(LockdUse::Action(action)) => lockd::run(dir, json, action).await,
            Ok(LockdUse::Daemon(_)) | Err(_) => bail!("csnap lockd needs a command"),
        },
        Command::Store(store) => {
            stores::commands::run(dir, json, store.action.context("a daemon is not a command")?).await
        }
        Command::Status { watch } => status::run(dir, json, watch).await,
        Command::Check { pool, repair, data } => check::run(&pool, json, repair, data).await,
        Command::Salvage { pool, to } => salvage::run(&pool, &to, json).await,
        Command::Backup { snapshot, file } => {
            backup::run(dir, json, snapshot.resolve(dir).await?, &file).await
        }
        Command::Clone { source, name, if_not_exists } => {
            volume::clone(dir, json, &source, name, if_not_exists).await
        }
        Command::Send { what, rate, resume } => send::run(dir, what, rate, resume).await,
        Command::Receive { name, layout, resumable } => {
            receive::run(dir, json, name, layout, resumable).await
        }
        Command::Diff { from, to } => {
            diff::run(dir, json, from.resolve(dir).await?, to.resolve(dir).await?).await
        }
        Command::Detach { device } => {
            let detached = json!({ "detached": device.to_string_lossy() });
            tokio::task::spawn_blocking(move || device::detach(&device)).await??;
            output::done(json, &detached)
        }
        Command::Lock(_) | Command::Kv(_) | Command::Health => {
            bail!("internal error: this command was dispatched to the wrong handler")
        }
        Command::Up(_) | Command::Agent(_) | Command::Export(_) => {
            bail!("a daemon is not a command")
        }
    }
}
