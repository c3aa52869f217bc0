//! Lets a thread that serves guests reach the stores by itself, and not through the session's thread.
//!
//! Such a thread sends its calls on the session's one connection to the leader, because changes have one order. It has a connection
//! of its own for local reads, which have none. Tasks of the thread do both, after its other tasks have run, so that calls go in batches.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::sync::{Arc, Weak};

use tokio::sync::Notify;

use super::Session;
use super::carrier::{Carrier, carry_local_reads};
use super::protocol::SessionId;

thread_local! {
    /// `None` on a thread that takes none. The tasks own them.
    static SHORTCUTS: RefCell<Option<BTreeMap<SessionId, Weak<Shortcut>>>> = const { RefCell::new(None) };
}

/// One thread's way to one pool.
pub(super) struct Shortcut {
    pub(super) local: Arc<Session>,
    /// The thread has a new call for the leader.
    pub(super) submitted: Notify,
}

/// From now on, the calling thread takes shortcuts. It must run a tokio runtime of its own, and never block on a storage.
#[doc(hidden)]
pub fn take_shortcuts() {
    SHORTCUTS.set(Some(BTreeMap::new()));
}

/// The shortcut of the calling thread, if it takes them.
pub(super) fn of(session: &Session) -> Option<Arc<Shortcut>> {
    let find = |shortcuts: &RefCell<Option<BTreeMap<_, _>>>| {
        let (mut shortcuts, carrier) = (shortcuts.borrow_mut(), session.carrier.get()?);
        shortcuts.as_mut()?.entry(session.id()).or_insert_with(|| start(session.id(), carrier)).upgrade()
    };
    SHORTCUTS.try_with(find).ok()?
}

fn start(id: SessionId, carrier: &Weak<Carrier>) -> Weak<Shortcut> {
    let (Some(carrier), Ok(runtime)) = (carrier.upgrade(), tokio::runtime::Handle::try_current()) else {
        return Weak::new();
    };
    let shortcut = Arc::new(Shortcut { local: Session::for_local_reads(id), submitted: Notify::new() });
    let (known, reader, address) =
        (Arc::downgrade(&shortcut), Arc::clone(&shortcut), carrier.local.subscribe());
    runtime.spawn(async move { carry_local_reads(&reader.local, address).await });
    runtime.spawn(async move {
        loop {
            shortcut.submitted.notified().await;
            carrier.send();
        }
    });
    known
}
