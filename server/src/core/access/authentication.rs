//! What a connection may do that has not authenticated, and the pool's feature flags, which decide that.
//!
//! Exporters of the release before authentication must keep their volumes during a rolling upgrade. So until the pool has
//! [`Feature::AuthenticatedClients`], anyone may attach, and look up the one volume or snapshot to attach. Nothing else is ever allowed.

use csnap_proto::Feature;
use csnap_proto::message::operate::{OperatorRequest, Refusal, RefusalKind};

use super::Access;
use crate::core::ConnId;
use crate::core::canary::Canary;
use crate::core::turn::Turn;

impl Access {
    pub(super) fn check_may_identify(&self, turn: &Turn, conn: ConnId) -> Result<(), Refusal> {
        if turn.features().has(Feature::AuthenticatedClients) {
            self.check_authenticated(turn, conn)
        } else {
            Ok(())
        }
    }

    pub(crate) fn check_may_operate(
        &self,
        turn: &Turn,
        conn: ConnId,
        request: &OperatorRequest,
    ) -> Result<(), Refusal> {
        match request {
            OperatorRequest::VolumeShow { .. } | OperatorRequest::SnapshotShow { .. } => {
                self.check_may_identify(turn, conn)
            }
            _ => self.check_authenticated(turn, conn),
        }
    }

    fn check_authenticated(&self, turn: &Turn, conn: ConnId) -> Result<(), Refusal> {
        let is_authenticated =
            self.connections.get(conn).is_some_and(|connection| connection.is_authenticated);
        if is_authenticated || turn.breaks(Canary::TrustUnauthenticated) {
            return Ok(());
        }
        let reason = "the connection to the server is not authenticated; upgrade csnap on this node, and restart its agent and exporter";
        Err(Refusal::new(RefusalKind::Denied, reason))
    }

    pub(crate) fn check_attachments_authenticated(&self) -> Result<(), Refusal> {
        let Some(peer) = self.connections.unauthenticated_attachment() else { return Ok(()) };
        let reason = format!(
            "process {} on node {} is of an older release and has a volume attached; restart it",
            peer.pid, peer.node
        );
        Err(Refusal::new(RefusalKind::Busy, reason))
    }
}
