//! What all calls share. Each other module adds its calls to [`Driver`].

use std::collections::BTreeSet;
use std::sync::Arc;

use csnap::{Cluster, Name, Target};
use parking_lot::Mutex;

use crate::error::{Result, fail};

/// The labels of the driver. They are stored data, so none may change its meaning.
pub(crate) mod label {
    /// The name in the create call. The driver lists and deletes only what has it.
    pub(crate) const NAME: &str = "kubernetes/name";
    /// The id of the volume or snapshot that a volume was cloned from.
    pub(crate) const SOURCE: &str = "kubernetes/source";
    /// The id of a snapshot's group.
    pub(crate) const GROUP: &str = "kubernetes/group";
    /// A snapshot that the driver took for itself. It goes with its volume at the latest.
    pub(crate) const TEMPORARY: &str = "kubernetes/temporary";
    /// A scheduled snapshot of a deleted volume. It goes once the volume's stand-in has left the trash.
    pub(crate) const DELETED: &str = "kubernetes/deleted";
    /// A volume that was blank when `mkfs` started, and that no pod has had since.
    pub(crate) const FORMATTING: &str = "kubernetes/formatting";
}

#[derive(Clone)]
pub(crate) struct Driver {
    pub(crate) cluster: Cluster,
    /// What the ids of its pool begin with. `None` until a request has named a pool.
    pub(crate) prefix: Option<String>,
    pub(crate) node_id: String,
    in_progress: Arc<Mutex<BTreeSet<Name>>>,
}

/// Keeps other calls off some volumes or snapshots until it is dropped.
#[must_use]
pub(crate) struct Turn<'a>(&'a Driver, BTreeSet<Name>);

impl Driver {
    pub(crate) fn new(cluster: Cluster, node_id: String) -> Self {
        Self { cluster, prefix: None, node_id, in_progress: Arc::default() }
    }

    pub(crate) fn in_pool(&self, cluster: Cluster, prefix: String) -> Self {
        Self { cluster, prefix: Some(prefix), ..self.clone() }
    }

    /// Refuses rather than waits, because a call that waited could run after its caller has changed its mind.
    pub(crate) fn begin<'a>(&self, names: impl IntoIterator<Item = &'a Name>) -> Result<Turn<'_>> {
        let (names, mut in_progress): (BTreeSet<_>, _) =
            (names.into_iter().cloned().collect(), self.in_progress.lock());
        if let Some(name) = names.intersection(&in_progress).next() {
            fail!(Aborted, "another call for {name} is in progress; if this lasts, see csnap health");
        }
        in_progress.extend(names.iter().cloned());
        Ok(Turn(self, names))
    }
}

impl Drop for Turn<'_> {
    fn drop(&mut self) {
        self.0.in_progress.lock().retain(|name| !self.1.contains(name));
    }
}

/// The volume itself, as opposed to its snapshots.
pub(crate) fn live(volume: &Name) -> Target {
    Target { volume: volume.clone(), snapshot: None }
}
