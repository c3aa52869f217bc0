//! The node's table of [bindings](csnap_proto::binding).
//!
//! Invariants: a binding is in the table before its owner is sent to the server, and in its file before its guest is answered. No
//! volume is attached while a guest that has lost it is still connected.

mod announce;
mod files;

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, OnceLock, PoisonError};
use std::time::Duration;

use csnap_client::{ClientConfig, Reactor, RequestError, Sharing, Volume};
use csnap_proto::binding::{Binding, Parting, Standing, UNSEEN_GUEST_TIMEOUT, Void};
use csnap_proto::message::label::ObjectId;
use csnap_proto::message::operate::{Refusal, RefusalKind};
use csnap_proto::message::owner::{Access, Consumer, OwnerRequest};
use csnap_proto::message::volume::Attach;
use csnap_proto::{GuestId, Name, Target, VolumeId};
use csnap_transport::socket_table::is_unix_socket_open;
use tokio::sync::{Notify, watch};
use tokio::time::Instant;
use tracing::warn;

pub(super) use self::announce::Announcer;
use self::files::is_durable;
pub(super) use self::files::{Files, Record};
use super::lookup::Mode;
use crate::export::OpenError;
use crate::shell::client::{Client, Key, Ticket, is_running};

/// Guests with an id that vanish leave their bindings behind. Beyond this many, the one that has been away longest is forgotten.
const ABANDONED_MAX: usize = 4096;

/// Earlier exporters that the binding of a tool remembers.
const EXPORTERS_MAX: usize = 16;

/// Over vhost-user, QEMU tries to reconnect every second, even while it is idle or paused.
const STAYS_AWAY_AFTER: Duration = Duration::from_secs(5);

#[derive(Debug, Default)]
pub(super) struct Bindings {
    entries: Mutex<BTreeMap<Key, Entry>>,
    files: OnceLock<Files>,
    /// Set once the pool records owners.
    pub(super) announcer: OnceLock<Announcer>,
    /// The server's record of the node's owners may be out of date.
    pub(super) changed: Notify,
}

#[derive(Debug)]
pub(super) struct Entry {
    pub(super) record: Record,
    /// The guest has been given the disk, so the record is in its file.
    pub(super) is_established: bool,
    /// Since when no connection has had the disk.
    absent_since: Option<Instant>,
    /// When the guest last had the disk or asked for it, or else when this exporter started.
    last_seen: Instant,
    /// Each [`Ticket`] whose connection has the disk holds a clone.
    served: Arc<()>,
    has_written: Arc<AtomicBool>,
    is_expected: Arc<AtomicBool>,
    /// Why the server or the pool last refused the guest.
    pub(super) trouble: Option<String>,
    /// Each [`Ticket`] has a receiver.
    expel: watch::Sender<bool>,
}

/// After lost writes or a deleted snapshot, the attachment itself fails the requests.
fn must_expel(binding: &Binding) -> bool {
    *binding.standing() == Standing::Void(Void::Changed) && binding.disk.1.is_none()
}

impl Entry {
    fn new(record: Record, is_established: bool) -> Self {
        let expel = watch::Sender::new(must_expel(&record.binding));
        Self {
            record,
            is_established,
            absent_since: Some(Instant::now()),
            last_seen: Instant::now(),
            served: Arc::default(),
            has_written: Arc::default(),
            is_expected: Arc::default(),
            trouble: None,
            expel,
        }
    }

    /// Includes connections in their handshake.
    pub(super) fn is_connected(&self) -> bool {
        !self.expel.is_closed()
    }

    pub(super) fn on_refused(&mut self, why: &str) {
        (self.trouble, self.last_seen, self.record.is_dismissed) =
            (Some(why.to_owned()), Instant::now(), false);
    }

    pub(super) fn is_absent(&self) -> bool {
        self.absent_since.is_some()
    }

    pub(super) fn ticket(&self) -> Ticket {
        Ticket {
            key: self.record.key(),
            is_expelled: self.expel.subscribe(),
            served: None,
            has_written: Arc::clone(&self.has_written),
            is_expected: Arc::clone(&self.is_expected),
        }
    }

