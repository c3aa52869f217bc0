//! `csnap salvage`: reads volumes and snapshots out of a pool that no server can open. It changes nothing in the pool.
//!
//! There are three sources, and each image uses the best one that covers it:
//!
//! 1. the state in `term/`, which is exact if the journal is whole (`by_state`);
//! 2. the [catalogue], which is exact if it is current, but cannot find chunks that were copied out (`by_catalogue`);
//! 3. the names of the files in `head/`, from which layers are stacked by guessing.
//!
//! *Invariant:* an image without doubts equals the snapshot, or has every flushed write of the volume.

mod by_catalogue;
mod by_state;
mod copier;
mod notes;

use std::collections::{BTreeMap, BTreeSet};
use std::io;

use csnap_proto::{ChunkSize, Epoch, Feature, Name, Target, Term, VolumeId};
use csnap_storage::{Access, Storage, StorageError};

use self::copier::Copier;
use crate::catalogue::{self, VolumeEntry};
use crate::check::served_by;
use crate::replay::StateReplay;
use crate::state::{Origin, State};
use crate::term::{Follower, Pool, PoolError, names, open_pool, verify};

/// Why nothing can be salvaged.
#[derive(Debug, thiserror::Error)]
pub enum SalvageError {
    /// The pool is of a newer release, or there is none.
    #[error(transparent)]
    Pool(#[from] PoolError),
    /// Its data files cannot be listed.
    #[error(transparent)]
    Storage(#[from] StorageError),
    /// A server runs.
    #[error("the pool is in use by the server of term {0}: stop csnap on it first")]
    InUse(Term),
}

/// A volume or snapshot that the pool had.
#[derive(Clone, Debug)]
pub struct Image {
    /// Its name. A volume whose name is lost is named by its id.
    pub target: Target,
    /// Its size.
    pub size_bytes: u64,
    /// The label of its key, if its content is encrypted.
    pub key: Option<String>,
    volume: VolumeId,
    /// `None` for the live volume.
    epoch: Option<Epoch>,
    source: Source,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Source {
    State,
    Catalogue,
    Lost,
}

impl Image {
    /// Why none of its content can be told from that of other snapshots, if so.
    #[must_use]
    pub fn why_lost(&self) -> Option<&'static str> {
        (self.source == Source::Lost)
            .then_some("only term/ knew where the chunks of this in-place snapshot were copied to")
    }
}

/// What is left of a pool.
pub struct Salvage<S> {
    storage: S,
    /// As far as the journal could be read.
    state: Option<State>,
    is_journal_whole: bool,
    /// Why the notes of a volume could not be read.
    unread_notes: BTreeMap<VolumeId, String>,
    /// From the catalogue, and guessed for files that it does not know.
    volumes: BTreeMap<VolumeId, VolumeEntry>,
    guessed: BTreeSet<VolumeId>,
    /// Why the catalogue cannot be relied on, if so.
    stale: Option<&'static str>,
    /// The layer files that each head file has.
    layers: BTreeMap<VolumeId, BTreeSet<Epoch>>,
}

impl<S: Storage> Salvage<S> {
    /// Reads the metadata that is left at the root of `storage`.
    ///
    /// # Errors
    /// See [`SalvageError`]. Damage is no error.
    pub async fn open(storage: &S) -> Result<Self, SalvageError> {
        let pool = match open_pool(storage).await {
            Ok(pool) => Some(pool),
            Err(PoolError::NotAPool | PoolError::Damaged(_)) if storage.stat(names::HEADS).await.is_ok() => {
                None
            }
            Err(error) => return Err(error.into()),
        };
        let newest = catalogue::newest(storage).await;
        let (mut state, is_journal_whole) = match &pool {
            Some(pool) => read_journal(pool, newest.journal_end_min()).await?,
            None => (None, false),
        };
        let unread_notes = match (&mut state, &pool) {
            (Some(state), Some(pool)) if pool.toml.features.has(Feature::Notes) => {
                notes::adopt(storage, state).await
            }
            _ => BTreeMap::new(),
        };
        let catalogue = newest.catalogue.unwrap_or_default();
        let stale = match pool {
            None => Some("pool.toml is damaged or missing"),
            Some(pool) if !pool.toml.features.has(Feature::Catalogue) => {
                Some("the pool was not upgraded, so an older server may have changed it")
            }
            Some(_) => {
                (!newest.is_current).then_some("the pool changed after the last catalogue was written")
            }
        };
        let mut salvage = Self {
            storage: storage.clone(),
            state,
            is_journal_whole,
            unread_notes,
            volumes: catalogue.volumes.into_iter().map(|volume| (volume.id, volume)).collect(),
            guessed: BTreeSet::new(),
            stale,
            layers: list_layers(storage).await?,
        };
        salvage.guess_unknown(&catalogue.deleted).await;
        Ok(salvage)
    }

    /// Adds an entry for each head file that the catalogue does not know.
    async fn guess_unknown(&mut self, deleted: &[VolumeId]) {
        for &id in self.layers.keys().filter(|id| !deleted.contains(id)) {
            if self.volumes.contains_key(&id) {
                continue;
            }
            let size = async {
                self.storage
                    .stat_file(&self.storage.open(&crate::term::names::head_path(id), Access::Read).await?)
                    .await
            };
            let Ok(head) = size.await else { continue };
            let entry = VolumeEntry {
                id,
                name: Name::new(id.file_name()).expect("digits and a hyphen are a name"),
                size_bytes: head.size_bytes,
                chunk: ChunkSize::MIN,
                origin: Origin::Pool,
                epoch: Epoch::FIRST,
                layers_from: None,
                parent: None,
                rollbacks: Vec::new(),
                layers: Vec::new(),
                open_layer_chunks: 0,
                merged: Vec::new(),
                key: None,
                snapshots: Vec::new(),
                is_attached: true,
                is_deleted: false,
                is_unfinished: false,
            };
            // A journal that breaks off may still know it.
            let known = self.state.as_ref().and_then(|state| state.catalogue_entry(id));
            self.volumes.insert(id, known.unwrap_or(entry));
            self.guessed.insert(id);
        }
    }

    /// Every volume, each followed by its snapshots. Those that were deleted, and kept only for clones, are left out.
    #[must_use]
    pub fn images(&self) -> Vec<Image> {
        let whole = self.state.as_ref().filter(|_| self.is_journal_whole);
        let of_state: Option<Vec<_>> =
            whole.map(|state| state.heads().filter_map(|id| state.catalogue_entry(id)).collect());
        let volumes: Vec<&VolumeEntry> =
            of_state.as_ref().map_or_else(|| self.volumes.values().collect(), |all| all.iter().collect());
        let mut images = Vec::new();
        for volume in volumes {
            let snapshots = volume.snapshots.iter().filter(|snapshot| !snapshot.is_deleted);
            let views = snapshots.map(|snapshot| (Some(snapshot), snapshot.size_bytes));
            let live = (!volume.is_deleted).then_some((None, volume.size_bytes));
            for (snapshot, size_bytes) in live.into_iter().chain(views) {
                let epoch = snapshot.map(|snapshot| snapshot.epoch);
                let is_in_state = |epoch| {
                    self.state.as_ref().is_some_and(|state| state.snapshot(volume.id, epoch).is_some())
                };
                let source = match snapshot {
                    _ if self.is_journal_whole => Source::State,
                    Some(snapshot)
                        if (snapshot.needs_store || self.guessed.contains(&volume.id))
                            && is_in_state(snapshot.epoch) =>
                    {
                        Source::State
                    }
                    Some(snapshot) if snapshot.needs_store => Source::Lost,
                    _ => Source::Catalogue,
                };
                let target = Target {
                    volume: volume.name.clone(),
                    snapshot: snapshot.map(|snapshot| snapshot.name.clone()),
                };
                images.push(Image {
                    target,
                    size_bytes,
                    key: volume.key.clone(),
                    volume: volume.id,
                    epoch,
                    source,
                });
            }
        }
        images
    }

    /// Passes each part of an image that is not zeros to `write`, with its offset. Returns the doubts about it: none if it is exact.
    ///
    /// # Errors
    /// Those of `write`. What cannot be read is a doubt.
    pub async fn copy(
        &self,
        image: &Image,
        write: &mut dyn FnMut(u64, &[u8]) -> io::Result<()>,
    ) -> io::Result<Vec<String>> {
        let mut copier = Copier::new(&self.storage, write);
        if let Some(why) = self.unread_notes.get(&image.volume).filter(|_| image.epoch.is_none()) {
            copier.doubt(format!("the last writes may be missing: {why}"));
        }
        let is_unknown = self.guessed.contains(&image.volume)
            && self.state.as_ref().is_none_or(|state| state.volume(image.volume).is_none());
        if is_unknown && self.storage.stat(names::KEYS).await.is_ok() {
            copier.doubt("if it was encrypted, this is ciphertext, and its key was lost with the journal and the catalogue");
        }
        match (image.source, &self.state) {
            (Source::State, Some(state)) => {
                if !self.is_journal_whole {
                    copier.doubt("the journal breaks off, so later writes may show through");
                }
                by_state::copy(state, image, &mut copier).await?;
            }
            (Source::Catalogue, _) => self.copy_by_catalogue(image, &mut copier).await?,
            _ => image.why_lost().into_iter().for_each(|why| copier.doubt(why)),
        }
        Ok(copier.into_doubts())
    }
}

/// The state as far as it can be read, and whether that is all of it. The journal is known to have reached the term and position `end_min`.
async fn read_journal<S: Storage>(
    pool: &Pool<S>,
    end_min: (Term, u64),
) -> Result<(Option<State>, bool), SalvageError> {
    if let Ok(Some(term)) = served_by(pool).await {
        return Err(SalvageError::InUse(term));
    }
    let is_undamaged = verify::verify(pool).await.is_ok_and(|report| report.damage.is_empty());
    let mut follower = Follower::new(pool, StateReplay::new(pool.id()));
    let is_read = follower.advance().await.is_ok_and(|end| (end.term, end.position.0) >= end_min);
    let state = follower.replay().state().clone();
    // An inconsistent state cannot be asked where chunks lie.
    let is_sound = state.check().is_ok() && state.damage().is_none();
    let is_whole = is_undamaged && is_read && is_sound;
    Ok((is_sound.then_some(state), is_whole))
}

async fn list_layers<S: Storage>(storage: &S) -> Result<BTreeMap<VolumeId, BTreeSet<Epoch>>, StorageError> {
    let mut layers: BTreeMap<VolumeId, BTreeSet<Epoch>> = BTreeMap::new();
    for name in storage.list(names::HEADS).await? {
        let (head, epoch) = name.split_once('.').unwrap_or((&name, ""));
        if let Some(volume) = VolumeId::from_file_name(head) {
            layers.entry(volume).or_default().extend(names::parse_number(epoch).map(Epoch));
        }
    }
    Ok(layers)
}
