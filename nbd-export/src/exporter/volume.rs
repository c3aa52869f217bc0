//! An attached volume or snapshot as an export: the words of one API in those of the other.

use std::ops::Deref;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use bytes::Bytes;
use csnap_client::{ErrnoClass, Operator, Reactor, RequestError, Volume};
use csnap_nbd::core::limits::CACHE_PIECE_BYTES;
use csnap_nbd::export::{
    Attempt, Bitmap, BlockExtent, ChangedExtent, ErrorKind, Export, ExportError, Zeroing,
};
use csnap_nbd::meter::Meter;
use csnap_proto::Target;
use csnap_proto::message::operate::{OperatorReply, OperatorRequest};
use csnap_proto::message::policy::Limit;
use csnap_proto::message::volume::Geometry;
use csnap_transport::Complaints;
use tokio::runtime::Handle;
use tokio::sync::{Mutex, RwLockReadGuard};

use super::bindings::Permit;
use super::bitmaps;
use super::lookup::Mode;
use super::scratch::View;
use super::stats::Tally;
use super::tenancy::Tenancy;
use super::throttle::Throttle;

/// Most of a range whose allocation is looked at for one request, bytes.
const STATUS_BYTES_MAX: u64 = 1 << 30;

/// How much CACHE reads at most, bytes; the rest of the hint is ignored.
const CACHE_BYTES_MAX: u64 = 64 << 20;

/// See the module.
#[derive(Debug)]
pub struct VolumeExport {
    attachment: Arc<Attachment>,
    /// Decides the writes of one connection. Without it, every write is allowed.
    permit: Option<Permit>,
}

impl Deref for VolumeExport {
    type Target = Attachment;

    fn deref(&self) -> &Attachment {
        &self.attachment
    }
}

/// What the connections of one [`VolumeExport`] share.
#[derive(Debug)]
pub struct Attachment {
    behind: Behind,
    /// Where its connections move to.
    reactor: Option<Arc<Reactor>>,
    /// What the last connection was told.
    size_bytes: AtomicU64,
    /// As it was called when it was opened last.
    target: parking_lot::Mutex<Target>,
    operator: Arc<Mutex<Operator>>,
    bitmaps: bitmaps::Known,
    complaints: parking_lot::Mutex<Complaints>,
    /// The pool is known to punch holes, which fast zeroing needs.
    punches: bool,
    /// The logical sector size of the disk.
    pub(super) sector_bytes: u32,
    /// The id from which its serial number comes.
    pub(super) first_id: csnap_proto::VolumeId,
    /// Goes with this, if it is one.
    view: Option<Arc<View>>,
    tally: Arc<Tally>,
    throttle: parking_lot::Mutex<Throttle>,
}

/// What requests go to.
#[derive(Debug)]
pub(super) enum Behind {
    /// A snapshot, or a volume with several writers: attached as long as somebody has it open here.
    Fixed(Arc<Volume>),
    /// A volume with one writer at a time.
    Tenancy(Arc<Tenancy>),
}

impl Behind {
    pub(super) fn geometry(&self) -> &Geometry {
        match self {
            Self::Fixed(volume) => volume.geometry(),
            Self::Tenancy(volume) => volume.geometry(),
        }
    }
}

/// The volume, for as long as a request lasts.
enum Held<'a> {
    Fixed(&'a Volume),
    Tenancy(RwLockReadGuard<'a, Arc<Volume>>),
}

impl Deref for Held<'_> {
    type Target = Volume;

    fn deref(&self) -> &Volume {
        match self {
            Self::Fixed(volume) => volume,
            Self::Tenancy(volume) => volume,
        }
    }
}

impl VolumeExport {
    pub(super) fn new(
        behind: Behind,
        reactor: Option<Arc<Reactor>>,
        operator: Arc<Mutex<Operator>>,
        view: Option<Arc<View>>,
        punches: bool,
        (sector_bytes, first_id): (u32, csnap_proto::VolumeId),
        tally: Arc<Tally>,
    ) -> Self {
        let target = parking_lot::Mutex::new(behind.geometry().target.clone());
        let (bitmaps, complaints) =
            (bitmaps::Known::new(Arc::clone(&operator)), parking_lot::Mutex::default());
        let size_bytes = AtomicU64::new(behind.geometry().size_bytes);
        let attachment = Attachment {
            behind,
            reactor,
            size_bytes,
            target,
            operator,
            bitmaps,
            complaints,
            punches,
            sector_bytes,
            first_id,
            view,
            tally,
            throttle: Default::default(),
        };
        Self { attachment: Arc::new(attachment), permit: None }
    }

