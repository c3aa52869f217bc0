//! What operators see: volumes, snapshots, space, and who has what open. Lists come in pages that fit a frame.

use std::cmp::Reverse;

use csnap_proto::message::operate::{
    Attachment, BirthCursor, Changes, HELD_REASONS_MAX, HELD_ROWS_MAX, HeldPage, HeldSpace, OperatorReply,
    OperatorRequest, PAGE_ROWS_MAX, Refusal, RefusalKind, ServerStatus, SnapshotInfo, VolumeInfo,
};
use csnap_proto::message::volume::Head;
use csnap_proto::{Epoch, Name, RequestToken, Target, VolumeId};
use serde::Serialize;

use super::backups::unfinished;
use super::loans::why_lent;
use super::operate::{REPLY_BYTES_MAX, RequestKey};
use super::{ServerCore, TaskDone};
use crate::state::{Origin, Session, Snapshot, Volume};

/// Attachments that one row shows: enough to find somebody to ask; a snapshot can have any number of readers.
const ATTACHMENTS_SHOWN_MAX: usize = 16;

// Agents find there what a dead process wrote.
const _: () = assert!(csnap_proto::limits::WRITERS_MAX <= ATTACHMENTS_SHOWN_MAX);

/// What a page's reply has beside its rows, bytes: its kind, the number of rows, whether more follow.
const PAGE_REST_BYTES_MAX: usize = 16;

/// Rows of a list, as many as one reply carries.
struct Page<T> {
    rows: Vec<T>,
    bytes_left: usize,
}

impl<T: Serialize> Page<T> {
    fn new() -> Self {
        Self { rows: Vec::new(), bytes_left: REPLY_BYTES_MAX - PAGE_REST_BYTES_MAX }
    }

    /// Takes a row in, unless it is for the next page. The first one always fits: what a row shows is bounded.
    fn take(&mut self, row: T) -> bool {
        let bytes = postcard::to_stdvec(&row).map_or(usize::MAX, |encoded| encoded.len());
        let fits = bytes <= self.bytes_left && self.rows.len() < PAGE_ROWS_MAX;
        if fits {
            self.bytes_left -= bytes;
            self.rows.push(row);
        }
        fits
    }
}

/// The first rows, as many as one reply carries.
pub(super) fn page_of<T: Serialize>(mut rows: impl Iterator<Item = T>) -> Vec<T> {
    let mut page = Page::new();
    rows.all(|row| page.take(row));
    page.rows
}

impl ServerCore {
    /// The answer to a request that only looks at the state; `None` for any other.
    pub(super) fn query(&self, request: &OperatorRequest) -> Option<Result<OperatorReply, Refusal>> {
        use OperatorRequest as R;
        Some(match request {
            R::VolumeList { after } => Ok(self.list_volumes(after.as_ref())),
            R::VolumeShow { name } => {
                self.volume_id(name).map(|id| OperatorReply::Volume(self.volume_info(id)))
            }
            R::SnapshotList { volume, after } => self.list_snapshots(volume.clone(), after.clone()),
            R::SnapshotShow { target } => {
                self.any_snapshot_id(target).map(|(v, e)| OperatorReply::Snapshot(self.snapshot_info(v, e)))
            }
            R::Diff { from, to, after } => self.diff(from, to, *after),
            R::Mapped { volume, after } => match self.state.mapped(*volume, *after) {
                Some((ranges, next)) => Ok(OperatorReply::Mapped(ranges, next)),
                None => Err(Refusal::new(RefusalKind::NotFound, "the volume no longer exists")),
            },
            R::MergeBacklog { from } => Ok(self.merge_backlog(*from)),
            R::SnapshotsWeigh { targets } => self.weigh(targets),
            R::SpaceHeld { name } => {
                self.held_by_snapshots(name, Epoch::FIRST, None).map(|page| OperatorReply::Held(page.rows))
            }
            R::SpaceHeldFrom { name, from, with } => {
                self.held_by_snapshots(name, *from, *with).map(OperatorReply::HeldPage)
            }
            R::SpaceUnreclaimable { name } => self.unreclaimable_of(name),
            _ => return None,
        })
    }

