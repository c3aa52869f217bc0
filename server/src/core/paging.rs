//! Work that waits for pages of the map, so that the core never waits for the storage.
//!
//! An input that needs a page is suspended before it has any effect, and is taken in when the page has been read. To the rest of the
//! core it merely came late. Work that the core starts by itself is skipped until its pages are there.
//!
//! Invariant: the frames of a connection keep their order, except that a `Renew` passes anything, and queries pass each other.

use std::cell::RefCell;
use std::collections::{BTreeMap, VecDeque};
use std::rc::Rc;

use csnap_proto::message::operate::OperatorRequest;
use csnap_proto::message::volume::ToServer;
use csnap_proto::{ChunkRange, Epoch, Name, Target, VolumeId};

use super::operate::RequestKey;
use super::{ConnId, Input, Out, Output, ServerCore};
use crate::state::{Burial, PAGE_READS_MAX, PageRead, Record, Wanted};

/// Work that the core starts by itself.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Work {
    CopyOut(VolumeId),
    Snapshot(RequestKey),
    DeferredDelete,
    Prune,
    Reclaim,
    Punch,
    RemoveFiles(VolumeId),
    Checksums,
    FindHoles,
    CountLayers,
    Compact,
    ForeseeSpace,
    DropSnapshot(Option<VolumeId>),
}

/// See the module.
#[derive(Debug, Default)]
pub(super) struct PageWaits {
    /// In the order of their arrival. A frame that only waits for an earlier one wants nothing.
    inputs: VecDeque<(Input, Wanted)>,
    /// For each connection with suspended frames: whether all of them are queries.
    connections: BTreeMap<ConnId, bool>,
    /// With whether it was attempted since the last sweep.
    work: RefCell<BTreeMap<Work, (Wanted, bool)>>,
    /// The pages of attempts that succeeded in this turn.
    in_use: RefCell<Vec<Wanted>>,
    to_read: RefCell<VecDeque<Rc<PageRead>>>,
    reading: usize,
    has_arrivals: bool,
}

impl PageWaits {
    pub(super) fn on_page_read(&mut self) {
        (self.reading, self.has_arrivals) = (self.reading - 1, true);
    }

    /// Forgets the pages of work that is no longer attempted.
    pub(super) fn sweep(&mut self) {
        let is_kept = |work: &Work| matches!(work, Work::Snapshot(_));
        self.work.get_mut().retain(|work, (wanted, was_attempted)| {
            std::mem::take(was_attempted) || is_kept(work) || !wanted.has_arrived()
        });
    }

    pub(super) fn is_waiting(&self, work: Work) -> bool {
        self.work.borrow().contains_key(&work)
    }

    /// Starts the reads that there is room for.
    pub(super) fn end_turn(&mut self, out: Out) {
        self.in_use.get_mut().clear();
        while self.reading < PAGE_READS_MAX
            && let Some(page) = self.to_read.get_mut().pop_front()
        {
            self.reading += 1;
            out.push(Output::ReadPage { page });
        }
    }

    fn is_behind_another(&self, input: &Input) -> bool {
        let Input::Frame { conn, frame } = input else { return false };
        let may_pass = |are_queries: bool| {
            matches!(frame.message, ToServer::Renew { .. }) || (are_queries && is_query(&frame.message))
        };
        self.connections.get(conn).is_some_and(|are_queries| !may_pass(*are_queries))
    }

    fn suspend(&mut self, input: Input, wanted: Wanted) {
        if let Input::Frame { conn, frame } = &input {
            *self.connections.entry(*conn).or_insert(true) &= is_query(&frame.message);
        }
        self.to_read.get_mut().extend(wanted.take_reads());
        self.inputs.push_back((input, wanted));
    }
}

fn is_query(message: &ToServer) -> bool {
    use ToServer::{FinishSnapshotRead, QueryMap, QuerySnapshotRead, QueryWrite};
    matches!(
        message,
        QueryWrite { .. } | QueryMap { .. } | QuerySnapshotRead { .. } | FinishSnapshotRead { .. }
    )
}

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
        if !std::mem::take(&mut self.pages.has_arrivals) {
            return;
        }
        self.pages.connections.clear();
        for (input, wanted) in std::mem::take(&mut self.pages.inputs) {
            self.take_in(input, wanted, out);
        }
        let has_arrived = |(work, (wanted, _)): (&Work, &(Wanted, bool))| match work {
            Work::Snapshot(key) if wanted.has_arrived() => Some(*key),
            _ => None,
        };
        let snapshots: Vec<RequestKey> = self.pages.work.get_mut().iter().filter_map(has_arrived).collect();
        for key in snapshots {
            self.pipeline.part();
            self.record_if_at_rest(key);
            // It may have failed meanwhile, or be draining again.
            let work = self.pages.work.get_mut();
            if work.get(&Work::Snapshot(key)).is_some_and(|(wanted, _)| wanted.has_arrived()) {
                work.remove(&Work::Snapshot(key));
            }
        }
    }

    /// The result of `look`, or `None` while pages are being read for it. After a success, the same look and the changes that it
    /// rehearsed need no read in this turn.
    pub(super) fn attempt<T>(&self, work: Work, look: impl FnOnce() -> T) -> Option<T> {
        let (mut wanted, _) = self.pages.work.borrow_mut().remove(&work).unwrap_or_default();
        let found = if wanted.has_arrived() { self.state.attempt(&mut wanted, look) } else { None };
        if found.is_none() {
            self.pages.to_read.borrow_mut().extend(wanted.take_reads());
            self.pages.work.borrow_mut().insert(work, (wanted, true));
        } else if !wanted.is_empty() {
            self.pages.in_use.borrow_mut().push(wanted);
        }
        found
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
            drop(self.snapshot_id(target).map(|(volume, epoch)| self.state.own_bytes(volume, epoch)))
        };
        let kept_by = |name: &Name| {
            self.state.volume_by_name(name).and_then(|volume| Some((volume.id, volume.restoring?.kept)))
        };
        match request {
            R::SnapshotCreate { target, .. }
            | R::VolumeReceived { target, .. }
            | R::VolumeReceivedAt { target, .. } => describe(target),
            R::SnapshotsCreate { targets, .. } => targets.iter().for_each(describe),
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
            R::VolumeDelete { name } => {
                drop(self.volume_id(name).map(|volume| self.state.store_bytes(volume)))
            }
            R::SnapshotDelete { target, .. } => self.rehearse_deletes(std::slice::from_ref(target)),
            R::SnapshotsDelete { targets, .. } => self.rehearse_deletes(targets),
            R::Policy(request) => drop(self.list_policies(request)),
            R::Redo { volume, epoch, raised, .. } => self.rehearse_copy_up(*volume, *epoch, raised),
            request => drop(self.query(request)),
        }
    }
}
