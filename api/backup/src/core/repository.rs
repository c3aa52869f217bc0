//! Opens a repository, and moves its objects in and out.

use std::collections::BTreeSet;
use std::sync::Arc;

use bytes::Bytes;

use crate::error::damage_apart;
use crate::format::{
    BLOB_BYTES_MAX, BackupId, Config, FRAME_BLOCKS_MAX, Index, IndexName, Key, Map, OBJECT_BYTES_MAX, PackId,
    Place, Record, compress, decompress, folder,
};
use crate::{Entry, Error, ErrorKind, Host, Result, Store};

/// Small objects that are requested at once.
pub(super) const REQUESTS_AT_ONCE: usize = 16;

/// Sizes that are the writer's choice. The simulation makes them small.
#[derive(Clone, Copy, Debug)]
pub struct Tuning {
    /// A pack is uploaded once it has this length.
    pub pack_bytes: usize,
    /// The blocks of a full frame.
    pub frame_blocks: usize,
    /// The runs of earlier backups that a changed region keeps. Each costs a restore one request.
    pub runs_max: usize,
    /// A checkpoint is written after this many bytes of packs, or else every minute.
    pub checkpoint_bytes: u64,
}

impl Default for Tuning {
    fn default() -> Self {
        Self {
            pack_bytes: 16 << 20,
            frame_blocks: FRAME_BLOCKS_MAX,
            runs_max: 63,
            checkpoint_bytes: 256 << 20,
        }
    }
}

/// Deliberate breaks of safety rules, so that tests can show that they would notice.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum Canary {
    /// A prune does not spare what running backups build on.
    PruneClaimed,
    /// A prune does not spare what running backups have uploaded.
    PruneUploads,
    /// A backup does not check that its base has outlived its claim.
    TrustClaim,
    /// A backup does not check whether a prune has cancelled it.
    IgnoreCancellation,
    /// Only the listings say which backups exist.
    TrustListings,
    /// A prune does not spare a backup that is being read.
    IgnorePins,
    /// Every volume that the pool no longer has counts as deleted.
    TakeAbsenceForDeletion,
}

/// An open repository. It is cheap to clone.
#[derive(Clone)]
pub struct Repository {
    pub(super) store: Arc<dyn Store>,
    pub(super) cache: Option<Arc<dyn Store>>,
    pub(super) host: Arc<dyn Host>,
    pub(super) key: Key,
    pub(super) tuning: Tuning,
    /// Always `None` without the feature `canary`.
    pub(super) canary: Option<Canary>,
}

/// A part of a pack that was fetched.
pub(super) struct Span {
    pack: PackId,
    offset: u32,
    bytes: Bytes,
}

impl Span {
    pub(super) fn blob(&self, place: Place) -> Option<Bytes> {
        let start = place.offset.checked_sub(self.offset).filter(|_| place.pack == self.pack)? as usize;
        Some(self.bytes.slice_ref(self.bytes.get(start..)?.get(..place.length as usize)?))
    }
}

pub(super) fn damaged(name: &str) -> Error {
    ErrorKind::Damaged.because(format!("{name} is damaged"))
}

pub(super) fn missing(name: &str) -> Error {
    ErrorKind::Damaged.because(format!("{name} is missing"))
}

impl Repository {
    /// Creates a repository in an empty location. Without a passphrase, it is not encrypted.
    pub async fn create(
        store: Arc<dyn Store>,
        host: Arc<dyn Host>,
        passphrase: Option<&str>,
    ) -> Result<Self> {
        let [config, copy] = Config::NAMES;
        if !store.is_empty().await?
            || store.get(config, None).await?.is_some()
            || store.get(copy, None).await?.is_some()
        {
            let why = "the location is not empty; if it holds a repository, use csnap repo add";
            return Err(ErrorKind::Exists.because(why));
        }
        let key = Config::new_key(&*host, passphrase.is_some());
        write_config(&*store, Config::encode(&key, passphrase, &*host)).await?;
        Self::open(store, host, key).await
    }

    /// Opens a repository with its passphrase.
    pub async fn unlock(
        store: Arc<dyn Store>,
        host: Arc<dyn Host>,
        passphrase: Option<&str>,
    ) -> Result<Self> {
        let key = read_config(&*store).await?.unlock(passphrase)?;
        Self::open(store, host, key).await
    }

