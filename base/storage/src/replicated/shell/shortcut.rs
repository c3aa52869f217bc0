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
use crate::posix::Engine;

type Shortcuts = (Engine, BTreeMap<SessionId, Weak<Shortcut>>);

thread_local! {
    /// `None` on a thread that takes none. The tasks own them.
    static SHORTCUTS: RefCell<Option<Shortcuts>> = const { RefCell::new(None) };
}

/// One thread's way to one pool.
pub(super) struct Shortcut {
    pub(super) local: Arc<Session>,
    /// The thread has a new call for the leader.
    pub(super) submitted: Notify,
}

/// From now on, the calling thread takes shortcuts, and does direct reads on engines like `engine`. It must run a tokio runtime of its
/// own, and never block on a storage.
#[doc(hidden)]
pub fn take_shortcuts(engine: Engine) {
    SHORTCUTS.set(Some((engine, BTreeMap::new())));
}

/// The shortcut of the calling thread, if it takes them.
pub(super) fn of(session: &Session) -> Option<Arc<Shortcut>> {
    let find = |shortcuts: &RefCell<Option<Shortcuts>>| {
        let (mut shortcuts, carrier) = (shortcuts.borrow_mut(), session.carrier.get()?);
        let (engine, known) = shortcuts.as_mut()?;
        known.entry(session.id()).or_insert_with(|| start(session.id(), carrier, engine.clone())).upgrade()
    };
    SHORTCUTS.try_with(find).ok()?
}

fn start(id: SessionId, carrier: &Weak<Carrier>, engine: Engine) -> Weak<Shortcut> {
    let (Some(carrier), Ok(runtime)) = (carrier.upgrade(), tokio::runtime::Handle::try_current()) else {
        return Weak::new();
    };
    let shortcut = Arc::new(Shortcut { local: Session::for_local_reads(id), submitted: Notify::new() });
    let (known, reader, address) =
        (Arc::downgrade(&shortcut), Arc::clone(&shortcut), carrier.local.subscribe());
    runtime.spawn(async move { carry_local_reads(&reader.local, address, Some(engine)).await });
    runtime.spawn(async move {
        loop {
            shortcut.submitted.notified().await;
            carrier.send();
        }
    });
    known
}
