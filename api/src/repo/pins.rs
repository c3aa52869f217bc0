//! Keeps the backups that a restore or a server reads from being pruned.

use std::collections::BTreeSet;
use std::time::Duration;

use csnap_backup::ErrorKind;
use csnap_backup::format::BackupId;
use csnap_transport::os::draw;
use futures_util::{StreamExt, stream};
use parking_lot::Mutex;
use tokio::time::{sleep, timeout};

use super::handle::Repository;

const RENEW_EVERY: Duration = Duration::from_secs(300);

/// A server that takes no writes must not hold a restore up.
const WRITE_WITHIN: Duration = Duration::from_secs(30);
const WRITES_AT_ONCE: usize = 4;

/// The pins of one reader.
pub(super) struct Pins {
    repository: Repository,
    reader: u32,
    backups: Mutex<BTreeSet<BackupId>>,
}

impl Pins {
    pub(super) fn new(repository: &Repository) -> anyhow::Result<Self> {
        let [a, b, c, d, ..]: [u8; 16] = draw();
        Ok(Self {
            repository: repository.clone(),
            reader: u32::from_le_bytes([a, b, c, d]),
            backups: Mutex::default(),
        })
    }

    /// Only warns if it fails, because a key that may only read must still restore.
    pub(super) async fn add(&self, ids: Vec<BackupId>) {
        let new = Vec::from_iter(ids.into_iter().filter(|id| self.backups.lock().insert(*id)));
        let Repository { core, cluster, .. } = &self.repository;
        for id in new {
            let why = match timeout(WRITE_WITHIN, core.pin(id, self.reader)).await {
                Ok(Ok(true)) => continue,
                Ok(Ok(false)) => {
                    cluster.events.notice(&format!(
                        "warning: the backup {id} was forgotten, and a prune may be deleting it"
                    ));
                    continue;
                }
                Ok(Err(error)) if error.kind == ErrorKind::Denied => "this host may only read".to_owned(),
                Ok(Err(error)) => error.to_string(),
                Err(_) => "the repository takes no writes".to_owned(),
            };
            return cluster.events.notice(&format!(
                "warning: retention on other hosts may delete a backup while it is read: {why}"
            ));
        }
    }

    /// Renews the pins during `work`, and then removes them. If this is cancelled, they run out.
    pub(super) async fn during<T>(&self, work: impl Future<Output = T>) -> T {
        let (core, all) = (&self.repository.core, || stream::iter(self.backups.lock().clone()));
        let renew = async {
            loop {
                sleep(RENEW_EVERY).await;
                all()
                    .for_each_concurrent(
                        WRITES_AT_ONCE,
                        |id| async move { drop(core.pin(id, self.reader).await) },
                    )
                    .await;
            }
        };
        let done = tokio::select! {
            done = work => done,
            never = renew => never,
        };
        let remove = all()
            .for_each_concurrent(WRITES_AT_ONCE, |id| async move { drop(core.unpin(id, self.reader).await) });
        let _ = timeout(WRITE_WITHIN, remove).await;
        done
    }
}

impl Repository {
    pub(super) async fn reading<T>(
        &self,
        ids: Vec<BackupId>,
        work: impl Future<Output = anyhow::Result<T>>,
    ) -> anyhow::Result<T> {
        let pins = Pins::new(self)?;
        pins.add(ids).await;
        pins.during(Box::pin(work)).await
    }
}
