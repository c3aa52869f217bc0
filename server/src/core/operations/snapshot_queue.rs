//! The snapshot requests in progress: their queues, and the stage of each volume and writer.
//!
//! A request joins the queues of all its volumes in one step, and is active when it is first in each. So requests cannot
//! deadlock.

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use csnap_proto::{Epoch, Name, RequestId, RequestToken, SessionId, Time, VolumeId, WallMillis};

use super::timing::{CreateClock, Timing};
use crate::core::turn::RequestKey;
use crate::core::{ByVolume, ConnId};
use crate::state::Volume;

#[derive(Debug, Default)]
pub(super) struct Creates {
    queues: ByVolume<VecDeque<RequestKey>>,
    all: BTreeMap<RequestKey, Create>,
    /// Numbers the drain requests, so that an answer counts only for the one that it names.
    pub(super) last_drain_request: u64,
    /// The volumes whose sync has failed, with the error. Their latest writes may be lost, and another sync would not show
    /// that. A writer's successful drain clears the entry.
    pub(super) failed_syncs: ByVolume<String>,
    pub(super) syncing: ByVolume<Sync>,
    pub(super) timing: Timing,
}

/// A sync of a volume's file that is in flight.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Sync {
    /// Its result counts for the active request.
    Once,
    /// Another request arrived after the sync began, so the sync must be repeated.
    Again,
}

/// What happens to a volume in the step that records its snapshot.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Then {
    Nothing,
    /// The volume is blocked for a session that copies a snapshot back.
    Block {
        to: Epoch,
        by: SessionId,
    },
    /// The volume continues from a snapshot.
    RollBack {
        to: Epoch,
    },
    /// The clone stops using its parent, and the snapshot is deleted at once.
    Flatten,
    /// The volume, which was hidden or blocked for this session, becomes available. `forget` deletes the snapshot of its
    /// earlier content, and `created` dates the new snapshot.
    Open {
        by: SessionId,
        forget: bool,
        created: Option<WallMillis>,
    },
}

impl Then {
    /// Whether this is the session for which the volume is hidden or blocked.
    pub(super) fn opens(self, volume: &Volume) -> bool {
        let owner = volume.importer.or(volume.restoring.map(|restoring| restoring.by));
        matches!(self, Self::Open { by, .. } if owner == Some(by))
    }

    /// The session that must have the volume to itself, if any.
    pub(super) fn by(self) -> Option<SessionId> {
        match self {
            Self::Nothing | Self::RollBack { .. } | Self::Flatten => None,
            Self::Block { by, .. } | Self::Open { by, .. } => Some(by),
        }
    }
}

/// One request's snapshots.
#[derive(Debug)]
pub(super) struct Create {
    pub(super) token: RequestToken,
    pub(super) names: Vec<(VolumeId, Name)>,
    /// The volumes of `names`.
    pub(super) volumes: BTreeSet<VolumeId>,
    pub(super) then: Then,
    /// The stage of each volume. Empty while the request is queued.
    pub(super) phases: ByVolume<Phase>,
    pub(super) asked: Time,
    /// Until when presyncing writers are waited for. Set by the first of them.
    pub(super) deferred_until: Option<Time>,
    /// The request's deadline.
    pub(super) by: Time,
    pub(super) clock: CreateClock,
}

/// The stage of one volume.
#[derive(Debug)]
pub(super) enum Phase {
    /// The volume's writers are draining.
    Draining(BTreeMap<SessionId, Drain>),
    /// The volume has no writer, and its file is being synced.
    Syncing,
    /// The volume has no writer, and its file is durable.
    Synced,
}

/// The stage of one writer.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Drain {
    /// The writer is not connected. It is asked when it returns, and named in the error if it does not.
    Absent,
    /// The writer keeps running until the others are back or presynced, so that a lost node does not pause it with every
    /// snapshot.
    Spared,
    /// The writer was asked to drain.
    Asked(ConnId, RequestId),
    /// The writer needs more time.
    Presyncing(ConnId, RequestId),
    /// The writer has synced, and holds its guest back until it is asked again.
    Presynced(ConnId),
    /// The writer has drained, and waits to be resumed.
    Done(ConnId),
}