    /// Opens a repository with its [key](Self::key).
    pub async fn open(store: Arc<dyn Store>, host: Arc<dyn Host>, key: Key) -> Result<Self> {
        let this = Self { store, host, key, cache: None, tuning: Tuning::default(), canary: None };
        this.check_not_swapped().await.map(|()| this)
    }

    /// As [`Self::check_identity`], but accepts this repository without its configuration: it can still be read and repaired.
    pub(super) async fn check_not_swapped(&self) -> Result<()> {
        match self.check_identity().await {
            Err(error) if error.kind == ErrorKind::Damaged && self.opens_a_record().await => Ok(()),
            checked => checked,
        }
    }

    /// Fails if the location now holds another repository, or none, as when a disk was swapped; or if no new host could open it.
    pub(super) async fn check_identity(&self) -> Result<()> {
        match read_config(&*self.store).await {
            Ok(config) if config.fits(&self.key) => Ok(()),
            Ok(_) => Err(ErrorKind::Invalid
                .because("the location holds another repository than the one that was added")),
            Err(error)
                if matches!(error.kind, ErrorKind::Damaged | ErrorKind::NotFound)
                    && self.opens_a_record().await =>
            {
                let cure = if self.key.encrypted { "passphrase" } else { "verify" };
                Err(ErrorKind::Damaged.because(format!("config and config.copy are both lost, so no new host can restore; csnap repo {cure} rewrites them")))
            }
            Err(error) => Err(error),
        }
    }

    async fn opens_a_record(&self) -> bool {
        self.uncached().catalog().await.is_ok_and(|catalog| !catalog.records.is_empty())
    }

    pub(super) fn uncached(&self) -> Self {
        Self { cache: None, ..self.clone() }
    }

    /// The same, with every request passing through another store.
    #[doc(hidden)]
    #[must_use]
    pub fn through(self, wrap: impl FnOnce(Arc<dyn Store>) -> Arc<dyn Store>) -> Self {
        Self { store: wrap(self.store), ..self }
    }

    /// Asks for an object that cannot be in any cache of a network file system.
    pub async fn ping(&self) -> Result<()> {
        self.exists(BackupId::new(&*self.host, None).under(folder::STARTED)).await.map(drop)
    }

    /// The same with other sizes.
    #[must_use]
    pub fn tuned(self, tuning: Tuning) -> Self {
        Self { tuning, ..self }
    }

    /// The same with a safety rule broken.
    #[cfg(feature = "canary")]
    #[must_use]
    pub fn breaking(self, canary: Option<Canary>) -> Self {
        Self { canary, ..self }
    }

    /// It stays the same when the passphrase changes.
    #[must_use]
    pub fn key(&self) -> &Key {
        &self.key
    }

    /// Stores the key under another passphrase.
    pub async fn change_passphrase(&self, passphrase: &str) -> Result<()> {
        if !self.key.encrypted {
            return Err(ErrorKind::Invalid.because("it is not encrypted, so it has no passphrase"));
        }
        self.rewrite_config(Some(passphrase)).await
    }

    pub(super) async fn rewrite_config(&self, passphrase: Option<&str>) -> Result<()> {
        let config = Config::encode(&self.key, passphrase, &*self.host);
        self.check_not_swapped().await?;
        write_config(&*self.store, config).await
    }

    /// The objects of a folder whose names `parse` accepts. Others are not ours, and are left alone.
    pub(super) async fn list<T>(
        &self,
        folder: &str,
        parse: fn(&str) -> Option<T>,
    ) -> Result<Vec<(T, Entry)>> {
        let ours = |entry: Entry| Some((parse(entry.name.strip_prefix(folder)?.strip_prefix('/')?)?, entry));
        Ok(self.store.list(folder).await?.into_iter().filter_map(ours).collect())
    }

    pub(super) async fn names<T: Ord>(
        &self,
        folder: &str,
        parse: fn(&str) -> Option<T>,
    ) -> Result<BTreeSet<T>> {
        Ok(self.list(folder, parse).await?.into_iter().map(|(name, _)| name).collect())
    }

