//! Progress and warnings of operations.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

/// What an operation reports while it runs. See [`Cluster::on_event`](crate::Cluster::on_event).
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum Event<'a> {
    /// A phase that reads or copies data has begun or advanced. An operation may have several phases.
    #[non_exhaustive]
    Progress {
        /// Done so far in this phase.
        done_bytes: u64,
        /// The length of this phase.
        total_bytes: u64,
    },
    /// That phase has ended, successfully or not.
    ProgressEnded,
    /// Why the operation or a guest is waiting. Of interest only while the operation runs.
    Waiting(&'a str),
    /// A side effect or a risk that the user should know of.
    Notice(&'a str),
}

/// The caller's event handler.
#[derive(Clone, derive_more::Debug)]
#[debug("Events")]
pub(crate) struct Events(pub(crate) Arc<dyn Fn(Event<'_>) + Send + Sync>);

impl Default for Events {
    fn default() -> Self {
        Self(Arc::new(|_| {}))
    }
}

impl Events {
    pub(crate) fn notice(&self, text: &str) {
        self.0(Event::Notice(text));
    }

    pub(crate) fn waiting(&self, text: &str) {
        self.0(Event::Waiting(text));
    }

    pub(crate) fn progress(&self, total_bytes: u64) -> Progress {
        let progress = Progress { events: self.clone(), done_bytes: AtomicU64::new(0), total_bytes };
        progress.advance(0);
        progress
    }
}

/// One phase of an operation. It ends when this is dropped.
pub(crate) struct Progress {
    events: Events,
    done_bytes: AtomicU64,
    total_bytes: u64,
}

impl Progress {
    pub(crate) fn advance(&self, bytes: u64) {
        let done_bytes = (self.done_bytes.fetch_add(bytes, Ordering::Relaxed) + bytes).min(self.total_bytes);
        self.events.0(Event::Progress { done_bytes, total_bytes: self.total_bytes });
    }

    pub(crate) fn advance_to(&self, done_bytes: u64) {
        self.done_bytes.store(done_bytes, Ordering::Relaxed);
        self.advance(0);
    }
}

impl Drop for Progress {
    fn drop(&mut self) {
        self.events.0(Event::ProgressEnded);
    }
}
