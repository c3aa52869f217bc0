//! The catalogue: names and lineage of all volumes, kept outside `term/` for [salvage](crate::salvage). A server reads only how far it says the journal reaches.
//!
//! ```text
//! catalogue/<term>-<generation>         every volume and snapshot
//! catalogue/<term>-<generation>.stale   says that catalogues before this one may be wrong
//! <term>-<generation>.stale             the same, if the server cannot write to catalogue/
//! catalogue/<volume>.<epoch>            index of a closed layer: which chunks it holds; written once
//! catalogue/<volume>.<epoch>.m<round>   the same after a merge in the layer's group
//! catalogue/<volume>.<epoch>.<chunks>   the same of the open layer of a detached volume
//! ```
//!
//! A layer needs an index because a hole in it may be a trimmed chunk or a chunk that was never written.
//!
//! The catalogue is written in the background, so it lags behind the journal. *Invariant:* **before a record that can make a catalogue
//! false is appended, a stale marker that outranks that catalogue is durable.** Names begin with the term, so nothing that a deposed
//! server writes outranks a successor's file.

use std::ops::Range;

use csnap_proto::limits::CHUNKS_PER_PAGE;
use csnap_proto::{ChunkSize, Epoch, Layer, Name, Term, VolumeId};
use csnap_storage::{Result, Storage};
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};

use crate::sidefile;
use crate::state::Origin;
use crate::sums::remove;
use crate::term::names::{CATALOGUE, ROOT, parse_number};

/// First bytes of every file but a marker, with the version of the rest.
const MAGIC: &[u8] = b"csnap catalogue 1\n";

const STALE: &str = ".stale";

/// Longest file that is read: the index of a layer of 100 TiB.
const FILE_BYTES_MAX: usize = 1 << 30;

/// A bit for each chunk of a map range.
pub(crate) type PageBits = [u64; 8];
const _: () = assert!(8 * 64 == CHUNKS_PER_PAGE);

/// The number of a map range, and its chunks that a layer holds.
pub type IndexPage = (u64, PageBits);

#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub struct Catalogue {
    /// Term and position up to which the journal was durable. A journal that ends earlier has lost records; it is not just torn.
    pub journal: (Term, u64),
    pub volumes: Vec<VolumeEntry>,
    /// Deleted volumes whose files may still be there.
    pub deleted: Vec<VolumeId>,
}

#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct VolumeEntry {
    pub id: VolumeId,
    pub(crate) name: Name,
    pub(crate) size_bytes: u64,
    pub(crate) chunk: ChunkSize,
    pub origin: Origin,
    /// The open epoch.
    pub epoch: Epoch,
    /// Of a thin volume, the first epoch with a layer.
    pub layers_from: Option<Epoch>,
    /// Of a clone, its snapshot.
    pub(crate) parent: Option<(VolumeId, Epoch)>,
    /// Each rollback: to which snapshot, and in which epoch.
    pub(crate) rollbacks: Vec<(Epoch, Epoch)>,
    /// The closed layers that hold chunks, in order.
    pub layers: Vec<Epoch>,
    /// Chunks in the open layer of a detached volume. They only get more, so their number identifies the index.
    pub open_layer_chunks: u64,
    pub(crate) snapshots: Vec<SnapshotEntry>,
    /// It has a writer, which adds to the open layer at any time.
    pub is_attached: bool,
    /// It is kept only for its clones.
    pub(crate) is_deleted: bool,
    /// An import, a receive or a rollback by copying is under way.
    pub(crate) is_unfinished: bool,
    /// Stored behind the catalogue, where those of older releases end.
    #[serde(skip)]
    pub merged: MergedGroups,
    /// The label of its key, if it is encrypted. Stored behind those.
    #[serde(skip)]
    pub(crate) key: Option<String>,
}

/// The epochs of groups in which layers were merged, each with the number of a round.
pub(crate) type MergedGroups = Vec<(Range<Epoch>, u64)>;

/// The round of a group that is still being merged. No index is written for it.
pub const IN_FLUX: u64 = u64::MAX;

