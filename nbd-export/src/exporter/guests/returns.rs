//! Recognises a guest that connects again, or whose connection an earlier exporter has handed over.

use csnap_nbd::export::{Export, OpenError};
use csnap_nbd::shell::client::{Client, Ticket};
use csnap_nbd::shell::dead_disk::DeadDisk;
use csnap_proto::Name;
use csnap_transport::os;

use super::Guests;
use crate::exporter::lookup::{Found, Identity};
use crate::exporter::name::ExportName;
use crate::exporter::volume::VolumeExport;
use crate::guests::{Disk, Key, Mode, Record, Role};

impl Guests {
    /// The ticket of a guest that has a binding.
    pub(super) async fn welcome_back(&self, key: &Key) -> Result<Option<Ticket>, OpenError> {
        let client = Client::current();
        if let Some(record) = self.bindings().step(|table| table.may_be_replugged(key, &client.peer).cloned())
            && self
                .volumes
                .look_up(&record.target)
                .await
                .is_ok_and(|now| now.identity != record.binding.disk.into())
        {
            let name = self.disowned_as(&record).await;
            return Err(self.bindings().step(|table| table.refuse_replugged(&record, &name, os::now())));
        }
        let returned = self.bindings().step(|table| table.on_return(key, &client.peer, os::now()));
        let connection = returned.inspect_err(|_| client.state().is_refused_for_good = true)?;
        Ok(connection.map(|connection| self.bindings().ticket(connection)))
    }

    /// The name by which `csnap volume disown` finds a guest.
    async fn disowned_as(&self, Record { binding, target, .. }: &Record) -> Name {
        let now =
            self.volumes.name_of(binding.disk.into(), target).await.ok().filter(|_| binding.is_active());
        now.as_ref().unwrap_or(target).volume.clone()
    }

    /// What a QEMU gets in place of a disk that it has lost for good.
    pub(super) fn dead_disk(&self, key: &Key) -> Option<DeadDisk> {
        self.bindings().step(|table| {
            let (Record { binding, target, mode, size_bytes, .. }, why) =
                table.dead_disk(key, &Client::current().peer)?;
            let found = Found { identity: binding.disk.into(), size_bytes: *size_bytes, zeroes_fast: false };
            Some(DeadDisk { info: mode.shown(target, found.describe(target)), why })
        })
    }

    /// The binding of a connection from before a handover. If the last exporter kept none, the guest gets one now.
    pub(super) async fn rebind(&self, key: &Key, export: &VolumeExport) -> Result<Ticket, OpenError> {
        let id = Identity::from(export.geometry()).into();
        let known = self.bindings().step(|table| table.on_handed_over(key, &Client::current().peer, id));
        let ticket = match (known, key.1.parse()) {
            (Some(connection), _) => self.bindings().ticket(connection),
            (None, Ok(ExportName::Scratch(_))) => {
                let (target, mode) = self.volumes.resolve(&key.1).await?;
                self.bind(key, Disk { id, target, mode }).await?
            }
            (None, _) => self.bind(key, Disk { id, target: export.target(), mode: export.mode() }).await?,
        };
        self.bindings().establish(&ticket, export.size_bytes(), false).map(|()| ticket)
    }

    /// The export name by which a new client would get what this client means by `name`.
    pub(super) async fn current_name(&self, name: &str) -> String {
        let Role::Guest(key) = Role::of(&Client::current().peer, name) else { return name.to_owned() };
        let record = self.bindings().step(|table| table.record(&key).cloned());
        let Some(Record { binding, target, mode, .. }) = record.filter(|record| record.mode != Mode::Scratch)
        else {
            return name.to_owned();
        };
        let now = self.volumes.name_of(binding.disk.into(), &target).await.unwrap_or(target);
        format!("{now}{}", mode.suffix())
    }
}
