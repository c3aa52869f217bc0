//! A volume that an exporter is the one writer of, and gives away under its connections when it is asked for it: as soon as its
//! requests are over, drained, synced, nothing remembered. Requests wait until it has it again. So there is one writer at any moment,
//! and every one sees what was written before.
//!
//! - `VOL` is *lent* to an operator who copies a snapshot back, and to nobody else. It is taken back as soon as that is over.
//! - `VOL+shared` is had *in turn* by the exporters that call it so: whoever needs it asks for it. So a guest moves to another host
//!   while both ends have its disk open. Each change of hands takes some milliseconds: file systems that many hosts write at the same
//!   time use `VOL+multi`.
//! - A tool's handshake does not attach a volume that a lost node holds, because that would fence the node. Its first request does.
//!
//! Invariant: a request holds `has` for reading until it is over, and the volume changes hands only under its write lock.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use csnap_client::{ClientConfig, Loan, Operator, Reactor, RequestError, Sharing, Volume};
use csnap_proto::message::operate::{OperatorReply, OperatorRequest, Refusal, RefusalKind};
use csnap_proto::message::volume::Geometry;
use tokio::sync::{Mutex, RwLock, RwLockReadGuard, RwLockWriteGuard, watch};
use tokio::time::{Instant, sleep, sleep_until};

use super::bindings::Bindings;

/// A volume that was given is kept at least so long: enough for thousands of requests, and little beside what changing hands takes.
const KEPT: Duration = Duration::from_millis(20);

/// Who wants it asks again after this part of the time that he has waited: often at first, for it is given within milliseconds as a
/// rule, and always before the server forgets who asked.
const ASK_AGAIN_PART: u32 = 16;
const ASK_AGAIN_MIN: Duration = Duration::from_millis(4);
const ASK_AGAIN_MAX: Duration = Duration::from_millis(200);

/// A client that attaches it waits so long for it, and is told then why it is not to be had.
const PATIENCE: Duration = Duration::from_secs(5);

/// How often it is seen to that somebody has it while clients are there: to others it would seem to be free.
const LOOK_EVERY: Duration = Duration::from_secs(1);

/// See the module.
#[derive(Debug)]
pub(super) struct Tenancy {
    config: ClientConfig,
    reactor: Reactor,
    geometry: Geometry,

    bindings: Arc<Bindings>,
    has: RwLock<Has>,
    /// Counts the attachments. The first has the number 1.
    attachment: AtomicU64,
    /// Why it was not given when it was asked for last.
    refused: watch::Sender<String>,
    /// Changes with the release, and is closed with this: nobody looks after the volume any more.
    here: watch::Sender<()>,
}

#[derive(Debug)]
enum Has {
    Volume(Arc<Volume>),
    /// Another exporter has it in turn, or nobody. No request sees this of a volume that is lent: that stays locked.
    Nothing,
    /// What was not flushed may be lost.
    Failed(RequestError),
}

/// What comes of asking for it.
enum Asked {
    Given(Arc<Volume>),
    /// Another one has it in turn, or is lost; or it is being worked on.
    Later,
    /// Another node keeps it: for a guest, or because it does not hand over.
    Kept(RequestError),
    /// A lost node holds it, and a tool's handshake does not fence.
    Deferred,
}

impl Tenancy {
    /// The volume is attached at the first request.
    pub(super) fn new(
        reactor: &Reactor,
        config: ClientConfig,
        geometry: Geometry,
        bindings: Arc<Bindings>,
    ) -> Arc<Self> {
        let (attachment, refused, here) = Default::default();
        Arc::new(Self {
            config,
            reactor: reactor.clone(),
            geometry,
            bindings,
            has: RwLock::new(Has::Nothing),
            attachment,
            refused,
            here,
        })
    }

