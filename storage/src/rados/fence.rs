//! Fencing by Ceph's blocklist. The object `clients` says which session each registered process has.

use std::collections::BTreeSet;
use std::sync::Mutex;

use rustix::io::Errno;

use super::blocklist::Lifetime;
use super::operation::{Keys, Objects, Step};
use super::{Outcome, error, lock, unless};
use crate::{Fate, Run};

pub(super) const OBJECT: &str = "clients";

/// A lost process can write again when its entry expires, so that takes ten years. Five are enough for a fence that is repeated.
const LOST: Lifetime = Lifetime { seconds: 10 * 365 * 86_400, seconds_min: 5 * 365 * 86_400 };

/// Of a dead process, only what it has sent already is left to refuse. Linux and the OSDs give up on a connection within half an hour.
const DEAD: Lifetime = Lifetime { seconds: 86_400, seconds_min: 1800 };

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
    pub(super) async fn fence(&self, run: Run, fate: Fate) -> crate::Result<()> {
        let [session, lost] = keys_of(run);
        let failed = |errno| error(OBJECT, "fence", errno);
        let found = unless(Errno::NOENT, self.read(OBJECT, (0, 0), Keys::These(&[&session, &lost])).await)
            .map_err(failed)?
            .unwrap_or_default()
            .values;
        let Some(client) = found.get(&session) else { return Ok(()) };
        match fate {
            Fate::Lost => {
                self.change(OBJECT, &[Step::Set(lost, String::new())]).await.map_err(failed)?;
                return self.connection.blocklist(client, LOST).await;
            }
            Fate::Dead => self.connection.blocklist(client, DEAD).await?,
            Fate::Finished => {}
        }
        // Tells an administrator which of the ten-year entries may be removed.
        let exited = found.contains_key(&lost).then(|| Step::Set(format!("exited/{client}"), String::new()));
        let steps: Vec<_> = exited.into_iter().chain([Step::Unset(session), Step::Unset(lost)]).collect();
        self.change(OBJECT, &steps).await.map_err(failed)
    }
}
