//! What can be attached by name, and the attachments: `VOL` is a volume's head, `VOL@SNAP` a snapshot, `VOL@-15m` the youngest
//! that is so old, `VOL@SNAP+rw` a writable view ([`scratch`]), `VOL+shared` a volume that others have in turn
//! ([`super::tenancy`]), `VOL+multi` one that they write too; the empty name is the only volume, else `demo`.
//!
//! Names are the server's: it is asked at every opening what a name means now. An attachment stays with the volume or
//! snapshot that it was made of, whatever that is called later.
//!
//! All connections to one volume or snapshot share one attachment, made with the first and given back with the last.
//! Invariant: making and giving back the attachment of one of them never overlap: its `Slot` is locked meanwhile. Nothing
//! of it stays when nobody uses it.
//!
//! An attachment that ended (a sync failed, the session was fenced) is given to nobody else, and there is no other one while
//! somebody has it: a flush on any connection covers what was acknowledged on all, and that may be lost.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use csnap_client::{ClientConfig, Moment, Operator, OperatorError, RequestError, Sharing, Volume};
use csnap_proto::limits::MULTI_BLOCK_BYTES;
use csnap_proto::message::local::ClientReport;
use csnap_proto::message::operate::{
    OperatorReply, OperatorRequest, Refusal, RefusalKind, SnapshotInfo, VolumeInfo,
};
use csnap_proto::message::volume::{Geometry, Head};
use csnap_proto::{ChunkSize, Epoch, MULTI, Name, SHARED, Target, Term, VolumeId};
use tokio::sync::{Notify, OnceCell, watch};
use tokio::task::spawn_blocking;
use tracing::{info, warn};

use super::bitmaps;
use super::name::{ExportName, SCRATCH};
use super::scratch;
use super::tenancy::Tenancy;
use super::volume::{Behind, VolumeExport};
use crate::export::{Bitmap, Bitmaps, Export, ExportInfo, Exports, Listed, OpenError};

/// Most names in a list; a client that wants others asks for them by name.
const LISTED_MAX: usize = crate::core::limits::LISTED_MAX as usize;

/// What zeroing part of a chunk may copy and still count as quick, bytes.
const CARRIED_BYTES_MAX: u64 = 64 << 10;

/// The volume that the empty name means when there are several.
const DEFAULT_NAME: &str = "demo";

/// How often a name is looked up for one opening, if it means something else each time.
const LOOKUPS_MAX: u32 = 4;

/// What a name means at one moment. Never used again for anything else.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Identity {
    volume: VolumeId,
    /// Absent for the head.
    snapshot: Option<Epoch>,
}

impl From<&Geometry> for Identity {
    fn from(geometry: &Geometry) -> Self {
        Self { volume: geometry.volume, snapshot: geometry.snapshot }
    }
}

/// How an export is to be had.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Mode {
    /// Alone, or as a reader.
    Own,
    /// As a writable view of a snapshot.
    Scratch,
    /// In turn with other exporters.
    InTurn,
    /// At the same time as other exporters.
    Multi,
}

/// See the module.
pub struct Volumes {
    client: ClientConfig,
    operator: Arc<tokio::sync::Mutex<Operator>>,
    /// The newest term that serves, for the operator and all attachments.
    serves: watch::Sender<Term>,
    slots: Mutex<BTreeMap<Identity, Arc<tokio::sync::Mutex<Slot>>>>,
    /// What is attached, for reports; entries come and go with the slots'.
    attached: Mutex<BTreeMap<Identity, Reported>>,
    scratches: scratch::Views,
    changed: Notify,
    /// Whether the pool's file system punches holes, once that could be probed.
    punches: OnceCell<bool>,
}

struct Reported {
    /// By the name that it was opened by last.
    target: Target,
    export: Arc<VolumeExport>,
    connections: u32,
}

/// The attachment of one volume or snapshot, with the connections that use it.
#[derive(Default)]
struct Slot {
    export: Option<Arc<VolumeExport>>,
    connections: u32,
}

fn locked<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    // What it guards is whole between any two statements.
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

