//! Carries the core's requests to lockd, one at a time. A session exists only while there are requests.

use std::net::SocketAddr;
use std::time::Duration;

use csnap_lockd::client::shell::LockSession;
use csnap_lockd::client::{ClientConfig, ClientEvent, Identity, LockClient, Lockds};
use csnap_proto::message::lock::{KeyOp, LockOp, LockReply};
use csnap_proto::{Name, Secret, SessionId};
use csnap_transport::Tls;
use csnap_transport::os::draw;
use tokio::sync::{mpsc, watch};
use tokio::time::timeout;

use super::incoming::Event;
use crate::core::Input;

/// The session holds nothing. Its lease only sets how soon a lockd that has fallen silent is given up: after a third of it.
const LEASE_MS: u64 = 1500;
const RENEW_MS: u64 = 250;

/// As long as the core waits.
const ANSWER_WITHIN: Duration = Duration::from_secs(2);

/// Longer than the leader's pause between two requests.
const UNUSED_AFTER: Duration = Duration::from_secs(5);

/// The value of `lockd` in the store's file, as it changes.
pub type LockdAddresses = watch::Receiver<Vec<SocketAddr>>;

/// The core's last request, with its id. It has given up any earlier one.
pub(super) type Request = Option<(u64, KeyOp)>;

pub(super) async fn carry(
    node: Name,
    tls: Option<Tls>,
    addresses: LockdAddresses,
    mut requests: watch::Receiver<Request>,
    events: mpsc::Sender<Event>,
) {
    let mut session = None;
    loop {
        match timeout(UNUSED_AFTER, requests.changed()).await {
            Ok(Ok(())) => {}
            Ok(Err(_)) => return,
            Err(_) => {
                session = None;
                continue;
            }
        }
        let Some((id, op)) = requests.borrow_and_update().clone() else { continue };
        let (open, mut news) = session.take().unwrap_or_else(|| open(&node, tls.clone(), &addresses));
        while news.try_recv().is_ok() {}
        let reply = match timeout(ANSWER_WITHIN, open.operate(LockOp::Key(op))).await {
            Ok(Ok(LockReply::Key(reply))) => Some(reply),
            _ => None,
        };
        session = reply.is_some().then_some((open, news));
        let _ = events.send(Event::Input(Input::Lockd { id, reply }, None)).await;
    }
}

/// Any group of lockds at these addresses will do: one that has begun anew lacks the key, which permits nothing.
fn open(
    node: &Name,
    tls: Option<Tls>,
    addresses: &LockdAddresses,
) -> (LockSession, mpsc::Receiver<ClientEvent>) {
    let config = ClientConfig { node: node.clone(), lease_ms: LEASE_MS, renew_ms: RENEW_MS };
    let identity = Identity { session: SessionId(draw()), secret: Secret(draw()) };
    let lockds = Lockds::new(addresses.borrow().iter().copied().map(Into::into).collect(), tls);
    LockSession::spawn(LockClient::new(config, identity, Vec::new()), lockds)
}
