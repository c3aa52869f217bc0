//! What a connection may do that has not authenticated, and the pool's feature flags, which decide that.
//!
//! Exporters of the release before authentication must keep their volumes during a rolling upgrade. So until the pool has
//! [`Feature::AuthenticatedClients`], anyone may attach, and look up the one volume or snapshot to attach. Nothing else is ever allowed.

use csnap_proto::message::operate::{OperatorReply, OperatorRequest, Refusal, RefusalKind};
use csnap_proto::{Feature, Features};

use super::canary::Canary;
use super::operate::{Purpose, RequestKey};
use super::{ConnId, ServerCore, Task, TaskDone};

impl ServerCore {
    /// Tells the core which features the pool has. Until then it assumes none.
    pub fn set_features(&mut self, features: Features) {
        self.features = features;
    }

    pub(super) fn check_may_identify(&self, conn: ConnId) -> Result<(), Refusal> {
        if self.features.has(Feature::AuthenticatedClients) { self.check_authenticated(conn) } else { Ok(()) }
    }

    pub(super) fn check_may_operate(&self, conn: ConnId, request: &OperatorRequest) -> Result<(), Refusal> {
        match request {
            OperatorRequest::VolumeShow { .. } | OperatorRequest::SnapshotShow { .. } => {
                self.check_may_identify(conn)
            }
            _ => self.check_authenticated(conn),
        }
    }

    fn check_authenticated(&self, conn: ConnId) -> Result<(), Refusal> {
        let is_authenticated =
            self.connections.get(conn).is_some_and(|connection| connection.is_authenticated);
        if is_authenticated || self.config.broken.breaks(Canary::TrustUnauthenticated) {
            return Ok(());
        }
        let reason = "the connection to the server is not authenticated; upgrade csnap on this node, and restart its agent and exporter";
        Err(Refusal::new(RefusalKind::Denied, reason))
    }

    /// Refuses what would write a record that an older server cannot read.
    pub(super) fn require(&self, feature: Feature) -> Result<(), Refusal> {
        if self.features.has(feature) {
            return Ok(());
        }
        let reason = format!("the pool lacks the feature \"{}\"; run csnap pool upgrade", feature.name());
        Err(Refusal::new(RefusalKind::Invalid, reason))
    }

    pub(super) fn on_upgrade(&mut self, key: RequestKey, wanted: Features) {
        let refusal = if !wanted.without(Features::STANDARD).is_empty() {
            let reason = format!("the server on node {} is too old; upgrade csnap there", self.config.node);
            Refusal::new(RefusalKind::Invalid, reason)
        } else if let Some(peer) = self.connections.unauthenticated_attachment() {
            let reason = format!(
                "process {} on node {} is of an older release and has a volume attached; restart it",
                peer.pid, peer.node
            );
            Refusal::new(RefusalKind::Busy, reason)
        } else {
            let features = self.features.with(wanted);
            return self.start_task(Purpose::Upgrade { key, features }, Task::EnableFeatures(features));
        };
        self.answer(key, Err(refusal));
    }

    pub(super) fn finish_upgrade(
        &mut self,
        features: Features,
        done: TaskDone,
    ) -> Result<OperatorReply, Refusal> {
        if let TaskDone::Failed(refusal) = done {
            return Err(refusal);
        }
        self.features = self.features.with(features);
        Ok(OperatorReply::Done)
    }
}