    /// For people: why the guest has no disk, if so.
    pub(super) fn refusal(&self) -> Option<String> {
        let Record { binding, target, .. } = &self.record;
        let Standing::Void(why) = binding.standing() else { return None };
        let why = if self.record.is_tool() {
            "was changed after this node was fenced".to_owned()
        } else if self.record.mode == Mode::Scratch {
            "has lost its writable view while its guest was away".to_owned()
        } else {
            why.to_string()
        };
        let cure = match binding.owner.consumer {
            Consumer::Process { .. } => "power that guest off".to_owned(),
            Consumer::Device(_) => "unmount and detach it".to_owned(),
            Consumer::Named(_) => "stop that guest, and start it with a new id".to_owned(),
            Consumer::Anonymous => {
                format!(
                    "once that guest no longer runs through that node, run csnap volume disown {} there",
                    target.volume
                )
            }
        };
        Some(format!("{target} {why}, so {} cannot go on; {cure}", binding.owner))
    }
}

impl Bindings {
    fn entries(&self) -> MutexGuard<'_, BTreeMap<Key, Entry>> {
        self.entries.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn files(&self) -> &Files {
        self.files.get().expect("a table without files stays empty")
    }

    /// To be called when no other exporter changes the files any more.
    pub(super) fn load(&self, files: Files) {
        let records = self.files.get_or_init(|| files).load();
        self.entries().extend(records.into_iter().map(|record| (record.key(), Entry::new(record, true))));
    }

    pub(super) fn is_empty(&self) -> bool {
        self.entries().is_empty()
    }

    pub(super) fn get<T>(&self, key: &Key, look: impl FnOnce(&Entry) -> T) -> Option<T> {
        self.entries().get(key).map(look)
    }

    pub(super) fn select<T>(&self, look: impl FnMut(&Entry) -> Option<T>) -> Vec<T> {
        self.entries().values().filter_map(look).collect()
    }

    /// Adds a new guest, unless another of its connections was faster.
    pub(super) fn insert(&self, mut record: Record) -> Result<Ticket, OpenError> {
        let (mut entries, key) = (self.entries(), record.key());
        if !entries.contains_key(&key) && self.files().exists(&key) {
            let path = self.files().path(&key);
            return Err(OpenError::Refused(format!(
                "the record of this guest's disk is damaged; stop the guest, and remove {}",
                path.display()
            )));
        }
        // It shares an attachment whose first write is not announced again.
        record.binding.owner.has_written = entries.values().map(|entry| &entry.record.binding).any(|other| {
            other.disk == record.binding.disk
                && other.is_active()
                && other.owner.has_written
                && matches!(other.owner.consumer, Consumer::Named(_))
        });
        Ok(entries.entry(key).or_insert_with(|| Entry::new(record, false)).ticket())
    }

    /// A tool is served even if its file cannot be written, because it may be needed to make space.
    pub(super) fn insert_tool(&self, mut record: Record) -> Ticket {
        let mut entries = self.entries();
        let mut earlier =
            entries.get(&record.key()).map(|entry| entry.record.tool_of.clone()).unwrap_or_default();
        earlier.retain(|of| !record.tool_of.contains(of));
        record.tool_of.splice(..0, earlier.split_off(earlier.len().saturating_sub(EXPORTERS_MAX)));
        if entries.get(&record.key()).is_none_or(|entry| entry.record != record) {
            self.save(&record);
        }
        let entry = entries.entry(record.key()).or_insert_with(|| Entry::new(record.clone(), true));
        (entry.record, entry.absent_since) = (record, None);
        entry.ticket()
    }

    /// The guest is about to get its disk.
    pub(super) fn establish(
        &self,
        ticket: &mut Ticket,
        size_bytes: u64,
        is_new: bool,
    ) -> Result<(), OpenError> {
        let (mut entries, key) = (self.entries(), &ticket.key);
        let entry = entries.get_mut(key).expect("a ticket keeps its entry");
        let is_new = is_new & !entry.is_expected.swap(false, Ordering::AcqRel);
        ticket.served = Some(Arc::clone(&entry.served));
        let was_flushed = entry.record.is_flushed;
        self.apply(entry, |Entry { record, served, .. }| {
            record.binding.on_connected(Arc::strong_count(served) - 1, is_new);
            let connections = &mut record.binding.connections;
            connections.sockets.retain(|socket| is_unix_socket_open(*socket));
            connections.sockets.extend(Client::current().socket);
            (record.size_bytes, record.has_stayed_away, record.is_flushed) = (size_bytes, false, false);
        });
        if !entry.is_established || was_flushed && is_durable(key) {
            self.files().save(&entry.record).map_err(|error| {
                entry.record.is_flushed = was_flushed;
                OpenError::Refused(format!("cannot write {}: {error}", self.files().path(key).display()))
            })?;
        }
        (entry.is_established, entry.absent_since, entry.trouble) = (true, None, None);
        self.changed.notify_one();
        Ok(())
    }

