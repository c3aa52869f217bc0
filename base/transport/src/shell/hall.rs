//! Where [`Strangers`] wait while they prove who they are: each in a place that another one may get.

use std::collections::BTreeMap;
use std::sync::Arc;

use parking_lot::Mutex;
use tokio::sync::oneshot;

use crate::strangers::{Source, Strangers, Ticket};

/// See the module. Clones are the same hall.
#[derive(Clone, Debug, Default)]
pub struct Hall(Arc<Mutex<Inside>>);

#[derive(Debug, Default)]
struct Inside {
    strangers: Strangers,
    /// Dropped when its place is somebody else's.
    kept: BTreeMap<Ticket, oneshot::Sender<()>>,
}

/// A stranger's place; given back when dropped.
#[derive(Debug)]
pub struct Place {
    hall: Hall,
    ticket: Ticket,
    kept: oneshot::Receiver<()>,
}

impl Hall {
    /// A place for somebody new, and whether another one had to go for it.
    #[must_use]
    pub fn enter(&self, source: Source) -> (Place, bool) {
        let (keep, kept) = oneshot::channel();
        let mut inside = self.0.lock();
        let (ticket, victim) = inside.strangers.enter(source);
        inside.kept.insert(ticket, keep);
        let victim = victim.and_then(|victim| inside.kept.remove(&victim));
        drop(inside);
        (Place { hall: self.clone(), ticket, kept }, victim.is_some())
    }
}

impl Place {
    /// Returns when there were too many, and somebody else got it.
    pub async fn lost(&mut self) {
        let _ = (&mut self.kept).await;
    }
}

impl Drop for Place {
    fn drop(&mut self) {
        let mut inside = self.hall.0.lock();
        inside.strangers.leave(self.ticket);
        inside.kept.remove(&self.ticket);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::HANDSHAKES_MAX;

    #[tokio::test]
    async fn who_has_to_go_is_told_and_nobody_else() {
        let hall = Hall::default();
        let mut places: Vec<Place> = (0..HANDSHAKES_MAX).map(|_| hall.enter(Source::Local).0).collect();
        let (newest, pushed) = hall.enter(Source::Local);
        assert!(pushed);
        places[0].lost().await;
        assert_eq!(hall.0.lock().kept.len(), HANDSHAKES_MAX);
        places.truncate(2);
        assert!(!hall.enter(Source::Local).1, "there is room again");
        tokio::select! {
            biased;
            () = places[1].lost() => panic!("it was not its turn"),
            () = std::future::ready(()) => {}
        }
        drop((newest, places));
        assert!(hall.0.lock().kept.is_empty());
    }
}
