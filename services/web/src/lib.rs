//! `csnap web`: a read-only dashboard.
//!
//! `watch` looks at the cluster at its own pace, and keeps what it has last learnt. `http` answers from that, so the number of viewers
//! does not matter to the cluster, and the page outlasts an outage. The page itself is in `page/`, and needs no build step.
//!
//! This crate offers no API to other programs. They use the crate `csnap`.
#![allow(missing_docs, reason = "it is no API")]

mod access;
mod cache;
mod detail;
mod family;
mod history;
mod http;
mod overview;
mod rates;
mod volumes;
mod watch;

use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::time::SystemTime;

use anyhow::Context;
use csnap_admin::text::millis;
use tokio::net::TcpListener;

use self::access::Access;
use self::watch::Watch;

pub struct Options {
    pub listen: SocketAddr,
    /// Without one, each run has a new token.
    pub token_file: Option<PathBuf>,
    /// The certificate chain and its key.
    pub tls: Option<(PathBuf, PathBuf)>,
}

/// Calls `on_ready` with the page's address, and serves until the future is dropped.
pub async fn serve(
    dir: &Path,
    options: Options,
    on_ready: impl FnOnce(&str) -> anyhow::Result<()>,
) -> anyhow::Result<()> {
    let access = Access::new(&options)?;
    let listener = TcpListener::bind(options.listen).await;
    let listener = listener
        .with_context(|| format!("cannot listen on {}; choose another port with --listen", options.listen))?;
    on_ready(&access.url(listener.local_addr()?))?;
    let watch = Watch::new(dir);
    tokio::select! {
        never = Box::pin(watch.run()) => match never {},
        never = Box::pin(http::serve(listener, &access, &watch)) => match never {},
    }
}

#[expect(clippy::disallowed_methods, reason = "the page shows ages")]
fn now_ms() -> u64 {
    millis(SystemTime::now())
}
