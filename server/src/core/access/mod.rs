//! Connections, sessions, leases, owners and fencing. This is the only part that says who may write.
//!
//! Invariants:
//! - A session has at most one connection, and a connection belongs to at most one session.
//! - A volume has one writing session, or several multi-writer sessions on different nodes.
//! - A session that can do I/O ends only by its own release, or when its process is confirmed dead or fenced. A timeout only decides
//!   when to try fencing.
//! - A disk's generation never falls, and rises before anyone can change the disk behind a former owner.
//! - The steps of a confirmed fence all run before the next input.

mod connections;
mod consent;
mod ended;
mod expulsion;
mod fencing;
mod first_writes;
mod handover;
mod identify;
mod leases;
mod lost_nodes;
mod notes;
mod owner_rules;
mod owners;
mod parking;
mod sessions;
mod suspension;
mod tools;

use std::collections::{BTreeMap, VecDeque};

use csnap_proto::{SessionId, Time};

use self::connections::Connections;
pub(crate) use self::connections::Peer;
pub(crate) use self::consent::is_snapshot;
use self::ended::Ended;
use self::expulsion::Step;
pub(crate) use self::fencing::Fence;
pub use self::fencing::run_of;
use self::handover::Handovers;
pub(crate) use self::identify::Admitted;
use self::leases::Leases;
use self::lost_nodes::LostNodes;
pub use self::notes::LayerNotes;
pub(crate) use self::owner_rules::Act;
use self::suspension::Suspensions;
pub(crate) use self::suspension::why_suspended;
use super::{ByVolume, TaskId, Turn};

pub(super) struct Access {
    connections: Connections,
    ended: Ended,
    absent_operators: BTreeMap<SessionId, Time>,
    handovers: Handovers,
    suspensions: Suspensions,
    /// When each receiver was asked to park its stream: first, and last.
    asked_to_park: ByVolume<(Time, Time)>,
    leases: Leases,
    lost_nodes: LostNodes,
    /// The fences that the storage or a fence agent has not confirmed yet.
    fences: BTreeMap<TaskId, Fence>,
    expulsion: VecDeque<Step>,
}

impl Access {
    pub(super) fn new(turn: &Turn) -> Self {
        Self {
            connections: Connections::default(),
            ended: Ended::default(),
            absent_operators: BTreeMap::new(),
            handovers: Handovers::default(),
            suspensions: Suspensions::default(),
            asked_to_park: ByVolume::new(),
            leases: Leases::new(turn.config().client_lease, turn.now()),
            lost_nodes: LostNodes::default(),
            fences: BTreeMap::new(),
            expulsion: VecDeque::new(),
        }
    }

    pub(super) fn check_invariants(&self) {
        self.connections.check_invariants();
        assert!(self.expulsion.is_empty(), "a fence is carried out in one step");
        assert!(self.fences.values().all(Fence::has_cause), "somebody waits for each fence");
    }
}
