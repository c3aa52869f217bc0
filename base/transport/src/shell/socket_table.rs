//! Looks up a socket of this host in the kernel's table.
//!
//! TCP carries no credentials, but the kernel knows who created each socket. It is asked through `sock_diag(7)`, or through
//! `/proc/net/tcp` where that module is missing.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};
use std::os::fd::AsFd;

use rustix::net::AddressFamily;
use rustix::net::netlink::SOCK_DIAG;

use crate::netlink;
use crate::whole;

/// Constants of `linux/sock_diag.h`, `linux/unix_diag.h` and `linux/inet_diag.h`.
const SOCK_DIAG_BY_FAMILY: u16 = 20;
const IPPROTO_TCP: u8 = 6;
const TCP_ESTABLISHED: u8 = 1;
const TCP_SYN_RECV: u8 = 3;
const TCP_LISTEN: u8 = 10;
const UDIAG_SHOW_PEER: u32 = 4;
const UNIX_DIAG_PEER: u16 = 2;

/// One row of the table.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Socket {
    /// Valid only if the socket [is held](Self::is_held).
    pub(crate) uid: u32,
    pub(crate) inode: u32,
    state: u8,
}

impl Socket {
    /// Whether a process has the socket open.
    pub(crate) fn is_held(self) -> bool {
        self.inode != 0
    }

    /// Whether the connection waits in a listener's queue to be accepted.
    pub(crate) fn is_queued(self) -> bool {
        !self.is_held() && matches!(self.state, TCP_ESTABLISHED | TCP_SYN_RECV)
    }
}

/// Names a socket by its own address and that of its peer. A listener's peer has port 0.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Ends {
    source: SocketAddr,
    destination: SocketAddr,
}

impl Ends {
    pub(crate) fn new(source: SocketAddr, destination: SocketAddr) -> Self {
        let canonical = |address: SocketAddr| SocketAddr::new(address.ip().to_canonical(), address.port());
        Self { source: canonical(source), destination: canonical(destination) }
    }

    /// The listener that takes new connections to this socket's address.
    pub(crate) fn listener(self) -> Self {
        Self { destination: SocketAddr::new(self.destination.ip(), 0), ..self }
    }

    fn is_listener(self) -> bool {
        self.destination.port() == 0
    }

    /// May block while it reads `/proc`.
    pub(crate) fn find(self) -> Option<Socket> {
        self.ask_sock_diag().or_else(|| self.search_proc())
    }

    /// Never blocks: the kernel answers within the call.
    pub(crate) fn ask_sock_diag(self) -> Option<Socket> {
        let Self { source, destination } = self;
        let family = if source.is_ipv4() { AddressFamily::INET } else { AddressFamily::INET6 };
        let padded = |ip| [octets(ip), vec![0; 12]].concat()[..16].to_vec();
        let request = [
            // struct inet_diag_req_v2: any state, any interface, no cookie
            &[family.as_raw().try_into().ok()?, IPPROTO_TCP, 0, 0][..],
            &[0xff; 4],
            &source.port().to_be_bytes(),
            &destination.port().to_be_bytes(),
            &padded(source.ip()),
            &padded(destination.ip()),
            &[0; 4],
            &[0xff; 8],
        ];
        let reply = ask(&request.concat())?;
        // struct inet_diag_msg. Without a connected socket, the lookup falls back to a listener on that port.
        let socket = Socket { uid: word(&reply, 64)?, inode: word(&reply, 68)?, state: reply[1] };
        ((socket.state == TCP_LISTEN) == self.is_listener()).then_some(socket)
    }

    /// Reads the list of all sockets. Like the kernel, it prefers IPv4 to IPv6, and a specific address to a wildcard.
    pub(crate) fn search_proc(self) -> Option<Socket> {
        let search = |table: &str, form: fn(IpAddr) -> IpAddr, any: IpAddr| {
            let table = whole::text(table).ok()?;
            let source = proc_address(form(self.source.ip()), self.source.port());
            if self.is_listener() {
                let (wildcard, nobody) = (proc_address(any, self.source.port()), proc_address(any, 0));
                let listener = |at| proc_row(&table, at, &nobody).filter(|socket| socket.state == TCP_LISTEN);
                listener(&source).or_else(|| listener(&wildcard))
            } else {
                proc_row(&table, &source, &proc_address(form(self.destination.ip()), self.destination.port()))
            }
        };
        let mapped = |ip| if let IpAddr::V4(ip) = ip { ip.to_ipv6_mapped().into() } else { ip };
        let ipv4 =
            self.source.is_ipv4().then(|| search("/proc/net/tcp", |ip| ip, Ipv4Addr::UNSPECIFIED.into()));
        ipv4.flatten().or_else(|| search("/proc/net/tcp6", mapped, Ipv6Addr::UNSPECIFIED.into()))
    }
}

