//! Connections to lockds of another group, which a lockspace moves to: this lockd is a client there.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::time::Duration;

use csnap_proto::Frame;
use csnap_proto::message::lock::ToLockd;
use csnap_transport::{Address, Stream, Tls, Unreached, frames};
use tokio::sync::mpsc;
use tokio::task::JoinHandle;
use tracing::warn;

use super::{Event, Events, greeting, socket};
use crate::core::spaces::mover::{CallId, Lost};
use crate::replicated::Input;

/// One that did not greet by then is given up; another one of its group is called.
const REACH_WITHIN: Duration = Duration::from_secs(2);

struct Call {
    to: SocketAddr,
    outgoing: mpsc::Sender<Frame<ToLockd>>,
    task: JoinHandle<()>,
}

impl Drop for Call {
    fn drop(&mut self) {
        self.task.abort();
    }
}

/// See the module.
pub(super) struct Calls {
    tls: Option<Tls>,
    events: Events,
    open: BTreeMap<CallId, Call>,
    /// What was logged last: attempts follow each other closely.
    last_error: String,
}

impl Calls {
    pub(super) fn new(tls: Option<Tls>, events: Events) -> Self {
        Self { tls, events, open: BTreeMap::new(), last_error: String::new() }
    }

    pub(super) fn call(&mut self, id: CallId, address: SocketAddr) {
        // The mover bounds the frames that it leaves unanswered.
        let (outgoing, queue) = mpsc::channel(tokio::sync::Semaphore::MAX_PERMITS);
        let (tls, events) = (self.tls.clone(), self.events.clone());
        let task = tokio::task::spawn_local(async move {
            let lost = match converse(id, address, tls.as_ref(), queue, &events).await {
                Unreached::Away(why) => Lost::Away(why),
                Unreached::Refused(why) => Lost::Refused(why),
            };
            let _ = events.send(Event::Called(Input::Lost(id, lost))).await;
        });
        self.open.insert(id, Call { to: address, outgoing, task });
    }

    pub(super) fn say(&self, id: CallId, frame: &Frame<ToLockd>) {
        if let Some(call) = self.open.get(&id) {
            let _ = call.outgoing.try_send(frame.clone());
        }
    }

    pub(super) fn hang_up(&mut self, id: CallId) {
        self.open.remove(&id);
    }

    /// It is gone by itself.
    pub(super) fn lost(&mut self, id: CallId, lost: &Lost) {
        let Some(Call { to, .. }) = self.open.remove(&id) else { return };
        let error = format!("lockspace migration: lockd at {to}: {lost}");
        if error != self.last_error {
            warn!("{error}");
            self.last_error = error;
        }
    }
}

/// A lockd of a group that is another cluster.
async fn reach(address: SocketAddr, tls: Option<&Tls>) -> Result<Stream, Unreached> {
    let mut stream = socket::dial(&Address::Tcp(address), tls).await?;
    greeting::greet_lockd(&mut stream, None).await?;
    Ok(stream)
}

/// Until the connection ends, and why it did.
async fn converse(
    id: CallId,
    address: SocketAddr,
    tls: Option<&Tls>,
    queue: mpsc::Receiver<Frame<ToLockd>>,
    events: &Events,
) -> Unreached {
    let stream = match tokio::time::timeout(REACH_WITHIN, reach(address, tls)).await {
        Ok(Ok(stream)) => stream,
        Ok(Err(unreached)) => return unreached,
        Err(_) => return Unreached::Away("timed out".to_owned()),
    };
    let _ = events.send(Event::Called(Input::Called(id))).await;
    let ended = frames::converse(stream, queue, events, |frame| Event::Called(Input::Heard(id, frame))).await;
    ended.map_or_else(Unreached::from, |()| Unreached::Away("it closed the connection".to_owned()))
}
