//! An exporter: the shipped [`GuestTable`], and a shell that attaches volumes and sends the table's requests.

use std::collections::BTreeMap;

use csnap_exporter::guests::{Chore, ConnectionId, Effect, GuestTable, Key, Record};
use csnap_proto::binding::Parting;
use csnap_proto::message::operate::{Fenced, OperatorReply, OperatorRequest, RefusalKind};
use csnap_proto::message::owner::{Access, Consumer, OwnerReply, OwnerRequest};
use csnap_proto::message::volume::{Identify, ToServer};
use csnap_proto::{Epoch, FreeBatchId, InstanceId, Name, VolumeId};
use csnap_server::core::{ConnId, Input};

use super::world::World;

pub(super) struct Node {
    pub(super) name: Name,
    pub(super) exporter: Option<InstanceId>,
    table: GuestTable,
    /// The records that outlive the exporter.
    files: BTreeMap<Key, Record>,
    /// Exporters whose death the agent has yet to report.
    pub(super) dead: Vec<InstanceId>,
    is_cut_off: bool,
    pub(super) attached: BTreeMap<VolumeId, Attachment>,
}

#[derive(Clone)]
pub(super) struct Attachment {
    identify: Identify,
    conn: ConnId,
    access: Access,
    number: u64,
}

/// A connection of a guest or a tool.
#[derive(Clone, Copy)]
pub(super) struct Link {
    pub(super) id: ConnectionId,
    /// The attachment that the connection may write.
    granted_for: Option<u64>,
}

impl From<ConnectionId> for Link {
    fn from(id: ConnectionId) -> Self {
        Self { id, granted_for: None }
    }
}

impl Node {
    pub(super) fn new(name: Name) -> Self {
        Self {
            table: GuestTable::new(name.clone(), InstanceId([0; 16])),
            name,
            exporter: None,
            files: BTreeMap::new(),
            dead: Vec::new(),
            is_cut_off: false,
            attached: BTreeMap::new(),
        }
    }

    pub(super) fn is_well(&self) -> bool {
        self.exporter.is_some() && !self.is_cut_off
    }
}

impl World {
    /// Steps a node's table, and carries out the effects.
    pub(super) fn table<T>(&mut self, node: usize, step: impl FnOnce(&mut GuestTable) -> T) -> T {
        let Node { table, files, .. } = &mut self.nodes[node];
        let result = step(table);
        for effect in table.take_effects() {
            match effect {
                Effect::Save(record) => drop(files.insert(record.key(), *record)),
                Effect::Remove(key) => drop(files.remove(&key)),
                Effect::Expel(id) => {
                    table.forget(id);
                    for guest in self.guests.iter_mut().filter(|guest| guest.node == node) {
                        guest.link.take_if(|link| link.id == id);
                    }
                }
                Effect::Warn(_) | Effect::Reconcile => {}
            }
        }
        result
    }

    /// Ends a guest's handshake.
    pub(super) fn establish(&mut self, node: usize, id: ConnectionId) {
        let unsaved = self.table(node, |table| table.prepare(id, 1 << 20, true, [].into()));
        self.nodes[node].files.extend(unsaved.map(|record| (record.key(), record)));
        self.table(node, |table| table.establish(id, true));
    }

    /// Has the server confirm a guest.
    pub(super) fn own(&mut self, node: usize, key: &Key) -> bool {
        let Ok(binding) = self.table(node, |table| table.active(key).map(|record| record.binding.clone()))
        else {
            return false;
        };
        let was_listed = self.owners_of(binding.disk.0).iter().any(|owner| owner.id == binding.owner.id);
        match self.ask_as_exporter(node, binding.request()) {
            Ok(OperatorReply::Owner(OwnerReply::Owned(generation, _))) => {
                let has_returned = !was_listed && binding.recorded_id().is_some();
                self.reached.extend(has_returned.then_some("returned after an eviction"));
                self.table(node, |table| table.on_owned(key, binding.owner.id, generation));
                true
            }
            answer => {
                let is_gone = answer.is_err_and(|refusal| refusal.kind == RefusalKind::Gone);
                self.table(node, |table| table.on_own_refused(key, is_gone, None));
                false
            }
        }
    }

