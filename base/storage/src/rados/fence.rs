//! Fencing by Ceph's blocklist. The object `clients` says which session each registered process has.

use std::collections::BTreeSet;

use parking_lot::Mutex;
use rustix::io::Errno;

use super::blocklist::Lifetime;
use super::operation::{Keys, Objects, Step};
use super::{error, explained};
use crate::{Fate, Run, StorageError};

pub(super) const OBJECT: &str = "clients";

/// A lost process can write again when its entry expires, so that takes ten years. Five are enough for a fence that is repeated.
const LOST: Lifetime = Lifetime { seconds: 10 * 365 * 86_400, seconds_min: 5 * 365 * 86_400 };

/// Of a dead process, only what it has sent already is left to refuse. Linux and the OSDs give up on a connection within half an hour.
const DEAD: Lifetime = Lifetime { seconds: 86_400, seconds_min: 1800 };

/// The runs that this process has registered.
#[derive(Default)]
pub(super) struct Registered(Mutex<BTreeSet<Run>>);

/// The key of a run's session, and the keys that say why the session is blocklisted.
fn keys_of(run: Run) -> [String; 3] {
    ["session", "lost", "dead"].map(|kind| format!("{kind}/{:032x}", u128::from_be_bytes(run)))
}

/// Only a new pool gets the object. One that was made anew would lack the processes that still run, and fence nobody.
fn failure(what: &'static str, errno: Errno) -> StorageError {
    if errno != Errno::NOENT {
        return error(OBJECT, what, errno);
    }
    let why = "the object is missing, so no process can be fenced; stop all agents and exporters, and then run \
        rados --pool CEPH_POOL --namespace NAME create clients";
    explained(OBJECT, what, Errno::UCLEAN, why)
}

impl Objects {
    pub(super) async fn register(&self, run: Run) -> crate::Result<()> {
        if !self.connection.registered.0.lock().contains(&run) {
            let [session, ..] = keys_of(run);
            let steps = [Step::Exists, Step::Set(session, self.connection.own.clone())];
            self.change(OBJECT, &steps).await.map_err(|errno| failure("register", errno))?;
            self.connection.registered.0.lock().insert(run);
        }
        Ok(())
    }

    /// A run that is not registered has never touched a volume, or is dead and was fenced before.
    pub(super) async fn fence(&self, run: Run, fate: Fate) -> crate::Result<()> {
        let keys @ [session, lost, dead] = &keys_of(run);
        let failed = |errno| failure("fence", errno);
        let found =
            self.read(OBJECT, (0, 0), Keys::These(&[session, lost, dead])).await.map_err(failed)?.values;
        let Some(client) = found.get(session) else { return Ok(()) };
        let note = |key: &String| [Step::Exists, Step::Set(key.clone(), String::new())];
        match fate {
            Fate::Lost if !found.contains_key(dead) => {
                self.change(OBJECT, &note(lost)).await.map_err(failed)?;
                return self.connection.blocklist(client, LOST).await;
            }
            // If this fence is interrupted and the node is then lost, the next one must accept the short entry.
            Fate::Lost | Fate::Dead => {
                self.change(OBJECT, &note(dead)).await.map_err(failed)?;
                self.connection.blocklist(client, DEAD).await?;
            }
            Fate::Finished => {}
        }
        // Tells an administrator which of the ten-year entries may be removed.
        let exited = found.contains_key(lost).then(|| Step::Set(format!("exited/{client}"), String::new()));
        let steps: Vec<_> =
            [Step::Exists].into_iter().chain(exited).chain(keys.clone().map(Step::Unset)).collect();
        self.change(OBJECT, &steps).await.map_err(failed)
    }
}
