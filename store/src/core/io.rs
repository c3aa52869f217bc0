//! What a [`Store`](super::Store) is told, and what it asks its shell to do.

use core::net::SocketAddr;
use std::collections::BTreeMap;

use csnap_proto::Name;
use csnap_proto::message::lock::{KeyOp, KeyReply};
use csnap_storage::replicated::protocol::{Reply, Request, SessionId};

use crate::disk::{Done, Job, Sizes};
use crate::message::{Envelope, Order, Response};

/// A connection of a client or an operator. Numbers are not reused.
pub type ConnId = u64;

/// What a store is told when it starts.
#[derive(Clone, Debug)]
#[allow(missing_docs, reason = "as in the configuration file")]
pub struct Settings {
    pub node: Name,
    pub address: SocketAddr,
    pub replicas: BTreeMap<Name, SocketAddr>,
    /// Raised to a majority, and cut to the number of voters.
    pub quorum: usize,
    /// Whether the shell can ask lockd.
    pub has_witness: bool,
    pub sizes: Sizes,
    /// For reports.
    pub pid: u32,
    pub dir: String,
    /// The seed of all random choices.
    pub seed: u64,
}

/// An event for the core.
#[derive(Debug)]
#[allow(missing_docs, reason = "the variants explain their fields")]
pub enum Input {
    Tick,
    /// A client has said hello.
    Client {
        conn: ConnId,
        session: SessionId,
    },
    Request {
        conn: ConnId,
        request: Request,
    },
    Order {
        conn: ConnId,
        order: Order,
    },
    /// A client is gone.
    Closed {
        conn: ConnId,
    },
    Peer(Envelope),
    /// Messages to this address were lost.
    Unreachable(SocketAddr),
    Done(Done),
    /// The answer to an [`Output::Lockd`], or `None` if there will be none.
    Lockd {
        id: u64,
        reply: Option<KeyReply>,
    },
    /// Hands the lead over, and leaves the directory as an ordinary pool.
    Stop,
}

/// An action for the shell.
#[derive(Debug)]
#[allow(missing_docs, reason = "the variants explain their fields")]
pub enum Output {
    Reply {
        conn: ConnId,
        reply: Reply,
    },
    Respond {
        conn: ConnId,
        response: Response,
    },
    Send {
        to: SocketAddr,
        envelope: Envelope,
    },
    /// A request about the witness's key. It replaces any that is unanswered.
    Lockd {
        id: u64,
        op: KeyOp,
    },
    /// Jobs run at the same time, and each ends in an [`Input::Done`].
    Start(Job),
    /// Every permit for direct reads must be revoked before a later job begins.
    Revoke,
    /// For the log.
    Note(String),
    /// The disk has failed. From now on the store only reports the failure, until the shell reopens the disk with a new [`Store`](super::Store).
    Failed(String),
    Stopped,
    /// For the simulation's checks: an agreed entry, and whether the entry took effect.
    #[cfg(feature = "canary")]
    Agreed {
        entry: crate::message::Entry,
        is_effective: bool,
    },
}
