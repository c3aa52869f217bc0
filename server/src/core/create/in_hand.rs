//! The creates that a server has in hand: who waits for whom, and how far each volume is.
//!
//! A create joins the queues of all its volumes in one step, and is active when it is the first of each: so creates never wait for
//! each other in a circle.

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use csnap_proto::{Epoch, Name, RequestId, RequestToken, SessionId, Time, VolumeId, WallMillis};

use crate::core::operate::RequestKey;
use crate::core::timing::{CreateClock, Timing};
use crate::core::{ByVolume, ConnId};
use crate::state::Volume;

/// See the module's documentation.
#[derive(Debug, Default)]
pub(in crate::core) struct Creates {
    /// Each volume's creates.
    queues: ByVolume<VecDeque<RequestKey>>,
    all: BTreeMap<RequestKey, Create>,
    /// Tells one Advice from another of the same create: an answer counts for the one that it names.
    pub(super) last_advice: u64,
    /// A sync of these heads failed, and how: nothing is known of what was written to them since the last good one, and a
    /// second sync would not tell. A writer that drains vouches for its own.
    pub(super) failed_syncs: ByVolume<String>,
    /// Heads that are being synced.
    pub(super) syncing: ByVolume<Sync>,
    /// How long they took.
    pub(in crate::core) timing: Timing,
}

/// A sync of a head that is under way.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Sync {
    /// It says what its create wants to know.
    Once,
    /// Another create came after it had begun: it is done again.
    Again,
}

/// What becomes of a volume in the step in which its snapshot is made.
#[derive(Clone, Copy, Debug)]
pub(in crate::core) enum Then {
    /// It goes on as before.
    Nothing,
    /// It is blocked for a session that rolls it back to a snapshot.
    Block { to: Epoch, by: SessionId },
    /// It goes on from a snapshot.
    RollBack { to: Epoch },
    /// It needs its parent no more; the snapshot is not kept.
    Flatten,
    /// It was hidden or blocked for this session, and is everybody's from now on; `forget` what it held before.
    /// The snapshot is dated `created`, if that is given.
    Open { by: SessionId, forget: bool, created: Option<WallMillis> },
}

impl Then {
    /// Whether a snapshot may be made of the volume, though it is not whole for others.
    pub(super) fn opens(self, volume: &Volume) -> bool {
        let owner = volume.importer.or(volume.restoring.map(|restoring| restoring.by));
        matches!(self, Self::Open { by, .. } if owner == Some(by))
    }

    /// For whom it is done, if nobody else may have the volume meanwhile.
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
    /// Those of the names, each once.
    pub(super) volumes: BTreeSet<VolumeId>,
    pub(super) then: Then,
    /// How far each volume is; empty while others are ahead.
    pub(super) phases: ByVolume<Phase>,
    /// When its request came.
    pub(super) asked: Time,
    /// How long writers that have much to write out are waited for, once there was one.
    pub(super) put_off_until: Option<Time>,
    /// Nobody is kept waiting beyond this.
    pub(super) by: Time,
    pub(super) clock: CreateClock,
}

/// How far one volume is.
#[derive(Debug)]
pub(super) enum Phase {
    /// Each of its writers is to drain.
    Draining(BTreeMap<SessionId, Drain>),
    /// No writer: the head is being synced.
    Syncing,
    /// No writer, and durable.
    Synced,
}

/// How far one writer is.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Drain {
    /// It is advised when it comes back, and named when it does not.
    Absent,
    /// It goes on until those that are absent are back, or ready: a lost node must not stop the others with every create.
    Spared,
    /// It has this Advice, on this connection.
    Asked(ConnId, RequestId),
    /// It has put that Advice off.
    Presyncing(ConnId, RequestId),
    /// It is ready for another, and holds its guest back until then.
    Presynced(ConnId),
    /// At rest and durable; it waits on this connection.
    Done(ConnId),
}

impl Drain {
    /// Where it waits, if it is at rest.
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

    /// One that has answered that it takes longer.
    pub(super) fn presyncing(&self) -> Option<SessionId> {
        self.writer(|drain| matches!(drain, Drain::Presyncing(..)))
    }

    /// A sync runs that may be long, and that no guest stands still for.
    pub(super) fn is_writing_out(&self) -> bool {
        matches!(self, Self::Syncing) || self.presyncing().is_some()
    }

    fn is_at_rest(&self) -> bool {
        !matches!(self, Self::Syncing) && self.drains().all(|(_, drain)| matches!(drain, Drain::Done(_)))
    }
}

impl Create {
    /// Asked whenever one of them has come to rest. They are synced in order, so the last ones are looked at first.
    pub(super) fn is_at_rest(&self) -> bool {
        self.volumes.iter().rev().all(|volume| self.phases.get(volume).is_some_and(Phase::is_at_rest))
    }

