//! The pool: what makes a directory one, making it, and opening it.
//!
//! A pool is made in an order that a crash, or a second maker, cannot harm: first one file, linked into place whole, decides
//! what the pool *is* (`pool.creating`); then everything that follows from it is made, each file privately and linked
//! into place whole; last the same decision is linked as `pool.toml`. Whoever finds a half-made pool completes that one.
//! A directory that holds anything else is refused: nothing is ever formatted over data.

use bytes::Bytes;
use csnap_proto::limits::{CHUNK_BYTES_MAX, CHUNK_BYTES_MIN};
use csnap_proto::{ChunkSize, Feature, Features, PoolId, Term};
use csnap_storage::{Access, BLOCK_BYTES, Capabilities, Storage, StorageError};
use serde::{Deserialize, Serialize};

use super::canary::Canaries;
use super::frame::{BATCH_BYTES_MAX, FRAME_BYTES_MAX, File, Place};
use super::pace::Pace;
use super::seal::Seal;
use super::{names, segment};

/// The version of everything below the root of a pool without feature flags.
pub const FORMAT: u32 = 2;

/// The same, and `pool.toml` lists [features](csnap_proto::features). The number keeps out the release that knows no flags.
pub const FORMAT_WITH_FEATURES: u32 = 3;

/// Size of a journal segment unless the pool says otherwise, bytes: tens of thousands of grants, and written as zeros
/// in a fraction of a second.
pub const SEGMENT_BYTES: u64 = 16 << 20;

/// Smallest segment, bytes: its first record, a few batches, and its reach.
pub const SEGMENT_BYTES_MIN: u64 = 5 * BLOCK_BYTES as u64;

/// Largest segment, bytes: what a takeover may have to look through for records behind its end.
pub const SEGMENT_BYTES_MAX: u64 = 256 << 20;

/// `pool.toml` with room for comments of an operator, bytes.
const TOML_BYTES_MAX: usize = 16 << 10;

/// What is decided when a pool is made, and the features that it has gained since. Written as `pool.toml`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct PoolToml {
    /// Version of the on-disk formats.
    pub format: u32,
    /// Identity, in every record.
    #[serde(with = "hex_id")]
    pub id: PoolId,
    /// Several hosts see it: I/O must bypass their caches.
    pub shared: bool,
    /// Chunk size of volumes that do not say, bytes.
    pub chunk_bytes: u64,
    /// Size of journal segments, bytes.
    pub segment_bytes: u64,
    /// What a binary must understand to use the pool.
    #[serde(default, skip_serializing_if = "Features::is_empty", with = "feature_names")]
    pub features: Features,
}

/// Why a pool cannot be made or opened.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum PoolError {
    /// The medium refused.
    #[error(transparent)]
    Storage(#[from] StorageError),
    /// Made by another version of csnap.
    #[error(
        "the pool has format {found}, this csnap reads formats {FORMAT} and {FORMAT_WITH_FEATURES}: use the csnap that made it, or upgrade"
    )]
    Format {
        /// What `pool.toml` says.
        found: i64,
    },
    /// Nothing there.
    #[error(
        "not a pool: there is no pool.toml: check the path, or make a pool there with `csnap up` or `csnap pool create`"
    )]
    NotAPool,
    /// Somebody began to make it and did not finish.
    #[error(
        "a pool was begun here and never finished: run `csnap up` or `csnap pool create` on it again to finish it"
    )]
    HalfMade,
    /// There is one.
    #[error("there is a pool already")]
    Exists,
    /// Something else is there.
    #[error(
        "`{0}` is in the way: a pool is made in an empty directory only; restore a lost pool.toml from a backup"
    )]
    NotEmpty(String),
    /// Cannot be read.
    #[error("pool.toml is damaged: {0}: restore it from a backup")]
    Damaged(String),
    /// A newer version of csnap has enabled a feature.
    #[error("the pool uses the feature {0:?}, which this csnap lacks: upgrade csnap on this node")]
    Feature(String),
}

