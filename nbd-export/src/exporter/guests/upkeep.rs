//! Looks after guests in the background: keeps the server's record equal to the bindings, and the disks of absent guests attached.
//!
//! An idle QEMU reconnects only at its next request. With its disk attached meanwhile, leases, freezes, rollbacks and lost writes need
//! no case of their own for such a guest.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use csnap_proto::binding::Binding;
use csnap_proto::message::operate::OperatorReply;
use csnap_proto::message::owner::{OwnedDisk, Owner, OwnerReply, OwnerRequest};
use tokio::task::JoinSet;
use tokio::time::{sleep, timeout};

use super::{Failure, Guests};
use crate::exporter::lookup::Mode;
use crate::shell::client::Key;

const SWEEP_EVERY: Duration = Duration::from_millis(200);
const RENEW_EVERY: Duration = Duration::from_secs(1);

/// Without guests, only an upgrade of the pool or a late message of an earlier exporter can need attention.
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
            let absent = BTreeSet::from_iter(self.bindings().select(|entry| {
                let is_kept = entry.is_established
                    && entry.record.binding.is_active()
                    && entry.record.mode != Mode::Scratch;
                (is_kept && entry.is_absent()).then(|| entry.record.key())
            }));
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
            let is_idle = Box::pin(self.reconcile()).await.is_ok() && self.bindings().is_empty();
            let pause = if is_idle { IDLE_RENEW_EVERY } else { RENEW_EVERY };
            let _ = timeout(pause, self.bindings().changed.notified()).await;
        }
    }

    /// Releases the owners that have no active binding, and records the guests that the server lacks.
    async fn reconcile(&self) -> Result<(), Failure> {
        if !self.pool().await?.has_owners() {
            return Ok(());
        }
        let disks = self.owned_disks().await?;
        let mut unlisted = BTreeMap::from_iter(self.bindings().select(|entry| {
            Some((
                entry.record.binding.owner.id,
                (entry.record.key(), entry.record.binding.clone(), entry.is_established),
            ))
        }));
        for OwnedDisk { disk, ownership, .. } in disks {
            for &Owner { id, is_away, .. } in &ownership.owners {
                let known = unlisted.remove(&id);
                if let Some(release) =
                    Binding::release(known.as_ref().map(|(_, binding, _)| binding), disk, id)
                {
                    self.ask(release).await?;
                } else if let Some((key, binding, _)) = known {
                    self.bindings()
                        .update(&key, |entry| entry.record.binding.on_owned(id, ownership.generation));
                    if binding.owner.is_away != is_away {
                        let _ = self.own(&key).await; // The next round repeats it.
                    }
                }
            }
        }
        for (key, ..) in unlisted
            .into_values()
            .filter(|(_, binding, is_established)| *is_established && binding.is_active())
        {
            let trouble = self.own(&key).await.err().map(|failure| failure.error.to_string());
            self.bindings()
                .update(&key, |entry| entry.trouble = trouble.filter(|_| entry.record.binding.is_active()));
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
