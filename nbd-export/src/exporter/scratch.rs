//! Writable views of snapshots: `VOL@SNAP+rw` is a clone that nobody lists, and that goes with the last connection to it.
//!
//! Each has a session of its own with the server, which takes the clone away when that ends: so also if this process dies. Connections
//! that are there at the same time share a view; the next one begins with the snapshot again.

use std::collections::BTreeMap;
use std::sync::{Arc, Weak};

use csnap_client::{ClientConfig, Operator, OperatorError, SessionTicket};
use csnap_proto::message::label::{Creation, Labels};
use csnap_proto::message::operate::{OperatorRequest, Source};
use csnap_proto::{ChunkSize, Name, Target};
use parking_lot::Mutex;
use tokio::sync::{OnceCell, oneshot};

use super::lookup::Identity;

/// The view of one snapshot, for as long as somebody holds it.
#[derive(Debug)]
pub(super) struct View(Identity, OnceCell<Scratch>);

/// A view, as the exporter's successor is told of it.
#[derive(Clone, Debug, serde::Serialize, serde::Deserialize)]
pub(super) struct HandedView {
    snapshot: Identity,
    clone: Name,
    session: SessionTicket,
}

#[derive(Debug)]
struct Scratch {
    clone: Name,
    session: SessionTicket,
    /// Dropped with the view: then the clone is deleted, and its session ends. A message leaves both to another process.
    held: Mutex<Option<oneshot::Sender<()>>>,
}

/// The views that there are, by their snapshots.
#[derive(Debug, Default)]
pub(super) struct Views(Mutex<BTreeMap<Identity, Weak<View>>>);

impl Views {
    /// The view of a snapshot, perhaps not made yet.
    pub(super) fn of(&self, snapshot: Identity) -> Arc<View> {
        let mut views = self.0.lock();
        views.retain(|_, view| view.strong_count() > 0);
        let known = views.get(&snapshot).and_then(Weak::upgrade);
        known.unwrap_or_else(|| {
            let view = Arc::new(View(snapshot, OnceCell::new()));
            views.insert(snapshot, Arc::downgrade(&view));
            view
        })
    }

    /// Takes over a view of the exporter before this one.
    pub(super) async fn inherit(
        &self,
        handed: &HandedView,
        client: &ClientConfig,
    ) -> Result<Arc<View>, OperatorError> {
        let operator = Operator::inherit(client, handed.session).await?;
        let (held, gone) = oneshot::channel();
        tokio::spawn(keep(operator, handed.clone.clone(), gone));
        let scratch =
            Scratch { clone: handed.clone.clone(), session: handed.session, held: Mutex::new(Some(held)) };
        let view = Arc::new(View(handed.snapshot, OnceCell::from(scratch)));
        self.0.lock().insert(handed.snapshot, Arc::downgrade(&view));
        Ok(view)
    }
}

impl View {
    /// The name of its clone, which is made if nobody did yet.
    pub(super) async fn clone_of(&self, of: &Target, client: &ClientConfig) -> Result<&Name, OperatorError> {
        let scratch = self.1.get_or_try_init(|| make(of.clone(), client)).await?;
        Ok(&scratch.clone)
    }

    pub(super) fn handed(&self) -> Option<HandedView> {
        self.1.get().map(|scratch| HandedView {
            snapshot: self.0,
            clone: scratch.clone.clone(),
            session: scratch.session,
        })
    }

    /// Leaves the clone and its session to the successor.
    pub(super) fn disown(&self) {
        if let Some(held) = self.1.get().and_then(|scratch| scratch.held.lock().take()) {
            let _ = held.send(());
        }
    }
}

async fn make(of: Target, client: &ClientConfig) -> Result<Scratch, OperatorError> {
    let ClientConfig { source, node, instance, .. } = client;
    let mut operator = Operator::new(source.clone(), node.clone(), *instance)?;
    let clone = Name::new(format!("scratch-{}", operator.session())).expect("letters, digits and a hyphen");
    let (held, gone) = oneshot::channel();
    let (made, told) = oneshot::channel();
    let (size_bytes, chunk, source, name) = (0, ChunkSize::THIN, Source::Scratch { of }, clone.clone());
    // By itself: whoever asked may give up at any time, and then nothing is to stay.
    tokio::spawn(async move {
        let created = operator
            .request(
                Creation::Volume { name: name.clone(), size_bytes, chunk, source }.labelled(Labels::new()),
            )
            .await;
        let is_there = created.is_ok();
        let _ = made.send(created.map(|_| operator.ticket()));
        if is_there { keep(operator, name, gone).await } else { operator.close().await }
    });
    let session = told.await.expect("it answers before it ends")?;
    Ok(Scratch { clone, session, held: Mutex::new(Some(held)) })
}

/// Keeps a clone until nobody holds it any more.
async fn keep(mut operator: Operator, name: Name, gone: oneshot::Receiver<()>) {
    tokio::select! {
        disowned = gone => if disowned.is_ok() {
            return;
        },
        Err(error) = operator.stay() => tracing::warn!("lost a writable view of a snapshot: {error}"),
    }
    // Whichever server there is by now hears of this, which it may not of the end of the session.
    if let Err(error) = operator.request(OperatorRequest::VolumeDelete { name }).await {
        tracing::warn!("cannot delete a writable view of a snapshot now; it will be deleted later: {error}");
    }
    operator.close().await;
}
