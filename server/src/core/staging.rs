//! Staging: a process writes a stream into a volume, and nobody sees the stream until its snapshot is taken.
//!
//! A thin volume takes the stream in an epoch of its own. To undo that is a rollback, which needs no space. If anybody else wants the
//! volume, the receiver is asked to *park* its data in a hidden snapshot, and resumes from there later.
//!
//! Invariants: a volume is reserved only while it has the content of its base, so an undo loses nothing. A reserved volume becomes free
//! only in the step that takes the stream's snapshot, or that rolls it back. It is never rolled back under a writer.

use std::time::Duration;

use csnap_proto::message::operate::{OperatorReply, Refusal, RefusalKind};
use csnap_proto::message::staging::{PARKED, StagingRequest};
use csnap_proto::message::volume::FromServer;
use csnap_proto::{Epoch, InstanceId, Name, RequestId, RequestToken, SessionId, Time, VolumeId};

use super::canary::Flaw;
use super::operate::RequestKey;
use super::owners::Act;
use super::paging::Work;
use super::{ByVolume, ServerCore};
use crate::state::{Record, Restoring, Volume};

/// A receiver gets this long to sync and park its data. After that, those who want its volume are refused.
const PARK_WITHIN: Duration = Duration::from_secs(10);

/// A client that was told to wait asks again well within this.
const ASKS_AGAIN_WITHIN: Duration = Duration::from_secs(2);

/// Parked data waits this long for its stream to be resumed.
const PARKED_FOR_MS: u64 = 7 * 86_400_000;

/// A new server knows nothing of this, which costs at most a second wait or a second transfer.
#[derive(Debug, Default)]
pub(super) struct Staging {
    /// When each receiver was asked to park: first, and last.
    asked: ByVolume<(Time, Time)>,
    /// The sessions that may still resume their parked data.
    parked_by: ByVolume<SessionId>,
}

impl ServerCore {
    pub(super) fn on_staging(
        &mut self,
        key: RequestKey,
        request: &StagingRequest,
    ) -> Result<OperatorReply, Refusal> {
        let (records, reply) = match *request {
            StagingRequest::Begin { ref base, identity, in_place } => {
                self.check_identity(base, identity)?;
                return self.begin_staging(key, identity, in_place);
            }
            StagingRequest::Resume(volume, token) => {
                let is_resumed = self.reserved_by(key, volume)?.parked().is_some_and(|it| it.token == token);
                (
                    self.records_for(request),
                    if is_resumed { OperatorReply::Resumed } else { OperatorReply::Done },
                )
            }
            StagingRequest::Abandon(volume, _) => {
                self.reserved_by(key, volume)?;
                self.staging.parked_by.retain(|_, by| self.state.session(*by).is_some());
                self.staging.parked_by.insert(volume, key.session);
                (self.records_for(request), OperatorReply::Done)
            }
            StagingRequest::Branch(volume, to) => {
                let is_own = self.instance_of(key).is_some_and(|asker| self.is_draft_of(volume, asker));
                let of = self.state.volume(volume).filter(|of| is_own && of.importer.is_none());
                let gone =
                    || Refusal::new(RefusalKind::NotFound, "the unfinished copy was deleted or taken over");
                self.check_can_branch(of.ok_or_else(gone)?, to)?;
                (self.records_for(request), OperatorReply::Done)
            }
        };
        records.into_iter().for_each(|record| self.record(record));
        Ok(reply)
    }

    pub(super) fn rehearse_staging(&self, request: &StagingRequest) {
        match *request {
            StagingRequest::Begin { identity: (volume, base), .. } => {
                let _ = self.state.volume(volume).map(|of| of.has_content_of(base));
            }
            _ => self.state.rehearse(&self.records_for(request)),
        }
    }

