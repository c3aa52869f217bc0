//! Asks the receiver of a stream to make way when another client wants its volume. The receiver parks its data, and resumes later.

use std::time::Duration;

use csnap_proto::message::operate::{Refusal, RefusalKind};
use csnap_proto::message::volume::{Attach, FromServer, Identify};
use csnap_proto::{InstanceId, RequestId, VolumeId};

use super::Access;
use crate::core::{Outcome, Turn};

/// A receiver gets this long to sync and park its data. After that, those who want its volume are refused.
const PARK_WITHIN: Duration = Duration::from_secs(10);

/// A client that was told to wait asks again well within this.
const ASKS_AGAIN_WITHIN: Duration = Duration::from_secs(2);

impl Access {
    pub(super) fn make_receiver_park(&mut self, turn: &mut Turn, identify: &Identify) -> Outcome<()> {
        let (Attach::Writer(name) | Attach::InTurn(name) | Attach::Multi(name)) = &identify.attach else {
            return Ok(());
        };
        match turn.volume_id(name) {
            Ok(volume) if turn.state().session(identify.session).is_none() => {
                self.check_not_receiving(turn, volume, identify.instance, true)
            }
            _ => Ok(()),
        }
    }

    /// The process `asker` wants the volume. While its receiver is parking, or its receive is being undone, `asker` must ask again.
    /// Another receiver does not `interrupt` a running one, because the two would take turns for ever.
    pub(crate) fn check_not_receiving(
        &mut self,
        turn: &mut Turn,
        volume: VolumeId,
        asker: InstanceId,
        interrupts: bool,
    ) -> Outcome<()> {
        let Some((of, restoring)) = turn.state().volume(volume).and_then(|of| Some((of, of.restoring?)))
        else {
            return Ok(());
        };
        let is_own = turn.state().session(restoring.by).is_some_and(|by| by.instance == asker);
        let receiver = turn.state().writer_of(volume).and_then(|it| self.connection_of(it.id));
        if !restoring.is_receive()
            || !of.is_settled(restoring.to)
            || is_own
            || receiver.is_some() && !interrupts
        {
            return Ok(());
        }
        let refusal = Refusal { kind: RefusalKind::Later, ..turn.restoring(of) };
        self.asked_to_park.retain(|_, (_, last)| turn.now() < last.after(ASKS_AGAIN_WITHIN));
        let (first, last) = self.asked_to_park.entry(volume).or_insert((turn.now(), turn.now()));
        *last = turn.now();
        if turn.now() >= first.after(PARK_WITHIN) {
            return Ok(());
        }
        if let Some(conn) = receiver {
            turn.send(conn, RequestId(0), FromServer::Wanted);
        }
        Err(refusal)
    }

    pub(crate) fn on_receive_begun(&mut self, volume: VolumeId) {
        self.asked_to_park.remove(&volume);
    }
}
