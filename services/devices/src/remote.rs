//! Where an export is: NBD's URIs, as far as the kernel can use what they name.

use std::path::{Path, PathBuf};
use std::str::FromStr;

use csnap_admin::text::quoted;

use super::shape::DeviceShape;

/// The port that is registered for NBD.
const PORT: u16 = 10809;

/// `nbd://HOST[:PORT]/EXPORT` or `nbd+unix:///EXPORT?socket=PATH`.
#[derive(Clone, Debug, PartialEq, Eq, derive_more::Display)]
#[display("{uri}")]
pub struct Remote {
    uri: String,
    pub(crate) address: Address,
    pub(crate) export: String,
    /// The number by which csnap's exporter knows the device. A mere look at the export has none.
    pub(crate) device: Option<u64>,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Address {
    /// `HOST:PORT`.
    Tcp(String),
    Unix(PathBuf),
}

impl Remote {
    pub(crate) fn for_device(self, device: Option<u64>) -> Self {
        Self { device, ..self }
    }

    pub fn uri(&self) -> &str {
        &self.uri
    }

    /// The command line by which the stock client connects a device to it.
    pub(crate) fn nbd_client(&self, device: &Path, shape: DeviceShape) -> String {
        let place = match &self.address {
            Address::Unix(path) => format!("-unix {}", quoted(&path.to_string_lossy())),
            Address::Tcp(address) => {
                let (host, port) = address.rsplit_once(':').expect("it has a port");
                format!("{} {port}", quoted(host.trim_matches(['[', ']'])))
            }
        };
        let (export, DeviceShape { block_size, connections }) = (quoted(&self.export), shape);
        format!("nbd-client {place} {} -N {export} -b {block_size} -C {connections}", device.display())
    }

    /// Of this machine.
    pub fn socket(&self) -> Option<&Path> {
        match &self.address {
            Address::Unix(path) => Some(path),
            Address::Tcp(_) => None,
        }
    }
}

impl FromStr for Remote {
    type Err = String;

    fn from_str(uri: &str) -> Result<Self, String> {
        let wrong = || "expected nbd://HOST[:PORT]/EXPORT or nbd+unix:///EXPORT?socket=PATH".to_owned();
        if uri.starts_with("nbds") {
            return Err(
                "the kernel's NBD client does not support TLS; attach through an exporter on this host"
                    .to_owned(),
            );
        }
        let (address, export) = if let Some(rest) = uri.strip_prefix("nbd+unix:///") {
            let (export, query) = rest.split_once('?').ok_or_else(wrong)?;
            let socket = query.split('&').find_map(|part| part.strip_prefix("socket=")).ok_or_else(wrong)?;
            let socket = PathBuf::from(decoded(socket).ok_or_else(wrong)?);
            if socket.is_relative() {
                return Err("the socket's path must be absolute".to_owned());
            }
            (Address::Unix(socket), export)
        } else {
            let rest = uri.strip_prefix("nbd://").ok_or_else(wrong)?;
            let (host, export) = rest.split_once('/').unwrap_or((rest, ""));
            let has_port = host.rsplit_once(':').is_some_and(|(_, port)| port.parse::<u16>().is_ok());
            if host.is_empty() {
                return Err(wrong());
            }
            (Address::Tcp(if has_port { host.to_owned() } else { format!("{host}:{PORT}") }), export)
        };
        Ok(Self { uri: uri.to_owned(), address, device: None, export: decoded(export).ok_or_else(wrong)? })
    }
}

/// `%XX` as the byte that it stands for.
fn decoded(text: &str) -> Option<String> {
    let is_escape = |rest: &str| rest.bytes().take(2).filter(u8::is_ascii_hexdigit).count() == 2;
    let decoded = percent_encoding::percent_decode_str(text).decode_utf8().ok()?;
    text.split('%').skip(1).all(is_escape).then(|| decoded.into_owned())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn uris_say_where_and_what() {
        let remote = |uri: &str| uri.parse::<Remote>().map(|remote| (remote.address, remote.export));
        let tcp = |address: &str, export: &str| Ok((Address::Tcp(address.to_owned()), export.to_owned()));
        assert_eq!(remote("nbd://10.0.0.1/demo@a"), tcp("10.0.0.1:10809", "demo@a"));
        assert_eq!(remote("nbd://[::1]:9/a%20b"), tcp("[::1]:9", "a b"));
        assert_eq!(remote("nbd://host"), tcp("host:10809", ""));
        let unix = remote("nbd+unix:///demo?socket=/run/x%3f.sock");
        assert_eq!(unix, Ok((Address::Unix("/run/x?.sock".into()), "demo".to_owned())));
        for uri in [
            "demo",
            "nbd:///demo",
            "nbds://h/demo",
            "nbd+unix:///demo",
            "nbd://h/%4",
            "http://h/demo",
            "nbd+unix:///d?socket=s",
        ] {
            assert!(remote(uri).is_err(), "{uri}");
        }
    }
}