/// An open pool: what every procedure of terms works on. Clones are the same pool.
#[derive(Clone)]
pub struct Pool<S: Storage> {
    /// Where its bytes are.
    pub storage: S,
    /// What it is.
    pub toml: PoolToml,
    /// Rules that this process breaks, in tests.
    pub canaries: Canaries,
}

impl PoolToml {
    /// A pool with the usual defaults, and without features.
    #[must_use]
    pub fn new(id: PoolId, shared: bool) -> Self {
        Self {
            format: FORMAT,
            id,
            shared,
            chunk_bytes: CHUNK_BYTES_MIN,
            segment_bytes: SEGMENT_BYTES,
            features: Features::NONE,
        }
    }

    /// The same with the standard features, and with those that storage with these `capabilities` needs.
    #[must_use]
    pub fn for_storage(id: PoolId, shared: bool, capabilities: Capabilities) -> Self {
        let needed = if capabilities.holes { Features::NONE } else { Feature::WrittenRegionMaps.into() };
        Self::new(id, shared).with(Features::STANDARD.with(needed))
    }

    /// The same pool with more features.
    #[must_use]
    pub fn with(self, features: Features) -> Self {
        Self { format: FORMAT_WITH_FEATURES, features: self.features.with(features), ..self }
    }

    /// Whether every head has a map of its written regions.
    #[must_use]
    pub fn maps_written_regions(&self) -> bool {
        self.features.has(Feature::WrittenRegionMaps)
    }

    /// The text of the file, padded with empty lines to whole blocks.
    #[must_use]
    pub fn to_text(&self) -> String {
        let mut text =
            String::from("# What this csnap pool is. Do not edit it: a change can destroy the pool.\n");
        text.push_str(&toml::to_string(self).expect("plain fields have a text"));
        let length = text.len().next_multiple_of(BLOCK_BYTES);
        text.extend(std::iter::repeat_n('\n', length - text.len()));
        text
    }

    /// Reads the text of the file. The version and the features are looked at before anything else.
    pub fn from_text(text: &[u8]) -> Result<Self, PoolError> {
        let damaged = |error: &dyn std::fmt::Display| {
            PoolError::Damaged(error.to_string().lines().next().unwrap_or_default().to_owned())
        };
        let text = std::str::from_utf8(text).map_err(|error| damaged(&error))?;
        let table: toml::Table = text.parse().map_err(|error| damaged(&error))?;
        match table.get("format").and_then(toml::Value::as_integer) {
            Some(found) if [FORMAT, FORMAT_WITH_FEATURES].map(i64::from).contains(&found) => {}
            Some(found) => return Err(PoolError::Format { found }),
            None => return Err(damaged(&"it has no `format`")),
        }
        let features = table.get("features").and_then(toml::Value::as_array).into_iter().flatten();
        if let Some(unknown) =
            features.filter_map(toml::Value::as_str).find(|name| Feature::named(name).is_none())
        {
            return Err(PoolError::Feature(unknown.to_owned()));
        }
        let toml: Self = table.try_into().map_err(|error| damaged(&error))?;
        toml.check().map_err(|what| damaged(&what))?;
        Ok(toml)
    }

    /// Size of a term's first segment, bytes: it is set aside before the term, or made while everybody waits for it, so it is
    /// small. Its first record and a largest batch fit in.
    #[must_use]
    pub fn first_segment_bytes(&self) -> u64 {
        self.segment_bytes.min(2 * FRAME_BYTES_MAX as u64)
    }

    fn check(&self) -> Result<(), &'static str> {
        if ChunkSize::from_bytes(self.chunk_bytes).is_none() || self.chunk_bytes > CHUNK_BYTES_MAX {
            return Err("`chunk_bytes` is not a chunk size");
        }
        if !(SEGMENT_BYTES_MIN..=SEGMENT_BYTES_MAX).contains(&self.segment_bytes)
            || !self.segment_bytes.is_multiple_of(BLOCK_BYTES as u64)
        {
            return Err("`segment_bytes` is out of range or not in whole blocks");
        }
        Ok(())
    }
}

