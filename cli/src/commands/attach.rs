//! `csnap attach`: where a volume or snapshot is to be had over NBD.

use std::path::Path;

use anyhow::bail;
use csnap::{Cluster, Sharing, Target};
use csnap_devices::{DeviceShape, Remote};
use csnap_proto::limits::MULTI_BLOCK_BYTES;
use serde_json::json;

use crate::args::{Attach, AttachUse};
use crate::output;

pub(crate) async fn run(cluster: &Cluster, json: bool, attach: &Attach) -> anyhow::Result<()> {
    let sharing = match (attach.multi, attach.movable) {
        (true, _) => Sharing::Multi,
        (false, true) => Sharing::Movable,
        (false, false) => Sharing::Exclusive,
    };
    match attach.usage().map_err(anyhow::Error::msg)? {
        AttachUse::Locate(target) => {
            let uris = cluster.nbd_uris(&cluster.resolve(target).await?, sharing).await?;
            if json {
                output::json(&json!({ "uri": uris[0], "uris": uris }))
            } else {
                output::print(&format!("{}\n", uris[0]))
            }
        }
        AttachUse::Connect(target, device) => {
            let target = cluster.resolve(target).await?;
            let uri = cluster.nbd_uris(&target, sharing).await?.swap_remove(0);
            let least = if attach.multi { MULTI_BLOCK_BYTES } else { cluster.sector_bytes(&target).await? };
            let block_size = attach.shape().block_size.max(least);
            connect(
                json,
                uri.parse().map_err(anyhow::Error::msg)?,
                Some((cluster, target, sharing)),
                device,
                DeviceShape { block_size, ..attach.shape() },
            )
            .await
        }
        AttachUse::ConnectTo(remote, device) => {
            connect(json, remote.clone(), None, device, attach.shape()).await
        }
        AttachUse::List => list(json),
        AttachUse::Keep(..) => bail!("internal error: this command was dispatched to the wrong handler"),
    }
}

async fn connect(
    json: bool,
    remote: Remote,
    of: Option<(&Cluster, Target, Sharing)>,
    wanted: Option<&Path>,
    shape: DeviceShape,
) -> anyhow::Result<()> {
    let uri = remote.to_string();
    let device = csnap_devices::attach(remote, of, wanted, shape).await?;
    if wanted.is_none() && !json {
        return output::print(&format!("{}\n", device.display()));
    }
    output::done(json, &json!({ "attached": wanted.unwrap_or(&device).to_string_lossy(), "uri": uri }))
}

fn list(json: bool) -> anyhow::Result<()> {
    let rows = csnap_devices::list()?.into_iter().map(|(device, uri)| (device.display().to_string(), uri));
    if json {
        return output::json(&rows.map(|(device, uri)| json!({ "device": device, "uri": uri })).collect());
    }
    output::print(&output::table(
        &["DEVICE", "URI"],
        &Vec::from_iter(rows.map(|(device, uri)| vec![device, uri])),
    ))
}
