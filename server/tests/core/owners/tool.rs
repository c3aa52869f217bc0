//! A client that is no guest. It reads or writes, and may stay connected and reconnect.

use csnap_exporter::guests::{Disk, Mode, Peer};
use csnap_proto::binding::Parting;
use csnap_proto::message::operate::RefusalKind;
use csnap_proto::message::owner::Access;
use csnap_proto::{InstanceId, VolumeId};

use super::judge::Change;
use super::node::Link;
use super::world::World;
use crate::words::target;

/// A tool's command line.
#[derive(Clone, Copy)]
struct Command {
    node: usize,
    volume: &'static str,
    access: Access,
    is_forced: bool,
    /// Each tool counts as a client with an export name of its own.
    number: u64,
}

#[derive(Clone, Copy)]
pub(super) struct Tool {
    command: Command,
    volume: VolumeId,
    exporter: InstanceId,
    link: Link,
    /// A fence has taken the volume from its exporter.
    pub(super) is_fenced: bool,
    /// Another node has written the volume since.
    is_overtaken: bool,
}

enum Refused {
    Busy,
    Barred,
}

impl Tool {
    pub(super) fn uses(&self, exporter: Option<InstanceId>, volume: VolumeId) -> bool {
        (exporter, volume) == (Some(self.exporter), self.volume)
    }

    pub(super) fn is_disconnected_from(&self, node: usize, exporter: Option<InstanceId>) -> bool {
        self.command.node == node && exporter != Some(self.exporter)
    }

    pub(super) fn on_written(&mut self, node: usize, volume: VolumeId) {
        self.is_overtaken |= self.is_fenced && volume == self.volume && node != self.command.node;
    }
}

impl World {
    pub(super) fn run_tool(&mut self, node: usize, volume: &'static str, access: Access) {
        let command =
            Command { node, volume, access, is_forced: self.rng.chance(0.25), number: self.number() };
        let Some(id) = self.id_of(volume).filter(|_| self.nodes[node].is_well()) else { return };
        let before = self.holdings(id, Some(node));
        let opened = self.open_tool(command, id);
        if opened.is_ok() {
            let _ = self.attach(node, id, access, false); // The tool reads.
        }
        // The tools of one node share an attachment.
        let shares_forced = self
            .tool
            .is_some_and(|other| other.command.is_forced && other.uses(self.nodes[node].exporter, id));
        if !command.is_forced && !shares_forced {
            self.judge_untouched(id, Some(node), &before, "a tool that has not written");
        }
        if let Ok(mut tool) = opened {
            if self.rng.chance(0.6) {
                self.write_as(&mut tool);
            }
            if self.tool.is_none() && self.rng.chance(0.5) {
                self.tool = Some(tool);
            } else {
                self.part(node, tool.link.id, Parting::Closed);
            }
        }
        self.renew(node);
    }

    fn open_tool(&mut self, command: Command, volume: VolumeId) -> Result<Tool, Refused> {
        let Command { node, access, is_forced, number, .. } = command;
        let (peer, export, now) = (Peer::default(), format!("tool{number}"), self.exporter_time());
        let id = self.table(node, |table| table.add_tool((volume, None), &peer, is_forced));
        let checked = match self.attach(node, volume, access, true) {
            Ok(()) | Err(RefusalKind::TimedOut) => self.check_tool(node, &export, volume),
            Err(_) => Err(Refused::Busy),
        };
        checked.inspect_err(|_| self.table(node, |table| table.forget(id)))?;
        let mode = if access == Access::Movable { Mode::InTurn } else { Mode::Own };
        let disk = Disk { id: (volume, None), target: target(command.volume), mode };
        self.table(node, |table| table.bind_tool(id, &peer, &export, (disk, 1 << 20), now));
        let exporter = self.nodes[node].exporter.expect("the node is well");
        Ok(Tool { command, volume, exporter, link: id.into(), is_fenced: false, is_overtaken: false })
    }

    fn check_tool(&mut self, node: usize, export: &str, gets: VolumeId) -> Result<(), Refused> {
        let questions = self.table(node, |table| table.check_tool(&Peer::default(), export, gets));
        for question in questions.map_err(|_| Refused::Barred)? {
            if self.ask_as_exporter(node, question).is_err() {
                self.table(node, |table| table.bar_tool(&Peer::default(), export));
                return Err(Refused::Barred);
            }
        }
        Ok(())
    }

    /// The tool that has stayed reconnects by name if its exporter has changed, writes, and exits.
    pub(super) fn finish_tool(&mut self) {
        let Some(tool) = self.tool.take_if(|tool| self.nodes[tool.command.node].is_well()) else { return };
        let Tool { command, volume: had, exporter, .. } = tool;
        let connected = match self.id_of(command.volume) {
            _ if self.nodes[command.node].exporter == Some(exporter) => Ok(tool),
            Some(volume) => self.open_tool(command, volume),
            None => Err(Refused::Busy),
        };
        match connected {
            Ok(mut again) => {
                if self.write_as(&mut again) && (tool.is_overtaken || tool.is_fenced && again.volume != had) {
                    self.violation = Some("a fenced tool overwrites its successor".to_owned());
                }
                self.part(command.node, again.link.id, Parting::Closed);
            }
            Err(Refused::Barred)
                if tool.is_fenced
                    && !tool.is_overtaken
                    && self.id_of(command.volume) == Some(had)
                    && self.fence_records.get(&(exporter, had))
                        == self.ownerships.get(&had).map(|of| &of.generation) =>
            {
                self.violation = Some("a tool is refused a volume that no other node has written".to_owned());
            }
            Err(_) => {}
        }
        self.renew(command.node);
    }

    fn write_as(&mut self, Tool { command, volume, link, .. }: &mut Tool) -> bool {
        let may_write = self.obtain_permit(command.node, link, *volume, command.access);
        if may_write {
            self.judge_change(*volume, Change::Tool { is_forced: command.is_forced, node: command.node });
        } else {
            self.reached.insert("kept from a tool");
        }
        may_write
    }
}
