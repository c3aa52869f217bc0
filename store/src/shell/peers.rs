//! Connections to the other stores. Each store sends on its own connections and receives on theirs. What cannot be sent is dropped.

use std::collections::BTreeMap;
use std::net::SocketAddr;

use std::sync::Arc;
use std::time::Duration;

use csnap_storage::replicated::frame::Frames;
use csnap_storage::replicated::protocol::Party;
use csnap_storage::replicated::wire;
use csnap_transport::{Tls, Unreached, relay};
use tokio::sync::{OwnedSemaphorePermit, Semaphore, mpsc};
use tokio::task::spawn_local;
use tokio::time::{Instant, sleep, timeout};
use tracing::warn;

use super::incoming::Event;
use crate::core::Input;
use crate::message::{Body, Envelope};

/// The most that waits for one store. Raft's appends and a round of a resync fit.
const QUEUE_BYTES: usize = 16 << 20;

/// A connection that takes nothing for this long is given up, and so is one whose store has stopped reporting.
const PATIENCE: Duration = Duration::from_secs(2);

const DIAL_AGAIN: Duration = Duration::from_millis(50);

/// Larger than a jumbo frame.
static PROBE: [u8; 12 << 10] = [0; _];

const PROBE_EVERY: Duration = Duration::from_millis(500);

type Queued = (Frames, OwnedSemaphorePermit);

struct Peer {
    queue: mpsc::UnboundedSender<Queued>,
    room: Arc<Semaphore>,
    unsent: Frames,
    /// When it last reported; or when the connection was begun.
    heard: Instant,
}

pub(super) struct Peers {
    tls: Option<Tls>,
    events: mpsc::Sender<Event>,
    peers: BTreeMap<SocketAddr, Peer>,
}

impl Peers {
    pub(super) fn new(tls: Option<Tls>, events: mpsc::Sender<Event>) -> Self {
        Self { tls, events, peers: BTreeMap::new() }
    }

    /// TCP would go on for minutes with a connection that a partition has broken, and retry ever more rarely. So a connection to a
    /// store that has fallen silent is made anew.
    pub(super) fn on_message(&mut self, envelope: &Envelope) {
        if let Some(report) = envelope.body.report() {
            self.peers.entry(report.replica.address).and_modify(|peer| peer.heard = Instant::now());
        }
    }

    pub(super) fn push(&mut self, to: SocketAddr, envelope: Envelope) {
        let peer = self.peers.entry(to).or_insert_with(|| {
            let (queue, frames) = mpsc::unbounded_channel();
            spawn_local(carry(to, self.tls.clone(), frames, self.events.clone()));
            Peer {
                queue,
                room: Semaphore::new(QUEUE_BYTES).into(),
                unsent: Frames::default(),
                heard: Instant::now(),
            }
        });
        peer.unsent.push(&envelope);
    }

    pub(super) fn flush(&mut self) {
        let now = Instant::now();
        self.peers.retain(|address, peer| {
            if !peer.unsent.is_empty() {
                let frames = std::mem::take(&mut peer.unsent);
                // A state may be larger than the whole queue.
                let bytes = u32::try_from(frames.len().min(QUEUE_BYTES / 2)).expect("it is bounded");
                match Arc::clone(&peer.room).try_acquire_many_owned(bytes) {
                    Ok(room) => drop(peer.queue.send((frames, room))),
                    Err(_) => drop(self.events.try_send(Event::Input(Input::Unreachable(*address), None))),
                }
            }
            now < peer.heard + PATIENCE
        });
    }
}

/// A message that every store ignores, because it has no sender. Heartbeats wait behind it in the stream. So a link that cannot carry
/// writes, such as one with a wrong MTU, carries no heartbeats either, and the stores treat it as down.
fn probe() -> Frames {
    let mut frames = Frames::default();
    frames.push(&Envelope { group: 0, from: 0, body: Body::State(bytes::Bytes::from_static(&PROBE)) });
    frames
}

/// Ends when the queue is dropped.
async fn carry(
    to: SocketAddr,
    tls: Option<Tls>,
    mut queue: mpsc::UnboundedReceiver<Queued>,

    events: mpsc::Sender<Event>,
) {
    while !queue.is_closed() {
        match timeout(PATIENCE / 2, wire::connect(to, tls.as_ref(), Party::Peer)).await {
            Ok(Ok((mut reader, mut writer))) => {
                let write = async {
                    let mut probe_at = Instant::now();
                    while let Some((frames, _room)) = queue.recv().await {
                        if Instant::now() >= probe_at {
                            probe_at = Instant::now() + PROBE_EVERY;
                            writer.write_frames(probe(), PATIENCE).await.ok()?;
                        }
                        writer.write_frames(frames, PATIENCE).await.ok()?;
                    }
                    Some(())
                };
                let peer = reader.peer_address();
                tokio::select! {
                    _ = write => {}
                    () = relay::until_hung(peer, to, tls.as_ref()) => {
                        warn!("the host that relays to the store at {to} does not answer");
                    }
                    // It sends nothing here, so this is the connection's end.
                    _ = reader.next::<()>(0) => {}
                }
            }
            Ok(Err(Unreached::Refused(why))) => {
                warn!("the store at {to}: {why}");
                sleep(PATIENCE).await;
            }
            _ => sleep(DIAL_AGAIN).await,
        }
        while queue.try_recv().is_ok() {}
        let _ = events.send(Event::Input(Input::Unreachable(to), None)).await;
    }
}
