//! The addresses of hosts, as this machine sees them.

use std::net::SocketAddr;
use std::time::Duration;

use csnap_admin::process::notice;
use csnap_admin::{fail, hosts};
use tokio::net::TcpStream;
use tokio::time::timeout;

use crate::core::host::Host;

/// Long enough for a lost SYN to be sent again.
const ACCEPTS_WITHIN: Duration = Duration::from_millis(1500);

pub(crate) async fn resolve(host: &Host, port: u16) -> anyhow::Result<SocketAddr> {
    let text = host.at(port);
    tokio::task::spawn_blocking(move || hosts::socket_address(&text)).await?.map_err(anyhow::Error::msg)
}

/// Refuses an address that this machine does not have, or at which the `others` could not reach it.
pub(crate) fn check(host: &Host, others: &[Host]) -> anyhow::Result<()> {
    let ip_of = |host: &Host| hosts::socket_address(&host.at(0)).map(|address| address.ip());
    let ip = ip_of(host).map_err(anyhow::Error::msg)?;
    if !host.is_this_machine() {
        fail!(Invalid, "the host does not have the address {ip}");
    }
    let is_meant = host.address.contains("localhost") || host.address == ip.to_string();
    if ip.is_loopback()
        && (!is_meant || others.iter().any(|other| ip_of(other).is_ok_and(|ip| !ip.is_loopback())))
    {
        let why = format!(
            "{} is the loopback address {ip} here, which other hosts cannot reach; correct /etc/hosts, or use an IP address",
            host.address
        );
        if others.iter().any(|other| other.name != host.name) {
            fail!(Invalid, "{why}");
        }
        notice(why);
    }
    Ok(())
}

/// Whether something accepts a connection there, without a relay.
pub(crate) async fn listens(host: &Host, port: u16) -> bool {
    let connect = async { anyhow::Ok(TcpStream::connect(resolve(host, port).await?).await?) };
    timeout(ACCEPTS_WITHIN, connect).await.is_ok_and(|connected| connected.is_ok())
}
