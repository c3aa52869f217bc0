//! Notices a movable volume that keeps changing nodes, as when two kernel devices write it. No write ends the ownership of a device.

use std::time::Duration;

use csnap_proto::{Name, Time, VolumeId};

use crate::core::ByVolume;

/// A migration's destination reads a few sectors when it starts, and each read can move the volume there and back.
const MOVES_MAX: u32 = 16;

/// A volume that has stayed on one node for this long has one active guest.
const SETTLED_AFTER: Duration = Duration::from_secs(600);

/// The moves of each volume since its owners last changed. A new server counts from zero.
#[derive(Debug, Default)]
pub(super) struct Contests(ByVolume<Moves>);

#[derive(Debug)]
struct Moves {
    count: u32,
    node: Name,
    last: Time,
}

impl Contests {
    pub(super) fn on_attached(&mut self, volume: VolumeId, node: &Name, now: Time) {
        if self.0.get(&volume).is_none_or(|moves| moves.node != *node) {
            let count = self.recent_moves(volume, now).saturating_add(1);
            self.0.insert(volume, Moves { count, node: node.clone(), last: now });
        }
    }

    pub(super) fn on_owners_changed(&mut self, volume: VolumeId) {
        self.0.remove(&volume);
    }

    pub(super) fn is_contested(&self, volume: VolumeId, now: Time) -> bool {
        self.recent_moves(volume, now) > MOVES_MAX
    }

    fn recent_moves(&self, volume: VolumeId, now: Time) -> u32 {
        self.0
            .get(&volume)
            .filter(|moves| now < moves.last.after(SETTLED_AFTER))
            .map_or(0, |moves| moves.count)
    }
}
