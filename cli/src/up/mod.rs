//! `csnap up`: everything on this machine, in the foreground until ^C.
//!
//! It prepares the directory, starts lockd and the agents as children of its own binary, starts again what dies, makes
//! the first volume, prints where the volumes are to be had, and ends everything in order. It decides nothing about
//! data; killed at any moment, it leaves nothing running (every child is tied to it) and nothing that the next `up`
//! does not clean.

mod claim;
mod files;
mod first;
mod grow;
mod layout;
mod stores;

use std::path::Path;

use anyhow::Context;
use csnap_admin::{agents, installed, pool};
use csnap_host::machine::child::{EXPORTERS_WITHIN, Supervised, stop_all};
use csnap_proto::message::local::ToAgent;
use tokio::signal::unix::{SignalKind, signal};

use crate::{args, output};
use layout::Layout;

/// Runs until ^C or SIGTERM.
pub(crate) fn run(dir: &Path, up: args::Up) -> anyhow::Result<()> {
    // One thread: children ask for a signal at the death of the thread that started them.
    let runtime = csnap_transport::runtime::new().context("cannot start")?;
    runtime.block_on(run_up(dir, up))
}

async fn run_up(dir: &Path, up: args::Up) -> anyhow::Result<()> {
    let mut interrupt = signal(SignalKind::interrupt())?;
    let mut terminate = signal(SignalKind::terminate())?;
    let mut layout = Layout::prepare(dir, &up).await?;
    let keys = csnap_keys::Home::of(dir);
    if keys.has_former_files() {
        keys.finish_migration()?;
    }
    let stores: Vec<_> = layout.stores.drain(..).map(Supervised::start).collect();
    let lockds: Vec<_> = layout.lockds.iter().map(|lockd| Supervised::start(lockd.program())).collect();
    layout.join_lockds().await?;
    if !stores.is_empty() {
        pool::create_unless_present(&layout.pool).await?;
    }
    let agents: Vec<_> = layout.nodes.iter().map(|node| Supervised::start(node.program())).collect();
    let result = tokio::select! {
        result = serve(&layout, &lockds, &agents) => result,
        never = async {
            grow::grow(&layout).await;
            std::future::pending().await
        } => never,
        _ = interrupt.recv() => Ok(()),
        _ = terminate.recv() => Ok(()),
    };
    let stopping = async {
        stop_exporters(&layout).await;
        stop_all(agents).await;
        stop_all(lockds.into_iter().chain(stores).collect()).await;
    };
    tokio::select! {
        () = stopping => {}
        // Asked twice: at once. Children end with us.
        _ = interrupt.recv() => {}
    }
    result
}

/// Waits until everything serves, says so, and then for ever.
async fn serve(layout: &Layout, lockds: &[Supervised], agents: &[Supervised]) -> anyhow::Result<()> {
    first::wait_for_server(layout, lockds, agents).await?;
    let has_first_volume = first::make_volume(layout).await?;
    first::wait_for_exporters(layout).await;
    output::note(format_args!("for a dashboard, run: {} web", installed::command_for(&layout.dir)));
    // Standard output may be a file on a full disk, which is when csnap must run to free space.
    let _ = output::print(&layout.announcement(has_first_volume));
    std::future::pending().await
}

/// Exporters first, while a server is there to take their volumes back.
async fn stop_exporters(layout: &Layout) {
    let asked: Vec<_> = layout
        .nodes
        .iter()
        .map(|node| {
            let socket = node.config.agent_sock.clone();
            tokio::spawn(async move { agents::ask(&socket, ToAgent::StopExporter, EXPORTERS_WITHIN).await })
        })
        .collect();
    for answer in asked {
        // An agent that does not answer is stopped next; its exporter ends with us.
        let _ = answer.await;
    }
}