    /// The first attempt asks another node for a movable volume, or has a lost node fenced.
    pub(super) fn attach(
        &mut self,
        node: usize,
        volume: VolumeId,
        access: Access,
        is_handshake: bool,
    ) -> Result<(), RefusalKind> {
        self.try_attach(node, volume, access, is_handshake)
            .or_else(|_| self.try_attach(node, volume, access, is_handshake))
    }

    fn try_attach(
        &mut self,
        node: usize,
        volume: VolumeId,
        access: Access,
        is_handshake: bool,
    ) -> Result<(), RefusalKind> {
        let Node { exporter, name, attached, table, .. } = &self.nodes[node];
        let instance = exporter.expect("the node is well");
        if let Some(attachment) = attached.get(&volume) {
            return if attachment.access == access { Ok(()) } else { Err(RefusalKind::Busy) };
        }
        let attach = table.attach_request(volume, access, is_handshake);
        let identify = Identify { instance, ..self.new_session(name.clone(), attach) };
        let (conn, number) = (self.connect(identify.clone())?, self.number());
        let identify = Identify { cached_epoch: Some(Epoch::FIRST), ..identify };
        self.nodes[node].attached.insert(volume, Attachment { identify, conn, access, number });
        Ok(())
    }

    /// Whether a connection may write now.
    pub(super) fn obtain_permit(
        &mut self,
        node: usize,
        link: &mut Link,
        volume: VolumeId,
        access: Access,
    ) -> bool {
        let id = link.id;
        let attachment =
            |world: &Self| world.nodes[node].attached.get(&volume).map(|attachment| attachment.number);
        if link.granted_for.is_some() && link.granted_for == attachment(self) {
            return true;
        }
        let asked = match self.table(node, |table| table.begin_write(id)) {
            Ok(()) => self.attach(node, volume, access, false).and_then(|()| self.announce(node, id)),
            Err(_) => Err(RefusalKind::Busy),
        };
        link.granted_for = attachment(self).filter(|_| asked.is_ok());
        self.table(node, |table| match asked {
            Ok(()) => {
                assert!(table.may_write(id), "an expelled connection is dropped at once");
                table.on_write_granted(id);
            }
            Err(kind) => table.on_write_refused(id, kind == RefusalKind::Gone),
        });
        self.tool.iter_mut().filter(|_| asked.is_ok()).for_each(|tool| tool.on_written(node, volume));
        asked.is_ok()
    }

    fn announce(&mut self, node: usize, id: ConnectionId) -> Result<(), RefusalKind> {
        let announcement = self.table(node, |table| table.announcement(id)).expect("the pool records owners");
        match self.ask_as_exporter(node, announcement.request.clone()).map_err(|refusal| refusal.kind)? {
            OperatorReply::Owner(OwnerReply::Disks(disks)) => {
                self.table(node, |table| table.on_write_announced(&announcement, &disks));
                Ok(())
            }
            other => panic!("{other:?}"),
        }
    }

    /// A client has ended its connection.
    pub(super) fn part(&mut self, node: usize, id: ConnectionId, parting: Parting) {
        let release = self.table(node, |table| table.part(id, parting, [].into()));
        if let Some(release) = release.filter(|_| self.nodes[node].is_well()) {
            self.ask_as_exporter(node, release).expect("a release is never refused");
        }
    }

    pub(super) fn hand_over(&mut self, conn: ConnId) {
        self.nodes.iter_mut().for_each(|node| node.attached.retain(|_, attachment| attachment.conn != conn));
        self.desk.say(conn, ToServer::Release);
    }

