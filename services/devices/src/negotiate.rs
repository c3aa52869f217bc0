//! The client's half of an NBD handshake: up to where the kernel takes over.

use std::io::{Read, Write};
use std::net::TcpStream;
use std::os::fd::OwnedFd;
use std::time::Duration;

use anyhow::{Context, bail, ensure};
use csnap_nbd::core::wire::{
    self, GREETING_MAGIC, OPTION_MAGIC, OPTION_REPLY_MAGIC, handshake_flag, info, option, option_reply,
    transmission_flag,
};
use csnap_nbd::shell::client::{REFUSED_FOR_GOOD, connect_for_device};
use csnap_proto::{Time, VolumeId};
use csnap_transport::listener::{self, Also};
use csnap_transport::os;
use rustix::net::sockopt::{set_socket_keepalive, set_tcp_keepcnt, set_tcp_keepidle, set_tcp_keepintvl};
use serde::{Deserialize, Serialize};

use super::remote::{Address, Remote};

/// A server that is there answers at once; one that attaches a volume may wait for a failover.
const ANSWERS_WITHIN: Duration = Duration::from_secs(60);

/// A look does not wait for one: a dead socket may have to be replaced meanwhile.
const LOOK_WITHIN: Duration = Duration::from_secs(1);

/// How long a connection is silent before it is looked whether the other end is there, how often again, and how many times.
const KEEPALIVE_IDLE: Duration = Duration::from_secs(10);
const KEEPALIVES: u32 = 3;

/// Longest reply to an option that is read.
const REPLY_BYTES_MAX: u32 = 64 << 10;

/// The flags by which the kernel decides which requests to send.
const KERNEL_REQUESTS: u16 = transmission_flag::SEND_FLUSH
    | transmission_flag::SEND_FUA
    | transmission_flag::SEND_TRIM
    | transmission_flag::SEND_WRITE_ZEROES;

/// What the server says of an export.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub(crate) struct Export {
    pub(crate) size_bytes: u64,
    /// Transmission flags, as the kernel takes them.
    pub(crate) flags: u16,
    /// Least bytes of a request.
    pub(crate) block_bytes_min: u32,
    /// What it says of itself. csnap's exporters end it with the identity, so that another export of the same name is no match.
    description: Vec<u8>,
}

/// Connects, and attaches the export: requests may follow.
pub(crate) fn connect(remote: &Remote) -> anyhow::Result<(OwnedFd, Export)> {
    reconnect(remote, os::now())
}

/// The same for a device that was first connected at `since`.
pub(crate) fn reconnect(remote: &Remote, since: Time) -> anyhow::Result<(OwnedFd, Export)> {
    open(remote, option::GO, ANSWERS_WITHIN, since).with_context(|| format!("cannot attach {remote}"))
}

/// What the export is by now; attaches nothing.
pub(crate) fn look(remote: &Remote) -> anyhow::Result<Export> {
    open(remote, option::INFO, LOOK_WITHIN, os::now()).map(|(_, export)| export)
}

/// The same, through a failover.
pub(crate) fn look_patiently(remote: &Remote) -> anyhow::Result<Export> {
    open(remote, option::INFO, ANSWERS_WITHIN, os::now())
        .map(|(_, export)| export)
        .with_context(|| format!("cannot attach {remote}"))
}

fn open(remote: &Remote, option: u32, patience: Duration, since: Time) -> anyhow::Result<(OwnedFd, Export)> {
    // The kernel would keep to a timeout that is left on a socket.
    match &remote.address {
        Address::Tcp(address) => {
            let mut stream = TcpStream::connect(address.as_str())?;
            listener::check_blocking(&stream, Also::NoOne)?;
            stream.set_nodelay(true)?;
            // A host that vanished says nothing.
            set_socket_keepalive(&stream, true)?;
            set_tcp_keepidle(&stream, KEEPALIVE_IDLE)?;
            set_tcp_keepintvl(&stream, KEEPALIVE_IDLE)?;
            set_tcp_keepcnt(&stream, KEEPALIVES)?;
            stream.set_read_timeout(Some(patience))?;
            let export = ask(&mut stream, option, &remote.export)?;
            stream.set_read_timeout(None)?;
            Ok((stream.into(), export))
        }
        Address::Unix(path) => {
            let mut stream = connect_for_device(path, since, remote.device)?;
            stream.set_read_timeout(Some(patience))?;
            let export = ask(&mut stream, option, &remote.export)?;
            stream.set_read_timeout(None)?;
            Ok((stream.into(), export))
        }
    }
}

