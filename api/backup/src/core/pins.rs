//! A pin keeps the data of a backup while somebody reads it, even if the backup is forgotten meanwhile.
//!
//! A reader writes its pin, and then looks whether the backup is forgotten. A prune sees that it is forgotten, and then looks for pins.

use std::collections::BTreeMap;

use super::repository::{Canary, Repository};
use crate::Result;
use crate::error::damage_apart;
use crate::format::{BackupId, folder};

/// The pin of a reader that has died ends after this.
const PIN_LASTS_MS: u64 = 30 * 60_000;

/// An empty object among the pins. Writing it shows the time of the store.
const CLOCK: &str = "clock";

/// When each reader of one backup last renewed its pin.
type Readers = BTreeMap<u32, u64>;

impl Repository {
    /// Sets or renews the pin of `reader`, a random number. Renew it every few minutes. `false` if the backup is forgotten by now.
    pub async fn pin(&self, id: BackupId, reader: u32) -> Result<bool> {
        let now_ms = self.host.now_ms();
        self.update_document(&id.under(folder::PINNED), |readers: &mut Readers| {
            readers.extend([(reader, now_ms)])
        })
        .await?;
        self.is_recorded(id).await
    }

    /// Needs no right to delete.
    pub async fn unpin(&self, id: BackupId, reader: u32) -> Result<()> {
        self.update_document(&id.under(folder::PINNED), |readers: &mut Readers| {
            readers.retain(|other, _| *other != reader)
        })
        .await
    }

    /// A pin has run out only if the clocks of the hosts and that of the store say so.
    pub(super) async fn is_pinned(&self, id: BackupId) -> Result<bool> {
        // A pin that cannot be read goes by the store's clock alone.
        let found = damage_apart(
            self.get(id.under(folder::PINNED), |bytes| serde_json::from_slice(bytes).ok()).await,
        )?;
        let readers: Readers = found.clone().unwrap_or_default().unwrap_or_default();
        if found.is_ok() && readers.is_empty() || self.canary == Some(Canary::IgnorePins) {
            return Ok(false);
        }
        if readers.values().any(|renewed_ms| self.host.now_ms().abs_diff(*renewed_ms) < PIN_LASTS_MS) {
            return Ok(true);
        }
        let has_clock = self.put_empty(format!("{}/{CLOCK}", folder::PINNED)).await.is_ok();
        let listed = BTreeMap::from_iter(self.list(folder::PINNED, |name| Some(name.to_owned())).await?);
        let time_of = |name: &str| Some(listed.get(name)?.modified_ms);
        let now_ms = if has_clock { time_of(CLOCK) } else { Some(self.host.now_ms()) };
        Ok(now_ms
            .zip(time_of(&id.to_string()))
            .is_none_or(|(now_ms, then_ms)| now_ms.saturating_sub(then_ms) < PIN_LASTS_MS))
    }
}