    /// The same attachment, as one connection uses it.
    pub(super) fn with_permit(&self, permit: Option<Permit>) -> Self {
        Self { attachment: Arc::clone(&self.attachment), permit }
    }

    /// A guest needs the attach that a tool's handshake has left out. A movable volume is asked for at each request anyway.
    pub(super) async fn attach_if_deferred(&self) -> Result<(), RequestError> {
        match &self.behind {
            Behind::Tenancy(tenancy) if !tenancy.is_in_turn() && tenancy.attachment() == 0 => {
                tenancy.volume().await.map(drop)
            }
            _ => Ok(()),
        }
    }

    /// Somebody opened it under this name.
    pub(super) fn is_called(&self, target: &Target) {
        self.target.lock().clone_from(target);
    }

    /// The server says that the volume has grown under this attachment, which hears so by itself.
    pub(super) async fn follow_growth(&self, size_bytes: u64) -> Result<(), RequestError> {
        if let Behind::Tenancy(volume) = &self.behind
            && !volume.take_soon().await?
        {
            return Ok(()); // The old size is as good, while another one does not give it back.
        }
        let volume = self.volume().await?;
        volume.grown_to(size_bytes).await;
        self.size_bytes.fetch_max(volume.size_bytes(), Ordering::Release);
        Ok(())
    }

    /// Follows growth that the attachment has heard of.
    pub(super) fn newest_size_bytes(&self) -> u64 {
        let heard = self.attached().map_or(0, |volume| volume.size_bytes());
        self.size_bytes.fetch_max(heard, Ordering::AcqRel).max(heard)
    }

    /// Size, chunk size, identity.
    pub(super) fn geometry(&self) -> &Geometry {
        self.behind.geometry()
    }

