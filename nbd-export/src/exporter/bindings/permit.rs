//! Holds the writes of a connection back until the [table](crate::guests) and the server have allowed them.
//!
//! A permit holds for one attachment. After a handover or a rollback, the connection asks again.

use std::ops::Deref;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use csnap_client::{Operator, OperatorError, RequestError, Volume};
use csnap_nbd::export::{ErrorKind, ExportError};
use csnap_proto::message::operate::{OperatorReply, OperatorRequest, RefusalKind};
use csnap_proto::message::owner::OwnerReply;
use tokio::runtime::Handle;
use tokio::sync::Mutex;
use tokio::time::{Instant, sleep};

use super::Bindings;
use crate::guests::ConnectionId;

const RETRY_PAUSE: Duration = Duration::from_millis(100);

/// An expelled connection is dropped within about this time.
const EXPEL_PAUSE: Duration = Duration::from_millis(1);

/// A guest that has just exited is gone from the table and from the server well within this time.
const OWNERSHIP_ENDS_WITHIN: Duration = Duration::from_secs(1);

#[derive(Debug)]
pub(in crate::exporter) struct Announcer {
    pub(in crate::exporter) operator: Arc<Mutex<Operator>>,
    /// The exporter's main runtime. A volume's own thread may hang with its storage, and must not keep the operator then.
    pub(in crate::exporter) runtime: Handle,
}

#[derive(Debug)]
pub(in crate::exporter) struct Permit {
    bindings: Arc<Bindings>,
    connection: ConnectionId,
    /// The number of the attachment that the connection may write; 0 for none.
    granted_for: AtomicU64,
    /// A read that ends after this offset shows that a waiting guest runs.
    idle_reads_end: AtomicU64,
    /// Held by the one request that asks. It has the time of the connection's first refusal.
    asking: Mutex<Option<Instant>>,
}

enum Failure {
    /// A guest has the volume.
    Refused(String),
    Attachment(RequestError),
}

impl Permit {
    pub(in crate::exporter) fn new(bindings: Arc<Bindings>, connection: ConnectionId) -> Self {
        let idle_reads_end =
            bindings.step(|table| table.idle_reads_end(connection)).unwrap_or(u64::MAX).into();
        Self {
            bindings,
            connection,
            granted_for: AtomicU64::new(0),
            idle_reads_end,
            asking: Mutex::default(),
        }
    }

    pub(in crate::exporter) fn on_read(&self, end: u64) {
        if end > self.idle_reads_end.load(Ordering::Relaxed) {
            self.idle_reads_end.store(u64::MAX, Ordering::Relaxed);
            self.bindings.step(|table| table.on_guest_runs(self.connection));
        }
    }

    pub(in crate::exporter) fn is_granted_for(&self, attachment: u64) -> bool {
        self.granted_for.load(Ordering::Acquire) == attachment
    }

    /// Returns the volume once the connection may write it. `hold` waits for the volume, and gives the number of its attachment.
    pub(in crate::exporter) async fn obtain<V, F>(&self, hold: impl Fn() -> F) -> Result<V, ExportError>
    where
        V: Deref<Target = Volume>,
        F: Future<Output = Result<(V, u64), RequestError>>,
    {
        let mut first_refused = self.asking.lock().await;
        loop {
            let why = match self.ask(&hold).await {
                Ok(volume) => return Ok(volume),
                Err(failure) => {
                    self.granted_for.store(0, Ordering::Release);
                    self.bindings.step(|table| table.on_write_refused(self.connection, false));
                    match failure {
                        Failure::Refused(why) => why,
                        Failure::Attachment(error) => {
                            return Err(crate::exporter::volume::export_error(error));
                        }
                    }
                }
            };
            if first_refused.is_none() {
                tracing::info!("a write is refused: {why}");
            }
            if first_refused.get_or_insert_with(Instant::now).elapsed() >= OWNERSHIP_ENDS_WITHIN {
                return Err(ExportError::new(ErrorKind::ReadOnly, why));
            }
            sleep(RETRY_PAUSE).await;
        }
    }

    async fn ask<V, F>(&self, hold: impl Fn() -> F) -> Result<V, Failure>
    where
        V: Deref<Target = Volume>,
        F: Future<Output = Result<(V, u64), RequestError>>,
    {
        let Self { bindings, connection, .. } = self;
        bindings
            .step(|table| table.begin_write(*connection))
            .map_err(|why| Failure::Refused(why.to_string()))?;
        let (volume, attachment) = hold().await.map_err(Failure::Attachment)?;
        if self.is_granted_for(attachment) {
            return Ok(volume);
        }
        // Each of several writers counts as writing from its attach on.
        if !volume.is_multi() {
            self.announce(&volume).await?;
        }
        while !bindings.step(|table| table.may_write(*connection)) {
            sleep(EXPEL_PAUSE).await;
        }
        bindings.step(|table| table.on_write_granted(*connection));
        self.granted_for.store(attachment, Ordering::Release);
        Ok(volume)
    }

    async fn announce(&self, volume: &Volume) -> Result<(), Failure> {
        while let Some(announcement) = self.bindings.step(|table| table.announcement(self.connection)) {
            volume.ended().map_or(Ok(()), Err).map_err(Failure::Attachment)?;
            let Announcer { operator, runtime } = &self.bindings.announcer;
            let (operator, request) =
                (Arc::clone(operator), OperatorRequest::Owner(announcement.request.clone()));
            match runtime.spawn(async move { operator.lock().await.request(request).await }).await {
                Ok(Ok(OperatorReply::Owner(OwnerReply::Disks(disks)))) => {
                    self.bindings.step(|table| table.on_write_announced(&announcement, &disks));
                    break;
                }
                Ok(Err(OperatorError::Refused(refusal)))
                    if matches!(refusal.kind, RefusalKind::Busy | RefusalKind::Gone) =>
                {
                    let is_gone = refusal.kind == RefusalKind::Gone;
                    self.bindings.step(|table| table.on_write_refused(self.connection, is_gone));
                    return Err(Failure::Refused(refusal.reason));
                }
                // If the session has ended, the attachment learns of that by itself.
                _ => sleep(RETRY_PAUSE).await,
            }
        }
        Ok(())
    }
}
