//! Operations on nodes, their exporters and the pool.

use std::time::Duration;

use anyhow::bail;
use csnap_admin::{agents, pool, text};
use csnap_control::node::PRIORITY_MAX;
use csnap_proto::message::local::{PRIORITY_AUTO, ToAgent};
use csnap_proto::message::operate::{Fenced, OperatorRequest};
use csnap_proto::{Features, GUEST, Name, RECONNECT, Target};

use crate::cluster::Cluster;
use crate::error::{Result, fail};
use crate::session::Session;

/// An exporter answers only after a handover that is under way.
const SOCKET_WITHIN: Duration = Duration::from_secs(40);

/// Longer than an agent waits for a new exporter.
const RESTART_WITHIN: Duration = Duration::from_secs(70);

/// How much a node is preferred when a server is elected.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum Priority {
    /// The highest wins. A node with 0 never runs the server.
    Fixed(u32),
    /// Follows the node's load.
    Auto,
}

pub use csnap_admin::devices::Sharing;

/// The result of [`Cluster::upgrade_pool`].
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct PoolUpgrade {
    /// The features that the upgrade has enabled.
    pub enabled: Vec<String>,
    /// All features of the pool.
    pub features: Vec<String>,
}

impl Cluster {
    /// The NBD URIs of a volume or snapshot on this node's exporter: at least one, with the unix socket first.
    pub async fn nbd_uris(&self, target: &Target, sharing: Sharing) -> Result<Vec<String>> {
        let mut session = self.session().await?;
        let status = async {
            match target.snapshot {
                None => drop(session.volume(&target.volume).await?),
                Some(_) => drop(session.snapshot(target).await?),
            }
            agents::status_within(&session.agent, agents::LAST_RESORT_WITHIN).await
        };
        let status = status.await;
        let status = session.finish(status).await?;
        let exporters =
            status.nodes.iter().filter(|node| node.node == status.node).flat_map(|node| &node.info.nbd);
        let uris: Vec<_> = exporters.map(|base| text::nbd_uri(base, &sharing.export_name(target))).collect();
        if uris.is_empty() {
            fail!(
                Unavailable,
                "no exporter is running on node {}; see csnap status and the node's log",
                status.node
            );
        }
        Ok(uris)
    }

    /// The export name for a client that reconnects and resends its requests, as QEMU does with `reconnect-delay`. After the volume has
    /// grown, the exporter makes such a client reconnect.
    pub async fn reconnecting_export_name(&self, target: &Target, sharing: Sharing) -> Result<String> {
        if target.snapshot.is_some() {
            return self.guest_export_name(target, sharing).await;
        }
        Ok(sharing.export_name(target) + RECONNECT)
    }

    /// The export name for a guest that does not reconnect by itself. No second guest can then open the volume.
    pub async fn guest_export_name(&self, target: &Target, sharing: Sharing) -> Result<String> {
        Ok(sharing.export_name(target) + GUEST)
    }

    /// Has this node's exporter serve a volume or snapshot as a vhost-user-blk device, and returns its socket. The socket returns after
    /// a restart or a reboot. Nothing is attached until a hypervisor connects.
    pub async fn vhost_user_socket(&self, target: &Target, sharing: Sharing) -> Result<std::path::PathBuf> {
        self.nbd_uris(target, sharing).await?;
        let mut volumes: Vec<_> = self.volumes().await?.into_iter().map(|volume| volume.name).collect();
        volumes.extend(self.trash().await.into_iter().flatten().map(|entry| entry.name));
        let (agent, status) = agents::any(self.dir()).await?;
        let asked = csnap_control::exporter::vhost_user_socket(&agent, sharing.export_name(target), volumes);
        match tokio::time::timeout(SOCKET_WITHIN, asked).await {
            Ok(Ok(socket)) => Ok(socket),
            Ok(Err(error)) if error.kind() == std::io::ErrorKind::Other => fail!(Io, "{error}"),
            _ => fail!(
                Unavailable,
                "the exporter does not answer; run csnap node restart-exporter {}",
                status.node
            ),
        }
    }

