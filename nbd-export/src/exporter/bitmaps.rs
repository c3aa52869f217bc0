//! What was written in a snapshot since older ones, as bitmaps: `since-SNAP` for each. Backups find what to copy there. It is in the
//! server's map, so nothing that ends meanwhile loses it: a guest, an exporter, a host.
//!
//! Only snapshots have bitmaps: a volume that is written changes while somebody reads them. What a volume shares with its snapshots is
//! told all the same, as it was a moment ago.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use csnap_client::{Changed, Diff, Operator};
use csnap_proto::message::operate::{OperatorReply, OperatorRequest};
use csnap_proto::message::volume::Geometry;
use csnap_proto::{Epoch, Name, Target};
use tokio::sync::Mutex;
use tokio::time::Instant;

use csnap_nbd::core::limits::CONTEXTS_MAX;
use csnap_nbd::export::{Bitmap, ChangedExtent, ErrorKind, ExportError};

/// Before the name of the older snapshot.
const SINCE: &str = "since-";

/// Bitmaps of one snapshot that are kept for the next question: all that one connection can ask for.
const KEPT_MAX: usize = CONTEXTS_MAX;

/// Most ranges of one, 4 MiB. Of a volume that was written all over more is told than was written, and copied.
const RANGES_MAX: usize = 1 << 18;

/// What a volume shares is asked again after this.
const FRESH_FOR: Duration = Duration::from_secs(2);

/// So often it is asked anew when something moved meanwhile.
const ATTEMPTS: u32 = 4;

/// The bitmap of what was written since a snapshot.
pub(super) fn since(snapshot: &Name, epoch: Epoch) -> Bitmap {
    Bitmap { name: format!("{SINCE}{snapshot}"), id: epoch.0 }
}

/// The snapshot since which a bitmap of this name would be.
pub(super) fn older(bitmap: &str) -> Option<Name> {
    Name::new(bitmap.strip_prefix(SINCE)?).ok()
}

/// The bitmaps of one snapshot, each asked of the server when it is first looked at.
#[derive(Debug)]
pub(super) struct Known {
    operator: Arc<Mutex<Operator>>,
    /// By the epoch since which they are, and their names.
    changed: Mutex<BTreeMap<(u64, String), Arc<Changed>>>,
    /// What was written since the last snapshot, and when that was asked.
    last: Mutex<Option<(Instant, Arc<Changed>)>>,
}

impl Known {
    pub(super) fn new(operator: Arc<Mutex<Operator>>) -> Self {
        Self { operator, changed: Mutex::default(), last: Mutex::default() }
    }

    pub(super) async fn extents(
        &self,
        (geometry, target): (&Geometry, &Target),
        bitmap: &Bitmap,
        (offset, len): (u64, u64),
        extents_max: usize,
    ) -> Result<Vec<ChangedExtent>, ExportError> {
        let mut known = self.changed.lock().await;
        let key = (bitmap.id, bitmap.name.clone());
        let changed = match known.get(&key) {
            Some(changed) => Arc::clone(changed),
            None => {
                let changed = Arc::new(self.ask(geometry, target, bitmap).await?);
                if known.len() >= KEPT_MAX {
                    known.pop_first();
                }
                known.insert(key, Arc::clone(&changed));
                changed
            }
        };
        drop(known);
        Ok(extents(&changed, (offset, len), extents_max))
    }

    /// What was written since the youngest snapshot before it; in a clone that has none, since it was made.
    pub(super) async fn since_last(
        &self,
        (geometry, target): (&Geometry, &Target),
        (offset, len): (u64, u64),
        extents_max: usize,
    ) -> Result<Vec<ChangedExtent>, ExportError> {
        let mut last = self.last.lock().await;
        let is_fresh = |asked: &Instant| geometry.snapshot.is_some() || asked.elapsed() < FRESH_FOR;
        let changed = match last.as_ref().filter(|(asked, _)| is_fresh(asked)) {
            Some((_, changed)) => Arc::clone(changed),
            None => {
                let changed = Arc::new(self.ask_last(geometry, target).await?);
                *last = Some((Instant::now(), Arc::clone(&changed)));
                changed
            }
        };
        drop(last);
        Ok(extents(&changed, (offset, len), extents_max))
    }

