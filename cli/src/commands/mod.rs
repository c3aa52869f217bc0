//! The operator's commands: each asks an agent or the server, and shows the answer.

mod attach;
mod backup;
pub(crate) mod cert;
mod check;
pub(crate) mod content;
mod diff;
mod du;
mod flatten;
pub(crate) mod guest;
mod import;
pub(crate) mod lockd;
pub(crate) mod lockspace;
mod node;
mod origin;
mod pool;
mod receive;
mod resize;
mod rollback;
mod salvage;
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

use crate::args::{Command, LockdUse, ServerUse};
use crate::device;

/// Runs a command other than `up` and the daemons.
pub(crate) fn run(dir: &Path, json: bool, command: Command) -> anyhow::Result<()> {
    // Two threads: an import reads its file while the volume's own tasks go on.
    let runtime = tokio::runtime::Builder::new_multi_thread().worker_threads(2).enable_all().build();
    let runtime = runtime.context("cannot start")?;
    let result = runtime.block_on(async {
        tokio::select! {
            result = dispatch(dir, json, command) => result,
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
        Command::Status { watch } => status::run(dir, json, watch).await,
        Command::Check { pool, repair, data } => check::run(&pool, json, repair, data).await,
        Command::Salvage { pool, to } => salvage::run(&pool, &to, json).await,
        Command::Backup { snapshot, file } => {
            backup::run(dir, json, snapshot.resolve(dir).await?, &file).await
        }
        Command::Clone { source, name } => volume::clone(dir, json, source.resolve(dir).await?, name).await,
        Command::Send { what, rate, resume } => send::run(dir, what, rate, resume).await,
        Command::Receive { name, layout, resumable } => receive::run(dir, name, layout, resumable).await,
        Command::Diff { from, to } => {
            diff::run(dir, json, from.resolve(dir).await?, to.resolve(dir).await?).await
        }
        Command::Detach { device } => tokio::task::spawn_blocking(move || device::detach(&device)).await?,
        Command::Lock(_) | Command::Kv(_) => {
            bail!("internal error: this command was dispatched to the wrong handler")
        }
        Command::Up(_) | Command::Agent(_) | Command::Export(_) => {
            bail!("a daemon is not a command")
        }
    }
}

/// A command whose name is taken and whose work is not built.
fn not_yet<T>(what: &str) -> anyhow::Result<T> {
    bail!("{what}: not implemented in this version")
}
