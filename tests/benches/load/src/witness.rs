//! What others see of a lock of lockd: who has it.

use std::net::SocketAddr;

use csnap_proto::message::lock::{LockEvent, LockOp, LockReply, Watched};
use tokio::signal::unix::{SignalKind, signal};

use super::lockd::Lockd;
use super::{Seen, now_us, say};

/// Until it is told to end; its session ends with it.
pub(crate) async fn watch(addresses: &[SocketAddr], resource: &str) -> anyhow::Result<()> {
    let mut lockd = Lockd::open(addresses, resource)?;
    let reply = lockd.ask(LockOp::watch(Watched::Grants(resource.into()))).await?;
    anyhow::ensure!(!matches!(reply, LockReply::Invalid(_)), "watch: {reply:?}");
    say(&Seen::Ready)?;
    let mut told = signal(SignalKind::terminate())?;
    loop {
        let event = tokio::select! {
            event = lockd.event() => event?,
            _ = told.recv() => return lockd.close().await,
        };
        if let LockEvent::Held { row, .. } = event {
            say(&Seen::Held {
                at_us: now_us(),
                session: row.holder.session.map(|session| session.to_string()).unwrap_or_default(),
                mode: row.mode.map(|mode| format!("{mode:?}")).unwrap_or_default(),
                term: row.term.0,
            })?;
        }
    }
}
