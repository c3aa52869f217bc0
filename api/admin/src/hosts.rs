//! Host names in addresses. They are resolved once, when a command or a daemon starts; everything below works with numbers.
//!
//! An agent passes what it has resolved to its server and its exporter, which it may have to start during a failover.
//!
//! The name of a dead peer may no longer resolve. It then gets a loopback address where nothing listens, and so counts as a peer that is
//! down. Leaving it out would let the others found a group without it.

use std::collections::BTreeMap;
use std::net::{IpAddr, Ipv4Addr, SocketAddr, ToSocketAddrs};
use std::path::Path;

use csnap_transport::Address;
use serde::Deserialize;
use toml::Spanned;

/// The last byte tells the unresolved names apart.
const UNRESOLVED: [u8; 3] = [127, 255, 254];

/// Names that have been resolved.
#[derive(Clone, Debug, Default)]
pub struct Hosts(BTreeMap<String, IpAddr>);

/// The keys of `agent.toml`, `lockd.toml` and `store.toml` that hold addresses.
#[derive(Default, Deserialize)]
#[serde(default)]
struct Addresses {
    node: String,
    server_listen: Option<Spanned<String>>,
    nbd_tcp: Option<Spanned<String>>,
    metrics_listen: Option<Spanned<String>>,
    peer_listen: Option<Spanned<String>>,
    lockd: Vec<Spanned<String>>,
    listen: Vec<Spanned<String>>,
    peers: Vec<Spanned<String>>,
    endpoints: Vec<Spanned<String>>,
    replicas: BTreeMap<String, Spanned<String>>,
    etcd: Option<Box<Addresses>>,
}

impl Hosts {
    /// The text of a configuration file with numbers in place of host names. Whatever else is wrong with it is left to its parser.
    pub fn resolve_in(&mut self, text: &str, path: &Path) -> anyhow::Result<String> {
        let mut found: Addresses = toml::from_str(text).unwrap_or_default();
        let own = [
            found.server_listen,
            found.nbd_tcp,
            found.metrics_listen,
            found.peer_listen,
            found.replicas.remove(&found.node),
        ];
        let lists = [
            found.lockd,
            found.peers,
            found.etcd.unwrap_or_default().endpoints,
            found.replicas.into_values().collect(),
        ];
        let at_line = |value: &Spanned<String>, why| {
            anyhow::anyhow!(
                "{}: line {}: {why}",
                path.display(),
                text[..value.span().start].matches('\n').count() + 1
            )
        };
        let mut values: Vec<_> = own.into_iter().flatten().chain(found.listen).collect();
        for value in &values {
            self.resolve(value.get_ref()).map_err(|why| at_line(value, why))?;
        }
        for peers in lists {
            let failed: Vec<_> =
                peers.iter().filter_map(|peer| Some((peer, self.resolve(peer.get_ref()).err()?))).collect();
            for (peer, why) in &failed {
                // The resolver may not be ready yet, so a restart can help.
                if failed.len() == peers.len() {
                    return Err(at_line(peer, why.clone()));
                }
                self.give_up(peer.get_ref(), why);
            }
            values.extend(peers);
        }
        values.sort_by_key(|value| std::cmp::Reverse(value.span().start));
        let mut resolved = text.to_owned();
        for value in values {
            let address = self.resolve(value.get_ref()).map_err(|why| at_line(&value, why))?;
            if let Some(address) = address {
                resolved.replace_range(value.span(), &format!("\"{address}\""));
            }
        }
        Ok(resolved)
    }

    fn give_up(&mut self, peer: &str, why: &str) {
        let [a, b, c] = UNRESOLVED;
        let ip = Ipv4Addr::new(a, b, c, u8::try_from(self.unresolved().count() + 1).unwrap_or(u8::MAX));
        tracing::warn!("{why}; that peer counts as down, at {ip}");
        self.0.insert(peer.rsplit_once(':').map_or(peer, |(host, _)| host).to_owned(), ip.into());
    }