    /// A client's connection has ended. Returns what to tell the server.
    pub(super) fn part(&self, ticket: Ticket, parting: Parting) -> Option<OwnerRequest> {
        let (mut entries, key) = (self.entries(), ticket.key.clone());
        drop(ticket);
        let entry = entries.get_mut(&key)?;
        let (id, is_last) = (entry.record.binding.recorded_id(), !entry.is_connected());
        let stays = self.apply(entry, |Entry { record: Record { binding, tool_of, .. }, .. }| {
            if !tool_of.is_empty() {
                // Its connections to earlier exporters may still return.
                return !(is_last && parting == Parting::Closed)
                    || tool_of.len() > 1 && tool_of.pop().is_some();
            }
            let own = Client::current().socket;
            binding.connections.sockets.retain(|socket| Some(*socket) != own && is_unix_socket_open(*socket));
            binding.on_parting(parting, is_last)
        });
        let binding = &entry.record.binding;
        let release = id
            .filter(|_| is_last)
            .and_then(|id| Binding::release(stays.then_some(binding), binding.disk, id));
        if !stays {
            entries.remove(&key);
            self.files().remove(&key);
            self.changed.notify_one();
        }
        release
    }

    pub(super) fn update<T>(&self, key: &Key, change: impl FnOnce(&mut Entry) -> T) -> Option<T> {
        self.entries().get_mut(key).map(|entry| self.apply(entry, change))
    }

    /// Lets `change` alter each entry that has no connection, and removes those for which it returns `false`.
    pub(super) fn retain_disconnected(&self, mut change: impl FnMut(&Key, &mut Entry) -> bool) {
        self.entries().retain(|key, entry| {
            if entry.is_connected() {
                entry.last_seen = Instant::now();
                return true;
            }
            let stays = entry.is_established && self.apply(entry, |entry| change(key, entry));
            if !stays {
                self.files().remove(key);
                self.changed.notify_one();
            }
            stays
        });
    }

    /// If a void binding cannot be written, its client is still refused.
    fn save(&self, record: &Record) {
        if let Err(error) = self.files().save(record) {
            warn!("cannot write {}: {error}", self.files().path(&record.key()).display());
            if matches!(record.binding.standing(), Standing::Void(_)) {
                self.files().invalidate(&record.key());
            }
        }
    }

    fn apply<T>(&self, entry: &mut Entry, change: impl FnOnce(&mut Entry) -> T) -> T {
        let before = entry.record.clone();
        let result = change(entry);
        if entry.is_established && entry.record != before {
            self.save(&entry.record);
        }
        let (binding, refusal) = (&entry.record.binding, entry.refusal());
        if *binding == before.binding {
            return result;
        }
        refusal.iter().for_each(|why| warn!("{why}"));
        if must_expel(binding) {
            entry.expel.send_replace(true);
        }
        self.changed.notify_one();
        result
    }

    /// A client that has written is taken for the one that had lost its connection.
    pub(super) fn note_writes(&self) {
        for entry in
            self.entries().values_mut().filter(|entry| entry.has_written.swap(false, Ordering::AcqRel))
        {
            self.apply(entry, |Entry { record, .. }| {
                record.binding.on_written();
                record.tool_of = Vec::from_iter(record.tool_of.pop());
            });
        }
    }

    /// All writes to the disk on this node are durable.
    pub(super) fn on_released(&self, disk: ObjectId) {
        for entry in self
            .entries()
            .values_mut()
            .filter(|entry| entry.record.binding.disk == disk && entry.record.binding.is_active())
        {
            self.apply(entry, |entry| entry.record.is_flushed = true);
        }
    }

    /// Every guest that has had this volume here may have lost writes.
    pub(super) fn on_lost_writes(&self, volume: VolumeId) {
        let had_it = |entry: &&mut Entry| {
            entry.is_established && !entry.record.is_tool() && entry.record.binding.disk == (volume, None)
        };
        for entry in self.entries().values_mut().filter(had_it) {
            self.apply(entry, |entry| entry.record.binding.void(Void::LostWrites));
        }
    }

