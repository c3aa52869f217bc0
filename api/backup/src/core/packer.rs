//! Fills the packs of one backup, and uploads them in the background. Maps have packs of their own, so that they are read together.

use std::collections::VecDeque;

use futures_util::future::BoxFuture;

use super::repository::Repository;
use crate::Result;
use crate::format::{BLOB_BYTES_MAX, BackupId, PackId, Place, Sealer, narrow};

const UPLOADS_AT_ONCE: usize = 3;

struct OpenPack {
    id: PackId,
    sealer: Sealer,
    bytes: Vec<u8>,
}

pub(super) struct Packer {
    repository: Repository,
    next: PackId,
    /// For frames, and for maps.
    open: [Option<OpenPack>; 2],
    uploads: VecDeque<BoxFuture<'static, Result<()>>>,
    pub(super) added_bytes: u64,
}

impl Packer {
    pub(super) fn new(repository: Repository, backup: BackupId) -> Self {
        let next = PackId { backup, number: 0 };
        Self { repository, next, open: [None, None], uploads: VecDeque::new(), added_bytes: 0 }
    }

    /// The blob is stored after [`Self::flush`].
    pub(super) async fn add(&mut self, is_map: bool, packed: &[u8]) -> Result<Place> {
        let (slot, pack_bytes) = (&mut self.open[usize::from(is_map)], self.repository.tuning.pack_bytes);
        let pack = slot.get_or_insert_with(|| {
            let id = self.next;
            self.next.number += 1;
            let bytes = Vec::with_capacity(if is_map { 0 } else { pack_bytes + BLOB_BYTES_MAX as usize / 2 });
            OpenPack { id, sealer: self.repository.key.of_object(&id.path()), bytes }
        });
        let offset = narrow(pack.bytes.len());
        let length = pack.sealer.append(&mut pack.bytes, self.repository.host.random(), packed);
        assert!(length <= BLOB_BYTES_MAX, "a reader would refuse the blob");
        let place = Place { pack: pack.id, offset, length };
        self.added_bytes += u64::from(length);
        if let Some(full) = slot.take_if(|pack| pack.bytes.len() >= pack_bytes) {
            self.upload(full).await?;
        }
        Ok(place)
    }

    pub(super) async fn flush(&mut self) -> Result<()> {
        while let Some(pack) = self.open.iter_mut().find_map(Option::take) {
            self.upload(pack).await?;
        }
        self.wait_until_only(0).await
    }

    async fn upload(&mut self, OpenPack { id, bytes, .. }: OpenPack) -> Result<()> {
        self.wait_until_only(UPLOADS_AT_ONCE - 1).await?;
        let store = self.repository.store.clone();
        self.uploads
            .push_back(self.repository.host.start(async move { store.put(&id.path(), bytes.into()).await }));
        Ok(())
    }

    async fn wait_until_only(&mut self, uploads: usize) -> Result<()> {
        while self.uploads.len() > uploads {
            self.uploads.pop_front().expect("there is one").await?;
        }
        Ok(())
    }
}
