//! Why the server closes a connection of its own accord: a line in its log, and nothing that the peer is told.

/// Why a connection is closed. Where nothing is wrong (a session was given back, or the server drains) there is none.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum CloseReason {
    /// [`csnap_proto::limits::CONNECTIONS_MAX`], or what the process may have open.
    #[error("there are too many connections")]
    TooMany,
    /// No Identify within [`csnap_proto::limits::HANDSHAKE_MS_MAX`].
    #[error("handshake timed out")]
    Unidentified,
    /// Nothing was heard for the lease. Its session stays.
    #[error("the client's lease expired")]
    Silent,
    /// A request with id 0, which would not count against the limit of unanswered ones.
    #[error("the client sent a request without a request id")]
    Unnumbered,
    /// Something else came before Identify.
    #[error("the client did not begin with Identify")]
    NotIdentified,
    /// A second Identify.
    #[error("the client sent Identify twice")]
    IdentifiedTwice,
    /// It spoke of read locks that it cannot have.
    #[error("the client referred to read locks that it cannot hold")]
    Locks,
    /// It is not one of several writers, asked twice for a claim, or for more than [`csnap_proto::limits::CLAIMS_MAX`].
    #[error("the client referred to claims that it cannot hold")]
    Claims,
    /// Its Identify was answered with a refusal.
    #[error("the session was refused")]
    Refused,
    /// The session came on a newer connection.
    #[error("the session was resumed on another connection")]
    Superseded,
    /// The session was ended: its process is dead, or an operator said so.
    #[error("the session was ended")]
    SessionEnded,
    /// What it leaves unread grew beyond what is kept for it.
    #[error("the client is not reading its replies")]
    Unread,
    /// It speaks something else.
    #[error("protocol error: {0}")]
    Garbled(csnap_proto::FrameError),
    /// Its credentials are wrong, or it has none and needs them.
    #[error("the client is not authenticated: {0}")]
    Unauthenticated(String),
}
