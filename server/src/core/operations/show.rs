//! Answers queries about volumes, snapshots, space and attachments.

use std::cmp::Reverse;

use csnap_proto::message::operate::{
    Attachment, BirthCursor, Changes, HELD_REASONS_MAX, HELD_ROWS_MAX, HeldPage, HeldSpace, OperatorReply,
    OperatorRequest, Refusal, RefusalKind, ServerStatus, SnapshotInfo, VolumeInfo,
};
use csnap_proto::{Epoch, Name, RequestToken, Target, VolumeId};

use super::Operations;
use crate::core::access::{Access, why_suspended};
use crate::core::turn::{Page, RequestKey, Turn, unfinished};
use crate::core::{Lower, Outcome, Space, TaskDone};
use crate::state::{Origin, Session, Snapshot, Volume};

/// The most attachments that one row lists. A snapshot can have any number of readers.
const ATTACHMENTS_SHOWN_MAX: usize = 16;

// Agents use this list to find the volumes that a dead process wrote, so it must hold every writer.
const _: () = assert!(csnap_proto::limits::WRITERS_MAX <= ATTACHMENTS_SHOWN_MAX);

impl Operations {
    /// The answer to a request that only looks at the state; `None` for any other.
    pub(super) fn query(&self, lower: &Lower, request: &OperatorRequest) -> Option<Outcome> {
        let Lower { turn, access, space, .. } = lower;
        use OperatorRequest as R;
        Some(match request {
            R::VolumeList { after } => Ok(self.list_volumes(lower, after.as_ref())),
            R::VolumeShow { name } => {
                turn.volume_id(name).map(|id| OperatorReply::Volume(self.volume_info(lower, id)))
            }
            R::SnapshotList { volume, after } => self.list_snapshots(lower, volume.clone(), after.clone()),
            R::SnapshotShow { target } => turn
                .any_snapshot_id(target)
                .map(|(v, e)| OperatorReply::Snapshot(self.snapshot_info(lower, v, e))),
            R::Diff { from, to, after } => diff(turn, from, to, *after),
            R::MergeBacklog { from } => Ok(space.merge_backlog(turn, access, *from)),
            R::SnapshotsWeigh { targets } => self.weigh(lower, targets),
            R::SpaceHeldFrom { name, from, with } => {
                held_by_snapshots(lower, name, *from, *with).map(OperatorReply::HeldPage)
            }
            R::SpaceUnreclaimable { name } => space.unreclaimable_of(turn, name),
            _ => return None,
        })
    }

    /// One page of the volumes that are not hidden, ordered by name.
    fn list_volumes(&self, lower: &Lower, after: Option<&Name>) -> OperatorReply {
        let mut page = Page::new();
        let shown = lower
            .turn
            .state()
            .volumes_by_name(after)
            .filter(|v| v.importer.is_none() && !lower.turn.is_hidden_in_trash(v.id));
        let more = shown.map(|v| self.volume_info(lower, v.id)).any(|row| !page.take(row));
        OperatorReply::Volumes { rows: page.rows, more }
    }

    pub(crate) fn volume_info(&self, lower: &Lower, id: VolumeId) -> VolumeInfo {
        let Lower { turn, access, data, .. } = lower;
        let volume = turn.state().volume(id).expect("callers looked it up");
        let attached: Vec<Attachment> = turn
            .state()
            .sessions_of(id)
            .filter(|session| has_open(turn, session))
            .take(ATTACHMENTS_SHOWN_MAX)
            .map(|session| attachment(turn, access, session))
            .collect();
        let lost = turn.state().writers_of(id).find(|w| access.connection_of(w.id).is_none());
        let lost = lost.map(|w| {
            format!(
                "the writer on node {0} (pid {1}) is lost; start that node's agent, or power the node off and \
                 run csnap node fence {0} --fenced",
                w.node, w.pid
            )
        });
        let blocked = lost.or_else(|| volume.restoring.map(|_| turn.restoring(volume).reason));
        let lent = turn.state().lender_of(id).map(|lender| why_suspended(volume, lender));
        let blocked = blocked.into_iter().chain(lent).reduce(|why, lent| format!("{why}; {lent}"));
        let blocked = blocked.or_else(|| turn.writer_of_draft(id).map(|_| unfinished().reason));
        let blocked = blocked.or_else(|| turn.why_not_primary(id));
        let blocked = blocked.or_else(|| data.why_withheld(turn, access, id));
        let blocked = blocked.or_else(|| turn.check_not_deleted(id).err().map(|refusal| refusal.reason));
        VolumeInfo {
            id,
            name: volume.name.clone(),
            size_bytes: volume.size_bytes,
            chunk: volume.chunk,
            head: turn.head_of(volume),
            created: volume.created,
            snapshots: volume.listed_snapshots() as u64,
            epoch: volume.epoch,
            store_bytes: lower.space.held_bytes(turn, id),
            attached,
            blocked,
        }
    }

