//! Volumes that their exporters lend to an operator, who copies a snapshot back ([`super::restore`]): guests wait, and stay connected.
//!
//! The lender gives its session back as any writer does, and attaches anew when the rollback is over. So there is one writer at any
//! moment. This only keeps others from coming in between; a new server learns it again when the lender asks next.

use std::time::Duration;

use csnap_proto::message::operate::{OperatorReply, Refusal, RefusalKind};
use csnap_proto::message::volume::{Attach, FromServer, Identify};
use csnap_proto::{InstanceId, RequestId, Target, Time, VolumeId};

use super::{ByVolume, ServerCore};
use crate::state::{Attached, Volume};

/// So long a volume is kept for the operator or the lender who asked for it last: both ask several times a second.
const PATIENCE: Duration = Duration::from_secs(1);

/// See the module.
#[derive(Debug, Default)]
pub(super) struct Loans(ByVolume<Loan>);

#[derive(Clone, Copy, Debug)]
struct Loan {
    lender: InstanceId,
    next: Next,
    until: Time,
}

/// Whose turn it is.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Next {
    Operator,
    Lender,
}

impl Loans {
    fn keep(&mut self, volume: VolumeId, lender: InstanceId, next: Next, now: Time) {
        self.0.retain(|_, loan| now < loan.until);
        self.0.insert(volume, Loan { lender, next, until: now.after(PATIENCE) });
    }

    fn get(&self, volume: VolumeId, now: Time) -> Option<Loan> {
        self.0.get(&volume).copied().filter(|loan| now < loan.until)
    }

    /// If the volume is lent, it is that one's turn now.
    fn pass(&mut self, volume: VolumeId, next: Next, now: Time) {
        if let Some(loan) = self.get(volume, now) {
            self.keep(volume, loan.lender, next, now);
        }
    }

    /// The rollback is over.
    pub(super) fn on_restored(&mut self, volume: VolumeId, now: Time) {
        self.pass(volume, Next::Lender, now);
    }

    /// That process has the volume now.
    pub(super) fn on_attached(&mut self, volume: VolumeId, instance: InstanceId) {
        if self.0.get(&volume).is_some_and(|loan| loan.lender == instance) {
            self.0.remove(&volume);
        }
    }
}

impl ServerCore {
    /// Asks the writer for its volume, if it is there and has it alone. Any other one is a reason to refuse the rollback itself.
    pub(super) fn borrow_volume(&mut self, target: &Target) -> Result<OperatorReply, Refusal> {
        let (volume, to) = self.snapshot_id(target)?;
        let of = self.state.volume(volume).expect("just looked up");
        let Some(writer) = self.state.writer_of(volume) else {
            self.loans.pass(volume, Next::Operator, self.now);
            return Ok(OperatorReply::Done);
        };
        let may_lend =
            writer.attached == Attached::Writer(volume) && self.keeps(writer) && of.restoring.is_none();
        let Some(conn) = self.connections.of_session(writer.id).filter(|_| may_lend) else {
            return Ok(OperatorReply::Done);
        };
        self.check_size_stays(of, to)?;
        self.loans.keep(volume, writer.instance, Next::Operator, self.now);
        self.send(conn, RequestId(0), FromServer::Wanted);
        Ok(OperatorReply::Asked)
    }

    /// Refuses whoever comes out of turn. During the rollback itself [`Self::check_restored`] does.
    pub(super) fn check_not_lent(&self, of: &Volume, identify: &Identify) -> Result<(), Refusal> {
        let loan = self.loans.get(of.id, self.now).filter(|_| of.restoring.is_none());
        if loan.is_none_or(|loan| (loan.next, loan.lender) == (Next::Lender, identify.instance)) {
            return Ok(());
        }
        let reason = format!("{} is attached, and was lent for a rollback; try again", of.name);
        Err(Refusal::new(RefusalKind::Busy, reason))
    }

    /// A lender could not have its volume back: it is next, when the rollback is over.
    pub(super) fn on_lender_refused(&mut self, identify: &Identify) {
        if let Attach::Lent(volume) = identify.attach
            && self.state.volume(volume).is_some_and(|of| of.restoring.is_some())
        {
            self.loans.keep(volume, identify.instance, Next::Lender, self.now);
        }
    }
}
