//! The traces of a stream that is being received: a reserved volume, and the hidden snapshots that keep parked data.

use std::sync::LazyLock;

use csnap_proto::ids::{Epoch, Name, SessionId};
use csnap_proto::message::staging::PARKED;

use super::State;
use super::pending::Chore;
use super::record::Restoring;
use super::volume::{Snapshot, Volume};

impl Restoring {
    /// A receive keeps no snapshot of the previous content, because that equals its base.
    pub fn receive(base: Epoch, by: SessionId) -> Self {
        Self { to: base, by, kept: Epoch::BEFORE_ALL }
    }

    pub fn is_receive(self) -> bool {
        self.kept == Epoch::BEFORE_ALL
    }
}

impl Snapshot {
    /// Whether it holds part of a stream. Such a snapshot is in no list, and nobody can open it.
    pub fn is_partial(&self) -> bool {
        self.name.as_str().starts_with(PARKED)
    }
}

impl Volume {
    pub fn parked_name() -> &'static Name {
        static NAME: LazyLock<Name> = LazyLock::new(|| Name::new(PARKED).expect("it is a name"));
        &NAME
    }

    pub fn parked(&self) -> Option<&Snapshot> {
        self.snapshots.by_name(Self::parked_name())
    }

    /// The snapshot that the volume returned to when its stream was parked. `None` after any later rollback.
    pub fn base_of_parked(&self) -> Option<Epoch> {
        let last = self.lineage.rollbacks().last()?;
        (last.at == self.parked()?.epoch.next()).then_some(last.to)
    }

    /// The number of snapshots that lists show.
    pub fn listed_snapshots(&self) -> usize {
        let partial = self.snapshots.names_from(Self::parked_name());
        self.snapshots.len() - partial.take_while(|name| name.as_str().starts_with(PARKED)).count()
    }

    /// Whether the live volume has the size of a snapshot, and no write lies between the two.
    pub fn has_content_of(&self, snapshot: Epoch) -> bool {
        self.is_like(snapshot, (self.epoch, self.size_bytes))
    }

    /// The same for any epoch, with the size that the volume had at its end.
    pub fn is_like(&self, snapshot: Epoch, (other, size_bytes): (Epoch, u64)) -> bool {
        let is_seen = |epoch| self.lineage.sees(snapshot, epoch) || self.lineage.sees(other, epoch);
        self.snapshots.get(snapshot).is_some_and(|it| it.size_bytes == size_bytes)
            && !self.map.births().epochs_from(self.lineage.fork(snapshot, other).next()).any(is_seen)
    }
}

impl State {
    /// The volumes that are reserved, or have parked data.
    pub fn staged(&self) -> impl Iterator<Item = &Volume> {
        self.pending(Chore::Staging)
    }
}
