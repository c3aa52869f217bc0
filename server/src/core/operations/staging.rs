//! Staging: a process writes a stream into a volume, and nobody sees the stream until its snapshot is taken.
//!
//! A thin volume takes the stream in an epoch of its own. To undo that is a rollback, which needs no space. If anybody else wants the
//! volume, the receiver is asked to *park* its data in a hidden snapshot, and resumes from there later.
//!
//! Invariants: a volume is reserved only while it has the content of its base, so an undo loses nothing. A reserved volume becomes free
//! only in the step that takes the stream's snapshot, or that rolls it back. It is never rolled back under a writer.

use csnap_proto::message::operate::{OperatorReply, Refusal, RefusalKind};
use csnap_proto::message::staging::{PARKED, StagingRequest};
use csnap_proto::{Epoch, InstanceId, Name, RequestToken, VolumeId};

use super::Operations;
use super::rollback::check_rollbacks_left;
use crate::core::access::{Access, Act};
use crate::core::turn::{RequestKey, Turn, Work};
use crate::core::{Canary, Lower, Outcome, Space};
use crate::state::{Record, Restoring, Volume};

/// Parked data waits this long for its stream to be resumed.
const PARKED_FOR_MS: u64 = 7 * 86_400_000;

impl Operations {
    pub(super) fn on_staging(
        &mut self,
        lower: &mut Lower,
        key: RequestKey,
        request: &StagingRequest,
    ) -> Outcome {
        let (records, reply) = match *request {
            StagingRequest::Begin { ref base, identity, in_place } => {
                self.check_identity(&lower.turn, base, identity)?;
                return self.begin_staging(lower, key, identity, in_place);
            }
            StagingRequest::Resume(volume, token) => {
                let is_resumed = self
                    .reserved_by(&lower.turn, &lower.access, key, volume)?
                    .parked()
                    .is_some_and(|it| it.token == token);
                (
                    records_for(&lower.turn, request),
                    if is_resumed { OperatorReply::Resumed } else { OperatorReply::Done },
                )
            }
            StagingRequest::Abandon(volume, _) => {
                self.reserved_by(&lower.turn, &lower.access, key, volume)?;
                self.parked_by.retain(|_, by| lower.turn.state().session(*by).is_some());
                self.parked_by.insert(volume, key.session);
                (records_for(&lower.turn, request), OperatorReply::Done)
            }
            StagingRequest::Branch(volume, to) => {
                let is_own =
                    instance_of(&lower.turn, key).is_some_and(|asker| lower.turn.is_draft_of(volume, asker));
                let of = lower.turn.state().volume(volume).filter(|of| is_own && of.importer.is_none());
                let gone =
                    || Refusal::new(RefusalKind::NotFound, "the unfinished copy was deleted or taken over");
                self.check_can_branch(&lower.turn, &lower.access, of.ok_or_else(gone)?, to)?;
                (records_for(&lower.turn, request), OperatorReply::Done)
            }
        };
        records.into_iter().for_each(|record| lower.turn.record(record));
        Ok(reply)
    }

    pub(super) fn rehearse_staging(&self, turn: &Turn, request: &StagingRequest) {
        match *request {
            StagingRequest::Begin { identity: (volume, base), .. } => {
                let _ = turn.state().volume(volume).map(|of| of.has_content_of(base));
            }
            _ => turn.state().rehearse(&records_for(turn, request)),
        }
    }

    fn begin_staging(
        &self,
        lower: &mut Lower,
        key: RequestKey,
        (volume, base): (VolumeId, Epoch),
        in_place: bool,
    ) -> Outcome {
        let Lower { turn, access, .. } = lower;
        let of = turn.state().volume(volume).expect("the caller looked it up");
        turn.check_not_deleted(volume)?;
        let writer = turn.state().holder_of(volume);
        if let Some(other) = writer.filter(|writer| Some(writer.instance) != instance_of(turn, key)) {
            return Err(if of.restoring.is_some() {
                turn.restoring(of)
            } else {
                access.held_by(turn, of.name.as_str(), other)
            });
        }
        match of.restoring {
            // An interrupted copy into an in-place volume is repeated from its start.
            Some(earlier)
                if earlier.is_receive()
                    && earlier.to == base
                    && !of.is_settled(base)
                    && access.is_interrupted(turn, of) => {}
            Some(_) => return Err(turn.restoring(of)),
            None => {
                access.check_owners(turn, (volume, None), Act::Replace)?;
                access.check_free(turn, volume)?;
                self.check_no_snapshot_begins(of)?;
                let is_unwritten = of.has_content_of(base) || turn.breaks(Canary::StageOverWrites);
                if !is_unwritten && writer.is_none() {
                    return Ok(OperatorReply::Written);
                }
            }
        }
        if !of.is_settled(base) && !in_place {
            return Ok(OperatorReply::MustCopy);
        }
        // One rollback to resume, and one to undo.
        check_rollbacks_left(of, 2)?;
        assert!(
            !self.creates.is_pending(volume) || of.restoring.is_some(),
            "no snapshot is pending when a volume is reserved"
        );
        access.on_content_replaced(turn, volume);

        access.on_receive_begun(volume);
        turn.record(Record::VolumeRestore { volume, restoring: Some(Restoring::receive(base, key.session)) });
        Ok(OperatorReply::Done)
    }

