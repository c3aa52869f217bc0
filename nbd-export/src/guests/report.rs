//! Says why a guest has no disk, and what to do about it.

use csnap_proto::Time;
use csnap_proto::binding::{Standing, UNSEEN_GUEST_TIMEOUT, Void};
use csnap_proto::message::owner::{Access, Consumer};

use super::{Entry, GuestTable, Key, Mode, Peer, Record};

impl Record {
    /// Why the guest has lost its disk for good, if it has.
    #[must_use]
    pub fn refusal(&self) -> Option<String> {
        let Self { binding, target, .. } = self;
        let Standing::Void(why) = binding.standing() else { return None };
        let why = if self.is_tool() {
            "was replaced, or changed after this node was fenced".to_owned()
        } else if self.mode == Mode::Scratch {
            "has lost its writable view while its guest was away".to_owned()
        } else if self.mode == Mode::InTurn && *why == Void::Changed {
            format!("was taken over by another guest, or {why}")
        } else {
            why.to_string()
        };
        let cure = match binding.owner.consumer {
            Consumer::Process { .. } if self.is_tool() => "stop that tool".to_owned(),
            Consumer::Process { .. } => "power that guest off".to_owned(),
            Consumer::Device(_) => "unmount and detach it".to_owned(),
            Consumer::Named(_) => "stop that guest, and start it with a new id".to_owned(),
            Consumer::Anonymous => format!(
                "once that guest no longer runs through that node, run csnap volume disown {} there",
                target.volume
            ),
        };
        Some(format!("{target} {why}, so {} cannot go on; {cure}", binding.owner))
    }
}

impl Entry {
    /// The source of a migration loses its disk and then exits. That is no fault unless it asks for the disk again.
    pub(super) fn may_have_migrated(&self) -> bool {
        self.record.binding.owner.access == Access::Movable
            && self.must_expel()
            && self.trouble.is_none()
            && !self.record.is_tool()
    }

    /// A guest with an id is named only while it keeps trying, because its binding outlives it.
    fn trouble(&self, now: Time) -> Option<String> {
        let Record { binding, target, is_dismissed, .. } = &self.record;
        let (owner, is_recent) = (&binding.owner, now.since(self.last_seen) < UNSEEN_GUEST_TIMEOUT);
        if owner.is_away && binding.is_active() && !is_recent {
            return Some(format!(
                "{owner} has no connection, and keeps {target} from new guests; let it read the disk, or if it has stopped, run csnap volume disown {target} on that node"
            ));
        }
        let is_gone = matches!(owner.consumer, Consumer::Named(_)) && !(self.trouble.is_some() && is_recent);
        if !self.is_established || is_gone || *is_dismissed || self.may_have_migrated() {
            return None;
        }
        self.record
            .refusal()
            .or_else(|| Some(format!("{owner} cannot have {target}: {}", self.trouble.as_ref()?)))
    }
}

impl GuestTable {
    /// One line for each guest that is refused.
    #[must_use]
    pub fn troubles(&self, now: Time) -> Vec<String> {
        self.entries.values().filter_map(|entry| entry.trouble(now)).collect()
    }

    /// The record of a guest that has lost its disk for good, and why. QEMU repeats a refused handshake for as long as it runs, so it gets a
    /// disk whose requests fail. So does every identified movable guest, because the source of a migration must be able to exit.
    #[must_use]
    pub fn dead_disk(&self, key: &Key, peer: &Peer) -> Option<(&Record, String)> {
        let record = self.record(key).filter(|_| self.is_established(key))?;
        let is_movable = record.binding.owner.access == Access::Movable;
        let gets_one = match key.0 {
            Consumer::Process { .. } => {
                is_movable || peer.program.starts_with("qemu") || peer.program == "kvm"
            }
            Consumer::Named(_) => is_movable,
            Consumer::Device(_) | Consumer::Anonymous => false,
        };
        let record = gets_one.then_some(record)?;
        Some((record, record.refusal()?))
    }
}
