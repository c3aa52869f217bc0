//! What goes into a lockd with its replica, and what comes out.

// An address is a value; nothing is opened here.
use ::core::net::SocketAddr;

use csnap_proto::message::lock::{FromLockd, ToLockd};
use csnap_proto::{Caller, Frame};

use super::Presence;
use crate::core::permission::Denied;
use crate::core::spaces::mover::{CallId, Lost};
use crate::core::{ConnectionId, Overslept};
use crate::replica::{Change, Members, PeerMessage, ReplicaId, Write};

/// What happened.
#[derive(Debug)]
pub enum Input {
    /// Time passed.
    Tick,
    /// A client's connection was accepted, and the client proved to be this one.
    Opened(ConnectionId, Caller),
    /// It broke, or the client closed it.
    Closed(ConnectionId),
    /// A frame of a client came.
    Received(ConnectionId, Frame<ToLockd>),
    /// Another replica said something.
    Peer(PeerMessage),
    /// Another replica is reached, and says this of itself.
    Reached(ReplicaId, Presence),
    /// Another replica is not reached; what was said to it is lost.
    Unreachable(ReplicaId),
    /// Every write up to this number is durable.
    Durable {
        /// The greatest one.
        number: u64,
    },
    /// The log wants a new base before its next write.
    WantsBase,
    /// Make another voter the leader.
    Transfer(ReplicaId),
    /// Change the group.
    Change(Change),
    /// A connection to another group is there.
    Called(CallId),
    /// It could not be made, or broke.
    Lost(CallId, Lost),
    /// The other group said something.
    Heard(CallId, Frame<FromLockd>),
}

/// What is to be done, in order.
#[derive(Debug, PartialEq, Eq)]
pub enum Output {
    /// To the disk, after all earlier ones; told by [`Input::Durable`].
    Write(Write),
    /// To another replica. It may be lost.
    Peer(PeerMessage),
    /// To a client.
    Send(ConnectionId, Frame<FromLockd>),
    /// Close a client's connection after what was sent to it; why, unless nothing is wrong.
    Close(ConnectionId, Option<String>),
    /// A client asked for what it may not. For the log.
    Denied(ConnectionId, Denied),
    /// This lockd leads from now on, in this term.
    Leads {
        /// It.
        term: u64,
    },
    /// It leads no more.
    Follows,
    /// The group is another.
    Members(Members),
    /// A transfer or change was not begun.
    Refused(&'static str),
    /// Leases began anew because this lockd came late to them: who should have lost his has it longer. For the log.
    Overslept(Overslept),
    /// Connect to a lockd of another group.
    Call(CallId, SocketAddr),
    /// To another group.
    Say(CallId, Frame<ToLockd>),
    /// Drop a connection to another group, or stop trying to make it.
    HangUp(CallId),
}

/// A committed command, or another replica's state, that this version does not understand: it must not go on, since its
/// table would be another one than the others'.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("the log has {0}: a newer version of lockd wrote it; upgrade this lockd")]
pub struct Unknown(pub(super) &'static str);