    async fn volume(&self) -> Result<Held<'_>, RequestError> {
        match &self.behind {
            Behind::Fixed(volume) => Ok(Held::Fixed(volume)),
            Behind::Tenancy(volume) => volume.volume().await.map(Held::Tenancy),
        }
    }

    /// The answer holds for as long as the caller holds the volume.
    fn attachment_number(&self) -> u64 {
        match &self.behind {
            Behind::Fixed(_) => 1,
            Behind::Tenancy(tenancy) => tenancy.attachment(),
        }
    }

    /// The volume, if this connection may write it at once.
    fn permitted(&self) -> Option<Held<'_>> {
        let is_granted = |permit: &Permit| permit.is_granted_for(self.attachment_number());
        self.held().filter(|_| self.permit.as_ref().is_none_or(is_granted))
    }

    fn note_read(&self, offset: u64, len: usize) {
        if let Some(permit) = &self.permit {
            permit.on_read(offset + len as u64);
        }
    }

    async fn volume_to_change(&self) -> Result<Held<'_>, ExportError> {
        if let Some(volume) = self.permitted() {
            return Ok(volume);
        }
        let Some(permit) = &self.permit else { return self.volume().await.map_err(export_error) };
        let hold = || async { Ok((self.volume().await?, self.attachment_number())) };
        // Boxed, because every write carries this future.
        Box::pin(permit.obtain(hold)).await
    }

    /// `None` if it was given away: what was written before was made durable then.
    async fn volume_to_flush(&self) -> Result<Option<Held<'_>>, RequestError> {
        match &self.behind {
            Behind::Tenancy(volume) if volume.try_volume().is_none() && !volume.is_ours().await? => Ok(None),
            _ => self.volume().await.map(Some),
        }
    }

    /// See [`Volume::sync`].
    pub(super) async fn sync(&self) -> Result<(), ExportError> {
        let _request = self.tally.begin_request();
        let Some(volume) = self.volume_to_flush().await.map_err(export_error)? else { return Ok(()) };
        self.told(volume.sync().await)
    }

    /// The attachment, if there is one at this moment.
    pub(super) fn attached(&self) -> Option<impl Deref<Target = Volume>> {
        self.held()
    }

    fn held(&self) -> Option<Held<'_>> {
        match &self.behind {
            Behind::Fixed(volume) => Some(Held::Fixed(volume)),
            Behind::Tenancy(volume) => volume.try_volume().map(Held::Tenancy),
        }
    }

    /// As it was called when it was opened last.
    pub(super) fn target(&self) -> Target {
        self.target.lock().clone()
    }

    pub(super) fn view(&self) -> Option<Arc<View>> {
        self.view.clone()
    }

    /// The attachment of a volume with one writer, unless it has been given away.
    pub(super) fn sole_writer(&self) -> Option<Arc<Volume>> {
        let Behind::Tenancy(tenancy) = &self.behind else { return None };
        tenancy.try_volume().map(|volume| Arc::clone(&volume))
    }

    /// How it is attached. A writable view is a volume of its own.
    pub(super) fn mode(&self) -> Mode {
        match &self.behind {
            Behind::Fixed(volume) if volume.is_multi() => Mode::Multi,
            Behind::Tenancy(volume) if volume.is_in_turn() => Mode::InTurn,
            Behind::Fixed(_) | Behind::Tenancy(_) => Mode::Own,
        }
    }

    /// Why it is of no use any more, if so: every request fails with it.
    pub(super) fn ended(&self) -> Option<RequestError> {
        match &self.behind {
            Behind::Fixed(volume) => volume.ended(),
            Behind::Tenancy(volume) => volume.failed(),
        }
    }

    /// Why requests wait or fail, if they do, for people.
    pub(super) fn waiting(&self) -> Option<String> {
        match &self.behind {
            Behind::Fixed(volume) => volume.waiting(),
            Behind::Tenancy(volume) => volume.waiting(),
        }
    }

    /// The result as the guest gets it. What a medium did operators are told as well: few guests say more than "I/O error".
    fn told<T>(&self, result: Result<T, RequestError>) -> Result<T, ExportError> {
        // A snapshot's attachment also ends when an operator deletes the snapshot by force.
        if let Err(RequestError::Lost(reason)) = &result
            && self.target().snapshot.is_none()
        {
            self.tally.on_failure(reason);
        }
        if let Err(RequestError::Media(reason) | RequestError::Process(reason)) = &result {
            self.tally.on_failure(reason);
            let (unsaid, is_said) = self.complaints.lock().next();
            if is_said {
                let target = self.target().to_string();
                tracing::error!(target, reason, unsaid, "a request failed");
            }
        }
        result.map_err(export_error)
    }

    /// Gives the volume back: everybody here is gone.
    pub(super) async fn release(&self) -> Result<(), RequestError> {
        match &self.behind {
            Behind::Fixed(volume) => volume.release().await,
            Behind::Tenancy(volume) => volume.release().await,
        }
    }
}

pub(super) fn export_error(error: RequestError) -> ExportError {
    let kind = match error.errno() {
        ErrnoClass::Io => ErrorKind::Io,
        ErrnoClass::NoSpace => ErrorKind::NoSpace,
        ErrnoClass::ReadOnly => ErrorKind::ReadOnly,
        ErrnoClass::Invalid => ErrorKind::Invalid,
    };
    ExportError::new(kind, error.to_string())
}

fn attempted(result: Result<bool, RequestError>) -> Attempt {
    match result {
        Ok(true) => Attempt::Done,
        Ok(false) => Attempt::WouldBlock,
        Err(error) => Attempt::Failed(export_error(error)),
    }
}

impl Export for VolumeExport {
    fn size_bytes(&self) -> u64 {
        self.size_bytes.load(Ordering::Acquire)
    }

    fn has_outgrown(&self, size_bytes: u64) -> bool {
        self.attached().is_some_and(|volume| volume.size_bytes() > size_bytes && volume.ended().is_none())
    }

    async fn is_named(&self, export: &str) -> bool {
        let Some(Ok(name)) = export.split('+').next().map(str::parse) else { return false };
        let shown = self.operator.lock().await.request(OperatorRequest::VolumeShow { name }).await;
        matches!(shown, Ok(OperatorReply::Volume(volume)) if volume.id == self.geometry().volume)
    }