    /// How far the writers of a volume are, if it has any.
    pub(super) fn drains(&mut self, volume: VolumeId) -> Option<&mut BTreeMap<SessionId, Drain>> {
        if let Phase::Draining(drains) = self.phases.get_mut(&volume)? { Some(drains) } else { None }
    }

    /// The writers of all volumes of which `pick` says something.
    pub(super) fn writers<T>(
        &self,
        pick: impl Fn(SessionId, Drain) -> Option<T>,
    ) -> Vec<(VolumeId, SessionId, T)> {
        let all =
            self.phases.iter().flat_map(|(volume, phase)| phase.drains().map(move |drain| (*volume, drain)));
        all.filter_map(|(volume, (&session, &drain))| Some((volume, session, pick(session, drain)?)))
            .collect()
    }

    /// Whether a guest may stand still for it.
    pub(super) fn holds_up_a_writer(&self) -> bool {
        self.phases.values().any(|phase| matches!(phase, Phase::Draining(_)))
    }

    /// Whether it must end in time: a guest stands still, or one volume whose disk hangs keeps others from having snapshots.
    /// The sync of a single head is waited for as long as it takes.
    fn has_deadline(&self) -> bool {
        self.volumes.len() > 1 || self.holds_up_a_writer()
    }

    pub(super) fn is_late(&self, now: Time) -> bool {
        self.by <= now && self.has_deadline()
    }
}

impl Creates {
    /// The create waits behind those that its volumes have already.
    pub(super) fn add(&mut self, key: RequestKey, create: Create) {
        for &volume in &create.volumes {
            self.queues.entry(volume).or_default().push_back(key);
        }
        self.all.insert(key, create);
    }

    pub(super) fn get(&self, key: RequestKey) -> Option<&Create> {
        self.all.get(&key)
    }

    pub(super) fn get_mut(&mut self, key: RequestKey) -> Option<&mut Create> {
        self.all.get_mut(&key)
    }

    /// Nothing, if the create does not count on that writer.
    pub(super) fn set_drain(&mut self, key: RequestKey, volume: VolumeId, session: SessionId, to: Drain) {
        let drains = self.get_mut(key).and_then(|create| create.drains(volume));
        if let Some(drain) = drains.and_then(|drains| drains.get_mut(&session)) {
            *drain = to;
        }
    }

    /// Takes a create out, and those that are the first of its queues then.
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

    /// The create that the volume's writer is asked to drain for, if it has begun.
    pub(super) fn active(&mut self, volume: VolumeId) -> Option<(RequestKey, &mut Create)> {
        let key = *self.queues.get(&volume)?.front()?;
        let create = self.all.get_mut(&key).filter(|create| create.phases.contains_key(&volume))?;
        Some((key, create))
    }

    /// Whether a writer of `volume` that identifies itself now must wait for an Advice.
    pub(in crate::core) fn is_active(&self, volume: VolumeId) -> bool {
        let first = self.queues.get(&volume).and_then(VecDeque::front);
        first.is_some_and(|key| self.all[key].phases.contains_key(&volume))
    }

    /// Whether a snapshot of `volume` is being made, or waits for its turn.
    pub(in crate::core) fn are_wanted(&self, volume: VolumeId) -> bool {
        self.queues.contains_key(&volume)
    }

    /// Whether a create is about to block the volume, or to open it to everybody.
    pub(in crate::core) fn change_who_has(&self, volume: VolumeId) -> bool {
        let of_volume = self.queues.get(&volume).into_iter().flatten();
        of_volume.map(|key| &self.all[key]).any(|create| create.then.by().is_some())
    }

    /// Whether a create of this token has the volume in hand.
    pub(super) fn has(&self, volume: VolumeId, token: RequestToken) -> bool {
        let of_volume = self.queues.get(&volume).into_iter().flatten();
        of_volume.map(|key| &self.all[key]).any(|create| create.token == token)
    }

    /// Whether the create has yet to begin, and nobody is ahead of it.
    pub(super) fn may_begin(&self, key: RequestKey) -> bool {
        let is_first = |volume: &VolumeId| self.queues[volume].front() == Some(&key);
        let create = self.all.get(&key).filter(|create| create.phases.is_empty());
        create.is_some_and(|create| create.volumes.iter().all(is_first))
    }

    pub(super) fn is_any_put_off(&self) -> bool {
        self.all.values().any(|create| create.put_off_until.is_some())
    }

    pub(super) fn late(&self, now: Time) -> Vec<RequestKey> {
        self.all.iter().filter(|(_, create)| create.is_late(now)).map(|(key, _)| *key).collect()
    }

    pub(in crate::core) fn next_deadline(&self) -> Option<Time> {
        self.all.values().filter(|create| create.has_deadline()).map(|create| create.by).min()
    }
}