    fn begin_staging(
        &mut self,
        key: RequestKey,
        (volume, base): (VolumeId, Epoch),
        in_place: bool,
    ) -> Result<OperatorReply, Refusal> {
        let of = self.state.volume(volume).expect("the caller looked it up");
        self.check_not_doomed(volume)?;
        let writer = self.state.holder_of(volume);
        if let Some(other) = writer.filter(|writer| Some(writer.instance) != self.instance_of(key)) {
            return Err(if of.restoring.is_some() {
                self.restoring(of)
            } else {
                self.held_by(of.name.as_str(), other)
            });
        }
        match of.restoring {
            // An interrupted copy into an in-place volume is repeated from its start.
            Some(earlier)
                if earlier.is_receive()
                    && earlier.to == base
                    && !of.is_settled(base)
                    && self.is_interrupted(of) => {}
            Some(_) => return Err(self.restoring(of)),
            None => {
                self.check_owners((volume, None), Act::Replace)?;
                self.check_free(volume)?;
                self.check_no_snapshot_begins(of)?;
                let is_unwritten = of.has_content_of(base) || self.config.broken.has(Flaw::StageOverWrites);
                if !is_unwritten && writer.is_none() {
                    return Ok(OperatorReply::Written);
                }
            }
        }
        if !of.is_settled(base) && !in_place {
            return Ok(OperatorReply::MustCopy);
        }
        // One rollback to resume, and one to undo.
        Self::check_rollbacks_left(of, 2)?;
        self.on_content_replaced(volume);
        self.end_reservation(volume, None);
        self.staging.asked.remove(&volume);
        self.record(Record::VolumeRestore { volume, restoring: Some(Restoring::receive(base, key.session)) });
        Ok(OperatorReply::Done)
    }

    fn instance_of(&self, key: RequestKey) -> Option<InstanceId> {
        self.state.session(key.session).map(|session| session.instance)
    }

    /// A thin volume that the asking session has reserved, and has detached.
    fn reserved_by(&self, key: RequestKey, volume: VolumeId) -> Result<&Volume, Refusal> {
        let of = self.state.volume(volume);
        let restoring = of.and_then(|of| of.restoring).filter(|it| it.is_receive() && it.by == key.session);
        let (of, restoring) = of.zip(restoring).ok_or_else(|| {
            Refusal::new(
                RefusalKind::Invalid,
                "the server has undone the receive, because it had lost its connection",
            )
        })?;
        self.check_can_branch(of, restoring.to).map(|()| of)
    }

    fn check_can_branch(&self, of: &Volume, to: Epoch) -> Result<(), Refusal> {
        self.check_not_doomed(of.id)?;
        if self.state.snapshot(of.id, to).is_none() || !of.is_settled(to) {
            return Err(Refusal::new(
                RefusalKind::Invalid,
                format!("{} cannot continue from that snapshot", of.name),
            ));
        }
        if let Some(writer) = self.state.writer_of(of.id) {
            return Err(self.held_by(of.name.as_str(), writer));
        }
        self.check_no_snapshot_begins(of)?;
        Self::check_rollbacks_left(of, 1)
    }

    fn check_no_snapshot_begins(&self, of: &Volume) -> Result<(), Refusal> {
        if !self.creates.are_wanted(of.id) {
            return Ok(());
        }
        Err(Refusal::new(RefusalKind::Busy, format!("a snapshot of {} is being created; try again", of.name)))
    }

    fn records_for(&self, request: &StagingRequest) -> Vec<Record> {
        use StagingRequest as R;
        let (R::Begin { identity: (volume, _), .. }
        | R::Resume(volume, _)
        | R::Abandon(volume, _)
        | R::Branch(volume, _)) = *request;
        let Some(of) = self.state.volume(volume) else { return Vec::new() };
        match (request, of.restoring, of.parked()) {
            (&R::Resume(_, token), Some(restoring), Some(parked)) if parked.token == token => {
                let mut records = self.records_to_branch(of, parked.epoch, None);
                let name = numbered(".deleted", parked.epoch);
                records.push(Record::SnapshotDoom { volume, epoch: parked.epoch, name });
                records.push(Record::VolumeRestore { volume, restoring: Some(restoring) });
                records
            }
            (R::Resume(..), ..) => Vec::from_iter(dropping_parked(of)),
            (&R::Abandon(_, token), Some(restoring), _) => self.records_to_branch(of, restoring.to, token),
            (&R::Branch(_, to), None, _) => self.records_to_branch(of, to, None),
            _ => Vec::new(),
        }
    }

