//! Tells guests from tools.
//!
//! A client is a guest if it uses vhost-user, is a kernel device or a QEMU virtual machine, or has `+reconnect` or `+guest` in its export
//! name. Every other client is a tool. So is a known local tool with the export name of a movable guest, unless it has an id: as a
//! guest, it would be taken for the destination of a migration.

use csnap_proto::message::owner::Consumer;
use csnap_proto::{FORCE, GUEST, Name, RECONNECT, SHARED};

use super::{FrontEnd, Key, Peer};

/// Programs that copy or inspect a disk, and run no guest.
const TOOLS: [&str; 4] = ["qemu-img", "nbdcopy", "nbddump", "nbdinfo"];

/// The QEMU of Proxmox VE is called `kvm`, and that of Red Hat `qemu-kvm`.
pub(super) fn is_machine(program: &str) -> bool {
    program.starts_with("qemu-system") || ["kvm", "qemu-kvm"].contains(&program)
}

/// What a client is.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Role {
    /// It keeps the disk that it first got, and excludes other guests.
    Guest(Key),
    /// It gets whatever has the name, and writes only a volume without guests.
    Tool {
        /// Its export name ends in `+force`, so it also writes beside guests.
        is_forced: bool,
    },
}

impl Role {
    /// What `peer` is if it asks for the export `name`.
    #[must_use]
    pub fn of(peer: &Peer, name: &str) -> Self {
        let suffix = GuestSuffix::split(name).ok().and_then(|(_, suffix)| suffix);
        let is_machine = is_machine(&peer.program);
        let is_copied = name.contains(SHARED) && TOOLS.contains(&&*peer.program);
        let says_guest = suffix.as_ref().is_some_and(|suffix| suffix.id.is_some() || !is_copied);
        if !says_guest && peer.front_end == FrontEnd::Nbd && !is_machine {
            return Self::Tool { is_forced: name.ends_with(FORCE) };
        }
        let named = suffix.and_then(|suffix| suffix.id).filter(|_| !is_machine).map(Consumer::Named);
        Self::Guest((named.or_else(|| peer.consumer.clone()).unwrap_or(Consumer::Anonymous), name.to_owned()))
    }
}

/// The end of an export name by which a client says that it is a guest.
#[derive(Debug)]
pub struct GuestSuffix {
    id: Option<Name>,
}

impl GuestSuffix {
    /// Also returns the name without the suffix.
    ///
    /// # Errors
    /// The suffix is malformed.
    pub fn split(text: &str) -> Result<(&str, Option<Self>), String> {
        let rest = text.strip_suffix(RECONNECT);
        if rest.is_some_and(|of| of.is_empty() || of.contains('@') || of.contains(RECONNECT)) {
            return Err(format!("{RECONNECT} must follow the export name of a volume"));
        }
        let Some((of, id)) = rest.unwrap_or(text).split_once(GUEST) else {
            return Ok((rest.unwrap_or(text), rest.map(|_| Self { id: None })));
        };
        let id = match id.strip_prefix('=') {
            Some(id) => {
                Some(Name::new(id).map_err(|why| format!("the id after {GUEST}= is invalid: {why}"))?)
            }
            None if id.is_empty() => None,
            None => return Err(format!("only =ID and {RECONNECT} may follow {GUEST}")),
        };
        Ok((of, Some(Self { id })))
    }
}
