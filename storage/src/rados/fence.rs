//! Fencing by Ceph's blocklist. The object `clients` says which session each registered process has.

use std::collections::BTreeSet;
use std::sync::Mutex;

use rustix::io::Errno;

use super::operation::{Keys, Objects, Step};
use super::{Outcome, lock, unless};
use crate::{Fate, Run};

pub(super) const OBJECT: &str = "clients";

/// A lost process can write again when its entry expires, so that takes ten years.
const LOST_SECONDS: u32 = 10 * 365 * 86_400;

/// Of a dead process, only what it has sent already is left to refuse.
const DEAD_SECONDS: u32 = 86_400;

/// The runs that this process has registered.
#[derive(Default)]
pub(super) struct Registered(Mutex<BTreeSet<Run>>);

/// The key of a run's session, and the key that says that the session is blocklisted as lost.
fn keys_of(run: Run) -> [String; 2] {
    ["session", "lost"].map(|kind| format!("{kind}/{:032x}", u128::from_be_bytes(run)))
}

impl Objects {
    pub(super) async fn register(&self, run: Run) -> Outcome<()> {
        if !lock(&self.connection.registered.0).contains(&run) {
            let [session, _] = keys_of(run);
            self.change(OBJECT, &[Step::Set(session, self.connection.own.clone())]).await?;
            lock(&self.connection.registered.0).insert(run);
        }
        Ok(())
    }

    /// A run that is not registered has never touched a volume, or is dead and was fenced before.
    pub(super) async fn fence(&self, run: Run, fate: Fate) -> Outcome<()> {
        let [session, lost] = keys_of(run);
        let found = unless(Errno::NOENT, self.read(OBJECT, (0, 0), Keys::These(&[&session, &lost])).await)?
            .unwrap_or_default()
            .values;
        let Some(client) = found.get(&session) else { return Ok(()) };
        if fate == Fate::Lost {
            self.change(OBJECT, &[Step::Set(lost, String::new())]).await?;
            return self.connection.blocklist(client, LOST_SECONDS).await;
        }
        if fate == Fate::Dead || found.contains_key(&lost) {
            self.connection.blocklist(client, DEAD_SECONDS).await?;
        }
        self.change(OBJECT, &[Step::Unset(session), Step::Unset(lost)]).await
    }
}
