//! Answers clients, operators, and the fetches of other replicas.
//!
//! Invariants:
//! - Only the leader holds changes, queries, and an operator's change of the group. A deposed leader redirects all its clients at once.
//! - A change is answered only when a quorum has it in its journals, and a query only after a majority has confirmed the leader.
//! - A read returns exactly the state as of the moment when the disk answers. No read begins during a resync.

mod clients;
mod local_reads;
mod orders;
mod reads;
mod walk;

use std::collections::BTreeMap;

use csnap_storage::replicated::protocol::FileId;

use self::clients::{Asker, Clients};
use self::local_reads::Early;
pub(super) use self::orders::list_files;
use self::reads::Reads;
pub(super) use self::reads::{Read, Reader};
use super::{Applying, ConnId, Consensus, Lower, Repair, Turn};
use crate::message::{Piece, View};
use crate::state::GroupChange;

#[derive(Default)]
pub(super) struct Serving {
    clients: Clients,
    reads: Reads,
    early_reads: Vec<Early>,
    /// The permits that the disk is preparing, by the id of their job.
    permits: BTreeMap<u64, (Asker, FileId)>,
    last_permit: u64,
    /// The operator who waits for a change of the group.
    operator: Option<(ConnId, GroupChange)>,
    /// The result of the monthly scrub's read, until it is passed to the repair part.
    scrubbed: Option<(FileId, Option<Piece>)>,
}

impl Serving {
    pub(super) fn check_invariants(&self, consensus: &Consensus, applying: &Applying) {
        assert!(consensus.leads() || self.clients.waiting.is_empty(), "only the leader queues changes");
        assert!(consensus.leads() || self.clients.proposed.is_empty(), "only the leader answers changes");
        assert!(consensus.leads() || self.clients.unconfirmed.is_empty(), "only the leader queues queries");
        assert!(consensus.leads() || self.operator.is_none(), "only the leader changes the group");
        assert!(
            self.oldest_pin().is_none_or(|pin| pin.index <= applying.applied()),
            "a read is pinned to an applied entry"
        );
    }

    pub(super) fn view(&self, lower: &Lower, repair: &Repair) -> View {
        lower.consensus.view(&lower.turn, &repair.local_status(&lower.applying), self.clients.count())
    }

    pub(super) fn pass_scrub_result(&mut self, turn: &mut Turn, repair: &mut Repair) {
        if let Some((file, piece)) = self.scrubbed.take() {
            repair.on_scrubbed(turn, file, piece.as_ref());
        }
    }
}
