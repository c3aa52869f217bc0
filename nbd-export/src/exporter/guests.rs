//! The volumes as guests see them: an export name means the disk that the guest first got, and the guest must own that disk.
//!
//! A client is a guest if it uses vhost-user, is a kernel device or a QEMU virtual machine, or has `+reconnect` or `+guest` in its export
//! name. Every other client is a [tool](tools), and gets whatever has the name.
//!
//! Invariant: a guest is answered only after the server has confirmed it as an owner while the disk was attached here.

mod pool;
mod returns;
mod tools;
mod upkeep;

use std::sync::{Arc, OnceLock};
use std::time::Duration;

use csnap_client::OperatorError;
use csnap_proto::binding::{Binding, Void};
use csnap_proto::message::operate::{OperatorReply, OperatorRequest, RefusalKind};
use csnap_proto::message::owner::{Access, Consumer, Obstacle, Owner, OwnerReply, OwnerRequest};
use csnap_proto::{GuestId, Target, Time};
use rustix::process::{Signal, getpid, kill_process};
use tokio::runtime::Handle;
use tokio::time::{Instant, sleep};

use self::pool::Pool;
use super::bindings::{Announcer, Bindings, Record};
use super::lookup::{Identity, Mode, not_done, unexpected};
use super::name::{ExportName, GuestSuffix};
use super::volume::VolumeExport;
use super::volumes::Volumes;
use crate::export::{Bitmap, Bitmaps, ExportInfo, Exports, Listed, OpenError};
use crate::shell::age;
use crate::shell::client::{Client, FrontEnd, Key, Ticket};

/// A new guest waits this long for a busy disk, whose last guest may have just exited.
const NEW_GUEST_WAITS: Duration = Duration::from_secs(2);
const RETRY_PAUSE_MIN: Duration = Duration::from_millis(20);
const RETRY_PAUSE_MAX: Duration = Duration::from_secs(1);

