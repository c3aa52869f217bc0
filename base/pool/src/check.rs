//! `csnap check`: everything that a pool's bytes must fulfil, verified while nobody uses them.
//!
//! Reads every record that terms left, the state that they make, and the files that the state speaks of. Changes
//! nothing, unless it is asked to remove what nothing refers to. What it calls *damage* somebody was promised and does
//! not get; a *leftover* takes space and harms nobody; a *note* tells of what is gone and nobody needs.

mod data;

pub use self::data::snapshots_without_checksums;

use std::collections::{BTreeMap, BTreeSet};

use csnap_proto::{Layer, Term};
use csnap_storage::{Access, BLOCK_BYTES, Identity, Storage, StorageError, lengths};

pub use self::data::scrub::{Scrubbed, scrub_slice};
use crate::arena::arena_path;
use crate::instant::{Listing, layer_named};
use crate::replay::StateReplay;
use crate::sidefile;
use crate::state::{Origin, State};
use crate::term::names::head_path;
use crate::term::state::highest_sealed;
use crate::term::{Corrupt, Follower, Pool, PoolError, TermError, names, open_pool, verify};

/// The directory of a pool for data files that nothing refers to. The journal may be an older one than they belong to.
pub const SET_ASIDE: &str = "set-aside";

/// Why a pool could not be checked at all.
#[derive(Debug, thiserror::Error)]
pub enum CheckError {
    /// It cannot be opened.
    #[error(transparent)]
    Pool(#[from] PoolError),
    /// It cannot be read.
    #[error(transparent)]
    Term(#[from] TermError),
    /// The medium refused.
    #[error(transparent)]
    Storage(#[from] StorageError),
    /// Somebody serves it.
    #[error("the pool is in use by the server of term {0}: stop csnap on it first")]
    InUse(Term),
}

/// How far a check goes.
#[derive(Clone, Copy, Default)]
pub struct Wanted<'a> {
    /// Remove what nothing refers to, if nothing is damaged.
    pub repair: bool,
    /// Read all data that has sums, and say how many bytes of how many are read.
    pub data: Option<&'a dyn Fn(u64, u64)>,
}

/// Something that is not as it should be.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Finding {
    /// What is wrong, for people.
    pub what: String,
    /// File, and place in it.
    pub at: String,
}

impl From<Corrupt> for Finding {
    fn from(Corrupt { what, at }: Corrupt) -> Self {
        Self { what, at }
    }
}

/// What was found.
#[derive(Clone, Debug, Default)]
pub struct CheckReport {
    /// Terms that left something.
    pub terms: usize,
    /// Journal records that were read.
    pub records: u64,
    /// Volumes.
    pub volumes: usize,
    /// Snapshots.
    pub snapshots: usize,
    /// Store space of versions, bytes.
    pub used_bytes: u64,
    /// What somebody was promised and does not get.
    pub damage: Vec<Finding>,
    /// Files that nothing refers to.
    pub leftovers: Vec<Finding>,
    /// What is not there any more and harms nobody by that.
    pub notes: Vec<Finding>,
    /// Leftovers that were removed.
    pub removed: usize,
    /// Leftovers that had data, and were moved to [`SET_ASIDE`] instead.
    pub set_aside: usize,
    /// Files whose checksums are lost or damaged, so that their data cannot be verified.
    pub unverifiable: Vec<Finding>,
}

/// Verifies the pool at the root of `storage`.
///
/// # Errors
/// When the pool cannot be opened or read, or is in use. Damage is part of the report.
pub async fn check<S: Storage>(storage: &S, wanted: Wanted<'_>) -> Result<CheckReport, CheckError> {
    let pool = open_pool(storage).await?;
    // What hides the newest term is reported as damage below.
    let newest = highest_sealed(&pool).await.ok();
    let _lock = match newest {
        Some(newest) => Some(lock_gate(&pool, newest).await?.ok_or(CheckError::InUse(newest))?),
        None => None,
    };
    let mut report = CheckReport::default();
    let examined = examine(&pool, wanted, &mut report).await;
    // A server that has started meanwhile deletes files, which looks like damage.
    if let Ok(term) = highest_sealed(&pool).await
        && Some(term) > newest
    {
        return Err(CheckError::InUse(term));
    }
    match examined {
        Err(CheckError::Term(TermError::Storage(StorageError::NotFound { path }))) => {
            report.damage.push(Finding { what: "the file is missing".to_owned(), at: path });
        }
        examined => examined?,
    }
    // What a term after the ones read here leaves is its own.
    report.leftovers.retain(|leftover| maker_of(&leftover.at).is_some_and(|term| Some(term) <= newest));
    if wanted.repair && report.damage.is_empty() {
        remove_leftovers(storage, &mut report).await?;
    }
    Ok(report)
}

async fn examine<S: Storage>(
    pool: &Pool<S>,
    wanted: Wanted<'_>,
    report: &mut CheckReport,
) -> Result<(), CheckError> {
    let found = verify::verify(pool).await?;
    report.terms = found.terms.len();
    report.records = found.terms.iter().map(|term| term.records).sum();
    report.damage.extend(found.damage.into_iter().map(Finding::from));
    report.notes.extend(found.lost_links.into_iter().map(Finding::from));
    if report.damage.is_empty() {
        check_state(pool, wanted, report).await?;
    }
    Ok(())
}

/// The term of the server that serves the pool, if one does.
///
/// # Errors
/// When the pool cannot be read.
pub async fn served_by<S: Storage>(pool: &Pool<S>) -> Result<Option<Term>, StorageError> {
    let Some(&term) = names::terms(&pool.storage).await?.last() else { return Ok(None) };
    Ok(lock_gate(pool, term).await?.is_none().then_some(term))
}

/// The lock that a serving server holds on its gate, or nothing if one does.
pub async fn lock_gate<S: Storage>(pool: &Pool<S>, term: Term) -> Result<Option<S::File>, StorageError> {
    let path = names::gate(term);
    let file = match pool.storage.open(&path, Access::ReadWrite).await {
        // A pool that is checked may be mounted read-only. Its gate is locked all the same, but not over NFS, which says so.
        Err(StorageError::Io { .. }) => pool.storage.open(&path, Access::Read).await?,
        opened => opened?,
    };
    Ok(pool.storage.try_lock(&file).await?.then_some(file))
}

async fn check_state<S: Storage>(
    pool: &Pool<S>,
    wanted: Wanted<'_>,
    report: &mut CheckReport,
) -> Result<(), CheckError> {
    let listing = Listing::take(&pool.storage).await?;
    let mut follower = Follower::new(pool, StateReplay::new(pool.id()));
    let checked = match follower.advance().await {
        Ok(end) => listing.check((end.term, end.position.0), follower.replay().state()),
        Err(TermError::Corrupt(corrupt)) => Err(corrupt),
        Err(error) => return Err(error.into()),
    };
    if let Err(corrupt) = checked {
        report.damage.push(corrupt.into());
        return Ok(());
    }
    let state = follower.replay().state();
    report.volumes = state.volumes().count();
    report.snapshots = state.volumes().map(|volume| state.snapshot_count(volume.id)).sum();
    report.used_bytes = state.heads().map(|volume| state.store_bytes(volume)).sum();
    let checked = state.check();
    if let Some(unread) = state.damage() {
        // What else was found may come of that.
        report.damage.push(Finding { what: unread.what, at: names::TERMS.to_owned() });
        return Ok(());
    }
    if let Err(broken) = checked {
        report.damage.extend(broken.into_iter().map(|what| Finding { what, at: "state".to_owned() }));
    }
    check_heads(&pool.storage, state, report).await?;
    check_arenas(&pool.storage, state, report).await?;
    if let Some(on_read) = wanted.data {
        data::check_data(&pool.storage, state, on_read, report).await?;
    }
    Ok(())
}

/// Every volume has its head, of its size; every head has its volume.
async fn check_heads<S: Storage>(
    storage: &S,
    state: &State,
    report: &mut CheckReport,
) -> Result<(), CheckError> {
    let found: BTreeSet<String> = storage.list(names::HEADS).await?.into_iter().collect();
    let name_of = |path: &str| path.rsplit('/').next().unwrap_or_default().to_owned();
    let heads = state
        .heads()
        .map(Layer::head)
        .flat_map(|head| [head.path(), head.sums_path(), head.volume.written_map_path()]);
    let mut expected: BTreeSet<String> = heads.map(|path| name_of(&path)).collect();
    for (layer, needed) in state.layers() {
        let path = layer.path();
        let name = name_of(&path);
        expected.insert(name_of(&layer.sums_path()));
        if needed && !found.contains(&name) {
            let what = "a layer of a thin volume is missing".to_owned();
            report.damage.push(Finding { what, at: path });
        } else if needed {
            report.damage.extend(truncation(storage, layer).await?);
        }
        expected.insert(name);
    }
    for volume in state.volumes() {
        let path = match &volume.origin {
            Origin::Pool => head_path(volume.id),
            Origin::Adopted { path, .. } => path.clone(),
        };
        let file = match &volume.origin {
            Origin::Pool => storage.open(&path, Access::Read).await,
            Origin::Adopted { .. } => storage.open_origin(&path).await,
        };
        let stat = async { storage.stat_file(&file?).await }.await;
        let what = match (stat, &volume.origin) {
            (Err(StorageError::NotFound { .. }), _) => {
                format!("the data file of volume {} is missing", volume.name)
            }
            // Whatever took the place of an origin: the rest of the pool is checked all the same.
            (Err(StorageError::Io { reason, .. }), Origin::Adopted { .. }) => {
                format!("cannot open the adopted origin of volume {}: {reason}", volume.name)
            }
            (Err(error), _) => return Err(error.into()),
            (Ok(stat), _) if stat.size_bytes < volume.size_bytes => {
                let (is, should) = (stat.size_bytes, volume.size_bytes);
                format!("the data file of volume {} has {is} bytes, not {should}", volume.name)
            }
            (Ok(stat), Origin::Adopted { device, inode, .. })
                if !stat.identity.is_still(Identity { device: *device, inode: *inode }) =>
            {
                format!(
                    "it is not the origin that volume {} adopted; if it was restored, run csnap volume readopt",
                    volume.name
                )
            }
            (Ok(_), Origin::Adopted { .. }) => continue,
            // A snapshot may be larger than its volume.
            (Ok(_), Origin::Pool) => {
                report.damage.extend(truncation(storage, Layer::head(volume.id)).await?);
                continue;
            }
        };
        report.damage.push(Finding { what, at: path });
    }
    for name in found.difference(&expected) {
        let what = if name.ends_with(".sums") {
            "checksum file that belongs to no layer"
        } else {
            "data file that belongs to no volume"
        }
        .to_owned();
        report.leftovers.push(Finding { what, at: format!("{}/{name}", names::HEADS) });
    }
    Ok(())
}

async fn truncation<S: Storage>(storage: &S, layer: Layer) -> Result<Option<Finding>, StorageError> {
    let (recorded, length) =
        (lengths::recorded(storage, layer).await?, storage.stat(&layer.path()).await?.size_bytes);
    let what = format!("the file is truncated: it has {length} bytes, not {recorded}");
    Ok((length < recorded).then(|| Finding { what, at: layer.path() }))
}

/// Every arena that the state knows is there; every other is a leftover.
async fn check_arenas<S: Storage>(
    storage: &S,
    state: &State,
    report: &mut CheckReport,
) -> Result<(), CheckError> {
    let expected: BTreeSet<String> = state.arenas().map(|(term, arena)| arena_path(term, arena)).collect();
    let mut found = BTreeSet::new();
    for term in storage.list(names::STORE).await? {
        let directory = format!("{}/{term}", names::STORE);
        found.extend(storage.list(&directory).await?.into_iter().map(|arena| format!("{directory}/{arena}")));
    }
    for path in expected.difference(&found) {
        report.damage.push(Finding { what: "an arena is missing".to_owned(), at: path.clone() });
    }
    for (term, arena) in state.arenas() {
        let (path, end) =
            (arena_path(term, arena), state.taken_in(term, arena).map(|blocks| blocks.end).max());
        if found.contains(&path)
            && storage.stat(&path).await?.size_bytes < end.unwrap_or(0) * BLOCK_BYTES as u64
        {
            report.damage.push(Finding { what: "an arena is truncated".to_owned(), at: path });
        }
    }
    for path in found.difference(&expected) {
        report.leftovers.push(Finding { what: "unused arena".to_owned(), at: path.clone() });
    }
    Ok(())
}

/// The term that made a head or an arena: both are named by it.
fn maker_of(path: &str) -> Option<Term> {
    let (directory, name) = path.rsplit_once('/')?;
    match directory.strip_prefix("store/") {
        Some(term) => term.parse().ok().map(Term),
        None => u64::from_str_radix(name.split_once('-')?.0, 16).ok().map(Term),
    }
}

async fn has_data<S: Storage>(storage: &S, path: &str) -> Result<bool, StorageError> {
    Ok(storage.next_data(&storage.open(path, Access::Read).await?, 0).await?.is_some())
}

async fn remove_leftovers<S: Storage>(storage: &S, report: &mut CheckReport) -> Result<(), CheckError> {
    let mut directories = BTreeMap::new();
    for leftover in &report.leftovers {
        if let Some((path, _)) = leftover.at.rsplit_once('/')
            && !directories.contains_key(path)
        {
            directories.insert(path.to_owned(), storage.open_dir(path).await?);
        }
        let layer = leftover.at.strip_prefix("head/").filter(|name| layer_named(name).is_some());
        match layer {
            Some(name) if has_data(storage, &leftover.at).await? => {
                let directory = sidefile::directory(storage, SET_ASIDE).await?;
                let taken = storage.list(SET_ASIDE).await?;
                let mut names = (0..=taken.len()).map(|copy| format!("{name}{}", "~".repeat(copy)));
                let free = names.find(|name| !taken.contains(name)).expect("there are more names than files");
                storage.rename(&leftover.at, &format!("{SET_ASIDE}/{free}")).await?;
                storage.sync_dir(&directory).await?;
                report.set_aside += 1;
            }
            _ => {
                storage.unlink(&leftover.at).await?;
                report.removed += 1;
            }
        }
    }
    for directory in directories.values() {
        storage.sync_dir(directory).await?;
    }
    Ok(())
}
