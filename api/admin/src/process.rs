//! The start and the end of a daemon, and the lines that long work has for the operator.

use std::fmt::Display;
use std::sync::OnceLock;

use anyhow::Context;
use tokio::signal::unix::{SignalKind, signal};

static NOTICES: OnceLock<fn(&dyn Display)> = OnceLock::new();

/// Says where [`notice`] goes. Only the first call counts.
pub fn on_notice(handler: fn(&dyn Display)) {
    let _ = NOTICES.set(handler);
}

/// Tells the operator something that is not a result.
pub fn notice(text: impl Display) {
    NOTICES.get().inspect(|handler| handler(&text));
}

pub fn block_on(daemon: impl Future<Output = anyhow::Result<()>>) -> anyhow::Result<()> {
    let runtime = csnap_transport::runtime::new().context("cannot start")?;
    let mut result = Ok(());
    csnap_transport::runtime::block_on(&runtime, std::pin::pin!(async { result = daemon.await }));
    runtime.shutdown_background();
    result
}

/// Tells systemd that the daemon is ready when it begins to wait for `shutdown`: by then its sockets listen.
pub async fn ready_until(shutdown: impl Future<Output = ()>) {
    if let Err(error) = sd_notify::notify(&[sd_notify::NotifyState::Ready]) {
        tracing::warn!("cannot notify systemd: {error}");
    }
    shutdown.await;
}

/// Done at the first SIGTERM or SIGINT.
pub fn shutdown() -> anyhow::Result<impl Future<Output = ()>> {
    let mut terminate = signal(SignalKind::terminate())?;
    let mut interrupt = signal(SignalKind::interrupt())?;
    Ok(async move {
        tokio::select! {
            _ = terminate.recv() => {}
            _ = interrupt.recv() => {}
        }
    })
}

/// Starts work that may block on a pipe for ever. A blocking task of the runtime would keep the runtime from shutting down.
pub fn on_thread<T: Send + 'static>(
    work: impl FnOnce() -> T + Send + 'static,
) -> tokio::sync::oneshot::Receiver<T> {
    let (done, result) = tokio::sync::oneshot::channel();
    std::thread::spawn(move || drop(done.send(work())));
    result
}
