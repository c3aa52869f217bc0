//! The messages between two sites. A connection begins with a [`Hello`]. After that, one end asks, and the other answers.

use bytes::Bytes;
use csnap_proto::message::mirror::{Settings, Since};
use csnap_proto::{RequestToken, WallMillis};
use serde::{Deserialize, Serialize};

use crate::core::Site;
use crate::core::source::Confirmation;

/// From the site that connects. → [`Reply::Welcome`]. A later version of the protocol gets new variants.
#[derive(Serialize, Deserialize)]
pub enum Hello {
    /// Makes the key of this connection the mirror's.
    Pair { secret: [u8; 16], settings: Settings },
    /// This end asks.
    Pull,
    /// This end answers.
    Offer,
}

#[derive(Debug, Serialize, Deserialize)]
pub enum Request {
    /// Tells how the asker's copies are. → [`Reply::State`].
    Poll { every_ms: u64, trouble: Option<String> },
    /// → [`Reply::Volumes`].
    List,
    /// Snapshots these volumes at one instant. → [`Reply::Volumes`].
    Take(Vec<RequestToken>),
    /// → [`Reply::Done`].
    Confirm(Vec<Confirmation>),
    /// → [`Reply::Begin`], any number of [`Reply::Pieces`], and [`Reply::Done`].
    Fetch(Fetch),
}

#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
pub struct Fetch {
    pub id: RequestToken,
    pub snapshot: RequestToken,
    pub since: Since,
    /// The asker has everything before this offset.
    pub offset: u64,
    /// Nothing is sent if there is more data than this.
    pub spare_bytes: u64,
    /// On the wire; 0 is no limit.
    pub bytes_per_second: u64,
}

#[derive(Debug, Serialize, Deserialize)]
pub enum Reply {
    /// May come in place of any reply, and ends a transfer.
    Failed(String),
    Done,
    Welcome {
        patterns: Vec<String>,
    },
    /// `addresses` are those at which the site listens, if it does.
    State {
        orders: u64,
        is_ending: bool,
        addresses: Vec<String>,
    },
    Volumes {
        site: Site,
        now: WallMillis,
        /// The wrapped roots of its encrypted volumes, as text.
        roots: Vec<String>,
        trouble: Option<String>,
    },
    /// With more than the spare bytes, this is the only reply.
    Begin {
        data_bytes: u64,
    },
    /// In the order of their offsets.
    Pieces(Vec<Piece>),
}

#[derive(Debug, Serialize, Deserialize)]
pub enum Piece {
    Data { offset: u64, content: Bytes },
    Zeros { offset: u64, length: u64 },
}
