//! A host, as the command line and the bundles name it.

use std::net::IpAddr;
use std::str::FromStr;

use csnap::Name;
use serde::{Deserialize, Serialize};

/// `NAME=ADDRESS`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, derive_more::Display)]
#[serde(try_from = "String", into = "String")]
#[display("{name}={address}")]
pub struct Host {
    pub name: Name,
    /// An IP address without brackets, or a host name.
    pub address: String,
}

impl Host {
    /// Whether this machine can listen at the address.
    pub fn is_this_machine(&self) -> bool {
        csnap_admin::hosts::socket_address(&self.at(0))
            .is_ok_and(|address| std::net::TcpListener::bind(address).is_ok())
    }

    /// As a configuration file has it.
    pub fn at(&self, port: u16) -> String {
        if self.address.contains(':') {
            format!("[{}]:{port}", self.address)
        } else {
            format!("{}:{port}", self.address)
        }
    }
}

impl FromStr for Host {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let (name, address) = text.split_once('=').ok_or("expected NAME=ADDRESS, such as n1=10.0.0.1")?;
        let name = Name::new(name).map_err(|error| error.to_string())?;
        let is_label = |label: &str| {
            (1..64).contains(&label.len())
                && label.chars().all(|c| c.is_ascii_alphanumeric() || "-_".contains(c))
        };
        let address = match address
            .strip_prefix('[')
            .and_then(|rest| rest.strip_suffix(']'))
            .unwrap_or(address)
            .parse::<IpAddr>()
        {
            Ok(ip) if ip.is_unspecified() || ip.is_multicast() => {
                return Err(format!("{ip} is not the address of one host"));
            }
            Ok(ip) => ip.to_string(),
            Err(_)
                if address.split('.').all(is_label)
                    && address.contains(|c: char| c.is_ascii_alphabetic()) =>
            {
                address.to_ascii_lowercase()
            }
            Err(_) => return Err(format!("{address:?} is not an IP address or a host name; give no port")),
        };
        Ok(Self { name, address })
    }
}

csnap_proto::stored_as_text!(Host);