    /// Where the content of a volume is, as the wire says it.
    pub(super) fn head_of(&self, volume: &Volume) -> Head {
        match (&volume.origin, volume.layers_from()) {
            (Origin::Pool, None) => Head::Pool,
            (Origin::Pool, Some(from)) => {
                Head::Thin { from, clone_of: volume.parent().and_then(|(of, epoch)| self.target(of, epoch)) }
            }
            (Origin::Adopted { path, device, inode }, _) => {
                Head::Adopted { path: path.clone(), device: *device, inode: *inode }
            }
        }
    }

    pub(super) fn target(&self, volume: VolumeId, epoch: Epoch) -> Option<Target> {
        let snapshot = self.state.snapshot(volume, epoch)?.name.clone();
        Some(Target { volume: self.state.volume(volume)?.name.clone(), snapshot: Some(snapshot) })
    }

    /// A page of what snapshots hold of a volume, alone or together; or only of what one holds together `with` others.
    pub(super) fn held_by_snapshots(
        &self,
        name: &Name,
        from: Epoch,
        with: Option<Epoch>,
    ) -> Result<HeldPage, Refusal> {
        let volume = self.volume_id(name)?;
        let (mut held, mut next) = self.state.held_by_snapshots(volume, from);
        if let Some(with) = with {
            held.retain(|&(oldest, youngest, _)| oldest < youngest && (oldest..=youngest).contains(&with));
            next = next.filter(|next| *next <= with);
        }
        let bytes = held.iter().map(|(.., bytes)| bytes).sum();
        held.sort_unstable_by_key(|&(oldest, youngest, bytes)| (Reverse(bytes), oldest, youngest));
        let live: Vec<&Snapshot> = self.state.snapshots(volume).collect();
        let rows = held.into_iter().take(HELD_ROWS_MAX).filter_map(|(oldest, youngest, bytes)| {
            let nth = |epoch| live.binary_search_by_key(&epoch, |snapshot| snapshot.epoch).ok();
            let stretch = live.get(nth(oldest)?..=nth(youngest)?)?;
            Some(HeldSpace {
                oldest: stretch.first()?.name.clone(),
                youngest: stretch.last()?.name.clone(),
                snapshots: u32::try_from(stretch.len()).unwrap_or(u32::MAX),
                bytes,
            })
        });
        Ok(HeldPage { rows: rows.collect(), bytes, next })
    }

    /// One page of those that are not being imported, ordered by name.
    pub(super) fn list_volumes(&self, after: Option<&Name>) -> OperatorReply {
        let mut page = Page::new();
        let shown = self
            .state
            .volumes_by_name(after)
            .filter(|v| v.importer.is_none() && !self.is_hidden_in_trash(v.id));
        let more = shown.map(|v| self.volume_info(v.id)).any(|row| !page.take(row));
        OperatorReply::Volumes { rows: page.rows, more }
    }

    /// A volume that exists, as shown.
    pub(super) fn volume_info(&self, id: VolumeId) -> VolumeInfo {
        let volume = self.state.volume(id).expect("callers looked it up");
        let attached: Vec<Attachment> = self
            .state
            .sessions_of(id)
            .filter(|session| self.has_open(session))
            .take(ATTACHMENTS_SHOWN_MAX)
            .map(|session| self.attachment(session))
            .collect();
        let lost = self.state.writers_of(id).find(|w| self.connections.of_session(w.id).is_none());
        let lost = lost.map(|w| {
            format!(
                "the writer on node {0} (pid {1}) is lost; start that node's agent, or power the node off and \
                 run csnap node fence {0} --fenced",
                w.node, w.pid
            )
        });
        let blocked = lost.or_else(|| volume.restoring.map(|_| self.restoring(volume).reason));
        let lent = self.state.lender_of(id).map(|lender| why_lent(volume, lender));
        let blocked = blocked.into_iter().chain(lent).reduce(|why, lent| format!("{why}; {lent}"));
        let blocked = blocked.or_else(|| self.writer_of_draft(id).map(|_| unfinished().reason));
        let blocked = blocked.or_else(|| self.why_withheld(id));
        let blocked = blocked.or_else(|| self.check_not_doomed(id).err().map(|refusal| refusal.reason));
        VolumeInfo {
            id,
            name: volume.name.clone(),
            size_bytes: volume.size_bytes,
            chunk: volume.chunk,
            head: self.head_of(volume),
            created: volume.created,
            snapshots: volume.listed_snapshots() as u64,
            epoch: volume.epoch,
            store_bytes: self.state.store_bytes(id),
            attached,
            blocked,
        }
    }

