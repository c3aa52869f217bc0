//! The calls of one process, from their first poll to their outcome. They outlive any connection to a leader.
//!
//! Local reads have a session of their own, inside the first. They are given up with their connection, and repeated at the leader.

use std::collections::BTreeMap;
use std::sync::{Arc, OnceLock, Weak};

use bytes::Bytes;
use futures_util::FutureExt;
use parking_lot::{Mutex, MutexGuard};
use tokio::sync::{Notify, oneshot};

use super::batch::{Batch, Caller, outcome_of_row};
use super::carrier::Carrier;
use super::direct::{Application, Lent, Permits};
use super::horizon::Horizon;
use super::protocol::{
    Call, Change, FileId, Outcome, Permit, Position, Query, Request, Row, SessionId, WINDOW,
};
use super::recent::{Recent, touched_by};
use super::shortcut;
use crate::handles::OpenFiles;

const KEPT: &str = "a call to the leader is kept until it is answered";

/// Shared by the storages of a process and its [`Link`](super::Link).
pub struct Session {
    id: SessionId,
    calls: Mutex<Calls>,
    /// There is a new call.
    pub(super) submitted: Notify,
    pub(super) files: OpenFiles,
    /// `None` if this is the session of the local reads.
    local: Option<(Arc<Self>, Recent)>,
    /// Unset if the caller drives the link.
    pub(super) carrier: OnceLock<Weak<Carrier>>,
}

struct Waiting {
    call: Call,
    /// One for each row of a batch.
    callers: Vec<Caller>,
}

#[derive(Default)]
struct Calls {
    /// By id.
    waiting: BTreeMap<u64, Waiting>,
    /// Follows everything in `waiting`.
    batch: Batch,
    last_id: u64,
    last_number: u64,
    is_registered: bool,
    /// Local reads do not wait for a connection. One that finds none asks for one.
    is_connected: bool,
    was_missed: bool,
    /// The connection can bring permits. The requests for them by id, and the files that have received one.
    lends: bool,
    applications: BTreeMap<u64, Application>,
    lent_to: BTreeMap<usize, Weak<Permits>>,
    /// Calls up to this id were sent on the present connection. So many of them are unanswered, with so many bytes.
    sent: u64,
    in_flight: (usize, usize),
}

impl Calls {
    fn push(&mut self, call: Call, callers: Vec<Caller>) {
        self.last_id += 1;
        self.waiting.insert(self.last_id, Waiting { call, callers });
    }

    fn number(&mut self, change: Change) -> Call {
        self.last_number += 1;
        Call::Change { number: self.last_number, answered: 0, change }
    }

    fn close_batch(&mut self) {
        if !self.batch.is_empty() {
            let (change, callers) = std::mem::take(&mut self.batch).finish();
            let call = self.number(change);
            self.push(call, callers);
        }
    }

    fn is_idle(&self) -> bool {
        self.waiting.is_empty() && self.batch.is_empty()
    }
}

impl Session {
    /// `id` must be random.
    #[must_use]
    pub fn new(id: SessionId) -> Self {
        Self::with(id, Some((Self::for_local_reads(id), Recent::default())))
    }

    pub(super) fn for_local_reads(id: SessionId) -> Arc<Self> {
        Arc::new(Self::with(id, None))
    }

    fn with(id: SessionId, local: Option<(Arc<Self>, Recent)>) -> Self {
        let (calls, submitted, files, carrier) = Default::default();
        Self { id, calls, submitted, files, local, carrier }
    }

    /// The session of the local reads, for a [`Link`](super::Link) to the replica on this host alone.
    #[must_use]
    pub fn local(&self) -> &Arc<Self> {
        &self.local.as_ref().expect("sessions nest only once").0
    }

    pub(super) fn recent(&self) -> &Recent {
        &self.local.as_ref().expect("local reads change nothing").1
    }

    pub(super) fn is_local(&self) -> bool {
        self.local.is_none()
    }

    /// For the [`Hello`](super::protocol::Hello).
    #[must_use]
    pub fn id(&self) -> SessionId {
        self.id
    }

