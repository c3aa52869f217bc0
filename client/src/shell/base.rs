//! The base of a clone: a snapshot of an in-place volume, whose chunks move when that volume is written. It is read as every snapshot
//! is, with four messages, through an attachment of its own that is made when it is first needed.

use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use csnap_proto::message::operate::RefusalKind;
use csnap_proto::message::volume::{Attach, Base};
use csnap_proto::{Name, Target};
use futures_util::future::BoxFuture;
use tokio::sync::Mutex;

use super::config::{ClientConfig, Reactor};
use super::volume::Volume;
use crate::core::{IoFailure, RequestError};
use crate::files::{BlockRun, RUNS_MAX, as_len, padded};

/// Before a server is asked again that has no session to spare.
const BUSY_PAUSE: Duration = Duration::from_millis(500);

/// See the module. Clones are thin, so only the first of a chain can be in-place: there is one base at most.
#[derive(Debug)]
pub(super) struct BaseReader {
    config: ClientConfig,
    reactor: Reactor,
    attached: Mutex<Option<Arc<Volume>>>,
}

impl BaseReader {
    pub(super) fn new(config: ClientConfig, reactor: Reactor) -> Self {
        Self { config, reactor, attached: Mutex::default() }
    }

    /// On a task of its own, because the caller may be outside the runtime.
    fn attach(&self, base: Base) -> BoxFuture<'static, Result<Arc<Volume>, RequestError>> {
        let name = |text| Name::new(text).expect("numbers are names");
        let shown =
            Target { volume: name(base.volume.file_name()), snapshot: Some(name(base.epoch.0.to_string())) };
        let (config, reactor) = (self.config.clone(), self.reactor.clone());
        let attaching = self.reactor.runtime.spawn(async move {
            loop {
                match Volume::open_as(&reactor, config.clone(), shown.clone(), Attach::Base(base)).await {
                    Err(RequestError::Refused(refusal)) if refusal.kind == RefusalKind::Busy => {
                        tokio::time::sleep(BUSY_PAUSE).await
                    }
                    opened => return opened,
                }
            }
        });
        Box::pin(async { attaching.await.unwrap_or(Err(RequestError::Released)) })
    }

    /// The snapshot, and how many of `bytes` it has: its last chunk may be a part of the clone's.
    async fn open(&self, base: Base, bytes: &Range<u64>) -> Result<(Arc<Volume>, u64), IoFailure> {
        let mut attached = self.attached.lock().await;
        let snapshot = match attached.clone().filter(|snapshot| snapshot.ended().is_none()) {
            Some(snapshot) => snapshot,
            None => attached.insert(self.attach(base).await.map_err(failure)?).clone(),
        };
        let inside = snapshot.geometry().size_bytes.min(bytes.end).saturating_sub(bytes.start);
        Ok((snapshot, inside))
    }

    /// Exactly these bytes; zeros beyond its end.
    pub(super) async fn read(&self, base: Base, bytes: Range<u64>) -> Result<Bytes, IoFailure> {
        let content = match self.open(base, &bytes).await? {
            (_, 0) => Bytes::new(),
            (snapshot, inside) => snapshot.read(bytes.start, as_len(inside)).await.map_err(failure)?,
        };
        Ok(padded(content, as_len(bytes.end - bytes.start)))
    }

    /// The block status from the start of `bytes`; perhaps not of all of them.
    pub(super) async fn runs(&self, base: Base, bytes: Range<u64>) -> Result<Vec<BlockRun>, IoFailure> {
        match self.open(base, &bytes).await? {
            (_, 0) => Ok(vec![BlockRun::new(bytes.end - bytes.start, true)]),
            (snapshot, inside) => snapshot.block_status(bytes.start, inside, RUNS_MAX).await.map_err(failure),
        }
    }

    /// The attachment, if there is one. It is given back with its last read.
    pub(super) async fn take(&self) -> Option<Arc<Volume>> {
        self.attached.lock().await.take()
    }
}

fn failure(error: RequestError) -> IoFailure {
    let why = format!("cannot read the clone's parent snapshot: {error}");
    if matches!(error, RequestError::Process(_)) { IoFailure::Process(why) } else { IoFailure::Media(why) }
}