impl<S: Storage> Pool<S> {
    /// Its identity.
    #[must_use]
    pub fn id(&self) -> PoolId {
        self.toml.id
    }

    /// Size of its journal segments, bytes.
    #[must_use]
    pub fn segment_bytes(&self) -> u64 {
        self.toml.segment_bytes
    }

    /// Size of a term's first segment, bytes: see [`PoolToml::first_segment_bytes`].
    #[must_use]
    pub fn first_segment_bytes(&self) -> u64 {
        self.toml.first_segment_bytes()
    }

    /// Largest batch of this pool's journals, bytes: it fits into a segment behind the first record, and into a Seal.
    #[must_use]
    pub fn batch_bytes_max(&self) -> usize {
        let fits = usize::try_from(self.first_segment_bytes()).unwrap_or(usize::MAX) - 4 * BLOCK_BYTES;
        fits.min(BATCH_BYTES_MAX)
    }
}

/// Opens the pool at the root of `storage`.
pub async fn open_pool<S: Storage>(storage: &S) -> Result<Pool<S>, PoolError> {
    if let Some(toml) = read_toml(storage, names::POOL_TOML).await? {
        return Ok(Pool { storage: storage.clone(), toml, canaries: Canaries::default() });
    }
    let begun = segment::exists(storage, names::POOL_CREATING).await?;
    Err(if begun { PoolError::HalfMade } else { PoolError::NotAPool })
}

/// Makes a pool, or completes one that was begun here; returns what it is, which is `wanted` only if nobody had begun. The id of
/// `wanted` must be drawn at random for this call: it also keeps two makers out of each other's way.
///
/// # Errors
/// [`PoolError::Exists`] and [`PoolError::NotEmpty`]: nothing was touched.
pub async fn create_pool<S: Storage>(storage: &S, wanted: &PoolToml) -> Result<Pool<S>, PoolError> {
    loop {
        let made = make(storage, wanted).await;
        let crossed =
            matches!(made, Err(PoolError::Storage(StorageError::NotFound { .. }) | PoolError::NotEmpty(_)));
        // Another maker may have crossed our way: then there is its pool now, or its decision, which stays.
        if crossed && segment::exists(storage, names::POOL_TOML).await? {
            return Err(PoolError::Exists);
        }
        if !crossed || !segment::exists(storage, names::POOL_CREATING).await? {
            return made;
        }
    }
}

async fn make<S: Storage>(storage: &S, wanted: &PoolToml) -> Result<Pool<S>, PoolError> {
    let maker = wanted.id;
    if read_toml(storage, names::POOL_TOML).await?.is_some() {
        return Err(PoolError::Exists);
    }
    let toml = match read_toml(storage, names::POOL_CREATING).await? {
        Some(begun) => begun,
        None => {
            check_empty(storage).await?;
            wanted.check().map_err(|what| PoolError::Damaged(what.to_owned()))?;
            publish(storage, maker, names::ROOT, names::POOL_CREATING, wanted.to_text().into()).await?;
            read_toml(storage, names::POOL_CREATING).await?.ok_or(PoolError::HalfMade)?
        }
    };
    let root = storage.open_dir(names::ROOT).await?;
    for directory in [names::HEADS, names::STORE, names::TERMS] {
        create_dir_if_missing(storage, directory).await?;
    }
    if toml.features.has(Feature::LengthRecords) {
        create_dir_if_missing(storage, csnap_storage::lengths::DIRECTORY).await?;
    }
    let terms = storage.open_dir(names::TERMS).await?;
    storage.overwrite_in_place(&terms).await;
    create_dir_if_missing(storage, &names::term_dir(Term(0))).await?;
    make_term_0(storage, maker, &toml).await?;
    storage.sync_dir(&terms).await?;
    storage.sync_dir(&root).await?;
    publish(storage, maker, names::ROOT, names::POOL_TOML, toml.to_text().into()).await?;
    for name in storage.list(names::ROOT).await? {
        // The decision is in pool.toml now; what was tried on the way, by whomever, has no use any more.
        if name.starts_with(names::POOL_CREATING) || is_private(&name) {
            unlink_if_there(storage, &name).await?;
        }
    }
    Ok(Pool { storage: storage.clone(), toml, canaries: Canaries::default() })
}

