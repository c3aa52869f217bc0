//! Ends a fenced exporter, so that its agent starts another.
//!
//! The next exporter asks the server whether a guest may go on. It cannot ask that for a tool, which the server does not know. So each
//! tool that might reconnect by itself, such as a remote QEMU with a plain export name, gets a void binding before this process ends.

use std::sync::{Arc, Mutex, MutexGuard, PoisonError, Weak};

use csnap_proto::binding::Void;
use csnap_proto::message::owner::{Access, Consumer};
use rustix::process::{Signal, getpid, kill_process};

use super::Guests;
use crate::export::OpenError;
use crate::exporter::bindings::Record;
use crate::exporter::lookup::Mode;
use crate::exporter::volume::VolumeExport;
use crate::exporter::volumes::Volumes;
use crate::shell::client::{Client, Key};

/// How the names of local programs begin that can reconnect without their user's knowledge.
const RECONNECTING_PROGRAMS: [&str; 3] = ["qemu", "nbd-client", "nbdkit"];

struct Tool {
    client: Weak<Client>,
    volumes: Arc<Volumes>,
    record: Record,
}

/// A fence concerns the whole process.
static TOOLS: Mutex<Vec<Tool>> = Mutex::new(Vec::new());

fn connected_tools() -> MutexGuard<'static, Vec<Tool>> {
    let mut tools = TOOLS.lock().unwrap_or_else(PoisonError::into_inner);
    tools.retain(|tool| tool.client.strong_count() > 0);
    tools
}

fn key_of_tool(name: &str) -> Key {
    (Client::current().consumer.clone().unwrap_or(Consumer::Anonymous), name.to_owned())
}

impl Guests {
    /// Refuses a tool that was connected to a fenced exporter.
    pub(super) fn check_tool(&self, name: &str) -> Result<(), OpenError> {
        let refusal = self.bindings().get(&key_of_tool(name), super::Entry::refusal).flatten();
        refusal.map_or(Ok(()), |why| Err(OpenError::Refused(why)))
    }

    pub(super) fn on_tool_connected(&self, name: &str, export: &VolumeExport) {
        let (client, disk) = (Client::current(), export.geometry());
        let may_reconnect = client.consumer.is_none()
            || RECONNECTING_PROGRAMS.iter().any(|program| client.program.starts_with(program));
        if self.exits_when_fenced && may_reconnect && disk.snapshot.is_none() && export.mode() != Mode::Multi
        {
            let mut record = self.record(
                (key_of_tool(name), Access::Plain),
                disk.into(),
                (export.target(), export.mode()),
            );
            record.is_tool = true;
            record.binding.void(Void::LostWrites);
            connected_tools().push(Tool {
                client: Arc::downgrade(&client),
                volumes: Arc::clone(&self.volumes),
                record,
            });
        }
    }
}

/// Ends the process like a crash: no request is answered, and the agent recovers the unflushed writes. `exit` would run the handlers of
/// librados, which can block.
pub(super) fn exit() -> ! {
    // The lock stays held, so that no other thread ends the process before the files are written.
    let tools = connected_tools();
    tools.iter().for_each(|tool| tool.volumes.bindings.save(&tool.record));
    tracing::error!(
        "this exporter was fenced, and exits; guests whose disks did not change go on with the next one"
    );
    let _ = kill_process(getpid(), Signal::KILL);
    std::process::abort()
}
