//! The calls of one process, from their first poll to their outcome. They outlive any connection to a leader.
//!
//! Local reads have a session of their own, inside the first. They are given up with their connection, and repeated at the leader.

use std::collections::BTreeMap;
use std::sync::{Arc, OnceLock, Weak};

use futures_util::FutureExt;
use parking_lot::{Mutex, MutexGuard};
use tokio::sync::{Notify, oneshot};

use super::carrier::Carrier;
use super::horizon::Horizon;
use super::protocol::{Call, Change, Outcome, Position, Query, Request, SessionId, WINDOW};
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
    local: Option<Arc<Self>>,
    /// Unset if the caller drives the link.
    pub(super) carrier: OnceLock<Weak<Carrier>>,
}

struct Waiting {
    call: Call,
    tell: oneshot::Sender<Outcome>,
    /// Advanced before the caller, or anybody else, can learn of the outcome.
    horizon: Arc<Horizon>,
}

#[derive(Default)]
struct Calls {
    /// By id.
    waiting: BTreeMap<u64, Waiting>,
    last_id: u64,
    last_number: u64,
    is_registered: bool,
    /// Local reads do not wait for a connection. One that finds none asks for one.
    is_connected: bool,
    was_missed: bool,
    /// Calls up to this id were sent on the present connection. So many of them are unanswered, with so many bytes.
    sent: u64,
    in_flight: (usize, usize),
}

impl Session {
    /// `id` must be random.
    #[must_use]
    pub fn new(id: SessionId) -> Self {
        Self::with(id, Some(Self::for_local_reads(id)))
    }

    pub(super) fn for_local_reads(id: SessionId) -> Arc<Self> {
        Arc::new(Self::with(id, None))
    }

    fn with(id: SessionId, local: Option<Arc<Self>>) -> Self {
        let (calls, submitted, files, carrier) = Default::default();
        Self { id, calls, submitted, files, local, carrier }
    }

    /// The session of the local reads, for a [`Link`](super::Link) to the replica on this host alone.
    #[must_use]
    pub fn local(&self) -> &Arc<Self> {
        self.local.as_ref().expect("sessions nest only once")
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
        let mut calls = self.calls.lock();
        calls.last_number += 1;
        let call = Call::Change { number: calls.last_number, answered: 0, change };
        self.submit(calls, call, horizon).map(|told| told.expect(KEPT))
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
        let told = match shortcut::of(self) {
            Some(shortcut) => shortcut.local.submit_if_connected(call, horizon),
            None => self.local().submit_if_connected(call, horizon),
        };
        told?.await.ok()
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
        calls.last_id += 1;
        let id = calls.last_id;
        calls.waiting.insert(id, Waiting { call, tell, horizon: Arc::clone(horizon) });
        drop(calls);
        shortcut::of(self).as_ref().map_or(&self.submitted, |shortcut| &shortcut.submitted).notify_one();
        told
    }

    pub(super) fn oldest_call(&self) -> Option<u64> {
        self.calls.lock().waiting.keys().next().copied()
    }

    pub(super) fn wants_connection(&self) -> bool {
        let calls = self.calls.lock();
        calls.was_missed || !calls.waiting.is_empty()
    }

    pub(super) fn on_connected(&self) {
        self.calls.lock().is_connected = true;
    }

    pub(super) fn is_idle(&self) -> bool {
        self.calls.lock().waiting.is_empty()
    }

    /// Whether the stores must know this session. They may forget one without a run, such as an agent's, which must still be able to read.
    pub(super) fn is_registered(&self) -> bool {
        self.calls.lock().is_registered
    }

    /// The next requests for the present connection, as far as the window allows.
    pub(super) fn take_requests(&self) -> Vec<Request> {
        let Calls { waiting, last_number, sent, in_flight, .. } = &mut *self.calls.lock();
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
            && let Some(Waiting { call, tell, horizon }) = calls.waiting.remove(&id)
        {
            calls.in_flight = (calls.in_flight.0 - 1, calls.in_flight.1 - call.bytes());
            calls.is_registered |=
                matches!(call, Call::Change { change: Change::Register { .. }, .. }) && outcome.is_ok();
            drop(calls);
            if self.is_local() {
                horizon.on_local_answer(position);
            } else {
                horizon.on_leader_answer(id, position);
            }
            let _ = tell.send(outcome);
        }
    }

    /// The connection is gone. Everything unanswered is sent again, except local reads, and queries that nobody waits for.
    pub(super) fn rewind(&self) {
        let calls = &mut *self.calls.lock();
        calls.waiting.retain(|_, Waiting { call, tell, .. }| match call {
            Call::Change { .. } => true,
            Call::LocalRead { .. } => false,
            _ => !tell.is_closed(),
        });
        (calls.is_connected, calls.was_missed) = (false, false);
        (calls.sent, calls.in_flight) = (0, (0, 0));
    }
}