impl Catalogue {
    pub fn encode(&self) -> Vec<u8> {
        let (merged, keys): (Vec<_>, Vec<_>) =
            self.volumes.iter().map(|volume| (&volume.merged, &volume.key)).unzip();
        encode(&(self, merged, keys))
    }

    async fn read<S: Storage>(storage: &S, name: &str) -> Option<Self> {
        let bytes = sidefile::read(storage, &path(name), FILE_BYTES_MAX).await.ok()??;
        let (mut catalogue, merged, keys) = decode::<(Self, Vec<MergedGroups>, Vec<Option<String>>)>(&bytes)
            .or_else(|| decode(&bytes).map(|(catalogue, merged)| (catalogue, merged, Vec::new())))
            .or_else(|| Some((decode(&bytes)?, Vec::new(), Vec::new())))?;
        catalogue.volumes.iter_mut().zip(merged).for_each(|(volume, merged)| volume.merged = merged);
        catalogue.volumes.iter_mut().zip(keys).for_each(|(volume, key)| volume.key = key);
        Some(catalogue)
    }
}

#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) struct SnapshotEntry {
    pub(crate) name: Name,
    pub(crate) epoch: Epoch,
    pub(crate) size_bytes: u64,
    /// It is kept only for its clones, or for a rollback.
    pub(crate) is_deleted: bool,
    /// Some of its chunks may have been copied out, and only the journal knows where to.
    pub(crate) needs_store: bool,
}

impl VolumeEntry {
    pub fn layer(&self, epoch: Epoch) -> Layer {
        Layer { volume: self.id, epoch }
    }

    /// The name in the directory of a layer's index.
    pub fn index_name(&self, epoch: Epoch) -> String {
        let closed = format!("{}.{epoch}", self.id.file_name());
        // An older index lists dead chunks too, which a merge can uncover. So every layer of the group needs a new one.
        match self.round_of(epoch) {
            _ if epoch == self.epoch => format!("{closed}.{}", self.open_layer_chunks),
            Some(round) => format!("{closed}.m{round}"),
            None => closed,
        }
    }

    /// The last merge in the group of a layer.
    pub fn round_of(&self, epoch: Epoch) -> Option<u64> {
        self.merged.iter().filter(|(group, _)| group.contains(&epoch)).map(|(_, round)| *round).max()
    }

    /// The layers that need an index.
    pub fn indexed(&self) -> impl Iterator<Item = Epoch> {
        self.layers.iter().copied().chain((self.open_layer_chunks > 0).then_some(self.epoch))
    }
}

/// Orders catalogues and stale markers.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Version {
    pub term: Term,
    pub generation: u64,
}

impl Version {
    pub fn name(self) -> String {
        format!("{}-{}", self.term, self.generation)
    }

    /// Of the catalogue or marker with this name.
    pub fn of(name: &str) -> Option<Self> {
        let (term, generation) = name.strip_suffix(STALE).unwrap_or(name).split_once('-')?;
        Some(Self { term: Term(parse_number(term)?), generation: parse_number(generation)? })
    }
}

pub fn path(name: &str) -> String {
    format!("{CATALOGUE}/{name}")
}

/// The content of a file: the magic, a hash, and the value in postcard.
pub fn encode(value: &impl Serialize) -> Vec<u8> {
    let body = postcard::to_stdvec(value).expect("postcard encodes plain data");
    [MAGIC, blake3::hash(&body).as_bytes(), &(body.len() as u64).to_le_bytes(), &body].concat()
}

fn decode<T: DeserializeOwned>(bytes: &[u8]) -> Option<T> {
    let (hash, rest) = bytes.strip_prefix(MAGIC)?.split_first_chunk::<32>()?;
    let (length, rest) = rest.split_first_chunk()?;
    let body = rest.get(..usize::try_from(u64::from_le_bytes(*length)).ok()?)?;
    postcard::from_bytes(Some(body).filter(|body| blake3::hash(body) == *hash)?).ok()
}