fn ask(stream: &mut (impl Read + Write), option: u32, name: &str) -> anyhow::Result<Export> {
    let (magic, options) = (u64::from_be_bytes(take(stream)?), u64::from_be_bytes(take(stream)?));
    ensure!(magic == GREETING_MAGIC && options == OPTION_MAGIC, "the server does not speak NBD");
    let flags = u16::from_be_bytes(take(stream)?);
    ensure!(
        flags & handshake_flag::FIXED_NEWSTYLE != 0,
        "the server does not support the fixed newstyle NBD handshake"
    );

    let mut hello =
        u32::from(handshake_flag::FIXED_NEWSTYLE | flags & handshake_flag::NO_ZEROES).to_be_bytes().to_vec();
    let length = u32::try_from(name.len())?;
    hello.extend(OPTION_MAGIC.to_be_bytes());
    hello.extend([option, 4 + length + 6, length].map(u32::to_be_bytes).concat());
    hello.extend(name.as_bytes());
    hello.extend([2, info::DESCRIPTION, info::BLOCK_SIZE].map(u16::to_be_bytes).concat());
    stream.write_all(&hello)?;

    let mut export = Export { block_bytes_min: 1, ..Export::default() };
    loop {
        ensure!(u64::from_be_bytes(take(stream)?) == OPTION_REPLY_MAGIC, "the server replied out of order");
        let [_, kind, length] = [take(stream)?, take(stream)?, take(stream)?].map(u32::from_be_bytes);
        ensure!(length <= REPLY_BYTES_MAX, "the server's reply is too long");
        let mut payload = vec![0; usize::try_from(length)?];
        stream.read_exact(&mut payload)?;
        match kind {
            option_reply::ACK if export.size_bytes > 0 => return Ok(export),
            option_reply::ACK => bail!("the server did not report the export's size"),
            option_reply::INFO => export.learn(&payload),
            _ if kind & option_reply::ERROR != 0 && payload.is_empty() => bail!("refused ({kind:#x})"),
            _ if kind & option_reply::ERROR != 0 => return Err(refusal(kind, &payload)),
            _ => {}
        }
    }
}

/// The device's volume has changed or lost writes, so the kernel's caches are stale.
#[derive(Debug, derive_more::Display)]
pub(crate) struct RefusedForGood(String);

fn refusal(kind: u32, payload: &[u8]) -> anyhow::Error {
    let text = String::from_utf8_lossy(payload).into_owned();
    if kind == REFUSED_FOR_GOOD { anyhow::Error::msg(RefusedForGood(text)) } else { anyhow::Error::msg(text) }
}

/// Closes a connection in good order, so that the exporter does not keep its export for the device.
pub(crate) fn decline(socket: OwnedFd) {
    let mut request = [0; 28];
    request[..4].copy_from_slice(&wire::REQUEST_MAGIC.to_be_bytes());
    request[6..8].copy_from_slice(&wire::command::DISC.to_be_bytes());
    let _ = rustix::net::send(socket, &request, rustix::net::SendFlags::NOSIGNAL);
}

fn take<const N: usize>(stream: &mut impl Read) -> std::io::Result<[u8; N]> {
    let mut bytes = [0; N];
    stream.read_exact(&mut bytes)?;
    Ok(bytes)
}