impl Volumes {
    /// Nothing attached yet. `operator` asks the server what there is.
    pub fn new(client: ClientConfig, operator: Operator) -> Self {
        let (serves, told) = watch::channel(Term(0));
        Self {
            punches: OnceCell::new(),
            client: ClientConfig { serves: told.clone(), ..client },
            operator: Arc::new(tokio::sync::Mutex::new(operator.told_by(told))),
            serves,
            slots: Mutex::default(),
            attached: Mutex::default(),
            scratches: scratch::Views::default(),
            changed: Notify::new(),
        }
    }

    /// What is attached, for `status`.
    pub fn report(&self) -> Vec<ClientReport> {
        let attached = locked(&self.attached);
        let report = |reported: &Reported| ClientReport {
            target: reported.target.clone(),
            messages: reported.export.attached().map(|volume| volume.messages()).unwrap_or_default(),
            connections: reported.connections,
            waiting: reported.export.waiting(),
        };
        ClientReport::first_that_fit(attached.values().map(report))
    }

    /// A server serves under `term`: nobody waits for an older one any more.
    pub fn server_serves(&self, term: Term) {
        self.serves.send_replace(term);
    }

    /// Waits until something was attached or given back, or a connection came or went.
    pub async fn changed(&self) {
        self.changed.notified().await;
    }

    async fn ask(&self, request: OperatorRequest) -> Result<OperatorReply, OpenError> {
        self.operator.lock().await.request(request).await.map_err(not_done)
    }

    async fn volumes(&self) -> Result<Vec<VolumeInfo>, OpenError> {
        let mut all: Vec<VolumeInfo> = Vec::new();
        loop {
            let after = all.last().map(|last| last.name.clone());
            match self.ask(OperatorRequest::VolumeList { after }).await? {
                OperatorReply::Volumes { rows, more } => {
                    let ended = !more || rows.is_empty();
                    all.extend(rows);
                    if ended {
                        return Ok(all);
                    }
                }
                other => return Err(unexpected(&other)),
            }
        }
    }

    /// Some snapshots of a volume, or of all, behind `after`, by volume and age; and whether there are more.
    async fn some_snapshots(
        &self,
        of: Option<&Name>,
        after: Option<&SnapshotInfo>,
    ) -> Result<(Vec<SnapshotInfo>, bool), OpenError> {
        let after = after.map(|last| (last.target.volume.clone(), last.epoch));
        match self.ask(OperatorRequest::SnapshotList { volume: of.cloned(), after }).await? {
            OperatorReply::Snapshots { rows, more } => {
                let more = more && !rows.is_empty();
                Ok((rows, more))
            }
            other => Err(unexpected(&other)),
        }
    }

    /// The first snapshots of a volume, or of all.
    async fn snapshots(&self, of: Option<&Name>, rows_max: usize) -> Result<Vec<SnapshotInfo>, OpenError> {
        let (mut all, mut more) = (Vec::new(), true);
        while more && all.len() < rows_max {
            let rows;
            (rows, more) = self.some_snapshots(of, all.last()).await?;
            all.extend(rows);
        }
        all.truncate(rows_max);
        Ok(all)
    }

    /// The youngest snapshot of a volume that was made by then.
    async fn youngest_by(&self, volume: &Name, moment: Moment) -> Result<Target, OpenError> {
        let youngest = moment.newest_of(self.snapshots(Some(volume), usize::MAX).await?);
        youngest
            .map(|snapshot| snapshot.target)
            .ok_or_else(|| OpenError::NotFound(format!("{volume} has no snapshot that old")))
    }

    /// What an export name means, and how that is to be had.
    async fn resolve(&self, name: &str) -> Result<(Target, Mode), OpenError> {
        let parsed = name
            .parse()
            .map_err(|why| OpenError::NotFound(format!("{name:?} is not a valid export name: {why}")))?;
        let (of, mode) = match parsed {
            ExportName::Scratch(of) => (*of, Mode::Scratch),
            ExportName::InTurn(volume) => {
                (ExportName::Target(Target { volume, snapshot: None }), Mode::InTurn)
            }
            ExportName::Multi(volume) => (ExportName::Target(Target { volume, snapshot: None }), Mode::Multi),
            name => (name, Mode::Own),
        };
        let target = match of {
            ExportName::Default => self.default().await?,
            ExportName::Target(target) => target,
            ExportName::Youngest { volume, by } => self.youngest_by(&volume, by).await?,
            ExportName::Scratch(_) | ExportName::InTurn(_) | ExportName::Multi(_) => {
                unreachable!("there are no views of views")
            }
        };
        Ok((target, mode))
    }

