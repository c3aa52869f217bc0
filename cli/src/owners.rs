//! Lets a command trust the daemons of the user whose directory it works on, as when root manages another user's `csnap up`.

use std::os::unix::fs::MetadataExt;
use std::path::Path;

use csnap_transport::listener;

use crate::args::{AttachUse, Command, LockdUse, ServerUse};
use crate::lockds;

/// Trusts the owners of `dir` and of the configuration files under it. They already decide which addresses the command uses.
///
/// A daemon trusts none of them, because its working directory says nothing about its peers.
pub(crate) fn trust_for(command: &Command, dir: &Path) {
    if is_daemon(command) {
        return;
    }
    let dirs = lockds::config_dirs(dir).unwrap_or_default();
    let files =
        dirs.iter().flat_map(|dir| ["agent.toml", "lockd.toml", "store.toml"].map(|name| dir.join(name)));
    for metadata in files.chain([dir.to_owned()]).filter_map(|path| path.metadata().ok()) {
        listener::trust(metadata.uid());
    }
}

fn is_daemon(command: &Command) -> bool {
    match command {
        Command::Agent(_) | Command::Export(_) => true,
        Command::Store(store) => store.action.is_none(),
        Command::Lockd(lockd) => matches!(lockd.usage(), Ok(LockdUse::Daemon(_))),
        Command::Server(server) => matches!(server.usage(), Ok(ServerUse::Daemon(_))),
        Command::Attach(attach) => matches!(attach.usage(), Ok(AttachUse::Keep(..))),
        _ => false,
    }
}
