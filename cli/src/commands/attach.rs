//! `csnap attach`: where a volume or snapshot is to be had over NBD.

use std::fmt::Display;
use std::path::Path;

use anyhow::bail;
use csnap_proto::limits::MULTI_BLOCK_BYTES;
use csnap_proto::message::operate::OperatorRequest;
use csnap_proto::{MULTI, Target};
use serde_json::json;

use crate::args::{Attach, AttachUse, DeviceShape};
use crate::device::Remote;
use crate::failure::fail;
use crate::operator::Session;
use crate::{agents, device, output};

pub(crate) async fn run(dir: &Path, json: bool, attach: &Attach) -> anyhow::Result<()> {
    let suffix = if attach.multi { MULTI } else { "" };
    match attach.usage().map_err(anyhow::Error::msg)? {
        AttachUse::Locate(target) => {
            let uris = locate(dir, &target.resolve(dir).await?, suffix).await?;
            if json {
                output::json(&json!({ "uri": uris[0], "uris": uris }))
            } else {
                output::print(&format!("{}\n", uris[0]))
            }
        }
        AttachUse::Connect(target, device) => {
            let uri = locate(dir, &target.resolve(dir).await?, suffix).await?.swap_remove(0);
            let block_size = if attach.multi { MULTI_BLOCK_BYTES } else { attach.shape.block_size };
            connect(
                json,
                uri.parse().map_err(anyhow::Error::msg)?,
                device,
                DeviceShape { block_size, ..attach.shape },
            )
            .await
        }
        AttachUse::ConnectTo(remote, device) => connect(json, remote.clone(), device, attach.shape).await,
        AttachUse::List => device::list(json),
        AttachUse::Keep(..) => bail!("internal error: this command was dispatched to the wrong handler"),
    }
}

/// On a thread that may wait, so that ^C still ends the command.
async fn connect(json: bool, remote: Remote, device: &Path, shape: DeviceShape) -> anyhow::Result<()> {
    let attached = json!({ "attached": device.to_string_lossy(), "uri": remote.to_string() });
    let device = device.to_owned();
    tokio::task::spawn_blocking(move || device::attach(&remote, &device, shape)).await??;
    output::done(json, &attached)
}

/// Where this node's exporter has it, with `suffix` behind its name: at least one URI, the nearest first.
pub(super) async fn locate(dir: &Path, target: &Target, suffix: &str) -> anyhow::Result<Vec<String>> {
    let mut session = Session::open(dir).await?;
    let request = match &target.snapshot {
        None => OperatorRequest::VolumeShow { name: target.volume.clone() },
        Some(_) => OperatorRequest::SnapshotShow { target: target.clone() },
    };
    session.request(request).await?;
    let status = agents::status(&session.agent).await?;
    session.close().await;
    let own = status.nodes.into_iter().find(|node| node.node == status.node);
    let bases = own.map(|node| node.info.nbd).unwrap_or_default();
    let uris: Vec<_> = bases.iter().map(|base| uri(base, &format!("{target}{suffix}"))).collect();
    if uris.is_empty() {
        fail!(
            Unavailable,
            "no exporter is running on node {}; see csnap status and the node's log",
            status.node
        );
    }
    Ok(uris)
}

/// The URI of one export, from that of its exporter.
pub(crate) fn uri(base: &str, export: &impl Display) -> String {
    let (address, query) = match base.split_once('?') {
        Some((address, query)) => (address, format!("?{query}")),
        None => (base, String::new()),
    };
    let slash = if address.ends_with('/') { "" } else { "/" };
    format!("{address}{slash}{export}{query}")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_name_goes_before_the_query() {
        for (base, full) in [
            ("nbd://127.0.0.1:10809", "nbd://127.0.0.1:10809/demo@a"),
            ("nbd://127.0.0.1:10809/", "nbd://127.0.0.1:10809/demo@a"),
            ("nbd+unix:///?socket=/d/n1/nbd.sock", "nbd+unix:///demo@a?socket=/d/n1/nbd.sock"),
        ] {
            assert_eq!(uri(base, &"demo@a"), full);
        }
    }
}
