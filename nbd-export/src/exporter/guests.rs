//! The volumes as guests see them: an export name means the disk that the guest first got, and the guest must own that disk.
//!
//! The [table](crate::guests) decides. This module asks the server and the kernel on its behalf, and attaches the disks.
//!
//! Invariant: a guest is answered only after the server has confirmed it as an owner while the disk was attached here.

mod pool;
mod returns;
mod tools;
mod upkeep;

use std::sync::{Arc, OnceLock};
use std::time::Duration;

use csnap_client::OperatorError;
use csnap_nbd::export::{Bitmap, Bitmaps, ExportInfo, Exports, Listed, OpenError};
use csnap_nbd::shell::client::{Client, Ticket};
use csnap_proto::binding::Void;
use csnap_proto::message::operate::{OperatorReply, OperatorRequest, RefusalKind};
use csnap_proto::message::owner::{Consumer, Obstacle, OwnerReply, OwnerRequest};
use csnap_proto::{GuestId, Target, Time};
use csnap_transport::os;
use rustix::process::{Signal, getpid, kill_process};
use tokio::runtime::Handle;
use tokio::time::{Instant, sleep};

pub(super) use self::pool::Pool;
use super::bindings::{Bindings, Permit};
use super::lookup::{Identity, not_done, unexpected};
use super::name::ExportName;
use super::volume::VolumeExport;
use super::volumes::Volumes;
use crate::guests::{Disk, FrontEnd, GuestTable, Key, Mode, Record, Role};

/// A new guest waits this long for a busy disk, whose last guest may have just exited.
const NEW_GUEST_WAITS: Duration = Duration::from_secs(2);
const RETRY_PAUSE_MIN: Duration = Duration::from_millis(20);
const RETRY_PAUSE_MAX: Duration = Duration::from_secs(1);

pub(super) struct Guests {
    volumes: Arc<Volumes>,
    pool: OnceLock<Pool>,
}

/// Why a guest has not got its disk.
struct Failure {
    error: OpenError,
    is_gone: bool,
    obstacle: Option<Obstacle>,
}

impl From<OpenError> for Failure {
    fn from(error: OpenError) -> Self {
        Self { error, is_gone: false, obstacle: None }
    }
}

/// One use of an attachment, which is released when this is dropped.
struct Attached {
    volumes: Arc<Volumes>,
    opened: Option<(ExportInfo, Arc<VolumeExport>)>,
}

impl Drop for Attached {
    fn drop(&mut self) {
        if let (Some((_, export)), Ok(runtime)) = (self.opened.take(), Handle::try_current()) {
            let volumes = Arc::clone(&self.volumes);
            runtime.spawn(async move { volumes.release(export).await });
        }
    }
}

/// Ends the process like a crash: no request is answered, and the agent recovers the unflushed writes. `exit` would run the handlers of
/// librados, which can block.
fn exit_fenced() -> ! {
    tracing::error!(
        "this exporter was fenced, and exits; guests whose disks did not change go on with the next one"
    );
    let _ = kill_process(getpid(), Signal::KILL);
    std::process::abort()
}

impl Guests {
    /// Only csnap's own exporter process exits when it is fenced, because it has an agent that replaces it.
    pub(super) fn new(volumes: Arc<Volumes>, exits_when_fenced: bool) -> Arc<Self> {
        // Connections that a predecessor hands over are served before any volume is opened here.
        if exits_when_fenced {
            csnap_storage::fenced::exit_with(exit_fenced);
        }
        Arc::new(Self { volumes, pool: OnceLock::new() })
    }

    pub(super) fn reads_from_cache(&self) -> bool {
        self.volumes.client.reads_from_cache()
    }

    fn bindings(&self) -> &Arc<Bindings> {
        &self.volumes.bindings
    }

    async fn pool(&self) -> Result<Pool, OpenError> {
        if let Some(pool) = self.pool.get() {
            return Ok(pool.clone());
        }
        let pool = Box::pin(Pool::read(&self.volumes.client)).await;
        let pool =
            pool.map_err(|error| OpenError::Refused(format!("cannot read the pool's settings: {error}")))?;
        if pool.are_writes_durable {
            self.bindings().step(GuestTable::expect_durable_writes);
        }
        Ok(self.pool.get_or_init(|| pool).clone())
    }

