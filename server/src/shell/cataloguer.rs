//! Keeps the [catalogue] and the adoption files up to date, in the background. A failure here never ends the server.

use std::cell::{Cell, RefCell};
use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;

use csnap_proto::{Layer, Term, VolumeId, adoption};
use csnap_storage::{Result, Storage, StorageError};
use tokio::sync::{Notify, oneshot, watch};
use tokio::time::{Duration, sleep, timeout};

use super::breath::Breath;
use super::now;
use crate::catalogue::{self, Catalogue, IN_FLUX, IndexPage, Version, VolumeEntry};
use crate::copy::Files;
use crate::core::ServerCore;
use crate::origin;
use crate::sidefile::{self, Draft};
use crate::state::{Origin, State, Wanted};
use crate::sums::remove;
use crate::term::Journal;
use crate::term::names::CATALOGUE;
use crate::work::Workbench;

/// A new term writes its first catalogue after this long, when its clients are back.
const FIRST_AFTER: Duration = Duration::from_secs(1);

/// Changes come in bursts. The first of a burst is written after this long.
const GATHER: Duration = Duration::from_millis(50);

/// Between two catalogues there is a pause of at least this long, and of so many times what the last one took.
const PAUSE_MIN: Duration = Duration::from_millis(250);
const PAUSE_PER_WORK: u32 = 20;

/// Between two looks at a batch that is on its way to the journal.
const SETTLE_POLL: Duration = Duration::from_millis(2);

/// A server that drains delays its exit, and so its guests, by at most this long for a last catalogue.
const LAST_WITHIN: Duration = Duration::from_millis(500);

pub(super) struct Cataloguer<S: Storage> {
    storage: S,
    journal: Journal<S>,
    files: Files<S>,
    core: Rc<RefCell<ServerCore>>,
    term: Term,
    /// The pool's path on this node.
    pool: String,
    changed: Notify,
    is_ending: watch::Sender<bool>,
    breath: Breath,
    /// The last invalidating change that [`Self::marker_due`] has seen.
    covered: Cell<u64>,
    /// Generations: of the newest stale marker, of the newest catalogue that was begun, and of the newest that is complete.
    marked: Cell<u64>,
    begun: Cell<u64>,
    written: Cell<u64>,
    /// This term has left its mark in every adoption file.
    has_touched: Cell<bool>,
    /// For each adopted origin, by its volume, path and inode, a task that keeps it open. The task ends when the sender is dropped.
    held_origins: RefCell<BTreeMap<(VolumeId, String, u64), oneshot::Sender<()>>>,
    /// The count of changes at the last look at the origins. They do not wait for the next catalogue, which a busy disk delays.
    origins_seen: Cell<Option<u64>>,
}

impl<S: Storage> Cataloguer<S> {
    pub(super) fn new(storage: S, bench: &Workbench<S>, core: Rc<RefCell<ServerCore>>, pool: String) -> Self {
        let term = core.borrow().term();
        let [covered, marked, begun, written] = Default::default();
        let (changed, is_ending, has_touched) = Default::default();
        Self {
            storage,
            journal: bench.journal().clone(),
            files: bench.files().clone(),
            core,
            term,
            pool,
            changed,
            is_ending,
            breath: Breath::new(),
            covered,
            marked,
            begun,
            written,
            has_touched,
            held_origins: RefCell::default(),
            origins_seen: Cell::new(None),
        }
    }

    /// Call it after every turn.
    pub(super) fn notice_changes(&self) {
        let changes = self.core.borrow().catalogue_changes().all;
        if self.origins_seen.replace(Some(changes)) != Some(changes) {
            self.hold_origins();
        }
        if changes > self.begun.get() {
            self.changed.notify_one();
        }
    }

    /// Call it for every append. Returns the generation of a stale marker that must be [written](Self::mark) first.
    pub(super) fn marker_due(&self) -> Option<u64> {
        let changes = self.core.borrow().catalogue_changes();

        let is_new = self.covered.replace(changes.invalidating) < changes.invalidating;
        (is_new && self.marked.get() <= self.begun.get()).then(|| {
            self.marked.set(changes.all);
            changes.all
        })
    }

