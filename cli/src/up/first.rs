//! From the start of the daemons to the moment when volumes can be had.

use std::time::Duration;

use anyhow::{Context, ensure};
use csnap::{Cluster, VolumeOptions};
use csnap_admin::agents;
use csnap_host::machine::child::Supervised;
use csnap_host::machine::tell::tell_once;
use csnap_proto::message::local::ServerState;

use super::layout::{Layout, NodeDir, first_volume};
use crate::output;

/// Size of the first volume: enough to play with, nothing until it is written.
const FIRST_VOLUME_BYTES: u64 = 1 << 30;

/// Between two looks.
const LOOK_AGAIN: Duration = Duration::from_millis(20);

/// After this long, and then as often, a person is told what is waited for, if that is news.
const TELL_EVERY: Duration = Duration::from_secs(5);

/// Exporters are waited for this long; one that does not come up is told in its log, and started again.
const EXPORTERS_WITHIN: Duration = Duration::from_secs(10);

/// Waits for a server that serves, and says what is missing. Fails if the daemons that it takes do not start.
pub(super) async fn wait_for_server(
    layout: &Layout,
    lockds: &[Supervised],
    nodes: &[Supervised],
) -> anyhow::Result<()> {
    let mut tell_at = tokio::time::Instant::now() + TELL_EVERY;
    loop {
        let failing = lockds.iter().filter(|lockd| lockd.cannot_start()).count();
        ensure!(2 * failing < lockds.len(), "giving up: lockd cannot start, for the reason above");
        ensure!(
            !nodes.iter().all(Supervised::cannot_start),
            "giving up: no agent can start, for the reason above"
        );
        let mut why = "the agents are not responding yet".to_owned();
        for node in &layout.nodes {
            let Ok(status) = agents::status(&node.config.agent_sock).await else { continue };
            if status.server.is_some_and(|server| server.state == ServerState::Ready) {
                return Ok(());
            }
            why = status.vacancy.unwrap_or(why);
        }
        if tokio::time::Instant::now() >= tell_at {
            tell_at += TELL_EVERY;
            tell_once("", &format!("waiting for a server: {why}; the logs are in the nodes' directories"));
        }
        tokio::time::sleep(LOOK_AGAIN).await;
    }
}

/// Makes the first volume, once in the life of a directory. Says whether it is there.
pub(super) async fn make_volume(layout: &Layout) -> anyhow::Result<bool> {
    let (cluster, name) = (Cluster::new(&layout.dir).on_event(output::event), first_volume());
    let is_there = cluster.volume(&name).await.is_ok();
    if layout.first_volume_made() {
        return Ok(is_there);
    }
    if !is_there {
        cluster
            .create_volume(&name, FIRST_VOLUME_BYTES, &VolumeOptions::new())
            .await
            .context("the first volume")?;
    }
    layout.remember_first_volume()?;
    Ok(true)
}

/// Waits until every exporter listens, within reason.
pub(super) async fn wait_for_exporters(layout: &Layout) {
    let waiting = async {
        for node in &layout.nodes {
            while !listens(node).await {
                tokio::time::sleep(LOOK_AGAIN).await;
            }
        }
    };
    if tokio::time::timeout(EXPORTERS_WITHIN, waiting).await.is_err() {
        output::note("not every exporter is up yet; see csnap node list and the logs");
    }
}

async fn listens(node: &NodeDir) -> bool {
    let Ok(status) = agents::status(&node.config.agent_sock).await else { return false };
    status.nodes.iter().any(|other| other.node == status.node && !other.info.nbd.is_empty())
}