    /// Opens a target under which something else may be found by the time that it is attached: then nothing is.
    async fn open_target(
        &self,
        target: &Target,
        mode: Mode,
        view: Option<Arc<scratch::View>>,
    ) -> Result<Option<(ExportInfo, Arc<VolumeExport>)>, OpenError> {
        let Found { identity, size_bytes, .. } = self.look_up(target).await?;
        self.follow_growth(target, identity, size_bytes).await?;
        let entered = Entered::new(self, identity);
        let attached = self.attach(identity, (target, mode), view, entered.slot()).await?;
        drop(entered);
        let Some(export) = attached else { return Ok(None) };
        self.changed.notify_one();
        let (size_bytes, zeroes_fast) = (export.size_bytes(), export.zeroes_fast());
        let found = Found { identity, size_bytes, zeroes_fast };
        Ok(Some((found.describe(target), export)))
    }

    /// Lets an attachment that is smaller than its volume was a moment ago catch up.
    async fn follow_growth(
        &self,
        target: &Target,
        identity: Identity,
        size_bytes: u64,
    ) -> Result<(), OpenError> {
        let export = locked(&self.attached).get(&identity).map(|reported| Arc::clone(&reported.export));
        let Some(export) = export.filter(|export| export.size_bytes() < size_bytes) else { return Ok(()) };
        // It may have shrunk before it was attached, which it cannot since.
        let now = self.look_up(target).await?;
        if now.identity == identity {
            let _ = export.follow_growth(now.size_bytes).await; // One that ended is not given to anybody.
        }
        Ok(())
    }

    /// Opens the writable view of a snapshot.
    async fn open_scratch(&self, of: &Target) -> Result<(ExportInfo, Arc<VolumeExport>), OpenError> {
        let snapshot = self.look_up(of).await?.identity;
        let view = self.scratches.of(snapshot);
        let clone = view.clone_of(of, &self.client).await.map_err(not_done)?.clone();
        let target = Target { volume: clone, snapshot: None };
        let opened = self.open_target(&target, Mode::Own, Some(view)).await?;
        let (info, export) =
            opened.ok_or_else(|| OpenError::Refused("the writable view no longer exists".to_owned()))?;
        Ok((Mode::Scratch.shown(of, info), export))
    }

    /// The only volume, or the one that is called so.
    async fn default(&self) -> Result<Target, OpenError> {
        let mut names = self.volumes().await?.into_iter().map(|volume| volume.name);
        let default: Option<Name> = match (names.next(), names.next()) {
            (None, _) => return Err(OpenError::NotFound("there is no volume yet".to_owned())),
            (Some(only), None) => Some(only),
            (Some(first), Some(second)) => [first, second].into_iter().chain(names).find(is_default),
        };
        let volume = default.ok_or_else(|| {
            OpenError::NotFound(format!(
                "there are several volumes, and none is called {DEFAULT_NAME}: name one"
            ))
        })?;
        Ok(Target { volume, snapshot: None })
    }

    /// Whether FAST_ZERO is a promise that can be kept of such a volume. Chunks of an in-place volume that a snapshot shares are copied
    /// before they are zeroed. Of a thin one no more than the rest of one at each end of the range, which is little where chunks are small.
    async fn zeroes_fast(&self, head: &Head, chunk: ChunkSize) -> bool {
        if !matches!(head, Head::Thin { .. }) || chunk.bytes() > CARRIED_BYTES_MAX {
            return false;
        }
        self.punches().await
    }

    /// Probes the pool, unless that was done. The process remembers the result, also for the day when the pool is too full for it.
    pub(super) async fn punches(&self) -> bool {
        let client = self.client.clone();
        let probe = async || spawn_blocking(move || client.capabilities()).await?.map(|found| found.punch);
        self.punches.get_or_try_init(probe).await.is_ok_and(|punches| *punches)
    }