pub(super) struct Guests {
    volumes: Arc<Volumes>,
    /// Set once the pool records owners. Until then its settings are read anew each time.
    pool: OnceLock<Pool>,
    /// Only csnap's own exporter process has an agent that replaces it.
    exits_when_fenced: bool,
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

/// The key of a guest's binding, and how the guest has a volume that is not shared. `None` for a tool.
fn guest(client: &Client, name: &str) -> Option<(Key, Access)> {
    let (_, suffix) = GuestSuffix::split(name).ok()?;
    // The QEMU of Proxmox VE is called `kvm`, and that of Red Hat `qemu-kvm`.
    let is_machine =
        client.program.starts_with("qemu-system") || ["kvm", "qemu-kvm"].contains(&&*client.program);
    let access = if suffix.is_some() || client.front_end != FrontEnd::Nbd {
        Access::Exclusive
    } else {
        is_machine.then_some(Access::Plain)?
    };
    let consumer = suffix
        .and_then(|suffix| suffix.id)
        .filter(|_| !is_machine)
        .map(Consumer::Named)
        .or_else(|| client.consumer.clone());
    Some(((consumer.unwrap_or(Consumer::Anonymous), name.to_owned()), access))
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
    pub(super) fn new(volumes: Arc<Volumes>, exits_when_fenced: bool) -> Arc<Self> {
        Arc::new(Self { volumes, pool: OnceLock::new(), exits_when_fenced })
    }

    fn bindings(&self) -> &Bindings {
        &self.volumes.bindings
    }

    async fn pool(&self) -> Result<Pool, OpenError> {
        if let Some(pool) = self.pool.get() {
            return Ok(pool.clone());
        }
        let pool = Box::pin(Pool::read(&self.volumes.client)).await;
        let pool =
            pool.map_err(|error| OpenError::Refused(format!("cannot read the pool's settings: {error}")))?;
        if pool.has_owners() {
            // Before any guest can become an owner.
            self.bindings().announcer.get_or_init(|| Announcer {
                operator: Arc::clone(&self.volumes.operator),
                runtime: Handle::current(),
            });
            // Without owners, a successor would let a fenced guest overwrite its replacement.
            if self.pool.set(pool.clone()).is_ok() && self.exits_when_fenced {
                csnap_storage::fenced::exit_with(exit_fenced);
            }
        }
        Ok(pool)
    }

    async fn ask(&self, request: OwnerRequest) -> Result<OperatorReply, Failure> {
        let mut operator = self.volumes.operator.lock().await;
        operator.want_obstacles();
        let answer = operator.request(OperatorRequest::Owner(request)).await;
        answer.map_err(|error| match &error {
            OperatorError::Refused(refusal) => Failure {
                is_gone: refusal.kind == RefusalKind::Gone,
                obstacle: operator.obstacle(refusal),
                error: not_done(error),
            },
            OperatorError::Local(_) => not_done(error).into(),
        })
    }

    /// The record of a guest that may have its disk.
    fn active(&self, key: &Key) -> Result<Record, OpenError> {
        let found = self.bindings().get(key, |entry| match entry.record.binding.is_active() {
            true => Ok(entry.record.clone()),
            false => Err(entry.refusal()),
        });
        found
            .unwrap_or(Err(None))
            .map_err(|why| OpenError::Refused(why.unwrap_or("the guest has left".to_owned())))
    }

    fn void(&self, key: &Key, why: Void) -> Failure {
        self.bindings().update(key, |entry| entry.record.binding.void(why));
        self.active(key).err().unwrap_or_else(|| OpenError::Refused(why.to_string())).into()
    }

    /// The record of the current client, without an owner id or a pool.
    fn record(
        &self,
        ((consumer, export), alone): (Key, Access),
        disk: Identity,
        (target, mode): (Target, Mode),
    ) -> Record {
        let access = match mode {
            _ if disk.snapshot.is_some() => Access::ReadOnly,
            Mode::InTurn => Access::Movable,
            Mode::Multi => Access::Multi,
            Mode::Scratch => Access::Plain,
            Mode::Own => alone,
        };
        let client = Client::current();
        let owner = Owner {
            id: GuestId(0),
            node: self.volumes.client.node.clone(),
            consumer,
            program: client.program.clone(),
            access,
            is_away: false,
            has_written: false,
        };
        let binding = Binding::new(disk.into(), owner);
        Record {
            binding,
            export,
            target,
            mode,
            pool: Default::default(),
            since: client.since.0,
            tool_of: Vec::new(),
            is_dismissed: false,
            size_bytes: 0,
            has_stayed_away: false,
            is_flushed: false,
        }
    }

    async fn bind(
        &self,
        guest: (Key, Access),
        disk: Identity,
        name: (Target, Mode),
    ) -> Result<Ticket, OpenError> {
        let (mut record, pool) = (self.record(guest, disk, name), self.pool().await?);
        record.binding.owner.id =
            GuestId(getrandom::u64().map_err(|error| OpenError::Refused(error.to_string()))?);
        // A local guest keeps its age, because it may have had the disk from an exporter that kept no bindings.
        if pool.has_owners()
            && matches!(record.binding.owner.consumer, Consumer::Named(_) | Consumer::Anonymous)
        {
            record.since = age::now().0;
        }
        record.pool = (pool.id, pool.group);
        self.bindings().insert(record)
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
        if !pool.has_owners() {
            return Ok(self.volumes.name_of(record.binding.disk.into(), &record.target).await?);
        }
        match self.ask(record.binding.request()).await {
            Ok(OperatorReply::Owner(OwnerReply::Owned(generation, target))) => {
                self.bindings()
                    .update(key, |entry| entry.record.binding.on_owned(record.binding.owner.id, generation));
                Ok(target)
            }
            Ok(other) => Err(unexpected(&other).into()),
            Err(Failure { is_gone: true, .. }) => Err(self.void(key, Void::Changed)),
            // It had the disk before the pool recorded owners, and has no generation by which the server could refuse it later.
            Err(Failure { obstacle: Some(Obstacle::Owned | Obstacle::Attached), .. })
                if record.binding.recorded_id().is_none()
                    && self.bindings().get(key, |entry| entry.is_established && entry.is_absent())
                        == Some(true) =>
            {
                Err(self.void(key, Void::Changed))
            }
            Err(failure) => Err(failure),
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
            self.volumes
                .client
                .take_report_of_loss(disk.volume, || self.bindings().on_lost_writes(disk.volume));
            if self.volumes.client.mark_of_lost_writes(disk.volume, Time(since)).is_some() {
                return Err(self.void(key, Void::LostWrites));
            }
        }
        self.own(key).await.map(|_| attached)
    }

    /// A running process waits for as long as it takes, because some versions of QEMU never try again after a refusal.
    async fn attach_patiently(&self, key: &Key) -> Result<Attached, OpenError> {
        let returns = self.bindings().get(key, |entry| entry.is_established) == Some(true);
        let (began, waits) = (Instant::now(), returns && matches!(key.0, Consumer::Process { .. }));
        loop {
            let Failure { error, obstacle, .. } = match Box::pin(self.attach(key)).await {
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
            self.bindings().update(key, |entry| entry.trouble = (!is_early).then(|| error.to_string()));
            sleep((began.elapsed() / 8).clamp(RETRY_PAUSE_MIN, RETRY_PAUSE_MAX)).await;
        }
    }

    async fn open_for(&self, guest: (Key, Access)) -> Result<(ExportInfo, Arc<VolumeExport>), OpenError> {
        if let (Consumer::Anonymous, name) = &guest.0
            && let Ok(ExportName::Youngest { .. }) = name.parse()
        {
            return Err(OpenError::Refused(format!(
                "{name} may mean another snapshot later, so a remote guest needs an id; use +guest=ID"
            )));
        }
        let mut view = Attached { volumes: Arc::clone(&self.volumes), opened: None };
        let mut ticket = match self.welcome_back(&guest.0).await? {
            Some(ticket) => ticket,
            None => {
                let (target, mode) = self.volumes.resolve(&guest.0.1).await?;
                let disk = match mode {
                    Mode::Scratch => {
                        view.opened.insert(self.volumes.open_scratch(&target).await?).1.geometry().into()
                    }
                    _ => self.volumes.look_up(&target).await?.identity,
                };

                self.bind(guest, disk, (target, mode)).await?
            }
        };
        let mut attached = self.attach_patiently(&ticket.key).await?;
        let size_bytes = attached.opened.as_ref().map_or(0, |(info, _)| info.size_bytes);
        // No tool speaks vhost-user.
        self.bindings().establish(
            &mut ticket,
            size_bytes,
            Client::current().front_end != FrontEnd::VhostUser,
        )?;
        let (mut info, export) = attached.opened.take().expect("it was just attached");
        if !ticket.key.1.is_empty() {
            info.name.clone_from(&ticket.key.1);
        }
        Client::current().state().ticket = Some(ticket);
        Ok((info, export))
    }

    /// Ends the ownership of a guest whose last connection has closed.
    async fn part_with(&self, client: &Client) {
        let (ticket, parting) = {
            let mut state = client.state();
            (state.ticket.take(), state.parting)
        };

        if let Some(release) = ticket.and_then(|ticket| self.bindings().part(ticket, parting)) {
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
        match guest(&Client::current(), name) {
            Some(guest) => Box::pin(self.open_for(guest.clone())).await.inspect_err(|_| {
                Client::current().state().dead_disk = self.dead_disk(&guest.0);
            }),
            None => Box::pin(self.open_for_tool(name)).await,
        }
    }

    async fn resume(&self, name: &str, export: &VolumeExport) {
        let Some(guest) = guest(&Client::current(), name) else {
            return self.bind_tool(name, export);
        };
        match Box::pin(self.rebind(guest, export)).await {
            Ok(ticket) => Client::current().state().ticket = Some(ticket),
            Err(why) => tracing::warn!("the guest of {name} is served without a record of its disk: {why}"),
        }
    }

    async fn release(&self, export: Arc<VolumeExport>) {
        self.bindings().note_writes();
        self.part_with(&Client::current()).await;
        self.volumes.release(export).await;
    }
}