    pub(super) fn snapshot_info(&self, lower: &Lower, volume: VolumeId, epoch: Epoch) -> SnapshotInfo {
        let Lower { turn, access, .. } = lower;
        let name = turn.state().volume(volume).map(|v| v.name.clone()).expect("callers looked it up");
        let snapshot = turn.state().snapshot(volume, epoch).expect("callers looked it up");
        SnapshotInfo {
            volume,
            target: Target { volume: name, snapshot: Some(snapshot.name.clone()) },
            epoch,
            size_bytes: snapshot.size_bytes,
            created: snapshot.created,
            own_bytes: lower.space.own_bytes(turn, volume, epoch),
            readers: turn
                .state()
                .readers_of(volume, epoch)
                .take(ATTACHMENTS_SHOWN_MAX)
                .map(|s| attachment(turn, access, s))
                .collect(),
        }
    }

    /// One page, ordered by (volume name, epoch).
    fn list_snapshots(&self, lower: &Lower, only: Option<Name>, after: Option<(Name, Epoch)>) -> Outcome {
        let Lower { turn, .. } = lower;
        if let Some(name) = &only {
            turn.volume_id(name)?;
        }
        let mut page = Page::new();
        // Continue with the volume of the last row, and then with the later volumes.
        let (last, from) = match &after {
            Some((last, epoch)) => (Some(last), Epoch(epoch.0.saturating_add(1))),
            None => (None, Epoch(0)),
        };
        let begun = last.and_then(|last| turn.state().volume_by_name(last)).map(|v| (v, from));
        let others = turn.state().volumes_by_name(last).map(|v| (v, Epoch(0)));
        let wanted = |(v, _): &(&Volume, Epoch)| {
            only.as_ref().map_or_else(|| !turn.is_hidden_in_trash(v.id), |only| *only == v.name)
        };
        for (Volume { id: volume, .. }, from) in begun.into_iter().chain(others).filter(wanted) {
            let volume = *volume;
            for snapshot in turn.state().snapshots_from(volume, from).filter(|it| !it.is_partial()) {
                if !page.take(self.snapshot_info(lower, volume, snapshot.epoch)) {
                    return Ok(OperatorReply::Snapshots { rows: page.rows, more: true });
                }
            }
        }
        Ok(OperatorReply::Snapshots { rows: page.rows, more: false })
    }

    pub(super) fn answer_status(&self, turn: &mut Turn, space: &mut Space, key: RequestKey, done: TaskDone) {
        let result = match done {
            TaskDone::Measured { free_bytes, heads, others } => {
                let heads_bytes = space.on_files_measured(turn, heads, others);
                Ok(self.status(turn, space, free_bytes, heads_bytes))
            }
            TaskDone::Failed(refusal) => Err(refusal),
            _ => Err(Refusal::new(RefusalKind::Media, "cannot read the pool's space usage")),
        };
        turn.answer(key, result.map(|status| OperatorReply::Status(Box::new(status))));
    }

    fn status(&self, turn: &Turn, space: &Space, free_bytes: u64, heads_bytes: u64) -> ServerStatus {
        let mut held = turn.state().held();
        held.because.extend(space.reclaim_failures());
        let unreclaimable = space.unreclaimable_bytes(turn);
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
            pool: turn.state().pool(),
            used_bytes: turn.state().used_bytes() + heads_bytes,
            free_bytes,
            held_bytes: held.bytes,
            held_because: held.because,
            creates: self.creates.timing.shown(),
        }
    }
}

