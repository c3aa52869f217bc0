//! Known reasons why the requests of an export get no answer, for `csnap health`.

use std::collections::BTreeSet;
use std::sync::{Arc, Weak};

use csnap_proto::requests::Stall;
use parking_lot::Mutex;

/// The stalls of one export.
#[derive(Debug, Default)]
pub struct Stalls(Mutex<Vec<Weak<Stall>>>);

impl Stalls {
    /// The stall is listed until the result is dropped.
    pub fn begin(&self, stall: Stall) -> Arc<Stall> {
        let (stall, mut all) = (Arc::new(stall), self.0.lock());
        all.retain(|other| other.strong_count() > 0);
        all.push(Arc::downgrade(&stall));
        stall
    }

    /// The stalls in progress.
    pub fn list(&self) -> BTreeSet<Stall> {
        let all = self.0.lock();
        all.iter().filter_map(Weak::upgrade).map(Arc::unwrap_or_clone).collect()
    }
}