async fn create_dir_if_missing<S: Storage>(storage: &S, path: &str) -> Result<(), StorageError> {
    match storage.create_dir(path).await {
        Ok(()) | Err(StorageError::Exists { .. }) => Ok(()),
        Err(error) => Err(error),
    }
}

/// Term 0: sealed with the state of a new pool, empty, and nobody's.
async fn make_term_0<S: Storage>(storage: &S, maker: PoolId, toml: &PoolToml) -> Result<(), PoolError> {
    let term = Term(0);
    let path = names::term_dir(term);
    let directory = storage.open_dir(&path).await?;
    let gate = Bytes::from_static(&[0; BLOCK_BYTES]);
    publish(storage, maker, &path, &names::gate(term), gate).await?;
    let place = Place { pool: toml.id, term, file: File::Journal, number: 0, offset: 0 };
    let first = Seal::default().first_frame(&place);
    publish(storage, maker, &path, &names::journal(term, 0), first).await?;
    for index in 0..segment::SET_ASIDE {
        let path = names::set_aside(term, index);
        if !segment::exists(storage, &path).await? {
            let private = private_name(&path, maker);
            segment::write_zeros(storage, &private, toml.first_segment_bytes(), &Pace::Gentle(async || {}))
                .await?;
            link_into_place(storage, &private, &path).await?;
        }
    }
    storage.sync_dir(&directory).await?;
    Ok(())
}

/// Makes a file that appears whole, or was there already. Its directory is synced.
async fn publish<S: Storage>(
    storage: &S,
    maker: PoolId,
    directory: &str,
    path: &str,
    content: Bytes,
) -> Result<(), PoolError> {
    let directory = storage.open_dir(directory).await?;
    if !segment::exists(storage, path).await? {
        let private = private_name(path, maker);
        unlink_if_there(storage, &private).await?;
        let file = storage.create(&private).await?;
        storage.write(&file, 0, content).await?;
        storage.sync(&file).await?;
        link_into_place(storage, &private, path).await?;
    }
    storage.sync_dir(&directory).await?;
    Ok(())
}

async fn link_into_place<S: Storage>(storage: &S, private: &str, path: &str) -> Result<(), PoolError> {
    match storage.link(private, path).await {
        Ok(()) | Err(StorageError::Exists { .. }) => {}
        Err(error) => return Err(error.into()),
    }
    Ok(unlink_if_there(storage, private).await?)
}

fn private_name(path: &str, maker: PoolId) -> String {
    format!("{path}.{maker}.tmp")
}

/// Whether a name in the root is a maker's.
fn is_private(name: &str) -> bool {
    [names::POOL_CREATING, names::POOL_TOML].iter().any(|ours| name.starts_with(ours))
        && name.ends_with(".tmp")
}

async fn unlink_if_there<S: Storage>(storage: &S, path: &str) -> Result<(), StorageError> {
    match storage.unlink(path).await {
        Ok(()) | Err(StorageError::NotFound { .. }) => Ok(()),
        Err(error) => Err(error),
    }
}