impl Drain {
    /// The connection of a writer that has drained.
    pub(super) fn done(self) -> Option<ConnId> {
        if let Self::Done(conn) = self { Some(conn) } else { None }
    }
}

impl Phase {
    fn drains(&self) -> impl Iterator<Item = (&SessionId, &Drain)> {
        let drains = if let Self::Draining(drains) = self { Some(drains) } else { None };
        drains.into_iter().flatten()
    }

    /// The writers that were stopped, or asked to stop.
    pub(super) fn stopped(&self) -> impl Iterator<Item = ConnId> {
        self.drains().filter_map(|(_, drain)| match *drain {
            Drain::Absent | Drain::Spared => None,
            Drain::Asked(conn, _)
            | Drain::Presyncing(conn, _)
            | Drain::Presynced(conn)
            | Drain::Done(conn) => Some(conn),
        })
    }

    fn writer(&self, that: impl Fn(Drain) -> bool) -> Option<SessionId> {
        self.drains().find(|(_, drain)| that(**drain)).map(|(session, _)| *session)
    }

    /// A writer that has not answered.
    pub(super) fn silent(&self) -> Option<SessionId> {
        self.writer(|drain| matches!(drain, Drain::Absent | Drain::Asked(..)))
    }

    /// A writer that needs more time.
    pub(super) fn presyncing(&self) -> Option<SessionId> {
        self.writer(|drain| matches!(drain, Drain::Presyncing(..)))
    }

    /// Whether a sync runs that may take long, and that pauses no guest.
    pub(super) fn is_writing_out(&self) -> bool {
        matches!(self, Self::Syncing) || self.presyncing().is_some()
    }

    fn is_at_rest(&self) -> bool {
        !matches!(self, Self::Syncing) && self.drains().all(|(_, drain)| matches!(drain, Drain::Done(_)))
    }
}

impl Create {
    /// This runs after each volume's sync. Syncs end in order, so the last volumes are checked first.
    pub(super) fn is_at_rest(&self) -> bool {
        self.volumes.iter().rev().all(|volume| self.phases.get(volume).is_some_and(Phase::is_at_rest))
    }

    /// The stages of a volume's writers, if it has any.
    pub(super) fn drains(&mut self, volume: VolumeId) -> Option<&mut BTreeMap<SessionId, Drain>> {
        if let Phase::Draining(drains) = self.phases.get_mut(&volume)? { Some(drains) } else { None }
    }

    /// The writers of all volumes for which `pick` returns a value.
    pub(super) fn writers<T>(
        &self,
        pick: impl Fn(SessionId, Drain) -> Option<T>,
    ) -> Vec<(VolumeId, SessionId, T)> {
        let all =
            self.phases.iter().flat_map(|(volume, phase)| phase.drains().map(move |drain| (*volume, drain)));
        all.filter_map(|(volume, (&session, &drain))| Some((volume, session, pick(session, drain)?)))
            .collect()
    }

    /// Whether the request may be pausing a guest.
    pub(super) fn holds_up_a_writer(&self) -> bool {
        self.phases.values().any(|phase| matches!(phase, Phase::Draining(_)))
    }

    /// A request has a deadline if it pauses a guest, or if one hanging volume could block the snapshots of others. The sync of
    /// a single volume may take any time.
    fn has_deadline(&self) -> bool {
        self.volumes.len() > 1 || self.holds_up_a_writer()
    }

    pub(super) fn is_late(&self, now: Time) -> bool {
        self.by <= now && self.has_deadline()
    }
}

impl Creates {
    /// Appends a request to the queues of its volumes.
    pub(super) fn add(&mut self, key: RequestKey, create: Create) {
        for &volume in &create.volumes {
            self.queues.entry(volume).or_default().push_back(key);
        }
        self.all.insert(key, create);
    }