    pub(super) async fn exists(&self, name: String) -> Result<bool> {
        Ok(self.store.get(&name, None).await?.is_some())
    }

    pub(super) async fn put_empty(&self, name: String) -> Result<()> {
        self.store.put(&name, Bytes::new()).await
    }

    /// Stores an object of one blob, and returns its length.
    pub(super) async fn put(&self, name: String, plain: Vec<u8>) -> Result<u64> {
        if plain.len() > (OBJECT_BYTES_MAX - 2 * BLOB_BYTES_MAX) as usize {
            return Err(ErrorKind::Invalid.because("the snapshot holds too much data for one backup"));
        }
        let object = self.seal(&name, &plain);
        self.store.put(&name, object.clone()).await.map(|()| object.len() as u64)
    }

    pub(super) fn seal(&self, name: &str, plain: &[u8]) -> Bytes {
        let mut object = Vec::new();
        self.key.of_object(name).append(&mut object, self.host.random(), &compress(plain));
        object.into()
    }

    pub(super) fn unseal(&self, name: &str, object: &[u8]) -> Option<Vec<u8>> {
        decompress(&self.key.of_object(name).open(0, object)?, OBJECT_BYTES_MAX)
    }

    pub(super) async fn get<T>(&self, name: String, decode: fn(&[u8]) -> Option<T>) -> Result<Option<T>> {
        let Some(object) = self.store.get(&name, None).await? else { return Ok(None) };
        let decoded = self.unseal(&name, &object).and_then(|plain| decode(&plain));
        decoded.map(Some).ok_or_else(|| damaged(&name))
    }

    pub(super) async fn record(&self, id: BackupId) -> Result<Option<Record>> {
        self.get(id.under(folder::RECORDS), Record::decode).await
    }

    pub(super) async fn index(&self, name: IndexName) -> Result<Option<Index>> {
        self.get(name.path(), Index::decode).await
    }

    /// Fetches two blobs of one pack, and all between them.
    pub(super) async fn fetch(&self, first: Place, last: Place) -> Result<Span> {
        let name = first.pack.path();
        let bytes = self.store.get(&name, Some(first.range().start..last.range().end)).await?;
        Ok(Span { pack: first.pack, offset: first.offset, bytes: bytes.ok_or_else(|| missing(&name))? })
    }

    /// Decodes a blob of a [`Span`].
    pub(super) fn unpack<T>(
        &self,
        place: Place,
        blob: Option<Bytes>,
        decode: fn(Vec<u8>) -> Option<T>,
    ) -> Result<T> {
        let name = place.pack.path();
        let packed = blob.and_then(|blob| self.key.of_object(&name).open(place.offset, &blob));
        packed.and_then(|packed| decode(decompress(&packed, BLOB_BYTES_MAX)?)).ok_or_else(|| damaged(&name))
    }

    /// The map at `place`. Those that are wanted `next` are fetched with it, into `span`, as far as they follow it in its pack.
    pub(super) async fn map(
        &self,
        span: &mut Option<Span>,
        place: Place,
        next: &mut (dyn Iterator<Item = Place> + Send),
    ) -> Result<Map> {
        if span.as_ref().is_none_or(|span| span.blob(place).is_none()) {
            let near = place.offset..place.offset.saturating_add(BLOB_BYTES_MAX);
            let last = next.take_while(|next| next.pack == place.pack && near.contains(&next.offset)).last();
            *span = Some(self.fetch(place, last.unwrap_or(place)).await?);
        }
        self.unpack(place, span.as_ref().and_then(|span| span.blob(place)), |plain| Map::decode(&plain))
    }
}

async fn read_config(store: &dyn Store) -> Result<Config> {
    let mut found =
        Err(ErrorKind::NotFound.because("there is no repository; check the location, or its mount"));
    for name in Config::NAMES {
        if found.is_err()
            && let Some(bytes) = store.get(name, None).await.transpose()
        {
            found = damage_apart(bytes.and_then(|bytes| Config::decode(&bytes)))?;
        }
    }
    found
}

async fn write_config(store: &dyn Store, config: Vec<u8>) -> Result<()> {
    for name in Config::NAMES {
        store.put(name, config.clone().into()).await?;
    }
    Ok(())
}
