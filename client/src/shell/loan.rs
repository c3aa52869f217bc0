//! A writer's hold on its volume while an operator has that to roll it back.

use std::sync::Arc;

use csnap_proto::message::volume::{Attach, Geometry};

use super::operator::{Operator, OperatorError};
use super::volume::{ClientConfig, Volume};
use crate::core::RequestError;

/// A session that keeps everybody else from the volume. As every session it outlives servers, and ends with [`Self::end`], when this
/// process is reaped, or when its node is fenced.
#[derive(Debug)]
pub struct Loan {
    session: Operator,
    config: ClientConfig,
    of: Geometry,
}

impl Loan {
    /// Of a volume that this process writes alone, and is about to release. Waits for a server.
    ///
    /// # Errors
    /// The server refused it: then the volume should be kept.
    pub async fn open(config: ClientConfig, volume: &Volume) -> Result<Self, OperatorError> {
        let of = volume.geometry().clone();
        let session = Operator::new(config.source.clone(), config.node.clone(), config.instance)?;
        let mut session = session.told_by(config.serves.clone()).attaching(Attach::Lender(of.volume));
        session.open().await?;
        Ok(Self { session, config, of })
    }

    /// Attaches the volume again.
    ///
    /// # Errors
    /// As [`Volume::open`]. Refused as busy while the operator is at work, otherwise if this node was fenced.
    pub async fn take_back(&self) -> Result<Arc<Volume>, RequestError> {
        Volume::open_as(self.config.clone(), self.of.target.clone(), Attach::Lent(self.of.volume)).await
    }

    /// Waits until a server has heard that the volume is held no longer.
    pub async fn end(self) {
        self.session.end().await;
    }
}
