//! Whether this process has been fenced. A fence is for good, and concerns the whole process. Not part of the API.

use std::sync::OnceLock;
use std::sync::atomic::{AtomicBool, Ordering};

static BY_STORAGE: AtomicBool = AtomicBool::new(false);
static EXIT: OnceLock<fn() -> !> = OnceLock::new();

/// Whether a pool's storage refuses this process. Only a new process can use the pool again.
#[must_use]
pub fn by_storage() -> bool {
    BY_STORAGE.load(Ordering::SeqCst)
}

/// From now on, the thread that first learns of a fence calls `exit`, before any request can fail because of it.
pub fn exit_with(exit: fn() -> !) {
    if EXIT.set(exit).is_ok() && by_storage() {
        exit();
    }
}

/// The server has ended a session that this process still used.
pub fn on_session_ended() {
    if let Some(exit) = EXIT.get() {
        exit();
    }
}

pub(crate) fn on_refused_by_storage() {
    BY_STORAGE.store(true, Ordering::SeqCst);
    on_session_ended();
}