    /// Forgets the disconnected guests that have exited.
    pub(super) fn sweep(&self) {
        self.note_writes();
        let mut abandoned = Vec::new();
        self.retain_disconnected(|key @ (consumer, _), entry| {
            let (since, is_running) =
                (*entry.absent_since.get_or_insert_with(Instant::now), is_running(consumer));
            entry.record.has_stayed_away |=
                is_running.is_some() && entry.last_seen.elapsed() > STAYS_AWAY_AFTER;
            if is_running.is_none() && !entry.record.binding.is_active() {
                abandoned.push((since, key.clone()));
            }
            entry.record.binding.on_absence(since.elapsed(), is_running)
        });
        if let Some((_, oldest)) = abandoned.iter().min().filter(|_| abandoned.len() > ABANDONED_MAX) {
            self.retain_disconnected(|key, _| key != oldest);
        }
    }

    /// The operator says that the disconnected guests of a volume and its snapshots no longer use them. Returns those guests.
    pub(super) fn disown(&self, name: &Name, volume: Option<VolumeId>) -> Vec<String> {
        let mut guests = Vec::new();
        self.retain_disconnected(
            |(consumer, _), Entry { record: Record { binding, target, is_dismissed, .. }, .. }| {
                // A guest is still refused if it returns to a changed disk. But that would also refuse every later guest without an id.
                let is_known = *consumer != Consumer::Anonymous;
                let is_reported = matches!(binding.standing(), Standing::Void(_)) && !*is_dismissed;
                let is_meant = match volume == Some(binding.disk.0) {
                    true => binding.is_active() || !is_known || is_reported,
                    false => target.volume == *name && !binding.is_active() && (!is_known || is_reported),
                };
                if is_meant {
                    *is_dismissed = is_reported;
                    guests.push(binding.owner.to_string());
                    binding.lapse();
                }
                is_known || !is_meant
            },
        );
        guests.dedup();
        guests
    }

    /// One line for each guest that is refused. A guest with an id is named only while it keeps trying, because its binding outlives it.
    pub(super) fn troubles(&self) -> Vec<String> {
        self.select(|entry| {
            let Record { binding: Binding { owner, .. }, target, .. } = &entry.record;
            if owner.is_away && entry.record.binding.is_active() && entry.last_seen.elapsed() > UNSEEN_GUEST_TIMEOUT {
return Some(format!("{owner} has no connection, and keeps {target} from new guests; let it read the disk, or if it has stopped, run csnap volume disown {target} on that node"));
}
let is_gone = matches!(owner.consumer, Consumer::Named(_))
                && !(entry.trouble.is_some() && entry.last_seen.elapsed() < UNSEEN_GUEST_TIMEOUT);
            let waits = || Some(format!("{owner} cannot have {target}: {}", entry.trouble.as_ref()?));
            entry
                .refusal()
                .or_else(waits)
                .filter(|_| entry.is_established && !is_gone && !entry.record.is_dismissed)
        })
    }

    /// The owner ids of every guest that an attachment of the disk could serve.
    fn users_of(&self, disk: ObjectId) -> Vec<GuestId> {
        let may_use = |entry: &Entry, binding: &Binding| {
            binding.disk == disk && (binding.is_active() || entry.is_connected())
        };
        self.select(|entry| {
            may_use(entry, &entry.record.binding).then(|| entry.record.binding.recorded_id())?
        })
    }

    /// Attaches a disk. Where the pool records owners, a volume is attached by id, and only if all its guests here are owners.
    pub(super) async fn attach(
        &self,
        reactor: &Reactor,
        config: ClientConfig,
        disk: ObjectId,
        target: Target,
    ) -> Result<Arc<Volume>, RequestError> {
        if disk.1.is_some() {
            return Volume::open_on(reactor, config, target).await;
        }
        let access = match config.sharing {
            Sharing::Alone => Access::Exclusive,
            Sharing::InTurn => Access::Movable,
            Sharing::Multi => Access::Multi,
        };
        let owners = self.users_of(disk);
        let volume = if owners.is_empty() && self.announcer.get().is_none() {
            Volume::open_on(reactor, config, target).await?
        } else {
            Volume::open_as(
                reactor,
                config,
                target,
                Attach::Owned { volume: disk.0, access, owners: owners.clone() },
            )
            .await?
        };
        // Only a movable volume is attached under connections. Any other guest is confirmed after the attach.
        if access == Access::Movable && self.users_of(disk).iter().any(|user| !owners.contains(user)) {
            volume.release().await?;
            return Err(RequestError::Refused(Refusal::new(
                RefusalKind::Busy,
                "another guest has just connected",
            )));
        }
        Ok(volume)
    }
}
