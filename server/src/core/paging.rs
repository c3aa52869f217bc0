//! Work that waits for pages of the map, so that the core never waits for the storage.
//!
//! An input that needs a page is suspended before it has any effect, and is taken in when the page has been read. To the rest of the
//! core it merely came late. Work that the core starts by itself is skipped until its pages are there.

mod waits;

use csnap_proto::message::operate::OperatorRequest;
use csnap_proto::message::policy::PolicyRequest;
use csnap_proto::message::volume::ToServer;
use csnap_proto::{ChunkRange, Epoch, Name, Target, VolumeId};

pub(super) use self::waits::{PageWaits, Work};
use super::{ConnId, Input, Out, ServerCore};
use crate::state::{Burial, Record, Wanted};

impl ServerCore {
    /// Handles an input, or suspends it. `wanted` holds the pages of earlier attempts at it.
    pub(super) fn take_in(&mut self, input: Input, mut wanted: Wanted, out: Out) {
        let is_ready = !self.pages.is_behind_another(&input)
            && wanted.has_arrived()
            && (!self.state.has_page_files()
                || self.state.attempt(&mut wanted, || self.rehearse(&input)).is_some());
        if is_ready {
            self.pipeline.part();
            self.handle(input, out);
        } else {
            self.pages.suspend(input, wanted);
        }
    }

    /// Goes on with the inputs and snapshots whose pages have arrived.
    pub(super) fn resume_suspended(&mut self, out: Out) {
        let Some(suspended) = self.pages.take_suspended() else { return };
        for (input, wanted) in suspended {
            self.take_in(input, wanted, out);
        }
        for key in self.pages.ready_snapshots() {
            self.pipeline.part();
            self.record_if_at_rest(key);
            // It may have failed meanwhile, or be draining again.
            self.pages.forget_if_ready(Work::Snapshot(key));
        }
    }

    /// The result of `look`, or `None` while pages are being read for it. After a success, the same look and the changes that it
    /// rehearsed need no read in this turn.
    pub(super) fn attempt<T>(&self, work: Work, look: impl FnOnce() -> T) -> Option<T> {
        self.pages.attempt(work, |wanted| self.state.attempt(wanted, look))
    }

    /// The same for a `look` that the caller repeats.
    pub(super) fn has_pages_for<T>(&self, work: Work, look: impl FnOnce() -> T) -> bool {
        !self.state.has_page_files() || self.attempt(work, look).is_some()
    }

    /// The result of `look` if it needs no read. Nothing is read for it.
    pub(super) fn if_in_memory<T>(&self, look: impl FnOnce() -> T) -> Option<T> {
        self.state.attempt(&mut Wanted::default(), look)
    }

    /// Uses the pages that handling `input` would.
    fn rehearse(&self, input: &Input) {
        match input {
            Input::Frame { conn, frame } => self.rehearse_frame(*conn, &frame.message),
            Input::CopiedOut { copy, result: Ok(zeros) } => self.rehearse_copied_out(*copy, zeros),
            Input::Moved { .. } => self.rehearse_moved(),
            Input::TaskEnded { task, done } => self.rehearse_task_end(*task, done),
            Input::Buried { burial: Burial::Remove { layer }, .. } => {
                self.state.rehearse(&[Record::LayerRemoved { layer: *layer }])
            }
            _ => {}
        }
    }

    fn rehearse_frame(&self, conn: ConnId, message: &ToServer) {
        let Some(attached) = self.connections.peer(conn).map(|peer| peer.attached) else { return };
        match (message, attached.writes(), attached.snapshot()) {
            (ToServer::QueryWrite { ranges }, Some(volume), _) if self.are_inside(volume, ranges) => {
                ranges.iter().for_each(|range| drop(self.state.head_runs(volume, *range)));
                super::grant::pages_of(ranges)
                    .into_iter()
                    .for_each(|page| drop(self.state.unique_page(volume, page)));
            }
            (ToServer::QueryMap { ranges }, Some(volume), _) => {
                ranges.iter().for_each(|range| drop(self.state.head_map(volume, *range)))
            }
            (ToServer::QueryUnmapped { range }, ..) => drop(self.unmapped(conn, *range)),
            (ToServer::QuerySnapshotRead { ranges, .. }, _, Some((volume, epoch))) => {
                ranges.iter().for_each(|range| drop(self.state.locate(volume, epoch, *range)));
            }
            (ToServer::Commit { epoch, raised }, Some(volume), _) => {
                self.rehearse_copy_up(volume, *epoch, raised)
            }
            (ToServer::Operate { request, .. }, None, None)
                if self.check_may_operate(conn, request).is_ok() =>
            {
                self.rehearse_request(request)
            }
            _ => {}
        }
    }

    fn rehearse_copy_up(&self, volume: VolumeId, birth: Epoch, ranges: &[ChunkRange]) {
        self.state.rehearse(&[Record::Raised { volume, birth, ranges: ranges.to_vec() }]);
    }

    fn rehearse_request(&self, request: &OperatorRequest) {
        use OperatorRequest as R;
        // A request that is sent again is answered with the snapshot that it made.
        let describe = |target: &Target| {
            drop(self.any_snapshot_id(target).map(|(volume, epoch)| self.state.own_bytes(volume, epoch)))
        };
        let kept_by = |name: &Name| {
            self.state.volume_by_name(name).and_then(|volume| Some((volume.id, volume.restoring?.kept)))
        };
        match request {
            R::SnapshotCreate { target, .. }
            | R::VolumeReceived { target, .. }
            | R::VolumeReceivedAt { target, .. } => describe(target),
            R::SnapshotsCreate { targets, .. } | R::Policy(PolicyRequest::CreateFrozen { targets, .. }) => {
                targets.iter().for_each(describe)
            }
            R::VolumeRollback { target, keep, .. } | R::VolumeRestore { target, keep, .. } => {
                describe(&Target { volume: target.volume.clone(), snapshot: Some(keep.clone()) });
                let _ = kept_by(&target.volume).map(|(volume, epoch)| self.state.own_bytes(volume, epoch));
            }
            R::VolumeRestored { name, forget: true } => {
                if let Some((volume, epoch)) = kept_by(name) {
                    self.state.rehearse(&[
                        Record::VolumeRestore { volume, restoring: None },
                        Record::SnapshotDelete { volume, epoch },
                    ]);
                }
            }
            R::Policy(PolicyRequest::CreateLabelled(creation, _)) => {
                self.rehearse_request(&creation.clone().into_plain())
            }
            R::VolumeDelete { name } | R::Policy(PolicyRequest::DeleteKeepingSnapshots(name)) => {
                drop(self.volume_id(name).map(|volume| self.state.store_bytes(volume)))
            }
            R::SnapshotDelete { target, .. } => self.rehearse_deletes(std::slice::from_ref(target)),
            R::SnapshotsDelete { targets, .. } => self.rehearse_deletes(targets),
            R::Policy(PolicyRequest::Undelete { volume, .. }) => {
                let _ = self.state.volume(*volume).map(|of| self.state.store_bytes(of.id));
            }
            R::Staging(request) => self.rehearse_staging(request),
            R::Policy(request) => drop(self.list_policies(request)),
            R::Redo { volume, epoch, raised, .. } => self.rehearse_copy_up(*volume, *epoch, raised),
            request => drop(self.query(request)),
        }
    }
}
