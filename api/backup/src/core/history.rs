//! Which volume each backup is of, and the order of a volume's backups. Not part of the API.
//!
//! No single number gives either. Names change, clocks can be wrong, and a pool that is put back from a copy repeats its volume ids
//! and its epochs.

use std::collections::{BTreeMap, BTreeSet};

use csnap_proto::Name;

use crate::format::{BackupId, Image, Record};

/// Keys of [`Image::settings`], which older releases did not write: when the volume was created, and its epoch during the backup.
pub const VOLUME_CREATED: &str = "volume_created_ms";
pub const VOLUME_EPOCH: &str = "volume_epoch";

/// What the pool knew of the volume's backups: the id of the last finished one or an empty text, and the times of the snapshots that
/// it kept for others.
pub const FOLLOWS: &str = "follows";
pub const BESIDE: &str = "beside_ms";

/// A volume's cluster, id and time of creation.
pub type Identity = (String, u64, u64);

/// Identifies a volume for good.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct VolumeKey<'a> {
    pub cluster: &'a str,
    pub id: u64,
    /// `None` if only older releases have backed it up, and it no longer exists.
    pub created_ms: Option<u64>,
}

/// An image in its backup.
#[derive(Clone, Copy, Debug)]
pub struct Found<'a> {
    pub id: BackupId,
    pub record: &'a Record,
    pub image: &'a Image,
    pub volume: VolumeKey<'a>,
    /// The last known name of the volume.
    pub name: &'a Name,
}

#[derive(Debug, Default)]
pub struct History {
    pub records: BTreeMap<BackupId, Record>,
    /// Volumes that are known apart from their backups, by cluster, id and time of creation.
    pub names: BTreeMap<Identity, Name>,
    /// The volumes that have moved to another pool, each with what it is there.
    pub moves: BTreeMap<Identity, Identity>,
    /// The cluster of this host, if it has one.
    pub home: Option<String>,
}

/// Each pair of images between which the pool was put back from a copy. The first has writes that the pool has lost since.
#[must_use]
pub fn breaks<'a>(in_order: &[Found<'a>]) -> Vec<[Found<'a>; 2]> {
    let (members, mut breaks) =
        (Vec::from_iter(in_order.iter().copied().filter(|it| !it.image.only_parent)), Vec::new());
    for all in members.chunk_by(|a, b| a.volume == b.volume) {
        let mut by_id = all.to_vec();
        by_id.sort_by_key(|it| it.id);
        for pair in by_id
            .windows(2)
            .filter(|pair| pair[0].home() == pair[1].home() && was_unknown(pair[0], pair[1].image))
        {
            breaks.extend(all.iter().rfind(|it| it.id <= pair[0].id).map(|last| [*last, pair[1]]));
        }
    }
    breaks
}

/// Whether the pool had no trace of an `earlier` backup when it made that of `image`. Older releases show it only by their epochs.
fn was_unknown(earlier: Found<'_>, image: &Image) -> bool {
    let is_beside =
        image.settings[BESIDE].as_array().is_some_and(|all| all.contains(&earlier.image.taken_ms.into()));
    match earlier.image.settings[FOLLOWS].as_str().and(image.settings[FOLLOWS].as_str()) {
        _ if image.token == earlier.image.token => false,
        Some(follows) => BackupId::parse(follows) < Some(earlier.id) && !is_beside,
        None => image.epoch <= earlier.image.epoch && !precedes(image, earlier.image),
    }
}

impl History {
    /// What a volume is after all its moves.
    fn present<'a>(&'a self, volume: VolumeKey<'a>) -> VolumeKey<'a> {
        let next = |old: &VolumeKey| {
            let (cluster, id, created_ms) =
                self.moves.get(&(old.cluster.to_owned(), old.id, old.created_ms?))?;
            Some(VolumeKey { cluster, id: *id, created_ms: Some(*created_ms) })
        };
        std::iter::successors(Some(volume), next).take(self.moves.len() + 1).last().unwrap_or(volume)
    }

    /// Volume by volume, the oldest image first. Those that are only parents come before all others.
    #[must_use]
    pub fn images(&self) -> Vec<Found<'_>> {
        let mut names = BTreeMap::new();
        for ((cluster, id, created_ms), name) in &self.names {
            names.insert(VolumeKey { cluster, id: *id, created_ms: Some(*created_ms) }, name);
        }
        let mut all = Vec::new();
        for (&id, record) in &self.records {
            for image in &record.images {
                let volume = VolumeKey {
                    cluster: &record.cluster,
                    id: image.volume_id,
                    created_ms: image.settings[VOLUME_CREATED].as_u64(),
                };
                all.push(Found { id, record, image, volume, name: &image.volume });
            }
        }
        let known = BTreeSet::from_iter(all.iter().map(|it| it.volume).chain(names.keys().copied()));
        for it in all.iter_mut().rev() {
            if it.volume.created_ms.is_none() {
                // The last volume that got this id before the backup was made.
                let until = VolumeKey { created_ms: Some(it.record.finished_ms), ..it.volume };
                it.volume = *known.range(it.volume..=until).next_back().expect("it has the first of them");
            }
            it.volume = self.present(it.volume);
            it.name = names.entry(it.volume).or_insert(it.name);
        }
        all.sort_by_key(|it| (!it.image.only_parent, it.volume));
        // Epochs are compared only between two moves or breaks.
        let is_unbroken = |a: &Found<'_>, b: &Found<'_>| {
            (a.image.only_parent, a.volume, a.home()) == (b.image.only_parent, b.volume, b.home())
                && (a.image.only_parent || !was_unknown(*a, b.image))
        };
        for line in all.chunk_by_mut(is_unbroken) {
            for nth in 1..line.len() {
                let newer = line[..nth]
                    .iter()
                    .rev()
                    .take_while(|other| precedes(line[nth].image, other.image))
                    .count();
                line[nth - newer..=nth].rotate_right(1);
            }
        }
        all
    }
}

impl Found<'_> {
    /// The pool and the id that the volume had at the time of the backup.
    fn home(&self) -> (&str, u64) {
        (&self.record.cluster, self.image.volume_id)
    }
}

/// Whether a snapshot is older than `other`, which was backed up before it. If the volume had not come as far as `other`, the pool was
/// put back in between. Only where that is not recorded does the clock have a vote.
fn precedes(image: &Image, other: &Image) -> bool {
    image.epoch < other.epoch
        && image.settings[VOLUME_EPOCH]
            .as_u64()
            .map_or(image.taken_ms <= other.taken_ms, |reached| other.epoch < reached)
}
