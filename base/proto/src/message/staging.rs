//! The requests by which a process brings data into a volume that others must not see half written.

use serde::{Deserialize, Serialize};

use crate::{Epoch, RequestToken, Target, VolumeId};

/// The name of the hidden snapshot that keeps a paused or interrupted stream. No other snapshot's name may begin with it.
pub const PARKED: &str = "csnap-partial-stream";

/// The staging ends with
/// [`VolumeReceivedAt`](super::operate::OperatorRequest::VolumeReceivedAt), with [`Self::Abandon`], or with the asking session.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum StagingRequest {
    /// Reserves a volume for the asking session, provided that it has the content of `base`. The answer is `Done`, `MustCopy` or
    /// `Written`. A process that has the volume attached vouches for its content.
    Begin {
        /// The snapshot that the new data builds on.
        base: Target,
        /// Its identity, because its name may have passed to another snapshot.
        identity: (VolumeId, Epoch),
        /// Also reserves a volume that is overwritten in place, and that the server therefore cannot roll back.
        in_place: bool,
    },
    /// The reserved volume continues from its parked data if that has this token, and answers `Resumed`. Other parked data is dropped.
    Resume(VolumeId, RequestToken),
    /// The reserved volume returns to its base, and is free again. With a token, the staged data is parked.
    Abandon(VolumeId, Option<RequestToken>),
    /// The asker's draft discards its live content, and continues from one of its snapshots.
    Branch(VolumeId, Epoch),
}
