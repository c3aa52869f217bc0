//! The reasons for which the server closes a connection. They are logged, and not sent to the peer.

/// Why a connection is closed. An orderly close, after a release or during a drain, has no reason.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum CloseReason {
    /// [`csnap_proto::limits::CONNECTIONS_MAX`] or the process's file limit is reached.
    #[error("there are too many connections")]
    TooMany,
    /// No Identify within [`csnap_proto::limits::HANDSHAKE_MS_MAX`].
    #[error("handshake timed out")]
    Unidentified,
    /// The client was silent for a whole lease. Its session stays.
    #[error("the client's lease expired")]
    Silent,
    /// A request with id 0, which would not count against the limit of unanswered ones.
    #[error("the client sent a request without a request id")]
    Unnumbered,
    /// Something else came before Identify.
    #[error("the client did not begin with Identify")]
    NotIdentified,
    /// The client is of a release before 0.5.
    #[error("the client is older than csnap 0.5; {}", csnap_proto::features::UPGRADE_STEP)]
    TooOld,
    /// A second Identify.
    #[error("the client sent Identify twice")]
    IdentifiedTwice,
    /// The client referred to read locks that it cannot hold.
    #[error("the client referred to read locks that it cannot hold")]
    Locks,
    /// The client is no multi-writer, asked twice for a claim, or exceeded [`csnap_proto::limits::CLAIMS_MAX`].
    #[error("the client referred to claims that it cannot hold")]
    Claims,
    /// Its Identify was answered with a refusal.
    #[error("the session was refused")]
    Refused,
    /// The session came on a newer connection.
    #[error("the session was resumed on another connection")]
    Superseded,
    /// The session was ended, because its process is dead or fenced.
    #[error("the session was ended")]
    SessionEnded,
    /// The client's unread replies exceed the buffer.
    #[error("the client is not reading its replies")]
    Unread,
    /// The client sent a malformed frame.
    #[error("protocol error: {0}")]
    Garbled(csnap_proto::FrameError),
    /// Its credentials are wrong, or it has none and needs them.
    #[error("the client is not authenticated: {0}")]
    Unauthenticated(String),
}