/// An index; `None` if it is missing, damaged or unreadable.
pub(crate) async fn read<T: DeserializeOwned, S: Storage>(storage: &S, name: &str) -> Option<T> {
    decode(&sidefile::read(storage, &path(name), FILE_BYTES_MAX).await.ok()??)
}

/// Catalogues and markers, the newest first.
async fn versions<S: Storage>(storage: &S) -> Result<Vec<(Version, String)>> {
    let names = [sidefile::list(storage, CATALOGUE).await?, fallback_markers(storage).await?].concat();
    let mut versions: Vec<_> =
        names.into_iter().filter_map(|name| Some((Version::of(&name)?, name))).collect();
    versions.sort_by_key(|(version, name)| (std::cmp::Reverse(*version), name.len()));
    Ok(versions)
}

/// What [`newest`] found.
pub(crate) struct Newest {
    pub(crate) catalogue: Option<Catalogue>,
    /// Nothing outranks the catalogue.
    pub(crate) is_current: bool,
    /// The last term that left a catalogue or a marker.
    term: Term,
}

impl Newest {
    /// The term and position that the journal is known to have reached.
    pub(crate) fn journal_end_min(&self) -> (Term, u64) {
        self.catalogue.as_ref().map(|catalogue| catalogue.journal).unwrap_or_default().max((self.term, 0))
    }
}

/// The newest catalogue that can be read.
pub(crate) async fn newest<S: Storage>(storage: &S) -> Newest {
    let versions = versions(storage).await.unwrap_or_default();
    let term = versions.first().map_or(Term(0), |(version, _)| version.term);
    for (nth, (_, name)) in versions.iter().enumerate() {
        if let Some(catalogue) = Catalogue::read(storage, name).await {
            return Newest {
                catalogue: Some(catalogue),
                is_current: nth == 0 && !name.ends_with(STALE),
                term,
            };
        }
    }
    Newest { catalogue: None, is_current: false, term }
}

/// Marks all catalogues before `version` as stale, durably.
pub async fn invalidate<S: Storage>(storage: &S, version: Version) -> Result<()> {
    let Err(error) = mark(storage, version).await else { return Ok(()) };
    let root = storage.open_dir(ROOT).await?;
    storage.create(&(version.name() + STALE)).await.map_err(|_| error)?;
    storage.sync_dir(&root).await?;
    remove_fallback_markers(storage, version).await
}

async fn fallback_markers<S: Storage>(storage: &S) -> Result<Vec<String>> {
    Ok(storage.list(ROOT).await?.into_iter().filter(|name| name.ends_with(STALE)).collect())
}

/// Removes those that `version` outranks.
pub async fn remove_fallback_markers<S: Storage>(storage: &S, version: Version) -> Result<()> {
    for name in fallback_markers(storage).await? {
        if Version::of(&name).is_some_and(|other| other < version) {
            remove(storage, &name).await?;
        }
    }
    Ok(())
}

async fn mark<S: Storage>(storage: &S, version: Version) -> Result<()> {
    let directory = sidefile::directory(storage, CATALOGUE).await?;
    let marker = path(&(version.name() + STALE));
    if let Err(error) = storage.create(&marker).await {
        // A full pool may have no room for one more inode, but can rename a file.
        let (_, newest) =
            versions(storage).await?.into_iter().find(|(found, _)| *found < version).ok_or(error)?;
        storage.rename(&path(&newest), &marker).await?;
    }
    storage.sync_dir(&directory).await
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_file_that_is_cut_or_changed_anywhere_is_not_read() {
        let index: Vec<IndexPage> = vec![(7, [1, 0, 0, 0, 0, 0, 0, u64::MAX])];
        let whole = encode(&index);
        assert_eq!(decode(&[&whole[..], b"\n\n"].concat()), Some(index));
        for at in 0..whole.len() {
            let mut changed = whole.clone();
            changed[at] ^= 1;
            assert!(
                [&whole[..at], &changed].iter().all(|bytes| decode::<Vec<IndexPage>>(bytes).is_none()),
                "byte {at}"
            );
        }
    }
}