    pub(super) async fn mark(&self, generation: u64) {
        if let Err(error) =
            catalogue::invalidate(&self.storage, Version { term: self.term, generation }).await
        {
            tracing::warn!(%error, "cannot mark the catalogue as stale");
        }
    }

    /// Runs as long as the term serves.
    pub(super) async fn run(self: Rc<Self>) {
        let _ = timeout(FIRST_AFTER, self.changed.notified()).await;
        let mut has_failed = false;
        loop {
            self.pause(GATHER).await;
            let began = now();
            let written = self.write().await;
            if let Err(error) = &written
                && !has_failed
            {
                tracing::warn!(%error, "cannot update the catalogue for csnap salvage; will try again");
            }
            has_failed = written.is_err();
            if has_failed && *self.is_ending.borrow() {
                return;
            }
            self.pause(PAUSE_MIN.max(now().since(began) * PAUSE_PER_WORK)).await;
            while !has_failed && !self.is_behind() {
                self.changed.notified().await;
            }
        }
    }

    async fn pause(&self, length: Duration) {
        let _ = timeout(length, self.is_ending.subscribe().wait_for(|is_ending| *is_ending)).await;
    }

    /// Lets [`Self::run`] catch up without pauses, before the server exits.
    pub(super) async fn finish(&self) {
        self.is_ending.send_replace(true);
        let until = now().after(LAST_WITHIN);
        while self.is_behind() && now() < until {
            sleep(SETTLE_POLL).await;
        }
    }

    fn is_behind(&self) -> bool {
        self.core.borrow().catalogue_changes().all > self.written.get()
    }

    async fn write(&self) -> Result<()> {
        // A change that is not marked yet must still be able to mark the catalogues before this one.
        while self.core.borrow().catalogue_changes().invalidating > self.covered.get() {
            sleep(SETTLE_POLL).await;
        }
        let version = Version { term: self.term, generation: self.core.borrow().catalogue_changes().all };
        self.begun.set(version.generation);
        let mut catalogue = self.gather().await;
        self.settle().await;
        catalogue.journal = (self.term, self.journal.position().0);
        self.keep_adoptions(&catalogue).await?;
        let directory = sidefile::directory(&self.storage, CATALOGUE).await?;
        self.publish(&version.name(), catalogue.encode()).await?;
        self.storage.sync_dir(&directory).await?;
        let mut others: BTreeSet<String> = self.storage.list(CATALOGUE).await?.into_iter().collect();
        for volume in &catalogue.volumes {
            for epoch in volume.indexed().filter(|epoch| volume.round_of(*epoch) != Some(IN_FLUX)) {
                let name = volume.index_name(epoch);
                if !others.remove(&name) {
                    self.write_index(volume, volume.layer(epoch), &name).await?;
                }
            }
        }
        others.remove(&version.name());
        for name in others.iter().filter(|name| Version::of(name).is_none_or(|other| other <= version)) {
            remove(&self.storage, &catalogue::path(name)).await?;
        }
        self.storage.sync_dir(&directory).await?;
        catalogue::remove_fallback_markers(&self.storage, version).await?;
        self.written.set(version.generation);
        Ok(())
    }

    /// One slice of work on the state, after the other tasks had their turn.
    async fn look<T>(&self, slice: impl Fn(&State) -> T) -> T {
        self.breath.take().await;
        let mut wanted = Wanted::default();
        loop {
            let attempt = |state: &State| state.attempt(&mut wanted, || slice(state));
            if let Some(found) = { attempt }(self.core.borrow().state()) {
                return found;
            }
            wanted.read().await;
        }
    }

    async fn gather(&self) -> Catalogue {
        let mut catalogue = Catalogue::default();
        for id in self.look(|state| state.heads().collect::<Vec<_>>()).await {
            match self.look(|state| state.catalogue_entry(id)).await {
                Some(volume) => catalogue.volumes.push(self.with_layers(volume).await),
                None => catalogue.deleted.push(id),
            }
        }
        catalogue
    }

