//! A writer's hold on its volume while it has released it: for a rollback, or for the exporter that replaces it.

use std::convert::Infallible;

use csnap_proto::message::volume::Attach;

use super::config::ClientConfig;
use super::operator::{Operator, OperatorError, SessionTicket};
use super::volume::Volume;

/// A session that keeps everybody else from the volume. As every session it outlives servers, and ends with [`Self::end`], when this
/// process is reaped, or when its node is fenced.
#[derive(Debug)]
pub struct Loan(Operator);

impl Loan {
    /// Of a volume that this process writes alone, and is about to release. Waits for a server.
    ///
    /// # Errors
    /// The server refused it: then the volume should be kept.
    pub async fn open(config: &ClientConfig, volume: &Volume) -> Result<Self, OperatorError> {
        let session = Operator::new(config.source.clone(), config.node.clone(), config.instance)?;
        let lender = Attach::Lender(volume.geometry().volume);
        let mut session = session.told_by(config.serves.clone()).attaching(lender);
        session.open().await?;
        Ok(Self(session))
    }

    /// Takes over the loan of the exporter that this process replaces. See [`Operator::inherit`].
    ///
    /// # Errors
    /// The loan has ended.
    pub async fn inherit(config: &ClientConfig, ticket: SessionTicket) -> Result<Self, OperatorError> {
        Operator::inherit(config, ticket).await.map(Self)
    }

    /// For [`Self::inherit`].
    #[must_use]
    pub fn ticket(&self) -> SessionTicket {
        self.0.ticket()
    }

    /// Shows servers that this process is there, until the future is dropped. That it was fenced [`Volume::take_back`] tells.
    pub async fn stay(&mut self) -> Infallible {
        let Err(_) = self.0.stay().await;
        std::future::pending().await
    }

    /// Waits until a server has heard that the volume is held no longer.
    pub async fn end(self) {
        self.0.end().await;
    }
}
