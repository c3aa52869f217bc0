//! The exporter's decisions about guests and tools: which client gets which disk, and which may write it.
//!
//! This is a pure core. Its caller passes in the time and what the kernel knows of a client, sends the server the requests that a method
//! returns, and carries out the [`Effect`]s before it answers any client. The exporter and the simulation of owners both run it.
//!
//! - `peer`: tells guests from tools; `record`: what is stored of a guest;
//! - `opening`: a guest's handshake; `tools`: a tool's handshake; `writing`: a connection's first write;
//! - `owning`: what the server is told, and what follows from its answers;
//! - `parting`: closed connections, absent guests and lost writes; `report`: the messages for people.
//!
//! Invariants: a binding is in the table before its owner is sent to the server, and in its file before its guest is answered. No volume
//! is attached while a guest that has lost it is still connected. A tool without `+force` never writes beside a guest of its disk.

mod opening;
mod owning;
mod parting;
mod peer;
mod record;
mod report;
mod tools;
mod writing;

use std::collections::{BTreeMap, BTreeSet};

use csnap_proto::binding::{Standing, Void};
use csnap_proto::message::label::ObjectId;
use csnap_proto::message::owner::Consumer;
use csnap_proto::{InstanceId, Name, Time};

pub use self::owning::Chore;
pub use self::peer::{GuestSuffix, Role};
pub use self::record::{Disk, Key, Mode, PoolIdentity, Record, is_durable};
pub use self::tools::tool_key;
pub use self::writing::Announcement;
use csnap_nbd::export::OpenError;
pub use csnap_nbd::peer::{ConnectionId, FrontEnd, Peer};

/// What the caller must do after a step, in this order.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Effect {
    /// Write this record to its file.
    Save(Box<Record>),
    /// Remove the file of this binding.
    Remove(Key),
    /// Drop this connection without further answers, because its guest has lost the disk.
    Expel(ConnectionId),
    /// Log that a guest has lost its disk.
    Warn(String),
    /// The server's record of the node's owners may be out of date.
    Reconcile,
}

/// A rule to break, so that a test can show that it notices. Only the feature `canary` can choose one.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Flaw {
    /// A tool writes beside a guest without `+force`.
    ForceEveryTool,
    /// A guest starts while a tool writes its disk.
    AdmitGuestBesideWritingTool,
    /// A second remote client is taken for another connection of a running guest.
    AdmitSecondRemoteGuest,
    /// The source of a migration within one node keeps its connection.
    KeepSupersededGuest,
    /// A movable guest that has only read counts as the destination of a migration.
    KeepReaderWaiting,
}

/// The bindings and the connections of one exporter.
#[derive(Debug)]
pub struct GuestTable {
    node: Name,
    exporter: InstanceId,
    are_writes_durable: bool,
    entries: BTreeMap<Key, Entry>,
    connections: BTreeMap<ConnectionId, Connection>,
    last_connection: u64,
    effects: Vec<Effect>,
    flaw: Option<Flaw>,
}

#[derive(Debug)]
struct Entry {
    record: Record,
    /// The guest has been given the disk, so the record is in its file.
    is_established: bool,
    /// Since when no connection has had the disk.
    absent_since: Option<Time>,
    /// When the guest last had the disk or asked for it, or else when this exporter started.
    last_seen: Time,
    /// The exporter has made the guest reconnect, so the next connection is known to be the guest's.
    is_expected: bool,
    /// Why the server or the pool last refused the guest.
    trouble: Option<String>,
    /// Includes connections in their handshake.
    connections: BTreeSet<ConnectionId>,
}