    async fn with_layers(&self, mut volume: VolumeEntry) -> VolumeEntry {
        volume.merged.extend(self.core.borrow().group_in_flux(volume.id).map(|group| (group, IN_FLUX)));
        let Some(mut from) = volume.layers_from.filter(|from| *from <= volume.epoch) else { return volume };
        loop {
            let epochs = self.look(|state| state.written_epochs(volume.id, from)).await;
            let Some(last) = epochs.last() else { break };
            from = last.next();
            volume.layers.extend(epochs);
        }
        volume.layers.retain(|epoch| *epoch < volume.epoch);
        if !volume.is_attached {
            volume.open_layer_chunks = chunks_in(&self.index(volume.layer(volume.epoch)).await);
        }
        volume
    }

    async fn index(&self, layer: Layer) -> Vec<IndexPage> {
        let mut index: Vec<IndexPage> = Vec::new();
        loop {
            let from = index.last().map_or(0, |(page, _)| page + 1);
            let pages = self.look(|state| state.index_pages(layer, from)).await;
            if pages.is_empty() {
                return index;
            }
            index.extend(pages);
        }
    }

    async fn write_index(&self, volume: &VolumeEntry, layer: Layer, name: &str) -> Result<()> {
        let index = self.index(layer).await;
        if layer.epoch == volume.epoch && chunks_in(&index) != volume.open_layer_chunks {
            return Ok(()); // A writer has come since, and has made this catalogue stale.
        }
        self.publish(name, catalogue::encode(&index)).await
    }

    /// Waits until every later term is certain to have the present state.
    async fn settle(&self) {
        let batch = self.core.borrow().newest_batch();
        while !self.core.borrow().is_settled(batch) {
            sleep(SETTLE_POLL).await;
        }
    }

    /// Writes what was read from the state.
    async fn publish(&self, name: &str, content: Vec<u8>) -> Result<()> {
        let path = catalogue::path(name);
        self.settle().await;
        if let Some(damage) = self.core.borrow().state().damage() {
            return Err(StorageError::Io { path, what: "read", errno: 5, reason: damage.what });
        }
        Draft::begin(&self.storage, &path, self.term).await?.replace(content).await
    }

    /// Keeps the adopted origins open, because an open origin has the locks that keep QEMU from writing to it behind its snapshots.
    fn hold_origins(&self) {
        let mut before = self.held_origins.take();
        for volume in self.core.borrow().state().volumes() {
            let Origin::Adopted { path, inode, .. } = &volume.origin else { continue };
            let key = (volume.id, path.clone(), *inode);
            let held = before.remove(&key).filter(|task| !task.is_closed()).unwrap_or_else(|| {
                let ((held, released), storage, path) =
                    (oneshot::channel(), self.storage.clone(), path.clone());
                // An origin whose storage hangs must not delay the server.
                tokio::task::spawn_local(async move {
                    if let Ok(_origin) = storage.open_origin(&path).await {
                        let _ = released.await;
                    }
                });
                held
            });
            self.held_origins.borrow_mut().insert(key, held);
        }
        // The file that copy-outs read has the same locks.
        before.into_keys().for_each(|(volume, ..)| self.files.close_head(volume));
    }

    /// Gives volumes that an older release adopted their adoption file, and removes those of deleted volumes.
    async fn keep_adoptions(&self, catalogue: &Catalogue) -> Result<()> {
        let names = sidefile::list(&self.storage, adoption::DIRECTORY).await?;
        let mut files: BTreeSet<VolumeId> =
            names.iter().filter_map(|name| VolumeId::from_file_name(name)).collect();
        for volume in catalogue.volumes.iter().filter(|volume| volume.origin != Origin::Pool) {
            if !files.remove(&volume.id) {
                origin::own(&self.storage, self.term, volume.id, &self.pool).await?;
            } else if !self.has_touched.get() {
                origin::touch(&self.storage, self.term, volume.id).await?;
            }
        }
        self.has_touched.set(true);
        // Ids only grow. A higher one may be of a volume that is being created.
        let newest =
            catalogue.volumes.iter().map(|volume| volume.id).chain(catalogue.deleted.iter().copied()).max();
        for volume in files.into_iter().filter(|volume| Some(*volume) <= newest) {
            remove(&self.storage, &adoption::path(volume)).await?;
        }
        Ok(())
    }
}

fn chunks_in(index: &[IndexPage]) -> u64 {
    index.iter().flat_map(|(_, words)| words).map(|word| u64::from(word.count_ones())).sum()
}
