//! A guest's handshake: finds or makes its binding, and admits it beside the node's other clients.
//!
//! The steps are [`GuestTable::on_return`] or [`GuestTable::add_guest`], then [`GuestTable::admit`], the server's confirmation and the attach,
//! then [`GuestTable::prepare`] and [`GuestTable::establish`].

use std::collections::BTreeSet;
use std::time::Duration;

use csnap_nbd::export::OpenError;
use csnap_proto::binding::Standing;
use csnap_proto::message::label::ObjectId;
use csnap_proto::message::owner::{Access, Consumer};
use csnap_proto::{GuestId, Name, RECONNECT, Time};

use super::{
    ConnectionId, Disk, Effect, Entry, Flaw, FrontEnd, GuestTable, Key, Mode, Peer, PoolIdentity, Record,
    Stage, User, is_durable,
};

/// Over vhost-user, the source of a migration reconnects by itself until it exits. Only a QEMU that stays for longer is reported.
const SOURCE_EXITS_WITHIN: Duration = Duration::from_secs(30);

impl GuestTable {
    /// The guest's record, if this connection may be no reconnection, but a request for the disk that has the name now. If the two disks
    /// differ, the caller must [refuse](Self::refuse_replugged) the connection.
    #[must_use]
    pub fn may_be_replugged(&self, key: &Key, peer: &Peer) -> Option<&Record> {
        let entry = self.entries.get(key).filter(|entry| entry.is_established)?;
        let record = &entry.record;
        let is_unexpected = entry.is_connected() || *record.binding.standing() == Standing::Lapsed;
        let may_be_new = match (&key.0, peer.front_end) {
            _ if matches!(record.binding.standing(), Standing::Void(_)) || record.mode == Mode::Scratch => {
                false
            }
            (Consumer::Anonymous, _) => true,
            (Consumer::Named(_), _) => is_unexpected,
            // A disk that never reconnects can be unplugged while its exporter is down.
            (Consumer::Process { .. }, FrontEnd::VhostUser) => is_unexpected || record.has_stayed_away,
            (Consumer::Process { .. }, FrontEnd::Nbd) => {
                is_unexpected || !(key.1.ends_with(RECONNECT) || record.binding.disk.1.is_some())
            }
            _ => false,
        };
        may_be_new.then_some(record)
    }

    /// `disowned_as` is the name by which `csnap volume disown` finds the guest.
    pub fn refuse_replugged(&mut self, record: &Record, disowned_as: &Name, now: Time) -> OpenError {
        let (name, guest) = (&record.target, &record.binding.owner);
        let otherwise = match guest.consumer {
            Consumer::Anonymous => {
                format!("; if that guest has stopped, run csnap volume disown {disowned_as} on that node")
            }
            Consumer::Named(_) => "; a new guest needs a new id".to_owned(),
            _ => String::new(),
        };
        let why = format!(
            "{guest} has an earlier {name} under this export name; rename the present {name}, and each can be opened by its own name{otherwise}"
        );
        self.update(&record.key(), |entry| {
            if !entry.is_connected() {
                entry.on_refused(&why, now);
            }
        });
        OpenError::Busy(why)
    }

    /// Adds the connection of a guest that has had its disk before. `None` for a new guest.
    ///
    /// # Errors
    /// The guest has lost its disk for good.
    pub fn on_return(
        &mut self,
        key: &Key,
        peer: &Peer,
        now: Time,
    ) -> Result<Option<ConnectionId>, OpenError> {
        if !self.is_established(key) {
            // This drops the bindings of handshakes that failed.
            self.retain_disconnected(now, |_, _| true);
            return Ok(None);
        }
        let returned = self.update(key, |entry| {
            entry.record.binding.on_return().map_err(|_| {
                let why = entry.record.refusal().unwrap_or_default();
                let is_recent = entry.absent_since.is_none_or(|since| now.since(since) < SOURCE_EXITS_WITHIN);
                if !(peer.front_end == FrontEnd::VhostUser && entry.may_have_migrated() && is_recent) {
                    entry.on_refused(&why, now);
                }
                OpenError::Refused(why)
            })
        });
        returned.transpose().map(|_| Some(self.connect_guest(key, peer)))
    }

    /// Adds a new guest and its connection. If another of its connections was faster, that one's binding counts. `id` must be random.
    pub fn add_guest(
        &mut self,
        key: &Key,
        peer: &Peer,
        disk: Disk,
        (id, pool): (GuestId, PoolIdentity),
        now: Time,
    ) -> ConnectionId {
        let mut record = Record::new(key.clone(), disk, self.node.clone(), peer);
        (record.binding.owner.id, record.pool) = (id, pool);
        record.binding.owner.is_waiting =
            record.binding.owner.access == Access::Movable && peer.front_end != FrontEnd::KernelDevice;
        // A local guest keeps its age, because it may have had the disk from an exporter that kept no bindings.
        if is_durable(key) {
            record.since = now.0;
        }
        self.entries.entry(key.clone()).or_insert_with(|| Entry::new(record, false, now));
        self.connect_guest(key, peer)
    }

    /// Adds a connection that an earlier exporter has handed over. `None` if that exporter kept no binding for it.
    pub fn on_handed_over(
        &mut self,
        (consumer, name): &Key,
        peer: &Peer,
        disk: ObjectId,
    ) -> Option<ConnectionId> {
        // A connection to the default export is known by its volume's name.
        let mut keys = [name.clone(), String::new()].into_iter().map(|name| (consumer.clone(), name));
        let key = keys.find(|key| self.record(key).is_some_and(|record| record.binding.disk == disk))?;
        Some(self.connect_guest(&key, peer))
    }

