//! Runs a daemon on one thread.

use std::pin::Pin;

use tokio::runtime::Runtime;

/// Like [`Runtime::block_on`], but not generic. That function contains the scheduler's whole loop, which would otherwise be compiled in
/// the caller's crate, without optimisation.
#[inline(never)]
pub fn block_on(runtime: &Runtime, daemon: Pin<&mut dyn Future<Output = ()>>) {
    runtime.block_on(daemon);
}

/// A runtime for the calling thread, with I/O and timers.
///
/// # Errors
/// The process is out of file descriptors.
pub fn new() -> std::io::Result<Runtime> {
    tokio::runtime::Builder::new_current_thread().enable_all().build()
}