    pub(super) fn check_invariants(&self) {
        for (volume, queue) in &self.queues {
            assert!(!queue.is_empty(), "no queue is empty");
            for (nth, key) in queue.iter().enumerate() {
                let create = self.all.get(key).expect("a queue lists only requests in progress");
                assert!(create.volumes.contains(volume), "a request queues only for its own volumes");
                assert!(
                    nth == 0 || !create.phases.contains_key(volume),
                    "only the first request of a queue drains"
                );
            }
        }
    }

    pub(super) fn get(&self, key: RequestKey) -> Option<&Create> {
        self.all.get(&key)
    }

    pub(super) fn get_mut(&mut self, key: RequestKey) -> Option<&mut Create> {
        self.all.get_mut(&key)
    }

    /// Has no effect if the request does not wait for that writer.
    pub(super) fn set_drain(&mut self, key: RequestKey, volume: VolumeId, session: SessionId, to: Drain) {
        let drains = self.get_mut(key).and_then(|create| create.drains(volume));
        if let Some(drain) = drains.and_then(|drains| drains.get_mut(&session)) {
            *drain = to;
        }
    }

    /// Removes a request. Also returns the requests that are then first in its queues.
    pub(super) fn remove(&mut self, key: RequestKey) -> Option<(Create, Vec<RequestKey>)> {
        let create = self.all.remove(&key)?;
        let mut next: Vec<RequestKey> = Vec::new();
        for &volume in &create.volumes {
            let Some(queue) = self.queues.get_mut(&volume) else { continue };
            queue.retain(|waiting| *waiting != key);
            next.extend(queue.front());
            if queue.is_empty() {
                self.queues.remove(&volume);
            }
        }
        Some((create, next))
    }

    /// The request for which the volume is draining, if any.
    pub(super) fn active(&mut self, volume: VolumeId) -> Option<(RequestKey, &mut Create)> {
        let key = *self.queues.get(&volume)?.front()?;
        let create = self.all.get_mut(&key).filter(|create| create.phases.contains_key(&volume))?;
        Some((key, create))
    }

    /// Whether a request has begun to drain the volume.
    pub(super) fn is_active(&self, volume: VolumeId) -> bool {
        let first = self.queues.get(&volume).and_then(VecDeque::front);
        first.is_some_and(|key| self.all[key].phases.contains_key(&volume))
    }

    /// Whether a snapshot of `volume` is being made, or waits for its turn.
    pub(super) fn is_pending(&self, volume: VolumeId) -> bool {
        self.queues.contains_key(&volume)
    }

    /// Whether a request is about to block the volume, or to make it available.
    pub(super) fn will_block_or_open(&self, volume: VolumeId) -> bool {
        let of_volume = self.queues.get(&volume).into_iter().flatten();
        of_volume.map(|key| &self.all[key]).any(|create| create.then.by().is_some())
    }

    /// Whether a request with this token is in the volume's queue.
    pub(super) fn has(&self, volume: VolumeId, token: RequestToken) -> bool {
        let of_volume = self.queues.get(&volume).into_iter().flatten();
        of_volume.map(|key| &self.all[key]).any(|create| create.token == token)
    }

    /// Whether the request has not begun, and is first in all its queues.
    pub(super) fn may_begin(&self, key: RequestKey) -> bool {
        let is_first = |volume: &VolumeId| self.queues[volume].front() == Some(&key);
        let create = self.all.get(&key).filter(|create| create.phases.is_empty());
        create.is_some_and(|create| create.volumes.iter().all(is_first))
    }

    pub(super) fn is_any_deferred(&self) -> bool {
        self.all.values().any(|create| create.deferred_until.is_some())
    }

    pub(super) fn late(&self, now: Time) -> Vec<RequestKey> {
        self.all.iter().filter(|(_, create)| create.is_late(now)).map(|(key, _)| *key).collect()
    }

    pub(super) fn next_deadline(&self) -> Option<Time> {
        self.all.values().filter(|create| create.has_deadline()).map(|create| create.by).min()
    }
}