    /// Names go to others, and snapshots come and go while they are compared: then it is asked anew, under the name that it has by now.
    async fn ask_last(&self, geometry: &Geometry, target: &Target) -> Result<Changed, ExportError> {
        let mut to = target.clone();
        let mut attempts = ATTEMPTS;
        loop {
            let from = Target { volume: to.volume.clone(), snapshot: None };
            match self.compare(geometry, from, &to).await {
                Err(_) if attempts > 0 => attempts -= 1,
                compared => return compared,
            }
            to = self.name_now(geometry).await?.unwrap_or(to);
        }
    }

    /// What the volume or snapshot is called by now.
    async fn name_now(&self, geometry: &Geometry) -> Result<Option<Target>, ExportError> {
        let (mut after, mut name) = (None, None);
        while name.is_none() {
            let (rows, more) = match self.request(OperatorRequest::VolumeList { after }).await? {
                OperatorReply::Volumes { rows, more } => (rows, more),
                other => return Err(unexpected(&other)),
            };
            name = rows.iter().find(|row| row.id == geometry.volume).map(|row| row.name.clone());
            after = rows.last().map(|row| row.name.clone());
            if !more || rows.is_empty() {
                break;
            }
        }
        let Some(volume) = name else { return Ok(None) };
        let Some(epoch) = geometry.snapshot else { return Ok(Some(Target { volume, snapshot: None })) };
        // The list goes on after an epoch: this one comes first.
        let after = epoch.0.checked_sub(1).map(|before| (volume.clone(), Epoch(before)));
        match self.request(OperatorRequest::SnapshotList { volume: Some(volume), after }).await? {
            OperatorReply::Snapshots { rows, .. } => {
                Ok(rows.into_iter().find(|row| row.epoch == epoch).map(|row| row.target))
            }
            other => Err(unexpected(&other)),
        }
    }

    async fn ask(&self, geometry: &Geometry, to: &Target, bitmap: &Bitmap) -> Result<Changed, ExportError> {
        let from = Target { volume: to.volume.clone(), snapshot: older(&bitmap.name) };
        let changed = self.compare(geometry, from, to).await?;
        if changed.of.from.0 != bitmap.id {
            return Err(failed(format!("{} now refers to a different snapshot", bitmap.name)));
        }
        Ok(changed)
    }

    async fn compare(&self, geometry: &Geometry, from: Target, to: &Target) -> Result<Changed, ExportError> {
        let mut diff = Diff::new(from, to.clone()).with_at_most(RANGES_MAX);
        loop {
            let page = match self.request(diff.request()).await? {
                OperatorReply::Changes(page) => page,
                other => return Err(unexpected(&other)),
            };
            if let Some(changed) = diff.take(page).map_err(|moved| failed(moved.to_string()))? {
                changed.check_to(geometry).map_err(|moved| failed(moved.to_string()))?;
                return Ok(changed);
            }
        }
    }

    async fn request(&self, request: OperatorRequest) -> Result<OperatorReply, ExportError> {
        let reply = self.operator.lock().await.request(request).await;
        reply.map_err(|error| failed(error.to_string()))
    }
}

fn extents(changed: &Changed, (offset, len): (u64, u64), extents_max: usize) -> Vec<ChangedExtent> {
    let runs = changed.runs(offset, len, extents_max);
    runs.into_iter().map(|(len, changed)| ChangedExtent { len, changed }).collect()
}

fn failed(why: impl Into<String>) -> ExportError {
    ExportError::new(ErrorKind::Io, why)
}

fn unexpected(reply: &OperatorReply) -> ExportError {
    tracing::debug!(?reply, "unexpected reply");
    failed("unexpected reply from the server; check that all nodes run the same version of csnap".to_owned())
}