    /// What the server knows by this name.
    async fn look_up(&self, target: &Target) -> Result<Found, OpenError> {
        let request = match &target.snapshot {
            None => OperatorRequest::VolumeShow { name: target.volume.clone() },
            Some(_) => OperatorRequest::SnapshotShow { target: target.clone() },
        };
        match self.ask(request).await? {
            OperatorReply::Volume(volume) => {
                let identity = Identity { volume: volume.id, snapshot: None };
                let zeroes_fast = self.zeroes_fast(&volume.head, volume.chunk).await;
                let size_bytes = volume.size_bytes;
                Ok(Found { identity, size_bytes, zeroes_fast })
            }
            OperatorReply::Snapshot(snapshot) => {
                let identity = Identity { volume: snapshot.volume, snapshot: Some(snapshot.epoch) };
                // A writable view of it may do so, and need not say so before it is there.
                Ok(Found { identity, size_bytes: snapshot.size_bytes, zeroes_fast: false })
            }
            other => Err(unexpected(&other)),
        }
    }

    /// What a client must know of a volume that it does not attach yet.
    async fn geometry_of(&self, target: &Target) -> Result<Geometry, OpenError> {
        match self.ask(OperatorRequest::VolumeShow { name: target.volume.clone() }).await? {
            OperatorReply::Volume(volume) => Ok(volume.geometry()),
            other => Err(unexpected(&other)),
        }
    }

    /// The slot of a volume or snapshot, made if need be; to be given back with [`Self::leave`].
    fn enter(&self, identity: Identity) -> Arc<tokio::sync::Mutex<Slot>> {
        Arc::clone(locked(&self.slots).entry(identity).or_default())
    }

    /// Forgets a slot that nobody uses. `slot` is the caller's.
    fn leave(&self, identity: Identity, slot: Arc<tokio::sync::Mutex<Slot>>) {
        let mut slots = locked(&self.slots);
        let unused = slot.try_lock().is_ok_and(|slot| slot.export.is_none());
        // The map's and the caller's: whoever else enters has to get past the map's lock.
        if unused && Arc::strong_count(&slot) == 2 {
            slots.remove(&identity);
        }
        // Before the map is unlocked: of two that leave at once, the second must see that it is the last.
        drop(slot);
    }

    async fn open_behind(&self, target: &Target, mode: Mode) -> Result<Behind, OpenError> {
        let client = self.client.clone();
        let opened = match mode {
            Mode::InTurn => {
                let geometry = self.geometry_of(target).await?;
                Tenancy::in_turn(client, geometry, Arc::clone(&self.operator)).await.map(Behind::Tenancy)
            }
            Mode::Multi => {
                let client = ClientConfig { sharing: Sharing::Multi, ..client };
                Volume::open(client, target.clone()).await.map(Behind::Fixed)
            }
            Mode::Own | Mode::Scratch => match Volume::open(client.clone(), target.clone()).await {
                Ok(volume) if !volume.is_read_only() => {
                    Ok(Behind::Tenancy(Tenancy::alone(client, volume).await))
                }
                opened => opened.map(Behind::Fixed),
            },
        };
        opened.map_err(|error| match error {
            RequestError::Refused(refusal) => refused(&refusal),
            error => OpenError::Refused(error.to_string()),
        })
    }