    fn connect_guest(&mut self, key: &Key, peer: &Peer) -> ConnectionId {
        let id = self.connect(self.entries[key].record.binding.disk, peer, User::Guest(Stage::Connected));
        self.link(id, key);
        id
    }

    /// Whether the guest has had its disk.
    #[must_use]
    pub fn is_established(&self, key: &Key) -> bool {
        self.entries.get(key).is_some_and(|entry| entry.is_established)
    }

    /// Whether the guest may have several connections. Two remote clients of one name could be two runs of the guest.
    #[must_use]
    pub fn allows_several_connections(&self, id: ConnectionId) -> bool {
        let connection = &self.connections[&id];
        let record = connection.key.as_ref().and_then(|key| self.record(key));
        connection.peer.is_some() || record.is_some_and(|record| !excludes_others(record))
    }

    /// Checks what the server cannot see: the node's tools, its writable views, and the clients that share one id.
    ///
    /// # Errors
    /// Another client is in the way. It may be about to leave.
    pub fn admit(&mut self, id: ConnectionId) -> Result<(), OpenError> {
        let connection = &self.connections[&id];
        let entry = &self.entries[connection.key.as_ref().expect("a guest has a binding")];
        let Record { binding, target, mode, .. } = &entry.record;
        let is_other_run = |other: &ConnectionId| {
            let other = &self.connections[other];
            other.user != User::Guest(Stage::Connected)
                && (other.peer.is_none() || other.peer != connection.peer)
        };
        if excludes_others(&entry.record)
            && is_durable(&entry.record.key())
            && entry.connections.iter().filter(|other| **other != id).any(is_other_run)
            && !self.breaks(Flaw::AdmitSecondRemoteGuest)
        {
            return Err(OpenError::Busy(format!(
                "{target} is open in {}, and a second connection of that name could be a second guest; stop that guest, or wait until its connection times out",
                binding.owner
            )));
        }
        // The server refuses a returning guest by its generation, but it knows nothing of a writable view.
        if (!entry.is_established || *mode == Mode::Scratch)
            && excludes_others(&entry.record)
            && self.has_writing_tool(binding.disk)
            && !self.breaks(Flaw::AdmitGuestBesideWritingTool)
        {
            return Err(OpenError::Busy(format!(
                "a tool on node {} is writing {target}; wait until it has finished, or stop it",
                self.node
            )));
        }
        let is_rival =
            |other: &&Record| *mode == Mode::Scratch && !other.binding.owner.is_same_guest(&binding.owner);
        if let Some(owner) = self.guests_of(binding.disk).find(is_rival).map(|other| &other.binding.owner) {
            return Err(OpenError::Busy(format!(
                "the writable view of {target} belongs to {owner}; stop that guest, or give each guest a clone"
            )));
        }
        self.connections.get_mut(&id).expect("it was just found").user = User::Guest(Stage::Admitted);
        Ok(())
    }

    /// The sockets that the guest of this connection may still have open.
    #[must_use]
    pub fn sockets_of(&self, id: ConnectionId) -> BTreeSet<u32> {
        let record = self.key_of(id).and_then(|key| self.record(&key));
        record.map(|record| record.binding.connections.sockets.clone()).unwrap_or_default()
    }

    /// The guest is about to get its disk. `open_sockets` are those of [`Self::sockets_of`] that are open. A connection that was handed
    /// over is not new, and neither is one over vhost-user, which no tool speaks.
    ///
    /// Returns the record if it must be in its file before the guest is answered.
    pub fn prepare(
        &mut self,
        id: ConnectionId,
        size_bytes: u64,
        is_new: bool,
        open_sockets: BTreeSet<u32>,
    ) -> Option<Record> {
        let connection = self.connections.get_mut(&id).expect("its handshake keeps it");
        connection.user = User::Guest(Stage::Served);
        let (socket, key) = (connection.socket, connection.key.clone().expect("a guest has a binding"));
        let served = self.stages_of(&self.entries[&key]).filter(|stage| *stage == Stage::Served).count();
        let are_writes_durable = self.are_writes_durable;
        self.update(&key, |Entry { record, is_expected, is_established, .. }| {
            let must_save = !*is_established || record.is_flushed && is_durable(&key);
            // An established guest may have unflushed writes from before the pool was upgraded.
            if !*is_established || record.is_flushed {
                record.are_writes_durable = are_writes_durable;
            }
            record.binding.on_connected(served, is_new & !std::mem::take(is_expected));
            record.binding.connections.sockets = open_sockets.into_iter().chain(socket).collect();
            (record.size_bytes, record.has_stayed_away, record.is_flushed) = (size_bytes, false, false);
            must_save.then(|| record.clone())
        })?
    }

    /// Ends the handshake. Unless the record of [`Self::prepare`] `is_saved`, the guest must be refused.
    pub fn establish(&mut self, id: ConnectionId, is_saved: bool) {
        let key = self.key_of(id).expect("a guest has a binding");
        let entry = self.entries.get_mut(&key).expect("a connection keeps its entry");
        if is_saved {
            (entry.is_established, entry.absent_since, entry.trouble) = (true, None, None);
            self.effects.push(Effect::Reconcile);
        } else {
            // The file of an established guest still says that it is flushed, so the next handshake must save it again.
            entry.record.is_flushed = entry.is_established;
        }
    }

    /// The exporter closes this connection so that its guest reconnects.
    pub fn expect_reconnection(&mut self, id: ConnectionId) {
        if let Some(key) = self.key_of(id) {
            self.update(&key, |entry| entry.is_expected = true);
        }
    }
}

fn excludes_others(record: &Record) -> bool {
    !matches!(record.binding.owner.access, Access::Multi | Access::ReadOnly)
}
