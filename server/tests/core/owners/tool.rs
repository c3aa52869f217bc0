//! A client that is no guest. It reads or writes, and may stay connected and reconnect.

use csnap_proto::message::owner::{Access, OwnerRequest};
use csnap_proto::{InstanceId, VolumeId};

use super::world::World;
use crate::words::name;

#[derive(Clone, Copy)]
pub(super) struct Tool {
    node: usize,
    export: &'static str,
    volume: VolumeId,
    access: Access,
    exporter: InstanceId,
    /// A fence has taken the volume from its exporter.
    pub(super) is_fenced: bool,
    /// Another node has written the volume since.
    is_overtaken: bool,
}

impl Tool {
    pub(super) fn uses(&self, exporter: Option<InstanceId>, volume: VolumeId) -> bool {
        (exporter, volume) == (Some(self.exporter), self.volume)
    }

    pub(super) fn on_written(&mut self, node: usize, volume: VolumeId) {
        self.is_overtaken |= self.is_fenced && volume == self.volume && node != self.node;
    }
}

impl World {
    pub(super) fn run_tool(&mut self, node: usize, export: &'static str, access: Access) {
        let Some(volume) = self.id_of(&name(export)).filter(|_| self.nodes[node].is_well()) else { return };
        if !self.attach(node, volume, access) {
            return;
        }
        let exporter = self.nodes[node].exporter.expect("it has attached");
        let tool = Tool { node, export, volume, access, exporter, is_fenced: false, is_overtaken: false };
        if self.rng.chance(0.6) {
            self.write_as(tool);
        }
        if self.rng.chance(0.5) {
            self.tool.get_or_insert(tool);
        }
        self.renew(node);
    }

    /// The tool that has stayed reconnects by name, writes, and exits.
    pub(super) fn finish_tool(&mut self) {
        let Some(tool) = self.tool.take_if(|tool| self.nodes[tool.node].is_well()) else { return };
        let Tool { node, export, volume: had, access, exporter, .. } = tool;
        let Some(volume) = self.id_of(&name(export)) else { return };
        if !self.attach(node, volume, access) {
            return self.renew(node);
        }
        if self.ask_as_exporter(node, OwnerRequest::ToolReturns { had, gets: volume, exporter }).is_ok() {
            if tool.is_overtaken || tool.is_fenced && volume != had {
                self.violation = Some("a fenced tool overwrites its successor".to_owned());
            }
            self.write_as(Tool { volume, ..tool });
        } else if tool.is_fenced
            && !tool.is_overtaken
            && volume == had
            && self.fence_records.get(&(exporter, had)) == self.generations.get(&had)
        {
            self.violation = Some("a tool is refused a volume that no other node has written".to_owned());
        }
        self.renew(node);
    }

    /// A tool may write beside the guests of its own node, and as `+shared` beside movable ones.
    fn write_as(&mut self, Tool { node, volume, access, .. }: Tool) {
        if self.announce_write(node, volume) {
            let may_migrate = self.may_be_migrating();
            self.on_changed(volume, "a tool", |guest| {
                guest.node == node || access == Access::Movable && may_migrate(guest)
            });
        }
    }
}
