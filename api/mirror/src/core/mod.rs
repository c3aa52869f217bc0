//! What a site does in one round. Each site *pulls* the volumes whose primary is at the other site, so data can flow both ways at once.
//!
//! 1. It lists both sites' volumes, and does the [`chores`]: roles, names, labels.
//! 2. Unless it can [resume](plan::wanted_run) a run, it asks the other site to [take](source::take) one.
//! 3. It stages the run in its copies, and publishes them together. Then it [seeds](plan::Plan::seeds) new copies until the next run is due.
//! 4. It [confirms](source::confirm) what it has, and applies its [retention](chores::expired).
//!
//! Snapshots are matched by their tokens, and volumes by their ids in the mirror. All state is in the two pools, so any node can begin a
//! round after any crash.

pub mod chores;
pub mod plan;
pub mod source;

use std::collections::BTreeMap;

use csnap_proto::limits::VOLUME_BYTES_MAX;
use csnap_proto::message::label::{self, FIRST_ID, KEY, Labels, ObjectId, RESERVED, SECTOR};
use csnap_proto::message::mirror::{Kind, Role, Row, SnapshotRow, VOLUMES_MAX, VolumeRow};
use csnap_proto::{Epoch, RequestToken};
use serde::{Deserialize, Serialize};

#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct Volume {
    pub row: VolumeRow,
    /// Oldest first.
    pub snapshots: Vec<SnapshotRow>,
}

/// One site's volumes of a mirror, oldest first. So a clone follows its parent.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub struct Site(pub Vec<Volume>);

impl Volume {
    pub fn role(&self) -> Role {
        self.row.state.role
    }

    pub fn id(&self) -> RequestToken {
        self.row.state.id
    }

    /// The label of its key. Two volumes with one snapshot have other bytes if one was restored from a repository.
    pub fn key(&self) -> Option<&String> {
        self.row.labels.get(KEY)
    }

    pub fn find(&self, token: RequestToken) -> Option<&SnapshotRow> {
        self.snapshots.iter().rfind(|it| it.token == token)
    }

    pub fn at(&self, epoch: Epoch) -> Option<&SnapshotRow> {
        self.snapshots.binary_search_by_key(&epoch, |it| it.epoch).ok().map(|nth| &self.snapshots[nth])
    }

    /// The snapshot of its newest run, with the run's number.
    pub fn newest_run(&self) -> Option<(u64, &SnapshotRow)> {
        self.snapshots
            .iter()
            .rev()
            .find_map(|it| if let Kind::Sent(run) = it.kind { Some((run, it)) } else { None })
    }

    /// Of a copy: it has at most older snapshots of its primary, and nothing of a run.
    pub fn lacks_first_run(&self) -> bool {
        self.row.state.base.is_none() && !self.snapshots.iter().any(|it| it.kind.is_of_run())
    }

    /// The newest of its snapshots of runs that the other site has too.
    pub fn common_run(&self, other: &Self) -> Option<&SnapshotRow> {
        self.snapshots.iter().rfind(|it| it.kind.is_of_run() && other.find(it.token).is_some())
    }
}

impl Site {
    /// Adds a page of the server's list. Returns where the next page begins, unless this one was empty.
    pub fn add(&mut self, rows: Vec<Row>) -> Option<ObjectId> {
        let is_last = rows.is_empty();
        for row in rows {
            match row {
                Row::Volume(row) => self.0.push(Volume { row: *row, snapshots: Vec::new() }),
                Row::Snapshot(row) => self.0.last_mut()?.snapshots.push(row),
            }
        }
        let last = self.0.last().filter(|_| !is_last)?;
        Some((last.row.volume, last.snapshots.last().map(|it| it.epoch)))
    }

    /// Of two volumes with one id, as after an undelete, the newer counts.
    pub fn by_id(&self) -> BTreeMap<RequestToken, &Volume> {
        self.0.iter().map(|volume| (volume.id(), volume)).collect()
    }

    /// What the other site may learn.
    #[must_use]
    pub fn offered(mut self) -> Self {
        for Volume { row, snapshots } in &mut self.0 {
            row.labels.entry(FIRST_ID.to_owned()).or_insert_with(|| row.volume.file_name());
            row.labels = if row.state.role.is_source() { portable(&row.labels) } else { Labels::new() };
            snapshots.retain(|_| row.state.role.is_source());
            snapshots.iter_mut().for_each(|it| it.labels = portable(&it.labels));
        }
        self
    }

    /// Whether the other site's list is one that a server can have made.
    pub fn is_valid(&self) -> bool {
        let is_valid = |Volume { row, snapshots }: &Volume| {
            let has_size = |it: &SnapshotRow| (1..=VOLUME_BYTES_MAX).contains(&it.size_bytes);
            let mut labels = snapshots.iter().map(|it| &it.labels).chain([&row.labels]);
            snapshots.is_sorted_by(|older, newer| older.epoch < newer.epoch)
                && snapshots.iter().all(|it| has_size(it) && it.parent < Some(it.epoch))
                && labels.all(|labels| label::check(labels, 1).is_ok())
        };
        self.0.len() <= VOLUMES_MAX && self.0.iter().all(is_valid)
    }

    fn newest_run(&self) -> Option<u64> {
        self.0.iter().filter(|it| it.role().is_source()).filter_map(|it| Some(it.newest_run()?.0)).max()
    }
}

/// The labels that mean the same in any pool.
pub fn portable(labels: &Labels) -> Labels {
    let mut labels = labels.clone();
    labels.retain(|key, _| !key.starts_with(RESERVED) || [SECTOR, FIRST_ID, KEY].contains(&key.as_str()));
    labels
}