    /// Queues a change now. It happens even if the future is dropped.
    pub(super) fn change(
        &self,
        change: Change,
        horizon: &Arc<Horizon>,
    ) -> impl Future<Output = Outcome> + use<> {
        touched_by(&change).for_each(|(file, bytes)| self.recent().on_submitted(file, &bytes));
        let mut calls = self.calls.lock();
        calls.close_batch();
        let call = calls.number(change);
        self.submit(calls, call, horizon).map(|told| told.expect(KEPT))
    }

    /// Queues a write that may share its entry with others. The stores must know [`Change::Writes`].
    pub(super) fn write(
        &self,
        row: Row,
        data: Bytes,
        horizon: &Arc<Horizon>,
    ) -> impl Future<Output = Outcome> + use<> {
        self.recent().on_submitted(row.file, &row.bytes());
        let ((tell, told), mut calls) = (oneshot::channel(), self.calls.lock());
        if !calls.batch.has_room_for(&row) {
            calls.close_batch();
        }
        calls.batch.push(row, data, Caller { tell, horizon: Arc::clone(horizon) });
        drop(calls);
        self.wake_sender();
        told.map(|told| told.expect(KEPT))
    }

    pub(super) fn query(
        &self,
        query: Query,
        horizon: &Arc<Horizon>,
    ) -> impl Future<Output = Outcome> + use<> {
        self.submit(self.calls.lock(), Call::Query(query), horizon).map(|told| told.expect(KEPT))
    }

    /// Is answered once there is a leader.
    pub(super) fn ping(&self) -> impl Future<Output = Outcome> + use<> {
        self.query(Query::FreeBytes, &Arc::default())
    }

    /// `None` if the local replica is absent, behind or slow.
    pub(super) async fn ask_locally(&self, call: Call, horizon: &Arc<Horizon>) -> Option<Outcome> {
        self.local_of_thread().submit_if_connected(call, horizon)?.await.ok()
    }

    fn local_of_thread(&self) -> Arc<Self> {
        Arc::clone(shortcut::of(self).as_ref().map_or(self.local(), |shortcut| &shortcut.local))
    }

    /// Asks the local replica for the permit that `apply` names, if the connection can bring one. Nobody waits for the answer.
    pub(super) fn ask_for_permit(
        &self,
        file: FileId,
        horizon: &Arc<Horizon>,
        apply: impl FnOnce() -> Option<Application>,
    ) {
        let local = self.local_of_thread();
        let mut calls = local.calls.lock();
        // The era is read before the position, so that the position is not older.
        if calls.lends
            && let Some(application) = apply()
            && let Some(at_least) = horizon.get()
        {
            let (id, call) = (calls.last_id + 1, Call::AskPermit { file, zone: application.zone, at_least });
            calls.applications.insert(id, application);
            drop(local.submit(calls, call, horizon));
        }
    }

    pub(super) fn grant(&self, id: u64, permit: Permit, lent: Lent) {
        let Calls { applications, lent_to, .. } = &mut *self.calls.lock();
        let Some(application) = applications.get(&id) else { return };
        application.grant(permit, lent);
        let is_new =
            lent_to.insert(application.permits.as_ptr().addr(), application.permits.clone()).is_none();
        if is_new && lent_to.len().is_power_of_two() {
            lent_to.retain(|_, permits| permits.strong_count() > 0);
        }
    }

    fn submit_if_connected(&self, call: Call, horizon: &Arc<Horizon>) -> Option<oneshot::Receiver<Outcome>> {
        let mut calls = self.calls.lock();
        if calls.is_connected {
            return Some(self.submit(calls, call, horizon));
        }
        if !std::mem::replace(&mut calls.was_missed, true) {
            self.submitted.notify_one();
        }
        None
    }

    pub(super) fn invalidate(&self, horizon: &Horizon) {
        horizon.invalidate(self.calls.lock().last_id);
    }

    fn submit(
        &self,
        mut calls: MutexGuard<'_, Calls>,
        call: Call,
        horizon: &Arc<Horizon>,
    ) -> oneshot::Receiver<Outcome> {
        let (tell, told) = oneshot::channel();
        calls.push(call, vec![Caller { tell, horizon: Arc::clone(horizon) }]);
        drop(calls);
        self.wake_sender();
        told
    }

