//! Runs a daemon on one thread.

use std::pin::Pin;

use tokio::runtime::Runtime;

/// Like [`Runtime::block_on`], but not generic. That function contains the scheduler's whole loop, which would otherwise be compiled in
/// the caller's crate, without optimisation.
#[inline(never)]
pub fn block_on(runtime: &Runtime, daemon: Pin<&mut dyn Future<Output = ()>>) {
    runtime.block_on(daemon);
}