#[derive(Debug)]
struct Connection {
    disk: ObjectId,
    /// Every guest has a binding, and so does a tool that can reconnect.
    key: Option<Key>,
    /// The process or device at the other end, if the node can see it.
    peer: Option<Consumer>,
    /// The inode of a local client's end of the socket.
    socket: Option<u32>,
    user: User,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum User {
    Guest(Stage),
    Tool { is_forced: bool, writes: bool },
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Stage {
    Connected,
    /// No other client of this node is in the guest's way.
    Admitted,
    /// The connection has the disk.
    Served,
}

impl Entry {
    fn new(record: Record, is_established: bool, now: Time) -> Self {
        Self {
            record,
            is_established,
            absent_since: Some(now),
            last_seen: now,
            is_expected: false,
            trouble: None,
            connections: BTreeSet::new(),
        }
    }

    fn is_connected(&self) -> bool {
        !self.connections.is_empty()
    }

    /// After lost writes or a deleted snapshot, the attachment itself fails the requests.
    fn must_expel(&self) -> bool {
        let binding = &self.record.binding;
        *binding.standing() == Standing::Void(Void::Changed) && binding.disk.1.is_none()
    }

    fn on_refused(&mut self, why: &str, now: Time) {
        (self.trouble, self.last_seen, self.record.is_dismissed) = (Some(why.to_owned()), now, false);
    }

    /// Every change of a record goes through here, so that its effects follow.
    fn change<T>(&mut self, effects: &mut Vec<Effect>, change: impl FnOnce(&mut Self) -> T) -> T {
        let (before, was_unreported) = (self.record.clone(), self.may_have_migrated());
        let result = change(self);
        let (old, new) = (&before.binding, &self.record.binding);
        assert_eq!(old.disk, new.disk, "a binding never changes its disk");
        if let Standing::Void(_) = old.standing() {
            assert_eq!(old.standing(), new.standing(), "a void binding stays void");
        }
        if self.is_established && self.record != before {
            effects.push(Effect::Save(Box::new(self.record.clone())));
        }
        if (old.standing() != new.standing() || was_unreported) && !self.may_have_migrated() {
            effects.extend(self.record.refusal().map(Effect::Warn));
        }
        if old.standing() != new.standing() {
            effects.extend(self.connections.iter().filter(|_| self.must_expel()).copied().map(Effect::Expel));
        }
        if old != new {
            effects.push(Effect::Reconcile);
        }
        result
    }
}

impl GuestTable {
    /// An empty table.
    #[must_use]
    pub fn new(node: Name, exporter: InstanceId) -> Self {
        Self {
            node,
            exporter,
            are_writes_durable: false,
            entries: BTreeMap::new(),
            connections: BTreeMap::new(),
            last_connection: 0,
            effects: Vec::new(),
            flaw: None,
        }
    }

    /// Breaks one rule.
    #[cfg(feature = "canary")]
    pub fn break_rule(&mut self, flaw: Flaw) {
        self.flaw = Some(flaw);
    }

    fn breaks(&self, flaw: Flaw) -> bool {
        cfg!(feature = "canary") && self.flaw == Some(flaw)
    }

    /// Adds the records that earlier exporters have saved.
    pub fn load(&mut self, records: impl IntoIterator<Item = Record>, now: Time) {
        assert!(self.connections.is_empty(), "records are loaded before any client is served");
        self.entries.extend(records.into_iter().map(|record| (record.key(), Entry::new(record, true, now))));
    }

    /// From now on the pool makes every write durable before it is answered.
    pub fn expect_durable_writes(&mut self) {
        self.are_writes_durable = true;
    }

    /// The effects of the steps since the last call.
    pub fn take_effects(&mut self) -> Vec<Effect> {
        std::mem::take(&mut self.effects)
    }

    /// Every binding.
    pub fn records(&self) -> impl Iterator<Item = &Record> {
        self.entries.values().map(|entry| &entry.record)
    }

    /// One binding.
    #[must_use]
    pub fn record(&self, key: &Key) -> Option<&Record> {
        self.entries.get(key).map(|entry| &entry.record)
    }

    /// The record of a guest that may have its disk.
    ///
    /// # Errors
    /// The guest has lost its disk, or has left.
    pub fn active(&self, key: &Key) -> Result<&Record, OpenError> {
        self.record(key).filter(|record| record.binding.is_active()).ok_or_else(|| {
            let refusal = self.record(key).and_then(Record::refusal);
            OpenError::Refused(refusal.unwrap_or_else(|| "the guest has left".to_owned()))
        })
    }

    /// The guest must never have its disk again. Returns the refusal.
    pub fn void(&mut self, key: &Key, why: Void) -> OpenError {
        self.update(key, |entry| entry.record.binding.void(why));
        self.active(key).err().unwrap_or_else(|| OpenError::Refused(why.to_string()))
    }

    /// A connection is gone. Its guest may return, unless [`Self::part`] was called first.
    pub fn forget(&mut self, id: ConnectionId) {
        let key = self.connections.remove(&id).and_then(|connection| connection.key);
        if let Some(key) = key {
            let entry = self.entries.get_mut(&key).expect("a connection keeps its entry");
            assert!(entry.connections.remove(&id), "an entry lists its connections");
        }
    }

    fn connect(&mut self, disk: ObjectId, peer: &Peer, user: User) -> ConnectionId {
        self.last_connection += 1;
        let id = ConnectionId(self.last_connection);
        let connection =
            Connection { disk, key: None, peer: peer.consumer.clone(), socket: peer.socket, user };
        self.connections.insert(id, connection);
        id
    }

    fn link(&mut self, id: ConnectionId, key: &Key) {
        let entry = self.entries.get_mut(key).expect("the caller has made the entry");
        entry.connections.insert(id);
        self.effects.extend(entry.must_expel().then_some(Effect::Expel(id)));
        let earlier = self.connections.get_mut(&id).expect("it was just made").key.replace(key.clone());
        assert!(earlier.is_none(), "a connection has one binding");
    }

    fn update<T>(&mut self, key: &Key, change: impl FnOnce(&mut Entry) -> T) -> Option<T> {
        self.entries.get_mut(key).map(|entry| entry.change(&mut self.effects, change))
    }

    fn update_all(&mut self, is_meant: impl Fn(&Entry) -> bool, change: impl Fn(&mut Entry)) {
        for entry in self.entries.values_mut().filter(|entry| is_meant(entry)) {
            entry.change(&mut self.effects, &change);
        }
    }

    fn key_of(&self, id: ConnectionId) -> Option<Key> {
        self.connections.get(&id)?.key.clone()
    }

    fn stages_of<'a>(&'a self, entry: &'a Entry) -> impl Iterator<Item = Stage> + 'a {
        entry.connections.iter().filter_map(|id| match self.connections[id].user {
            User::Guest(stage) => Some(stage),
            User::Tool { .. } => None,
        })
    }

    /// The guests that have a disk, or are about to get it.
    fn guests_of(&self, disk: ObjectId) -> impl Iterator<Item = &Record> {
        let has_it = move |entry: &&Entry| {
            entry.record.binding.disk == disk
                && entry.record.binding.is_active()
                && (entry.is_established || self.stages_of(entry).any(|stage| stage >= Stage::Admitted))
        };
        self.entries.values().filter(has_it).map(|entry| &entry.record)
    }
}