    /// Of a volume that was attached alone, with this configuration.
    pub(super) async fn alone(
        reactor: &Reactor,
        config: ClientConfig,
        volume: Arc<Volume>,
        bindings: Arc<Bindings>,
    ) -> Arc<Self> {
        let this = Self::new(reactor, config, volume.geometry().clone(), bindings);
        this.keep(&mut *this.has.write().await, volume);
        this
    }

    /// Of a volume that the exporter before this one has released under `loan`. A rollback may come first.
    pub(super) async fn inherited(
        reactor: &Reactor,
        config: ClientConfig,
        geometry: Geometry,
        mut loan: Loan,
        bindings: Arc<Bindings>,
    ) -> Result<Arc<Self>, RequestError> {
        let this = Self::new(reactor, config, geometry, bindings);
        let taken = tokio::select! {
            taken = this.take_back(this.geometry.size_bytes) => taken,
            never = loan.stay() => match never {},
        };
        loan.end().await;
        this.keep(&mut *this.has.write().await, taken?);
        Ok(this)
    }

    /// The volume in turn with others, once it is given, or soon; refused if somebody has it alone.
    pub(super) async fn in_turn(
        reactor: &Reactor,
        config: ClientConfig,
        geometry: Geometry,
        operator: Arc<Mutex<Operator>>,
        bindings: Arc<Bindings>,
    ) -> Result<Arc<Self>, RequestError> {
        let this =
            Self::new(reactor, ClientConfig { sharing: Sharing::InTurn, ..config }, geometry, bindings);
        let began = Instant::now();
        loop {
            match this.ask(true).await? {
                Asked::Given(volume) => break this.keep(&mut *this.has.write().await, volume),
                Asked::Deferred => break,
                Asked::Kept(error) => return Err(error),
                Asked::Later if began.elapsed() < PATIENCE => pause_since(began).await,
                Asked::Later => return Err(RequestError::Media(this.refused.borrow().clone())),
            }
        }
        this.see_to_it(operator);
        Ok(this)
    }

    pub(super) fn geometry(&self) -> &Geometry {
        &self.geometry
    }

    pub(super) fn is_in_turn(&self) -> bool {
        self.config.sharing == Sharing::InTurn
    }