/// A page of the space that a volume's snapshots hold, alone or in ranges. `with` selects the ranges that include one snapshot.
fn held_by_snapshots(lower: &Lower, name: &Name, from: Epoch, with: Option<Epoch>) -> Outcome<HeldPage> {
    let Lower { turn, space, .. } = lower;
    let volume = turn.volume_id(name)?;
    let (mut held, mut next) = turn.state().held_by_snapshots(volume, from);
    held.retain_mut(|(_, youngest, bytes)| {
        *bytes = bytes.saturating_sub(space.bytes_in_doubt(turn, volume, |epoch| epoch == *youngest));
        *bytes > 0
    });
    if let Some(with) = with {
        held.retain(|&(oldest, youngest, _)| oldest < youngest && (oldest..=youngest).contains(&with));
        next = next.filter(|next| *next <= with);
    }
    let bytes = held.iter().map(|(.., bytes)| bytes).sum();
    held.sort_unstable_by_key(|&(oldest, youngest, bytes)| (Reverse(bytes), oldest, youngest));
    let live: Vec<&Snapshot> = turn.state().snapshots(volume).collect();
    let rows = held.into_iter().take(HELD_ROWS_MAX).filter_map(|(oldest, youngest, bytes)| {
        let nth = |epoch| live.binary_search_by_key(&epoch, |snapshot| snapshot.epoch).ok();
        let range = live.get(nth(oldest)?..=nth(youngest)?)?;
        Some(HeldSpace {
            oldest: range.first()?.name.clone(),
            youngest: range.last()?.name.clone(),
            snapshots: u32::try_from(range.len()).unwrap_or(u32::MAX),
            bytes,
        })
    });
    Ok(HeldPage { rows: rows.collect(), bytes, next })
}

/// The reader of a deleted snapshot is left out, because it would look like a writer.
fn has_open(turn: &Turn, session: &Session) -> bool {
    let read = session.attached.snapshot();
    read.is_none_or(|(volume, epoch)| turn.state().snapshot(volume, epoch).is_some())
}

fn attachment(turn: &Turn, access: &Access, session: &Session) -> Attachment {
    let read = session.attached.snapshot().and_then(|(volume, epoch)| turn.state().snapshot(volume, epoch));
    Attachment {
        session: session.id,
        instance: session.instance,
        node: session.node.clone(),
        pid: session.pid,
        snapshot: read.map(|snapshot| snapshot.name.clone()),
        present: access.connection_of(session.id).is_some(),
    }
}

/// One page of the changes between two snapshots, since a snapshot, or from a snapshot to its clone.
fn diff(turn: &Turn, from: &Target, to: &Target, after: Option<BirthCursor>) -> Outcome {
    let to_epoch = match &to.snapshot {
        Some(_) => Some(turn.snapshot_id(to)?.1),
        None => None,
    };
    let volume = turn.volume_id(&to.volume)?;
    let of = turn.state().volume(volume).expect("just looked up");
    let older = match &from.snapshot {
        Some(_) => Some(turn.snapshot_id(from)?),
        None if from.volume != to.volume => {
            let reason = format!("{from} is not a snapshot; give a snapshot, or {} itself", to.volume);
            return Err(Refusal::new(RefusalKind::Invalid, reason));
        }
        None => {
            let last = turn.state().last_before(volume, to_epoch.unwrap_or(of.epoch));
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
        Some(epoch) => turn.state().snapshot(volume, epoch).map_or(0, |snapshot| snapshot.size_bytes),
        None => of.size_bytes,
    };
    let span = (from_epoch, to_epoch.unwrap_or(of.epoch));
    let chunk = of.chunk;
    let (mut ranges, next) = match older {
        Some(_) => turn.state().changes(volume, span, after),
        None => (vec![chunk.covering(0, size_bytes)], None),
    };
    let token = |epoch| turn.state().snapshot(volume, epoch).map(|snapshot| snapshot.token);
    let older = older.and_then(|(volume, epoch)| turn.state().snapshot(volume, epoch));
    let old = older.map_or(0, |from| from.size_bytes);
    if of.origin != Origin::Pool && old < size_bytes && after.is_none() {
        // Beyond the old end, an adopted origin may hold anything.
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
