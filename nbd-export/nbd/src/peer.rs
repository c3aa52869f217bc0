//! The client at the other end of a connection.

use csnap_proto::Time;
use csnap_proto::message::owner::Consumer;

/// Identifies one connection. An id is never used again.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct ConnectionId(pub u64);

/// What the kernel says of the other end of a connection.
#[derive(Clone, Debug, Default)]
pub struct Peer {
    /// `None` over TCP, through a proxy, and for a process outside the exporter's pid namespace.
    pub consumer: Option<Consumer>,
    /// The name of its program; empty if unknown.
    pub program: String,
    /// When it began to run, after boot; 0 if unknown.
    pub since: Time,
    /// How it connects.
    pub front_end: FrontEnd,
    /// The inode of an NBD client's end of its unix socket.
    pub socket: Option<u32>,
}

/// How a client connects.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum FrontEnd {
    /// With its own NBD client.
    #[default]
    Nbd,
    /// Through a kernel NBD device that csnap keeps connected.
    KernelDevice,
    /// Over vhost-user.
    VhostUser,
}
