//! Tells the server of an attachment's first write, so that no former owner returns to a volume that has changed.

use std::sync::Arc;
use std::time::Duration;

use csnap_client::{Operator, RequestError, Volume};
use csnap_proto::message::operate::{OperatorReply, OperatorRequest};
use csnap_proto::message::owner::{OwnedDisk, OwnerReply, OwnerRequest};
use tokio::runtime::Handle;
use tokio::sync::Mutex;

use super::Bindings;

const RETRY_PAUSE: Duration = Duration::from_millis(100);

#[derive(Debug)]
pub(in crate::exporter) struct Announcer {
    pub(in crate::exporter) operator: Arc<Mutex<Operator>>,
    /// The exporter's main runtime. A volume's own thread may hang with its storage, and must not keep the operator then.
    pub(in crate::exporter) runtime: Handle,
}

impl Bindings {
    /// Returns when the volume may be changed.
    pub(in crate::exporter) async fn announce_write(&self, volume: &Volume) -> Result<(), RequestError> {
        let Some(Announcer { operator, runtime }) = self.announcer.get() else { return Ok(()) };
        loop {
            volume.ended().map_or(Ok(()), Err)?;
            let (operator, request) = (
                Arc::clone(operator),
                OperatorRequest::Owner(OwnerRequest::FirstWrite(volume.geometry().volume)),
            );
            let answer = runtime.spawn(async move { operator.lock().await.request(request).await }).await;
            if let Ok(Ok(OperatorReply::Owner(OwnerReply::Disks(disks)))) = answer {
                disks.iter().for_each(|disk| self.follow(disk));
                self.note_writes();
                return Ok(());
            }
            // If the session has ended, the attachment learns of that by itself.
            tokio::time::sleep(RETRY_PAUSE).await;
        }
    }

    fn follow(&self, OwnedDisk { ownership, .. }: &OwnedDisk) {
        for entry in self.entries().values_mut() {
            if ownership.has(entry.record.binding.owner.id) {
                self.apply(entry, |entry| entry.record.binding.on_write_announced(ownership.generation));
            }
        }
    }
}