    async fn ask(&self, request: OwnerRequest) -> Result<OperatorReply, Failure> {
        let mut operator = self.volumes.operator.lock().await;
        let answer = operator.request(OperatorRequest::Owner(request)).await;
        answer.map_err(|error| match &error {
            OperatorError::Refused(refusal) => Failure {
                is_gone: refusal.kind == RefusalKind::Gone,
                obstacle: operator.obstacle(),
                error: not_done(error),
            },
            OperatorError::Local(_) => not_done(error).into(),
        })
    }

    fn active(&self, key: &Key) -> Result<Record, OpenError> {
        self.bindings().step(|table| table.active(key).cloned())
    }

    fn void(&self, key: &Key, why: Void) -> Failure {
        self.bindings().step(|table| table.void(key, why)).into()
    }

    /// Makes the binding of a new guest.
    async fn bind(&self, key: &Key, disk: Disk) -> Result<Ticket, OpenError> {
        let Pool { id: pool, group, .. } = self.pool().await?;
        let id = GuestId(getrandom::u64().map_err(|error| OpenError::Refused(error.to_string()))?);
        self.bindings().check_undamaged(key)?;
        let peer = &Client::current().peer;
        let connection =
            self.bindings().step(|table| table.add_guest(key, peer, disk, (id, (pool, group)), os::now()));
        Ok(self.bindings().ticket(connection))
    }

    /// Has the server confirm the guest as an owner. Returns the disk's current name.
    async fn own(&self, key: &Key) -> Result<Target, Failure> {
        let (pool, record) = (self.pool().await?, self.active(key)?);
        if !pool.is(&record.pool) {
            return Err(self.void(key, Void::OtherPool));
        }
        // A writable view is hidden from everyone else, and ends with its last connection.
        if record.mode == Mode::Scratch {
            return Ok(record.target);
        }
        match self.ask(record.binding.request()).await {
            Ok(OperatorReply::Owner(OwnerReply::Owned(generation, target))) => {
                self.bindings().step(|table| table.on_owned(key, record.binding.owner.id, generation));
                Ok(target)
            }
            Ok(other) => Err(unexpected(&other).into()),
            Err(failure) => {
                let voided = self
                    .bindings()
                    .step(|table| table.on_own_refused(key, failure.is_gone, failure.obstacle));
                Err(voided.map_or(failure, Failure::from))
            }
        }
    }

    /// One attempt to attach a guest's disk.
    async fn attach(&self, key: &Key) -> Result<Attached, Failure> {
        let target = self.own(key).await?;
        let Record { binding, mode, since, target: opened_as, .. } = self.active(key)?;
        let (disk, volumes) = (Identity::from(binding.disk), Arc::clone(&self.volumes));
        let opened = match mode {
            Mode::Scratch => volumes.open_scratch(&target).await?,
            _ => volumes.open_bound(disk, (&target, mode), &opened_as.volume).await?,
        };
        let is_same = Identity::from(opened.1.geometry()) == disk;
        let attached = Attached { volumes, opened: Some(opened) };
        if !is_same {
            return Err(self.void(key, Void::Changed));
        }
        // Only now has the agent recovered what it could of the last exporter's writes.
        if disk.snapshot.is_none() {
            self.volumes.client.take_report_of_loss(disk.volume, || {
                self.bindings().step(|table| table.on_lost_writes(disk.volume))
            });
            if self.volumes.client.mark_of_lost_writes(disk.volume, Time(since)).is_some() {
                return Err(self.void(key, Void::LostWrites));
            }
        }
        self.own(key).await.map(|_| attached)
    }

    /// A running process waits for as long as it takes, because some versions of QEMU never try again after a refusal.
    async fn attach_patiently(&self, key: &Key, ticket: &Ticket) -> Result<Attached, OpenError> {
        let returns = self.bindings().step(|table| table.is_established(key));
        let (began, waits) = (Instant::now(), returns && matches!(key.0, Consumer::Process { .. }));
        loop {
            let attempt = async {
                self.bindings().step(|table| table.admit(ticket.connection))?;
                self.attach(key).await
            };
            let Failure { error, obstacle, .. } = match Box::pin(attempt).await {
                Ok(attached) => return Ok(attached),
                Err(failure) => failure,
            };
            if self.active(key).is_err() {
                Client::current().state().is_refused_for_good = true;
                return Err(error);
            }
            let is_early = began.elapsed() < NEW_GUEST_WAITS;
            if !(waits
                || obstacle == Some(Obstacle::Fencing)
                || is_early && matches!(error, OpenError::Busy(_)))
            {
                return Err(error);
            }
            self.bindings().step(|table| table.note_trouble(key, (!is_early).then(|| error.to_string())));
            sleep((began.elapsed() / 8).clamp(RETRY_PAUSE_MIN, RETRY_PAUSE_MAX)).await;
        }
    }

