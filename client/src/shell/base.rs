//! The base of a clone: a snapshot of an in-place volume, whose chunks move when that volume is written. It is read as every snapshot
//! is, with four messages, through an attachment of its own that is made when it is first needed.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use csnap_proto::message::operate::RefusalKind;
use csnap_proto::message::volume::{Attach, Base};
use csnap_proto::{Name, Target};
use tokio::sync::Mutex;

use super::io::{Fetched, RUNS_MAX, as_len};
use super::volume::{ClientConfig, Volume};
use crate::core::{Carry, IoFailure, RequestError};
use crate::head::BlockRun;

/// Before a server is asked again that has no session to spare.
const BUSY_PAUSE: Duration = Duration::from_millis(500);

/// See the module. Clones are thin, so only the first of a chain can be in-place: there is one base at most.
#[derive(Debug)]
pub(super) struct BaseReader {
    config: ClientConfig,
    attached: Mutex<Option<Arc<Volume>>>,
}

impl BaseReader {
    pub(super) fn new(config: ClientConfig) -> Self {
        Self { config, attached: Mutex::default() }
    }

    async fn attach(&self, base: Base) -> Result<Arc<Volume>, RequestError> {
        let name = |text| Name::new(text).expect("numbers are names");
        let shown =
            Target { volume: name(base.volume.file_name()), snapshot: Some(name(base.epoch.0.to_string())) };
        loop {
            match Box::pin(Volume::open_as(self.config.clone(), shown.clone(), Attach::Base(base))).await {
                Err(RequestError::Refused(refusal)) if refusal.kind == RefusalKind::Busy => {
                    tokio::time::sleep(BUSY_PAUSE).await
                }
                opened => return opened,
            }
        }
    }

    /// The snapshot, and how many of `len` bytes at `offset` it has: its last chunk may be a part of the clone's.
    async fn open(&self, base: Base, offset: u64, len: u64) -> Result<(Arc<Volume>, u64), IoFailure> {
        let mut attached = self.attached.lock().await;
        let snapshot = match attached.clone().filter(|snapshot| snapshot.ended().is_none()) {
            Some(snapshot) => snapshot,
            None => attached.insert(self.attach(base).await.map_err(failure)?).clone(),
        };
        let inside = snapshot.geometry().size_bytes.saturating_sub(offset).min(len);
        Ok((snapshot, inside))
    }

    /// Exactly `len` bytes; zeros beyond its end.
    pub(super) async fn read(&self, base: Base, offset: u64, len: u64) -> Result<Bytes, IoFailure> {
        let content = match self.open(base, offset, len).await? {
            (_, 0) => Bytes::new(),
            (snapshot, inside) => snapshot.read(offset, as_len(inside)).await.map_err(failure)?,
        };
        let mut content = Vec::from(content);
        content.resize(as_len(len), 0);
        Ok(content.into())
    }

    /// What takes space, from `offset` on; perhaps not of all `len` bytes.
    pub(super) async fn runs(&self, base: Base, offset: u64, len: u64) -> Result<Vec<BlockRun>, IoFailure> {
        match self.open(base, offset, len).await? {
            (_, 0) => Ok(vec![BlockRun { len, hole: true, zero: true }]),
            (snapshot, inside) => snapshot.block_status(offset, inside, RUNS_MAX).await.map_err(failure),
        }
    }

    /// What a raise carries along from the base; each carry with its offset.
    pub(super) async fn fetch(&self, carried: [(u64, Carry); 2]) -> Result<Fetched, IoFailure> {
        let mut fetched = Fetched::new();
        for (offset, carry) in carried {
            if let Some(base) = carry.base() {
                fetched.insert(offset, self.read(base, offset, carry.len).await?);
            }
        }
        Ok(fetched)
    }

    /// The attachment, if there is one. It is given back with its last read.
    pub(super) async fn take(&self) -> Option<Arc<Volume>> {
        self.attached.lock().await.take()
    }
}

fn failure(error: RequestError) -> IoFailure {
    IoFailure::Media(format!("cannot read the clone's parent snapshot: {error}"))
}
