//! What can be attached by name, and the attachments: `VOL` is a volume's head, `VOL@SNAP` a snapshot, `VOL@-15m` the youngest
//! that is so old, `VOL@SNAP+rw` a writable view ([`scratch`]), `VOL+shared` a volume that others have in turn
//! ([`super::tenancy`]), `VOL+multi` one that they write too; the empty name is the only volume, else `demo`.
//!
//! An attachment stays with the volume or snapshot that it was made of, whatever that is called later.
//!
//! All connections to one volume or snapshot share one attachment, made with the first and given back with the last.
//! Invariant: making and giving back the attachment of one of them never overlap: its `Slot` is locked meanwhile. Nothing
//! of it stays when nobody uses it.
//!
//! An attachment that ended (a sync failed, the session was fenced) is given to nobody else, and there is no other one while
//! somebody has it: a flush on any connection covers what was acknowledged on all, and that may be lost.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use csnap_client::{ClientConfig, Loan, Operator, Reactor, RequestError, Sharing};
use csnap_nbd::export::{Bitmap, Bitmaps, Export, ExportInfo, Exports, Listed, OpenError};
use csnap_nbd::shell::client::Client;
use csnap_proto::message::local::ClientReport;
use csnap_proto::message::operate::RefusalKind;
use csnap_proto::{Epoch, Name, RECONNECT, Target, Term};
use csnap_storage::posix::Backend;
use parking_lot::{Mutex, MutexGuard};
use tokio::sync::{Notify, OnceCell, watch};
use tracing::{info, warn};

use super::bindings::{Announcer, Bindings};
use super::bitmaps;
use super::lookup::{
    Found, Identity, Mode, description, not_attached, not_done, offers_fast_zero, with_sectors,
};
use super::reactors::Reactors;
use super::scratch;
use super::stats::{ExportId, Tallies};
use super::tenancy::Tenancy;
use super::volume::{Behind, VolumeExport};

/// Most names in a list; a client that wants others asks for them by name.
const LISTED_MAX: usize = csnap_nbd::core::limits::LISTED_MAX as usize;

/// How often a name is looked up for one opening, if it means something else each time.
const LOOKUPS_MAX: u32 = 4;

/// See the module.
pub struct Volumes {
    pub(super) client: ClientConfig,
    pub(super) reactors: Reactors,
    pub(super) operator: Arc<tokio::sync::Mutex<Operator>>,
    /// The newest term that serves, for the operator and all attachments.
    serves: watch::Sender<Term>,
    slots: Mutex<BTreeMap<Identity, Arc<tokio::sync::Mutex<Slot>>>>,
    /// What is attached, for reports; entries come and go with the slots'.
    attached: Mutex<BTreeMap<Identity, Reported>>,
    pub(super) scratches: scratch::Views,
    pub(super) tallies: Tallies,
    pub(super) bindings: Arc<Bindings>,
    changed: Notify,
    /// Whether the pool's file system punches holes, once that could be probed.
    pub(super) punches: OnceCell<bool>,
}

struct Reported {
    /// By the name that it was opened by last.
    target: Target,
    /// All that the volume was opened by since it was attached, also in earlier exporters.
    names: BTreeSet<Name>,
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
    mutex.lock()
}

