//! The addresses of hosts, as this machine sees them.

use std::net::SocketAddr;

use csnap::internal::process::notice;
use csnap::internal::{fail, hosts};

use crate::core::host::Host;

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
