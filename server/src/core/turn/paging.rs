//! Work that waits for pages of the map, so that the core itself never waits for the storage.
//!
//! An input that needs a page is suspended before it has any effect. Work that the core starts by itself is skipped until its
//! pages have been read.
//!
//! The frames of a connection keep their order, except that a `Renew` passes anything, and queries pass each other. At most
//! [`PAGE_READS_MAX`] reads are in flight.

use std::cell::RefCell;
use std::collections::{BTreeMap, VecDeque};
use std::rc::Rc;

use csnap_proto::VolumeId;
use csnap_proto::message::volume::ToServer;

use super::{RequestKey, Turn};
use crate::core::{ConnId, Input, Output};
use crate::state::{PAGE_READS_MAX, PageRead, Wanted};

/// Work that the core starts by itself.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Work {
    CopyOut(VolumeId),
    Snapshot(RequestKey),
    DeferredDelete,
    Prune,
    Staging,
    Purge,
    Reclaim,
    Punch,
    RemoveFiles(VolumeId),
    Checksums,
    FindHoles,
    CountLayers,
    Compact,
    Merge,
    ForeseeSpace,
    DropSnapshot(Option<VolumeId>),
}

#[derive(Debug, Default)]
pub(crate) struct PageWaits {
    /// The suspended inputs in the order of their arrival, each with the pages that it needs.
    inputs: VecDeque<(Input, Wanted)>,
    /// For each connection with suspended frames: whether all of them are queries.
    connections: BTreeMap<ConnId, bool>,
    /// The pages that each piece of work needs, and whether that work was attempted since the last sweep.
    work: RefCell<BTreeMap<Work, (Wanted, bool)>>,
    /// The pages of attempts that succeeded in this turn.
    in_use: RefCell<Vec<Wanted>>,
    to_read: RefCell<VecDeque<Rc<PageRead>>>,
    reading: usize,
    has_arrivals: bool,
}

impl PageWaits {
    pub(crate) fn on_page_read(&mut self) {
        assert!(self.reading > 0, "only a read that was started can end");
        (self.reading, self.has_arrivals) = (self.reading - 1, true);
    }

    /// Forgets the pages of work that is no longer attempted.
    pub(crate) fn sweep(&mut self) {
        let is_kept = |work: &Work| matches!(work, Work::Snapshot(_));
        self.work.get_mut().retain(|work, (wanted, was_attempted)| {
            std::mem::take(was_attempted) || is_kept(work) || !wanted.has_arrived()
        });
    }

    /// Starts queued reads, up to the limit.
    pub(crate) fn end_turn(&mut self, out: &mut Vec<Output>) {
        self.in_use.get_mut().clear();
        while self.reading < PAGE_READS_MAX
            && let Some(page) = self.to_read.get_mut().pop_front()
        {
            self.reading += 1;
            out.push(Output::ReadPage { page });
        }
    }

    pub(super) fn is_behind_another(&self, input: &Input) -> bool {
        let Input::Frame { conn, frame } = input else { return false };
        let may_pass = |are_queries: bool| {
            matches!(frame.message, ToServer::Renew { .. }) || (are_queries && is_query(&frame.message))
        };
        self.connections.get(conn).is_some_and(|are_queries| !may_pass(*are_queries))
    }

    pub(crate) fn suspend(&mut self, input: Input, wanted: Wanted) {
        if let Input::Frame { conn, frame } = &input {
            *self.connections.entry(*conn).or_insert(true) &= is_query(&frame.message);
        }
        self.to_read.get_mut().extend(wanted.take_reads());
        self.inputs.push_back((input, wanted));
    }

    /// All suspended inputs in the order of their arrival, if a page has arrived since the last call.
    pub(crate) fn take_suspended(&mut self) -> Option<VecDeque<(Input, Wanted)>> {
        std::mem::take(&mut self.has_arrivals).then(|| {
            self.connections.clear();
            std::mem::take(&mut self.inputs)
        })
    }

    /// The snapshot requests whose pages have all arrived.
    pub(crate) fn ready_snapshots(&self) -> Vec<RequestKey> {
        let is_ready = |(work, (wanted, _)): (&Work, &(Wanted, bool))| match work {
            Work::Snapshot(key) if wanted.has_arrived() => Some(*key),
            _ => None,
        };
        self.work.borrow().iter().filter_map(is_ready).collect()
    }

    /// Forgets work unless it still waits for a page.
    pub(crate) fn forget_if_ready(&mut self, work: Work) {
        let all = self.work.get_mut();
        if all.get(&work).is_some_and(|(wanted, _)| wanted.has_arrived()) {
            all.remove(&work);
        }
    }

    /// Runs `attempt` once the pages that `work` wanted have arrived. If it fails, the pages that it lacks are read. If it succeeds,
    /// its pages stay in memory until the end of the turn.
    pub(super) fn attempt<T>(&self, work: Work, attempt: impl FnOnce(&mut Wanted) -> Option<T>) -> Option<T> {
        let (mut wanted, _) = self.work.borrow_mut().remove(&work).unwrap_or_default();
        let found = if wanted.has_arrived() { attempt(&mut wanted) } else { None };
        if found.is_none() {
            self.to_read.borrow_mut().extend(wanted.take_reads());
            self.work.borrow_mut().insert(work, (wanted, true));
        } else if !wanted.is_empty() {
            self.in_use.borrow_mut().push(wanted);
        }
        found
    }
}

fn is_query(message: &ToServer) -> bool {
    use ToServer::{FinishSnapshotRead, QueryMap, QuerySnapshotRead, QueryUnmapped, QueryWrite};
    matches!(
        message,
        QueryWrite { .. }
            | QueryMap { .. }
            | QueryUnmapped { .. }
            | QuerySnapshotRead { .. }
            | FinishSnapshotRead { .. }
    )
}

impl Turn {
    /// The result of `look`, or `None` while pages are being read for it. After a success, the same look and the changes that it
    /// rehearsed need no read in this turn.
    pub(crate) fn attempt<T>(&self, work: Work, look: impl FnOnce() -> T) -> Option<T> {
        self.pages.attempt(work, |wanted| self.state.attempt(wanted, look))
    }

    /// Like [`Self::attempt`], for a `look` that the caller repeats.
    pub(crate) fn has_pages_for<T>(&self, work: Work, look: impl FnOnce() -> T) -> bool {
        !self.state.has_page_files() || self.attempt(work, look).is_some()
    }

    /// The result of `look` if it needs no read. Nothing is read for it.
    pub(crate) fn if_in_memory<T>(&self, look: impl FnOnce() -> T) -> Option<T> {
        self.state.attempt(&mut Wanted::default(), look)
    }

    /// Whether an input can be handled now. `rehearse` touches the pages that it needs, and `wanted` holds those of earlier attempts.
    pub(crate) fn can_handle(&self, input: &Input, wanted: &mut Wanted, rehearse: impl FnOnce()) -> bool {
        !self.pages.is_behind_another(input)
            && wanted.has_arrived()
            && (!self.state.has_page_files() || self.state.attempt(wanted, rehearse).is_some())
    }

    pub(crate) fn pages(&mut self) -> &mut PageWaits {
        &mut self.pages
    }

    pub(crate) fn is_waiting_for_pages(&self, work: Work) -> bool {
        self.pages.work.borrow().contains_key(&work)
    }
}