impl Volumes {
    /// Nothing attached yet. `operator` asks the server what there is.
    pub(super) fn new(client: ClientConfig, operator: Operator, backend: Backend) -> Self {
        let (serves, told) = watch::channel(Term(0));
        let operator = Arc::new(tokio::sync::Mutex::new(operator.told_by(told.clone())));
        let announcer =
            Announcer { operator: Arc::clone(&operator), runtime: tokio::runtime::Handle::current() };
        Self {
            reactors: Reactors::new(backend, client.shared),
            punches: OnceCell::new(),
            bindings: Arc::new(Bindings::new(&client, announcer)),
            client: ClientConfig { serves: told, ..client },
            operator,
            serves,
            slots: Mutex::default(),
            attached: Mutex::default(),
            scratches: scratch::Views::default(),
            tallies: Tallies::default(),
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

    pub(super) fn opened_names(&self) -> Vec<(ExportId, BTreeSet<Name>)> {
        locked(&self.attached)
            .iter()
            .map(|(id, reported)| ((id.volume, id.snapshot), reported.names.clone()))
            .collect()
    }

    pub(super) fn names_of(&self, identity: Identity) -> BTreeSet<Name> {
        locked(&self.attached).get(&identity).map(|reported| reported.names.clone()).unwrap_or_default()
    }

    pub(super) fn set_names(&self, identity: Identity, names: &BTreeSet<Name>) {
        if let Some(reported) = locked(&self.attached).get_mut(&identity) {
            reported.names.clone_from(names);
        }
    }

    pub(super) fn exports(&self) -> Vec<Arc<VolumeExport>> {
        locked(&self.attached).values().map(|reported| Arc::clone(&reported.export)).collect()
    }

    /// A server serves under `term`: nobody waits for an older one any more.
    pub fn server_serves(&self, term: Term) {
        self.serves.send_replace(term);
    }

    /// Waits until something was attached or given back, or a connection came or went.
    pub async fn changed(&self) {
        self.changed.notified().await;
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
        let Some(export) = self.attach_as(identity, (target, mode), view, &mut None, 1).await? else {
            return Ok(None);
        };
        if identity.snapshot.is_none()
            && let Some(mark) = self.client.mark_of_lost_writes(identity.volume, Client::current().peer.since)
        {
            let why = format!(
                "{target} lost unflushed writes earlier, and this client may have made them; restart \
                 the client, and if it is still refused, remove {}",
                mark.display()
            );
            self.tallies.of((identity.volume, None), target).on_failure(&why);
            self.release(export).await;
            return Err(OpenError::Refused(why));
        }
        Ok(Some((describe(&export, target), export)))
    }

    /// Opens the disk of a guest, which knows it as `opened_as`. It was called `target` a moment ago.
    pub(super) async fn open_bound(
        &self,
        disk: Identity,
        (target, mode): (&Target, Mode),
        opened_as: &Name,
    ) -> Result<(ExportInfo, Arc<VolumeExport>), OpenError> {
        let renamed = || OpenError::Busy(format!("{target} was renamed meanwhile; try again"));
        let found =
            Some(self.look_up(target).await?).filter(|found| found.identity == disk).ok_or_else(renamed)?;
        self.follow_growth(target, disk, found.size_bytes).await?;
        let mut names = self.names_of(disk);
        let export = self.attach_as(disk, (target, mode), None, &mut None, 1).await?.ok_or_else(renamed)?;
        if let Err(error) = export.attach_if_deferred().await {
            self.release(export).await;
            return Err(not_attached(error));
        }
        names.insert(opened_as.clone());
        self.set_names(disk, &names);
        Ok((mode.shown(target, describe(&export, target)), export))
    }

    /// Voids the bindings of a volume whose attachment has failed, because its unflushed writes may be lost.
    pub(super) fn note_failure(&self, export: &VolumeExport) {
        if export.geometry().snapshot.is_none() && matches!(export.ended(), Some(RequestError::Media(_))) {
            self.bindings.step(|table| table.on_lost_writes(export.geometry().volume));
        }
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
    pub(super) async fn open_scratch(
        &self,
        of: &Target,
    ) -> Result<(ExportInfo, Arc<VolumeExport>), OpenError> {
        let snapshot = self.look_up(of).await?.identity;
        let (sector_bytes, view) = (self.sector_bytes(snapshot).await?, self.scratches.of(snapshot));
        let clone = view.clone_of(of, &self.client).await.map_err(not_done)?.clone();
        let target = Target { volume: clone, snapshot: None };
        let opened = self.open_target(&target, Mode::Own, Some(view)).await?;
        let (info, export) =
            opened.ok_or_else(|| OpenError::Refused("the writable view no longer exists".to_owned()))?;
        Ok((Mode::Scratch.shown(of, with_sectors(info, sector_bytes)), export))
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

    async fn open_behind(
        &self,
        reactor: &Reactor,
        identity: Identity,
        target: &Target,
        mode: Mode,
        loan: &mut Option<Loan>,
    ) -> Result<Behind, OpenError> {
        let client = self.client_for(identity, target).await?;
        let opened = match mode {
            Mode::InTurn => {
                let geometry = self.geometry_of(target).await?;
                Tenancy::in_turn(
                    reactor,
                    client,
                    geometry,
                    Arc::clone(&self.operator),
                    Arc::clone(&self.bindings),
                )
                .await
                .map(Behind::Tenancy)
            }
            Mode::Own if loan.is_some() => {
                let geometry = self.geometry_of(target).await?;
                Tenancy::inherited(
                    reactor,
                    client,
                    geometry,
                    loan.take().expect("just seen"),
                    Arc::clone(&self.bindings),
                )
                .await
                .map(Behind::Tenancy)
            }
            Mode::Multi => {
                let client = ClientConfig { sharing: Sharing::Multi, ..client };
                self.bindings
                    .attach(reactor, client, (identity.into(), target.clone()), true)
                    .await
                    .map(Behind::Fixed)
            }
            Mode::Own | Mode::Scratch => {
                match self
                    .bindings
                    .attach(reactor, client.clone(), (identity.into(), target.clone()), true)
                    .await
                {
                    Ok(volume) if !volume.is_read_only() => Ok(Behind::Tenancy(
                        Tenancy::alone(reactor, client, volume, Arc::clone(&self.bindings)).await,
                    )),
                    Err(RequestError::Refused(refusal)) if refusal.kind == RefusalKind::TimedOut => {
                        let geometry = self.geometry_of(target).await?;
                        Ok(Behind::Tenancy(Tenancy::new(
                            reactor,
                            client,
                            geometry,
                            Arc::clone(&self.bindings),
                        )))
                    }
                    opened => opened.map(Behind::Fixed),
                }
            }
        };
        // A fenced exporter whose guests have left has no failed request for health to report.
        if let Some(why) =
            opened.as_ref().err().map(ToString::to_string).filter(|_| csnap_storage::fenced::by_storage())
        {
            self.tallies.of((identity.volume, identity.snapshot), target).on_failure(&why);
        }
        opened.map_err(not_attached)
    }

    /// The attachment for so many more connections, made under this name if need be; none if the name means something else by now. It
    /// takes the `loan` if it needs one.
    pub(super) async fn attach_as(
        &self,
        identity: Identity,
        (target, mode): (&Target, Mode),
        view: Option<Arc<scratch::View>>,
        loan: &mut Option<Loan>,
        connections: u32,
    ) -> Result<Option<Arc<VolumeExport>>, OpenError> {
        let entered = Entered::new(self, identity);
        let mut slot = entered.slot().lock().await;
        let export = match &slot.export {
            Some(export) if target.snapshot.is_none() && export.mode() != mode => {
                // What one of them was promised the other would break.
                let name = format!("{target}{}", export.mode().suffix());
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
                let looks = (self.sector_bytes(identity).await?, self.first_id(identity).await?);
                let reactor =
                    self.reactors.assign(identity.snapshot.is_none()).await.map_err(not_attached)?;
                let behind = self.open_behind(&reactor, identity, target, mode, loan).await?;
                let punches = self.punches().await;
                let (operator, tally) = (
                    Arc::clone(&self.operator),
                    self.tallies.of((identity.volume, identity.snapshot), target),
                );
                let export = VolumeExport::new(behind, Some(reactor), operator, view, punches, looks, tally);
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
        slot.connections += connections;
        let mut names = self.names_of(identity);
        names.insert(target.volume.clone());
        let reported = Reported {
            target: target.clone(),
            names,
            export: Arc::clone(&export),
            connections: slot.connections,
        };
        locked(&self.attached).insert(identity, reported);
        self.changed.notify_one();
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
            self.note_failure(&export);
            let released = export.release().await;
            if identity.snapshot.is_none() && matches!(released, Err(RequestError::Media(_))) {
                self.bindings.step(|table| table.on_lost_writes(identity.volume));
            }
            match released {
                Ok(()) => {
                    self.bindings.step(|table| table.on_released(identity.into()));
                    info!(%target, "volume released");
                }
                Err(error) => warn!(%target, "volume released, but unflushed writes may be lost: {error}"),
            }
        }
        locked(&self.attached).remove(&identity);
    }
}

fn describe(export: &VolumeExport, target: &Target) -> ExportInfo {
    let found = Found {
        identity: export.geometry().into(),
        size_bytes: export.size_bytes(),
        zeroes_fast: offers_fast_zero(&export.geometry().head, export.geometry().chunk),
    };
    with_sectors(found.describe(target), export.sector_bytes)
}

impl Exports for Volumes {
    type Export = VolumeExport;

    fn is_cached(&self) -> bool {
        !self.client.shared
    }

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
        let found = self.look_up(&target).await?;
        Ok(mode
            .shown(&target, with_sectors(found.describe(&target), self.sector_bytes(found.identity).await?)))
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
                let mut info = mode.shown(&target, info);
                if name.ends_with(RECONNECT) {
                    info.name += RECONNECT;
                }
                return Ok((info, export));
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
