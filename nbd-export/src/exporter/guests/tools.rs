//! Opens an export for a tool.

use std::sync::Arc;

use csnap_nbd::export::{Export, ExportInfo, Exports, OpenError};
use csnap_nbd::shell::client::{Client, Ticket};
use csnap_proto::FORCE;
use csnap_transport::os;

use super::{Attached, Guests};
use crate::exporter::lookup::Identity;
use crate::exporter::volume::VolumeExport;
use crate::guests::{Disk, Mode, tool_key};

impl Guests {
    pub(super) async fn open_for_tool(
        &self,
        name: &str,
        is_forced: bool,
    ) -> Result<(ExportInfo, Arc<VolumeExport>), OpenError> {
        // The first read of the pool's settings tells the table whether writes are durable. A tool is served even if that read fails.
        let _ = self.pool().await;
        let _forces_attach = if is_forced { Some(self.announce_forced_tool(name).await?) } else { None };
        let mut attached = Attached { volumes: Arc::clone(&self.volumes), opened: None };
        let (info, export) = attached.opened.insert(self.volumes.open(name).await?);
        if is_forced {
            info.name += FORCE;
        }
        // After the attach, so that no other node can write between the check and the tool's requests.
        self.check_tool(&info.name, export).await.inspect_err(|_| {
            let client = Client::current();
            client.state().dead_disk = self.dead_disk(&tool_key(&client.peer, &info.name));
        })?;
        Client::current().state().ticket = Some(self.bind_tool(&info.name, export, is_forced));
        Ok(attached.opened.take().expect("it was just attached"))
    }

    async fn announce_forced_tool(&self, name: &str) -> Result<Ticket, OpenError> {
        let disk = self.volumes.look_up(&self.volumes.resolve(name).await?.0).await?.identity.into();
        Ok(self
            .bindings()
            .ticket(self.bindings().step(|table| table.add_tool(disk, &Client::current().peer, true))))
    }

    async fn check_tool(&self, name: &str, export: &VolumeExport) -> Result<(), OpenError> {
        let peer = &Client::current().peer;
        for question in
            self.bindings().step(|table| table.check_tool(peer, name, export.geometry().volume))?
        {
            self.ask(question).await.map_err(|failure| match failure.is_gone {
                true => self.bindings().step(|table| table.bar_tool(peer, name)),
                false => failure.error,
            })?;
        }
        Ok(())
    }

    pub(super) fn bind_tool(&self, name: &str, export: &VolumeExport, is_forced: bool) -> Ticket {
        let mode = if export.view().is_some() { Mode::Scratch } else { export.mode() };
        let disk = Disk { id: Identity::from(export.geometry()).into(), target: export.target(), mode };
        let peer = &Client::current().peer;
        let connection = self.bindings().step(|table| {
            let connection = table.add_tool(disk.id, peer, is_forced);
            table.bind_tool(connection, peer, name, (disk, export.size_bytes()), os::now());
            connection
        });
        self.bindings().ticket(connection)
    }
}