impl Export {
    /// Whether a device that was connected to `other` can go on with this one: it is the same, and takes every request that the
    /// kernel was told it may send. An exporter of a newer version may take more, or say more of itself.
    pub(crate) fn replaces(&self, other: &Self) -> bool {
        let is_same = match other.identity() {
            Some(identity) => self.identity() == Some(identity) && self.size_bytes >= other.size_bytes,
            None => (&self.description, self.size_bytes) == (&other.description, other.size_bytes),
        };
        let is_read_only = |export: &Self| export.flags & transmission_flag::READ_ONLY != 0;
        is_same
            && is_read_only(self) == is_read_only(other)
            && other.flags & !self.flags & KERNEL_REQUESTS == 0
            && self.block_bytes_min <= other.block_bytes_min
    }

    /// Which volume it is, if the exporter is csnap's.
    fn identity(&self) -> Option<&[u8]> {
        let last = self.description.rsplit(|byte| *byte == b' ').next()?;
        let is_hex = |digits: &[u8]| digits.iter().all(u8::is_ascii_hexdigit);
        (is_hex(last.get(..8)?) && last.get(8) == Some(&b'-') && is_hex(last.get(9..17)?)).then_some(last)
    }

    /// Without the rest of the description, which another server can make longer than the kernel stores.
    pub(crate) fn identifying(&self) -> Self {
        Self { description: self.identity().unwrap_or_default().iter().copied().take(64).collect(), ..*self }
    }

    pub(crate) fn is_same_volume(&self, other: &Self) -> bool {
        self.identity() == other.identity()
    }

    /// `None` for a snapshot, and for another server's export.
    pub(crate) fn volume(&self) -> Option<VolumeId> {
        VolumeId::from_file_name(std::str::from_utf8(self.identity()?).ok()?)
    }

    /// Only of csnap's volumes is it known that a larger one is the same.
    pub(crate) fn may_grow(&self) -> bool {
        self.identity().is_some() && self.flags & transmission_flag::READ_ONLY == 0
    }

    /// A flush on one connection covers all.
    pub(crate) fn takes_several(&self) -> bool {
        self.flags & transmission_flag::CAN_MULTI_CONN != 0
    }

    /// Takes one piece of information in.
    fn learn(&mut self, payload: &[u8]) {
        let Some((kind, rest)) = payload.split_first_chunk() else { return };
        match u16::from_be_bytes(*kind) {
            info::EXPORT => {
                if let Some((size, flags)) = rest.split_first_chunk()
                    && let Ok(flags) = flags.try_into()
                {
                    (self.size_bytes, self.flags) = (u64::from_be_bytes(*size), u16::from_be_bytes(flags));
                }
            }
            info::DESCRIPTION => self.description = rest.to_vec(),
            info::BLOCK_SIZE => {
                if let Some((least, _)) = rest.split_first_chunk() {
                    self.block_bytes_min = u32::from_be_bytes(*least);
                }
            }
            _ => {}
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_newer_exporter_of_the_same_volume_replaces_an_older_one_and_nothing_else_does() {
        let before = Export {
            size_bytes: 1 << 30,
            flags: transmission_flag::HAS_FLAGS | transmission_flag::SEND_FLUSH,
            block_bytes_min: 512,
            description: b"volume, 00000001-00000002".to_vec(),
        };
        assert!(before.clone().replaces(&before));
        let newer = Export {
            size_bytes: 2 << 30,
            flags: before.flags | transmission_flag::SEND_TRIM,
            block_bytes_min: 1,
            description: b"volume of 1 GiB, 00000001-00000002".to_vec(),
        };
        assert!(newer.replaces(&before));
        assert!(!before.replaces(&newer), "it does not take all that the kernel may send");
        let fast = Export { flags: before.flags | transmission_flag::SEND_FAST_ZERO, ..before.clone() };
        assert!(before.replaces(&fast), "the kernel never asks for fast zeroing");
        let others = [
            Export { size_bytes: 1 << 29, ..before.clone() },
            Export { flags: before.flags | transmission_flag::READ_ONLY, ..before.clone() },
            Export { description: b"volume, 00000001-00000003".to_vec(), ..before.clone() },
        ];
        assert!(others.iter().all(|other| !other.replaces(&before)));
        let [a, b] = ["disk A of vm 7", "disk B of vm 7"]
            .map(|text| Export { description: text.into(), ..before.clone() });
        assert!(a.replaces(&a) && !a.replaces(&b));
    }
}