/// An empty directory, a new file system, or what makers tried who have not decided anything.
async fn check_empty<S: Storage>(storage: &S) -> Result<(), PoolError> {
    for name in storage.list(names::ROOT).await? {
        let harmless = name == "lost+found" || name.starts_with('.') || is_private(&name);
        if !harmless && name != names::POOL_CREATING {
            return Err(PoolError::NotEmpty(name));
        }
    }
    Ok(())
}

async fn read_toml<S: Storage>(storage: &S, path: &str) -> Result<Option<PoolToml>, PoolError> {
    let file = match storage.open(path, Access::Read).await {
        Err(StorageError::NotFound { .. }) => return Ok(None),
        file => file?,
    };
    let text = storage.read(&file, 0, TOML_BYTES_MAX + BLOCK_BYTES).await?;
    if text.len() > TOML_BYTES_MAX {
        return Err(PoolError::Damaged(format!("{path} has more than {TOML_BYTES_MAX} bytes")));
    }
    PoolToml::from_text(&text).map(Some)
}

/// Ids as text.
mod hex_id {
    use csnap_proto::PoolId;
    use serde::{Deserialize, Deserializer, Serializer, de::Error};

    pub(super) fn serialize<T: Serializer>(id: &PoolId, to: T) -> Result<T::Ok, T::Error> {
        to.collect_str(id)
    }

    pub(super) fn deserialize<'de, T: Deserializer<'de>>(from: T) -> Result<PoolId, T::Error> {
        let text = String::deserialize(from)?;
        let mut id = [0; 16];
        hex::decode_to_slice(text, &mut id)
            .map(|()| PoolId(id))
            .map_err(|_| T::Error::custom("`id` is not 32 hex digits"))
    }
}

/// Features by name.
mod feature_names {
    use csnap_proto::{Feature, Features};
    use serde::{Deserialize, Deserializer, Serializer, de::Error};

    pub(super) fn serialize<T: Serializer>(features: &Features, to: T) -> Result<T::Ok, T::Error> {
        to.collect_seq(features.names())
    }

    pub(super) fn deserialize<'de, T: Deserializer<'de>>(from: T) -> Result<Features, T::Error> {
        let add = |all: Features, name: String| Some(all.with(Feature::named(&name)?));
        let features = Vec::deserialize(from)?.into_iter().try_fold(Features::NONE, add);
        features.ok_or_else(|| T::Error::custom("an unknown feature"))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_unknown_feature_is_named_before_its_keys_are_refused() {
        let toml = PoolToml::new(PoolId([0xab; 16]), true).with(Features::KNOWN);
        let text = toml.to_text();
        assert_eq!(PoolToml::from_text(text.as_bytes()), Ok(toml));
        let newer = text.replace("features = [", "level = 9\nfeatures = [\"compression\", ");
        assert_eq!(PoolToml::from_text(newer.as_bytes()), Err(PoolError::Feature("compression".to_owned())));
    }

    #[test]
    fn pool_toml_reads_back_and_another_version_is_refused_first() {
        let toml = PoolToml::new(PoolId([0xab; 16]), true);
        let text = toml.to_text();
        assert!(text.len().is_multiple_of(BLOCK_BYTES));
        assert_eq!(PoolToml::from_text(text.as_bytes()), Ok(toml));
        for found in [i64::from(FORMAT) - 1, i64::from(FORMAT_WITH_FEATURES) + 1] {
            let other = text.replace("format = 2", &format!("format = {found}\nunheard_of = true"));
            assert_eq!(PoolToml::from_text(other.as_bytes()), Err(PoolError::Format { found }));
        }
        for bad in ["", "format = 2", "\u{0}", "format = 2\nid = \"ääääääääääääääää\""] {
            assert!(matches!(PoolToml::from_text(bad.as_bytes()), Err(PoolError::Damaged(_))), "{bad}");
        }
        let segments = text.replace("segment_bytes = 16777216", "segment_bytes = 16777217");
        assert!(matches!(PoolToml::from_text(segments.as_bytes()), Err(PoolError::Damaged(_))));
    }
}
