//! Stopping for a snapshot create. The server says Advice; the client makes its writes durable, first while they go on,
//! then stopped, forgets which chunks are unique, and answers. From the answer to the Resume nothing may change the head.
//!
//! Invariants: whoever knows a chunk to be unique has not answered since; every Advice is drained anew, because after a
//! failover the same create may ask again and writes may have gone on in between.

use csnap_proto::message::volume::ToServer;
use csnap_proto::{Epoch, RequestId, RequestToken, Time};

use super::presync::PreSync;
use super::syncs::SyncFor;
use super::{Canary, ClientCore, IoFor, IoId, IoOp, Output};

/// One asking to drain. The id tells it from another for the same create: a late answer to the first is none to the second.
#[derive(Clone, Copy, Debug)]
pub(super) struct Advice {
    pub(super) token: RequestToken,
    pub(super) id: RequestId,
}

/// Whether writes are issued, and how far a drain is.
#[derive(Clone, Copy, Debug)]
pub(super) enum Stop {
    /// Nothing is attached yet.
    NotAttached,
    /// Writes are issued, grants are taken.
    Open,
    /// First syncs, so that the last is short: writes go on, braked; grants are thrown away unless the stop is put off.
    PreSync(PreSync),
    /// Nothing is issued; what is in flight returns.
    Draining { advice: Advice },
    /// Nothing is in flight; the last sync.
    FinalSync { advice: Advice, io: IoId },
    /// All is durable; the server is yet to hear of chunks that were raised.
    Telling { advice: Advice },
    /// Answered, or told at identification that an Advice will come: nothing is issued until the Resume.
    Stopped { answered: Option<RequestToken> },
}

impl Stop {
    pub(super) fn issues(self) -> bool {
        matches!(self, Self::Open) || self.presync().is_some_and(|presync| !presync.brake.is_on())
    }

    pub(super) fn presync(self) -> Option<PreSync> {
        match self {
            Self::PreSync(presync) => Some(presync),
            _ => None,
        }
    }

    /// Writes make so many bytes dirty.
    pub(super) fn charge(&mut self, bytes: u64) {
        if let Self::PreSync(presync) = self {
            presync.brake.on_written(bytes);
        }
    }

    /// Whether the server may believe that all is durable and said, or does so any moment.
    pub(super) fn may_have_answered(self) -> bool {
        matches!(self, Self::Telling { .. } | Self::Stopped { .. })
    }

    fn token(self) -> Option<RequestToken> {
        match self {
            Self::NotAttached | Self::Open => None,
            Self::PreSync(PreSync { advice, .. })
            | Self::Draining { advice }
            | Self::FinalSync { advice, .. }
            | Self::Telling { advice } => Some(advice.token),
            Self::Stopped { answered } => answered,
        }
    }

    pub(super) fn waiting(self) -> Option<&'static str> {
        match self {
            Self::NotAttached | Self::Open => None,
            Self::PreSync(_) | Self::Draining { .. } | Self::FinalSync { .. } | Self::Telling { .. } => {
                Some("snapshot in progress: flushing earlier writes")
            }
            Self::Stopped { .. } => Some("snapshot in progress: waiting for the server to resume writes"),
        }
    }
}

impl ClientCore {
    /// Whether grants count now.
    pub(super) fn may_take_grants(&self) -> bool {
        matches!(self.stop, Stop::Open) || self.stop.presync().is_some_and(PreSync::has_said_presyncing)
    }

    pub(super) fn on_advice(&mut self, now: Time, advice: Advice, out: &mut Vec<Output>) {
        if !self.is_writer() || self.end.is_some() || self.release.is_sent() {
            return;
        }
        self.ask_writes_again();
        if self.answers_at_once(advice.token) {
            return self.answer(advice, out);
        }
        self.stop = match self.stop {
            Stop::Open if self.config.canaries.breaks(Canary::DrainWithoutSync) => Stop::Draining { advice },
            Stop::Open => self.begin_presync(now, advice, out),
            Stop::PreSync(presync) => presync.advised_anew(advice),
            _ => Stop::Draining { advice },
        };
    }

    /// Never, but for the tests of the tests.
    fn answers_at_once(&self, token: RequestToken) -> bool {
        let known = self.config.canaries.breaks(Canary::AdviceNotAnew) && self.answered == Some(token);
        known || self.config.canaries.breaks(Canary::AdviceWithoutDrain)
    }

    pub(super) fn go_on_draining(&mut self, out: &mut Vec<Output>) {
        if let Stop::Telling { advice } = self.stop
            && self.is_all_said()
            && !self.is_read_over_move()
            && self.end.is_none()
        {
            return self.answer(advice, out);
        }
        let Stop::Draining { advice } = self.stop else { return };
        if !self.nothing_in_flight() || self.end.is_some() {
            return;
        }
        if self.config.canaries.breaks(Canary::DrainWithoutSync) {
            return self.answer(advice, out);
        }
        let io = self.start_io(IoFor::Sync(SyncFor::FinalSync), IoOp::SYNC, out);
        self.stop = Stop::FinalSync { advice, io };
    }

    pub(super) fn on_final_sync(&mut self, io: IoId) {
        if let Stop::FinalSync { advice, io: mine } = self.stop
            && io == mine
        {
            self.stop = Stop::Telling { advice };
        }
    }

    /// Everything issued before is durable: forget what is writable, then say so, on the connection of the Advice (a
    /// broken one ends the drain, see [`Self::on_drain_broken`]).
    fn answer(&mut self, advice: Advice, out: &mut Vec<Output>) {
        let Advice { token, id } = advice;
        self.stop = Stop::Stopped { answered: Some(token) };
        self.forget_unique();
        self.answered = Some(token);
        self.send_as(id, ToServer::SnapshotAdviceOk { advice: token }, out);
    }

    pub(super) fn forget_unique(&mut self) {
        if !self.config.canaries.breaks(Canary::KeepUniqueOverAdvice) {
            self.unique.clear();
            self.all_unique = false;
        }
    }

    /// The create is over, either way, or put off. One that is not the last Advice's came too late and changes nothing.
    pub(super) fn on_resume(
        &mut self,
        advice: RequestToken,
        epoch: Epoch,
        all_unique: bool,
        out: &mut Vec<Output>,
    ) {
        if self.is_writer() && self.stop.token().is_none_or(|mine| mine == advice) {
            self.enter_epoch(epoch, all_unique, out);
            self.open_writes();
        }
    }

    /// An Advice will come on this new connection. Writes that went on without one go on until then.
    pub(super) fn await_advice(&mut self) {
        if !matches!(self.stop, Stop::Open) {
            self.stop = Stop::Stopped { answered: None };
        }
    }

    pub(super) fn open_writes(&mut self) {
        self.stop = Stop::Open;
        self.ask_writes_again();
        self.open_reads();
    }

    /// The Advice will not be answered, its connection is gone; the next identification says how to go on. Writes that
    /// were not stopped yet go on meanwhile.
    pub(super) fn on_drain_broken(&mut self) {
        if let Some(presync) = self.stop.presync().filter(|presync| presync.has_said_presyncing()) {
            self.hung_up = Some((self.term, presync.advice.token));
        }
        self.stop = match self.stop {
            Stop::PreSync(_) => Stop::Open,
            Stop::Draining { .. } | Stop::FinalSync { .. } | Stop::Telling { .. } => {
                Stop::Stopped { answered: None }
            }
            unchanged => unchanged,
        };
    }
}