/// The kernel's reply, if it has found the socket.
fn ask(request: &[u8]) -> Option<Vec<u8>> {
    netlink::request(SOCK_DIAG, SOCK_DIAG_BY_FAMILY, request).ok()
}

fn word(reply: &[u8], at: usize) -> Option<u32> {
    Some(u32::from_ne_bytes(*reply.get(at..)?.first_chunk()?))
}

fn ask_unix(inode: u32) -> Option<Vec<u8>> {
    // struct unix_diag_req: any state, no cookie
    let family = AddressFamily::UNIX.as_raw().try_into().ok()?;
    ask([
        [family, 0, 0, 0],
        [0xff; 4],
        inode.to_ne_bytes(),
        UDIAG_SHOW_PEER.to_ne_bytes(),
        [0xff; 4],
        [0xff; 4],
    ]
    .as_flattened())
}

/// The inode of the other end of a unix socket. `None` for a peer in another network namespace. Not part of the API.
pub fn unix_peer_inode(socket: impl AsFd) -> Option<u32> {
    let reply = ask_unix(rustix::fs::fstat(socket).ok()?.st_ino.try_into().ok()?)?;
    // The attributes follow struct unix_diag_msg.
    word(netlink::find(reply.get(16..)?, UNIX_DIAG_PEER)?, 0).filter(|inode| *inode != 0)
}

/// Whether a process still has this unix socket open, connected or not. Not part of the API.
#[must_use]
pub fn is_unix_socket_open(inode: u32) -> bool {
    ask_unix(inode).is_some()
}

fn octets(ip: IpAddr) -> Vec<u8> {
    match ip {
        IpAddr::V4(ip) => ip.octets().to_vec(),
        IpAddr::V6(ip) => ip.octets().to_vec(),
    }
}

/// An address as `/proc/net/tcp` prints it.
fn proc_address(ip: IpAddr, port: u16) -> String {
    let octets = octets(ip);
    let words = octets.as_chunks().0.iter().map(|word| format!("{:08X}", u32::from_ne_bytes(*word)));
    format!("{}:{port:04X}", words.collect::<String>())
}

fn proc_row(table: &str, source: &str, destination: &str) -> Option<Socket> {
    table.lines().find_map(|line| {
        let fields: Vec<_> = line.split_whitespace().collect();
        let [_, from, to, state, _, _, _, uid, _, inode, ..] = fields[..] else { return None };
        let state = u8::from_str_radix(state, 16).ok()?;
        let socket = Socket { uid: uid.parse().ok()?, inode: inode.parse().ok()?, state };
        ((from, to) == (source, destination)).then_some(socket)
    })
}

#[cfg(test)]
mod tests {
    use std::net::{TcpListener, TcpStream};

    use super::*;

    #[test]
    fn both_sources_find_a_listener_and_its_queued_connection() {
        for bound in ["127.0.0.1:0", "0.0.0.0:0"] {
            let listener = TcpListener::bind(bound).unwrap();
            let stream = TcpStream::connect(("127.0.0.1", listener.local_addr().unwrap().port())).unwrap();
            let ends = Ends::new(stream.peer_addr().unwrap(), stream.local_addr().unwrap());
            for find in [Ends::ask_sock_diag, Ends::search_proc] {
                assert!(find(ends).unwrap().is_queued());
                assert!(find(ends.listener()).unwrap().is_held());
            }
            let (accepted, _) = listener.accept().unwrap();
            assert!(ends.find().unwrap().is_held());
            drop(accepted);
            assert!(ends.find().is_none_or(|closed| !closed.is_held() && !closed.is_queued()));
        }
    }
}
