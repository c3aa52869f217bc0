//! Writable views of snapshots: `VOL@SNAP+rw` is a clone that nobody lists, and that goes with the last connection to it.
//!
//! Each has a session of its own with the server, which takes the clone away when that ends: so also if this process dies. Connections
//! that are there at the same time share a view; the next one begins with the snapshot again.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, PoisonError, Weak};

use csnap_client::{ClientConfig, Operator, OperatorError};
use csnap_proto::message::operate::{OperatorRequest, Source};
use csnap_proto::{ChunkSize, Name, Target};
use tokio::sync::{OnceCell, oneshot};

use super::lookup::Identity;

/// The view of one snapshot, for as long as somebody holds it.
#[derive(Debug, Default)]
pub(super) struct View(OnceCell<Scratch>);

#[derive(Debug)]
struct Scratch {
    clone: Name,
    /// Dropped with the view: then its session ends.
    _held: oneshot::Sender<()>,
}

/// The views that there are, by their snapshots.
#[derive(Debug, Default)]
pub(super) struct Views(Mutex<BTreeMap<Identity, Weak<View>>>);

impl Views {
    /// The view of a snapshot, perhaps not made yet.
    pub(super) fn of(&self, snapshot: Identity) -> Arc<View> {
        let mut views = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        views.retain(|_, view| view.strong_count() > 0);
        let known = views.get(&snapshot).and_then(Weak::upgrade);
        known.unwrap_or_else(|| {
            let view = Arc::default();
            views.insert(snapshot, Arc::downgrade(&view));
            view
        })
    }
}

impl View {
    /// The name of its clone, which is made if nobody did yet.
    pub(super) async fn clone_of(&self, of: &Target, client: &ClientConfig) -> Result<&Name, OperatorError> {
        let scratch = self.0.get_or_try_init(|| make(of.clone(), client)).await?;
        Ok(&scratch.clone)
    }
}

async fn make(of: Target, client: &ClientConfig) -> Result<Scratch, OperatorError> {
    let ClientConfig { source, node, instance, .. } = client;
    let operator = Operator::new(source.clone(), node.clone(), *instance)?;
    let clone = Name::new(format!("scratch-{}", operator.session())).expect("letters, digits and a hyphen");
    let (held, gone) = oneshot::channel();
    let (made, told) = oneshot::channel();
    // By itself: whoever asked may give up at any time, and then nothing is to stay.
    tokio::spawn(keep(operator, of, clone.clone(), made, gone));
    told.await.expect("it answers before it ends")?;
    Ok(Scratch { clone, _held: held })
}

/// Makes a clone, and keeps it until nobody holds it any more.
async fn keep(
    mut operator: Operator,
    of: Target,
    name: Name,
    made: oneshot::Sender<Result<(), OperatorError>>,
    mut gone: oneshot::Receiver<()>,
) {
    let (size_bytes, chunk, source) = (0, ChunkSize::THIN, Source::Scratch { of });
    let create = OperatorRequest::VolumeCreate { name: name.clone(), size_bytes, chunk, source };
    let created = operator.request(create).await.map(drop);
    let is_there = created.is_ok();
    if made.send(created).is_ok() && is_there {
        tokio::select! {
            _ = &mut gone => {}
            Err(error) = operator.stay() => tracing::warn!("lost a writable view of a snapshot: {error}"),
        }
    }
    // Whichever server there is by now hears of this, which it may not of the end of the session.
    if is_there && let Err(error) = operator.request(OperatorRequest::VolumeDelete { name }).await {
        tracing::warn!("cannot delete a writable view of a snapshot now; it will be deleted later: {error}");
    }
    operator.close().await;
}
