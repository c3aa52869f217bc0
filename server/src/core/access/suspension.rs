//! Suspends a volume's guests while an operator's process copies a snapshot back. The guests wait, and stay connected.
//!
//! The exporter opens a session as the volume's *lender*, releases the volume, and attaches it again after the rollback. So
//! there is one writer at any moment.
//!
//! While a volume has a lender, only the lender's process and the operator's may write it. The lender's session is journaled
//! and no timeout ends it, so a guest never continues on a disk that a third party has written.

use std::time::Duration;

use csnap_proto::message::operate::{OperatorReply, Refusal, RefusalKind};
use csnap_proto::message::volume::{Attach, FromServer, Identify};
use csnap_proto::{RequestId, Time, VolumeId};

use super::Access;
use crate::core::{ByVolume, Outcome, Turn};
use crate::state::{Attached, Session, Volume};

/// After an operator's request, the lender cannot take the volume back for this long. The rollback begins within milliseconds.
const WANTED_FOR: Duration = Duration::from_secs(1);

/// Until when an operator wants each volume. After a failover, the operator may have to ask again.
#[derive(Debug, Default)]
pub(super) struct Suspensions(ByVolume<Time>);

impl Suspensions {
    fn want(&mut self, volume: VolumeId, now: Time) {
        self.0.retain(|_, until| now < *until);
        self.0.insert(volume, now.after(WANTED_FOR));
    }

    fn is_wanted(&self, volume: VolumeId, now: Time) -> bool {
        self.0.get(&volume).is_some_and(|until| now < *until)
    }
}

impl Access {
    /// Asks a connected, exclusive writer to suspend the volume. Any other writer makes the rollback itself fail later.
    pub(crate) fn ask_to_suspend(&mut self, turn: &mut Turn, volume: VolumeId) -> OperatorReply {
        let of = turn.state().volume(volume).expect("the caller looked it up");
        let reply = match turn.state().writer_of(volume) {
            None if turn.state().lender_of(volume).is_some() => OperatorReply::Lent,
            Some(writer) if of.restoring.is_none() && writer.attached == Attached::Writer(volume) => {
                match self.connection_of(writer.id) {
                    Some(conn) if self.holds_exclusively(writer) => {
                        turn.send(conn, RequestId(0), FromServer::Wanted)
                    }
                    // The writer may still be reconnecting after a failover.
                    None if turn.now() < turn.began().after(WANTED_FOR) => {}
                    _ => return OperatorReply::Done,
                }
                OperatorReply::Asked
            }
            _ => return OperatorReply::Done,
        };
        self.suspensions.want(volume, turn.now());
        reply
    }

    /// Whether a process may become the lender of a volume.
    pub(super) fn admit_lender(
        &self,
        turn: &Turn,
        volume: VolumeId,
        identify: &Identify,
    ) -> Outcome<Attached> {
        let writer = turn.state().writer_of(volume).map(|writer| (writer.instance, writer.attached));
        if writer == Some((identify.instance, Attached::Writer(volume)))
            && turn.state().lender_of(volume).is_none()
        {
            return Ok(Attached::Lender(volume));
        }
        Err(Refusal::new(
            RefusalKind::Invalid,
            "only a volume's single writer can suspend it for a rollback, and only once at a time",
        ))
    }

    /// Refuses any writer but the lender, and the lender too while the rollback is about to begin. `check_restored`
    /// takes over during the rollback.
    pub(super) fn check_not_suspended(&self, turn: &Turn, of: &Volume, identify: &Identify) -> Outcome<()> {
        let takes_back = matches!(identify.attach, Attach::Lent(_));
        match turn.state().lender_of(of.id) {
            Some(lender) if takes_back && lender.instance == identify.instance => {
                if !self.suspensions.is_wanted(of.id, turn.now()) {
                    return Ok(());
                }
                Err(Refusal::new(RefusalKind::Busy, format!("{} is about to be rolled back", of.name)))
            }
            _ if takes_back => {
                let reason =
                    format!("{} is no longer reserved for this node, because the node was fenced", of.name);
                Err(Refusal::new(RefusalKind::Invalid, reason))
            }
            Some(lender) if of.restoring.is_none() => {
                Err(Refusal::new(RefusalKind::Busy, why_suspended(of, lender)))
            }
            Some(_) | None => Ok(()),
        }
    }

    pub(crate) fn on_rolled_back(&mut self, volume: VolumeId) {
        self.suspensions.0.remove(&volume);
    }
}

pub(crate) fn why_suspended(of: &Volume, lender: &Session) -> String {
    format!(
        "{} is suspended for a rollback or an exporter restart; the guest on node {} (pid {}) is waiting for it",
        of.name, lender.node, lender.pid
    )
}
