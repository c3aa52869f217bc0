//! The syncs of a drain that run while the guest goes on, so that the last one, for which it stands still, is short.
//!
//! Mostly there is one, and the stop follows it. A guest that has not flushed for long may have left seconds of work, though: then
//! the server is told to wait (Presyncing), and lets other guests go on that stand still for the same snapshot. Syncs follow each
//! other, each of what was written during the one before, as the rounds of a live migration do, until one is short (Presynced).
//!
//! Invariants: none of this makes a snapshot right, the last sync alone does; who has said Presyncing does not stop before he is
//! advised again.

use std::time::Duration;

use csnap_proto::Time;
use csnap_proto::message::volume::ToServer;

use super::brake::Brake;
use super::drain::{Advice, Stop};
use super::syncs::SyncFor;
use super::{ClientCore, IoFor, IoId, IoOp, Output};

/// A sync of this length is one that a guest may stand still for.
const SHORT: Duration = Duration::from_millis(50);

/// See the module.
#[derive(Clone, Copy, Debug)]
pub(super) struct PreSync {
    pub(super) advice: Advice,
    /// Since the youngest sync began, or Presynced was said.
    pub(super) brake: Brake,
    /// The sync that runs.
    io: Option<IoId>,
    said: Said,
    /// No, if this server hung up when this create was put off before: it may not know the message.
    may_say_presyncing: bool,
}

/// What the server was told in answer to the Advice.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Said {
    Nothing,
    /// With how long the sync before the youngest took.
    Presyncing(Duration),
    /// Others may not be that far: until the next Advice, what the guest writes is synced as it comes.
    Presynced,
}

impl PreSync {
    /// The stop is not near: writes must not wait for it.
    pub(super) fn has_said_presyncing(self) -> bool {
        self.said != Said::Nothing
    }

    /// How it goes on when the server asks again.
    pub(super) fn advised_anew(self, advice: Advice) -> Stop {
        match self.said {
            Said::Presynced => Stop::Draining { advice },
            Said::Nothing | Said::Presyncing(_) => {
                Stop::PreSync(Self { advice, said: Said::Nothing, ..self })
            }
        }
    }

    /// When time alone changes something.
    pub(super) fn deadline(self) -> Option<Time> {
        self.brake.deadline().into_iter().chain(self.long_at()).min()
    }

    /// When the server is to be told to wait, unless it was.
    fn long_at(self) -> Option<Time> {
        (self.said == Said::Nothing && self.may_say_presyncing).then(|| self.brake.began().after(SHORT))
    }
}

impl ClientCore {
    pub(super) fn begin_presync(&mut self, now: Time, advice: Advice, out: &mut Vec<Output>) -> Stop {
        Stop::PreSync(self.presync(now, advice, Said::Nothing, out))
    }

    fn presync(&mut self, now: Time, advice: Advice, said: Said, out: &mut Vec<Output>) -> PreSync {
        let io = self.start_io(IoFor::Sync(SyncFor::PreSync), IoOp::HeadSync { in_pieces: true }, out);
        let may_say_presyncing = self.hung_up != Some((self.term, advice.token));
        PreSync { advice, brake: self.new_brake(now), io: Some(io), said, may_say_presyncing }
    }

    fn new_brake(&self, now: Time) -> Brake {
        Brake::new(now, self.writeback.medium_rate())
    }

    /// The attachment has a guest still.
    fn may_presync(&self) -> bool {
        self.end.is_none() && !self.release.begun()
    }

    pub(super) fn go_on_presyncing(&mut self, now: Time, out: &mut Vec<Output>) {
        let Stop::PreSync(mut presync) = self.stop else { return };
        let advice = presync.advice;
        presync.brake.on_time(now);
        if presync.long_at().is_some_and(|at| at <= now) {
            presync.said = Said::Presyncing(Duration::MAX);
            self.send_as(advice.id, ToServer::Presyncing { advice: advice.token }, out);
        } else if presync.io.is_none() && presync.brake.is_burst_spent() && self.may_presync() {
            presync = self.presync(now, advice, presync.said, out);
        }
        self.stop = Stop::PreSync(presync);
    }

    /// A sync has ended, well or not: one that failed has ended the attachment, and nobody is to be stopped for it.
    pub(super) fn on_presync_done(&mut self, now: Time, io: IoId, out: &mut Vec<Output>) {
        let Some(presync) = self.stop.presync().filter(|presync| presync.io == Some(io)) else { return };
        let (advice, took) = (presync.advice, now.since(presync.brake.began()));
        let ready = PreSync { io: None, said: Said::Presynced, ..presync };
        self.stop = match presync.said {
            Said::Nothing => Stop::Draining { advice },
            // On a medium that is slow whatever it has to write, they get no shorter.
            Said::Presyncing(before) if SHORT < took && took < before / 2 && self.may_presync() => {
                Stop::PreSync(self.presync(now, advice, Said::Presyncing(took), out))
            }
            Said::Presyncing(_) if self.end.is_none() => {
                self.send_as(advice.id, ToServer::Presynced { advice: advice.token }, out);
                Stop::PreSync(PreSync { brake: self.new_brake(now), ..ready })
            }
            Said::Presyncing(_) | Said::Presynced => Stop::PreSync(ready),
        };
    }
}