    /// Frees the volume, and lets it continue from the snapshot `to`. With a token, its live content is parked.
    fn records_to_branch(&self, of: &Volume, to: Epoch, token: Option<RequestToken>) -> Vec<Record> {
        let (volume, epoch) = (of.id, of.epoch);
        let mut records =
            Vec::from_iter(of.restoring.map(|_| Record::VolumeRestore { volume, restoring: None }));
        records.extend(token.and(dropping_parked(of)));
        records.push(Record::SnapshotCreate {
            volume,
            epoch,
            name: if token.is_some() { Volume::parked_name().clone() } else { numbered("", epoch) },
            size_bytes: of.size_bytes,
            created: self.wall,
            token: token.unwrap_or(RequestToken([0; 16])),
        });
        if !self.config.broken.has(Flaw::FreeWithoutUndo) {
            records.push(Record::VolumeRollback { volume, to });
        }
        let size_bytes =
            self.state.snapshot(volume, to).map(|it| it.size_bytes).filter(|it| *it != of.size_bytes);
        records.extend(size_bytes.map(|size_bytes| Record::VolumeResize { volume, size_bytes }));
        records.extend(token.is_none().then_some(Record::SnapshotDelete { volume, epoch }));
        records
    }

    /// The process `asker` wants the volume. While its receiver is parking, or its receive is being undone, `asker` must ask again.
    /// Another receiver does not `interrupt` a running one, because the two would take turns for ever.
    pub(super) fn check_not_receiving(
        &mut self,
        volume: VolumeId,
        asker: InstanceId,
        interrupts: bool,
    ) -> Result<(), Refusal> {
        let Some((of, restoring)) = self.state.volume(volume).and_then(|of| Some((of, of.restoring?))) else {
            return Ok(());
        };
        let is_own = self.state.session(restoring.by).is_some_and(|by| by.instance == asker);
        let receiver = self.state.writer_of(volume).and_then(|it| self.connections.of_session(it.id));
        if !restoring.is_receive()
            || !of.is_settled(restoring.to)
            || is_own
            || receiver.is_some() && !interrupts
        {
            return Ok(());
        }
        let refusal = Refusal { kind: RefusalKind::Later, ..self.restoring(of) };
        self.staging.asked.retain(|_, (_, last)| self.now < last.after(ASKS_AGAIN_WITHIN));
        let (first, last) = self.staging.asked.entry(volume).or_insert((self.now, self.now));
        *last = self.now;
        if self.now >= first.after(PARK_WITHIN) {
            return Ok(());
        }
        if let Some(conn) = receiver {
            self.send(conn, RequestId(0), FromServer::Wanted);
        }
        Err(refusal)
    }

    /// In the background: rolls back one volume whose receiver is gone, or drops one parked stream.
    pub(super) fn tidy_staging(&mut self) {
        let undo = |of: &Volume| {
            let to = of.restoring.filter(|_| self.is_interrupted(of))?.to;
            self.check_can_branch(of, to).is_ok().then(|| self.records_to_branch(of, to, None))
        };
        let drop =
            |of: &Volume| dropping_parked(of).filter(|_| self.is_parked_in_vain(of)).map(|it| vec![it]);
        let Some(records) = self.state.staged().find_map(|of| undo(of).or_else(|| drop(of))) else { return };
        if self.has_pages_for(Work::Staging, || self.state.rehearse(&records)) {
            records.into_iter().for_each(|record| self.record(record));
        }
    }

    fn is_parked_in_vain(&self, of: &Volume) -> bool {
        let is_awaited =
            self.staging.parked_by.get(&of.id).is_some_and(|by| self.state.session(*by).is_some());
        let is_expired =
            of.parked().is_some_and(|it| it.created.0.saturating_add(PARKED_FOR_MS) < self.wall.0);
        let has_base = of.base_of_parked().is_some_and(|base| !self.state.is_doomed(of.id, base));
        let is_deleted = self.check_not_doomed(of.id).is_err();
        is_deleted
            || of.restoring.is_none() && (!has_base || !is_awaited && (is_expired || self.watch.is_low))
    }
}

fn dropping_parked(of: &Volume) -> Option<Record> {
    Some(Record::SnapshotDelete { volume: of.id, epoch: of.parked()?.epoch })
}

fn numbered(suffix: &str, epoch: Epoch) -> Name {
    Name::new(format!("{PARKED}{suffix}-{epoch}")).expect("the name is short")
}

pub(super) fn check_not_reserved(snapshot: &Name) -> Result<(), Refusal> {
    if !snapshot.as_str().starts_with(PARKED) {
        return Ok(());
    }
    let reason = format!(
        "the name {snapshot} is reserved for the data of an interrupted stream, which can only be resumed or deleted"
    );
    Err(Refusal::new(RefusalKind::Invalid, reason))
}