    async fn open_for_guest(&self, key: &Key) -> Result<(ExportInfo, Arc<VolumeExport>), OpenError> {
        if let (Consumer::Anonymous, name) = key
            && let Ok(ExportName::Youngest { .. }) = name.parse()
        {
            return Err(OpenError::Refused(format!(
                "{name} may mean another snapshot later, so a remote guest needs an id; use +guest=ID"
            )));
        }
        let mut view = Attached { volumes: Arc::clone(&self.volumes), opened: None };
        let ticket = match self.welcome_back(key).await? {
            Some(ticket) => ticket,
            None => {
                let (target, mode) = self.volumes.resolve(&key.1).await?;
                let identity: Identity = match mode {
                    Mode::Scratch => {
                        view.opened.insert(self.volumes.open_scratch(&target).await?).1.geometry().into()
                    }
                    _ => self.volumes.look_up(&target).await?.identity,
                };
                self.bind(key, Disk { id: identity.into(), target, mode }).await?
            }
        };
        let mut attached = self.attach_patiently(key, &ticket).await?;
        let size_bytes = attached.opened.as_ref().map_or(0, |(info, _)| info.size_bytes);
        self.bindings().establish(
            &ticket,
            size_bytes,
            Client::current().peer.front_end != FrontEnd::VhostUser,
        )?;
        let (mut info, export) = attached.opened.take().expect("it was just attached");
        if !key.1.is_empty() {
            info.name.clone_from(&key.1);
        }
        info.multi_conn &= self.bindings().step(|table| table.allows_several_connections(ticket.connection));
        Client::current().state().ticket = Some(ticket);
        Ok((info, export))
    }

    /// Ends the ownership of a guest whose last connection has closed.
    async fn part_with(&self, client: &Client) {
        let (ticket, parting) = {
            let mut state = client.state();
            (state.ticket.take(), state.parting)
        };

        if let Some(release) = ticket.and_then(|ticket| self.bindings().part(&ticket, parting)) {
            let _ = self.ask(release).await; // The upkeep repeats it.
        }
    }
}

impl Exports for Guests {
    type Export = VolumeExport;

    fn is_cached(&self) -> bool {
        self.volumes.is_cached()
    }

    async fn list(&self) -> Result<Vec<Listed>, OpenError> {
        self.volumes.list().await
    }

    async fn info(&self, name: &str) -> Result<ExportInfo, OpenError> {
        self.volumes.info(&self.current_name(name).await).await
    }

    async fn bitmaps(&self, name: &str, wanted: &Bitmaps) -> Result<Vec<Bitmap>, OpenError> {
        self.volumes.bitmaps(&self.current_name(name).await, wanted).await
    }

    async fn open(&self, name: &str) -> Result<(ExportInfo, Arc<VolumeExport>), OpenError> {
        match Role::of(&Client::current().peer, name) {
            Role::Guest(key) => Box::pin(self.open_for_guest(&key)).await.inspect_err(|_| {
                Client::current().state().dead_disk = self.dead_disk(&key);
            }),
            Role::Tool { is_forced } => Box::pin(self.open_for_tool(name, is_forced)).await,
        }
    }

    async fn resume(&self, name: &str, export: &VolumeExport) {
        let ticket = match Role::of(&Client::current().peer, name) {
            Role::Guest(key) => Box::pin(self.rebind(&key, export)).await,
            Role::Tool { is_forced } => Ok(self.bind_tool(name, export, is_forced)),
        };
        match ticket {
            Ok(ticket) => Client::current().state().ticket = Some(ticket),
            Err(why) => tracing::warn!("the guest of {name} is served without a record of its disk: {why}"),
        }
    }

    fn for_connection(&self, export: &Arc<VolumeExport>) -> Arc<VolumeExport> {
        let connection = Client::current().state().ticket.as_ref().map(|ticket| ticket.connection);
        let permit = connection.map(|connection| Permit::new(Arc::clone(self.bindings()), connection));
        Arc::new(export.with_permit(permit))
    }

    async fn release(&self, export: Arc<VolumeExport>) {
        self.part_with(&Client::current()).await;
        self.volumes.release(export).await;
    }
}