    fn runtime(&self) -> Option<Handle> {
        self.reactor.as_ref().map(|reactor| reactor.runtime.clone())
    }

    fn meter(&self) -> Option<&Meter> {
        Some(&self.tally.meter)
    }

    fn admit(&self, bytes: u64) -> Result<(), Duration> {
        match self.attached().map(|volume| volume.limit()) {
            None | Some(Limit::NONE) => Ok(()),
            Some(limit) => self.throttle.lock().admit(tokio::time::Instant::now(), limit, bytes),
        }
    }

    fn try_read(&self, offset: u64, out: &mut [u8]) -> Attempt {
        self.note_read(offset, out.len());
        self.attached().map_or(Attempt::WouldBlock, |volume| attempted(volume.try_read(offset, out)))
    }

    fn try_write(&self, offset: u64, data: &[u8]) -> Attempt {
        // A write into the page cache blocks if the file system is frozen.
        let _request = self.tally.begin_request();
        self.permitted().map_or(Attempt::WouldBlock, |volume| attempted(volume.try_write(offset, data)))
    }

    async fn read(&self, offset: u64, len: usize) -> Result<Bytes, ExportError> {
        let _request = self.tally.begin_request();
        self.note_read(offset, len);
        self.told(self.volume().await.map_err(export_error)?.read(offset, len).await)
    }

    async fn write(&self, offset: u64, data: Bytes) -> Result<(), ExportError> {
        let _request = self.tally.begin_request();
        self.told(self.volume_to_change().await?.write(offset, data, false).await)
    }

    async fn flush(&self) -> Result<(), ExportError> {
        let _request = self.tally.begin_request();
        let Some(volume) = self.volume_to_flush().await.map_err(export_error)? else { return Ok(()) };
        self.told(volume.flush().await)
    }

    async fn trim(&self, offset: u64, len: u64) -> Result<(), ExportError> {
        let _request = self.tally.begin_request();
        self.told(self.volume_to_change().await?.trim(offset, len, false).await)
    }

    async fn write_zeroes(&self, offset: u64, len: u64, how: Zeroing) -> Result<(), ExportError> {
        if how.fast_only && !(how.may_punch && self.punches) {
            return Err(ExportError::new(
                ErrorKind::NotSupported,
                "fast zeroing is not possible for this range",
            ));
        }
        let _request = self.tally.begin_request();
        self.told(self.volume_to_change().await?.write_zeroes(offset, len, false, how.may_punch).await)
    }

    async fn cache(&self, offset: u64, len: u64) -> Result<(), ExportError> {
        let end = offset + len.min(CACHE_BYTES_MAX);
        let mut at = offset;
        while at < end {
            let piece = (end - at).min(CACHE_PIECE_BYTES as u64);
            let len = usize::try_from(piece).expect("pieces are small");
            self.volume().await.map_err(export_error)?.read(at, len).await.map_err(export_error)?;
            at += piece;
        }
        Ok(())
    }

    async fn block_status(
        &self,
        offset: u64,
        len: u64,
        extents_max: usize,
    ) -> Result<Vec<BlockExtent>, ExportError> {
        let runs = self
            .volume()
            .await
            .map_err(export_error)?
            .block_status(offset, len.min(STATUS_BYTES_MAX), extents_max)
            .await
            .map_err(export_error)?;
        Ok(runs.iter().map(|run| BlockExtent { len: run.len, hole: run.hole, zero: run.zero }).collect())
    }

    async fn changed(
        &self,
        bitmap: &Bitmap,
        offset: u64,
        len: u64,
        extents_max: usize,
    ) -> Result<Vec<ChangedExtent>, ExportError> {
        let target = self.target();
        self.bitmaps.extents((self.geometry(), &target), bitmap, (offset, len), extents_max).await
    }

    async fn changed_last(
        &self,
        offset: u64,
        len: u64,
        extents_max: usize,
    ) -> Result<Vec<ChangedExtent>, ExportError> {
        let target = self.target();
        self.bitmaps.since_last((self.geometry(), &target), (offset, len), extents_max).await
    }
}