    fn wake_sender(&self) {
        shortcut::of(self).as_ref().map_or(&self.submitted, |shortcut| &shortcut.submitted).notify_one();
    }

    pub(super) fn oldest_call(&self) -> Option<u64> {
        self.calls.lock().waiting.keys().next().copied()
    }

    pub(super) fn wants_connection(&self) -> bool {
        let calls = self.calls.lock();
        calls.was_missed || !calls.is_idle()
    }

    pub(super) fn on_connected(&self, lends: bool) {
        let mut calls = self.calls.lock();
        (calls.is_connected, calls.lends) = (true, lends);
    }

    pub(super) fn is_idle(&self) -> bool {
        self.calls.lock().is_idle()
    }

    /// Whether the stores must know this session. They may forget one without a run, such as an agent's, which must still be able to read.
    pub(super) fn is_registered(&self) -> bool {
        self.calls.lock().is_registered
    }

    /// The next requests for the present connection, as far as the window allows.
    pub(super) fn take_requests(&self) -> Vec<Request> {
        let mut calls = self.calls.lock();
        calls.close_batch();
        let Calls { waiting, last_number, sent, in_flight, .. } = &mut *calls;
        let number_of = |waiting: &Waiting| match &waiting.call {
            Call::Change { number, .. } => Some(*number),
            _ => None,
        };
        let (mut requests, mut oldest) = (Vec::new(), None);
        for (id, Waiting { call, .. }) in waiting.range(*sent + 1..) {
            if in_flight.0 == WINDOW.0 || in_flight.1 + call.bytes() > WINDOW.1 {
                break;
            }
            (*sent, *in_flight) = (*id, (in_flight.0 + 1, in_flight.1 + call.bytes()));
            let mut call = call.clone();
            if let Call::Change { answered, .. } = &mut call {
                *answered = *oldest
                    .get_or_insert_with(|| waiting.values().find_map(number_of).unwrap_or(*last_number))
                    - 1;
            }
            requests.push(Request { id: *id, call });
        }
        requests
    }

    pub(super) fn answer(&self, id: u64, outcome: Outcome, position: Option<Position>) {
        let mut calls = self.calls.lock();
        if id <= calls.sent
            && let Some(Waiting { call, callers }) = calls.waiting.remove(&id)
        {
            calls.in_flight = (calls.in_flight.0 - 1, calls.in_flight.1 - call.bytes());
            calls.is_registered |=
                matches!(call, Call::Change { change: Change::Register { .. }, .. }) && outcome.is_ok();
            calls.applications.remove(&id);
            drop(calls);
            if let Call::Change { change, .. } = &call {
                let index = position.map_or(u64::MAX, |position| position.index);
                touched_by(change).for_each(|(file, bytes)| self.recent().on_answered(file, &bytes, index));
            }
            for (row, Caller { tell, horizon }) in callers.into_iter().enumerate() {
                if self.is_local() {
                    horizon.on_local_answer(position);
                } else {
                    horizon.on_leader_answer(id, position);
                }
                let _ = tell.send(outcome_of_row(&outcome, row));
            }
        }
    }

    /// The connection is gone. Everything unanswered is sent again, except local reads, and queries that nobody waits for.
    pub(super) fn rewind(&self) {
        let calls = &mut *self.calls.lock();
        calls.waiting.retain(|_, Waiting { call, callers }| match call {
            Call::Change { .. } => true,
            Call::LocalRead { .. } | Call::AskPermit { .. } => false,
            _ => callers.iter().any(|caller| !caller.tell.is_closed()),
        });
        (calls.is_connected, calls.was_missed, calls.lends) = (false, false, false);
        calls.applications.clear();
        std::mem::take(&mut calls.lent_to)
            .values()
            .filter_map(Weak::upgrade)
            .for_each(|permits| permits.clear());
        (calls.sent, calls.in_flight) = (0, (0, 0));
    }
}