    /// A thin volume that the asking session has reserved, and has detached.
    fn reserved_by<'a>(
        &self,
        turn: &'a Turn,
        access: &Access,
        key: RequestKey,
        volume: VolumeId,
    ) -> Outcome<&'a Volume> {
        let of = turn.state().volume(volume);
        let restoring = of.and_then(|of| of.restoring).filter(|it| it.is_receive() && it.by == key.session);
        let (of, restoring) = of.zip(restoring).ok_or_else(|| {
            Refusal::new(
                RefusalKind::Invalid,
                "the server has undone the receive, because it had lost its connection",
            )
        })?;
        self.check_can_branch(turn, access, of, restoring.to).map(|()| of)
    }

    fn check_can_branch(&self, turn: &Turn, access: &Access, of: &Volume, to: Epoch) -> Outcome<()> {
        turn.check_not_deleted(of.id)?;
        if turn.state().snapshot(of.id, to).is_none() || !of.is_settled(to) {
            return Err(Refusal::new(
                RefusalKind::Invalid,
                format!("{} cannot continue from that snapshot", of.name),
            ));
        }
        if let Some(writer) = turn.state().writer_of(of.id) {
            return Err(access.held_by(turn, of.name.as_str(), writer));
        }
        self.check_no_snapshot_begins(of)?;
        check_rollbacks_left(of, 1)
    }

    pub(crate) fn check_no_snapshot_begins(&self, of: &Volume) -> Outcome<()> {
        if !self.creates.is_pending(of.id) {
            return Ok(());
        }
        Err(Refusal::new(RefusalKind::Busy, format!("a snapshot of {} is being created; try again", of.name)))
    }

    /// In the background: rolls back one volume whose receiver is gone, or drops one parked stream.
    pub(crate) fn tidy_staging(&self, lower: &mut Lower) {
        let Lower { turn, access, space, .. } = lower;
        let undo = |of: &Volume| {
            let to = of.restoring.filter(|_| access.is_interrupted(turn, of))?.to;
            self.check_can_branch(turn, access, of, to).is_ok().then(|| records_to_branch(turn, of, to, None))
        };
        let drop = |of: &Volume| {
            dropping_parked(of).filter(|_| self.is_parked_in_vain(turn, space, of)).map(|it| vec![it])
        };
        let Some(records) = turn.state().staged().find_map(|of| undo(of).or_else(|| drop(of))) else {
            return;
        };
        if turn.has_pages_for(Work::Staging, || turn.state().rehearse(&records)) {
            records.into_iter().for_each(|record| turn.record(record));
        }
    }

    fn is_parked_in_vain(&self, turn: &Turn, space: &Space, of: &Volume) -> bool {
        let is_awaited = self.parked_by.get(&of.id).is_some_and(|by| turn.state().session(*by).is_some());
        let is_expired =
            of.parked().is_some_and(|it| it.created.0.saturating_add(PARKED_FOR_MS) < turn.wall().0);
        let has_base = of.base_of_parked().is_some_and(|base| !turn.state().is_doomed(of.id, base));
        let is_deleted = turn.check_not_deleted(of.id).is_err();
        is_deleted || of.restoring.is_none() && (!has_base || !is_awaited && (is_expired || space.is_low()))
    }
}

fn instance_of(turn: &Turn, key: RequestKey) -> Option<InstanceId> {
    turn.state().session(key.session).map(|session| session.instance)
}

fn records_for(turn: &Turn, request: &StagingRequest) -> Vec<Record> {
    use StagingRequest as R;
    let (R::Begin { identity: (volume, _), .. }
    | R::Resume(volume, _)
    | R::Abandon(volume, _)
    | R::Branch(volume, _)) = *request;
    let Some(of) = turn.state().volume(volume) else { return Vec::new() };
    match (request, of.restoring, of.parked()) {
        (&R::Resume(_, token), Some(restoring), Some(parked)) if parked.token == token => {
            let mut records = records_to_branch(turn, of, parked.epoch, None);
            let name = numbered(".deleted", parked.epoch);
            records.push(Record::SnapshotDoom { volume, epoch: parked.epoch, name });
            records.push(Record::VolumeRestore { volume, restoring: Some(restoring) });
            records
        }
        (R::Resume(..), ..) => Vec::from_iter(dropping_parked(of)),
        (&R::Abandon(_, token), Some(restoring), _) => records_to_branch(turn, of, restoring.to, token),
        (&R::Branch(_, to), None, _) => records_to_branch(turn, of, to, None),
        _ => Vec::new(),
    }
}

/// Frees the volume, and lets it continue from the snapshot `to`. With a token, its live content is parked.
pub(crate) fn records_to_branch(
    turn: &Turn,
    of: &Volume,
    to: Epoch,
    token: Option<RequestToken>,
) -> Vec<Record> {
    let (volume, epoch) = (of.id, of.epoch);
    let mut records = Vec::from_iter(of.restoring.map(|_| Record::VolumeRestore { volume, restoring: None }));
    records.extend(token.and(dropping_parked(of)));
    records.push(Record::SnapshotCreate {
        volume,
        epoch,
        name: if token.is_some() { Volume::parked_name().clone() } else { numbered("", epoch) },
        size_bytes: of.size_bytes,
        created: turn.wall(),
        token: token.unwrap_or(RequestToken([0; 16])),
    });
    if !turn.breaks(Canary::FreeWithoutUndo) {
        records.push(Record::VolumeRollback { volume, to });
    }
    let size_bytes =
        turn.state().snapshot(volume, to).map(|it| it.size_bytes).filter(|it| *it != of.size_bytes);
    records.extend(size_bytes.map(|size_bytes| Record::VolumeResize { volume, size_bytes }));
    records.extend(token.is_none().then_some(Record::SnapshotDelete { volume, epoch }));
    records
}

fn dropping_parked(of: &Volume) -> Option<Record> {
    Some(Record::SnapshotDelete { volume: of.id, epoch: of.parked()?.epoch })
}

fn numbered(suffix: &str, epoch: Epoch) -> Name {
    Name::new(format!("{PARKED}{suffix}-{epoch}")).expect("the name is short")
}