    /// A reader whose snapshot is gone has nothing open any more, and must not pass for the writer.
    fn has_open(&self, session: &Session) -> bool {
        let read = session.attached.snapshot();
        read.is_none_or(|(volume, epoch)| self.state.snapshot(volume, epoch).is_some())
    }

    fn attachment(&self, session: &Session) -> Attachment {
        let read = session.attached.snapshot().and_then(|(volume, epoch)| self.state.snapshot(volume, epoch));
        Attachment {
            session: session.id,
            instance: session.instance,
            node: session.node.clone(),
            pid: session.pid,
            snapshot: read.map(|snapshot| snapshot.name.clone()),
            present: self.connections.of_session(session.id).is_some(),
        }
    }

    /// A snapshot that exists, as shown.
    pub(super) fn snapshot_info(&self, volume: VolumeId, epoch: Epoch) -> SnapshotInfo {
        let name = self.state.volume(volume).map(|v| v.name.clone()).expect("callers looked it up");
        let snapshot = self.state.snapshot(volume, epoch).expect("callers looked it up");
        SnapshotInfo {
            volume,
            target: Target { volume: name, snapshot: Some(snapshot.name.clone()) },
            epoch,
            size_bytes: snapshot.size_bytes,
            created: snapshot.created,
            own_bytes: self.state.own_bytes(volume, epoch),
            readers: self
                .state
                .readers_of(volume, epoch)
                .take(ATTACHMENTS_SHOWN_MAX)
                .map(|s| self.attachment(s))
                .collect(),
        }
    }

    /// One page of what was written between two snapshots, since one, or to a clone of one.
    pub(super) fn diff(
        &self,
        from: &Target,
        to: &Target,
        after: Option<BirthCursor>,
    ) -> Result<OperatorReply, Refusal> {
        let to_epoch = match &to.snapshot {
            Some(_) => Some(self.snapshot_id(to)?.1),
            None => None,
        };
        let volume = self.volume_id(&to.volume)?;
        let of = self.state.volume(volume).expect("just looked up");
        let older = match &from.snapshot {
            Some(_) => Some(self.snapshot_id(from)?),
            None if from.volume != to.volume => {
                let reason = format!("{from} is not a snapshot; give a snapshot, or {} itself", to.volume);
                return Err(Refusal::new(RefusalKind::Invalid, reason));
            }
            None => {
                let last = self.state.last_before(volume, to_epoch.unwrap_or(of.epoch));
                last.map(|epoch| (volume, epoch)).or(of.parent())
            }
        };
        let from_epoch = match older {
            None => Epoch::BEFORE_ALL,
            Some((parent, epoch)) if parent == volume => epoch,
            Some(parent) if of.parent() == Some(parent) => Epoch::BEFORE_ALL,
            _ => {
                let reason = format!(
                    "{from} and {to} are unrelated: they must belong to one volume, or to a volume and its \
                     clone"
                );
                return Err(Refusal::new(RefusalKind::Invalid, reason));
            }
        };
        if to_epoch.is_some_and(|to| to < from_epoch) {
            let reason = format!("{to} is older than {from}; give the older one first");
            return Err(Refusal::new(RefusalKind::Invalid, reason));
        }
        let size_bytes = match to_epoch {
            Some(epoch) => self.state.snapshot(volume, epoch).map_or(0, |snapshot| snapshot.size_bytes),
            None => of.size_bytes,
        };
        let span = (from_epoch, to_epoch.unwrap_or(of.epoch));
        let chunk = of.chunk;
        let (mut ranges, next) = match older {
            Some(_) => self.state.changes(volume, span, after),
            None => (vec![chunk.covering(0, size_bytes)], None),
        };
        let token = |epoch| self.state.snapshot(volume, epoch).map(|snapshot| snapshot.token);
        let older = older.and_then(|(volume, epoch)| self.state.snapshot(volume, epoch));
        let old = older.map_or(0, |from| from.size_bytes);
        if of.origin != Origin::Pool && old < size_bytes && after.is_none() {
            // What an adopted origin had behind the old end is not ours, and not known to be zeros.
            ranges.push(chunk.covering(old, size_bytes - old));
        }
        Ok(OperatorReply::Changes(Changes {
            volume,
            from: from_epoch,
            from_token: older.map_or(RequestToken([0; 16]), |from| from.token),
            to: to_epoch,
            to_token: to_epoch.and_then(token),
            size_bytes,
            chunk,
            ranges,
            next,
        }))
    }

