//! The connection to lockd: made, fed and dropped as the client core says.

use std::net::SocketAddr;
use std::sync::Arc;

use csnap_lockd::client::{ClientInput, Lockds};
use csnap_proto::Frame;
use csnap_proto::message::lock::ToLockd;
use csnap_transport::frames;
use parking_lot::Mutex;
use tokio::sync::mpsc;
use tokio::task::JoinHandle;
use tracing::warn;

use super::{Event, Events};
use crate::config::NodeConfig;
use crate::core::Input;

/// Frames that wait to be sent; the client core has few outstanding.
const OUTGOING_MAX: usize = 2048;

struct Current {
    attempt: u64,
    outgoing: mpsc::Sender<Frame<ToLockd>>,
    task: JoinHandle<()>,
}

/// At most one connection at a time.
pub(super) struct Link {
    lockds: Lockds,
    /// Said after the error that lockd is of another cluster.
    cure: String,
    events: Events,
    current: Option<Current>,
    /// Why the last attempt failed; the same is not said again.
    last_error: Arc<Mutex<String>>,
}

impl Link {
    pub(super) fn new(lockds: Lockds, config: &NodeConfig, events: Events) -> Self {
        let change = match config.cluster {
            Some(_) => "change `cluster` in agent.toml".to_owned(),
            None => format!("delete {}", config.state.join("cluster").display()),
        };
        let cure = format!("; if lockd was recreated on purpose, {change} and restart the agent");
        Self { lockds, cure, events, current: None, last_error: Arc::default() }
    }

    /// Lockds are found there from now on: of another group, and another cluster.
    pub(super) fn move_to(&mut self, addresses: Vec<SocketAddr>) {
        self.lockds = self.lockds.moved_to(addresses);
    }

    /// To any lockd, rather to the one at `hint`.
    pub(super) fn connect(&mut self, attempt: u64, hint: Option<SocketAddr>) {
        self.drop_current();
        let (outgoing, queue) = mpsc::channel(OUTGOING_MAX);
        let (lockds, cure, events, last_error) =
            (self.lockds.clone(), self.cure.clone(), self.events.clone(), self.last_error.clone());
        let task = tokio::spawn(async move {
            if let Err(error) = converse(&lockds, attempt, hint, queue, &events).await {
                let mut error = error.to_string();
                if lockds.has_met_other_cluster() {
                    error += &cure;
                }
                if std::mem::replace(&mut *last_error.lock(), error.clone()) != error {
                    warn!("{error}");
                }
                error.truncate(error.floor_char_boundary(csnap_proto::message::local::FAILURE_BYTES_MAX));
                let _ = events.send(Event::Input(Input::LockdUnreached(error))).await;
            }
            let _ = events.send(Event::Input(Input::Lockd(ClientInput::Disconnected { attempt }))).await;
        });
        self.current = Some(Current { attempt, outgoing, task });
    }

    pub(super) fn disconnect(&mut self, attempt: u64) {
        if self.current.as_ref().is_some_and(|current| current.attempt == attempt) {
            self.drop_current();
        }
    }

    /// False when the connection is not there any more, or does not take it.
    pub(super) fn send(&self, attempt: u64, frame: &Frame<ToLockd>) -> bool {
        let current = self.current.as_ref().filter(|current| current.attempt == attempt);
        current.is_some_and(|current| current.outgoing.try_send(frame.clone()).is_ok())
    }

    fn drop_current(&mut self) {
        if let Some(current) = self.current.take() {
            current.task.abort();
        }
    }
}

async fn converse(
    lockds: &Lockds,
    attempt: u64,
    hint: Option<SocketAddr>,
    queue: mpsc::Receiver<Frame<ToLockd>>,
    events: &Events,
) -> anyhow::Result<()> {
    let stream = lockds.connect_any(attempt, hint).await.map_err(anyhow::Error::msg)?;
    let _ = events.send(Event::Input(Input::Lockd(ClientInput::Connected { attempt }))).await;
    // lockd closes the connection to send us to the leader.
    let received = |frame| Event::Input(Input::Lockd(ClientInput::Received { attempt, frame }));
    Ok(frames::converse(stream, queue, events, received).await?)
}
