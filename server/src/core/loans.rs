//! Volumes that their exporters lend to an operator, who copies a snapshot back ([`super::restore`]): guests wait, and stay connected.
//!
//! The exporter opens a session as the volume's *lender*, releases the volume as any writer does, and attaches it anew when the rollback
//! is over. So there is one writer at any moment.
//!
//! Invariant: while a volume has a lender, nobody writes it but the lender's process and the operator who rolls it back. That session is
//! journaled and ends as all do, never by a timeout: a guest does not go on where a third one has written.

use std::time::Duration;

use csnap_proto::message::operate::{OperatorReply, Refusal, RefusalKind};
use csnap_proto::message::volume::{Attach, FromServer, Identify};
use csnap_proto::{RequestId, Target, Time, VolumeId};

use super::{ByVolume, ServerCore};
use crate::state::{Attached, Session, Volume};

/// So long after an operator asked for a volume its lender does not get it back: the rollback begins within milliseconds.
const PATIENCE: Duration = Duration::from_secs(1);

/// Until when operators want which volumes. Not known to the next server: then one may have to ask again.
#[derive(Debug, Default)]
pub(super) struct Borrowed(ByVolume<Time>);

impl Borrowed {
    fn want(&mut self, volume: VolumeId, now: Time) {
        self.0.retain(|_, until| now < *until);
        self.0.insert(volume, now.after(PATIENCE));
    }

    fn is_wanted(&self, volume: VolumeId, now: Time) -> bool {
        self.0.get(&volume).is_some_and(|until| now < *until)
    }

    /// The rollback is over.
    pub(super) fn on_restored(&mut self, volume: VolumeId) {
        self.0.remove(&volume);
    }
}

impl ServerCore {
    /// Asks the writer for its volume, if it is there and has it alone. Any other one is a reason to refuse the rollback itself.
    pub(super) fn borrow_volume(&mut self, target: &Target) -> Result<OperatorReply, Refusal> {
        let (volume, to) = self.snapshot_id(target)?;
        let of = self.state.volume(volume).expect("just looked up");
        self.check_size_stays(of, to)?;
        let reply = match self.state.writer_of(volume) {
            None if self.state.lender_of(volume).is_some() => OperatorReply::Lent,
            Some(writer) if of.restoring.is_none() && writer.attached == Attached::Writer(volume) => {
                match self.connections.of_session(writer.id) {
                    Some(conn) if self.keeps(writer) => self.send(conn, RequestId(0), FromServer::Wanted),
                    // It may be on its way from the server before this one.
                    None if self.now < self.began.after(PATIENCE) => {}
                    _ => return Ok(OperatorReply::Done),
                }
                OperatorReply::Asked
            }
            _ => return Ok(OperatorReply::Done),
        };
        self.borrowed.want(volume, self.now);
        Ok(reply)
    }

    /// Whether a process may become the lender of a volume.
    pub(super) fn admit_lender(&self, volume: VolumeId, identify: &Identify) -> Result<Attached, Refusal> {
        let writer = self.state.writer_of(volume).map(|writer| (writer.instance, writer.attached));
        if writer == Some((identify.instance, Attached::Writer(volume)))
            && self.state.lender_of(volume).is_none()
        {
            return Ok(Attached::Lender(volume));
        }
        Err(Refusal::new(
            RefusalKind::Invalid,
            "only a volume's single writer can suspend it for a rollback, and only once at a time",
        ))
    }

    /// Refuses a writer who comes out of turn. During the rollback itself [`Self::check_restored`] does.
    pub(super) fn check_not_lent(&self, of: &Volume, identify: &Identify) -> Result<(), Refusal> {
        let takes_back = matches!(identify.attach, Attach::Lent(_));
        match self.state.lender_of(of.id) {
            Some(lender) if takes_back && lender.instance == identify.instance => {
                if !self.borrowed.is_wanted(of.id, self.now) {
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
                Err(Refusal::new(RefusalKind::Busy, why_lent(of, lender)))
            }
            Some(_) | None => Ok(()),
        }
    }
}

/// For people.
pub(super) fn why_lent(of: &Volume, lender: &Session) -> String {
    format!(
        "{} is suspended for a rollback or an exporter restart; the guest on node {} (pid {}) is waiting for it",
        of.name, lender.node, lender.pid
    )
}