    /// One page, ordered by (volume name, epoch).
    pub(super) fn list_snapshots(
        &self,
        only: Option<Name>,
        after: Option<(Name, Epoch)>,
    ) -> Result<OperatorReply, Refusal> {
        if let Some(name) = &only {
            self.volume_id(name)?;
        }
        let mut page = Page::new();
        // The volume of the last row first, from its next snapshot on, then those behind it.
        let (last, from) = match &after {
            Some((last, epoch)) => (Some(last), Epoch(epoch.0.saturating_add(1))),
            None => (None, Epoch(0)),
        };
        let begun = last.and_then(|last| self.state.volume_by_name(last)).map(|v| (v, from));
        let others = self.state.volumes_by_name(last).map(|v| (v, Epoch(0)));
        let wanted = |(v, _): &(&Volume, Epoch)| {
            only.as_ref().map_or_else(|| !self.is_hidden_in_trash(v.id), |only| *only == v.name)
        };
        for (Volume { id: volume, .. }, from) in begun.into_iter().chain(others).filter(wanted) {
            let volume = *volume;
            for snapshot in self.state.snapshots_from(volume, from).filter(|it| !it.is_partial()) {
                if !page.take(self.snapshot_info(volume, snapshot.epoch)) {
                    return Ok(OperatorReply::Snapshots { rows: page.rows, more: true });
                }
            }
        }
        Ok(OperatorReply::Snapshots { rows: page.rows, more: false })
    }

    pub(super) fn answer_status(&mut self, key: RequestKey, done: TaskDone) {
        let result = match done {
            TaskDone::Measured { free_bytes, heads_bytes } => Ok(self.status(free_bytes, heads_bytes)),
            TaskDone::FilesMeasured { free_bytes, heads, others } => {
                let measured_bytes: u64 = heads.values().chain(others.values()).sum();
                (self.usage.heads, self.usage.others) = (heads, others);
                let heads_bytes = measured_bytes + self.unmeasured_bytes();
                Ok(self.status(free_bytes, heads_bytes))
            }
            TaskDone::Failed(refusal) => Err(refusal),
            _ => Err(Refusal::new(RefusalKind::Media, "cannot read the pool's space usage")),
        };
        self.answer(key, result.map(|status| OperatorReply::Status(Box::new(status))));
    }

    fn status(&self, free_bytes: u64, heads_bytes: u64) -> ServerStatus {
        let mut held = self.state.held();
        held.because.extend(self.reclaim.failures());
        let unreclaimable = self.unreclaimable_bytes();
        if unreclaimable > 0 {
            held.bytes = held.bytes.saturating_add(unreclaimable);
            held.because.push(format!(
                "up to {unreclaimable} bytes of deleted snapshots are not reclaimable: the storage cannot punch holes"
            ));
        }
        let untold = held.because.len().saturating_sub(HELD_REASONS_MAX);
        if untold > 0 {
            held.because.truncate(HELD_REASONS_MAX);
            held.because.push(format!("and {untold} more reasons"));
        }
        ServerStatus {
            pool: self.state.pool(),
            used_bytes: self.state.used_bytes() + heads_bytes,
            free_bytes,
            held_bytes: held.bytes,
            held_because: held.because,
            creates: self.creates.timing.shown(),
        }
    }
}
