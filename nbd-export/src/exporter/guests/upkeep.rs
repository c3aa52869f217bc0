//! Looks after guests in the background: keeps the server's record equal to the bindings, and the disks of absent guests attached.
//!
//! An idle QEMU reconnects only at its next request. With its disk attached meanwhile, leases, freezes, rollbacks and lost writes need
//! no case of their own for such a guest.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use csnap_proto::message::operate::OperatorReply;
use csnap_proto::message::owner::{OwnedDisk, OwnerReply, OwnerRequest};
use tokio::task::JoinSet;
use tokio::time::{sleep, timeout};

use super::{Failure, Guests};
use crate::guests::{Chore, Key};

const SWEEP_EVERY: Duration = Duration::from_millis(200);
const RENEW_EVERY: Duration = Duration::from_secs(1);

/// Without guests, only a late message of an earlier exporter can need attention.
const IDLE_RENEW_EVERY: Duration = Duration::from_secs(30);

impl Guests {
    /// Runs until the result is dropped.
    pub(in crate::exporter) fn start_upkeep(self: &Arc<Self>) -> JoinSet<()> {
        let mut tasks = JoinSet::new();
        tasks.spawn(Arc::clone(self).sweep());
        tasks.spawn(Arc::clone(self).renew());
        tasks
    }

    async fn sweep(self: Arc<Self>) {
        let mut holders: BTreeMap<Key, JoinSet<()>> = BTreeMap::new();
        loop {
            self.volumes.exports().iter().for_each(|export| self.volumes.note_failure(export));
            self.bindings().sweep();
            let absent = self.bindings().step(|table| BTreeSet::from_iter(table.absent_guests().cloned()));
            holders.retain(|key, _| absent.contains(key));
            for key in absent {
                holders
                    .entry(key.clone())
                    .or_insert_with(|| JoinSet::from_iter([Arc::clone(&self).hold(key)]));
            }
            sleep(SWEEP_EVERY).await;
        }
    }

    async fn hold(self: Arc<Self>, key: Key) {
        loop {
            match Box::pin(self.attach(&key)).await {
                Ok(_attached) => return std::future::pending().await,
                Err(_) => sleep(RENEW_EVERY).await,
            }
        }
    }

    async fn renew(self: Arc<Self>) {
        loop {
            let is_idle = Box::pin(self.reconcile()).await.is_ok()
                && self.bindings().step(|table| table.records().next().is_none());
            let pause = if is_idle { IDLE_RENEW_EVERY } else { RENEW_EVERY };
            let _ = timeout(pause, self.bindings().changed.notified()).await;
        }
    }

    /// Releases the owners that have no active binding, and records the guests that the server lacks.
    async fn reconcile(&self) -> Result<(), Failure> {
        let disks = self.owned_disks().await?;
        for chore in self.bindings().step(|table| table.reconcile(&disks)) {
            match chore {
                Chore::Release(release) => drop(self.ask(release).await?),
                Chore::Confirm(key) => {
                    let trouble = self.own(&key).await.err().map(|failure| failure.error.to_string());
                    self.bindings().step(|table| table.note_trouble(&key, trouble));
                }
            }
        }
        Ok(())
    }

    async fn owned_disks(&self) -> Result<Vec<OwnedDisk>, Failure> {
        let mut all: Vec<OwnedDisk> = Vec::new();
        loop {
            match self.ask(OwnerRequest::Renew { after: all.last().map(|last| last.disk) }).await? {
                OperatorReply::Owner(OwnerReply::Disks(page)) if !page.is_empty() => all.extend(page),
                _ => return Ok(all),
            }
        }
    }
}
