//! Answers the exporter's [control socket](csnap_control::exporter).

pub(super) use csnap_control::exporter::{Line, Request, path};
use std::time::Duration;

use tokio::net::UnixListener;
use tokio::time::timeout;

use super::vhost::DeviceSockets;
use super::volumes::Volumes;

/// Peers are served one at a time, so a silent one is dropped after this.
const PEER_TIME_MAX: Duration = Duration::from_secs(1);

/// Answers requests for the counters until a successor connects. Waits for ever without a listener.
pub(super) async fn next_successor(
    listener: Option<&UnixListener>,
    volumes: &Volumes,
    vhost: &mut DeviceSockets,
) -> Line {
    let Some(listener) = listener else { return std::future::pending().await };
    loop {
        let Ok((stream, _)) = listener.accept().await else {
            tokio::time::sleep(PEER_TIME_MAX).await;
            continue;
        };
        if !stream
            .peer_cred()
            .is_ok_and(|peer| [0, rustix::process::geteuid().as_raw()].contains(&peer.uid()))
        {
            continue;
        }
        let mut line = Line(stream);
        match timeout(PEER_TIME_MAX, line.receive()).await {
            Ok(Ok(Request::TakeOver)) => return line,
            Ok(Ok(Request::Stats)) => drop(timeout(PEER_TIME_MAX, line.send(&volumes.tallies.read())).await),
            Ok(Ok(Request::LongestWaits)) => {
                drop(timeout(PEER_TIME_MAX, line.send(&volumes.tallies.longest_waits())).await)
            }
            Ok(Ok(Request::Stalls)) => {
                drop(timeout(PEER_TIME_MAX, line.send(&volumes.tallies.stalls())).await)
            }
            Ok(Ok(Request::Relabel(changes))) => {
                drop(timeout(PEER_TIME_MAX, line.send(&volumes.tallies.relabel(changes))).await)
            }
            Ok(Ok(Request::OpenedNames)) => {
                drop(timeout(PEER_TIME_MAX, line.send(&volumes.opened_names())).await)
            }
            Ok(Ok(Request::VhostUser { export, volumes: existing })) => {
                let in_use = volumes.opened_names().into_iter().flat_map(|(_, names)| names).chain(
                    volumes.bindings.step(|table| {
                        Vec::from_iter(table.records().map(|record| record.target.volume.clone()))
                    }),
                );
                vhost.keep_only(&existing.into_iter().chain(in_use).collect());
                drop(
                    timeout(PEER_TIME_MAX, line.send(&vhost.add(&export).map_err(|why| format!("{why:#}"))))
                        .await,
                )
            }
            Ok(Ok(Request::Disown(name, volume))) => {
                let guests =
                    volumes.bindings.step(|table| table.disown(&name, volume, csnap_transport::os::now()));
                drop(timeout(PEER_TIME_MAX, line.send(&guests)).await)
            }
            Ok(Ok(Request::RefusedGuests)) => {
                let troubles = volumes.bindings.step(|table| table.troubles(csnap_transport::os::now()));
                drop(timeout(PEER_TIME_MAX, line.send(&troubles)).await)
            }
            Ok(Err(_)) | Err(_) => {}
        }
    }
}
