//! Keeps a tool of a fenced exporter from overwriting its successor.
//!
//! A tool owns nothing, but some reconnect by themselves, such as a remote QEMU with a plain export name. While such a tool is connected,
//! it has a lapsed binding that names its exporter. An exporter that finds the binding of another asks the server what became of that one.

use std::sync::Arc;

use csnap_proto::VolumeId;
use csnap_proto::binding::Void;
use csnap_proto::message::owner::{Access, Consumer, OwnerRequest};

use super::{Attached, Guests};
use crate::export::{ExportInfo, Exports, OpenError};
use crate::exporter::bindings::Entry;
use crate::exporter::lookup::Mode;
use crate::exporter::volume::VolumeExport;
use crate::shell::client::{Client, Key};

/// How the names of local programs begin that can reconnect without their user's knowledge.
const RECONNECTING_PROGRAMS: [&str; 3] = ["qemu", "nbd-client", "nbdkit"];

/// Of the current client, by the export's canonical name. No export name has a space, so no guest has this key.
fn key_for(name: &str) -> Key {
    (Client::current().consumer.clone().unwrap_or(Consumer::Anonymous), format!("tool {name}"))
}

fn needs_binding(client: &Client, export: &VolumeExport) -> bool {
    let may_reconnect = client.consumer.is_none()
        || RECONNECTING_PROGRAMS.iter().any(|program| client.program.starts_with(program));
    may_reconnect
        && export.geometry().snapshot.is_none()
        && export.view().is_none()
        && export.mode() != Mode::Multi
}

impl Guests {
    pub(super) async fn open_for_tool(
        &self,
        name: &str,
    ) -> Result<(ExportInfo, Arc<VolumeExport>), OpenError> {
        let mut attached = Attached { volumes: Arc::clone(&self.volumes), opened: None };
        let (info, export) = attached.opened.insert(self.volumes.open(name).await?);
        // After the attach, so that no other node can write between the check and the tool's requests.
        self.check_tool(&info.name, export.geometry().volume).await?;
        self.bind_tool(&info.name, export);
        Ok(attached.opened.take().expect("it was just attached"))
    }

    async fn check_tool(&self, name: &str, gets: VolumeId) -> Result<(), OpenError> {
        self.bindings().note_writes();
        let key = key_for(name);
        if let Some(why) = self.bindings().get(&key, Entry::refusal).flatten() {
            return Err(OpenError::Refused(why));
        }
        let earlier = self.bindings().get(&key, |entry| entry.record.tool_of.clone()).unwrap_or_default();
        if earlier.is_empty() || !self.pool().await?.has_owners() {
            return Ok(());
        }
        for (exporter, had) in earlier {
            let answer = self.ask(OwnerRequest::ToolReturns { had, gets, exporter }).await;
            answer.map_err(|failure| {
                if failure.is_gone { self.void(&key, Void::Changed).error } else { failure.error }
            })?;
        }
        Ok(())
    }

    pub(super) fn bind_tool(&self, name: &str, export: &VolumeExport) {
        if !needs_binding(&Client::current(), export) {
            return;
        }
        let mut record = self.record(
            (key_for(name), Access::Plain),
            export.geometry().into(),
            (export.target(), export.mode()),
        );
        record.tool_of = vec![(self.volumes.client.instance, export.geometry().volume)];
        record.binding.lapse();
        Client::current().state().ticket = Some(self.bindings().insert_tool(record));
    }
}
