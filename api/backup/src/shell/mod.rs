//! The real object stores, and the real host.

mod cache;
mod directory;
mod s3;

use std::time::SystemTime;

use futures_util::future::BoxFuture;
use tokio::task::JoinSet;

pub use self::cache::CacheDirectory;
pub use self::directory::Directory;
pub use self::s3::{Credentials, S3, S3Options};
use crate::Host;

/// This machine, and the current tokio runtime.
#[derive(Clone, Copy, Debug)]
pub struct System;

impl Host for System {
    #[expect(clippy::disallowed_methods, reason = "backups are dated by the wall clock")]
    fn now_ms(&self) -> u64 {
        millis(SystemTime::now())
    }

    fn fill(&self, bytes: &mut [u8]) {
        getrandom::fill(bytes).expect("the kernel has random bytes");
    }

    fn spawn(&self, work: BoxFuture<'static, ()>) -> BoxFuture<'static, ()> {
        // The set aborts its task when it is dropped.
        let mut task = JoinSet::new();
        task.spawn(work);
        Box::pin(async move {
            match task.join_next().await {
                Some(Err(error)) if error.is_panic() => std::panic::resume_unwind(error.into_panic()),
                // The runtime is shutting down.
                Some(Err(_)) => std::future::pending().await,
                _ => {}
            }
        })
    }
}

/// Since 1970.
#[must_use]
pub fn millis(time: SystemTime) -> u64 {
    time.duration_since(SystemTime::UNIX_EPOCH).unwrap_or_default().as_millis().try_into().unwrap_or(u64::MAX)
}