    /// What an exporter does every second.
    pub(super) fn renew(&mut self, node: usize) {
        if !self.nodes[node].is_well() {
            return;
        }
        for (volume, Attachment { conn, .. }) in self.nodes[node].attached.clone() {
            if self
                .guests
                .iter()
                .any(|guest| guest.node == node && guest.volume == volume && guest.is_served())
                || self.tool.as_ref().is_some_and(|tool| tool.uses(self.nodes[node].exporter, volume))
            {
                self.ask(conn, ToServer::Renew { forgotten: FreeBatchId(0) });
            } else {
                self.hand_over(conn);
            }
        }
        let runs = |consumer: &Consumer| self.guests.iter().any(|guest| guest.key.0 == *consumer);
        let local = self.nodes[node]
            .table
            .disconnected()
            .filter(|consumer| matches!(consumer, Consumer::Process { .. } | Consumer::Device(_)));
        let is_running = local.map(|consumer| (consumer.clone(), runs(consumer))).collect();
        let now = self.exporter_time();
        self.table(node, |table| table.sweep(now, &is_running));
        let listed = self.ask_as_exporter(node, OwnerRequest::Renew { after: None });
        let Ok(OperatorReply::Owner(OwnerReply::Disks(disks))) = listed else { panic!("{listed:?}") };
        for chore in self.table(node, |table| table.reconcile(&disks)) {
            match chore {
                Chore::Release(release) => drop(self.ask_as_exporter(node, release)),
                Chore::Confirm(key) => drop(self.own(node, &key)),
            }
        }
    }

    fn disconnect(&mut self, node: usize) {
        self.guests
            .iter_mut()
            .filter(|guest| guest.node == node)
            .for_each(|guest| guest.may_be_refused = true);
        for attachment in self.nodes[node].attached.values() {
            self.desk.give(Input::Closed { conn: attachment.conn });
        }
    }

    pub(super) fn cut_off(&mut self, node: usize) {
        self.disconnect(node);
        self.nodes[node].is_cut_off = true;
    }

    pub(super) fn crash_exporter(&mut self, node: usize) {
        self.disconnect(node);
        let Node { exporter, dead, attached, .. } = &mut self.nodes[node];
        dead.extend(exporter.take());
        attached.clear();
        self.guests.iter_mut().filter(|guest| guest.node == node).for_each(|guest| guest.link = None);
    }

    pub(super) fn stop_exporter(&mut self, node: usize) {
        if self.nodes[node].is_well() {
            self.nodes[node]
                .attached
                .clone()
                .into_values()
                .for_each(|attachment| self.hand_over(attachment.conn));
            self.crash_exporter(node);
        }
    }

    pub(super) fn declare_fenced(&mut self, node: usize) {
        if !self.nodes[node].is_well() {
            let _ =
                self.operate(OperatorRequest::Fence { whom: Fenced::Node(self.nodes[node].name.clone()) });
        }
    }

    pub(super) fn reap(&mut self, node: usize) {
        while !self.nodes[node].is_cut_off
            && let Some(instance) = self.nodes[node].dead.pop()
        {
            let looked_at = self.desk.core.state().volumes().map(|volume| volume.id).collect();
            self.operate(OperatorRequest::Reaped { instance, looked_at })
                .expect("all volumes were looked at");
        }
    }

    /// An exporter exits when it finds a session ended, or when the storage refuses it.
    pub(super) fn reconnect(&mut self, node: usize) {
        for (volume, attachment) in self.nodes[node].attached.clone() {
            if self.nodes[node].is_well() {
                match self.connect(attachment.identify.clone()) {
                    Ok(conn) => {
                        drop(self.nodes[node].attached.insert(volume, Attachment { conn, ..attachment }))
                    }
                    Err(_) => {
                        self.reached.insert("fenced");
                        return self.crash_exporter(node);
                    }
                }
            }
        }
        if self.nodes[node].exporter.is_some_and(|exporter| self.fenced.contains(&exporter)) {
            self.crash_exporter(node);
        }
    }

    pub(super) fn repair(&mut self, node: usize) {
        if std::mem::take(&mut self.nodes[node].is_cut_off) {
            self.reconnect(node);
        }
        self.reap(node);
        if self.nodes[node].exporter.is_none() {
            let (instance, now) = (InstanceId(self.unique()), self.exporter_time());
            let Node { name, exporter, table, files, .. } = &mut self.nodes[node];
            (*exporter, *table) = (Some(instance), GuestTable::new(name.clone(), instance));
            table.load(files.values().cloned(), now);
            #[cfg(feature = "canary")]
            self.flaws.exporter.into_iter().for_each(|flaw| table.break_rule(flaw));
        }
    }
}
