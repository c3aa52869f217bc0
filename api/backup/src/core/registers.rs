//! The few objects that change: the roster, and small documents in JSON.

use bytes::Bytes;
use serde::Serialize;
use serde::de::DeserializeOwned;

use super::repository::{Canary, Repository};
use crate::Result;
use crate::error::damage_apart;
use crate::format::Roster;

impl Repository {
    /// `None` in a repository that only older releases have written.
    pub(super) async fn roster(&self) -> Result<Option<Roster>> {
        let roster = self.get(Roster::NAME.to_owned(), Roster::decode).await?;
        Ok(roster.filter(|_| self.canary != Some(Canary::TrustListings)))
    }

    /// For work that deletes nothing, and so can go by the listings.
    pub(super) async fn roster_unless_damaged(&self) -> Result<Option<Roster>> {
        Ok(damage_apart(self.roster().await)?.unwrap_or_default())
    }

    pub(super) async fn update_roster(
        &self,
        change: impl Fn(Option<Roster>) -> Option<Roster> + Sync,
    ) -> Result<()> {
        self.update(Roster::NAME, &|old| Some(change(old.and_then(Roster::decode))?.encode())).await
    }

    /// A document that is missing or damaged has its default.
    pub(super) async fn document<T: DeserializeOwned + Default>(&self, name: String) -> Result<T> {
        let found = self.get(name, |bytes| serde_json::from_slice(bytes).ok()).await;
        Ok(damage_apart(found)?.unwrap_or_default().unwrap_or_default())
    }

    pub(super) async fn update_document<T: Serialize + DeserializeOwned + Default>(
        &self,
        name: &str,
        change: impl Fn(&mut T) + Sync,
    ) -> Result<()> {
        self.update(name, &|old| {
            let mut document = old.and_then(|old| serde_json::from_slice(old).ok()).unwrap_or_default();
            change(&mut document);
            Some(serde_json::to_vec(&document).expect("plain fields"))
        })
        .await
    }

    /// Replaces a damaged object, and writes nothing if the content stays the same.
    async fn update(
        &self,
        name: &str,
        change: &(impl Fn(Option<&[u8]>) -> Option<Vec<u8>> + Sync),
    ) -> Result<()> {
        let change = |object: Option<Bytes>| {
            let old = object.and_then(|object| self.unseal(name, &object));
            change(old.as_deref()).filter(|new| old.as_ref() != Some(new)).map(|new| self.seal(name, &new))
        };
        self.store.update(name, &change).await
    }
}