    /// The volume for one request, once it is ours.
    pub(super) async fn volume(self: &Arc<Self>) -> Result<RwLockReadGuard<'_, Arc<Volume>>, RequestError> {
        loop {
            let has = self.has.read().await;
            if let Has::Failed(error) = &*has {
                return Err(error.clone());
            }
            if let Some(volume) = volume_of(has) {
                return Ok(volume);
            }
            // Boxed, because every request carries this future.
            Box::pin(self.acquire()).await?;
        }
    }

    /// The number of the current attachment. It holds for as long as the caller holds the volume.
    pub(super) fn attachment(&self) -> u64 {
        self.attachment.load(Ordering::Acquire)
    }

    async fn acquire(self: &Arc<Self>) -> Result<(), RequestError> {
        let mut has = self.has.write().await;
        if matches!(*has, Has::Nothing) {
            let volume = self.take(|| self.ask(false)).await?;
            self.keep(&mut has, volume);
        }
        Ok(())
    }

    /// The same if it is ours, and stays so for a moment.
    pub(super) fn try_volume(&self) -> Option<RwLockReadGuard<'_, Arc<Volume>>> {
        self.has.try_read().ok().and_then(volume_of)
    }

    /// Whether it is ours, once it does not change hands; and that nothing of what was written here is lost.
    pub(super) async fn is_ours(&self) -> Result<bool, RequestError> {
        match &*self.has.read().await {
            Has::Volume(_) => Ok(true),
            Has::Nothing => Ok(false),
            Has::Failed(error) => Err(error.clone()),
        }
    }

    /// Why it is of no use any more, if so.
    pub(super) fn failed(&self) -> Option<RequestError> {
        match &*self.has.try_read().ok()? {
            Has::Failed(error) => Some(error.clone()),
            Has::Volume(volume) => volume.ended(),
            Has::Nothing => None,
        }
    }

    /// Why requests wait, if they may.
    pub(super) fn waiting(&self) -> Option<String> {
        match self.has.try_read().as_deref() {
            Ok(Has::Volume(volume)) => volume.waiting(),
            Ok(Has::Failed(error)) => Some(error.to_string()),
            Ok(Has::Nothing) => None,
            Err(_) => Some(format!("exclusive handover requested: {}", *self.refused.borrow())),
        }
    }

    /// Has it if it is given in time; whether it was.
    pub(super) async fn take_soon(self: &Arc<Self>) -> Result<bool, RequestError> {
        let taken = tokio::time::timeout(PATIENCE, self.volume()).await;
        taken.map_or(Ok(false), |taken| taken.map(|_| true))
    }

    /// Asks until it is given.
    async fn take<F>(&self, ask: impl Fn() -> F) -> Result<Arc<Volume>, RequestError>
    where
        F: Future<Output = Result<Asked, RequestError>>,
    {
        let began = Instant::now();
        loop {
            match ask().await? {
                Asked::Given(volume) => return Ok(volume),
                Asked::Kept(error) => return Err(error),
                Asked::Later | Asked::Deferred => pause_since(began).await,
            }
        }
    }

    /// Asks for a volume that this process has a loan of, until it is given.
    async fn take_back(&self, size_bytes: u64) -> Result<Arc<Volume>, RequestError> {
        let ask = || async {
            let opened = Volume::take_back(&self.reactor, self.config.clone(), &self.geometry).await;
            self.judge(opened, size_bytes).await
        };
        self.take(ask).await
    }

    /// Asks for it; whoever has it in turn hears of that.
    async fn ask(&self, is_handshake: bool) -> Result<Asked, RequestError> {
        let disk = ((self.geometry.volume, None), self.geometry.target.clone());
        let opened = self.bindings.attach(&self.reactor, self.config.clone(), disk, is_handshake).await;
        self.judge(opened, self.geometry.size_bytes).await
    }

    /// What an attempt to attach it again came to; guests may know of `size_bytes`.
    async fn judge(
        &self,
        opened: Result<Arc<Volume>, RequestError>,
        size_bytes: u64,
    ) -> Result<Asked, RequestError> {
        let volume = match opened {
            Ok(volume) => volume,
            Err(RequestError::Refused(refusal)) => match refusal.kind {
                RefusalKind::Busy => {
                    self.refused.send_replace(refusal.reason);
                    return Ok(Asked::Later);
                }
                RefusalKind::TimedOut => return Ok(Asked::Deferred),
                RefusalKind::Invalid if self.is_in_turn() => {
                    return Ok(Asked::Kept(RequestError::Refused(Refusal {
                        kind: RefusalKind::Denied,
                        ..refusal
                    })));
                }
                // It makes no difference to a guest why the disk that it has fails.
                _ => return Err(RequestError::Media(refusal.reason)),
            },
            Err(error) => return Err(error),
        };
        if volume.geometry().volume == self.geometry.volume && volume.size_bytes() >= size_bytes {
            return Ok(Asked::Given(volume));
        }
        volume.release().await?;
        let name = &self.geometry.target;
        Err(RequestError::Lost(format!("{name} was replaced by another volume, or has shrunk")))
    }

    /// It is ours until another one wants it.
    fn keep(self: &Arc<Self>, has: &mut Has, volume: Arc<Volume>) {
        *has = Has::Volume(Arc::clone(&volume));
        self.attachment.fetch_add(1, Ordering::AcqRel);
        let (this, kept, mut here) = (Arc::downgrade(self), Instant::now() + KEPT, self.here.subscribe());
        tokio::spawn(async move {
            tokio::select! {
                () = volume.wanted() => sleep_until(kept).await,
                _ = here.changed() => return,
            }
            match this.upgrade() {
                // Also where the attachment failed: a guest may be on its way to a better host.
                Some(this) if this.is_in_turn() => drop(this.give_back(&volume).await),
                Some(this) if volume.ended().is_none() => this.lend(volume, here).await,
                _ => {}
            }
        });
    }

    /// Releases the volume, if it is still that one: then it stays locked for the caller, unless the attachment failed. What comes here
    /// fails from then on.
    async fn give_back(&self, volume: &Arc<Volume>) -> Option<RwLockWriteGuard<'_, Has>> {
        let mut has = self.has.write().await;
        if !matches!(&*has, Has::Volume(ours) if Arc::ptr_eq(ours, volume)) {
            return None;
        }
        let (target, released) = (&self.geometry.target, volume.release().await);
        if let Some(error) = released.err().or_else(|| volume.ended()) {
            tracing::warn!(%target, %error, "the volume failed while it was being released to another client");
            *has = Has::Failed(error);
            return None;
        }
        // It may happen many times a second.
        tracing::debug!(%target, "given away");
        *has = Has::Nothing;
        Some(has)
    }

    /// Gives the volume to an operator, and has it again afterwards, unless everybody is gone from `here` by then.
    async fn lend(self: &Arc<Self>, volume: Arc<Volume>, mut here: watch::Receiver<()>) {
        let target = &self.geometry.target;
        let mut loan = match Loan::open(&self.config, &volume).await {
            Ok(loan) => loan,
            Err(error) => return tracing::warn!(%target, %error, "cannot suspend the volume for a rollback"),
        };
        let Some(mut has) = self.give_back(&volume).await else { return loan.end().await };
        tracing::info!(%target, "suspended for a rollback");
        let taken = tokio::select! {
            taken = self.take_back(volume.size_bytes()) => Some(taken),
            _ = here.changed() => None,
            never = loan.stay() => match never {},
        };
        // Before it can be lent again.
        loan.end().await;
        match taken {
            Some(Ok(volume)) => self.keep(&mut has, volume),
            Some(Err(error)) => *has = Has::Failed(error),
            None => {}
        }
    }

    /// Takes the volume if nobody has it, for as long as clients are here.
    fn see_to_it(self: &Arc<Self>, operator: Arc<Mutex<Operator>>) {
        let (this, name) = (Arc::downgrade(self), self.geometry.target.volume.clone());
        tokio::spawn(async move {
            loop {
                sleep(LOOK_EVERY).await;
                let Some(this) = this.upgrade() else { return };
                if !matches!(this.has.try_read().as_deref(), Ok(Has::Nothing)) {
                    continue;
                }
                let request = OperatorRequest::VolumeShow { name: name.clone() };
                let shown = operator.lock().await.request(request).await;
                if let Ok(OperatorReply::Volume(volume)) = shown
                    && !volume.attached.iter().any(|attachment| attachment.snapshot.is_none())
                {
                    // If that fails, the next request hears why.
                    let _ = this.take_soon().await;
                }
            }
        });
    }

    /// Everybody here is gone.
    pub(super) async fn release(&self) -> Result<(), RequestError> {
        self.here.send_replace(());
        let mut has = self.has.write().await;
        match std::mem::replace(&mut *has, Has::Failed(RequestError::Released)) {
            Has::Volume(volume) => volume.release().await,
            Has::Nothing => Ok(()),
            Has::Failed(error) => Err(error),
        }
    }
}

async fn pause_since(began: Instant) {
    sleep((began.elapsed() / ASK_AGAIN_PART).clamp(ASK_AGAIN_MIN, ASK_AGAIN_MAX)).await;
}

fn volume_of(has: RwLockReadGuard<'_, Has>) -> Option<RwLockReadGuard<'_, Arc<Volume>>> {
    let is_there = matches!(*has, Has::Volume(_));
    is_there.then(|| {
        RwLockReadGuard::map(has, |has| match has {
            Has::Volume(volume) => volume,
            Has::Nothing | Has::Failed(_) => unreachable!("just looked at, and locked"),
        })
    })
}