    /// The slot's attachment, made under this name if need be; none if the name means something else by now.
    async fn attach(
        &self,
        identity: Identity,
        (target, mode): (&Target, Mode),
        view: Option<Arc<scratch::View>>,
        slot: &tokio::sync::Mutex<Slot>,
    ) -> Result<Option<Arc<VolumeExport>>, OpenError> {
        let mut slot = slot.lock().await;
        let export = match &slot.export {
            Some(export) if target.snapshot.is_none() && export.suffix() != mode.suffix() => {
                // What one of them was promised the other would break.
                let name = format!("{target}{}", export.suffix());
                let reason = format!(
                    "{target} is already attached on this node as {name}; use that export name, or close \
                     those connections"
                );
                return Err(OpenError::Busy(reason));
            }
            Some(export) => match export.ended() {
                None => Arc::clone(export),
                Some(error) => {
                    let reason = format!("{target} has failed and still has open connections: {error}");
                    return Err(OpenError::Refused(format!("{reason}, after closing them")));
                }
            },
            None => {
                let behind = self.open_behind(target, mode).await?;
                let Geometry { head, chunk, .. } = behind.geometry();
                let zeroes_fast = self.zeroes_fast(head, *chunk).await;
                let export = VolumeExport::new(behind, Arc::clone(&self.operator), view, zeroes_fast);
                if Identity::from(export.geometry()) != identity {
                    let _ = export.release().await; // Nothing was written through it.
                    return Ok(None);
                }
                info!(%target, "attached");
                Arc::new(export)
            }
        };
        export.is_called(target);
        slot.export = Some(Arc::clone(&export));
        slot.connections += 1;
        let reported =
            Reported { target: target.clone(), export: Arc::clone(&export), connections: slot.connections };
        locked(&self.attached).insert(identity, reported);
        Ok(Some(export))
    }

    async fn detach(&self, identity: Identity, slot: &tokio::sync::Mutex<Slot>) {
        let mut slot = slot.lock().await;
        slot.connections -= 1;
        if let Some(reported) = locked(&self.attached).get_mut(&identity) {
            reported.connections = slot.connections;
        }
        if slot.connections > 0 {
            return;
        }
        if let Some(export) = slot.export.take() {
            let target = &export.geometry().target;
            match export.release().await {
                Ok(()) => info!(%target, "volume released"),
                Err(error) => warn!(%target, "volume released, but unflushed writes may be lost: {error}"),
            }
        }
        locked(&self.attached).remove(&identity);
    }
}

impl Exports for Volumes {
    type Export = VolumeExport;

    async fn list(&self) -> Result<Vec<Listed>, OpenError> {
        let volumes = self.volumes().await?;
        let mut targets: Vec<Target> =
            volumes.into_iter().map(|volume| Target { volume: volume.name, snapshot: None }).collect();
        targets.truncate(LISTED_MAX);
        let snapshots = self.snapshots(None, LISTED_MAX - targets.len()).await?;
        targets.extend(snapshots.into_iter().map(|snapshot| snapshot.target));
        targets.sort();
        let listed = |target: &Target| Listed { name: target.to_string(), description: description(target) };
        Ok(targets.iter().map(listed).collect())
    }

    async fn info(&self, name: &str) -> Result<ExportInfo, OpenError> {
        let (target, mode) = self.resolve(name).await?;
        Ok(mode.shown(&target, self.look_up(&target).await?.describe(&target)))
    }

    async fn bitmaps(&self, name: &str, wanted: &Bitmaps) -> Result<Vec<Bitmap>, OpenError> {
        let (target, mode) = self.resolve(name).await?;
        let identity = self.look_up(&target).await?.identity;
        let Some(until) = identity.snapshot.filter(|_| mode == Mode::Own) else { return Ok(Vec::new()) };
        let of = |snapshot: &Target, epoch: Epoch| {
            let name = snapshot.snapshot.as_ref().filter(|_| epoch < until);
            name.map(|name| bitmaps::since(name, epoch))
        };
        let names = match wanted {
            Bitmaps::Named(names) => names,
            Bitmaps::All => {
                let all = self.snapshots(Some(&target.volume), LISTED_MAX).await?;
                return Ok(all.iter().filter_map(|older| of(&older.target, older.epoch)).collect());
            }
        };
        let mut found = Vec::new();
        for snapshot in names.iter().filter_map(|name| bitmaps::older(name)) {
            let older = Target { volume: target.volume.clone(), snapshot: Some(snapshot) };
            match self.look_up(&older).await {
                Ok(at) => found.extend(at.identity.snapshot.and_then(|epoch| of(&older, epoch))),
                Err(OpenError::NotFound(_)) => {}
                Err(why) => return Err(why),
            }
        }
        Ok(found)
    }

