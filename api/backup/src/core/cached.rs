//! A host's copies of records, and of the list of packs in each index. Neither ever changes, so a copy cannot be out of date.
//!
//! A copy is used only while the object is listed with the same length, and with no later time. Failures of the cache are ignored.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use super::repository::Repository;
use crate::format::{BackupId, Index, IndexName, PackId, Record, folder};
use crate::{Entry, Result, Store};

/// The packs that an image needs, with their lengths.
pub(super) type Needs = BTreeMap<PackId, u32>;

pub(super) fn encode_needs(index: &Index) -> Vec<u8> {
    postcard::to_stdvec(&Needs::from_iter(index.packs.iter().map(|(id, of)| (*id, of.bytes))))
        .expect("plain fields")
}

impl Repository {
    /// The same, with a store on this host for copies of its metadata. They are sealed like the originals.
    #[must_use]
    pub fn with_cache(self, cache: Arc<dyn Store>) -> Self {
        Self { cache: Some(cache), ..self }
    }

    pub(super) async fn cached_record(&self, id: BackupId, listed: Option<&Entry>) -> Result<Option<Record>> {
        let fetch = async { Ok(self.record(id).await?.as_ref().map(Record::encode)) };
        Ok(self.through_cache(listed, fetch).await?.and_then(|plain| Record::decode(&plain)))
    }

    pub(super) async fn needs(&self, name: IndexName, listed: Option<&Entry>) -> Result<Option<Needs>> {
        let fetch = async { Ok(self.index(name).await?.as_ref().map(encode_needs)) };
        let plain = self.through_cache(listed, fetch).await?;
        plain
            .map(|plain| postcard::from_bytes(&plain).map_err(|_| super::repository::damaged(&name.path())))
            .transpose()
    }

    async fn through_cache(
        &self,
        listed: Option<&Entry>,
        fetch: impl Future<Output = Result<Option<Vec<u8>>>>,
    ) -> Result<Option<Vec<u8>>> {
        let Some(listed) = listed else { return fetch.await };
        if let Some(copy) = self.copy_of(listed).await {
            return Ok(Some(copy));
        }
        let Some(plain) = fetch.await? else { return Ok(None) };
        self.keep_copy(listed, &plain).await;
        Ok(Some(plain))
    }

    async fn copy_of(&self, listed: &Entry) -> Option<Vec<u8>> {
        let sealed = self.cache.as_ref()?.get(&listed.name, None).await.ok()??;
        let copy = self.unseal(&seal_name(listed), &sealed)?;
        let (modified_ms, plain) = copy.split_first_chunk()?;
        (listed.modified_ms <= u64::from_le_bytes(*modified_ms)).then(|| plain.to_vec())
    }

    /// Of an object of this length that was just written.
    pub(super) async fn keep_copy_of_new(&self, name: String, bytes: u64, plain: &[u8]) {
        self.keep_copy(&Entry { name, bytes, modified_ms: self.host.now_ms() }, plain).await;
    }

    async fn keep_copy(&self, of: &Entry, plain: &[u8]) {
        if let Some(cache) = &self.cache {
            let _ = cache
                .put(&of.name, self.seal(&seal_name(of), &[&of.modified_ms.to_le_bytes(), plain].concat()))
                .await;
        }
    }

    /// Deletes the copies of all other backups.
    pub(super) async fn keep_copies_of(&self, backups: &BTreeSet<BackupId>) {
        let Some(cache) = &self.cache else { return };
        let is_kept = |name: &str| {
            name.split(['/', '-']).nth(1).and_then(BackupId::parse).is_some_and(|id| backups.contains(&id))
        };
        for folder in [folder::RECORDS, folder::INDEXES] {
            let names = cache.list(folder).await.into_iter().flatten().map(|entry| entry.name);
            let needless = Vec::from_iter(names.filter(|name| !is_kept(name)));
            let _ = cache.delete(&needless).await;
        }
    }
}

fn seal_name(of: &Entry) -> String {
    format!("copy 1 of {} with {} bytes", of.name, of.bytes)
}