    /// The names of peers that have no address.
    pub fn unresolved(&self) -> impl Iterator<Item = &String> {
        self.0
            .iter()
            .filter(|(_, ip)| matches!(ip, IpAddr::V4(ip) if ip.octets().starts_with(&UNRESOLVED)))
            .map(|(host, _)| host)
    }

    /// `None` unless `text` is `NAME:PORT`. Of several addresses every node takes the same: the lowest, IPv4 first.
    fn resolve(&mut self, text: &str) -> Result<Option<SocketAddr>, String> {
        let is_name = |host: &&str| {
            host.contains(|c: char| c.is_ascii_alphabetic())
                && host.chars().all(|c| c.is_ascii_alphanumeric() || "-._".contains(c))
        };
        let parts = text
            .rsplit_once(':')
            .and_then(|(host, port)| Some(host).filter(is_name).zip(port.parse::<u16>().ok()));
        let Some((host, port)) = parts else { return Ok(None) };
        if !self.0.contains_key(host) {
            let found = (host, port)
                .to_socket_addrs()
                .map_err(|error| format!("cannot resolve the host name {host}: {error}"))?;
            let ip = found
                .map(|address| address.ip())
                .min()
                .ok_or_else(|| format!("the host name {host} has no address"))?;
            if ip.is_loopback() && !host.contains("localhost") {
                tracing::warn!("{host} resolves to {ip}, which other hosts cannot reach; see /etc/hosts");
            }
            self.0.insert(host.to_owned(), ip);
        }
        Ok(Some(SocketAddr::new(self.0[host], port)))
    }

    /// As [`str::parse`] reads it.
    pub fn encode(&self) -> Option<String> {
        self.0.iter().map(|(host, ip)| format!("{host}={ip}")).reduce(|all, next| format!("{all},{next}"))
    }
}

impl std::str::FromStr for Hosts {
    type Err = &'static str;

    fn from_str(text: &str) -> Result<Self, &'static str> {
        let pair = |pair: &str| {
            pair.split_once('=').and_then(|(host, ip)| Some((host.to_owned(), ip.parse().ok()?)))
        };
        text.split(',').map(pair).collect::<Option<_>>().map(Self).ok_or("expected NAME=IP,…")
    }
}

/// `HOST:PORT` on the command line.
pub fn socket_address(text: &str) -> Result<SocketAddr, String> {
    let numeric = || text.parse().map_err(|_| format!("{text:?} is not an address; use HOST:PORT"));
    Hosts::default().resolve(text)?.map_or_else(numeric, Ok)
}

/// `HOST:PORT` or `unix:/PATH` on the command line.
pub fn address(text: &str) -> Result<Address, String> {
    let plain = || text.parse::<Address>().map_err(|error| error.to_string());
    Hosts::default().resolve(text)?.map_or_else(plain, |address| Ok(address.into()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_host_names_in_address_keys_are_replaced() {
        let mut hosts: Hosts = "n1.example=10.0.0.1,n2=fd00::2".parse().unwrap();
        let text = |[n1, n2, local]: [&str; 3]| {
            format!(
                "node = 'n2:1'\nlockd = [{n1}, 'unix:/a:1', {n2}] # n2:7\nnbd_tcp = '10.0.0.9:1'\n[etcd]\nendpoints = [{local}]"
            )
        };
        let resolved =
            hosts.resolve_in(&text(["'n1.example:7'", "\"n2:7\"", "'localhost:9'"]), Path::new("f"));
        assert_eq!(resolved.unwrap(), text(["\"10.0.0.1:7\"", "\"[fd00::2]:7\"", "\"127.0.0.1:9\""]));
        assert_eq!(hosts.encode().unwrap(), "localhost=127.0.0.1,n1.example=10.0.0.1,n2=fd00::2");
    }
}