    /// Releases the volumes of a lost node.
    ///
    /// **The node must be powered off, or cut off from the storage.** Otherwise it can corrupt those volumes.
    pub async fn confirm_node_fenced(&self, node: &Name) -> Result<()> {
        self.done(OperatorRequest::Fence { whom: Fenced::Node(node.clone()) }).await
    }

    /// As [`Self::confirm_node_fenced`], but fails with [`Code::Exists`](crate::Code::Exists) if the node has a volume attached, or a guest
    /// there owns one. The server checks and fences in one step.
    #[doc(hidden)]
    pub async fn fence_node_without_volumes(&self, node: &Name) -> Result<()> {
        self.done(OperatorRequest::Fence { whom: Fenced::NodeWithoutVolumes(node.clone()) }).await
    }

    /// Sets a node's priority in the election of the server.
    pub async fn set_node_priority(&self, node: &Name, priority: Priority) -> Result<()> {
        let (agent, _) = agents::any(self.dir()).await?;
        let priority = match priority {
            Priority::Fixed(priority @ ..=PRIORITY_MAX) => priority,
            Priority::Fixed(_) => fail!(Invalid, "the priority must be a number from 0 to {PRIORITY_MAX}"),
            Priority::Auto => PRIORITY_AUTO,
        };
        Ok(agents::request(&agent, ToAgent::SetPriority { node: node.clone(), priority }).await?)
    }

    /// Moves the active server to a node. Guests pause briefly.
    pub async fn move_server(&self, node: &Name) -> Result<()> {
        let (agent, _) = agents::any(self.dir()).await?;
        Ok(agents::request(&agent, ToAgent::MoveServer { node: node.clone() }).await?)
    }

    /// Replaces a node's exporter with a new process of the installed binary. Guests stay connected, except over TLS.
    pub async fn restart_exporter(&self, node: &Name) -> Result<()> {
        let (agent, status) = agents::any(self.dir()).await?;
        if status.nodes.iter().all(|up| up.node != *node) {
            fail!(NotFound, "node {node} is not up; see csnap node list");
        }
        Ok(agents::request_within(&agent, ToAgent::RestartExporter { node: node.clone() }, RESTART_WITHIN)
            .await?)
    }

    /// Enables the features of this release. Refused while an older release runs; older releases cannot use the pool afterwards.
    pub async fn upgrade_pool(&self) -> Result<PoolUpgrade> {
        let mut session = self.session().await?;
        let upgraded = upgrade_pool(&mut session).await;
        session.finish(upgraded).await
    }
}

async fn upgrade_pool(session: &mut Session) -> anyhow::Result<PoolUpgrade> {
    let path = pool::path_of(&session.agent).await?;
    let before = pool::open(&path).await?.toml.features;
    let lacks = |features| !Features::STANDARD.without(features).is_empty();
    let mut older = Vec::new();
    for (node, supports) in agents::supported(&session.agent).await? {
        if lacks(supports.agent) {
            older.push(format!("the agent of {node}"));
        } else if lacks(supports.exporter) {
            older.push(format!("the exporter of {node}"));
        }
    }
    if lacks(before) && !older.is_empty() {
        bail!(
            "an older release still runs as {}; upgrade and restart each, then try again",
            older.join(", ")
        );
    }
    // Even if `pool.toml` has the features: the server that wrote them may have been replaced before its successor saw them.
    session.done(OperatorRequest::PoolUpgrade(Features::STANDARD)).await?;
    let names = |features: Features| features.names().iter().map(ToString::to_string).collect();
    Ok(PoolUpgrade {
        enabled: names(Features::STANDARD.without(before)),
        features: names(before.with(Features::STANDARD)),
    })
}