    async fn open(&self, name: &str) -> Result<(ExportInfo, Arc<VolumeExport>), OpenError> {
        for _ in 0..LOOKUPS_MAX {
            let (target, mode) = self.resolve(name).await?;
            if mode == Mode::Scratch {
                return self.open_scratch(&target).await;
            }
            if let Some((info, export)) = self.open_target(&target, mode, None).await? {
                return Ok((mode.shown(&target, info), export));
            }
        }
        Err(OpenError::Busy(format!("the target of {name} keeps changing; try again")))
    }

    async fn release(&self, export: Arc<VolumeExport>) {
        let identity = Identity::from(export.geometry());
        drop(export);
        let entered = Entered::new(self, identity);
        self.detach(identity, entered.slot()).await;
        drop(entered);
        self.changed.notify_one();
    }
}

/// Leaves a slot also when the future that entered it is dropped halfway.
struct Entered<'a> {
    volumes: &'a Volumes,
    identity: Identity,
    slot: Option<Arc<tokio::sync::Mutex<Slot>>>,
}

impl<'a> Entered<'a> {
    fn new(volumes: &'a Volumes, identity: Identity) -> Self {
        Self { volumes, identity, slot: Some(volumes.enter(identity)) }
    }

    fn slot(&self) -> &tokio::sync::Mutex<Slot> {
        self.slot.as_ref().expect("taken when it is dropped")
    }
}

impl Drop for Entered<'_> {
    fn drop(&mut self) {
        if let Some(slot) = self.slot.take() {
            self.volumes.leave(self.identity, slot);
        }
    }
}

fn is_default(name: &Name) -> bool {
    name.as_str() == DEFAULT_NAME
}

fn description(target: &Target) -> String {
    if target.snapshot.is_some() { format!("snapshot of {}", target.volume) } else { "volume".to_owned() }
}

/// What the server says of a name.
#[derive(Clone, Copy, Debug)]
struct Found {
    identity: Identity,
    size_bytes: u64,
    zeroes_fast: bool,
}

impl Found {
    /// The description also says which one it is: whoever connects again can tell another one of the same name.
    fn describe(self, target: &Target) -> ExportInfo {
        let Identity { volume, snapshot } = self.identity;
        let epoch = snapshot.map(|epoch| format!("@{epoch}")).unwrap_or_default();
        ExportInfo {
            name: target.to_string(),
            description: format!("{}, {}{epoch}", description(target), volume.file_name()),
            size_bytes: self.size_bytes,
            read_only: target.snapshot.is_some(),
            block_min: 1,
            block_preferred: 4096,
            // All connections share one attachment, and its flush covers whatever was written through it.
            multi_conn: true,
            fast_zero: self.zeroes_fast,
        }
    }
}

impl Mode {
    /// What stands behind the name of what is had like this.
    fn suffix(self) -> &'static str {
        match self {
            Self::Own => "",
            Self::Scratch => SCRATCH,
            Self::InTurn => SHARED,
            Self::Multi => MULTI,
        }
    }

    /// What is had like this, by its name.
    fn shown(self, of: &Target, info: ExportInfo) -> ExportInfo {
        let (what, info) = match self {
            Self::Own => return info,
            Self::Scratch => ("writable view", ExportInfo { read_only: false, ..info }),
            Self::InTurn => ("had in turn", info),
            Self::Multi => ("with several writers", ExportInfo { block_min: MULTI_BLOCK_BYTES, ..info }),
        };
        ExportInfo {
            name: format!("{of}{}", self.suffix()),
            description: format!("{what}, {}", info.description),
            ..info
        }
    }
}

fn not_done(error: OperatorError) -> OpenError {
    match error {
        OperatorError::Refused(refusal) => refused(&refusal),
        OperatorError::Local(error) => OpenError::Refused(error.to_string()),
    }
}

fn refused(refusal: &Refusal) -> OpenError {
    match refusal.kind {
        RefusalKind::NotFound => OpenError::NotFound(refusal.reason.clone()),
        RefusalKind::Busy => OpenError::Busy(refusal.reason.clone()),
        _ => OpenError::Refused(refusal.reason.clone()),
    }
}

fn unexpected(reply: &OperatorReply) -> OpenError {
    tracing::debug!(?reply, "unexpected reply");
    OpenError::Refused(
        "unexpected reply from the server; check that all nodes run the same version of csnap".to_owned(),
    )
}
